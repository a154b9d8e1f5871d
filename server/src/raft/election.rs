//! The election timer and the leader's quorum check.
//!
//! The library's own timers are fixed at startup, so they are switched off and these follow [`Timeouts`] instead. A
//! campaign still begins with a pre-vote, and the library still enforces the lease.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, Raft, ServerState};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::executor::Executor;
use super::log::Log;
use super::network::Links;
use super::serve::Reverted;
use super::state_machine::Applier;
use super::timeouts::Timeouts;
use super::types::{ServerId, Types};

/// Interval between checks. How late one runs measures CPU starvation.
const TICK: Duration = Duration::from_millis(50);
/// The largest factor of the election timeout's jitter: 550 to 800 ms by default, so split votes are rare.
const JITTER_MAX: f64 = 1.45;
/// A server with a full disk waits this many election timeouts, so that it leads only if no other can.
const FULL_DISK_FACTOR: f64 = 4.0;
/// A stall that is worth a warning.
const LONG_STALL: Duration = Duration::from_millis(500);

/// Starts elections, and pauses the heartbeats of a leader without a quorum.
pub(super) struct ElectionTimer {
    pub own: ServerId,
    pub raft: Raft<Types, Applier>,
    pub log: Log,
    pub links: Arc<Links>,
    pub reverted: watch::Receiver<Option<Reverted>>,
}

impl ElectionTimer {
    /// Runs until Raft stops.
    pub(super) async fn run(self) {
        let (timeouts, contact, metrics) = (&self.links.timeouts, &self.links.contact, self.raft.metrics());
        let mut jitter = new_jitter();
        // The last term whose failed election was counted. The term on disk is not a failure.
        let mut counted = None;
        let (mut acknowledged, mut quorum_at) = (None, Instant::now());
        loop {
            let (leads, is_sole_voter, vote, latest) = {
                let now = metrics.borrow_watched();
                let voters = now.membership_config.membership().get_joint_config();
                let is_sole_voter = !voters.is_empty() && voters.iter().flatten().all(|it| *it == self.own);
                (now.state == ServerState::Leader, is_sole_voter, now.vote, now.last_quorum_acked)
            };
            if !leads || is_sole_voter || latest != acknowledged {
                (acknowledged, quorum_at) = (latest, Instant::now());
            }
            let silence = quorum_at.elapsed();
            let is_paused = pauses_heartbeats(timeouts, silence);
            self.links.lacks_quorum.store(lacks_quorum(timeouts, silence), Ordering::Relaxed);
            self.links.heartbeats_paused.store(is_paused, Ordering::Relaxed);
            self.raft.runtime_config().heartbeat(!is_paused);
            let may_campaign = self.log.has_space_for_a_term() && self.reverted.borrow().is_none();
            let delay_factor = if self.log.is_full() { FULL_DISK_FACTOR } else { 1.0 };
            // The library elects a sole voter that has voted for itself at once.
            self.raft.runtime_config().elect(is_sole_voter && may_campaign);
            let term = vote.leader_id.term;
            let last_counted = *counted.get_or_insert(term);
            if leads || is_sole_voter || !may_campaign {
                contact.restart_timer();
            } else if contact.timer() >= timeouts.election().mul_f64(jitter * delay_factor) {
                if !vote.is_committed() && term > last_counted {
                    counted = Some(term);
                    timeouts.back_off();
                    tracing::warn!(term, timeout = ?timeouts.election(), "election failed; raising the election timeout");
                }
                jitter = new_jitter();
                contact.restart_timer();
                if self.raft.trigger().elect(true).await.is_err() {
                    return;
                }
            }
            self.sleep(timeouts.election().mul_f64(jitter * delay_factor).saturating_sub(contact.timer()).min(TICK))
                .await;
        }
    }

    /// Sleeps, and records how much longer it took.
    async fn sleep(&self, duration: Duration) {
        // At least a millisecond, so that rounding cannot make the caller spin.
        let until = Instant::now() + duration.max(Duration::from_millis(1));
        sleep_until(until).await;
        let (stall, timeouts) = (until.elapsed(), &self.links.timeouts);
        timeouts.observe(stall);
        if stall >= LONG_STALL {
            tracing::warn!(
                ?stall,
                election_timeout = ?timeouts.election(),
                "Raft was not scheduled in time; check this server's CPU limit and load"
            );
        }
    }
}

fn new_jitter() -> f64 {
    Executor::thread_rng().random_range(1.0..JITTER_MAX)
}

/// Whether a leader that no quorum has answered for `silence` withholds its heartbeats.
///
/// They would keep the followers that it still reaches from electing a leader that has a quorum. A pause outlasts every
/// follower's election timeout. Between pauses the leader probes for one RPC timeout.
fn pauses_heartbeats(timeouts: &Timeouts, silence: Duration) -> bool {
    let (probe, pause) = (timeouts.rpc(), timeouts.election_max().mul_f64(JITTER_MAX + 0.25));
    silence.as_millis() % (probe + pause).as_millis() > probe.as_millis()
}

/// Whether such a leader marks its messages as those of a leader without a quorum.
///
/// That begins late in its first pause, so that a quorum which responds slowly, but does respond, keeps its leader.
fn lacks_quorum(timeouts: &Timeouts, silence: Duration) -> bool {
    silence > timeouts.rpc() + timeouts.election_max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Settings;

    #[tokio::test(start_paused = true)]
    async fn every_probe_after_a_pause_is_marked_but_no_message_to_a_slow_quorum() {
        for raft_multiplier in [1, 5, 10] {
            let timeouts = Timeouts::new(&Settings { raft_multiplier, ..Settings::default() });
            let mut has_paused = false;

            for silence in (0..2000).map(|ticks| TICK * ticks) {
                let is_paused = pauses_heartbeats(&timeouts, silence);
                let is_marked = lacks_quorum(&timeouts, silence);
                has_paused |= is_paused;

                assert!(is_marked || is_paused || !has_paused, "{raft_multiplier}: unmarked probe at {silence:?}");
                assert!(!is_marked || silence > Duration::from_secs(4), "{raft_multiplier}: marked at {silence:?}");
            }
        }
    }
}
