//! An agent's gossip pools: the LAN pool of its datacenter and, on servers, the WAN pool of all servers.
//!
//! ```text
//!              keys ── keyring.rs ──┐             ┌── members.rs ──> /v1/agent/members, the leader's members
//!  retry_join ─────── join.rs ──────┼── Gossip ───┼── events.rs ───> user events, log
//!  /v1/agent/join, leave ... ───────┘             ├── router.rs ───> server selection, coordinates
//!                                                 └── metrics.rs ──> /v1/agent/metrics
//! ```
//!
//! Invariants
//! - Gossip only discovers and reports. It never determines the catalog state of an agent that has an RPC session.
//! - Beyond loopback, gossip is encrypted unless the configuration explicitly disables it.

mod events;
mod join;
mod keyring;
mod members;
mod metrics;
mod router;
mod wan_liveness;

use std::path::PathBuf;
use std::sync::Arc;

use lictor_gossip::{Config as MemberConfig, Gossip, GossipError, RecordPool, Settings, StartError};
use lictor_runtime::fs::{Fs, RealFs};
use lictor_runtime::metrics::{Gauge, Metrics};
use lictor_runtime::{Resolver, Rng, Tasks};
use lictor_types::Member;
use tokio::sync::watch;

pub use events::as_user_event;
pub use keyring::{Keys, KeysError};
pub use members::{as_member, node_of_wan};
pub use router::as_coordinate;
pub use router::{ServersByDatacenter, follow_servers};

use lictor_config::{Config, GossipConfig, PoolConfig};
use lictor_rpc::forward::Forwarder;

use crate::agent::{Agent, AgentIdentity};
use metrics::PoolMetrics;

/// Maximum size of an event's name and payload. A Consul event fits in one packet.
const EVENT_BYTES_MAX: usize = 1200;

/// The pools of one agent. Any of them may be disabled.
pub struct Pools {
    /// `None` for agents without gossip, such as sidecars and simulated servers.
    setup: Option<Setup>,
    lan: watch::Sender<Option<Gossip>>,
    wan: watch::Sender<Option<Gossip>>,
    joined: watch::Sender<bool>,
}

/// The inputs for starting a pool.
struct Setup {
    config: GossipConfig,
    identity: AgentIdentity,
    coordinates: bool,
    is_insecure: bool,
    data_dir: Option<PathBuf>,
    files: Arc<dyn Fs>,
    rng: Arc<dyn Rng>,
    resolver: Resolver,
    tasks: Tasks,
}

/// Which pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolKind {
    /// All agents of the datacenter.
    Lan,
    /// The servers of all datacenters.
    Wan,
}

impl PoolKind {
    const fn file(self) -> &'static str {
        match self {
            Self::Lan => "local",
            Self::Wan => "remote",
        }
    }
}

impl Pools {
    /// No pools.
    pub fn none() -> Arc<Self> {
        let (lan, wan) = (watch::channel(None).0, watch::channel(None).0);
        Arc::new(Self { setup: None, lan, wan, joined: watch::channel(false).0 })
    }

    /// The pools that `config` names, which [`Pools::start`] opens.
    pub fn new(
        config: &Config,
        identity: &AgentIdentity,
        resolver: Resolver,
        rng: Arc<dyn Rng>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let setup = Setup {
            config: config.gossip.clone(),
            identity: identity.clone(),
            coordinates: !config.disable_coordinates,
            is_insecure: config.insecure,
            data_dir: config.data_dir.as_ref().map(|directory| directory.join("serf")),
            files: Arc::new(RealFs),
            rng,
            resolver,
            // Not a child task set, because shutdown must wait until the ports are released.
            tasks: tasks.clone(),
        };
        Arc::new(Self { setup: Some(setup), ..Arc::into_inner(Self::none()).expect("the Arc is not shared yet") })
    }

    /// The pool of the datacenter, once it is open.
    pub fn lan(&self) -> Option<Gossip> {
        self.lan.borrow().clone()
    }

    /// The pool of all servers, once it is open.
    pub fn wan(&self) -> Option<Gossip> {
        self.wan.borrow().clone()
    }

    /// Waits until the LAN pool is open. Never returns if it is disabled.
    pub async fn lan_opened(&self) -> Gossip {
        opened(&self.lan).await
    }

    /// Like [`Self::lan_opened`], for the WAN pool.
    pub async fn wan_opened(&self) -> Gossip {
        opened(&self.wan).await
    }

    /// Waits until the agent has joined the LAN pool or is its first member. Returns immediately if gossip is disabled.
    pub async fn joined(&self) {
        if self.setup.as_ref().is_some_and(|setup| setup.config.lan.is_some()) {
            // `self` owns the sender, so this cannot fail.
            let _ = self.joined.subscribe().wait_for(|joined| *joined).await;
        }
    }

    /// Opens the pools without joining any member.
    ///
    /// # Errors
    /// A pool cannot bind or open its files, or the keys are invalid.
    pub async fn start(&self, keys: &Keys) -> Result<(), StartError> {
        let Some(setup) = &self.setup else { return Ok(()) };
        if let Some(pool) = setup.config.lan {
            self.lan.send_replace(Some(setup.open(PoolKind::Lan, pool, keys).await?));
        }
        if let Some(pool) = setup.config.wan {
            self.wan.send_replace(Some(setup.open(PoolKind::Wan, pool, keys).await?));
        }
        Ok(())
    }

    /// Starts the background tasks: joining, event handling, coordinates and, on a client, server discovery.
    pub fn follow(
        self: &Arc<Self>,
        agent: &Arc<Agent>,
        forwarder: Option<&Arc<Forwarder>>,
        fatal: &watch::Sender<Option<String>>,
    ) {
        let Some(setup) = &self.setup else { return };
        let tasks = &setup.tasks;
        self.register_metrics(setup, &agent.figures.metrics);
        tasks.spawn(events::follow(Arc::clone(self), Arc::clone(agent)));
        tasks.spawn(join::keep_joined(Arc::clone(self), Arc::clone(agent), fatal.clone()));
        if setup.coordinates {
            tasks.spawn(router::send_coordinates(Arc::clone(self), Arc::clone(agent)));
        }
        if let Some(forwarder) = forwarder {
            tasks.spawn(router::find_servers(Arc::clone(self), Arc::clone(agent), Arc::clone(forwarder)));
        }
        tasks.spawn(Arc::clone(self).follow_the_leaders_keys(Arc::clone(agent)));
        if setup.config.wan.is_some() {
            tasks.spawn(wan_liveness::follow(Arc::clone(self), agent.identity.datacenter.clone()));
        }
        if agent.identity.server {
            tasks.spawn(Arc::clone(self).follow_rotated_keys(Arc::clone(agent), PoolKind::Wan));
        }
        tasks.spawn(join::keep_wan_joined(Arc::clone(self), Arc::clone(agent), fatal.clone()));
    }

    /// Registers a collector for the pools' metrics.
    fn register_metrics(self: &Arc<Self>, setup: &Setup, metrics: &Metrics) {
        let lan = setup.config.lan.map(|_| PoolMetrics::among(metrics, "lan"));
        let wan = setup.config.wan.map(|_| PoolMetrics::among(metrics, "wan"));
        let pools = Arc::downgrade(self);
        metrics.collect(move |gauges| {
            let Some(pools) = pools.upgrade() else { return };
            let look = |shown: &Option<PoolMetrics>, pool: Option<Gossip>| {
                let pool = pool?;
                Some(shown.as_ref()?.look(|| pool.figures()))
            };
            look(&wan, pools.wan());
            let score = look(&lan, pools.lan()).map(|it| f64::from(it.health_score));
            gauges.extend(score.map(|value| Gauge { name: "memberlist.health.score", value }));
        });
    }

    /// Returns the LAN members by name; empty if gossip is disabled.
    pub async fn members(&self) -> Vec<Member> {
        members::of(self.lan()).await
    }

    /// Returns the WAN members by name; empty if WAN gossip is disabled.
    pub async fn wan_members(&self) -> Vec<Member> {
        members::of(self.wan()).await
    }

    /// Joins the members at `addresses` (`host` or `host:port`) and returns how many were reached.
    ///
    /// # Errors
    /// None was reached, or the pool is disabled.
    pub async fn join(&self, kind: PoolKind, addresses: &[String]) -> Result<usize, GossipError> {
        let (pool, port) = match kind {
            PoolKind::Lan => (self.lan(), self.port(|config| config.lan)),
            PoolKind::Wan => (self.wan(), self.port(|config| config.wan)),
        };
        let pool = pool.ok_or(GossipError::Stopped)?;
        let (addresses, problems): (Vec<_>, Vec<_>) = addresses
            .iter()
            .map(|address| lictor_config::gossip_address("join", address, port))
            .partition(Result::is_ok);
        if addresses.is_empty() {
            return Err(GossipError::Join(problems.into_iter().filter_map(Result::err).collect()));
        }
        pool.join(&addresses.into_iter().filter_map(Result::ok).collect::<Vec<_>>(), true).await
    }

    fn port(&self, pool: impl Fn(&GossipConfig) -> Option<PoolConfig>) -> u16 {
        self.setup.as_ref().and_then(|setup| pool(&setup.config)).map_or(0, |pool| pool.advertise.port())
    }

    /// Leaves all pools gracefully.
    pub async fn leave(&self) {
        for pool in [self.wan(), self.lan()].into_iter().flatten() {
            if let Err(error) = pool.leave().await {
                tracing::warn!(%error, "failed to leave a gossip pool gracefully");
            }
        }
    }
}

async fn opened(pool: &watch::Sender<Option<Gossip>>) -> Gossip {
    let mut seen = pool.subscribe();
    match seen.wait_for(Option::is_some).await.map(|pool| pool.clone()) {
        Ok(Some(pool)) => pool,
        // Unreachable, because the caller holds the sender.
        _ => std::future::pending().await,
    }
}

impl Setup {
    async fn open(&self, kind: PoolKind, pool: PoolConfig, keys: &Keys) -> Result<Gossip, StartError> {
        let identity = &self.identity;
        let name = match kind {
            PoolKind::Lan => identity.node_name.to_string(),
            PoolKind::Wan => format!("{}.{}", identity.node_name, identity.datacenter),
        };
        let gossip = Gossip::start(
            Settings {
                config: MemberConfig {
                    tags: identity.member().tags.into_iter().collect(),
                    keyring: keys.keyring(kind)?,
                    verify_incoming: self.config.verify_incoming,
                    verify_outgoing: self.config.verify_outgoing,
                    timing: pool.timing,
                    event_size: EVENT_BYTES_MAX,
                    coordinates: self.coordinates,
                    // LAN bandwidth is cheap, and compression took a quarter of all CPU time when 1,000 agents joined
                    // at once.
                    compress: kind == PoolKind::Wan,
                    allowed: match kind {
                        PoolKind::Lan => self.config.allowed_lan.clone(),
                        PoolKind::Wan => self.config.allowed_wan.clone(),
                    },
                    datacenter: (kind == PoolKind::Lan).then(|| identity.datacenter.clone()),
                    kept_for: Some(lictor_types::member::reconnect_timeout),
                    ..MemberConfig::new(name, pool.advertise)
                },
                bind: pool.bind,
                snapshot: self.data_dir.as_ref().map(|it| it.join(format!("{}.snapshot", kind.file()))),
                rejoin_after_leave: self.config.rejoin_after_leave,
                keyring_file: self.keyring_file(kind),
                files: Arc::clone(&self.files),
                rng: Arc::clone(&self.rng),
                resolver: self.resolver.clone(),
                records: RecordPool::new(),
            },
            &self.tasks,
        )
        .await?;
        let encrypted = keys.is_encrypted();
        tracing::info!(pool = ?kind, address = %gossip.address(), encrypted, "gossip pool started");
        Ok(gossip)
    }
}
