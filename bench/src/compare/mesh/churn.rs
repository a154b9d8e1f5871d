//! A large service changes 100 times a second while its watchers follow it with blocking queries.
//!
//! Every response holds the entire service, so no watcher sees every change. Besides the servers' CPU use, the result
//! is therefore the mean interval between two responses to one watcher. Watchers discard the bodies undecoded.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use lictor_identity::RpcMaterial;
use lictor_runtime::transport::ALPN_RPC;
use lictor_runtime::{Tasks, Transport};
use lictor_types::query::ServiceQuery;
use lictor_types::rpc::{self, ReadRequest, RequestBody};
use lictor_types::{Block, Consistency, Credential, Index, Query, QueryOptions, encoding};
use tokio::net::{TcpSocket, TcpStream};

use super::sidecars::{LOGIN_LIMIT, Sidecars, source_address};
use crate::compare::Comparison;
use crate::compare::results::Sample;
use crate::compare::systems::{Group, System};
use crate::connection::{GRPC_PREFIX, Protocol, grpc_request, grpc_status, runtime};
use crate::http1::Http1;
use crate::kind::Kind;
use crate::load::{self, paced};

const SERVICE: &str = "large";
const CHANGES_PER_SECOND: u32 = 100;
/// Connections that are opened at a time.
const AT_ONCE: usize = 32;
/// Timeout for opening all connections.
const OPEN_LIMIT: Duration = Duration::from_secs(120);
/// The wait time of a blocking query, which exceeds every run.
const WAIT_SECONDS: u64 = 300;
/// The start of an RPC response, which includes the index.
const HEAD_BYTES: usize = 32;

/// How the watchers reach the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Client {
    Http,
    /// RPC over mTLS, as sidecars and client agents do.
    Sidecar,
}

impl Client {
    /// The rows for CPU use and for the interval.
    pub(super) const fn rows(self) -> [&'static str; 2] {
        match self {
            Self::Http => ["churn", "churn-interval"],
            Self::Sidecar => ["sidecar-churn", "sidecar-churn-interval"],
        }
    }
}

/// What all watchers have received.
#[derive(Default)]
struct Counts {
    responses: AtomicU64,
    errors: AtomicU64,
    first_error: OnceLock<String>,
}

/// Measures both rows, in one round.
pub(super) fn run(comparison: &mut Comparison<'_>, system: System, client: Client) -> anyhow::Result<()> {
    let sizes = comparison.plan.sizes;
    comparison.say(&format!("{}: starting three servers of {}", client.rows()[0], system.name()));
    let group = comparison.start(system)?;
    let leader = group.leader()?;
    let address = group.address(leader);
    load::fill(Protocol::Http, &address, Kind::Instance { services: 1, prefix: SERVICE }, sizes.instances, 16)?;
    let dialer = Dialer::new(&group, leader, client)?;
    let (tasks, counts) = (Tasks::new(), Arc::new(Counts::default()));
    let measure = || {
        group.wait_until_idle()?;
        let (before, begun) = (group.cpu_time()?, Instant::now());
        let change = Kind::Change { instances: sizes.instances, prefix: SERVICE };
        let writes = paced::run(&address, change, CHANGES_PER_SECOND, |it| Ok(it.as_secs() >= sizes.churn_seconds))?;
        let responses = counts.responses.load(Ordering::Relaxed).max(1) as f64;
        anyhow::Ok((writes, responses, group.cpu_time()?.saturating_sub(before), begun.elapsed()))
    };
    let (writes, responses, cpu, elapsed) = std::thread::scope(|scope| {
        let (opened, all_open) = channel();
        let watchers = scope.spawn(|| runtime()?.block_on(watch(&dialer, sizes.watchers, opened, &counts, &tasks)));
        let measured = all_open.recv().context("the watchers failed").and_then(|()| measure());
        tasks.cancel();
        watchers.join().map_err(|_| anyhow::anyhow!("the thread of the watchers panicked"))??;
        measured
    })?;
    comparison.say(&format!(
        "{:.0} changes and {:.0} responses a second",
        writes.rate(),
        responses / elapsed.as_secs_f64()
    ));
    let [cpu_row, interval_row] = client.rows();
    let cores = Sample::with_latencies(cpu.div_duration_f64(elapsed) * 100.0, writes);
    comparison.add(cpu_row, system, cores);
    let interval = Sample {
        cost: Some(cpu.as_secs_f64() * 1e6 / responses),
        errors: counts.errors.load(Ordering::Relaxed),
        first_error: counts.first_error.get().cloned(),
        ..Sample::of(elapsed.as_secs_f64() * f64::from(sizes.watchers) / responses)
    };
    comparison.add(interval_row, system, interval);
    Ok(())
}

/// Opens the watchers, reports that to `opened`, and follows the service until `tasks` stop. An error ends its watcher.
async fn watch(
    dialer: &Dialer,
    count: u32,
    opened: Sender<()>,
    counts: &Arc<Counts>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let open = async {
        let first = dialer.open(0, tasks).await?.next_index(0).await?;
        let all = stream::iter(0..count).map(|number| dialer.open(number, tasks)).buffer_unordered(AT_ONCE);
        anyhow::Ok((first, all.try_collect::<Vec<_>>().await?))
    };
    let (first, watchers) =
        tokio::time::timeout(OPEN_LIMIT, open).await.context("timed out opening the watchers")??;
    for mut watcher in watchers {
        let (mut index, counts) = (first, Arc::clone(counts));
        tasks.spawn(async move {
            let error = loop {
                match watcher.next_index(index).await {
                    Ok(next) => index = next,
                    Err(error) => break error,
                }
                counts.responses.fetch_add(1, Ordering::Relaxed);
            };
            counts.errors.fetch_add(1, Ordering::Relaxed);
            counts.first_error.get_or_init(|| format!("{error:#}"));
        });
    }
    opened.send(()).context("the main thread stopped waiting")?;
    tasks.stopping().await;
    Ok(())
}

/// Opens connections to one server, each from its own address.
enum Dialer {
    Http(SocketAddr),
    /// All watchers use the certificate and token of one login.
    Sidecar {
        address: String,
        sidecars: Sidecars,
        material: Arc<RpcMaterial>,
        token: Credential,
    },
}

impl Dialer {
    fn new(group: &Group, server: usize, client: Client) -> anyhow::Result<Self> {
        if client == Client::Http {
            return Ok(Self::Http(group.address(server).parse()?));
        }
        let sidecars = Sidecars::of(group)?;
        let session = sidecars.session(0)?;
        let granted = runtime()?.block_on(async { tokio::time::timeout(LOGIN_LIMIT, session.login()).await });
        let token = granted.context("the login timed out")?.grant.token;
        let address = format!("{}:8300", group.servers[server].address);
        Ok(Self::Sidecar { address, sidecars, material: session.material, token })
    }

    async fn open(&self, number: u32, tasks: &Tasks) -> anyhow::Result<Watcher> {
        match self {
            Self::Http(address) => {
                let socket = TcpSocket::new_v4()?;
                socket.bind((source_address(number), 0).into())?;
                Ok(Watcher::Http(Http1::new(socket.connect(*address).await?)))
            }
            Self::Sidecar { address, sidecars, material, token } => {
                let stream = Transport::dial(&sidecars.transport(material, number), address, ALPN_RPC).await?;
                let mut builder = http2::Builder::new(TokioExecutor::new());
                builder.timer(TokioTimer::new()).adaptive_window(true);
                let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
                // Connection errors surface in the requests.
                tasks.spawn(async move { drop(connection.await) });
                Ok(Watcher::Sidecar(sender, token.clone()))
            }
        }
    }
}

enum Watcher {
    Http(Http1<TcpStream>),
    Sidecar(http2::SendRequest<Full<Bytes>>, Credential),
}

impl Watcher {
    /// Blocks until the service's index exceeds `after`, and returns the new one.
    async fn next_index(&mut self, after: u64) -> anyhow::Result<u64> {
        match self {
            Self::Http(connection) => {
                let path = format!("/v1/health/service/{SERVICE}?index={after}&wait={WAIT_SECONDS}s");
                connection.send(&Request::get(path).header("Host", "server").body(Bytes::new())?).await?;
                connection.index().await
            }
            Self::Sidecar(sender, token) => {
                sender.ready().await?;
                let mut body = sender.send_request(rpc_request(token, after)?).await?.into_body();
                let mut head = Vec::new();
                while let Some(frame) = body.frame().await.transpose()? {
                    if let Some(trailers) = frame.trailers_ref() {
                        grpc_status(trailers)?;
                    }
                    head.extend(frame.data_ref().into_iter().flatten().take(HEAD_BYTES - head.len()));
                }
                index_of(head.get(GRPC_PREFIX..).context("an empty response")?)
            }
        }
    }
}

fn rpc_request(token: &Credential, after: u64) -> anyhow::Result<Request<Full<Bytes>>> {
    let query = Query::HealthService(ServiceQuery::all(SERVICE.parse()?));
    let block = Some(Block { after: Index(after), wait_millis: WAIT_SECONDS * 1000 });
    let read =
        ReadRequest { query, freshness: QueryOptions { consistency: Consistency::Default, block }, at_least: None };
    let message = encoding::encode(&rpc::Request::new(token.clone(), RequestBody::Read(read)));
    let framed = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat();
    grpc_request("server.lictor", lictor_rpc::connection::METHOD.trim_start_matches('/'), Full::from(framed))
}

/// Decodes the index from the start of an encoded [`rpc::Response::Read`].
fn index_of(head: &[u8]) -> anyhow::Result<u64> {
    let mut decoder = minicbor::Decoder::new(head);
    decoder.array()?;
    ensure!(decoder.u32()? == 1, "the server rejected the query: {}", String::from_utf8_lossy(head));
    decoder.array()?;
    decoder.map()?;
    decoder.u32()?;
    Ok(decoder.decode::<Index>()?.0)
}

#[cfg(test)]
mod tests {
    use lictor_types::{Answer, ApiError, Read};

    use super::*;

    #[test]
    fn index_is_decoded_from_the_start_of_a_response() {
        let answer = Answer::Keys(vec!["k".repeat(100)]);
        let read =
            Read { index: Index(70_000), answer, filtered_by_acls: false, last_contact_millis: 0, known_leader: true };
        assert_eq!(
            index_of(&encoding::encode(&rpc::Response::Read(read))[..HEAD_BYTES - GRPC_PREFIX]).unwrap(),
            70_000
        );
        assert!(index_of(&encoding::encode(&rpc::Response::Refused(ApiError::no_leader()))).is_err());
    }
}
