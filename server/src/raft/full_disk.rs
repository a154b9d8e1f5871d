//! What a leader does about full disks, its own and its followers'.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::types::ServerId;
use super::{Consensus, Inner};

/// Interval between checks.
const TICK: Duration = Duration::from_millis(500);

impl Consensus {
    /// Whether the disk of `server` is full. Only the leader knows that of others, and only from release 0.6.0 on.
    pub(crate) fn is_disk_full(&self, server: ServerId) -> bool {
        let inner = &*self.inner;
        if server == inner.id { inner.log.is_full() } else { inner.links.followers.is_disk_full(server) }
    }

    /// The other voters that respond to this leader and have space.
    fn followers_with_space(&self) -> Vec<ServerId> {
        let links = &self.inner.links;
        let responds = |id| links.followers.silence(id).is_some_and(|silence| silence < links.timeouts.election_max());

        let voters = self.membership().voters.into_iter().map(|voter| voter.id);
        voters.filter(|id| responds(*id) && !self.is_disk_full(*id)).collect()
    }

    /// Whether this leader needs a full follower for its quorum.
    fn quorum_lacks_space(&self) -> bool {
        let voters = self.membership().voters;
        voters.iter().any(|voter| self.is_disk_full(voter.id)) && self.followers_with_space().len() < voters.len() / 2
    }

    /// Transfers leadership to a server with space. Without one, this leader stays: it serves reads, and reports why
    /// writes fail.
    async fn step_aside(&self) {
        // A successor that lags cannot take over, and this leader would have stopped its heartbeats in vain.
        let status = self.status();
        let has_caught_up = |id: &ServerId| status.matched.get(id).is_some_and(|matched| *matched >= status.last_log);
        let Some(successor) = self.followers_with_space().into_iter().find(has_caught_up) else { return };

        if let Err(error) = self.transfer_leader(Some(successor)).await {
            tracing::warn!(%error, "the disk is full and leadership transfer failed");
        }
    }
}

/// Runs until the last handle of consensus is dropped.
pub(super) async fn watch(inner: Weak<Inner>) {
    let mut was_full = false;
    loop {
        tokio::time::sleep(TICK).await;
        let Some(inner) = inner.upgrade() else { return };
        let consensus = Consensus { inner };

        let full = consensus.inner.log.is_full();
        if full != was_full {
            was_full = full;
            tracing::warn!(full, "disk space changed; with a full disk, this server leads only if no other can");
        }

        let is_leader = consensus.is_leader();
        consensus.inner.quorum_lacks_space.store(is_leader && consensus.quorum_lacks_space(), Ordering::Relaxed);
        if is_leader && full {
            consensus.step_aside().await;
        }
    }
}
