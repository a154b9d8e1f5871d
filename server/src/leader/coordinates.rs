//! Batches network coordinate updates on the leader, so that frequent updates from thousands of agents add little to
//! the Raft log.
//!
//! Invariants
//! - Only a node's latest coordinate is pending, for at most `PENDING_MAX` nodes.
//! - Each `ROUND` writes at most `WRITES_PER_ROUND` coordinates, in one command.
//! - Pending updates are dropped when leadership is lost. Agents send them again.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_state::access::LeaderTask;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Command, NodeCoordinate, NodeName};
use parking_lot::Mutex;

use crate::datacenter::ServerDatacenter;

/// Interval between writes.
pub(crate) const ROUND: Duration = Duration::from_secs(1);
/// Nodes whose coordinates go into one write: Consul's target of 64 a second.
pub(crate) const WRITES_PER_ROUND: usize = 64;
/// The maximum number of nodes with a pending update. Further updates are rejected.
pub(crate) const PENDING_MAX: usize = 4096;

/// Pending coordinate updates.
#[derive(Default)]
pub struct CoordinateBatch(Mutex<Pending>);

#[derive(Default)]
struct Pending {
    updates: BTreeMap<NodeName, NodeCoordinate>,
    /// The last node of the previous round. The next round resumes after it, so no node starves.
    last: Option<NodeName>,
}

impl CoordinateBatch {
    /// Queues a coordinate, replacing any pending one for the same node.
    pub(crate) fn add(&self, update: NodeCoordinate) -> Result<(), ApiError> {
        let mut pending = self.0.lock();
        if pending.updates.len() >= PENDING_MAX && !pending.updates.contains_key(&update.node) {
            return Err(ApiError::new(
                ErrorKind::TooMany,
                format!("{PENDING_MAX} coordinate updates are already pending; retry later"),
            ));
        }
        pending.updates.insert(update.node.clone(), update);
        Ok(())
    }

    /// The next ones to write, round robin over the nodes.
    fn take(&self) -> Vec<NodeCoordinate> {
        let mut pending = self.0.lock();
        let first = pending.last.take();
        let after = pending.updates.keys().filter(|name| first.as_ref().is_none_or(|first| *name > first));
        let before = pending.updates.keys().filter(|name| first.as_ref().is_some_and(|first| *name <= first));
        let names: Vec<NodeName> = after.chain(before).take(WRITES_PER_ROUND).cloned().collect();
        pending.last = names.last().cloned();
        names.iter().filter_map(|name| pending.updates.remove(name)).collect()
    }

    /// Drops pending updates when leadership is lost.
    pub(crate) fn end(&self) {
        *self.0.lock() = Pending::default();
    }
}

/// Writes pending updates while this server is the leader.
pub(crate) async fn write(datacenter: &ServerDatacenter) {
    loop {
        tokio::time::sleep(ROUND).await;
        let updates = datacenter.coordinates.take();
        if updates.is_empty() {
            continue;
        }
        if let Err(error) = datacenter.writer.write_as(LeaderTask::Reconcile, Command::CoordinatesSet(updates)).await {
            tracing::debug!(%error, "failed to write coordinates; agents will resend them");
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::Coordinate;

    use super::*;

    fn of(node: usize, height: f64) -> NodeCoordinate {
        let node = format!("n{node:05}").parse().unwrap();
        NodeCoordinate { node, segment: String::new(), coord: Coordinate { height, ..Coordinate::default() } }
    }

    #[test]
    fn nodes_are_written_round_robin_with_latest_coordinate() {
        let batch = CoordinateBatch::default();
        for node in 0..100 {
            batch.add(of(node, 1.0)).unwrap();
        }
        batch.add(of(3, 2.0)).unwrap();
        let first = batch.take();
        assert_eq!(first.len(), WRITES_PER_ROUND);
        assert_eq!(first[3], of(3, 2.0));
        // The first nodes update again, but the others are still written first.
        for node in 0..64 {
            batch.add(of(node, 3.0)).unwrap();
        }
        assert_eq!(batch.take()[0], of(64, 1.0));
        assert_eq!(batch.take().len(), 36);
        assert!(batch.take().is_empty());
    }

    #[test]
    fn pending_updates_are_bounded() {
        let batch = CoordinateBatch::default();
        for node in 0..PENDING_MAX {
            batch.add(of(node, 1.0)).unwrap();
        }
        assert_eq!(batch.add(of(PENDING_MAX, 1.0)).unwrap_err().status(), 429);
        batch.add(of(0, 2.0)).unwrap();
        batch.end();
        assert!(batch.take().is_empty());
    }
}
