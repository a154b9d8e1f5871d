//! The client's stream: counted, and in HTTP/2 filtered before h2 reads it.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::timeout;

use super::incoming::Upload;
use super::protocol_errors::ProtocolErrors;
use super::pseudo_headers::PseudoHeaders;
use crate::http::failure::Failure;
use crate::http::http1::Decoder;
use crate::io::buffer::Buffer;
use crate::io::socket;
use crate::io::stream::Stream;
use crate::telemetry::metrics::{Counters, count};

/// How long a closing connection discards what the client still sends. Unread bytes would reset it, and the client
/// could lose the response.
const LINGER_MAX: Duration = Duration::from_secs(30);
/// The silence that ends it sooner.
const LINGER_SILENCE: Duration = Duration::from_secs(1);
/// The same while the client owes the rest of a body.
const LINGER_UPLOAD_SILENCE: Duration = Duration::from_secs(5);

/// An accepted connection.
pub(super) struct Downstream {
    pub(super) stream: Stream,
    /// Set in HTTP/2.
    pub(super) filter: Option<Box<(PseudoHeaders, ProtocolErrors)>>,
    /// The body of the latest HTTP/1 request.
    pub(super) upload: Upload,
    counters: Arc<Counters>,
    /// How many peeked bytes the filter has passed.
    passed: usize,
    /// What the filter has put before the stream's next bytes.
    replacement: Bytes,
}

/// A [`Downstream`] that is shared with request bodies.
pub(super) struct Lent<'a>(pub(super) &'a Mutex<Downstream>);

/// A filter's decision on the start of the bytes that have arrived.
pub(super) enum Step {
    /// This many pass, at least one.
    Pass(usize),
    /// This many are replaced.
    Replace(usize, Vec<u8>),
    /// More are needed.
    Wait,
}

impl Downstream {
    pub(super) fn new(stream: Stream, counters: Arc<Counters>) -> Self {
        let upload = Upload::new(Decoder::COMPLETE);
        Self { stream, filter: None, upload, counters, passed: 0, replacement: Bytes::new() }
    }

    pub(super) fn count_received(&self, bytes: usize) {
        if bytes > 0 {
            self.counters.traffic.forth.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    pub(super) fn count_sent(&self, bytes: usize) {
        self.counters.traffic.back.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn poll_filtered(&mut self, cx: &mut Context<'_>, space: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            if !self.replacement.is_empty() {
                let count = self.replacement.len().min(space.remaining());
                space.put_slice(&self.replacement[..count]);
                self.replacement.advance(count);
                if self.replacement.is_empty() {
                    // Frees the allocation.
                    self.replacement = Bytes::new();
                }
                return Poll::Ready(Ok(()));
            }
            if self.passed > 0 {
                let count = self.passed.min(space.remaining());
                ready!(self.poll_take(cx, space.initialize_unfilled_to(count)))?;
                space.advance(count);
                self.passed -= count;
                return Poll::Ready(Ok(()));
            }
            let Some((filter, _)) = self.filter.as_deref_mut() else {
                return Pin::new(&mut self.stream).poll_read(cx, space);
            };
            let step = if self.stream.peeked().is_empty() {
                // The common case: the bytes are inspected in h2's buffer, and all of them stay there.
                let before = space.filled().len();
                ready!(Pin::new(&mut self.stream).poll_read(cx, space))?;
                let bytes = &space.filled()[before..];
                let step = if bytes.is_empty() { Step::Pass(0) } else { filter.step(bytes) };
                let kept = if let Step::Pass(count) = step { count } else { 0 };
                if kept < bytes.len() {
                    self.stream.unread(&bytes[kept..]);
                    space.set_filled(before + kept);
                }
                if matches!(step, Step::Pass(_)) {
                    return Poll::Ready(Ok(()));
                }
                step
            } else {
                filter.step(self.stream.peeked())
            };
            match step {
                Step::Pass(count) => self.passed = count,
                Step::Replace(count, bytes) => {
                    ready!(self.poll_take(cx, &mut vec![0; count]))?;
                    self.replacement = bytes.into();
                }
                Step::Wait if ready!(self.stream.poll_peek_more(cx))? => {}
                Step::Wait => return Poll::Ready(Ok(())),
            }
        }
    }

    /// Counts and logs the HTTP/2 protocol errors in the first `written` bytes of `parts`.
    fn report_protocol_errors(&mut self, parts: &[IoSlice<'_>], mut written: usize) {
        const CAUSE: Failure = Failure::BadRequest("malformed HTTP/2 frame or request, or too many resets");
        let Some((_, errors)) = self.filter.as_deref_mut() else { return };
        for part in parts {
            let bytes = &part[..part.len().min(written)];
            written -= bytes.len();
            errors.follow(bytes, |code| {
                count(&self.counters.http2_protocol_errors);
                if let Some(suppressed) = CAUSE.take_turn() {
                    let client = self.stream.socket().peer_addr().ok().map(tracing::field::display);
                    tracing::warn!(?code, cause = %CAUSE, client, suppressed, "proxy ended an HTTP/2 stream or connection");
                }
            });
        }
    }

    /// Fills `space` with peeked bytes, which never waits.
    fn poll_take(&mut self, cx: &mut Context<'_>, space: &mut [u8]) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, &mut ReadBuf::new(space))
    }
}

impl Lent<'_> {
    /// Ends the connection so that the client receives all that was written.
    pub(super) async fn close(mut self) {
        socket::end_on_drop(self.0.lock().stream.socket());
        let silence = if self.0.lock().upload.decoder.is_complete() { LINGER_SILENCE } else { LINGER_UPLOAD_SILENCE };
        let lingering = async {
            timeout(silence, self.shutdown()).await??;
            let read = || timeout(silence, poll_fn(|cx| Buffer::poll_read(cx, &mut self.0.lock().stream)));
            while !read().await??.bytes().is_empty() {}
            io::Result::Ok(())
        };
        // The client may be gone or may never close.
        let _ = timeout(LINGER_MAX, lingering).await;
    }
}

impl AsyncRead for Downstream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, space: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = space.filled().len();
        ready!(self.poll_filtered(cx, space))?;
        self.count_received(space.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Downstream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts))?;
        self.count_sent(count);
        self.report_protocol_errors(parts, count);
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl AsyncRead for Lent<'_> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, space: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, space)
    }
}

impl AsyncWrite for Lent<'_> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}
