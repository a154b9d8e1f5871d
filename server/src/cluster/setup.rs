//! Holds requests back until the first leader has created the initial state.
//!
//! Scripts take a leader in `/v1/status/leader` as the sign of readiness, but the mesh CA, the management token and the
//! bootstrap config entries are written after the election.

use std::time::Duration;

use lictor_types::rpc::Operation;
use lictor_types::token::ANONYMOUS_ACCESSOR;
use tokio::time::Instant;

use super::Cluster;

/// The setup is a few writes, once in a cluster's life, and its last one wakes no watch.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Cluster {
    /// Waits for the initial state while there is a leader to create it, at most for the hold time.
    pub(crate) async fn wait_for_setup(&self) {
        if self.is_set_up() {
            return;
        }
        // Boxed, because this rare path would otherwise enlarge every request's future.
        Box::pin(async {
            let deadline = Instant::now() + self.hold;
            while !self.is_set_up() && self.is_led() && Instant::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
        .await;
    }

    /// Like `wait_for_setup`, but not for the operations that form the cluster or show its status.
    pub(crate) async fn wait_for_setup_before(&self, operation: &Operation) {
        if !matches!(
            operation,
            Operation::Status
                | Operation::Probe
                | Operation::ReadIndex
                | Operation::Keepalive(_)
                | Operation::JoinServer(_)
                | Operation::Standing(_)
                | Operation::RaftPeersHere
        ) {
            self.wait_for_setup().await;
        }
    }

    /// The anonymous token is the last write of the setup, and cannot be deleted.
    pub(crate) fn is_set_up(&self) -> bool {
        self.published.look(|store| store.token_of(ANONYMOUS_ACCESSOR).is_some())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lictor_identity::SealKey;
    use lictor_rpc::Datacenter;
    use lictor_runtime::SystemRng;
    use lictor_types::{Credential, Query, QueryOptions};

    use super::*;
    use crate::leader::Founding;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn first_requests_see_the_initial_state() {
        for is_read in [true, false] {
            let founding = Founding {
                initial_management: Some("management".into()),
                loopback_join_token: Some("join".into()),
                ..Founding::default()
            };
            let seal = Arc::new(SealKey::generate(&SystemRng).unwrap());
            let server = testing::start(None, Arc::clone(&seal), founding).await;
            let (datacenter, anonymous) = (&server.datacenter, Credential::anonymous());
            assert!(!datacenter.cluster.is_set_up(), "the request must race with the setup");
            if is_read {
                datacenter.read(&anonymous, Query::CaRoots, QueryOptions::default()).await.unwrap();
            } else {
                datacenter.operate(&anonymous, Operation::Authorize(Vec::new())).await.unwrap();
            }
            assert!(server.state().token(&seal.token_lookup("management")).is_some(), "read: {is_read}");
            assert!(server.state().join_token(&seal.token_lookup("join")).is_some(), "read: {is_read}");
        }
    }
}
