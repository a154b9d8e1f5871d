//! A stream wrapper that reads ahead more cheaply than hyper, to detect the protocol and to notice a client that
//! disconnects while its request is handled. It also percent-encodes hand-typed URLs, which hyper rejects without
//! explanation, and replaces hyper's empty responses to malformed requests.
//!
//! hyper reads ahead into a buffer of 8 to 16 KiB that each request allocates and that a blocking query holds for
//! minutes. This wrapper holds only what has arrived, up to [`PIECE_BYTES`].

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::closing_response;

/// Chunk size for reading ahead.
const PIECE_BYTES: usize = 512;
/// The start of hyper's own response to oversized or too many headers.
const TOO_LARGE: &[u8] = b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\nContent-Length: 0\r\n";
/// The other statuses with which hyper rejects a request.
const MALFORMED: [&str; 2] = ["400 Bad Request", "414 URI Too Long"];
/// hyper's default header limit. Any other value makes it allocate on every request.
const HEADERS_MAX: usize = 100;

/// A stream whose flush fails if the peer has closed it while no read is pending.
pub(crate) struct ReadAhead<S> {
    stream: S,
    /// What was read ahead.
    early: Vec<u8>,
    /// The first line has not ended yet.
    is_first_line: bool,
    /// A read is pending, and will see EOF itself.
    is_awaited: bool,
    /// All writes are flushed, so the next write does not continue a body.
    is_flushed: bool,
    /// Maximum size of the request line and headers, in bytes.
    head_bytes: usize,
    /// Unwritten bytes of the response that replaces hyper's.
    instead: Vec<u8>,
    /// The status of a rejection that is withheld, because hyper reports its cause only when the connection ends.
    withheld: Option<&'static str>,
}

impl<S: AsyncRead + Unpin> ReadAhead<S> {
    pub(crate) fn new(stream: S, head_bytes: usize) -> Self {
        let (early, instead) = (Vec::new(), Vec::new());
        Self {
            stream,
            early,
            is_first_line: true,
            is_awaited: false,
            is_flushed: true,
            head_bytes,
            instead,
            withheld: None,
        }
    }

    /// Returns the response to a request that hyper rejected with `error`, if one is still to be written.
    pub(crate) fn take_rejection(&mut self, error: &hyper::Error) -> Option<String> {
        Some(closing_response(self.withheld.take()?, "", &format!("malformed HTTP request: {error}")))
    }

    /// Whether the stream starts with `expected`.
    pub(crate) async fn begins_with<const N: usize>(&mut self, expected: &[u8; N]) -> io::Result<bool> {
        let mut piece = [0; N];
        while self.early.len() < N && expected.starts_with(&self.early) {
            let missing = N - self.early.len();
            let read = self.stream.read(&mut piece[..missing]).await?;
            if read == 0 {
                return Ok(false);
            }
            self.early.extend_from_slice(&piece[..read]);
        }
        Ok(self.early == expected)
    }

    /// Buffers a chunk of the first request line and percent-encodes characters that are illegal in a URI, as sent by
    /// `curl 'host/path?filter=Node=="n1"'`. Clients that reuse a connection are programs, which encode their URIs
    /// correctly.
    fn take_typed(&mut self, piece: &[u8]) {
        for (at, byte) in piece.iter().enumerate() {
            match byte {
                b'"' | b'<' | b'>' | b'`' => self.early.extend_from_slice(format!("%{byte:02X}").as_bytes()),
                b'\n' => {
                    self.is_first_line = false;
                    return self.early.extend_from_slice(&piece[at..]);
                }
                _ => self.early.push(*byte),
            }
        }
    }

    /// Whether `bytes` is one of hyper's own responses. For a 431, queues a replacement that names the limits.
    fn replaces(&mut self, bytes: &[u8]) -> bool {
        if !std::mem::take(&mut self.is_flushed) {
            return false;
        }
        let Some(rest) = bytes.strip_prefix(b"HTTP/1.1 ").filter(|rest| rest.starts_with(b"4")) else { return false };
        // The handlers' responses start with other headers.
        let is_empty = |rest: &[u8]| rest.starts_with(b"\r\nConnection: close\r\nContent-Length: 0\r\n");
        self.withheld = MALFORMED.into_iter().find(|status| rest.strip_prefix(status.as_bytes()).is_some_and(is_empty));
        let is_rejection = bytes.starts_with(TOO_LARGE);
        if is_rejection {
            let message = format!(
                "request headers too large: at most {HEADERS_MAX} headers and {} bytes are allowed \
                 (http_config.max_header_bytes)",
                self.head_bytes
            );
            self.instead = closing_response("431 Request Header Fields Too Large", "", &message).into_bytes();
        }
        is_rejection || self.withheld.is_some()
    }

    /// Checks that the peer is still connected, and wakes the task when it sends data or disconnects.
    fn look(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.is_awaited || !self.early.is_empty() || self.withheld.is_some() {
            return Ok(());
        }
        // Room for a whole request, which then needs no second read.
        let mut piece = [MaybeUninit::uninit(); PIECE_BYTES];
        let mut into = ReadBuf::uninit(&mut piece);
        match Pin::new(&mut self.stream).poll_read(context, &mut into) {
            Poll::Pending => Ok(()),
            Poll::Ready(read) => {
                read?;
                if self.is_first_line {
                    self.take_typed(into.filled());
                } else {
                    self.early.extend_from_slice(into.filled());
                }
                if self.early.is_empty() { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.is_awaited = false;
        if self.is_first_line {
            let mut piece = [0; PIECE_BYTES];
            let mut read = ReadBuf::new(&mut piece);
            match Pin::new(&mut self.stream).poll_read(context, &mut read) {
                Poll::Ready(result) => result?,
                Poll::Pending if self.early.is_empty() => {
                    self.is_awaited = true;
                    return Poll::Pending;
                }
                Poll::Pending => {}
            }
            self.take_typed(read.filled());
        }
        let count = self.early.len().min(into.remaining());
        into.put_slice(&self.early[..count]);
        self.early.drain(..count);
        if self.is_first_line || !self.early.is_empty() {
            return Poll::Ready(Ok(()));
        }
        // Free the buffer, so that an idle connection holds no memory.
        self.early = Vec::new();
        let read = Pin::new(&mut self.stream).poll_read(context, into);
        self.is_awaited = read.is_pending() && count == 0;
        if count > 0 && read.is_pending() { Poll::Ready(Ok(())) } else { read }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.replaces(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [whole] = parts
            && self.replaces(whole)
        {
            return Poll::Ready(Ok(whole.len()));
        }
        self.is_flushed = false;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, instead, .. } = &mut *self;
        while !instead.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(context, instead))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(instead.drain(..written)),
            }
        }
        ready!(Pin::new(stream).poll_flush(context))?;
        self.is_flushed = true;
        Poll::Ready(self.look(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.withheld.is_some() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use axum::response::Response;
    use lictor_rpc::limits::fair_queue::Source;
    use lictor_runtime::Tasks;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::sync::mpsc;

    use super::HEADERS_MAX;
    use crate::server::{Answers, Client, connection, hello};

    fn connect(handler: Answers, tasks: &Tasks) -> DuplexStream {
        let (ours, theirs) = tokio::io::duplex(4096);
        let client = Client { address: IpAddr::from([127, 0, 0, 1]), source: Source::default(), head_bytes: 4096 };
        let owner = tasks.clone();
        tasks.spawn(async move { connection(Box::new(theirs), client, handler, &owner).await });
        ours
    }

    #[tokio::test(start_paused = true)]
    async fn client_disconnect_cancels_handler() {
        let tasks = Tasks::new();
        let (begun, mut seen) = mpsc::channel(1);
        let handler = Answers::new(move |_| {
            let begun = begun.clone();
            async move {
                // Dropped together with this future.
                let (_held, dropped) = mpsc::channel::<()>(1);
                begun.try_send(dropped).unwrap();
                std::future::pending().await
            }
        });
        let mut stream = connect(handler, &tasks);
        stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut held = seen.recv().await.unwrap();
        assert!(tokio::time::timeout(std::time::Duration::from_secs(60), held.recv()).await.is_err());
        drop(stream);
        assert_eq!(held.recv().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn illegal_uri_characters_are_percent_encoded() {
        let tasks = Tasks::new();
        let handler = Answers::new(|request| async move { Response::new(request.uri().to_string().into()) });
        for piece_bytes in [1, 7, 4096] {
            let mut stream = connect(handler.clone(), &tasks);
            let request = b"GET /v1/kv/<a>?filter=Node==\"n1\" HTTP/1.1\r\nHost: x\r\nX-Note: \"so\"\r\nConnection: close\r\n\r\n";
            for piece in request.chunks(piece_bytes) {
                stream.write_all(piece).await.unwrap();
                tokio::task::yield_now().await;
            }
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(response.ends_with("\r\n\r\n/v1/kv/%3Ca%3E?filter=Node==%22n1%22"), "{response}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_or_excess_headers_error_names_limits() {
        let tasks = Tasks::new();
        let response = async |headers: String| {
            let (mut reader, mut stream) = tokio::io::split(connect(hello(), &tasks));
            let request = format!("GET / HTTP/1.1\r\nConnection: close\r\n{headers}\r\n");
            let mut response = String::new();
            // The server may close before the write completes.
            let (read, _written) =
                tokio::join!(reader.read_to_string(&mut response), stream.write_all(request.as_bytes()));
            read.unwrap();
            response
        };
        assert!(response("a: b\r\n".repeat(HEADERS_MAX - 1)).await.ends_with("hello"));
        for headers in ["a: b\r\n".repeat(HEADERS_MAX), format!("a: {}\r\n", "b".repeat(40_000))] {
            let response = response(headers).await;
            let limits = "at most 100 headers and 4096 bytes are allowed (http_config.max_header_bytes)\n";
            assert!(response.starts_with("HTTP/1.1 431 ") && response.ends_with(limits), "{response}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pipelined_requests_are_served_in_order() {
        let tasks = Tasks::new();
        let echo = Answers::new(|request| async { Response::new(request.into_body()) });
        let (mut reader, mut stream) = tokio::io::split(connect(echo, &tasks));
        let requests =
            b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhiGET / HTTP/1.1\r\nHost: x\r\n\r\n".repeat(20);
        let send = async {
            for piece in requests.chunks(7) {
                stream.write_all(piece).await.unwrap();
                tokio::task::yield_now().await;
            }
            stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
        };
        let mut responses = String::new();
        let (read, ()) = tokio::join!(reader.read_to_string(&mut responses), send);
        read.unwrap();
        assert_eq!(responses.matches("HTTP/1.1 200 OK").count(), 41);
        assert_eq!(responses.matches("hi").count(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn malformed_request_gets_the_cause() {
        let tasks = Tasks::new();
        for (request, status, cause) in [
            ("G\x01T / HTTP/1.1\r\n\r\n".to_owned(), 400, "method"),
            ("GET / HTTP/1.1\r\nTwo Words: a\r\n\r\n".into(), 400, "header"),
            ("GET / HTTP/1.1\r\n\r\nPUT / HTTP/1.1\r\nContent-Length: x\r\n\r\n".into(), 400, "content-length"),
            (format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(70_000)), 414, "URI too long"),
        ] {
            let (mut ours, theirs) = tokio::io::duplex(1 << 17);
            let client =
                Client { address: IpAddr::from([127, 0, 0, 1]), source: Source::default(), head_bytes: 1 << 20 };
            ours.write_all(request.as_bytes()).await.unwrap();
            connection(Box::new(theirs), client, hello(), &tasks).await;
            let mut response = String::new();
            ours.read_to_string(&mut response).await.unwrap();
            let (head, body) = response.rsplit_once("\r\n\r\n").unwrap();
            assert!(head.contains(&format!("HTTP/1.1 {status} ")), "{response}");
            assert!(body.starts_with("malformed HTTP request: ") && body.contains(cause), "{response}");
        }
    }
}
