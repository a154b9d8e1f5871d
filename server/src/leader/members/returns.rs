//! Keeps the node of an agent that returns critical until that agent has updated its checks.
//!
//! The catalog still has their results from before the failure, so a dead instance would pass for a moment. An agent
//! syncs as soon as it reaches a server, but no release reports the end of that.

use std::time::Duration;

use lictor_state::Store;
use lictor_types::address_table::POD_UID_META;
use lictor_types::{CheckStatus, Index, Member, MemberStatus};
use tokio::time::Instant;

use crate::leader::catalog;

/// The sync counts as complete once a connected agent has not changed its node for this long.
const QUIET_FOR: Duration = Duration::from_secs(2);
/// The longest wait, for an agent that only gossips or whose checks change constantly.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// An agent that is alive again.
pub(super) struct Return {
    since: Instant,
    /// The index of its node, and since when the connected agent has left it unchanged.
    quiet: (Index, Instant),
}

impl Return {
    pub(super) fn new() -> Self {
        Self { since: Instant::now(), quiet: (Index(0), Instant::now()) }
    }

    /// Whether the node, which has `index` now, may pass.
    pub(super) fn is_complete(&mut self, index: Index, is_connected: bool) -> bool {
        if !is_connected || index != self.quiet.0 {
            self.quiet = (index, Instant::now());
        }

        self.quiet.1.elapsed() >= QUIET_FOR || self.since.elapsed() >= WAIT_MAX
    }
}

/// Whether `member` is alive, while the catalog has it as failed and with a check that could be outdated. A pod that
/// is not Ready has the operator's check instead.
pub(super) fn has_outdated_checks(store: &Store, member: &Member) -> bool {
    member.status == MemberStatus::Alive
        && !member.meta.contains_key(POD_UID_META)
        && catalog::serf_health(store, &member.name) == Some(CheckStatus::Critical)
        && catalog::has_healthy_check(store, &member.name)
}
