//! Many pods on servers that are slow, lost or restarted: no live pod fails, and a dead one does.

mod idle;
mod leaves;
mod overload;
mod pod;
mod silence;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::check::SERF_HEALTH;
use lictor_types::query::StateQuery;
use lictor_types::{Answer, CheckStatus, Command, Credential, HealthCheck, Index, Query};
use tokio::time::{Instant, sleep};

use crate::budget::{Budget, State};
use crate::read_your_writes::TestCluster;
use crate::run::Plan;
use crate::servers::{SERVERS, ServerHandle, Shape, address};
use crate::streams::intention;
use pod::{Pod, Version};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

struct Fleet {
    cluster: TestCluster,
    budgets: [Arc<Budget>; SERVERS],
    pods: Vec<Pod>,
    /// The state's index once all pods had registered.
    settled_at: Index,
}

impl Fleet {
    /// Returns once the pods are registered and the first leader's grace period is over.
    async fn start(count: usize, version: Version) -> Self {
        let shape = Shape { snapshot_entries: 10_000, segment_bytes: 1 << 20, ..Plan::of(1).shape };
        let cluster = TestCluster::of(1, shape).await;
        let budgets = std::array::from_fn(|server| {
            let budget = Arc::new(Budget::unlimited());
            cluster.network.set_budget(&address(server), Arc::clone(&budget));
            budget
        });
        let mut fleet = Self { cluster, budgets, pods: Vec::new(), settled_at: Index(0) };
        for number in 0..count {
            fleet.pods.push(Pod::start(number, version, &fleet.cluster.network));
            sleep(seconds(5) / count as u32).await;
        }
        sleep(seconds(30)).await;
        fleet.settled_at = fleet.write(intention(0)).await;
        assert_eq!(fleet.disturbed(), BTreeSet::new(), "these pods have not started");
        fleet
    }

    fn leader(&self) -> ServerHandle {
        self.cluster.servers.leader().and_then(|leader| self.cluster.servers.handle(leader)).expect("a leader")
    }

    async fn write(&self, command: Command) -> Index {
        self.leader().datacenter.write(&Credential::anonymous(), command).await.expect("a write").index
    }

    /// Reads the newest state of any server.
    fn read(&self, query: Query) -> Answer {
        let newest = self.cluster.servers.states().into_iter().flatten().max_by_key(|store| store.index());
        newest.expect("a server").answer(&Authorized::system(LeaderTask::Reconcile, query)).answer
    }

    /// The pods that are not passing in the catalog, or have not been at some time since the start.
    fn disturbed(&self) -> BTreeSet<usize> {
        let query = Query::HealthState(StateQuery { state: "any".into(), node_meta: Default::default() });
        let Answer::Checks(checks) = self.read(query) else { panic!("no checks") };
        let is_untouched = |check: &&HealthCheck| {
            check.check_id.as_ref().is_some_and(|id| id.as_str() == SERF_HEALTH)
                && check.status == CheckStatus::Passing
                && check.modify_index < self.settled_at
        };
        let nodes: BTreeSet<_> =
            checks.iter().filter(is_untouched).filter_map(|it| Some(it.node.as_ref()?.as_str())).collect();
        (0..self.pods.len()).filter(|pod| !nodes.contains(self.pods[*pod].name.as_str())).collect()
    }

    /// Drops all packets between these pods and the servers.
    fn cut_off(&self, pods: impl IntoIterator<Item = usize>) {
        for pod in pods {
            (0..SERVERS).for_each(|server| self.cluster.cut(&self.pods[pod].name, &address(server)));
        }
    }

    /// Drops all packets between a server and the other servers.
    fn isolate(&self, server: usize) {
        (0..SERVERS).filter(|other| *other != server).for_each(|it| self.cluster.cut(&address(server), &address(it)));
    }

    fn total(&self, count: fn(&State) -> usize) -> usize {
        self.budgets.iter().map(|budget| count(&budget.state.lock())).sum()
    }

    /// The RPCs that the running servers have served.
    fn requests(&self) -> u64 {
        let servers = (0..SERVERS).filter_map(|server| self.cluster.servers.handle(server));
        servers.map(|server| server.datacenter.metrics().counter("rpc.request", &[]).total()).sum()
    }

    /// Writes an intention, which must reach every pod within `limit`.
    async fn assert_current_within(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        while self.cluster.servers.leader().is_none() && Instant::now() < deadline {
            sleep(seconds(1)).await;
        }
        let index = self.write(intention(self.requests())).await;
        while let behind @ 1.. = self.pods.iter().filter(|pod| pod.last_intention() < index).count() {
            assert!(
                Instant::now() < deadline,
                "{behind} pods are not current, and {} have failed",
                self.disturbed().len()
            );
            sleep(seconds(1)).await;
        }
    }
}
