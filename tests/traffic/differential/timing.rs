//! Varies when each side sends: every pace of an upload, with every moment of a response, in both versions of HTTP.
//!
//! `servers/timing.mjs` responds to `/ID/MOMENT/STATUS/IDLE`. It closes an HTTP/1.1 connection instead if that has been
//! idle for `IDLE` milliseconds. `/ID` returns the length of the body that it got.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, Either, Empty, StreamBody};
use hyper::body::Frame;
use hyper::{Request, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lictor_runtime::Tasks;
use lictor_tests::http;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::client::read_response;
use super::outcome::{Allowed, Observations, Outcome, latin1};
use crate::pair::Pair;
use crate::process::{Process, free_address, source};

const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// gunicorn's keep-alive timeout, which it does not announce.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
const VERSIONS: [Version; 2] = [Version::HTTP_11, Version::HTTP_2];
const NO_BODY: Upload = Upload { parts: 0, part_bytes: 0, interval_millis: 0 };
const UPLOADS: [Upload; 4] = [
    Upload { parts: 1, part_bytes: 20, interval_millis: 0 },
    Upload { parts: 2, part_bytes: 20, interval_millis: 200 },
    Upload { parts: 25, part_bytes: 10_000, interval_millis: 100 },
    Upload { parts: 50, part_bytes: 40_000, interval_millis: 0 },
];

#[derive(Clone, Copy, Debug)]
struct Upload {
    parts: usize,
    part_bytes: usize,
    /// The delay before each part.
    interval_millis: u64,
}

/// When the server responds.
#[derive(Clone, Copy, Debug)]
enum Moment {
    AfterBody,
    AtOnce,
    AfterFirstBytes,
    /// The response ends after the body.
    HeadAtOnce,
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    status: u16,
    moment: Moment,
    upload: Upload,
    has_length: bool,
    idle_limit: Duration,
}

/// One server with a pair in front of it.
struct Fixture {
    version: Version,
    direct: SocketAddr,
    reports: SocketAddr,
    pair: Pair,
    allowed: Allowed,
    next_id: AtomicU32,
    _server: Process,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timing_changes_no_outcome_through_a_pair() {
    let mut scenarios = Vec::new();
    for moment in [Moment::AfterBody, Moment::AtOnce, Moment::AfterFirstBytes, Moment::HeadAtOnce] {
        for (status, has_length) in [(202, true), (202, false), (413, true), (413, false)] {
            scenarios.extend(UPLOADS.map(|upload| Scenario {
                status,
                moment,
                upload,
                has_length,
                idle_limit: Duration::MAX,
            }));
        }
    }
    let mut failures = Vec::new();
    for version in VERSIONS {
        let fixture = Fixture::start(version).await;
        failures.extend(join_all(scenarios.iter().map(|it| fixture.compare(*it))).await.concat());
        // A GET can be repeated, so its connection may close at any time. A POST must avoid one that is about to.
        for (upload, idle_limit) in [(NO_BODY, Duration::ZERO), (UPLOADS[0], KEEP_ALIVE)] {
            sleep(idle_limit).await;
            failures.extend(fixture.compare(Scenario { upload, idle_limit, ..scenarios[0] }).await);
        }
    }
    assert!(failures.is_empty(), "{}\n{} differences", failures.join("\n"), failures.len());
    println!(
        "summary: {} timings in 4 combinations of HTTP versions, directly and through a pair",
        scenarios.len() + 2
    );
}

impl Fixture {
    async fn start(version: Version) -> Self {
        let [http1, http2] = VERSIONS.map(|_| free_address());
        let mut node = Command::new("node");
        node.arg(source("servers/timing.mjs")).args([http1.to_string(), http2.to_string()]);
        let server = Process::serve("Node", &mut node, http2).await;
        let (direct, protocol) = if version == Version::HTTP_2 { (http2, "http2") } else { (http1, "http") };
        let pair = Pair::start(direct, protocol, &[]).await;
        Self { version, direct, reports: http1, pair, allowed: Allowed::load(), next_id: 0.into(), _server: server }
    }

    /// Returns the differences that are not allowed, for a client of each version.
    async fn compare(&self, scenario: Scenario) -> Vec<String> {
        let proxied = join_all(VERSIONS.map(|client| self.run(scenario, client, self.pair.upstream)));
        let (direct, proxied) = tokio::join!(self.run(scenario, self.version, self.direct), proxied);
        assert!(matches!(direct, Outcome::Accepted(_)), "{scenario:?} fails without a proxy");
        let mut failures = Vec::new();
        for (client, proxied) in VERSIONS.iter().zip(proxied) {
            let describe = |difference| format!("{difference} <= {client:?} to {:?}, {scenario:?}", self.version);
            failures.extend(direct.differences(&proxied).iter().map(describe).filter(|it| !self.allowed.contains(it)));
        }
        failures
    }

    async fn run(&self, scenario: Scenario, client: Version, address: SocketAddr) -> Outcome {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let path = format!("/{id}/{:?}/{}/{}", scenario.moment, scenario.status, scenario.idle_limit.as_millis());
        let connection = Tasks::new();
        let exchange = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            // Closing with an unread window update would make the client's own kernel discard the end of the upload.
            let _open = (client == Version::HTTP_2).then(|| stream.as_fd().try_clone_to_owned()).transpose()?;
            let (status, body) = match client {
                Version::HTTP_2 => scenario.send_http2(stream, &path, &connection).await.map_err(io::Error::other)?,
                _ => scenario.send_http1(stream, &path).await?,
            };
            let received = http::send(&self.reports.to_string(), "", &format!("GET /{id}"), "").await;
            let mut observed = Observations::default();
            observed.add("status", &status.to_string());
            observed.add("response body", &latin1(&body));
            observed.add("uploaded bytes", &received.map_err(io::Error::other)?.body);
            Ok(Outcome::Accepted(observed))
        };
        let outcome = timeout(EXCHANGE_TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        connection.cancel();
        outcome.unwrap_or_else(|error: io::Error| Outcome::Broken(error.to_string()))
    }
}

impl Scenario {
    fn method(self) -> &'static str {
        if self.upload.parts == 0 { "GET" } else { "POST" }
    }

    fn length(self) -> Option<usize> {
        self.has_length.then_some(self.upload.parts * self.upload.part_bytes)
    }

    fn parts(self) -> impl Stream<Item = Bytes> + Unpin {
        Box::pin(stream::iter(0..self.upload.parts).then(move |_| async move {
            sleep(Duration::from_millis(self.upload.interval_millis)).await;
            Bytes::from(vec![b'x'; self.upload.part_bytes])
        }))
    }

    /// Reads only after it has sent everything, and then closes, as Python's `http.client` does.
    async fn send_http1(self, mut stream: TcpStream, path: &str) -> io::Result<(u16, Vec<u8>)> {
        let (reader, mut writer) = stream.split();
        let framing = self.length().map_or("Transfer-Encoding: chunked".into(), |it| format!("Content-Length: {it}"));
        writer
            .write_all(format!("{} {path} HTTP/1.1\r\nHost: api\r\n{framing}\r\n\r\n", self.method()).as_bytes())
            .await?;
        // The empty part is the last chunk.
        let mut parts = self.parts().chain(stream::iter([Bytes::new()]));
        while let Some(part) = parts.next().await {
            let chunk = || [format!("{:x}\r\n", part.len()).as_bytes(), &part, b"\r\n"].concat().into();
            writer.write_all(&if self.has_length { part.clone() } else { chunk() }).await?;
        }
        read_response(&mut BufReader::new(reader), false).await.map(|it| (it.status, it.body))
    }

    /// The upload continues after the response, until `connection` is cancelled.
    async fn send_http2(self, stream: TcpStream, path: &str, connection: &Tasks) -> hyper::Result<(u16, Vec<u8>)> {
        let (mut sender, driver) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        connection.spawn(async move { drop(driver.await) });
        let mut request = Request::builder().method(self.method()).uri(format!("http://api{path}"));
        if let Some(length) = self.length() {
            request = request.header("content-length", length);
        }
        let body = match self.upload.parts {
            0 => Either::Left(Empty::new()),
            _ => Either::Right(StreamBody::new(self.parts().map(|part| Ok::<_, Infallible>(Frame::data(part))))),
        };
        let response = sender.send_request(request.body(body).expect("a valid request")).await?;
        Ok((response.status().as_u16(), response.collect().await?.to_bytes().into()))
    }
}
