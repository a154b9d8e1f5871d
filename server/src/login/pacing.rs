//! Paces logins by the starts that they lead to.
//!
//! A login is a small part of what a start costs. If servers granted logins as fast as they can, thousands of starts
//! would be in progress, and the keepalives of running pods would time out behind them.

use std::time::Duration;

use lictor_rpc::login::LOGIN_LIMIT;
use lictor_runtime::transport::SharedTransport;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::published::Published;
use lictor_types::{Answer, NodeName, Query};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// How long an agent that does not register keeps a later login waiting.
const REGISTRATION_LIMIT: Duration = Duration::from_secs(5);

/// Logins served at once. Each counts until its agent has registered.
const LOGINS_MAX: usize = 64;
/// With this many queued, further ones wait before their handshakes, where a timeout wastes no work.
const HOLD_FROM: usize = 16;
/// Maximum queued logins.
const QUEUED_MAX: usize = 2_048;
/// How long a login waits in the queue. One that began later would end after the client's timeout, for nothing.
const QUEUE_LIMIT: Duration = LOGIN_LIMIT.saturating_sub(Duration::from_secs(5));

/// The logins whose handshakes have ended.
pub(crate) struct LoginQueue {
    transport: SharedTransport,
    permits: Semaphore,
    queued: Mutex<usize>,
}

impl LoginQueue {
    pub(crate) fn new(transport: SharedTransport) -> Self {
        Self { transport, permits: Semaphore::new(LOGINS_MAX), queued: Mutex::default() }
    }

    /// Waits for a permit; `None` if the connection must be closed. Only a shutdown may cancel it.
    pub(crate) async fn admit(&self, address: &str) -> Option<SemaphorePermit<'_>> {
        let permit = if self.count(1) > QUEUED_MAX {
            tracing::info!(%address, at_most = QUEUED_MAX, "too many concurrent logins; closing the connection");
            None
        } else {
            tokio::time::timeout(QUEUE_LIMIT, self.permits.acquire()).await.ok().and_then(Result::ok)
        };
        self.count(-1);
        permit
    }

    fn count(&self, change: isize) -> usize {
        let mut queued = self.queued.lock();
        *queued = queued.saturating_add_signed(change);
        self.transport.hold_logins(*queued >= HOLD_FROM);
        *queued
    }
}

/// Completes when `node` is in the catalog, or after [`REGISTRATION_LIMIT`]. The caller holds its permit meanwhile.
pub(crate) async fn await_registration(published: &Published, node: NodeName) {
    let query = Authorized::system(LeaderTask::Login, Query::Node(node));
    let mut watch = published.watches().register(query.get());
    let registration = async {
        while !matches!(published.load().answer(&query).answer, Answer::Node(Some(_))) {
            watch.changed().await;
        }
    };
    // The limit only ends the wait.
    let _either = tokio::time::timeout(REGISTRATION_LIMIT, registration).await;
}

#[cfg(test)]
mod tests {
    use lictor_types::Command;
    use serde_json::json;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn login_lasts_until_its_node_is_registered_but_not_forever() {
        let server = testing::server().await;
        let wait = async |node: &str| {
            let start = Instant::now();
            await_registration(&server.datacenter.published, node.parse().unwrap()).await;
            start.elapsed().as_secs()
        };
        let register = async {
            sleep(Duration::from_secs(2)).await;
            let registration = serde_json::from_value(json!({"Node": "a", "Address": "10.0.0.9"})).unwrap();
            server.datacenter.writer.carry_out(LeaderTask::Reconcile, Command::Register(registration)).await.unwrap();
        };
        assert_eq!(tokio::join!(wait("a"), wait("b"), register), (2, REGISTRATION_LIMIT.as_secs(), ()));
        assert_eq!(wait("a").await, 0);
    }
}
