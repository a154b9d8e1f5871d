//! The leader tasks, which run while this server is the leader.
//!
//! - `establish`: creates the cluster id, the mesh CA and the management token.
//! - `ca`: rotates the mesh CA.
//! - `coordinates`: writes network coordinates in batches.
//! - `state_hash`: detects state divergence between servers.
//! - `members`: reconciles member status, and the failures that agents cannot sync, into the catalog.
//! - `raft_peers`: manages the voter set.
//! - `mass_failure`: logs services that fail on many nodes at once.
//! - `sessions`: expires session TTLs.
//! - `autopilot`: checks server health.
//! - `crate::replication`: replicates from the primary datacenter.
//! - `crate::history`: begins the history of changes after an upgrade.
//! - `crate::peering::links`: runs the stream to each peered cluster.
//!
//! The tasks are independent and level-triggered: none waits for another or holds state that a new leader would need.
//! A restore of a snapshot restarts all but `raft_peers`, so that they forget what they derived from the replaced state.

pub(crate) mod autopilot;
pub(crate) mod ca;
pub(crate) mod catalog;
pub mod coordinates;
pub mod establish;
mod initial_tokens;
mod mass_failure;
pub mod members;
pub mod raft_peers;
pub mod sessions;
pub mod state_hash;
mod voters;

use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::Tasks;

use crate::datacenter::ServerDatacenter;
use crate::epoch::{self, Epoch};
use crate::replication;
pub use establish::Founding;

#[doc(hidden)]
pub use crate::compat::leader::*;

/// Backoff after a leader task fails. Most failures mean lost leadership, which stops the tasks anyway.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout for cancelled leader tasks to stop.
const STOP_LIMIT: Duration = Duration::from_secs(5);

/// Runs the leader tasks whenever this server is the leader, until `tasks` stop.
pub async fn run(datacenter: Arc<ServerDatacenter>, founding: Arc<Founding>, tasks: Tasks) {
    let mut leader = datacenter.consensus.leader();
    loop {
        if datacenter.consensus.is_leader() {
            tracing::info!("cluster leadership acquired");
            lead(&datacenter, &founding, &tasks.child()).await;
            datacenter.members.end();
            datacenter.sessions.end();
            datacenter.health.end();
            datacenter.coordinates.end();
            datacenter.state_hashes.end();
            tracing::info!("cluster leadership lost");
        }
        if leader.changed().await.is_err() {
            return;
        }
    }
}

/// Runs the tasks of one epoch after the other, until the leadership is lost.
async fn lead(datacenter: &Arc<ServerDatacenter>, founding: &Arc<Founding>, term_tasks: &Tasks) {
    let mut restored_at = datacenter.published.load().restored_at();
    datacenter.members.start(&datacenter.published.load());

    // A restore leaves the Raft membership alone, and a change of voters must not stop between its two entries.
    let here = Arc::clone(datacenter);
    term_tasks.spawn(async move { raft_peers::run(&here).await });

    let mut is_leader = true;
    while is_leader {
        let tasks = term_tasks.child();
        let run_epoch = async {
            let epoch = datacenter.writer.epochs.running().await;
            // The previous leader's last entries may not be applied yet. They may add members, or commit a restore.
            while datacenter.cluster.fresh().await.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }

            let store = datacenter.published.load();
            datacenter.members.begin_epoch(&store, store.restored_at() != restored_at);
            datacenter.sessions.start(&store);
            if store.restored_at() != restored_at {
                datacenter.coordinates.end();
            }
            restored_at = store.restored_at();
            drop(store);

            EpochTasks { datacenter, epoch: &epoch, tasks: &tasks }.start(founding);
            epoch.cancelled().await;
        };

        is_leader = tokio::select! {
            biased;
            () = deposed(datacenter) => false,
            () = run_epoch => true,
        };
        tasks.stop(STOP_LIMIT).await;
    }

    term_tasks.stop(STOP_LIMIT).await;
}

/// Completes when this server is no longer the leader.
async fn deposed(datacenter: &ServerDatacenter) {
    let mut leader = datacenter.consensus.leader();
    while datacenter.consensus.is_leader() && leader.changed().await.is_ok() {}
}

/// The leader tasks that run from one restore to the next.
struct EpochTasks<'a> {
    datacenter: &'a Arc<ServerDatacenter>,
    epoch: &'a Epoch,
    tasks: &'a Tasks,
}

impl EpochTasks<'_> {
    fn start(&self, founding: &Arc<Founding>) {
        let founding = Arc::clone(founding);
        self.spawn(|here| async move { establish::run(&here, &founding).await });
        self.spawn(|here| async move { ca::run(&here).await });
        self.spawn(|here| async move { members::reconcile(&here).await });
        self.spawn(|here| async move { members::mark_unsynced(&here).await });
        self.spawn(|here| async move { sessions::forget_lock_delays(&here).await });
        self.spawn(|here| async move { sessions::expire(&here).await });
        self.spawn(|here| async move { coordinates::write(&here).await });
        self.spawn(|here| async move { state_hash::compare(&here).await });
        self.spawn(|here| async move { mass_failure::report(&here).await });
        self.spawn(|here| async move { replication::run(&here).await });
        self.spawn(|here| async move { here.history.begin(&here.writer).await });
        self.spawn(|here| crate::peering::links::run(Arc::clone(&here.peerings), here, self.tasks.clone()));
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce(Arc<ServerDatacenter>) -> F) {
        self.tasks.spawn(epoch::within(self.epoch.clone(), task(Arc::clone(self.datacenter))));
    }
}
