//! User events on a server. The leader accepts them, and every server buffers them for its agents. Without a leader,
//! any server accepts them and only gossip delivers them.

use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::events::{Cursor, FOLLOW_WAIT, check};
use lictor_types::event::UserEvent;
use lictor_types::rpc::{Operation, Report, RequestBody, Response};
use lictor_types::{ApiError, Credential, Requirement, Resource};
use tokio::time::Instant;

use crate::datacenter::ServerDatacenter;

/// Backoff after a failed request.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

impl ServerDatacenter {
    /// Fires an event on the leader, or on any server if there is no leader and gossip is enabled.
    pub(crate) async fn fire_event(&self, credential: &Credential, event: UserEvent) -> Result<Report, ApiError> {
        if self.cluster.is_led() {
            self.cluster.require_leader()?;
        }
        self.permissions.require(credential, &[Requirement::write(Resource::Event, event.name.as_str())])?;
        check(&event)?;
        if !self.pools.tell(&event).await {
            self.cluster.require_leader()?;
        }
        self.events.fire(event);
        Ok(Report::Done)
    }
}

/// Mirrors the leader's event buffer until dropped.
pub(crate) async fn follow_leader(datacenter: Arc<ServerDatacenter>) {
    let mut leader = datacenter.consensus.leader();
    let mut cursor = Cursor::from_the_start();
    loop {
        let has_leader = leader.borrow_and_update().is_some();
        if !has_leader || datacenter.consensus.is_leader() {
            // Raft has shut down, and so has this server.
            if leader.changed().await.is_err() {
                return;
            }
            continue;
        }
        let body = RequestBody::Operate(Operation::FollowEvents(cursor.question()));
        let deadline = Instant::now() + FOLLOW_WAIT + datacenter.settings.hold;
        let credential = Credential::anonymous();
        tokio::select! {
            changed = leader.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            result = datacenter.cluster.call_leader(&credential, body, deadline) => match result {
                Ok(Response::Report(Report::Events(batch))) => {
                    for event in cursor.take(batch) {
                        datacenter.events.push(event);
                    }
                }
                Ok(_) => tokio::time::sleep(RETRY_BACKOFF).await,
                Err(error) => {
                    tracing::debug!(%error, "failed to fetch user events from the leader; retrying");
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
            },
        }
    }
}
