//! Minimal HTTP/1.1 for the samples. Bodies have a `Content-Length` or end with the connection.
//! Heads and bodies have size limits, and every wait has a timeout.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

/// Maximum size of a request or response head.
const MAXIMUM_HEAD: u64 = 64 * 1024;
/// Maximum body size.
const MAXIMUM_BODY: u64 = 16 * 1024 * 1024;
/// Connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Idle timeout.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct Request {
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) body: Vec<u8>,
}

pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) body: Body,
}

pub(crate) enum Body {
    Bytes(Vec<u8>),
    /// Streams until done or until the peer disconnects, then closes the connection.
    Stream(Box<Stream>),
}

/// Writes a body of unknown length.
type Stream = dyn FnOnce(&mut dyn Write) -> io::Result<()>;

impl Reply {
    pub(crate) fn text(status: u16, text: String) -> Self {
        Self { status, body: Body::Bytes(text.into_bytes()) }
    }

    pub(crate) fn stream(write: impl FnOnce(&mut dyn Write) -> io::Result<()> + 'static) -> Self {
        Self { status: 200, body: Body::Stream(Box::new(write)) }
    }
}

/// A response whose body has not been read yet.
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) rest: BufReader<TcpStream>,
    /// The server closes the connection after this response.
    pub(crate) is_last: bool,
    length: Option<u64>,
}

impl Response {
    /// Reads the body to its end.
    pub(crate) fn into_body(self) -> io::Result<Vec<u8>> {
        Ok(self.into_parts()?.0)
    }

    /// The body, and the connection for the next request.
    pub(crate) fn into_parts(mut self) -> io::Result<(Vec<u8>, TcpStream)> {
        let mut body = Vec::new();
        (&mut self.rest).take(self.length.unwrap_or(MAXIMUM_BODY).min(MAXIMUM_BODY)).read_to_end(&mut body)?;
        if self.length.is_some_and(|length| length != body.len() as u64) {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the response ended before its length"));
        }
        Ok((body, self.rest.into_inner()))
    }
}

/// A connection with timeouts set.
pub(crate) fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    prepare(TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?)
}

fn prepare(connection: TcpStream) -> io::Result<TcpStream> {
    connection.set_read_timeout(Some(SILENCE_TIMEOUT))?;
    connection.set_write_timeout(Some(SILENCE_TIMEOUT))?;
    connection.set_nodelay(true)?;
    Ok(connection)
}

/// Sends a request in one write and reads the response head.
pub(crate) fn begin(
    mut connection: TcpStream,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> io::Result<Response> {
    let mut message = format!("{method} {path} HTTP/1.1\r\nhost: sample\r\ncontent-length: {}\r\n", body.len());
    for (name, value) in headers {
        message.push_str(&format!("{name}: {value}\r\n"));
    }
    message.push_str("\r\n");
    let mut message = message.into_bytes();
    message.extend_from_slice(body);
    connection.write_all(&message)?;
    let mut rest = BufReader::new(connection);
    let Head { line, length, is_last } =
        head(&mut rest)?.ok_or_else(|| malformed("the connection was closed without a response"))?;
    let status = line.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| malformed("this is not an HTTP response"))?;
    Ok(Response { status, rest, is_last, length })
}

/// Serves the requests of one connection in order, until the peer closes it.
pub(crate) fn serve(connection: &TcpStream, handler: impl Fn(Request) -> Reply) -> io::Result<()> {
    let mut out = prepare(connection.try_clone()?)?;
    let mut input = BufReader::new(connection);
    while let Some(Head { line, length, .. }) = head(&mut input)? {
        let mut parts = line.split(' ');
        let (Some(method), Some(path)) = (parts.next(), parts.next()) else {
            return Err(malformed("this is not an HTTP request"));
        };
        let length = length.unwrap_or(0);
        if length > MAXIMUM_BODY {
            return Err(malformed("the body is too long"));
        }
        let mut body = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        input.read_exact(&mut body)?;
        let path = path.split('?').next().unwrap_or(path).to_owned();
        let reply = handler(Request { method: method.to_owned(), path, body });
        match reply.body {
            Body::Bytes(body) => {
                let head = format!("HTTP/1.1 {} -\r\ncontent-length: {}\r\n\r\n", reply.status, body.len());
                let mut message = head.into_bytes();
                message.extend_from_slice(&body);
                send(&mut out, &message)?;
            }
            Body::Stream(write) => {
                send(&mut out, format!("HTTP/1.1 {} -\r\nconnection: close\r\n\r\n", reply.status).as_bytes())?;
                return write(&mut out);
            }
        }
    }
    Ok(())
}

/// Writes and flushes `bytes`.
pub(crate) fn send(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    out.write_all(bytes)?;
    out.flush()
}

/// What the samples read of a message's head.
struct Head {
    line: String,
    length: Option<u64>,
    is_last: bool,
}

/// Returns `None` if the peer has closed the connection.
fn head(input: &mut impl BufRead) -> io::Result<Option<Head>> {
    let mut limited = input.take(MAXIMUM_HEAD);
    let (mut first, mut line, mut length, mut is_last) = (String::new(), String::new(), None, false);
    if limited.read_line(&mut first)? == 0 {
        return Ok(None);
    }
    loop {
        line.clear();
        if limited.read_line(&mut line)? == 0 {
            return Err(malformed("the head ended early or is too long"));
        }
        let Some((name, value)) = line.trim_end().split_once(':') else {
            return Ok(Some(Head { line: first.trim_end().to_owned(), length, is_last }));
        };
        is_last |= name.eq_ignore_ascii_case("connection") && value.trim().eq_ignore_ascii_case("close");
        if name.eq_ignore_ascii_case("content-length") {
            length = Some(value.trim().parse().map_err(|_| malformed("content-length is not a number"))?);
        }
    }
}

fn malformed(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
