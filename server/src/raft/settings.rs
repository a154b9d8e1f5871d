//! Raft settings and the timeouts derived from them.

use std::time::Duration;

use lictor_config::RaftLog;
use openraft::{Config, SnapshotPolicy, StepDownPolicy};

use super::log::LogOptions;

/// Where blocking work runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Drive {
    /// Raft has its own runtime, and the log its own writer thread.
    #[default]
    Threads,
    /// Everything runs in tasks, for the single-threaded simulation.
    Tasks,
}

/// The settings of consensus.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name of the datacenter, for messages.
    pub datacenter: String,
    /// Scales all timers, 1 to 10.
    pub raft_multiplier: u32,
    /// The log compaction settings, until [`super::Consensus::keep_log_short`] changes them.
    pub kept_short: RaftLog,
    /// Sizes of the log.
    pub log: LogOptions,
    /// The capacity of the proposal queue. Excess proposals fail with [`super::ProposeError::Overloaded`].
    pub proposal_queue: usize,
    /// The largest entry, and so the largest proposal.
    pub entry_bytes: usize,
    /// The timeout of a proposal or a read.
    pub deadline: Duration,
    /// Where blocking work runs.
    pub drive: Drive,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            datacenter: "dc1".to_owned(),
            raft_multiplier: 1,
            kept_short: RaftLog::default(),
            log: LogOptions::default(),
            proposal_queue: 8_192,
            // The largest KV value or transaction has 8 MiB.
            entry_bytes: 9 << 20,
            deadline: Duration::from_secs(5),
            drive: Drive::default(),
        }
    }
}

const HEARTBEAT_MILLIS: u64 = 100;
/// A follower grants no vote for this long after contact with its leader. The leader's read lease is 90% of it.
const LEASE_MILLIS: u64 = 400;
/// After the lease, a follower waits at least this long before campaigning.
const CANDIDACY_MIN_MILLIS: u64 = 150;
/// The shortest RPC timeout, which includes the peer's fsync.
const RPC_MILLIS: u64 = 1_000;

impl Settings {
    fn scaled(&self, millis: u64) -> u64 {
        millis * u64::from(self.raft_multiplier.clamp(1, 10))
    }

    /// How long a follower grants no vote after contact with its leader.
    pub(super) fn lease(&self) -> Duration {
        Duration::from_millis(self.scaled(LEASE_MILLIS))
    }

    /// The interval between heartbeats.
    pub(super) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.scaled(HEARTBEAT_MILLIS))
    }

    /// The shortest time from the last leader contact until a follower campaigns.
    pub(super) fn shortest_election(&self) -> Duration {
        Duration::from_millis(self.scaled(LEASE_MILLIS + CANDIDACY_MIN_MILLIS))
    }

    /// The longest time from the last leader contact until a follower campaigns, on healthy machines.
    pub(crate) fn longest_election(&self) -> Duration {
        self.lease() * 2
    }

    /// How long a leader serves reads locally after its last quorum acknowledgement. It is 10% shorter than the
    /// followers' lease, to tolerate that much clock drift.
    pub(super) fn read_lease(&self) -> Duration {
        self.lease() * 9 / 10
    }

    /// The timeout of one Raft message, on healthy machines.
    pub(super) fn rpc_deadline(&self) -> Duration {
        Duration::from_millis(self.scaled(RPC_MILLIS))
    }

    pub(super) fn raft(&self) -> Config {
        let lease = self.scaled(LEASE_MILLIS);
        Config {
            cluster_name: self.datacenter.clone(),
            heartbeat_interval: self.scaled(HEARTBEAT_MILLIS),
            // `ElectionTimer` starts elections and checks the quorum. The library uses the maximum as the lease.
            enable_elect: false,
            election_timeout_min: self.scaled(CANDIDACY_MIN_MILLIS),
            election_timeout_max: lease,
            enable_pre_vote: Some(true),
            // A restarted leader runs a new election instead of resuming leadership.
            enable_leader_restore: Some(false),
            removed_leader_step_down: StepDownPolicy::After(self.scaled(HEARTBEAT_MILLIS)),
            // The library cannot reload these settings, so `Compactor` triggers snapshots and purges.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            snapshot_max_chunk_size: super::snapshot::CHUNK_BYTES as u64,
            install_snapshot_timeout: self.scaled(10_000),
            backoff: Some("50ms 100ms 200ms ...1s".to_owned()),
            ..Config::default()
        }
    }
}
