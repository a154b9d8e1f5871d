//! Restores the case of header names in an outgoing request. hyper cannot send names as they were written, and some
//! servers compare them case-sensitively.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use lictor_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection for one request. It does not offer vectored writes, so hyper's first write holds the entire head.
pub(super) struct HeaderCase {
    stream: Stream,
    /// The names as written; `None` after the first write.
    names: Option<Vec<String>>,
    /// The unsent part of the first write, which has the same length as hyper's.
    head: Vec<u8>,
}

impl HeaderCase {
    pub(super) fn new(stream: Stream, names: Vec<String>) -> Self {
        Self { stream, names: Some(names), head: Vec::new() }
    }
}

/// Returns `request` with each header name spelled as in `names`.
fn respelled(request: &[u8], names: &[String]) -> Vec<u8> {
    let mut head = Vec::new();
    for line in request.split_inclusive(|byte| *byte == b'\n').take_while(|line| *line != b"\r\n") {
        let name = line.split(|byte| *byte == b':').next().unwrap_or_default();
        let written = names.iter().map(String::as_bytes).find(|written| written.eq_ignore_ascii_case(name));
        head.extend_from_slice(written.unwrap_or(name));
        head.extend_from_slice(&line[name.len()..]);
    }
    head.extend_from_slice(&request[head.len()..]);
    head
}

impl AsyncWrite for HeaderCase {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { stream, names, head } = &mut *self;
        if let Some(names) = names.take() {
            *head = respelled(bytes, &names);
        }
        if head.is_empty() {
            return Pin::new(stream).poll_write(context, bytes);
        }
        let written = ready!(Pin::new(stream).poll_write(context, head))?;
        head.drain(..written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsyncRead for HeaderCase {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}
