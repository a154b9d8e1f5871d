//! The time between two restores of a snapshot.
//!
//! The servers derive their own writes from the state, such as a session's expiry or the next mesh CA. Each such write
//! belongs to an epoch, and a restore ends the epoch before it proposes its commit.
//!
//! Invariants
//! - The proposer appends no write of an epoch that has ended, so none follows the commit in the log.
//! - The next epoch begins only when the commit is applied, or can no longer be. Its tasks never read the replaced state.

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Cancelled when the epoch ends.
pub(crate) type Epoch = CancellationToken;

tokio::task_local! {
    static EPOCH: Epoch;
}

/// Runs `task`, all of whose writes belong to `epoch`.
pub(crate) fn within<F: Future>(epoch: Epoch, task: F) -> impl Future<Output = F::Output> {
    EPOCH.scope(epoch, task)
}

/// This server's epochs. Only those of a leader matter.
#[derive(Default)]
pub(crate) struct Epochs {
    latest: watch::Sender<Epoch>,
}

/// The time between two epochs. Dropping it begins the next one.
pub(crate) struct Interlude<'a>(&'a Epochs);

impl Drop for Interlude<'_> {
    fn drop(&mut self) {
        self.0.latest.send_replace(Epoch::new());
    }
}

impl Epochs {
    /// The epoch of the calling task. A request belongs to none, so its writes get the latest.
    pub(crate) fn of_caller(&self) -> Epoch {
        EPOCH.try_with(Epoch::clone).unwrap_or_else(|_| self.latest.borrow().clone())
    }

    /// Waits until an epoch runs, and returns it.
    pub(crate) async fn running(&self) -> Epoch {
        let mut latest = self.latest.subscribe();
        let running = latest.wait_for(|epoch| !epoch.is_cancelled()).await;

        running.expect("`self` holds the sender").clone()
    }

    /// Ends the latest epoch. Restores run one at a time, so two interludes never overlap.
    pub(crate) fn end(&self) -> Interlude<'_> {
        self.latest.borrow().cancel();
        Interlude(self)
    }
}

#[cfg(test)]
mod tests {
    use lictor_state::access::LeaderTask;
    use lictor_types::Command;

    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn write_of_an_ended_epoch_never_reaches_the_log() {
        let server = testing::server().await;
        let writer = &server.datacenter.writer;
        let write = || writer.write_as(LeaderTask::ExpireSessions, Command::SessionsExpire(Vec::new()));
        let first = writer.epochs.running().await;

        // The write is queued when its epoch ends, and the proposer takes it only afterwards.
        let (queued, interlude) = tokio::join!(biased; write(), async { writer.epochs.end() });
        let error = queued.unwrap_err();
        assert!(error.may_retry() && error.text.contains("snapshot is being restored"), "{error}");
        assert!(write().await.is_err());

        drop(interlude);
        assert!(within(first, write()).await.is_err(), "a task of the first epoch writes in the second");
        write().await.unwrap();
    }
}
