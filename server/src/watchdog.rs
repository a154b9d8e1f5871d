//! Logs this server's Raft status when the cluster has had no leader for abnormally long.
//!
//! Motivated by the Fly.io outage of 6 March 2025: a server came back, the election never finished, and no log explained
//! why.

use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::Backoff;
use tokio::time::{Instant, sleep};

use crate::datacenter::ServerDatacenter;

/// The alert threshold, as a multiple of the longest election.
const TIMES: u32 = 10;
/// The maximum interval between repeated alerts.
const WARN_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// Calls `say` after `limit` without a leader, then with exponential backoff until there is one.
async fn follow(is_led: impl Fn() -> bool, limit: Duration, say: impl Fn()) {
    let backoff = Backoff { shortest: limit, longest: WARN_INTERVAL_MAX };
    let (mut since, mut delay) = (Instant::now(), limit);
    loop {
        sleep(limit / TIMES).await;
        if is_led() {
            (since, delay) = (Instant::now(), limit);
        } else if since.elapsed() >= delay {
            say();
            (since, delay) = (Instant::now(), backoff.next(delay));
        }
    }
}

/// Runs until dropped. A server that has not joined a cluster does not alert.
pub(crate) async fn watch(datacenter: Arc<ServerDatacenter>, longest_election: Duration) {
    let limit = longest_election * TIMES;
    let say = || {
        if datacenter.cluster.is_member() {
            datacenter.server_metrics.leaderless.increment();
            let (status, members) = (datacenter.consensus.status(), datacenter.consensus.membership());
            let list = |servers: &[crate::raft::Member]| {
                let entries: Vec<String> = servers
                    .iter()
                    .map(|it| format!("{} ({}) at {}", it.server.name, it.id, it.server.address))
                    .collect();
                entries.join(", ")
            };
            // A joint consensus can need more than a majority of all voters, as it does after `peers.json`.
            let needed = if members.changing { "every voter" } else { "a majority of servers" };
            tracing::error!(
                role = ?status.role,
                term = status.term,
                last_log_index = status.last_log,
                last_log_term = status.last_log_term,
                commit_index = status.committed,
                applied_index = status.applied,
                snapshot_index = status.snapshot,
                voters = %list(&members.voters),
                learners = %list(&members.learners),
                joint_consensus = members.changing,
                last_contact = ?datacenter.consensus.last_contact(),
                "no leader for {limit:?} or longer, which is {TIMES} times the longest election: check that {needed} \
                 is running and reachable on the server port"
            );
        }
    };
    follow(|| datacenter.cluster.is_led(), limit, say).await;
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::timeout;

    use super::*;

    /// Fly.io, 6 March 2025: a server came back, and the election did not end.
    #[tokio::test(start_paused = true)]
    async fn alerts_on_long_elections_only() {
        let begun = Instant::now();
        let seconds = || begun.elapsed().as_secs();
        // The leader flaps every three seconds, and is gone for good after 15 seconds.
        let is_led = || seconds() < 15 && seconds() / 3 % 2 == 0;
        let warned_at = RefCell::new(Vec::new());
        let followed = follow(is_led, Duration::from_secs(8), || warned_at.borrow_mut().push(seconds()));
        assert!(timeout(Duration::from_secs(60), followed).await.is_err());
        assert_eq!(warned_at.into_inner(), [22, 38]);
    }
}
