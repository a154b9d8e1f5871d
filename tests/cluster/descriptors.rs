//! File descriptor exhaustion: the agent logs that it cannot accept connections, keeps the existing ones, and recovers
//! when descriptors are freed.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_tests::process::START_LIMIT;
use lictor_tests::{Agent, TestCluster, eventually};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Spare descriptors that the lowered limit allows.
const LEFT: u64 = 20;
/// Connections opened after lowering the limit.
const CONNECTIONS: usize = 60;
/// Duration of the exhaustion: many times the maximum election timeout.
const SHORTAGE: Duration = Duration::from_secs(6);
/// DNS queries sent to reproduce Consul #807.
const QUERIES: u16 = 3_000;
/// Maximum descriptors, including those for recursion. Below the usual process limit of 1,024.
const DESCRIPTORS_MAX: usize = 900;
/// Every query is answered or times out within this.
const GIVEN_UP: Duration = Duration::from_secs(30);

/// Logged for the first query that loops back.
const CAME_BACK: &str = "DNS forwarding loop detected; recursors must not name this agent";

pub(crate) fn descriptors(agent: &Agent) -> usize {
    std::fs::read_dir(format!("/proc/{}/fd", agent.process_id())).expect("a process").count()
}

fn limit(agent: &Agent, current: Option<u64>) -> Option<u64> {
    let process = Pid::from_raw(agent.process_id() as i32).expect("a process");
    let before = rustix::process::getrlimit(Resource::Nofile);
    prlimit(Some(process), Resource::Nofile, Rlimit { current, maximum: before.maximum }).expect("its limit").current
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_leadership_when_out_of_file_descriptors() {
    let cluster = TestCluster::start(3).await;
    let leader = cluster.leader().await;
    let (server, follower) = (&cluster.servers[leader], &cluster.servers[(leader + 1) % 3]);
    let client = follower.client();
    client.put_bytes("/v1/kv/before", &[], Bytes::from("1")).await.expect("a write");
    let before = limit(server, Some(descriptors(server) as u64 + LEFT));
    let mut held = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut stream =
            TcpStream::connect((server.address.as_str(), 8500)).await.expect("a connection in the backlog");
        let request = "GET /v1/kv/never?index=9999999&wait=60s HTTP/1.1\r\nHost: x\r\n\r\n";
        stream.write_all(request.as_bytes()).await.expect("a request");
        held.push(stream);
    }
    eventually("the server logs an accept error", START_LIMIT, || async {
        let log = server.log();
        let says = log.lines().any(|line| line.contains("cannot accept an HTTP connection") && line.contains("24"));
        if says { Ok(()) } else { Err(server.log_tail()) }
    })
    .await;
    let begun = Instant::now();
    let mut written = 0u64;
    while begun.elapsed() < SHORTAGE {
        written += 1;
        let done = client.put_bytes("/v1/kv/meanwhile", &[], Bytes::from(written.to_string())).await;
        done.unwrap_or_else(|error| panic!("write {written} after {:?}: {error}", begun.elapsed()));
    }
    let leader_address = follower.leader().await.expect("a leader");
    assert!(leader_address.starts_with(&format!("{}:", server.address)), "another server leads: {leader_address}");
    let (read, _) = client.get_bytes("/v1/kv/meanwhile", &[("raw", ""), ("consistent", "")]).await.expect("a read");
    assert_eq!(read, written.to_string(), "what was acknowledged is read");
    let lines = server.log().lines().filter(|line| line.contains("cannot accept an HTTP connection")).count();
    // Logged immediately, then every ten seconds.
    let lines_most = 2 + begun.elapsed().as_secs() as usize / 10;
    assert!(lines <= lines_most, "the error was logged {lines} times, more than {lines_most}");
    drop(held);
    eventually("the server takes connections again", START_LIMIT, || async {
        let read = server.client().get_bytes("/v1/kv/meanwhile", &[("raw", "")]).await;
        read.map(|_| ()).map_err(|error| error.to_string())
    })
    .await;
    limit(server, before);
    println!("summary: {written} writes while the leader had no file descriptor left, logged in {lines} lines");
}

/// Most systems have a high hard limit but a soft limit of 1,024, which a thousand idle connections exhaust.
#[tokio::test]
async fn agent_raises_its_descriptor_limit() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let address = lictor_tests::process::next_address();
    let mut server = crate::server(directory.path(), "alone", &address, &["-bootstrap-expect=1".to_owned()]);
    server.run_by(&["sh", "-c", "ulimit -Sn 1024 && exec \"$@\"", "sh"]);
    server.start();
    eventually("there is a leader", START_LIMIT, || server.leader()).await;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", server.process_id())).expect("a process");
    let line = limits.lines().find(|line| line.starts_with("Max open files")).expect("a limit");
    let [given, allowed] = [3, 4].map(|at| line.split_whitespace().nth(at).and_then(|it| it.parse::<u64>().ok()));
    assert_eq!(given, Some(allowed.unwrap_or(u64::MAX).min(65_536)), "{line}");
}

/// Encodes an A query for a name outside the Consul domain.
fn query(id: u16) -> Vec<u8> {
    let mut query = [&id.to_be_bytes()[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();
    for label in [format!("name-{id}").as_str(), "example", "com"] {
        query.push(label.len() as u8);
        query.extend_from_slice(label.as_bytes());
    }
    query.extend_from_slice(&[0, 0, 1, 0, 1]);
    query
}

/// Consul #807: with the agent as its own recursor, every query looped and each hop took a descriptor until none were
/// left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consul_807_recursor_loop_uses_bounded_descriptors() {
    let mut cluster = TestCluster::start(1).await;
    let address = lictor_tests::process::next_address();
    let arguments = [
        format!("-data-dir={}", cluster.directory.path().join("looped").display()),
        format!("-server-address={}:8300", cluster.servers[0].address),
        format!("-recursor={address}:8600"),
    ];
    let mut looped = Agent::new(cluster.directory.path(), "looped", address, &arguments);
    looped.start();
    eventually("the agent knows a leader", START_LIMIT, || looped.leader()).await;
    let before = descriptors(&looped);
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket.connect((looped.address.as_str(), 8600)).expect("an address");
    let mut most = before;
    for id in 0..QUERIES {
        // The socket buffer may be full; a dropped query does not matter.
        let _either = socket.send(&query(id));
        if id % 50 == 0 {
            most = most.max(descriptors(&looped));
        }
    }
    eventually("the descriptors of its queries are closed", GIVEN_UP, || {
        let now = descriptors(&looped);
        most = most.max(now);
        let is_back = now <= before + 16 && looped.log().contains(CAME_BACK);
        async move { if is_back { Ok(()) } else { Err(format!("it has {now}")) } }
    })
    .await;
    assert!(most < DESCRIPTORS_MAX, "it held {most} descriptors");
    // The HTTP API still works.
    looped.client().get_bytes("/v1/status/leader", &[]).await.expect("a response");
    println!("summary: an agent that is its own recursor held {most} descriptors at most, {before} before");
    looped.terminate();
    cluster.servers[0].kill();
}
