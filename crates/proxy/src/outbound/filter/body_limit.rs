//! Limits the size of a request's body.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use crate::http::failure::Failure;
use crate::http::response::BodyError;
use crate::http::server::Incoming;

/// A body of unknown length, which fails instead of yielding a byte too many.
struct Limited {
    body: Incoming,
    /// `None` once the limit is exceeded.
    remaining: Option<u64>,
}

/// Refuses a body that is declared larger than `limit`, and makes any other fail once it is.
pub(super) fn apply(body: &mut Incoming, limit: u64) -> Result<(), Failure> {
    match body.size_hint().exact() {
        Some(length) if length > limit => return Err(Failure::BodyTooLarge),
        // Both servers enforce a declared length.
        Some(_) => {}
        None => *body = Incoming::Filtered(Box::pin(Limited { body: super::take_body(body), remaining: Some(limit) })),
    }
    Ok(())
}

impl Body for Limited {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(remaining) = self.remaining {
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
            let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
            self.remaining = remaining.checked_sub(data.map_or(0, Bytes::len) as u64);
            if self.remaining.is_some() {
                return Poll::Ready(frame);
            }
        }
        Poll::Ready(Some(Err(Failure::BodyTooLarge.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_some() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
