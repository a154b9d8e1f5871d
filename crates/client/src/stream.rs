//! Streaming request and response bodies, for data that is unbounded or too large for memory.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Limited, StreamBody};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::rt::TokioExecutor;
use lictor_runtime::error_chain;

use crate::connect::Connector;
use crate::{Client, ClientError, REQUEST_LIMIT, refused};

/// Timeout for the response headers of a long-running request.
const LONG_REQUEST_LIMIT: Duration = Duration::from_secs(40 * 60);
/// Maximum size of an error body.
const ERROR_BYTES_MAX: usize = 64 * 1024;

/// A streaming request body.
pub type SentBody = UnsyncBoxBody<Bytes, io::Error>;

/// The HTTP client for streaming requests.
#[derive(Clone)]
pub(crate) struct Streams(Pool<Connector, SentBody>);

impl Streams {
    pub(crate) fn new(connector: Connector) -> Self {
        // No pooling: these requests are long, so connection setup is negligible.
        Self(Pool::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector))
    }
}

/// Builds a body from a stream of chunks. An error aborts the request.
pub fn body<S>(pieces: S) -> SentBody
where
    S: futures_core::Stream<Item = io::Result<Bytes>> + Send + 'static,
{
    use futures_util::TryStreamExt;
    let pieces: Pin<Box<dyn futures_core::Stream<Item = io::Result<Frame<Bytes>>> + Send>> =
        Box::pin(pieces.map_ok(Frame::data));
    BodyExt::boxed_unsync(StreamBody::new(pieces))
}

/// A streaming response body.
pub struct Reply {
    body: Incoming,
    address: String,
}

impl Reply {
    /// Returns the next chunk, or `None` at the end. The caller must apply its own timeout.
    ///
    /// # Errors
    /// The connection failed mid-response.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            match self.body.frame().await {
                None => return Ok(None),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(bytes) if bytes.is_empty() => {}
                    Ok(bytes) => return Ok(Some(bytes)),
                    Err(_) => {}
                },
                Some(Err(error)) => {
                    return Err(ClientError::Unreachable {
                        address: self.address.clone(),
                        reason: lictor_identity::trust::explain(&error),
                    });
                }
            }
        }
    }
}

impl Client {
    /// Sends a GET and streams the response.
    ///
    /// # Errors
    /// The request failed, or the status is an error.
    pub async fn get_stream(&self, path: &str, query: &[(&str, &str)]) -> Result<Reply, ClientError> {
        let empty = BodyExt::boxed_unsync(Empty::new().map_err(|never| match never {}));
        self.stream(Method::GET, path, query, empty, REQUEST_LIMIT).await
    }

    /// Sends a PUT with a streaming body, and waits up to 40 minutes for the response.
    ///
    /// # Errors
    /// The request failed, or the status is an error.
    pub async fn put_stream(&self, path: &str, query: &[(&str, &str)], body: SentBody) -> Result<Reply, ClientError> {
        self.stream(Method::PUT, path, query, body, LONG_REQUEST_LIMIT).await
    }

    async fn stream(
        &self,
        method: Method,
        path: &str,
        query: &[(&str, &str)],
        body: SentBody,
        limit: Duration,
    ) -> Result<Reply, ClientError> {
        let request = self.request(method, &self.url(path, query));
        let request = request
            .body(body)
            .map_err(|error| ClientError::Settings(format!("failed to build the request for {path:?}: {error}")))?;
        let unreachable = |reason: String| ClientError::Unreachable { address: self.address.clone(), reason };
        let result = tokio::time::timeout(limit, self.streams.0.request(request)).await;
        let response = result
            .map_err(|_| ClientError::TooLate(self.address.clone()))?
            .map_err(|error| unreachable(error_chain::format(&error)))?;
        let (head, body) = response.into_parts();
        if head.status == StatusCode::OK {
            return Ok(Reply { body, address: self.address.clone() });
        }
        let text =
            Limited::new(body, ERROR_BYTES_MAX).collect().await.map_err(|error| unreachable(error.to_string()))?;
        Err(refused(head.status, &text.to_bytes()))
    }
}
