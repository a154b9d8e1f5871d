//! What a sidecar does toward the servers: it proves that it is alive, syncs its node and follows intentions.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lictor_agent::client::{ClientDeps, compose, enter};
use lictor_agent_core::serf::Pools;
use lictor_agent_core::{Agent, AgentIdentity, events};
use lictor_config::{Config, Flags, Host as Machine};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::forward::{Forwarder, KEEPALIVE_INTERVAL, RpcPool};
use lictor_runtime::clock::SimulatedClock;
use lictor_runtime::fs::MemoryFs;
use lictor_runtime::{Backoff, PeerIdentity, Resolver, Rng, SeededRng, Tasks};
use lictor_types::query::IntentionMatch;
use lictor_types::rpc::{ReadRequest, Request, RequestBody, Response};
use lictor_types::{Answer, Block, Consistency, Credential, Index, Member, Operation, Query, QueryOptions, Read};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::seconds;
use crate::network::{Host, Network};
use crate::servers::{SERVERS, address};

/// Consecutive pods share a Kubernetes node.
pub(super) const PODS_PER_NODE: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Version {
    Current,
    /// A model of 0.3.0 and older, with their timeouts.
    Released,
    /// A current client agent without gossip, which is no pod.
    ClientAgent,
}

pub(super) struct Pod {
    pub(super) name: String,
    /// The model of a released sidecar has none.
    pub(super) agent: Option<Arc<Agent>>,
    forwarder: Option<Arc<Forwarder>>,
    last_intention: Arc<Mutex<Index>>,
    host: Host,
    tasks: Tasks,
}

fn intentions() -> Query {
    Query::IntentionMatch(IntentionMatch { by_source: false, name: "web".into() })
}

impl Pod {
    pub(super) fn start(number: usize, version: Version, network: &Network) -> Self {
        let name = format!("pod-{number}.shop");
        let id = format!("{number:08}-0000-4000-8000-000000000000");
        let pod_meta = vec![format!("pod-uid:{id}"), format!("k8s-node:n{}", number / PODS_PER_NODE)];
        let flags = Flags {
            server: Some(false),
            node: Some(name.clone()),
            node_meta: if version == Version::ClientAgent { Vec::new() } else { pod_meta },
            bind: Some("127.0.0.1".into()),
            serf_lan_port: Some(-1),
            data_dir: Some("/data".into()),
            server_addresses: (0..SERVERS).map(address).collect(),
            ..Flags::default()
        };
        let mut config = Config::load(&flags, &Machine::default()).expect("a configuration");
        config.data_dir = None;
        let identity = AgentIdentity::new(&config, id);
        let host = network.host(&name, PeerIdentity::Client { node: name.clone() });
        let transport = Arc::clone(&host.transport);
        let mut pod =
            Self { name, agent: None, forwarder: None, last_intention: Arc::default(), host, tasks: Tasks::new() };
        let seen = Arc::clone(&pod.last_intention);
        let observe = move |read: Read| {
            let Answer::Intentions(intentions) = read.answer else { panic!("no intentions") };
            *seen.lock() = intentions.iter().map(|it| it.modify_index).max().unwrap_or_default();
        };
        let rng = SeededRng::new(number as u64);
        if version == Version::Released {
            pod.tasks.spawn(run_released(RpcPool::new(transport, &pod.tasks), identity.member(), rng, observe));
            return pod;
        }
        let clock = Arc::new(SimulatedClock::starting_at(SystemTime::UNIX_EPOCH));
        let deps = ClientDeps { clock, rng: Arc::new(rng), resolver: Resolver::from_system() };
        let composed =
            compose(config, identity, Arc::new(MemoryFs::new()), transport, Pools::none(), &deps, &pod.tasks);
        let (agent, forwarder) = composed.expect("an agent");
        agent.local.combine_writes();
        enter(&agent, &forwarder);
        pod.tasks.spawn(events::follow(Arc::clone(&agent)));
        pod.agent = Some(agent);
        pod.forwarder = Some(Arc::clone(&forwarder));
        let token = Arc::new(Arc::new(Credential::anonymous()).into());
        forwarder.stream_for(&token);
        let watcher = QueryWatcher { datacenter: forwarder, token, rng: deps.rng };
        pod.tasks.spawn(async move { watcher.follow("intentions", intentions(), Consistency::Default, observe).await });
        pod
    }

    pub(super) fn last_intention(&self) -> Index {
        *self.last_intention.lock()
    }

    /// Stops as a sidecar does whose drain has left it no time.
    pub(super) async fn stop(&self) -> bool {
        self.stop_within(seconds(2)).await
    }

    /// Stops as a sidecar does that has `limit` for its leave. Returns whether that was acknowledged.
    pub(super) async fn stop_within(&self, limit: Duration) -> bool {
        let (agent, forwarder) = self.agent.as_ref().zip(self.forwarder.as_ref()).expect("a current pod");
        agent.local.stop(seconds(2)).await;

        let node = self.name.parse().expect("a legal name");
        let left = forwarder.leave_within(&Credential::anonymous(), node, limit).await;
        // The kernel delivers what was written, and then closes the connections.
        self.tasks.cancel();
        left.is_ok()
    }

    /// kill -9: the kernel closes its connections.
    pub(super) fn crash(&self) {
        self.host.kill(false);
        self.tasks.cancel();
    }
}

/// A dial ends after 5 s and a keepalive after 6 s. Any failure discards the connection and changes the server.
async fn run_released(pool: RpcPool, member: Member, rng: SeededRng, observe: impl Fn(Read)) {
    let mut failures = 0;
    for server in (rng.below(SERVERS as u64) as usize..).map(|attempt| address(attempt % SERVERS)) {
        let call = |body, limit| pool.call(&server, Request::new(Credential::anonymous(), body), limit);
        let keepalive = || call(RequestBody::Operate(Operation::Keepalive(member.clone())), seconds(6));
        let watch = async {
            let mut after = Index(0);
            loop {
                let block = Some(Block { after, wait_millis: 300_000 });
                let freshness = QueryOptions { consistency: Consistency::Default, block };
                let body = RequestBody::Read(ReadRequest { query: intentions(), freshness, at_least: None });
                let Ok(Response::Read(read)) = call(body, seconds(310)).await else { return };
                after = read.index;
                observe(read);
            }
        };
        let keep_alive = async {
            sleep(KEEPALIVE_INTERVAL).await;
            while matches!(keepalive().await, Ok(Response::Report(_))) {
                sleep(KEEPALIVE_INTERVAL).await;
            }
        };
        if matches!(keepalive().await, Ok(Response::Report(_))) {
            failures = 0;
            tokio::select! { () = watch => {}, () = keep_alive => {} }
        }
        let backoff = Backoff { shortest: Duration::from_secs(1), longest: KEEPALIVE_INTERVAL };
        sleep(backoff.after(failures / SERVERS as u32, &rng)).await;
        failures += 1;
    }
}
