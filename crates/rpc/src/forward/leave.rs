//! The graceful leave: a goodbye on the heartbeat stream, or else a call.
//!
//! An agent that waits for a core may need many seconds to write its goodbye, and its exit discards what is not yet
//! written. So it waits for a server's confirmation, and its timeout allows for the time in which it did not run.

use std::time::Duration;

use lictor_types::error::ErrorKind;
use lictor_types::rpc::Operation;
use lictor_types::{ApiError, Credential, NodeName};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::contact::Choice;
use super::{Forwarder, KEEPALIVE_INTERVAL};
use crate::datacenter::Datacenter;

/// Timeout of a leave whose caller sets none.
const DEFAULT_LIMIT: Duration = Duration::from_secs(3);
/// The longest timeout. A server gives up on a leave after as long.
const LIMIT_MAX: Duration = Duration::from_secs(30);
/// How long only the stream is used. An agent gives a slow server as long before it tries another for its heartbeats.
const STREAM_ONLY: Duration = KEEPALIVE_INTERVAL.saturating_mul(2);
/// The part of a timeout that passes only while the agent runs, and the steps in which it is counted.
const RUNNING_TIME_MIN: Duration = Duration::from_secs(2);
const RUNNING_TIME_STEPS: u32 = 20;

/// Is sent a value when a server confirms a goodbye, and is closed once no stream can.
pub(super) type LeaveRequest = mpsc::Sender<()>;

impl Forwarder {
    /// Leaves gracefully and stops sending keepalives.
    ///
    /// # Errors
    /// No server acknowledged the leave; the member will be marked as failed.
    pub async fn leave(&self, credential: &Credential, node: NodeName) -> Result<(), ApiError> {
        self.leave_within(credential, node, DEFAULT_LIMIT).await
    }

    /// Like [`Self::leave`], with a timeout. It fails sooner if no server can be reached.
    #[doc(hidden)]
    pub async fn leave_within(&self, credential: &Credential, node: NodeName, limit: Duration) -> Result<(), ApiError> {
        let limit = limit.min(LIMIT_MAX);

        let graceful_leave = async {
            let mut confirmations = self.say_goodbye();
            match timeout(STREAM_ONLY, confirmations.recv()).await {
                Ok(Some(())) => Ok(()),
                // The server takes no goodbye, or the stream has broken.
                Ok(None) => {
                    self.stop_keepalives(limit / 3).await;
                    self.call_leave(credential, node).await
                }
                // The server is either lost or very slow, so the goodbye stays pending beside the call.
                Err(_) => tokio::select! {
                    biased;
                    Some(()) = confirmations.recv() => Ok(()),
                    result = self.call_leave(credential, node) => match result {
                        Ok(()) => Ok(()),
                        Err(error) => confirmations.recv().await.ok_or(error),
                    },
                },
            }
        };

        tokio::select! {
            biased;
            result = graceful_leave => result,
            _either = timeout(LIMIT_MAX, expiry(limit)) => {
                Err(ApiError::new(ErrorKind::Uncertain, "graceful leave timed out: no server acknowledged it"))
            }
        }
    }

    /// A slow server cancels a call whose caller has exited, but still reads the stream to its end.
    fn say_goodbye(&self) -> mpsc::Receiver<()> {
        let (request, confirmations) = mpsc::channel(1);
        if let Some(requests) = self.leave_requests.lock().take() {
            // If the keepalive task has ended, the dropped request closes the confirmations.
            let _ = requests.try_send(request);
        }

        confirmations
    }

    /// First waits up to `limit` for the keepalive in flight. One that arrived after the leave would revive the member,
    /// which would then be marked as failed.
    async fn stop_keepalives(&self, limit: Duration) {
        let _no_keepalive = timeout(limit, self.keepalive_lock.write()).await;
        self.keepalive_tasks.stop(limit).await;
    }

    /// Repeats the call while the servers are only slow.
    async fn call_leave(&self, credential: &Credential, node: NodeName) -> Result<(), ApiError> {
        self.contact.set(Choice::Unmonitored);

        loop {
            match self.operate(credential, Operation::Leave(node.clone())).await {
                Err(error) if error.kind == ErrorKind::Uncertain => self.back_off().await,
                result => return result.map(drop),
            }
        }
    }
}

/// Completes after `limit`, or later if timers are late. Each step lets the agent's other tasks run once, however long
/// that takes.
async fn expiry(limit: Duration) {
    let deadline = Instant::now() + limit;

    let step = limit.min(RUNNING_TIME_MIN) / RUNNING_TIME_STEPS;
    for _ in 0..RUNNING_TIME_STEPS {
        sleep(step).await;
    }

    sleep_until(deadline).await;
}
