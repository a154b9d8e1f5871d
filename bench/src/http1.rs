//! A minimal HTTP/1.1 client: one write and one read per request.
//!
//! The load generator shares cores with the servers. A full client library spends almost as much CPU per read as a fast
//! server, and would be half of the measurement.

use std::io::Write;

use anyhow::{Context, anyhow, bail};
use bytes::{Buf, Bytes, BytesMut};
use httparse::Status;
use hyper::{Request, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Maximum number of response headers.
const HEADERS_MAX: usize = 24;
/// Minimum read buffer size. Most responses fit.
const READ_BYTES: usize = 4096;
/// Read size for a body that is discarded.
const DISCARD_BYTES: usize = 64 * 1024;

/// A connection with one request at a time.
pub(crate) struct Http1<S> {
    stream: S,
    sent: Vec<u8>,
    /// Received bytes not yet consumed.
    read: BytesMut,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Http1<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, sent: Vec::new(), read: BytesMut::new() }
    }

    /// Sends a request in one write.
    pub(crate) async fn send(&mut self, request: &Request<Bytes>) -> anyhow::Result<()> {
        let (sent, body) = (&mut self.sent, request.body());
        sent.clear();
        write!(sent, "{} {} HTTP/1.1\r\n", request.method(), request.uri())?;
        for (name, value) in request.headers() {
            write!(sent, "{name}: {}\r\n", value.to_str()?)?;
        }
        if !body.is_empty() {
            write!(sent, "content-length: {}\r\n", body.len())?;
        }
        sent.extend_from_slice(b"\r\n");
        sent.extend_from_slice(body);
        Ok(self.stream.write_all(sent).await?)
    }

    /// Reads the next complete response.
    pub(crate) async fn response(&mut self) -> anyhow::Result<(StatusCode, Bytes)> {
        let Head { status, length, .. } = self.parsed(head).await?;
        let Some(length) = length else { return Ok((status, self.chunks().await?)) };
        Ok((status, self.take(length).await?.freeze()))
    }

    /// Returns the `X-Consul-Index` of the next response, which must be a success, and discards its body.
    pub(crate) async fn index(&mut self) -> anyhow::Result<u64> {
        let Head { status, length, index } = self.parsed(head).await?;
        match length {
            Some(length) => self.discard(length).await?,
            None => loop {
                let length = self.chunk_size().await?;
                self.discard(length + "\r\n".len()).await?;
                if length == 0 {
                    break;
                }
            },
        }
        index.filter(|_| status.is_success()).with_context(|| format!("{status}, or no index"))
    }

    async fn discard(&mut self, mut length: usize) -> anyhow::Result<()> {
        while self.read.len() < length {
            length -= self.read.len();
            self.read.clear();
            self.read_more(length.min(DISCARD_BYTES)).await?;
        }
        self.read.advance(length);
        Ok(())
    }

    async fn chunk_size(&mut self) -> anyhow::Result<usize> {
        let length = self.parsed(|read| httparse::parse_chunk_size(read).map_err(|error| anyhow!("{error}")));
        Ok(usize::try_from(length.await?)?)
    }

    /// Reads a chunked body without trailers, as Go sends long responses (RFC 9112, 7.1).
    async fn chunks(&mut self) -> anyhow::Result<Bytes> {
        let mut body = BytesMut::new();
        loop {
            let length = self.chunk_size().await?;
            body.extend_from_slice(&self.take(length + "\r\n".len()).await?[..length]);
            if length == 0 {
                return Ok(body.freeze());
            }
        }
    }

    /// Reads until `parse` succeeds, then consumes the length that it returns.
    async fn parsed<T>(&mut self, parse: impl Fn(&[u8]) -> anyhow::Result<Status<(usize, T)>>) -> anyhow::Result<T> {
        loop {
            if !self.read.is_empty()
                && let Status::Complete((length, found)) = parse(&self.read)?
            {
                self.read.advance(length);
                return Ok(found);
            }
            self.read_more(0).await?;
        }
    }

    async fn take(&mut self, length: usize) -> anyhow::Result<BytesMut> {
        while self.read.len() < length {
            self.read_more(length - self.read.len()).await?;
        }
        Ok(self.read.split_to(length))
    }

    async fn read_more(&mut self, missing: usize) -> anyhow::Result<()> {
        self.read.reserve(missing + READ_BYTES);
        if self.stream.read_buf(&mut self.read).await? == 0 {
            bail!("the connection was closed");
        }
        Ok(())
    }
}

struct Head {
    status: StatusCode,
    /// The length of the body, unless that comes in chunks.
    length: Option<usize>,
    index: Option<u64>,
}

fn head(read: &[u8]) -> anyhow::Result<Status<(usize, Head)>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let Status::Complete(end) = response.parse(read)? else { return Ok(Status::Partial) };
    let status = StatusCode::from_u16(response.code.context("an answer without a status")?)?;
    let header = |name| response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    let length = match header("content-length") {
        Some(length) => Some(str::from_utf8(length.value)?.parse()?),
        None if header("transfer-encoding").is_some() => None,
        None => bail!("{status}, in an answer that ends its connection"),
    };
    let index = header("x-consul-index").and_then(|index| str::from_utf8(index.value).ok()?.parse().ok());
    Ok(Status::Complete((end, Head { status, length, index })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn index_is_returned_and_bodies_are_discarded() {
        let responses = "HTTP/1.1 200 OK\r\nX-Consul-Index: 7\r\nContent-Length: 4\r\n\r\ntrue\
                         HTTP/1.1 200 OK\r\nx-consul-index: 9\r\ntransfer-encoding: chunked\r\n\r\n2\r\nno\r\n0\r\n\r\n\
                         HTTP/1.1 500 Error\r\nx-consul-index: 9\r\ncontent-length: 0\r\n\r\n";
        let (near, mut far) = tokio::io::duplex(3);
        let mut connection = Http1::new(near);
        let read =
            async { [connection.index().await.ok(), connection.index().await.ok(), connection.index().await.ok()] };
        let (indexes, ()) = tokio::join!(read, async move { far.write_all(responses.as_bytes()).await.unwrap() });
        assert_eq!(indexes, [Some(7), Some(9), None]);
    }

    #[tokio::test]
    async fn fragmented_responses_parse_and_truncated_one_fails() {
        let responses = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue\
                    HTTP/1.1 404 Not Found\r\ntransfer-encoding: chunked\r\n\r\n2\r\nno\r\nb\r\n such\r\n key\r\n0\r\n\r\n\
                    HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ntru";
        for piece in [1, 7, responses.len()] {
            let (near, mut far) = tokio::io::duplex(piece);
            let mut connection = Http1::new(near);
            let received = async {
                assert_eq!(connection.response().await.unwrap(), (StatusCode::OK, "true".into()));
                assert_eq!(connection.response().await.unwrap(), (StatusCode::NOT_FOUND, "no such\r\n key".into()));
                assert!(connection.response().await.is_err());
            };
            tokio::join!(received, async move { far.write_all(responses.as_bytes()).await.unwrap() });
        }
    }
}
