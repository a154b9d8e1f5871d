//! A server without its listeners: Raft, the state store, RPC and the leader tasks.
//!
//! All external dependencies are injected, so the simulation runs this same code.

mod assembly;

use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::serf::Pools;
use lictor_identity::RpcTrust;
use lictor_identity::seal::SealKey;
use lictor_rpc::forward::RpcPool;
use lictor_rpc::write_batcher::{self, WriteBatcher, WriteQueue};
use lictor_runtime::transport::{Boxed, SharedTransport};
use lictor_runtime::{Clock, Rng, Tasks};
use lictor_state::Store;
use lictor_state::access::Authorizer;
use lictor_state::published::Published;
use lictor_types::rpc::{Operation, Probe, ServerAddress};
use lictor_types::{Credential, Member, NodeName, Query};
use tokio::sync::{mpsc, watch};

use crate::archive;
use crate::datacenter::wan_relay;
use crate::datacenter::{ServerDatacenter, ServerSettings};
use crate::fsm::Fsm;
use crate::leader::{self, Founding};
use crate::login::LoginMethods;
use crate::metrics::{self, ServerMetrics};
use crate::monotonic_time::MonotonicTime;
use crate::options::ServerOptions;
use crate::raft::{self, Consensus, DataDirectory};
use crate::shared::Shared;
use crate::state_hash::StateHasher;
use crate::wan::{self, Dial, OtherDatacenters};
use crate::{bootstrap, rejoin, rpc};

/// Interval between a server's keepalives to the leader.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Backoff after a keepalive that reached no leader.
const KEEPALIVE_RETRY: Duration = Duration::from_millis(500);

/// A server's settings.
pub struct CoreSettings {
    /// Its raft node id, its name, and where other servers dial it.
    pub own: ServerAddress,
    /// Its member record.
    pub member: Member,
    /// The number of servers that bootstrap a cluster; 0 to leave that to the others.
    pub bootstrap_expect: u32,
    /// `host:port` of the servers to probe for a cluster.
    pub join: Vec<String>,
    /// Raft settings.
    pub raft: raft::Settings,
    /// Settings for serving requests.
    pub server: ServerSettings,
    /// The ACL settings.
    pub authorizer: Authorizer,
    /// The initial state that the first leader creates.
    pub founding: Founding,
}

/// A server's external dependencies.
pub struct CoreDeps {
    /// Wall time.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub rng: Arc<dyn Rng>,
    /// The data directory of raft.
    pub directory: Arc<DataDirectory>,
    /// The server port.
    pub transport: SharedTransport,
    /// The key that secrets are sealed with.
    pub seal: Arc<SealKey>,
    /// Verifies login credentials.
    pub logins: LoginMethods,
    /// The gossip pools that this server is in.
    pub pools: Arc<Pools>,
    /// Creates transports to remote datacenters.
    pub dial_elsewhere: Dial,
    /// Receives updates of the mesh roots; `None` if connections do not use TLS.
    pub trust: Option<Arc<RpcTrust>>,
}

/// A running server without its listeners.
pub struct Core {
    /// Its implementation of the `Datacenter` trait.
    pub datacenter: Arc<ServerDatacenter>,
    /// Receives the reason when the server must stop.
    pub fatal: watch::Sender<Option<String>>,
    name: NodeName,
    /// Stopped first, because in-flight calls still need Raft.
    rpc: Tasks,
    /// The keepalive and rejoin tasks, which stop when the server leaves.
    presence: Tasks,
    tasks: Tasks,
}

impl Core {
    /// Starts Raft from disk, then RPC, cluster discovery and the leader tasks.
    ///
    /// # Errors
    /// The data directory cannot be used.
    pub fn start(settings: CoreSettings, deps: CoreDeps) -> Boxed<'static, Result<Self, raft::StartError>> {
        Self::start_with(settings, ServerOptions::default(), deps)
    }

    pub(crate) fn start_with(
        settings: CoreSettings,
        options: ServerOptions,
        deps: CoreDeps,
    ) -> Boxed<'static, Result<Self, raft::StartError>> {
        Box::pin(async move {
            let tasks = Tasks::new();
            let (rpc, presence) = (tasks.child(), tasks.child());
            let published = Arc::new(Published::default());
            let server_metrics = ServerMetrics::default();
            let longest_election = settings.raft.longest_election();
            let hasher = Arc::new(StateHasher::default());
            tasks.spawn(Arc::clone(&hasher).hash(settings.raft.drive));
            let time = Arc::new(MonotonicTime::default());
            let replica = Fsm::new(Arc::clone(&published), Arc::clone(&hasher), Arc::clone(&time), &*deps.rng);
            let raft_deps = raft::Dependencies {
                directory: Arc::clone(&deps.directory),
                transport: Arc::clone(&deps.transport),
                machine: Arc::new(replica),
                tasks: tasks.clone(),
                roles: server_metrics.roles.clone(),
            };
            let consensus = Consensus::start(settings.raft, raft_deps).await?;
            let is_counted = settings.bootstrap_expect > 0 || !options.only_joins;
            let (probe, probe_seen) = watch::channel(Probe {
                server: settings.own.clone(),
                cluster_id: None,
                bootstrap_expect: settings.bootstrap_expect,
                found: if is_counted { vec![settings.own.clone()] } else { Vec::new() },
                initialized: consensus.is_initialized().await,
            });
            let fatal = watch::Sender::new(None);

            let (restore_jobs, restores) = mpsc::channel(1);
            let (write_batcher, relayed) = WriteBatcher::new();
            let remote_datacenters =
                OtherDatacenters::new(deps.dial_elsewhere, settings.server.hold, Arc::clone(&deps.rng), &tasks);
            let shared = Shared {
                consensus,
                published,
                peers: Arc::new(RpcPool::new(Arc::clone(&deps.transport), &tasks)),
                pools: deps.pools,
                remote_datacenters: Arc::new(remote_datacenters),
                seal: deps.seal,
                logins: Arc::new(deps.logins),
                clock: deps.clock,
                rng: deps.rng,
                settings: Arc::new(settings.server),
                options: Arc::new(options),
                server_metrics: Arc::new(server_metrics),
            };
            let inputs = assembly::Inputs {
                authorizer: settings.authorizer,
                directory: &deps.directory,
                transport: Arc::clone(&deps.transport),
                hasher,
                time,
                probe: probe_seen,
                write_batcher,
                restore_jobs,
            };
            let datacenter = Arc::new(assembly::assemble(shared, inputs, &tasks));

            let join: Vec<String> = settings.join.into_iter().filter(|it| *it != settings.own.address).collect();
            if settings.bootstrap_expect == 1 && join.is_empty() {
                bootstrap::found_alone(&datacenter, &settings.own).await;
            }

            rpc.spawn(rpc::serve(Arc::clone(&datacenter), deps.transport, rpc.clone()));
            metrics::show_gauges(&datacenter);
            datacenter.spawn_tasks(&tasks);
            tasks.spawn(pass_on_to_leader(Arc::clone(&datacenter), relayed));
            tasks.spawn(archive::restore::run(Arc::clone(&datacenter.archives), restores));
            tasks.spawn(archive::sweep(Arc::clone(&datacenter.archives)));
            tasks.spawn(report_broken(datacenter.consensus.fatal(), fatal.clone()));
            tasks.spawn(follow_cluster(Arc::clone(&datacenter), deps.directory.clone(), deps.trust, fatal.clone()));
            let own = settings.own.clone();
            presence.spawn(rejoin::watch(Arc::clone(&datacenter), deps.directory, join.clone(), own, fatal.clone()));
            tasks.spawn(bootstrap::find_cluster(Arc::clone(&datacenter), join, settings.bootstrap_expect, probe));
            tasks.spawn(leader::run(Arc::clone(&datacenter), Arc::new(settings.founding), tasks.child()));
            follow_pools(&datacenter, &tasks);
            tasks.spawn(crate::watchdog::watch(Arc::clone(&datacenter), longest_election));
            let name = settings.member.name.clone();
            presence.spawn(keep_alive(Arc::clone(&datacenter), settings.member));
            Ok(Self { datacenter, fatal, name, rpc, presence, tasks })
        })
    }

    /// Counts elected leaders. Each one triggers an anti-entropy sync.
    pub fn elections(&self, tasks: &Tasks) -> watch::Receiver<u64> {
        let (count, seen) = watch::channel(0);
        let mut leader = self.datacenter.consensus.leader();
        tasks.spawn(async move {
            while leader.changed().await.is_ok() {
                let name = leader.borrow_and_update().as_ref().map(|leader| leader.name.clone());
                if let Some(name) = name {
                    tracing::info!("New leader elected: {name}");
                    count.send_modify(|count| *count += 1);
                }
            }
        });
        seen
    }

    /// The replicated state as this server has applied it.
    pub fn state(&self) -> Arc<Store> {
        self.datacenter.published.load()
    }

    /// The Raft membership as this server knows it.
    pub fn membership(&self) -> raft::Membership {
        self.datacenter.consensus.membership()
    }

    /// This server's current Raft status.
    pub fn status(&self) -> raft::Status {
        self.datacenter.consensus.status()
    }

    /// Sends this server's sidecars to the others, and serves them while they move: for up to `limit`, plus any
    /// extension of their heartbeats' interval.
    #[doc(hidden)]
    pub async fn hand_over_sidecars(&self, limit: Duration) {
        // A sidecar learns of the stop only at its next heartbeat.
        let limit = limit + self.datacenter.heard.interval_extension();

        if tokio::time::timeout(limit, self.datacenter.hand_over_sidecars()).await.is_err() {
            tracing::info!("stopping before all sidecars have moved to other servers");
        }
    }

    /// Transfers leadership if this server is the leader.
    pub async fn hand_on_the_lead(&self, limit: Duration) {
        let consensus = &self.datacenter.consensus;
        if consensus.is_leader() && consensus.membership().voters.len() > 1 {
            let handed_on = tokio::time::timeout(limit, consensus.transfer_leader(None)).await;
            if !matches!(handed_on, Ok(Ok(()))) {
                tracing::warn!("failed to transfer leadership before shutdown");
            }
        }
    }

    /// Leaves the cluster gracefully within `limit`: transfers leadership, announces the leave and leaves Raft. Returns
    /// whether the cluster continues without this server; a sole voter does not leave.
    pub async fn leave(&self, limit: Duration) -> bool {
        let consensus = &self.datacenter.consensus;
        if !self.datacenter.cluster.is_member()
            || consensus.membership().voters.iter().all(|voter| voter.id == consensus.id())
        {
            return false;
        }
        self.hand_on_the_lead(limit / 4).await;
        // After the leave, a keepalive would make it a member again, and the rejoin task would make it a learner.
        self.presence.stop(limit / 4).await;
        let leave_operation = Operation::Leave(self.name.clone());
        let anonymous = Credential::anonymous();
        let result =
            tokio::time::timeout(limit / 4, self.datacenter.operate_anywhere(&anonymous, leave_operation)).await;
        match result {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "graceful leave failed; this server will be marked failed")
            }
            Err(_) => tracing::warn!("graceful leave timed out; this server will be marked failed"),
        }
        self.leave_raft(limit / 4).await;
        true
    }

    /// Leaves the Raft configuration, so that the quorum no longer counts this server. It keeps its log and may rejoin.
    async fn leave_raft(&self, limit: Duration) {
        let operation = Operation::LeaveRaft(self.datacenter.consensus.id().to_string());
        let anonymous = Credential::anonymous();
        let call = self.datacenter.operate_anywhere(&anonymous, operation);
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(_)) => tracing::info!("this server has left raft"),
            Ok(Err(error)) => tracing::warn!(%error, "failed to leave the Raft configuration"),
            Err(_) => tracing::warn!("timed out leaving the Raft configuration"),
        }
    }

    /// Stops everything within `limit`.
    pub async fn stop(self, limit: Duration) {
        self.rpc.stop(limit / 2).await;
        self.tasks.stop(limit).await;
        self.datacenter.consensus.shutdown().await;
    }
}

async fn keep_alive(datacenter: Arc<ServerDatacenter>, member: Member) {
    loop {
        let operation = Operation::Keepalive(member.clone());
        let delay = match datacenter.operate_anywhere(&Credential::anonymous(), operation).await {
            Ok(_) => {
                // Send a keepalive to a new leader immediately instead of at the next interval.
                let mut leader = datacenter.consensus.leader();
                leader.mark_unchanged();
                match tokio::time::timeout(KEEPALIVE_INTERVAL, leader.changed()).await {
                    // Raft has shut down, and so will the agent.
                    Ok(Err(_)) => return,
                    Ok(Ok(())) | Err(_) => continue,
                }
            }
            Err(error) => {
                tracing::debug!(%error, "keepalive failed; retrying");
                KEEPALIVE_RETRY
            }
        };
        tokio::time::sleep(delay).await;
    }
}

async fn pass_on_to_leader(datacenter: Arc<ServerDatacenter>, writes: WriteQueue) {
    // Each write has its own credential in it.
    let anonymous = Credential::anonymous();
    write_batcher::run(writes, |writes, deadline| datacenter.cluster.call_leader(&anonymous, writes, deadline)).await;
}

/// Spawns the tasks that follow user events, LAN members, WAN servers and the path to the leader.
fn follow_pools(datacenter: &Arc<ServerDatacenter>, tasks: &Tasks) {
    tasks.spawn(crate::events::follow_leader(Arc::clone(datacenter)));
    tasks.spawn(crate::gossip::follow(Arc::clone(datacenter)));
    tasks.spawn(wan::follow(Arc::clone(datacenter)));
    tasks.spawn(wan_relay::monitor::run(Arc::clone(datacenter)));
}

/// Forwards a fatal Raft error, such as a disk failure.
async fn report_broken(mut broken: watch::Receiver<Option<String>>, fatal: watch::Sender<Option<String>>) {
    if let Ok(reason) = broken.wait_for(Option::is_some).await {
        fatal.send_replace(reason.clone());
    }
}

/// Watches the replicated state for the cluster's seal key id and the mesh roots.
async fn follow_cluster(
    datacenter: Arc<ServerDatacenter>,
    directory: Arc<DataDirectory>,
    trust: Option<Arc<RpcTrust>>,
    fatal: watch::Sender<Option<String>>,
) {
    let mut watch = datacenter.published.watches().register(&Query::CaRoots);
    loop {
        let store = datacenter.published.load();
        if let Some(cluster) = store.cluster()
            && cluster.seal_key_id != datacenter.seal.id()
        {
            let fix = if lictor_identity::well_known::is_seal_key_id(&cluster.seal_key_id) {
                "it was created with -insecure, and cannot become secure in place. Start it with -insecure again, save \
                 its keys with `lictor kv export`, and import them into a cluster with empty data directories"
            } else {
                "give every server of the datacenter the same seal_key_file"
            };
            let reason = format!(
                "this cluster's secrets are sealed with the key {}, but this server has the key {}: {fix}",
                cluster.seal_key_id,
                datacenter.seal.id()
            );
            tracing::error!("{reason}");
            fatal.send_replace(Some(reason));
            return;
        }
        if let Some(cluster) = store.cluster()
            && let Err(error) = directory.set_cluster_id(&cluster.cluster_id)
        {
            tracing::error!(%error, "failed to write the cluster id to the data directory");
        }
        if let (Some(trust), Some(ca)) = (&trust, store.authority()) {
            let set = ca
                .trust_domain
                .parse()
                .map_err(|error| format!("{error}"))
                .and_then(|domain| trust.set_mesh_roots(domain, &ca.roots().pem()).map_err(|it| it.to_string()));
            if let Err(error) = set {
                tracing::error!(%error, "failed to load the mesh roots from the state store");
            }
        }
        watch.changed().await;
    }
}
