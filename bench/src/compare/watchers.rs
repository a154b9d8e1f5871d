//! Many watchers of one key or service, each on its own connection: a blocking query, or an etcd watch stream.
//!
//! All watchers wake at once, so the client is minimal: one socket, one write and the response.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::Request;
use hyper::body::{Frame, Incoming};
use lictor_runtime::Tasks;
use prost::Message;
use tokio::net::TcpStream;

use crate::compare::systems::{Group, System};
use crate::connection::{Connection, GRPC_PREFIX, Protocol, REQUEST_TIMEOUT, alone, grpc_frame, grpc_request, runtime};
use crate::etcd::{Watch, WatchCreate, WatchResponse};
use crate::http1::Http1;
use crate::kind::Kind;
use crate::load::{self, next_number, shares};

/// Timeout for opening all watchers, and again for all responses.
const LIMIT: Duration = Duration::from_secs(60);
/// Delay between opening the last watcher and the write.
const SETTLE: Duration = Duration::from_secs(2);
/// Connections that one thread opens at a time.
const AT_ONCE: usize = 32;
/// The name of the key, and of the service.
const KEY: &str = "watched";
/// Instances of the service.
const INSTANCES: u64 = 3;

/// What the watchers wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Watched {
    Key,
    /// The passing instances of a service.
    Health,
}

impl Watched {
    fn create(self, group: &Group, server: usize) -> anyhow::Result<()> {
        if self == Self::Key {
            return group.write(server, KEY);
        }
        load::fill(Protocol::Http, &group.address(server), Kind::Instance { services: 1, prefix: KEY }, INSTANCES, 1)
    }

    fn change(self, group: &Group, server: usize) -> anyhow::Result<()> {
        if self == Self::Key {
            return group.write(server, KEY);
        }
        let (address, kind) = (group.address(server), Kind::Change { instances: INSTANCES, prefix: KEY });
        let (status, _) = alone(Protocol::Http, &address, kind.request(Protocol::Http, &address, next_number())?)?;
        ensure!(status.is_success(), "failed to change an instance: {status}");
        Ok(())
    }

    /// Builds a blocking query for the next change.
    fn blocking_query(self, address: &str) -> anyhow::Result<Request<Bytes>> {
        let path = match self {
            Self::Key => format!("/v1/kv/{KEY}?"),
            Self::Health => format!("/v1/health/service/{KEY}?passing&"),
        };
        let after = |index: u64| {
            Request::get(format!("{path}index={index}&wait=120s")).header("Host", address).body(Bytes::new())
        };
        let current = async {
            let mut connection = Http1::new(TcpStream::connect(address.parse::<SocketAddr>()?).await?);
            connection.send(&after(0)?).await?;
            connection.index().await
        };
        let index = runtime()?.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, current).await });
        Ok(after(index.context("request timed out")??)?)
    }
}

/// Result of waking the watchers.
pub(crate) struct Woken {
    /// Time from the start of the write to the last response.
    pub(crate) last: Duration,
    /// The servers' CPU time in that span.
    pub(crate) cpu: Duration,
    /// Watchers whose response was missing, wrong or earlier than the write.
    pub(crate) errors: u64,
    pub(crate) first_error: Option<String>,
}

/// Opens `count` watchers on a server, calls `while_blocked`, makes the change and waits for all responses.
pub(crate) fn run<T>(
    group: &Group,
    server: usize,
    watched: Watched,
    count: usize,
    while_blocked: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(Woken, T)> {
    watched.create(group, server)?;
    let address = group.address(server);
    let request = if group.system == System::Etcd { None } else { Some(watched.blocking_query(&address)?) };
    std::thread::scope(|scope| {
        let (sender, all_blocked) = channel();
        let threads: Vec<_> = shares(count)
            .map(|share| {
                let (sender, address, request) = (sender.clone(), address.as_str(), request.as_ref());
                scope.spawn(move || runtime()?.block_on(watch(group, address, request, share, &sender)))
            })
            .collect();
        drop(sender);
        for _ in &threads {
            // A failed thread reports its error when joined below.
            if all_blocked.recv_timeout(LIMIT).is_err() {
                break;
            }
        }
        std::thread::sleep(SETTLE);
        let looked = while_blocked();
        let (before, begun) = (group.thread_cpu_time()?, Instant::now());
        watched.change(group, server)?;
        let (mut times, mut first_error, mut cpu) = (Vec::new(), None, Duration::ZERO);
        for thread in threads {
            let ((some, error), after) =
                thread.join().map_err(|_| anyhow::anyhow!("a thread of watchers panicked"))??;
            times.extend(some);
            cpu = cpu.max(after.saturating_sub(before));
            first_error = first_error.or(error);
        }
        let good: Vec<_> = times.iter().filter_map(|it| it.checked_duration_since(begun)).collect();
        let Some(last) = good.iter().max().copied() else {
            bail!("no watcher got a response: {}", first_error.unwrap_or_default());
        };
        Ok((Woken { last, cpu, errors: (count - good.len()) as u64, first_error }, looked?))
    })
}

type Responses = (Vec<Instant>, Option<String>);

/// Also returns the servers' CPU time at the last response, before the connections close.
async fn watch(
    group: &Group,
    address: &str,
    request: Option<&Request<Bytes>>,
    count: usize,
    sender: &Sender<()>,
) -> anyhow::Result<(Responses, Duration)> {
    let tasks = Tasks::new();
    let opened = stream::iter(0..count).map(|_| Watcher::open(address, request, &tasks)).buffer_unordered(AT_ONCE);
    let opened: Vec<_> =
        tokio::time::timeout(LIMIT, opened.collect()).await.context("timed out opening the watchers")?;
    let mut watchers = opened.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    sender.send(()).context("the main thread stopped waiting")?;
    let responses: RefCell<Responses> = RefCell::default();
    let wait = async |watchers: &mut Watcher| match watchers.response().await {
        Ok(at) => responses.borrow_mut().0.push(at),
        Err(error) => drop(responses.borrow_mut().1.get_or_insert_with(|| format!("{error:#}")).len()),
    };
    // Keep all connections open until the last response, as real watchers reuse theirs.
    // Opt out of tokio's cooperative budget: once it is spent, every ready watcher would be polled repeatedly without
    // progress.
    let all = tokio::task::unconstrained(join_all(watchers.iter_mut().map(wait)));
    if tokio::time::timeout(LIMIT, all).await.is_err() {
        responses.borrow_mut().1.get_or_insert_with(|| format!("not all watchers got a response within {LIMIT:?}"));
    }
    let cpu = group.thread_cpu_time()?;
    tasks.cancel();
    Ok((responses.into_inner(), cpu))
}

/// A waiting watcher.
enum Watcher {
    Http(Http1<TcpStream>),
    Grpc { body: Incoming, _connection: Connection },
}

impl Watcher {
    async fn open(address: &str, request: Option<&Request<Bytes>>, tasks: &Tasks) -> anyhow::Result<Self> {
        let Some(request) = request else { return Self::open_stream(address, tasks).await };
        let mut connection = Http1::new(TcpStream::connect(address.parse::<SocketAddr>()?).await?);
        connection.send(request).await?;
        Ok(Self::Http(connection))
    }

    async fn open_stream(address: &str, tasks: &Tasks) -> anyhow::Result<Self> {
        let mut connection = Connection::open(Protocol::Grpc, address, tasks).await?;
        let Connection::Grpc(sender) = &mut connection else { bail!("it was opened for gRPC") };
        let create = Watch { create: Some(WatchCreate { key: Bytes::from_static(KEY.as_bytes()) }) };
        let first = Ok(Frame::data(grpc_frame(&create)));
        // The request stream must stay open for the lifetime of the watch.
        let body = StreamBody::new(stream::iter([first]).chain(stream::pending()));
        sender.ready().await?;
        let request = grpc_request(address, "etcdserverpb.Watch/Watch", body.boxed_unsync())?;
        let mut body = sender.send_request(request).await?.into_body();
        if !message(&mut body).await?.created {
            bail!("the watch was not created");
        }
        Ok(Self::Grpc { body, _connection: connection })
    }

    /// Waits for the change and returns its arrival time.
    async fn response(&mut self) -> anyhow::Result<Instant> {
        match self {
            Self::Http(connection) => {
                let (status, _) = connection.response().await?;
                if !status.is_success() {
                    bail!("{status}");
                }
            }
            Self::Grpc { body, .. } => while message(body).await?.events.is_empty() {},
        }
        Ok(Instant::now())
    }
}

/// Reads one message from the response stream.
async fn message(body: &mut Incoming) -> anyhow::Result<WatchResponse> {
    let mut read = BytesMut::new();
    loop {
        if let Some(length) = read.get(1..GRPC_PREFIX).and_then(|it| it.try_into().ok()).map(u32::from_be_bytes)
            && read.len() >= GRPC_PREFIX + length as usize
        {
            read.advance(GRPC_PREFIX);
            return Ok(WatchResponse::decode(read.split_to(length as usize))?);
        }
        let frame = body.frame().await.context("the watch ended")??;
        read.extend_from_slice(&frame.into_data().map_err(|_| anyhow::anyhow!("the watch ended with trailers"))?);
    }
}
