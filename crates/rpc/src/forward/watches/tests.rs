//! Tests moves, full servers and outages against in-memory servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use lictor_runtime::{PeerIdentity, SeededRng, Tasks};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report, RequestBody};
use lictor_types::{Answer, Block, Consistency, Credential, Index, Query, QueryOptions, Read};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::*;
use crate::Datacenter;
use crate::blocking_query::QueryWatcher;
use crate::connection::Handler;
use crate::forward::KEEPALIVE_INTERVAL;
use crate::forward::tests::member;
use crate::limits::blocking_limit::WATCHES;
use crate::testing::Network;

/// What all servers have seen, in order.
type Log = Arc<Mutex<Vec<String>>>;

#[derive(Default)]
struct Server {
    number: usize,
    log: Log,
    move_target: Mutex<Option<String>>,
    is_full: AtomicBool,
    has_no_leader: AtomicBool,
}

/// Logs the end of a blocking query.
struct Blocked<'a>(&'a Server);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.log.lock().push(format!("close {}", self.0.number));
    }
}

impl Handler for Server {
    fn handle(&self, _: PeerIdentity, request: Request) -> Boxed<'_, Response> {
        Box::pin(async move {
            match request.body {
                RequestBody::Operate(Operation::Keepalive(_)) if self.has_no_leader.load(Ordering::Relaxed) => {
                    Response::Refused(ApiError::no_leader())
                }
                RequestBody::Read(read) if read.freshness.block.is_none() => Response::Read(Read {
                    index: Index(5),
                    answer: Answer::KvEntry(None),
                    filtered_by_acls: false,
                    last_contact_millis: 0,
                    known_leader: true,
                }),
                RequestBody::Read(_) if self.is_full.load(Ordering::Relaxed) => {
                    self.log.lock().push(format!("full {}", self.number));
                    Response::Refused(ApiError::new(ErrorKind::TooMany, format!("too many {WATCHES}")))
                }
                RequestBody::Read(_) => {
                    self.log.lock().push(format!("open {}", self.number));
                    let _blocked = Blocked(self);
                    std::future::pending().await
                }
                _ => Response::Report(Report::Done),
            }
        })
    }

    fn move_target(&self, _: &str) -> Option<String> {
        self.move_target.lock().take()
    }
}

/// Three servers, numbered in the forwarder's order of preference.
struct Fixture {
    network: Network,
    tasks: Tasks,
    forwarder: Arc<Forwarder>,
    addresses: Vec<String>,
    servers: [Arc<Server>; 3],
    log: Log,
}

impl Fixture {
    /// Starts the keepalives, and the servers in `running`.
    fn new(running: &[usize]) -> Self {
        let (network, tasks, log) = (Network::default(), Tasks::new(), Log::default());
        let (addresses, rng) = (["a:1", "b:1", "c:1"].map(String::from).into(), Arc::new(SeededRng::new(1)));
        let forwarder = Forwarder::new(network.transport(), addresses, Duration::from_secs(7), rng, &tasks);
        let servers = [0, 1, 2].map(|number| Arc::new(Server { number, log: Arc::clone(&log), ..Server::default() }));
        let fixture = Self { addresses: forwarder.servers(), network, tasks, forwarder, servers, log };
        running.iter().for_each(|server| fixture.start(*server));
        fixture.forwarder.keep_alive(Credential::anonymous(), member());
        fixture
    }

    fn start(&self, server: usize) {
        let peer = PeerIdentity::Client { node: "n1".into() };
        self.network.serve(&self.addresses[server], peer, Arc::clone(&self.servers[server]), &self.tasks);
    }

    /// Whether each server has a connection. Without one, only the fixture and the listener hold it.
    fn connected(&self) -> [bool; 3] {
        self.servers.each_ref().map(|server| Arc::strong_count(server) > 2)
    }

    fn watch(&self) {
        let watcher = QueryWatcher {
            datacenter: self.forwarder.clone(),
            token: Arc::new(ArcSwap::from_pointee(Credential::anonymous())),
            rng: Arc::clone(&self.forwarder.rng),
        };
        self.tasks
            .spawn(async move { watcher.follow("key", Query::KvGet("k".into()), Consistency::Stale, drop).await });
    }

    /// What the servers see during the next `keepalives` intervals.
    async fn log_of(&self, keepalives: u32) -> Vec<String> {
        sleep(KEEPALIVE_INTERVAL * keepalives).await;
        std::mem::take(&mut self.log.lock())
    }
}

#[tokio::test(start_paused = true)]
async fn move_opens_the_new_watch_before_it_closes_the_old() {
    let fixture = Fixture::new(&[0, 1, 2]);
    fixture.watch();
    assert_eq!(fixture.log_of(1).await, ["open 0"]);
    let reconnections = fixture.forwarder.reconnections();
    *fixture.servers[0].move_target.lock() = Some(fixture.addresses[2].clone());
    assert_eq!(fixture.log_of(3).await, ["open 2", "close 0"]);
    assert_eq!(fixture.forwarder.servers()[0], fixture.addresses[2]);
    assert_eq!(fixture.connected(), [false, false, true]);
    assert!(!reconnections.has_changed().unwrap(), "a move needs no full sync");
}

#[tokio::test(start_paused = true)]
async fn sidecar_stays_if_the_target_is_down_leaderless_or_unknown() {
    let fixture = Fixture::new(&[0, 1]);
    fixture.servers[1].has_no_leader.store(true, Ordering::Relaxed);
    fixture.watch();
    assert_eq!(fixture.log_of(1).await, ["open 0"]);
    for (target, dials) in [(fixture.addresses[2].as_str(), 2), (&fixture.addresses[1], 3), ("unknown:1", 3)] {
        *fixture.servers[0].move_target.lock() = Some(target.to_owned());
        assert_eq!(fixture.log_of(3).await, [""; 0], "{target}");
        assert_eq!((fixture.forwarder.servers(), fixture.network.dials()), (fixture.addresses.clone(), dials));
    }
}

#[tokio::test(start_paused = true)]
async fn watch_leaves_a_server_that_has_lost_its_leader() {
    let fixture = Fixture::new(&[0, 1, 2]);
    fixture.watch();
    assert_eq!(fixture.log_of(1).await, ["open 0"]);
    fixture.servers[0].has_no_leader.store(true, Ordering::Relaxed);
    assert_eq!(fixture.log_of(3).await, ["open 1", "close 0"]);
    fixture.log_of(2).await;
    assert_eq!(fixture.connected(), [false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn watch_passes_over_full_and_stopped_servers() {
    let fixture = Fixture::new(&[0, 2]);
    fixture.servers[0].is_full.store(true, Ordering::Relaxed);
    fixture.watch();
    assert_eq!(fixture.log_of(3).await, ["full 0", "open 2"]);
    assert_eq!(fixture.forwarder.servers(), fixture.addresses, "the agent's other calls stay");
    fixture.servers[2].is_full.store(true, Ordering::Relaxed);
    let block = Some(Block { after: Index(5), wait_millis: 60_000 });
    let (options, anonymous) = (QueryOptions { consistency: Consistency::Stale, block }, Credential::anonymous());
    let error = fixture.forwarder.read(&anonymous, Query::KvGet("k".into()), options).await.unwrap_err();
    assert!(is_server_full(&error), "{error}");
    assert_eq!(fixture.log_of(0).await, ["full 0", "full 2"]);
}

#[tokio::test(start_paused = true)]
async fn watches_add_no_dials_during_an_outage_and_resume_after_it() {
    const WATCHERS: usize = 23;
    let mut dials = Vec::new();
    for watchers in [0, WATCHERS] {
        let fixture = Fixture::new(&[]);
        (0..watchers).for_each(|_| fixture.watch());
        fixture.log_of(2).await;
        let before = fixture.network.dials();
        fixture.log_of(24).await;
        dials.push(fixture.network.dials() - before);
        fixture.start(1);
        assert_eq!(fixture.log_of(2).await, vec!["open 1"; watchers]);
    }
    assert!(dials[1] <= dials[0] * 5 / 4, "dials without and with watches: {dials:?}");
}

#[tokio::test(start_paused = true)]
async fn server_without_a_leader_ends_an_outage() {
    let fixture = Fixture::new(&[]);
    fixture.watch();
    fixture.log_of(4).await;
    fixture.servers[2].has_no_leader.store(true, Ordering::Relaxed);
    fixture.start(2);
    assert_eq!(fixture.log_of(6).await, ["open 2"]);
}
