//! The graceful leave: a goodbye on the heartbeat stream, or else a call.
//!
//! An agent that waits for a core may need many seconds to write its goodbye, and its exit discards what is not yet
//! written. So it waits for a server's confirmation, and its timeout allows for the time in which it did not run.

use std::time::Duration;

use lictor_types::error::ErrorKind;
use lictor_types::rpc::Operation;
use lictor_types::{ApiError, Credential, Member, NodeName};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::contact::Choice;
use super::{Forwarder, KEEPALIVE_INTERVAL};
use crate::datacenter::Datacenter;

/// Timeout of a leave whose caller sets none.
const DEFAULT_LIMIT: Duration = Duration::from_secs(3);
/// The longest timeout. A server gives up on a leave after as long.
const LIMIT_MAX: Duration = Duration::from_secs(30);
/// After this long without a connection, the servers are unlikely to return in time, and must not delay an exit.
const OUTAGE_AFTER: Duration = Duration::from_secs(30);
/// For half of the timeout only the stream is used, within these bounds: a dial adds to the load of slow servers. The
/// upper one is the time after which an agent tries another server for its heartbeats.
const STREAM_ONLY_MIN: Duration = Duration::from_secs(3);
const STREAM_ONLY_MAX: Duration = KEEPALIVE_INTERVAL.saturating_mul(2);
/// The part of a timeout that passes only while the agent runs, and the steps in which it is counted.
const RUNNING_TIME_MIN: Duration = Duration::from_secs(2);
const RUNNING_TIME_STEPS: u32 = 20;

/// Has the keepalive task say goodbye.
#[derive(Clone)]
pub(super) struct LeaveRequest {
    pub(super) credential: Credential,
    /// Is sent a value when a server confirms the goodbye, and is dropped once no stream can.
    pub(super) confirm: mpsc::Sender<()>,
}

impl Forwarder {
    /// Leaves gracefully and stops sending keepalives.
    ///
    /// # Errors
    /// No server acknowledged the leave; the member will be marked as failed.
    pub async fn leave(&self, credential: &Credential, node: NodeName) -> Result<(), ApiError> {
        self.leave_within(credential, node, DEFAULT_LIMIT).await
    }

    /// Like [`Self::leave_within`], but spares another process that has the name by now. `login` is the token of this
    /// one's login, or anonymous.
    #[doc(hidden)]
    pub async fn leave_as(&self, login: &Credential, member: Member, limit: Option<Duration>) -> Result<(), ApiError> {
        let leave = self.leave_within(login, member.name, limit.unwrap_or(DEFAULT_LIMIT));
        crate::origin::edited(|origin| origin.leaving_node_id = Some(member.id.into()), leave).await
    }

    /// Like [`Self::leave`], with a timeout. That is shortened in a long outage of all servers.
    #[doc(hidden)]
    pub async fn leave_within(&self, credential: &Credential, node: NodeName, limit: Duration) -> Result<(), ApiError> {
        let is_outage = self.contact.disconnected_for() >= OUTAGE_AFTER;
        let limit = limit.min(if is_outage { DEFAULT_LIMIT } else { LIMIT_MAX });

        tokio::select! {
            biased;
            result = self.send_leave(credential, node, limit) => result,
            _either = timeout(LIMIT_MAX, expiry(limit)) => {
                Err(ApiError::new(ErrorKind::Uncertain, "graceful leave timed out: no server acknowledged it"))
            }
        }
    }

    /// Runs until a server accepts or rejects the leave. `limit` only sets the pace.
    async fn send_leave(&self, credential: &Credential, node: NodeName, limit: Duration) -> Result<(), ApiError> {
        let mut confirmations = self.say_goodbye(credential);

        tokio::select! {
            biased;
            confirmation = confirmations.recv() => match confirmation {
                Some(()) => return Ok(()),
                // The server takes no goodbye, or the stream has broken.
                None => self.stop_keepalives(limit / 3).await,
            },
            // The server is either lost or very slow, so the goodbye stays pending beside the call.
            () = expiry((limit / 2).clamp(STREAM_ONLY_MIN, STREAM_ONLY_MAX)) => {}
        }

        tokio::select! {
            biased;
            Some(()) = confirmations.recv() => Ok(()),
            result = self.call_leave(credential, node) => result,
        }
    }

    /// A slow server cancels a call whose caller has exited, but still reads the stream to its end.
    fn say_goodbye(&self, credential: &Credential) -> mpsc::Receiver<()> {
        let (confirm, confirmations) = mpsc::channel(1);
        if let Some(requests) = self.leave_requests.lock().take() {
            // If the keepalive task has ended, the dropped request closes the confirmations.
            let _ = requests.try_send(LeaveRequest { credential: credential.clone(), confirm });
        }

        confirmations
    }

    /// First waits up to `limit` for the keepalive in flight. One that arrived after the leave would revive the member,
    /// which would then be marked as failed.
    async fn stop_keepalives(&self, limit: Duration) {
        let _no_keepalive = timeout(limit, self.keepalive_lock.write()).await;
        self.keepalive_tasks.stop(limit).await;
    }

    /// Repeats the call while the servers are slow, unreachable or without a leader.
    async fn call_leave(&self, credential: &Credential, node: NodeName) -> Result<(), ApiError> {
        self.contact.set(Choice::Unmonitored);

        loop {
            match self.operate(credential, Operation::Leave(node.clone())).await {
                Err(error) if error.may_retry() => self.back_off().await,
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
