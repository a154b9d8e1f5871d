//! The leader tasks, which run while this server is the leader.
//!
//! - `establish`: creates the cluster id, the mesh CA and the management token.
//! - `ca`: rotates the mesh CA.
//! - `coordinates`: writes network coordinates in batches.
//! - `state_hash`: detects state divergence between servers.
//! - `members`: reconciles member status into the catalog.
//! - `raft_peers`: manages the voter set.
//! - `mass_failure`: logs services that fail on many nodes at once.
//! - `sessions`: expires session TTLs.
//! - `autopilot`: checks server health.
//! - `crate::replication`: replicates from the primary datacenter.
//! - `crate::history`: begins the history of changes after an upgrade.
//! - `crate::peering::links`: runs the stream to each peered cluster.
//!
//! The tasks are independent and level-triggered: none waits for another or holds state that a new leader would need.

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
use crate::replication;
pub use establish::Founding;

#[doc(hidden)]
pub use crate::compat::leader::*;

/// Backoff after a leader task fails. Most failures mean lost leadership, which stops the tasks anyway.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the leader tasks whenever this server is the leader, until `tasks` stop.
pub async fn run(datacenter: Arc<ServerDatacenter>, founding: Arc<Founding>, tasks: Tasks) {
    let mut leader = datacenter.consensus.leader();
    loop {
        if datacenter.consensus.is_leader() {
            tracing::info!("cluster leadership acquired");
            let leader_tasks = tasks.child();
            start_leader_tasks(&datacenter, &founding, &leader_tasks);
            while datacenter.consensus.is_leader() {
                if leader.changed().await.is_err() {
                    break;
                }
            }
            leader_tasks.stop(Duration::from_secs(5)).await;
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

fn start_leader_tasks(datacenter: &Arc<ServerDatacenter>, founding: &Arc<Founding>, leader_tasks: &Tasks) {
    datacenter.members.start(&datacenter.published.load());
    datacenter.sessions.start(&datacenter.published.load());
    let (here, founding) = (Arc::clone(datacenter), Arc::clone(founding));
    leader_tasks.spawn(async move { establish::run(&here, &founding).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { ca::run(&here).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { members::reconcile(&here).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { raft_peers::run(&here).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { sessions::forget_lock_delays(&here).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { sessions::expire(&here).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { coordinates::write(&here).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { state_hash::compare(&here).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { mass_failure::report(&here).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { replication::run(&here).await });
    let here = Arc::clone(datacenter);
    leader_tasks.spawn(async move { here.history.begin(&here.writer).await });
    let peerings = Arc::clone(&datacenter.peerings);
    leader_tasks.spawn(crate::peering::links::run(peerings, datacenter.clone(), leader_tasks.clone()));
}
