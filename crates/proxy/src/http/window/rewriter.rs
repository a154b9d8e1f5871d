//! Replaces what h2 writes about stream windows with what [`Credit`](super::Credit) has granted.
//!
//! h2 writes a frame's header, and all of a control frame, in one slice. It flushes only between frames, and never within
//! a header block.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{INITIAL, Windows};
use crate::http::batch::Batch;
use crate::http::frame_headers::{FrameHeader, HEADER, HEADERS, SETTINGS, WINDOW_UPDATE};
use crate::http::server::HTTP2_PREFACE;

const SETTING_BYTES: usize = 6;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// The stream beneath h2. It relies on [`Batch`] to take a small write completely or not at all.
pub(in crate::http) struct Rewriter<S> {
    stream: Batch<S>,
    windows: Arc<Windows>,
    /// How many of h2's next bytes belong to frames that pass unchanged.
    passing: usize,
    /// The last stream that the peer can know of. An update for a later one would be an error of the connection.
    last_stream: u32,
}

impl<S: AsyncWrite + Unpin> Rewriter<S> {
    pub(in crate::http) fn for_client(stream: Batch<S>, windows: &Arc<Windows>) -> Self {
        Self { stream, windows: Arc::clone(windows), passing: HTTP2_PREFACE.len(), last_stream: 0 }
    }

    pub(in crate::http) fn for_server(stream: Batch<S>, windows: &Arc<Windows>) -> Self {
        Self { stream, windows: Arc::clone(windows), passing: 0, last_stream: u32::MAX }
    }

    /// Follows the frames in `bytes`, up to the first that must not pass unchanged.
    fn scan(&mut self, bytes: &[u8]) {
        while let Some(frame) = bytes.get(self.passing..).and_then(FrameHeader::first_in) {
            match frame.kind() {
                // An acknowledgement is empty.
                SETTINGS if frame.length() > 0 => return,
                WINDOW_UPDATE if frame.stream() != 0 => return,
                HEADERS => self.last_stream = self.last_stream.max(frame.stream()),
                _ => {}
            }
            self.passing += HEADER + frame.length();
        }
    }

    /// Takes the frame at which [`Self::scan`] has stopped. It drops an update, and corrects the window in settings.
    fn poll_replace(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let frame = FrameHeader::first_in(bytes).filter(|frame| HEADER + frame.length() <= bytes.len());
        let frame = frame.ok_or_else(|| io::Error::other("h2 wrote only a part of a control frame"))?;
        let length = HEADER + frame.length();
        if frame.kind() == WINDOW_UPDATE {
            return Poll::Ready(Ok(length));
        }

        let mut settings = bytes[..length].to_vec();
        for setting in settings[HEADER..].chunks_exact_mut(SETTING_BYTES) {
            if setting.starts_with(&INITIAL_WINDOW_SIZE) {
                setting[INITIAL_WINDOW_SIZE.len()..].copy_from_slice(&(INITIAL as u32).to_be_bytes());
            }
        }
        Pin::new(&mut self.stream).poll_write(cx, &settings)
    }

    fn poll_updates(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut updates = self.windows.updates.lock();

        while let Some(update) = updates.first_entry().filter(|update| *update.key() <= self.last_stream) {
            let mut frame = [0, 0, 4, WINDOW_UPDATE, 0, 0, 0, 0, 0, 0, 0, 0, 0];
            frame[5..HEADER].copy_from_slice(&update.key().to_be_bytes());
            frame[HEADER..].copy_from_slice(&update.get().to_be_bytes());

            ready!(Pin::new(&mut self.stream).poll_write(cx, &frame))?;
            update.remove();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Rewriter<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, space: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.windows.is_exceeded() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, "the peer exceeded a stream's window")));
        }
        Pin::new(&mut self.stream).poll_read(cx, space)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Rewriter<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // Any further part is the payload of a DATA frame.
        let Some(first) = parts.iter().find(|part| !part.is_empty()) else { return Poll::Ready(Ok(0)) };
        self.scan(first);

        let passing = self.passing;
        let written = if passing == 0 {
            return self.poll_replace(cx, first);
        } else if passing < first.len() {
            ready!(Pin::new(&mut self.stream).poll_write(cx, &first[..passing]))?
        } else {
            ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts))?
        };

        self.passing = passing.checked_sub(written).ok_or_else(|| io::Error::other("h2 wrote an unexpected frame"))?;
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.windows.connection_task.register(cx.waker());

        // Until the acknowledgement, h2 accepts only the default window.
        if self.windows.is_settled() && self.passing == 0 {
            // Updates that find no room wait for the next flush. Meanwhile h2 must go on reading.
            let _is_complete = self.poll_updates(cx)?.is_ready();
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
