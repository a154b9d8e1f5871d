//! Server metrics. The names match Consul's.

use std::sync::Arc;
use std::time::Duration;

use lictor_identity::certificate_facts;
use lictor_runtime::metrics::{Counter, Gauge, Metrics, Sample};
use lictor_types::Command;
use parking_lot::Mutex;

use crate::datacenter::ServerDatacenter;
use crate::leader::autopilot;
use crate::raft::{Role, RoleCounters, Status};

/// The metrics of one server.
pub struct ServerMetrics {
    /// The agent's registry.
    pub(crate) metrics: Arc<Metrics>,
    /// Commands that went through raft.
    applied: Counter,
    /// From the proposal to the outcome.
    commit_time: Sample,
    kv: Sample,
    transactions: Sample,
    registered: Sample,
    deregistered: Sample,
    intentions: Sample,
    access: Sample,
    /// Token resolution latency.
    pub(crate) resolved: Sample,
    /// RPC requests from other agents.
    pub(crate) requests: Counter,
    /// RPC requests that failed.
    pub(crate) request_errors: Counter,
    /// Reads.
    pub(crate) queries: Counter,
    /// Connections to the server port.
    pub(crate) connections: Counter,
    /// Sidecars that were advised to move to another server.
    pub(crate) sidecars_moved: Counter,
    /// Raft role transitions.
    pub(crate) roles: RoleCounters,
    /// On the leader: the time since the last contact with each other voter.
    contact: Sample,
    /// Cache of the log's first index and the time when its oldest entry was proposed.
    oldest: Mutex<Option<(u64, u64)>>,
    /// State hash comparisons.
    pub(crate) states_compared: Counter,
    /// State hash mismatches.
    pub(crate) states_differed: Counter,
    /// Times that many instances of one service turned critical at once.
    pub(crate) mass_failures: Counter,
    /// Nodes, other than servers, that this server marked failed as the leader.
    pub(crate) members_failed: Counter,
    /// Warnings that the cluster has no leader.
    pub(crate) leaderless: Counter,
}

impl Default for ServerMetrics {
    fn default() -> Self {
        let metrics = Arc::new(Metrics::default());
        Self {
            applied: metrics.counter("raft.apply", &[]),
            commit_time: metrics.sample("raft.commitTime", &[]),
            kv: metrics.sample("kvs.apply", &[]),
            transactions: metrics.sample("txn.apply", &[]),
            registered: metrics.sample("catalog.register", &[]),
            deregistered: metrics.sample("catalog.deregister", &[]),
            intentions: metrics.sample("intention.apply", &[]),
            access: metrics.sample("acl.apply", &[]),
            resolved: metrics.sample("acl.ResolveToken", &[]),
            requests: metrics.counter("rpc.request", &[]),
            request_errors: metrics.counter("rpc.request_error", &[]),
            queries: metrics.counter("rpc.query", &[]),
            connections: metrics.counter("rpc.accept_conn", &[]),
            sidecars_moved: metrics.counter("rpc.sidecars.moved", &[]),
            roles: RoleCounters {
                leader: metrics.counter("raft.state.leader", &[]),
                candidate: metrics.counter("raft.state.candidate", &[]),
                follower: metrics.counter("raft.state.follower", &[]),
            },
            contact: metrics.sample("raft.leader.lastContact", &[]),
            oldest: Mutex::default(),
            states_compared: metrics.counter("state.compared", &[]),
            mass_failures: metrics.counter("catalog.mass_failures", &[]),
            members_failed: metrics.counter("members.failed", &[]),
            leaderless: metrics.counter("raft.leaderless", &[]),
            states_differed: metrics.counter("state.differed", &[]),
            metrics,
        }
    }
}

impl ServerMetrics {
    /// The latency sample for this kind of command, recorded in addition to `raft.commitTime`.
    pub(crate) fn sample_of(&self, command: &Command) -> Option<&Sample> {
        match command {
            Command::Kv(_) => Some(&self.kv),
            Command::Transaction(_) => Some(&self.transactions),
            Command::Register(_) | Command::RegisterWithin(_) => Some(&self.registered),
            Command::Deregister(_) => Some(&self.deregistered),
            Command::IntentionsSet(_)
            | Command::IntentionsDelete(_)
            | Command::IntentionUpsert(_)
            | Command::IntentionDelete(_) => Some(&self.intentions),
            Command::AclSet(_) | Command::AclDelete(_) | Command::AclBootstrap(_) => Some(&self.access),
            _ => None,
        }
    }

    pub(crate) fn committed(&self, of_command: Option<&Sample>, took: Duration) {
        self.applied.increment();
        self.commit_time.took(took);
        if let Some(sample) = of_command {
            sample.took(took);
        }
    }

    /// Records the leader's last contact with each follower.
    pub(crate) fn record_contact(&self, status: &Status) {
        status.progress.values().filter_map(|progress| progress.contact).for_each(|age| self.contact.took(age));
    }
}

impl ServerDatacenter {
    /// The agent's metrics registry, which includes the server's metrics.
    pub fn metrics(&self) -> Arc<Metrics> {
        Arc::clone(&self.server_metrics.metrics)
    }
}

/// Registers the Raft and state store gauges, which are computed at scrape time.
pub(crate) fn show_gauges(datacenter: &Arc<ServerDatacenter>) {
    // The datacenter owns the registry, so a strong reference would be a cycle.
    let weak = Arc::downgrade(datacenter);
    datacenter.server_metrics.metrics.collect(move |gauges| {
        if let Some(datacenter) = weak.upgrade() {
            gauges.extend(gauges_of(&datacenter));
        }
    });
    let weak = Arc::downgrade(datacenter);
    let of_peers = move || {
        weak.upgrade().map(|datacenter| crate::peering::metrics::gauges(&datacenter.peerings)).unwrap_or_default()
    };
    datacenter.server_metrics.metrics.collect_labeled(of_peers);
}

fn gauges_of(datacenter: &ServerDatacenter) -> Vec<Gauge> {
    let raft = datacenter.consensus.status();
    let membership = datacenter.consensus.membership();
    let store = datacenter.published.load();
    let usage = store.usage();
    let is = |role: Role| if raft.role == role { 1.0 } else { 0.0 };
    let mut gauges = vec![
        ("raft.commitIndex", raft.committed as f64),
        ("raft.appliedIndex", raft.applied as f64),
        ("raft.lastIndex", raft.last_log as f64),
        ("raft.term", raft.term as f64),
        ("raft.peers", membership.voters.len() as f64),
        ("rpc.relay.active", f64::from(u8::from(datacenter.wan_relay.is_active()))),
        ("server.isLeader", is(Role::Leader)),
        ("members.servers", (membership.voters.len() + membership.learners.len()) as f64),
        ("session_ttl.active", datacenter.sessions.count() as f64),
        ("state.index", usage.index.0 as f64),
        ("state.nodes", usage.nodes as f64),
        ("state.services", usage.services as f64),
        ("state.service_instances", usage.service_instances as f64),
        ("state.billable_service_instances", usage.billable_instances as f64),
        ("state.kv_entries", usage.keys as f64),
    ];
    gauges.extend(ca_expiries(datacenter));
    let is_waiting = store.issuer().is_some_and(|it| it.request.is_some() || !it.error.is_empty());
    gauges.push(("mesh.issuer.waiting", f64::from(u8::from(is_waiting))));
    gauges.extend(datacenter.watches.gauges());
    let (sidecars, share) = datacenter.sidecars.connected_and_share();
    let limit = crate::rpc::AGENTS_MAX as f64;
    gauges.extend([("rpc.sidecars", sidecars as f64), ("rpc.sidecars.share", share), ("rpc.sidecars.limit", limit)]);
    // Only the leader tracks clients, server health and state hashes.
    if raft.role == Role::Leader {
        gauges.push(("members.clients", datacenter.members.clients() as f64));
        gauges.push(("members.silent", datacenter.members.silent_pods() as f64));
        gauges.push(("members.mass_silence", f64::from(u8::from(datacenter.members.is_mass_silence()))));
        gauges.push(("members.held_back", datacenter.members.held_back() as f64));
        gauges.push(("catalog.held_back", datacenter.expiries.lock().held_back() as f64));
        let autopilot = autopilot::state(datacenter);
        gauges.push(("autopilot.healthy", f64::from(u8::from(autopilot.healthy))));
        gauges.push(("autopilot.failure_tolerance", f64::from(autopilot.failure_tolerance)));
        gauges.extend(oldest_log_age(datacenter).map(|millis| ("raft.leader.oldestLogAge", millis)));
        gauges.push(("replication.primary_refused", f64::from(u8::from(datacenter.replication.refuses_primary()))));
        gauges.push(("state.differing_servers", datacenter.state_hashes.count() as f64));
    }
    gauges.into_iter().map(|(name, value)| Gauge { name, value }).collect()
}

/// The age of the oldest log entry in milliseconds. Reads the log only if its first index has changed.
fn oldest_log_age(datacenter: &ServerDatacenter) -> Option<f64> {
    let first = datacenter.consensus.first_index()?;
    let mut cached = datacenter.server_metrics.oldest.lock();
    if cached.is_none_or(|(at, _)| at != first) {
        let envelope = datacenter.consensus.oldest_envelope()?;
        let envelope = crate::fsm::Entry::decode(&envelope).ok()?;
        *cached = Some((first, envelope.wall_time().0));
    }
    let (_, proposed) = (*cached)?;
    Some(datacenter.clock.unix_millis().saturating_sub(proposed) as f64)
}

/// Seconds until the mesh CA's certificates expire.
fn ca_expiries(datacenter: &ServerDatacenter) -> Vec<(&'static str, f64)> {
    let store = datacenter.published.load();
    let Some(ca) = store.authority() else { return Vec::new() };
    let now = datacenter.clock.now();
    let seconds = |pem: &str| {
        let end = certificate_facts(pem).ok()?.not_after;
        Some(end.duration_since(now).map_or(0.0, |left| left.as_secs_f64()))
    };
    let root = seconds(&ca.root.root_cert).map(|left| ("mesh.active-root-ca.expiry", left));
    let signing = seconds(&ca.intermediate_pem).map(|left| ("mesh.active-signing-ca.expiry", left));
    root.into_iter().chain(signing).collect()
}
