//! The HTTP/1.1 codec, on `httparse`. The server and the pool both use it.
//!
//! It parses a stream's peeked bytes in place, so a connection between messages holds no buffer.
//!
//! Invariants
//! - Received framing is never passed on. Each message is encoded again, with exactly one length or with chunks.
//! - A body that differs from its declared length is an error, in both directions.

mod decoder;
mod encoder;
mod fields;
mod request;
mod response;
#[cfg(test)]
mod tests;

use std::io;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::StatusCode;
use hyper::body::Frame;

use crate::io::stream::Stream;
pub(super) use decoder::Decoder;
pub(super) use encoder::Encoder;
pub(super) use fields::{expects_continue, has_token};
pub(super) use request::{FIELD_TOO_LARGE, ParsedRequest, RequestParser, TOO_LARGE};
pub(super) use response::{ParsedResponse, parse_response};

/// How the end of a body is marked (RFC 9112, section 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    Length(u64),
    Chunked,
    UntilClose,
}

/// The next frame of the body that `decoder` reads from `stream`. `fill` peeks more, and returns false at EOF.
pub(super) fn poll_frame(
    decoder: &mut Decoder,
    stream: &mut Stream,
    cx: &mut Context<'_>,
    mut fill: impl FnMut(&mut Stream, &mut Context<'_>) -> Poll<io::Result<bool>>,
) -> Poll<io::Result<Option<Frame<Bytes>>>> {
    loop {
        let frame = decoder.decode(stream.peeked_mut())?;
        if frame.is_some() || decoder.is_complete() {
            return Poll::Ready(Ok(frame));
        }
        if !ready!(fill(stream, cx))? {
            decoder.close()?;
        }
    }
}

/// Lets the other ready tasks run, once, before a message is written.
///
/// Under load the thread then parses and routes many messages in a row, and writes them in a row. That keeps the CPU's
/// caches warm for each, and wakes the receiver less often. `tokio::task::yield_now` would also poll the sockets.
pub(super) fn poll_yield(has_yielded: &mut bool, cx: &Context<'_>) -> Poll<()> {
    if std::mem::replace(has_yielded, true) {
        return Poll::Ready(());
    }
    // A task that wakes itself goes to the end of the queue.
    cx.waker().wake_by_ref();
    Poll::Pending
}

/// Removes the first `count` bytes of `input`. An emptied `input` lets go of its allocation.
pub(super) fn take(input: &mut Bytes, count: usize) -> Bytes {
    if count == input.len() { std::mem::take(input) } else { input.split_to(count) }
}

/// Whether a response with `status` can have a body.
pub(super) fn allows_body(status: StatusCode) -> bool {
    !matches!(status.as_u16(), 100..200 | 204 | 304)
}
