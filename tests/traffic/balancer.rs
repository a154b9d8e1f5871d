//! The default balancer before real servers of finite capacity. Under round robin each gets an equal share of the calls.
//!
//! The tests count calls and assert no time. They print the latency.

mod mesh;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lictor_runtime::{Rng, SeededRng};
use lictor_tests::process::{START_LIMIT, lictor};
use lictor_tests::released::V0_6_0;
use lictor_tests::{eventually, http};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::sleep;

use crate::process::{Process, free_address};
use crate::servers::{gunicorn, nginx};
use mesh::Mesh;

const PAGES: u64 = 300;

struct Server {
    address: SocketAddr,
    _process: Process,
    _directory: TempDir,
}

impl Server {
    /// A gunicorn that takes `millis` for each request, and responds with `status`.
    async fn busy(workers: u32, millis: u32, status: &str) -> Self {
        let address = free_address();
        let directory = tempfile::tempdir().expect("a temporary directory");

        let mut command = gunicorn(address, directory.path(), "busy");
        command.arg(format!("--workers={workers}"));
        command.env("SERVICE_MS", millis.to_string()).env("STATUS", status).env("INSTANCE", address.to_string());

        Self { address, _process: Process::serve("gunicorn", &mut command, address).await, _directory: directory }
    }

    /// An nginx that caches the pages of `origin`.
    async fn cache(origin: SocketAddr) -> Self {
        let address = free_address();
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut command = nginx("cache.conf", address, origin, directory.path());

        Self { address, _process: Process::serve("nginx", &mut command, address).await, _directory: directory }
    }

    /// The processes of a gunicorn with two workers.
    async fn workers(&self) -> Vec<Pid> {
        eventually("both workers respond", START_LIMIT, async || {
            let responses = join_all((0..4).map(|_| get(self.address, 0))).await;
            let ids = BTreeSet::from_iter(
                responses.iter().map(|response| response.body.parse::<i32>().expect("a process ID")),
            );

            if ids.len() == 2 { Ok(ids.into_iter().filter_map(Pid::from_raw).collect()) } else { Err("one worker") }
        })
        .await
    }
}

async fn get(address: SocketAddr, page: u64) -> http::Response {
    http::send(&address.to_string(), "", &format!("GET /{page}"), "").await.expect("a response")
}

/// Makes `count` calls at random times, `rate` a second, which do not wait for each other. Returns for each whether
/// `server` got it.
async fn load(mesh: &Mesh, count: usize, rate: f64, server: &Server) -> Vec<bool> {
    let rng = SeededRng::new(1);
    let mut due = Duration::ZERO;

    let calls = (0..count).map(|_| {
        let uniform = (rng.below(1 << 20) + 1) as f64 / f64::from(1 << 20);
        due += Duration::from_secs_f64(-uniform.ln() / rate);
        let (delay, page) = (due, rng.below(PAGES));

        async move {
            sleep(delay).await;
            let sent = Instant::now();
            let response = get(mesh.upstream, page).await;

            assert_eq!(response.status, 200, "{response:?}");
            (response.header("X-Instance") == Some(&server.address.to_string()), sent.elapsed())
        }
    });
    let (reached, mut latencies): (Vec<_>, Vec<_>) = join_all(calls).await.into_iter().unzip();

    latencies.sort();
    eprintln!("median {:?}, p99 {:?}", latencies[count / 2], latencies[count * 99 / 100]);
    reached
}

fn percent(calls: &[bool]) -> usize {
    100 * calls.iter().filter(|has_reached| **has_reached).count() / calls.len()
}

/// Two instances are 60 % busy, and one pauses for a second. Returns its share of each 50 later calls.
async fn shares_after_a_pause(binary: PathBuf) -> Vec<usize> {
    let servers = [Server::busy(2, 50, "200 OK").await, Server::busy(2, 50, "200 OK").await];
    let mut mesh = Mesh::start(binary).await;
    for server in &servers {
        mesh.add_instance(server.address).await;
    }

    let workers = servers[0].workers().await;
    let pause = async {
        for (delay, signal) in [(5, Signal::STOP), (1, Signal::CONT)] {
            sleep(Duration::from_secs(delay)).await;
            for worker in &workers {
                kill_process(*worker, signal).expect("the worker runs");
            }
        }
    };

    let (calls, ()) = tokio::join!(load(&mesh, 2000, 48.0, &servers[0]), pause);
    calls[500..].chunks(50).map(percent).collect()
}

/// A cold cache joins two warm ones. Returns its share of the calls.
async fn share_of_a_cold_cache(binary: PathBuf) -> usize {
    let origin = Server::busy(8, 80, "200 OK").await;
    let mut mesh = Mesh::start(binary).await;
    let mut caches = Vec::new();

    for _ in 0..2 {
        let warm = Server::cache(origin.address).await;
        join_all((0..PAGES).map(|page| get(warm.address, page))).await;
        mesh.add_instance(warm.address).await;
        caches.push(warm);
    }
    load(&mesh, 100, 45.0, &caches[0]).await;

    let cold = Server::cache(origin.address).await;
    mesh.add_instance(cold.address).await;
    percent(&load(&mesh, 1500, 45.0, &cold).await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: takes a minute"]
async fn busy_instances_share_their_calls_again_after_a_pause() {
    let shares = shares_after_a_pause(lictor()).await;

    assert!(shares.iter().all(|share| (40..=60).contains(share)), "{shares:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: takes a minute"]
async fn cold_cache_gets_a_third_of_the_calls() {
    let share = share_of_a_cold_cache(lictor()).await;

    assert!(share >= 30, "{share}");
}

/// The control of the two tests above.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.6.0"]
async fn proxies_of_0_6_0_oscillate_and_starve_a_cold_cache() {
    let shares = shares_after_a_pause(V0_6_0.binary()).await;
    assert!(shares.iter().any(|share| *share < 10) && shares.iter().any(|share| *share > 90), "{shares:?}");

    let share = share_of_a_cold_cache(V0_6_0.binary()).await;
    assert!(share < 10, "{share}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_defaults_select_round_robin() {
    let servers = [Server::busy(1, 0, "500 Broken").await, Server::busy(1, 0, "200 OK").await];
    let mut mesh = Mesh::start(lictor()).await;
    for server in &servers {
        mesh.add_instance(server.address).await;
    }

    // An ejection of the default length would look like the default balancer.
    let brief = json!({"Defaults": {"PassiveHealthCheck": {"BaseEjectionTime": "1ms", "Interval": "1ms"}}});
    mesh.put("/v1/config", &json!({"Kind": "service-defaults", "Name": "web", "UpstreamConfig": brief})).await;

    for (is_round_robin, expected) in [(false, 0), (true, 10), (false, 0)] {
        let config = json!({"default_to_round_robin": is_round_robin});
        mesh.put("/v1/config", &json!({"Kind": "proxy-defaults", "Name": "global", "Config": config})).await;

        eventually(&format!("{expected} of 20 calls fail"), START_LIMIT, async || {
            let mut failed = 0;
            for _ in 0..20 {
                failed += usize::from(get(mesh.upstream, 0).await.status == 500);
            }
            if failed == expected { Ok(()) } else { Err(format!("{failed} fail")) }
        })
        .await;
    }
}
