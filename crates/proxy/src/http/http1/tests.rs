//! The codec against hyper, which is an independent reading of RFC 9112.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Waker;

use futures_util::FutureExt;
use hyper::HeaderMap;
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use lictor_fuzz::{Target, outcome};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

use super::*;

const WORDS: &[&[u8]] = &[
    b"\r\n",
    b"\n",
    b"\r",
    b" ",
    b"\t",
    b";",
    b",",
    b"<",
    b"\xff",
    b"0\r\n\r\n",
    b"Content-Length: 1\r\n",
    b"Transfer-Encoding: chunked\r\n",
];
/// More polls than hyper needs for any input of the fuzzer.
const POLLS: usize = 200;

/// A message's first line, its headers without framing, and its body if that is complete.
type Message = (String, HeaderMap, Option<Vec<u8>>);

fn message(line: String, mut headers: HeaderMap, body: Option<Vec<u8>>) -> Message {
    headers.remove(CONTENT_LENGTH);
    headers.remove(TRANSFER_ENCODING);
    (line, headers, body)
}

/// Bytes that arrive in pieces.
struct Wire<'a> {
    input: Bytes,
    pieces: std::slice::Chunks<'a, u8>,
}

impl<'a> Wire<'a> {
    fn new(bytes: &'a [u8], size: usize) -> Self {
        Self { input: Bytes::new(), pieces: bytes.chunks(size) }
    }

    fn fill(&mut self) -> Option<()> {
        self.input = [&self.input, self.pieces.next()?].concat().into();
        Some(())
    }

    fn body(&mut self, framing: Framing) -> Option<Vec<u8>> {
        let (mut decoder, mut body) = (Decoder::from(framing), Vec::new());
        while !decoder.is_complete() {
            match decoder.decode(&mut self.input).ok()? {
                Some(frame) => body.extend(frame.into_data().unwrap_or_default()),
                None if decoder.is_complete() || self.fill().is_some() => {}
                None => decoder.close().ok()?,
            }
        }
        Some(body)
    }

    fn request(&mut self) -> Option<(ParsedRequest, Option<Vec<u8>>)> {
        let mut parser = RequestParser::new(usize::MAX);
        loop {
            if let Some(head) = parser.parse(&mut self.input).ok()? {
                let body = self.body(head.framing);
                return Some((head, body));
            }
            self.fill()?;
        }
    }

    fn response(&mut self) -> Option<Message> {
        let mut searched = 0;
        loop {
            match parse_response(&self.input, searched, false).ok()? {
                Some((length, ParsedResponse { head, framing, .. })) => {
                    take(&mut self.input, length);
                    if !head.status.is_informational() {
                        return Some(message(head.status.to_string(), head.headers.into_map(), self.body(framing)));
                    }
                    searched = 0;
                }
                None => {
                    searched = self.input.len();
                    self.fill()?;
                }
            }
        }
    }
}

fn requests(bytes: &[u8], piece: usize) -> Vec<Message> {
    let (mut wire, mut requests) = (Wire::new(bytes, piece), Vec::new());
    while let Some((ParsedRequest { head: parts, is_persistent, .. }, body)) = wire.request() {
        let is_last = !is_persistent || body.is_none();
        requests.push(message(format!("{} {}", parts.method, parts.uri), parts.headers.into_map(), body));
        if is_last {
            break;
        }
    }
    requests
}

async fn collect(mut body: Incoming) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        bytes.extend(frame.ok()?.into_data().unwrap_or_default());
    }
    Some(bytes)
}

fn run<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    (0..POLLS).find_map(|_| future.as_mut().now_or_never())
}

fn requests_of_hyper(bytes: &[u8]) -> Vec<Message> {
    let requests = &Mutex::new(Vec::new());
    let service = service_fn(|request: hyper::Request<Incoming>| async move {
        let (parts, body) = request.into_parts();
        requests.lock().push(message(format!("{} {}", parts.method, parts.uri), parts.headers, None));
        let body = collect(body).await;
        requests.lock().last_mut().unwrap().2 = body;
        Ok::<_, Infallible>(hyper::Response::new(String::new()))
    });
    let io = TokioIo::new(tokio::io::join(bytes, tokio::io::sink()));
    let mut builder = hyper::server::conn::http1::Builder::new();
    run(builder.header_read_timeout(None).half_close(true).max_headers(400).serve_connection(io, service));
    std::mem::take(&mut requests.lock())
}

fn response_of_hyper(bytes: &[u8]) -> Option<Message> {
    let (near, mut far) = duplex(bytes.len() + 1024);
    run(async {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.ok()?;
        let response = sender.send_request(hyper::Request::new(String::new()));
        let server = async {
            far.read_u8().await.unwrap();
            // hyper may have closed the connection.
            let _ = (far.write_all(bytes).await, far.shutdown().await);
        };
        let client = async {
            let (parts, body) = response.await.ok()?.into_parts();
            Some(message(parts.status.to_string(), parts.headers, collect(body).await))
        };
        tokio::join!(connection, server, client).2
    })?
}

fn flush(encoder: &mut Encoder, wire: &mut Vec<u8>) {
    assert!(matches!(encoder.poll_flush(wire, &mut Context::from_waker(Waker::noop()), &mut 0), Poll::Ready(Ok(()))));
}

#[test]
fn control_character_is_refused_before_the_head_ends() {
    for (headers, is_refused) in [("A: b\r*", true), ("A: b\r\r", true), ("A: \x7f", true), ("A: \tb\r\nB: c\r", false)]
    {
        for piece in [1, usize::MAX] {
            let head = format!("GET / HTTP/1.1\r\n{headers}");
            let (mut wire, mut parser) = (Wire::new(head.as_bytes(), piece), RequestParser::new(usize::MAX));
            let mut results = std::iter::from_fn(|| wire.fill().map(|()| parser.parse(&mut wire.input)));
            assert_eq!(results.any(|it| it.is_err()), is_refused, "{head:?} in pieces of {piece}");
        }
    }
}

#[test]
fn fuzz_requests_begin_and_end_where_hyper_says_and_are_written_unambiguously() {
    let next = "GET /next HTTP/1.1\r\n\r\n";
    let seeds = [
        "PUT /a?b HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nab",
        "PUT http://x/a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2;x=y\r\nab\r\n0\r\nA: b\r\n\r\n",
        "GET /< HTTP/1.0\r\nA: b\r\n c\r\nConnection: keep-alive\r\n\r\n",
    ];
    let seeds = seeds.map(|it| format!("{it}{next}").into_bytes()).into();
    Target { name: "http1-requests", seeds, words: WORDS, cases: 5000 }.run(|bytes| {
        let (ours, theirs) = (requests(bytes, usize::MAX), requests_of_hyper(bytes));
        assert_eq!(ours, requests(bytes, 1 + bytes.len() / 100), "in pieces");
        assert!(bytes.len() > 300 || theirs.is_empty() || !ours.is_empty(), "only hyper accepts it");
        for (ours, theirs) in ours.iter().zip(&theirs) {
            assert_eq!((&ours.0, &ours.1), (&theirs.0, &theirs.1));
            assert!(ours.2.is_none() || theirs.2.is_none() || ours.2 == theirs.2, "{ours:?} {theirs:?}");
        }
        if let Some((ParsedRequest { head: mut parts, framing, .. }, Some(body))) =
            Wire::new(bytes, usize::MAX).request()
        {
            let (mut encoder, mut wire) = (Encoder::default(), Vec::new());
            parts.uri = hyper::Uri::from_static("/");
            parts.headers.remove("connection");
            encoder.request(&parts, framing);
            flush(&mut encoder, &mut wire);
            encoder.data(body.clone().into()).unwrap();
            flush(&mut encoder, &mut wire);
            encoder.finish(None).unwrap();
            flush(&mut encoder, &mut wire);
            let sent = message(format!("{} /", parts.method), parts.headers.into_map(), Some(body));
            assert_eq!(requests_of_hyper(&wire), [sent], "{}", wire.escape_ascii());
        }
        outcome((ours.iter().map(|it| it.2.is_some()).collect::<Vec<_>>(), theirs.len()))
    });
}

#[test]
fn fuzz_responses_have_the_body_that_hyper_reads() {
    let seeds = [
        "HTTP/1.1 200 OK\r\nA: b\r\nContent-Length: 2\r\n\r\nabc",
        "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\nA: b\r\n\r\n",
        "HTTP/1.0 304 Not Modified\r\n\r\nabc",
    ];
    let seeds = seeds.map(|it| it.as_bytes().to_vec()).into();
    Target { name: "http1-responses", seeds, words: WORDS, cases: 5000 }.run(|bytes| {
        let (ours, theirs) = (Wire::new(bytes, usize::MAX).response(), response_of_hyper(bytes));
        assert_eq!(ours, Wire::new(bytes, 1 + bytes.len() / 100).response(), "in pieces");
        // hyper reads until the close if an empty element follows `chunked`, and a 101 is no interim response.
        let is_comparable = |theirs: &&Message| !theirs.0.starts_with("101") && !bytes.contains(&b',');
        if let Some((ours, theirs)) = ours.as_ref().zip(theirs.as_ref().filter(is_comparable)) {
            assert_eq!((&ours.0, &ours.1), (&theirs.0, &theirs.1));
            assert!(ours.2.is_none() || theirs.2.is_none() || ours.2 == theirs.2, "{ours:?} {theirs:?}");
        }
        outcome([ours, theirs].map(|it| it.map(|it| it.2.is_some())))
    });
}

#[test]
fn chunks_that_parsers_disagree_on_are_errors() {
    let body = |chunks: &str| Wire::new(chunks.as_bytes(), 7).body(Framing::Chunked);
    assert_eq!(body("02 ;a=\"b\"\r\nab\r\nA\r\n0123456789\r\n0\r\nA: b\r\n\r\n").unwrap(), b"ab0123456789");
    let long = format!("2;{}\r\nab\r\n", "a".repeat(16 * 1024));
    let sizes =
        ["+2", "0x2", " 2", "2 2", "", "2;a\nb", "2;a\rb", "10000000000000002"].map(|it| format!("{it}\r\nab\r\n"));
    for start in sizes.iter().map(String::as_str).chain(["2\nab\r\n", "2\r\nab\n", "2\r\nabcd", "0\r\nA: b\n", &long]) {
        assert_eq!(body(&format!("{start}0\r\n\r\n")), None, "{start:.20?}");
    }
}

#[test]
fn request_with_a_length_and_chunks_is_the_last_of_its_connection() {
    let bytes =
        b"PUT / HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET / HTTP/1.1\r\n\r\n";
    assert_eq!(requests(bytes, usize::MAX), [("PUT /".into(), HeaderMap::new(), Some(Vec::new()))]);
}

#[test]
fn body_that_differs_from_its_length_is_not_written() {
    let mut encoder = Encoder::default();
    encoder.request(&crate::testing::head("PUT /"), Framing::Length(2));
    assert!(encoder.data("abc".into()).is_err());
    encoder.data("a".into()).unwrap();
    assert!(encoder.finish(None).is_err());
}
