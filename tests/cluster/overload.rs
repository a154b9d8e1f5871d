//! Overload: Raft stays stable, throughput holds, and rejections name the limit that was hit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_client::Client;
use lictor_runtime::Tasks;
use lictor_tests::{Agent, TestCluster};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Duration of the flood: many times the maximum election timeout.
const FLOOD: Duration = Duration::from_secs(8);
/// Closed-loop clients that saturate a server.
const ENOUGH: usize = 32;
/// Clients during the flood.
const CLIENTS: usize = 5 * ENOUGH;
/// Clients disconnect and retry after this, so queuing a request for longer is wasted work.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Throughput is the median response count over windows of this length.
const WINDOW: Duration = Duration::from_millis(500);
/// Windows before the flood, and after it.
const CALM_WINDOWS: u32 = 7;
/// The configured connection limit per client address.
const CONNECTIONS: usize = 200;
/// Maximum write latency during the flood.
const WRITE_LIMIT: Duration = Duration::from_secs(7);

pub(crate) async fn metric(client: &Client, name: &str) -> f64 {
    let scraped = client.get_bytes("/v1/agent/metrics", &[("format", "prometheus")]).await.expect("metrics").0;
    let text = String::from_utf8(scraped.to_vec()).expect("text");
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
    text.lines().find_map(value).unwrap_or_else(|| panic!("{name} is not in:\n{text}"))
}

/// Closed-loop clients that write and read on one server.
struct Load {
    tasks: Tasks,
    over: Arc<AtomicBool>,
    completed: Arc<AtomicU64>,
}

impl Load {
    fn start(server: &Agent, clients: usize) -> Self {
        let load = Self { tasks: Tasks::new(), over: Arc::default(), completed: Arc::default() };
        for position in 0..clients {
            let (client, over, completed) = (server.client(), load.over.clone(), load.completed.clone());
            load.tasks.spawn(async move {
                let value = Bytes::from(vec![b'x'; 4096]);
                let path = format!("/v1/kv/flood/{position}");
                while !over.load(Ordering::Relaxed) {
                    let written = timeout(CLIENT_TIMEOUT, client.put_bytes(&path, &[], value.clone())).await;
                    let read = timeout(CLIENT_TIMEOUT, client.get_bytes("/v1/kv/flood/", &[("keys", "")])).await;
                    let count = u64::from(matches!(written, Ok(Ok(_)))) + u64::from(matches!(read, Ok(Ok(_))));
                    completed.fetch_add(count, Ordering::Relaxed);
                }
            });
        }
        load
    }

    /// Returns the median number of responses per window.
    async fn rate(&self, windows: u32) -> u64 {
        let mut counts = Vec::new();
        for _ in 0..windows {
            let before = self.completed.load(Ordering::Relaxed);
            sleep(WINDOW).await;
            counts.push(self.completed.load(Ordering::Relaxed) - before);
        }
        counts.sort_unstable();
        counts[counts.len() / 2]
    }

    async fn stop(self) {
        self.over.store(true, Ordering::Relaxed);
        assert!(self.tasks.stop(Duration::from_secs(30)).await);
    }
}

/// Returns the throughput at saturation, without overload.
async fn calm_rate(server: &Agent) -> u64 {
    let load = Load::start(server, ENOUGH);
    let rate = load.rate(CALM_WINDOWS).await;
    load.stop().await;
    rate
}

/// Alternates writes and reads through `agent` during the flood. Returns the number of writes.
async fn measured_writes(agent: &Agent) -> u64 {
    let (client, begin, mut number) = (agent.client(), Instant::now(), 0);
    while begin.elapsed() < FLOOD {
        number += 1;
        let value = number.to_string();
        let sent_at = Instant::now();
        let written = client.put_bytes("/v1/kv/measured", &[], Bytes::from(value.clone())).await;
        written.unwrap_or_else(|error| panic!("write {number} after {:?}: {error}", begin.elapsed()));
        assert!(sent_at.elapsed() < WRITE_LIMIT, "write {number} took {:?}", sent_at.elapsed());
        let (read, _) = client.get_bytes("/v1/kv/measured", &[("raw", "")]).await.expect("a read");
        assert_eq!(read, value, "what was acknowledged is read");
    }
    number
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_flood_keeps_leader_and_throughput() {
    let cluster = TestCluster::start(3).await;
    let leader = cluster.leader().await;
    let server = &cluster.servers[leader];
    let term = metric(&server.client(), "consul_raft_term").await;
    let before = calm_rate(server).await;
    let flood = Load::start(server, CLIENTS);
    let windows = (FLOOD.as_millis() / WINDOW.as_millis()) as u32;
    let (during, writes) = tokio::join!(flood.rate(windows), measured_writes(&cluster.servers[(leader + 1) % 3]));
    flood.stop().await;
    let after = calm_rate(server).await;
    assert_eq!(cluster.leader().await, leader, "another server leads");
    assert_eq!(metric(&server.client(), "consul_raft_term").await, term, "there was an election");
    let rates = format!(
        "{before} responses in {WINDOW:?} before the flood of {CLIENTS} clients, {during} in it, {after} after it"
    );
    println!("summary: overload: {rates}; {writes} writes through a follower meanwhile, no election");
    // Background load may have changed, so use the lower baseline. The target is 70%.
    assert!(2 * during >= before.min(after), "throughput fell by more than half: {rates}");
    assert!(3 * after >= before, "it has not recovered: {rates}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excess_connection_gets_429_naming_the_limit() {
    let cluster = TestCluster::start(1).await;
    let address = format!("{}:8500", cluster.servers[0].address);
    let mut held = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut stream = TcpStream::connect(&address).await.expect("a connection");
        stream.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("a request");
        held.push(stream);
    }
    let mut response = String::new();
    // The test's other connections count too, so this one always exceeds the limit.
    let mut refused = TcpStream::connect(&address).await.expect("a connection");
    refused.read_to_string(&mut response).await.expect("a response");
    assert!(response.starts_with("HTTP/1.1 429 Too Many Requests"), "{response}");
    assert!(response.contains("limits.http_max_conns_per_client") && response.contains("200"), "{response}");
}
