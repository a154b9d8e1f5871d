//! Writes messages. A head and the small frames that are ready behind it leave in one write.

use std::cell::RefCell;
use std::io::{self, IoSlice, Write as _};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use hyper::ext::ReasonPhrase;
use hyper::header::{CONTENT_LENGTH, HeaderMap, TRANSFER_ENCODING};
use hyper::{Method, Version};
use tokio::io::AsyncWrite;

use super::Framing;
use crate::head::{Head, Headers, Name, ResponseHead};
use crate::http::{message, target};

/// Frames are copied together up to the size of a TLS record.
const JOINED_MAX: usize = 16 * 1024;
/// Room for a usual head and a short body.
const INITIAL_CAPACITY: usize = 1024;
/// The largest buffer that is reused. It holds a head with the caller's certificates.
const REUSED_MAX: usize = 8 * 1024;
/// Spare buffers per thread. Under load, many messages are encoded before the first is written.
const SPARES_MAX: usize = 16;

thread_local! {
    /// Empty buffers. A connection keeps none between its messages.
    static SPARES: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// The bytes of a message that are still to be written: `joined`, `data` and `suffix`.
#[derive(Default)]
pub(crate) struct Encoder {
    joined: Vec<u8>,
    /// How much of `joined` has been written.
    position: usize,
    /// A frame that is too large to copy.
    data: Bytes,
    suffix: &'static [u8],
    /// What remains of the body; `None` if none follows.
    body: Option<Framing>,
    needs_flush: bool,
}

impl Encoder {
    /// Begins a request in HTTP/1.1.
    pub(crate) fn request(&mut self, head: &Head, framing: Framing) {
        self.put(&[head.method.as_str().as_bytes(), b" ", target::path(head)]);
        if let Some(query) = target::query(head) {
            self.put(&[b"?", query]);
        }
        self.put(&[b" HTTP/1.1\r\n"]);
        // Some servers respond to these with 411 unless they have a length (RFC 9110, section 8.6).
        let expects_body = matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
        let is_declared = framing != Framing::Length(0) || expects_body || head.headers.contains_key(CONTENT_LENGTH);
        self.headers(&head.headers, Some(framing).filter(|_| is_declared));
    }

    /// Begins a response. Without `framing` it has no body, and its `Content-Length` describes another message.
    pub(crate) fn response(&mut self, head: &ResponseHead, version: Version, framing: Option<Framing>) {
        let version = if version == Version::HTTP_10 { b"HTTP/1.0 " } else { b"HTTP/1.1 " };
        let usual = || head.status.canonical_reason().unwrap_or_default().as_bytes();
        let reason = head.extensions.get().map_or_else(usual, ReasonPhrase::as_bytes);
        self.put(&[version, head.status.as_str().as_bytes(), b" ", reason, b"\r\n"]);
        self.headers(&head.headers, framing);
    }

    /// Whether another frame or interim response may be added.
    pub(crate) fn has_room(&self) -> bool {
        self.data.is_empty() && self.suffix.is_empty() && self.joined.len() < JOINED_MAX
    }

    /// Whether everything has been written and flushed.
    pub(crate) fn is_idle(&self) -> bool {
        !self.needs_flush && self.joined.is_empty() && self.has_room()
    }

    /// Adds a frame of the body. There must be room.
    pub(crate) fn data(&mut self, data: Bytes) -> io::Result<()> {
        let mut suffix = &b""[..];
        match &mut self.body {
            _ if data.is_empty() => return Ok(()),
            None => return Ok(()),
            Some(Framing::Length(rest)) => *rest = rest.checked_sub(data.len() as u64).ok_or_else(wrong_length)?,
            Some(Framing::Chunked) => {
                write!(self.joined, "{:x}\r\n", data.len())?;
                suffix = b"\r\n";
            }
            Some(Framing::UntilClose) => {}
        }
        if self.joined.len() + data.len() <= JOINED_MAX {
            self.put(&[&data, suffix]);
        } else {
            (self.data, self.suffix) = (data, suffix);
        }
        Ok(())
    }

    /// Ends the body. There must be room. Only chunks can carry `trailers`.
    pub(crate) fn finish(&mut self, trailers: Option<&HeaderMap>) -> io::Result<()> {
        match self.body.take() {
            Some(Framing::Length(1..)) => return Err(wrong_length()),
            Some(Framing::Chunked) => {
                self.put(&[b"0\r\n"]);
                for (name, value) in trailers.into_iter().flatten() {
                    if name != CONTENT_LENGTH && !message::is_hop_by_hop(name.into()) {
                        self.put(&[name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"]);
                    }
                }
                self.put(&[b"\r\n"]);
            }
            _ => {}
        }
        Ok(())
    }

    /// Skips the first byte of a head, which was sent early.
    pub(crate) fn skip_first_byte(&mut self) {
        self.position += 1;
    }

    /// Writes and flushes all that was added, and adds the number of bytes to `written`.
    pub(crate) fn poll_flush<W: AsyncWrite + Unpin>(
        &mut self,
        writer: &mut W,
        cx: &mut Context<'_>,
        written: &mut usize,
    ) -> Poll<io::Result<()>> {
        loop {
            let parts = [&self.joined[self.position..], &self.data, self.suffix];
            let count = match parts {
                [[], [], []] => break,
                [only, [], []] | [[], only, []] => ready!(Pin::new(&mut *writer).poll_write(cx, only))?,
                _ => ready!(Pin::new(&mut *writer).poll_write_vectored(cx, &parts.map(IoSlice::new)))?,
            };
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let of_joined = count.min(parts[0].len());
            let of_data = (count - of_joined).min(parts[1].len());
            self.position += of_joined;
            self.data.advance(of_data);
            self.suffix = &self.suffix[count - of_joined - of_data..];
            self.needs_flush = true;
            *written += count;
        }
        recycle(std::mem::take(&mut self.joined));
        (self.position, self.data) = (0, Bytes::new());
        if self.needs_flush {
            ready!(Pin::new(writer).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the header lines. `framing` replaces whatever they declare.
    fn headers(&mut self, headers: &Headers, framing: Option<Framing>) {
        let mut undeclared = framing;
        let is_framing = |name: Name<'_>| name.is(TRANSFER_ENCODING) || framing.is_some() && name.is(CONTENT_LENGTH);
        headers.write(&mut self.joined, is_framing, |name, output| {
            if let Some(Framing::Length(length)) = undeclared
                && name.is(CONTENT_LENGTH)
            {
                write_length(output, name.spelling(), length);
                undeclared = None;
            }
        });

        match undeclared {
            Some(Framing::Length(length)) => write_length(&mut self.joined, b"content-length", length),
            Some(Framing::Chunked) => self.put(&[headers.spelling("transfer-encoding"), b": chunked\r\n"]),
            _ => {}
        }
        self.put(&[b"\r\n"]);
        self.body = framing;
    }

    #[inline]
    fn put<const N: usize>(&mut self, parts: &[&[u8]; N]) {
        if self.joined.capacity() == 0 {
            self.joined = SPARES.with_borrow_mut(Vec::pop).unwrap_or_else(|| Vec::with_capacity(INITIAL_CAPACITY));
        }

        self.joined.reserve(parts.iter().map(|part| part.len()).sum());
        for part in parts {
            self.joined.extend_from_slice(part);
        }
    }
}

fn recycle(mut buffer: Vec<u8>) {
    if !(INITIAL_CAPACITY..=REUSED_MAX).contains(&buffer.capacity()) {
        return;
    }

    buffer.clear();
    SPARES.with_borrow_mut(|spares| {
        if spares.len() < SPARES_MAX {
            spares.push(buffer);
        }
    });
}

fn write_length(output: &mut Vec<u8>, name: &[u8], mut length: u64) {
    let (mut digits, mut start) = ([0; 20], 20);
    while start == digits.len() || length > 0 {
        start -= 1;
        digits[start] = b'0' + (length % 10) as u8;
        length /= 10;
    }

    for part in [name, b": ", &digits[start..], b"\r\n"] {
        output.extend_from_slice(part);
    }
}

fn wrong_length() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the body differs from its Content-Length")
}
