//! The body of an HTTP/2 response.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use super::sharing::Meter;
use crate::http::failure::Failure;
use crate::http::http2_body::Http2Body;
use crate::http::response::BodyError;

pub(crate) struct Download {
    pub(super) body: Http2Body,
    pub(super) meter: Meter,
}

impl Body for Download {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = self.body.poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.meter.add(frame.data_ref().map_or(0, Bytes::len));
        }

        polled.map_err(|error| {
            // In mid-body, `NO_ERROR` would let the client take the response for complete.
            if error.is_remote() && error.is_reset() && error.reason() != Some(h2::Reason::NO_ERROR) {
                return BodyError::Reset(error);
            }

            tracing::debug!(%error, "HTTP/2 response broke off");
            Failure::Reset.into()
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
