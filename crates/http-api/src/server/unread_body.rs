//! Drains the HTTP/2 request bodies that handlers leave unread.
//!
//! Dropping a body that is still arriving resets its stream with `NO_ERROR` after the response. RFC 9113 allows that,
//! but curl 7.88 then discards the response and reports a stream error, although the request took effect.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, Incoming, SizeHint};
use lictor_runtime::Tasks;

use crate::body::drain;

/// A request body whose rest is discarded in the background, within the limits of [`drain`].
pub(super) struct DrainOnDrop {
    /// `None` once the body has ended or failed.
    rest: Option<Incoming>,
    tasks: Tasks,
}

impl DrainOnDrop {
    pub(super) fn wrap(body: Incoming, tasks: &Tasks) -> Body {
        if body.is_end_stream() {
            return Body::empty();
        }

        Body::new(Self { rest: Some(body), tasks: tasks.clone() })
    }
}

impl HttpBody for DrainOnDrop {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Some(rest) = &mut self.rest else { return Poll::Ready(None) };

        let frame = ready!(Pin::new(rest).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.rest = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.rest.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.rest.as_ref().map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        if let Some(rest) = self.rest.take().filter(|rest| !rest.is_end_stream()) {
            self.tasks.spawn(drain(Body::new(rest)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use h2::{Ping, Reason};
    use tokio::time::timeout;

    use super::*;
    use crate::server::{ActiveLimits, ConnectionLimits, hello, serve_within};

    #[tokio::test(start_paused = true)]
    async fn unread_body_is_reset_only_if_it_does_not_end_in_time() {
        let tasks = Tasks::new();
        let limits: ActiveLimits =
            Arc::new(|| ConnectionLimits { per_client: 0, head_bytes: 32 * 1024, handshake: Duration::ZERO });
        let stream = serve_within(&hello(), &limits, &tasks).connect();
        let (mut client, mut connection) = h2::client::handshake(stream).await.unwrap();
        let mut pings = connection.ping_pong().unwrap();
        tasks.spawn(async move { drop(connection.await) });

        for (ends, expected) in [(true, None), (false, Some(Reason::NO_ERROR))] {
            let request = http::Request::delete("http://lictor/").body(()).unwrap();
            let (response, mut upload) = client.send_request(request, false).unwrap();
            assert_eq!(response.await.unwrap().status(), 200);
            // A reset that follows the response arrives before the pong.
            pings.ping(Ping::opaque()).await.unwrap();

            upload.send_data(Bytes::from("null"), ends).expect("the stream is still open");

            let reset = timeout(Duration::from_secs(10), std::future::poll_fn(|context| upload.poll_reset(context)));
            assert_eq!(reset.await.ok().and_then(Result::ok), expected);
        }
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
