//! Request body extractors. Each body has a size limit and a deadline, and counts against the shared memory budget
//! while it is read.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{FromRequest, Request};
use bytes::BytesMut;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Frame;
use lictor_rpc::limits::fair_queue;
use lictor_types::ApiError;
use lictor_types::error::ErrorKind;
use tokio::time::{Instant, timeout, timeout_at};

use crate::HttpState;
use crate::error::HttpError;

/// Deadline for reading a body: enough for the largest one at 128 KiB/s.
const BODY_LIMIT: Duration = Duration::from_secs(64);
/// Idle timeout between two chunks of a body.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);

/// How much of a rejected body is drained, and for how long. A client that is disconnected mid-upload may never see the
/// error response.
const DRAIN_BYTES: usize = 8 * 1024 * 1024;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The body of a JSON endpoint.
pub(crate) struct JsonBody(pub(crate) Bytes);

/// The body of a KV write: any bytes.
pub(crate) struct ValueBody(pub(crate) Bytes);

/// The body of a transaction.
pub(crate) struct TransactionBody(pub(crate) Bytes);

impl FromRequest<Arc<HttpState>> for TransactionBody {
    type Rejection = HttpError;
    async fn from_request(request: Request, state: &Arc<HttpState>) -> Result<Self, HttpError> {
        const HINT: &str = " See https://developer.hashicorp.com/docs/agent/config/config-files#txn_max_req_len.";
        Ok(Self(read(request.into_body(), state.limits().transaction_bytes, HINT).await?))
    }
}

impl FromRequest<Arc<HttpState>> for JsonBody {
    type Rejection = HttpError;
    async fn from_request(request: Request, state: &Arc<HttpState>) -> Result<Self, HttpError> {
        const HINT: &str =
            " This limit applies to all bodies except KV values and transactions, and is not configurable.";
        Ok(Self(read(request.into_body(), state.limits().body_bytes, HINT).await?))
    }
}

impl FromRequest<Arc<HttpState>> for ValueBody {
    type Rejection = HttpError;
    async fn from_request(request: Request, state: &Arc<HttpState>) -> Result<Self, HttpError> {
        const HINT: &str = " See https://developer.hashicorp.com/docs/agent/config/config-files#kv_max_value_size.";
        Ok(Self(read(request.into_body(), state.limits().value_bytes, HINT).await?))
    }
}

async fn read(mut body: Body, limit: usize, hint: &str) -> Result<Bytes, ApiError> {
    let read = read_within(&mut body, limit, hint).await;
    let has_no_room =
        |error: &ApiError| matches!(error.kind, ErrorKind::TooLarge | ErrorKind::TooMany | ErrorKind::Unavailable);
    if read.as_ref().is_err_and(has_no_room) {
        drain(body).await;
    }
    read
}

/// Reads and discards the rest of a body.
pub(crate) async fn drain(body: Body) {
    let mut rest = Limited::new(body, DRAIN_BYTES);
    let all = async { while let Some(Ok(_)) = rest.frame().await {} };
    // A client that sends more, or sends slowly, is disconnected.
    let _ = timeout(DRAIN_TIMEOUT, all).await;
}

async fn read_within(body: &mut Body, limit: usize, hint: &str) -> Result<Bytes, ApiError> {
    let too_large = |length: u64| {
        ApiError::new(
            ErrorKind::TooLarge,
            format!("Request body({length} bytes) too large, max size: {limit} bytes.{hint}"),
        )
    };
    // Reject an oversized `Content-Length` before buffering anything.
    if body.size_hint().lower() > limit as u64 {
        return Err(too_large(body.size_hint().lower()));
    }
    let mut body = Limited::new(body, limit);
    let (mut bytes, mut counted) = (BytesMut::new(), fair_queue::SMALL_BYTES);
    let deadline = Instant::now() + BODY_LIMIT;
    loop {
        let silence = Instant::now() + SILENCE_LIMIT;
        let frame = match timeout_at(silence.min(deadline), body.frame()).await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(bytes.freeze()),
            Err(_) => return Err(too_slow(silence < deadline)),
        };
        match frame.map(Frame::into_data) {
            // Most bodies arrive in one frame and need no copy.
            Ok(Ok(data)) if bytes.is_empty() && body.is_end_stream() => return Ok(data),
            Ok(Ok(data)) => {
                bytes.extend_from_slice(&data);
                if bytes.capacity() > counted {
                    fair_queue::hold(bytes.capacity() - counted)?;
                    counted = bytes.capacity();
                }
            }
            // Trailers are ignored.
            Ok(Err(_)) => {}
            Err(error) if error.is::<LengthLimitError>() => return Err(too_large(limit as u64 + 1)),
            Err(error) => return Err(ApiError::bad_request(format!("failed to read the request body: {error}"))),
        }
    }
}

fn too_slow(by_silence: bool) -> ApiError {
    let text = if by_silence {
        format!("timed out reading the request body: no data for {} s", SILENCE_LIMIT.as_secs())
    } else {
        format!("timed out reading the request body: incomplete after {} s", BODY_LIMIT.as_secs())
    };
    ApiError::new(ErrorKind::TooSlow, text)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::StreamBody;
    use tokio::time::sleep;

    use super::*;

    /// A body of `pieces` chunks, each sent after `delay`.
    fn dripping(pieces: u32, delay: Duration) -> Body {
        let stream = futures_util::stream::unfold(0, move |sent| async move {
            if sent == pieces {
                return None;
            }
            sleep(delay).await;
            Some((Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"ab"))), sent + 1))
        });
        Body::new(StreamBody::new(stream))
    }

    async fn read_dripping(pieces: u32, seconds: u64) -> Result<Bytes, ApiError> {
        read(dripping(pieces, Duration::from_secs(seconds)), 100, "").await
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_body_is_drained_until_timeout() {
        for (pieces, delay, seconds) in [(30, 20, 0), (30_000, 20, 2)] {
            let begin = Instant::now();
            let error = read(dripping(pieces, Duration::from_millis(delay)), 3, "").await.unwrap_err();
            assert_eq!(error.status(), 413);
            let took = begin.elapsed();
            assert!(took >= Duration::from_millis(delay * 30) && took.as_secs() == seconds, "{took:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_body_times_out_with_408() {
        assert_eq!(read_dripping(3, 9).await.unwrap(), "ababab");
        assert_eq!(read_dripping(0, 0).await.unwrap(), "");
        assert_eq!(read(Body::from("whole"), 100, "").await.unwrap(), "whole");
        let silent = read_dripping(3, 11).await.unwrap_err();
        assert!(silent.status() == 408 && silent.text.contains("10 s"), "{silent}");
        let begin = Instant::now();
        let slow = read_dripping(30, 9).await.unwrap_err();
        assert!(slow.status() == 408 && slow.text.contains("64 s"), "{slow}");
        assert_eq!(begin.elapsed(), BODY_LIMIT);
        assert_eq!(read_dripping(51, 0).await.unwrap_err().status(), 413);
    }
}
