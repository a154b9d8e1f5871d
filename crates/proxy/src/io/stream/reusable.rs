//! An mTLS stream that proxies one TCP connection after another, in [frames](crate::io::frames).
//!
//! Invariant
//! - A further connection passes only while the handshake would have the same result: with the same certificate and
//!   roots, and before any certificate of either side expires.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use lictor_identity::peers::earliest_expiry;
use lictor_identity::{Credential, Credentials};
use tokio::io::{AsyncBufRead, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::{BULK, Kind, Stream, Tls};
use crate::io::frames::{Decoder, Encoder, Signal, unexpected};

/// How long after its handshake a stream takes further connections. A new firewall rule often spares open ones.
const LIFETIME: Duration = Duration::from_secs(60);
/// The largest write that is copied behind its header, which is cheaper than a vectored write to rustls.
const JOINED_MAX: usize = 512;

pub(super) struct Framing {
    decoder: Decoder,
    encoder: Encoder,
    has_sent_end: bool,
    /// The certificate and the roots of the handshake.
    own: Weak<Credential>,
    expires: SystemTime,
}

impl Framing {
    /// Whether a read has something to do, even if no byte has arrived.
    pub(super) fn has_work(&self) -> bool {
        self.decoder.signal().is_some() || !self.encoder.prefix().is_empty()
    }
}

impl Stream {
    /// Makes the stream use frames, after a handshake with `own` that has agreed to them. Its first connection is open.
    pub(crate) fn start_frames(&mut self, own: &Arc<Credential>, now: SystemTime) {
        let of_peer = earliest_expiry(self.peer_certificates()).unwrap_or(now);
        let expires = of_peer.min(own.chain().not_after()).min(now + LIFETIME);

        if let Kind::Tls(tls) = &mut self.transport.kind {
            let (decoder, encoder) = Default::default();
            tls.framing =
                Some(Box::new(Framing { decoder, encoder, has_sent_end: false, own: Arc::downgrade(own), expires }));
        }
    }

    /// Leaves a connection whose directions have both ended. Returns whether the stream can wait for another.
    pub(crate) fn become_idle(&mut self) -> bool {
        let Some(framing) = self.framing_mut().filter(|framing| framing.has_sent_end) else { return false };

        framing.has_sent_end = false;
        framing.decoder.take_signal() == Some(Signal::End)
    }

    /// Whether the stream may take a further connection.
    pub(crate) fn is_reusable(&self, credentials: &Credentials, now: SystemTime) -> bool {
        let Kind::Tls(tls) = &self.transport.kind else { return false };
        let (Some(framing), Some(current)) = (&tls.framing, credentials.current()) else { return false };

        now < framing.expires && framing.own.as_ptr() == Arc::as_ptr(&current)
    }

    /// Sends `signal` with the next write, or at the next read.
    pub(crate) fn queue(&mut self, signal: Signal) -> io::Result<()> {
        self.framing_mut().ok_or_else(unexpected)?.encoder.signal(signal)
    }

    pub(crate) async fn send(&mut self, signal: Signal) -> io::Result<()> {
        self.queue(signal)?;
        self.flush().await
    }

    /// Waits for the next frame, which must be `expected`.
    pub(crate) async fn receive(&mut self, expected: Signal) -> io::Result<()> {
        let Kind::Tls(tls) = &mut self.transport.kind else { return Err(unexpected()) };
        poll_fn(|cx| tls.poll_decode(cx, &mut ReadBuf::new(&mut []))).await?;

        let received = self.framing_mut().and_then(|framing| framing.decoder.take_signal());
        if received == Some(expected) { Ok(()) } else { Err(unexpected()) }
    }

    fn framing_mut(&mut self) -> Option<&mut Framing> {
        let Kind::Tls(tls) = &mut self.transport.kind else { return None };
        tls.framing.as_deref_mut()
    }
}

impl Tls {
    /// Reads the payloads of the current connection. Its end is EOF.
    pub(super) fn poll_read_frames(&mut self, cx: &mut Context<'_>, space: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // A server that speaks first waits for START.
        let _written_or_pending = self.poll_write_prefix(cx)?;

        let before = space.filled().len();
        let polled = self.poll_decode(cx, space);
        if space.filled().len() > before {
            if let Poll::Ready(Err(error)) = polled {
                self.error = Some(error);
            }
            return Poll::Ready(Ok(()));
        }

        ready!(polled)?;
        match self.framing.as_ref().and_then(|framing| framing.decoder.signal()) {
            None | Some(Signal::End) => Poll::Ready(Ok(())),
            Some(_) => Poll::Ready(Err(unexpected())),
        }
    }

    /// Ready when a signal has arrived, or a payload finds no space.
    fn poll_decode(&mut self, cx: &mut Context<'_>, space: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let is_idle = self.is_idle(cx);
            let Self { stream, framing: Some(framing), has_grown, .. } = self else {
                return Poll::Ready(Err(unexpected()));
            };
            if !framing.decoder.can_decode(space) {
                return Poll::Ready(Ok(()));
            }

            let polled = if is_idle { Poll::Pending } else { Pin::new(&mut *stream).poll_fill_buf(cx)? };
            let Poll::Ready(bytes) = polled else {
                *has_grown = false;
                return Poll::Pending;
            };
            // Only END is a clean end.
            if bytes.is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }

            *has_grown |= bytes.len() >= BULK / 2;
            let used = framing.decoder.decode(bytes, space)?;
            Pin::new(stream).consume(used);
        }
    }

    fn poll_write_prefix(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(framing) = &mut self.framing else { return Poll::Ready(Ok(())) };

        while !framing.encoder.prefix().is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, framing.encoder.prefix()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => framing.encoder.advance(written),
            };
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tls {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { stream, framing, .. } = self.get_mut();
        let Some(framing) = framing.as_mut().filter(|_| !bytes.is_empty()) else {
            return Pin::new(stream).poll_write(cx, bytes);
        };
        if framing.has_sent_end {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        loop {
            // A write that takes nothing must announce nothing.
            let mut encoder = framing.encoder;
            let payload = &bytes[..encoder.data(bytes.len())];
            let written = ready!(poll_write_both(Pin::new(stream), cx, encoder.prefix(), payload))?;

            let of_payload = encoder.advance(written);
            framing.encoder = encoder;
            if of_payload > 0 || written == 0 {
                return Poll::Ready(Ok(of_payload));
            }
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match parts.iter().find(|part| !part.is_empty()) {
            Some(first) if self.framing.is_some() => self.poll_write(cx, first),
            _ => Pin::new(&mut self.stream).poll_write_vectored(cx, parts),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_prefix(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(framing) = &mut self.framing else { return Pin::new(&mut self.stream).poll_shutdown(cx) };

        if !framing.has_sent_end {
            framing.encoder.signal(Signal::End)?;
            framing.has_sent_end = true;
        }
        self.poll_flush(cx)
    }
}

fn poll_write_both(
    stream: Pin<&mut impl AsyncWrite>,
    cx: &mut Context<'_>,
    prefix: &[u8],
    payload: &[u8],
) -> Poll<io::Result<usize>> {
    let mut joined = [0; JOINED_MAX];
    let Some(joined) = joined.get_mut(..prefix.len() + payload.len()) else {
        return stream.poll_write_vectored(cx, &[IoSlice::new(prefix), IoSlice::new(payload)]);
    };

    let (first, second) = joined.split_at_mut(prefix.len());
    first.copy_from_slice(prefix);
    second.copy_from_slice(payload);
    stream.poll_write(cx, joined)
}
