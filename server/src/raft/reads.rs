//! Read barriers: concurrent readers share one ReadIndex request.
//!
//! A request involves every server and costs as much as ten reads, so readers that arrive while one is in flight are
//! batched into the next.
//!
//! Invariant
//! - A reader only joins a request that is sent after it arrived. One already in flight could miss writes acknowledged
//!   in between.

use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::batches::{BatchLimits, send_in_batches};
use lictor_runtime::Bug;
use openraft::Raft;
use tokio::sync::{mpsc, oneshot, watch};

use super::network::Links;
use super::state_machine::Applier;
use super::types::{LogId, ServerId, Types};
use super::{Leader, ReadError};

/// Limits on concurrent ReadIndex requests and on the readers per request.
const READ_INDEX_BATCHES: BatchLimits =
    BatchLimits { in_flight: 4, beside_after: Duration::from_millis(10), pieces: 4_096, bytes: usize::MAX };

/// A reader that waits for its barrier.
pub(super) type Waiter = oneshot::Sender<Result<(), ReadError>>;

/// Runs read barriers.
pub(super) struct Reads {
    pub own: ServerId,
    pub raft: Raft<Types, Applier>,
    pub links: Arc<Links>,
    pub leader: watch::Receiver<Option<Leader>>,
    pub applied: watch::Receiver<Option<LogId>>,
    pub deadline: Duration,
}

impl Reads {
    /// Serves waiters until the channel closes.
    pub(super) async fn run(self, waiting: mpsc::Receiver<Waiter>) {
        send_in_batches(waiting, READ_INDEX_BATCHES, |_| 0, |waiters| self.request_read_index(waiters)).await;
    }

    async fn request_read_index(&self, waiters: Vec<Waiter>) {
        let outcome = tokio::time::timeout(self.deadline, self.barrier()).await.unwrap_or_else(|_| {
            Err(ReadError::Unavailable("no quorum of servers confirmed the leader in time".to_owned()))
        });
        for waiter in waiters {
            // The caller may be gone.
            let _ = waiter.send(outcome.clone());
        }
    }

    async fn barrier(&self) -> Result<(), ReadError> {
        let index = self.index().await?;
        if Bug::ReadIndexNotAwaited.is_injected() {
            return Ok(());
        }
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| applied.is_some_and(|applied| applied.index() >= index.index())).await;
        reached.map(|_| ()).map_err(|_| ReadError::Fatal("this server is stopping".to_owned()))
    }

    /// The log position that must be applied before reading.
    async fn index(&self) -> Result<LogId, ReadError> {
        let mut known = self.leader.clone();
        let leader = known.borrow_and_update().clone();
        let Some(leader) = leader else { return Err(ReadError::NotLeader(None)) };
        if leader.id == self.own {
            return match self.raft.get_read_linearizer(self.links.read_index_option()).await {
                Ok(linearizer) => Ok(*linearizer.read_log_id().log_id()),
                Err(error) => Err(match (error.forward_to_leader(), error.fatal()) {
                    (Some(forward), _) => {
                        ReadError::NotLeader(Leader::of(forward.leader_id, forward.leader_node.clone()))
                    }
                    (None, Some(fatal)) => ReadError::Fatal(fatal.to_string()),
                    (None, None) => ReadError::Unavailable(error.to_string()),
                }),
            };
        }
        let result = tokio::select! {
            result = self.links.read_index(leader.id, &leader.address, self.deadline) => result,
            // A deposed leader may never respond.
            _ = known.changed() => return Err(ReadError::NotLeader(known.borrow().clone())),
        };
        match result {
            Ok(Ok(index)) => Ok(index),
            Ok(Err(_)) => Err(ReadError::NotLeader(None)),
            Err(error) => Err(ReadError::Unavailable(error.to_string())),
        }
    }
}
