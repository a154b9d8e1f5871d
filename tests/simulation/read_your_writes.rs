//! Read-your-writes: an agent's stale reads include its acknowledged writes, whichever server responds.

use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_rpc::forward::Forwarder;
use lictor_runtime::{PeerIdentity, SeededRng, Tasks};
use lictor_types::command::KvCommand;
use lictor_types::{Answer, Command, Consistency, Credential, Index, KvVerb, Query, QueryOptions};
use tokio::time::{Instant, sleep};

use crate::faults::CALM;
use crate::network::{Host, Network};
use crate::run::{Plan, on_simulated_time, writable_at};
use crate::servers::{HOLD, SERVERS, Servers, Shape, address};
use crate::trace::Trace;

pub(crate) const KEY: &str = "k";

pub(crate) async fn put(datacenter: &dyn Datacenter, value: &str) -> Index {
    let command = KvCommand { verb: KvVerb::Set, key: KEY.into(), value: value.as_bytes().to_vec(), flags: 0 };
    datacenter.write(&Credential::anonymous(), Command::Kv(command)).await.expect("a leader").index
}

/// The value that a stale read shows.
async fn stale(datacenter: &dyn Datacenter) -> String {
    let freshness = QueryOptions { consistency: Consistency::Stale, block: None };
    let read =
        datacenter.read(&Credential::anonymous(), Query::KvGet(KEY.into()), freshness).await.expect("a response");
    let Answer::KvEntry(entry) = read.answer else { panic!("unexpected response: {read:?}") };
    entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned()).unwrap_or_default()
}

pub(crate) struct TestCluster {
    pub(crate) network: Network,
    pub(crate) servers: Servers,
    pub(crate) tasks: Tasks,
    pub(crate) leader: usize,
    follower: usize,
}

impl TestCluster {
    pub(crate) async fn begin() -> Self {
        Self::of(1, Plan::of(1).shape).await
    }

    /// Starts servers of this shape and waits for a leader.
    pub(crate) async fn of(seed: u64, shape: Shape) -> Self {
        let (network, tasks) = (Network::new(seed, CALM, Trace::new(false)), Tasks::new());
        let servers = Servers::new(network.clone(), shape, SeededRng::new(seed), tasks.clone(), Trace::new(false));
        for server in 0..SERVERS {
            servers.start(server).await.expect("it starts");
        }
        let all: Vec<usize> = (0..SERVERS).collect();
        writable_at(&servers, &all, Duration::from_secs(30)).await.expect("a leader");
        let leader = servers.leader().expect("a leader");
        Self { network, servers, tasks, leader, follower: (leader + 1) % SERVERS }
    }

    /// A client agent that knows these servers.
    fn client(&self, name: &str, servers: &[usize]) -> (Arc<Forwarder>, Host) {
        let host = self.network.host(name, PeerIdentity::Client { node: name.into() });
        let addresses = servers.iter().map(|server| address(*server)).collect();
        let rng = Arc::new(SeededRng::new(2));
        let forwarder = Forwarder::new(Arc::clone(&host.transport), addresses, HOLD, rng, &self.tasks);
        forwarder.write_together();
        (forwarder, host)
    }

    pub(crate) fn cut(&self, one: &str, other: &str) {
        self.network.cut(one, other);
        self.network.cut(other, one);
    }

    pub(crate) fn repair(&self, one: &str, other: &str) {
        self.network.repair(one, other);
        self.network.repair(other, one);
    }

    /// Partitions the follower from the other servers.
    fn leave_the_follower_behind(&self) {
        let behind = address(self.follower);
        (0..SERVERS).filter(|it| *it != self.follower).for_each(|other| self.cut(&behind, &address(other)));
    }
}

#[test]
fn stale_read_includes_client_agents_own_writes() {
    on_simulated_time(1, async {
        let cluster = TestCluster::begin().await;
        let (leader, behind) = (address(cluster.leader), address(cluster.follower));
        let (agent, _host) = cluster.client("agent", &[cluster.leader, cluster.follower]);
        let (stranger, _its_host) = cluster.client("stranger", &[cluster.follower]);
        put(&*agent, "old").await;
        while stale(&*stranger).await != "old" {
            sleep(Duration::from_millis(50)).await;
        }
        cluster.leave_the_follower_behind();
        cluster.cut("agent", &behind);
        put(&*agent, "new").await;
        assert_eq!(stale(&*stranger).await, "old", "the follower is behind, and an agent without writes sees that");
        cluster.repair("agent", &behind);
        cluster.cut("agent", &leader);
        let repaired = async {
            sleep(HOLD / 2).await;
            cluster.repair("agent", &leader);
        };
        let (shown, ()) = tokio::join!(stale(&*agent), repaired);
        assert_eq!(shown, "new");
        cluster.cut("agent", &leader);
        let begin = Instant::now();
        assert_eq!(
            stale(&*agent).await,
            "old",
            "no up-to-date server is reachable, so the read falls back to stale data"
        );
        assert!(begin.elapsed() >= HOLD, "{:?}", begin.elapsed());
        cluster.tasks.cancel();
    });
}

#[test]
fn stale_read_on_server_includes_its_own_writes() {
    on_simulated_time(2, async {
        let cluster = TestCluster::begin().await;
        let handle = cluster.servers.handle(cluster.follower).expect("it runs");
        let mut moved = 0;
        for number in 0..20 {
            let value = number.to_string();
            put(&*handle.datacenter, &value).await;
            moved += usize::from(handle.datacenter.standing(&Credential::anonymous()).is_none());
            assert_eq!(stale(&*handle.datacenter).await, value);
        }
        assert!(moved > 0, "the follower was never behind, so nothing was shown");
        cluster.tasks.cancel();
    });
}
