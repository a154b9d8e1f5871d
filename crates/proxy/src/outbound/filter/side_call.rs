//! The requests that filters make themselves, and bodies that they read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::Body;
use hyper::header::EXPECT;

use crate::head::Head;
use crate::http::exchange::{Client, Exchange, RequestPolicy};
use crate::http::failure::Failure;
use crate::http::response::BodyError;

/// The limit for a mirrored request or an authorization, up to the end of its response.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// Begins a request with a complete body on behalf of `client`, who sees nothing of it, not even interim responses.
pub(super) fn exchange(mut head: Head, client: &Client) -> Arc<Exchange> {
    head.headers.remove(EXPECT);
    let client = Client::between(client.remote, client.local, &client.clock, &client.rng);
    Exchange::begin(head, Arc::new(client), RequestPolicy::default())
}

/// Reads a body of at most `limit` bytes, with its trailers.
pub(super) async fn read<B>(mut body: B, limit: usize) -> Result<(Bytes, HeaderMap), BodyError>
where
    B: Body<Data = Bytes, Error = BodyError> + Unpin,
{
    let too_large = || BodyError::from(Failure::BodyTooLarge);
    if body.size_hint().lower() > limit as u64 {
        return Err(too_large());
    }
    let mut content = Vec::new();
    while let Some(frame) = body.frame().await {
        match frame?.into_data() {
            Ok(data) if content.len() + data.len() > limit => return Err(too_large()),
            Ok(data) => content.extend_from_slice(&data),
            Err(trailers) => return Ok((content.into(), trailers.into_trailers().unwrap_or_default())),
        }
    }
    Ok((content.into(), HeaderMap::new()))
}
