//! Waits until this server's copy of the state is fresh enough for a request.

use std::time::Duration;

use lictor_runtime::Bug;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Consistency, Index};
use tokio::time::{Instant, timeout, timeout_at};

use super::Cluster;
use crate::raft::ReadError;

/// How long a stale read waits for writes that were already acknowledged to its caller.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(1);

impl Cluster {
    /// Waits until this server has applied `at_least`, or everything that the leader has committed.
    ///
    /// # Errors
    /// The server did not catch up in time. Another server may be able to serve the read.
    pub(crate) async fn catch_up(&self, at_least: Index) -> Result<(), ApiError> {
        if self.published.look(|store| store.index()) >= at_least {
            return Ok(());
        }
        // The leader's commit index is enough: an index beyond it comes from a previous incarnation of the cluster.
        match timeout(CATCH_UP_LIMIT, Box::pin(self.barrier(Consistency::Default))).await {
            Ok(caught_up) => caught_up,
            Err(_) => Err(ApiError::no_leader()),
        }
    }

    /// Waits until the local snapshot is fresh enough for `consistency`.
    pub(crate) async fn barrier(&self, consistency: Consistency) -> Result<(), ApiError> {
        let deadline = Instant::now() + self.hold;
        loop {
            let error = match consistency {
                Consistency::Stale => return Ok(()),
                Consistency::Default if Bug::FollowerServesDefault.is_injected() => return Ok(()),
                Consistency::Default if self.consensus.is_leader() => self.consensus.lease_read().await,
                Consistency::Default | Consistency::Consistent => {
                    match timeout_at(deadline, self.consensus.read_barrier()).await {
                        Ok(result) => result,
                        Err(_) => return Err(ApiError::no_leader()),
                    }
                }
            };
            match error {
                Ok(()) => return Ok(()),
                Err(error) => self.back_off(deadline, refuse_read(error)).await?,
            }
        }
    }

    /// Waits until the local snapshot is fresh enough for a default read.
    pub(crate) async fn fresh(&self) -> Result<(), ApiError> {
        self.barrier(Consistency::Default).await
    }
}

/// Maps a failed read barrier to the error that the client sees. The read is safe to retry.
pub(crate) fn refuse_read(error: ReadError) -> ApiError {
    match &error {
        ReadError::NotLeader(_) => ApiError::no_leader(),
        ReadError::Unavailable(_) | ReadError::Overloaded { .. } | ReadError::Fatal(_) => {
            ApiError::new(ErrorKind::Unavailable, error.to_string())
        }
    }
}
