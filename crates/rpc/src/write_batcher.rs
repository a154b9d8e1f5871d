//! Batches forwarded writes, from a client agent to a server and from a follower to the leader.
//!
//! An RPC costs more than applying one write, so writes that queue while calls are in flight share the next call.
//!
//! Invariants
//! - Each write keeps its own credential and request id, and is authorized and applied individually.
//! - A write whose caller has timed out is not sent. It may have been applied through another server, and an agent that
//!   was suspended for minutes would apply it again after its id is forgotten.
//! - Every queue is bounded and every wait has a timeout.

use std::time::Duration;

use lictor_types::error::ErrorKind;
use lictor_types::rpc::{RELAYED_MAX, RelayedWrite, RequestBody, Response};
use lictor_types::{ApiError, Outcome};
use minicbor::bytes::ByteVec;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::batches::{BatchLimits, send_in_batches};

/// Concurrency and size of batches. A batch stays well below the RPC message limit.
const LIMITS: BatchLimits =
    BatchLimits { in_flight: 4, beside_after: Duration::from_millis(2), pieces: RELAYED_MAX, bytes: 1 << 20 };
/// Capacity of the write queue.
pub const PLACES: usize = 8_192;
/// The error for a write whose deadline has passed.
const TOO_LATE: &str = "timed out waiting for the servers";

/// The sending side of the write queue.
pub struct WriteBatcher(mpsc::Sender<Waiting>);

/// The receiving side, consumed by [`run`].
pub type WriteQueue = mpsc::Receiver<Waiting>;

/// A queued write.
pub struct Waiting {
    write: ByteVec,
    deadline: Instant,
    reply: oneshot::Sender<Result<Outcome, ApiError>>,
}

impl WriteBatcher {
    /// Creates a batcher and the queue to pass to [`run`].
    pub fn new() -> (Self, WriteQueue) {
        let (sender, queue) = mpsc::channel(PLACES);
        (Self(sender), queue)
    }

    /// Queues `write` if fewer than `limit` of the [`PLACES`] slots are in use, and waits for its outcome until
    /// `deadline`.
    ///
    /// # Errors
    /// The write was rejected, the queue is full, or the outcome is unknown at the deadline.
    pub async fn write(&self, write: &RelayedWrite, limit: usize, deadline: Instant) -> Result<Outcome, ApiError> {
        let full = || {
            let message = format!("write queue is full ({limit} writes waiting to be forwarded); try again");
            ApiError::new(ErrorKind::Unavailable, message)
        };
        if PLACES - self.0.capacity() >= limit {
            return Err(full());
        }

        let (reply, receiver) = oneshot::channel();
        let write = ByteVec::from(crate::origin::encode(write));
        match self.0.try_send(Waiting { write, deadline, reply }) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => return Err(full()),
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(ApiError::no_leader()),
        }

        // From here on the write may have been sent, so no error can say that it was not applied.
        match timeout_at(deadline, receiver).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(uncertain("this agent is stopping")),
            Err(_) => Err(uncertain(TOO_LATE)),
        }
    }
}

/// Forwards batches with `call`, which receives the batch's latest deadline. Returns when the batcher is dropped.
pub async fn run<F>(queue: WriteQueue, call: impl Fn(RequestBody, Instant) -> F)
where
    F: Future<Output = Result<Response, ApiError>>,
{
    let size = |waiting: &Waiting| waiting.write.len();

    send_in_batches(queue, LIMITS, size, |batch| {
        let now = Instant::now();
        let mut writes = Vec::with_capacity(batch.len());
        let mut replies = Vec::with_capacity(batch.len());
        let mut latest_deadline = None;
        for waiting in batch {
            if waiting.deadline <= now {
                // The caller may be gone.
                let _ = waiting.reply.send(Err(uncertain(TOO_LATE)));
                continue;
            }
            latest_deadline = latest_deadline.max(Some(waiting.deadline));
            writes.push(waiting.write);
            replies.push(waiting.reply);
        }

        // Without a deadline, every write of the batch has expired.
        let response = latest_deadline.map(|deadline| call(RequestBody::Relay(writes), deadline));
        async move {
            if let Some(response) = response {
                complete(replies, response.await);
            }
        }
    })
    .await;
}

/// Gives each caller its own outcome, or all of them the batch's error.
fn complete(replies: Vec<oneshot::Sender<Result<Outcome, ApiError>>>, result: Result<Response, ApiError>) {
    let error = match result {
        Ok(Response::Relayed(outcomes)) if outcomes.len() == replies.len() => {
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                // The caller may be gone.
                let _ = reply.send(outcome);
            }
            return;
        }
        Ok(other) => other.unexpected(),
        Err(error) => error,
    };

    for reply in replies {
        let _ = reply.send(Err(error.clone()));
    }
}

fn uncertain(message: &str) -> ApiError {
    ApiError::new(ErrorKind::Uncertain, message)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_types::command::Effect;
    use lictor_types::rpc::WriteRequest;
    use lictor_types::{Command, Credential, Index, encoding};
    use parking_lot::Mutex;

    use super::*;

    fn write(number: u8) -> RelayedWrite {
        let write = WriteRequest { request_id: [number; 16], command: Command::StateCompare };
        RelayedWrite { credential: Credential::anonymous(), write }
    }

    #[tokio::test(start_paused = true)]
    async fn timed_out_write_is_not_forwarded() {
        let (relay, queue) = WriteBatcher::new();
        let limit = Duration::from_secs(7);
        // The queue is not running yet, as if the agent were suspended.
        let given_up = relay.write(&write(1), PLACES, Instant::now() + limit).await.unwrap_err();
        assert_eq!(given_up.kind, ErrorKind::Uncertain);
        let passed_on = Mutex::new(Vec::new());
        let call = |body: RequestBody, _: Instant| {
            let RequestBody::Relay(writes) = body else { panic!("expected a batch of writes") };
            let outcomes = writes.iter().map(|_| Ok(Outcome { index: Index(5), effect: Effect::Applied })).collect();
            passed_on.lock().extend(writes.iter().map(|it| encoding::decode::<RelayedWrite>(it).unwrap()));
            async { Ok::<_, ApiError>(Response::Relayed(outcomes)) }
        };
        let next = async move { relay.write(&write(2), PLACES, Instant::now() + limit).await };
        let (written, ()) = tokio::join!(next, run(queue, call));
        assert_eq!(written.unwrap().index, Index(5));
        assert_eq!(*passed_on.lock(), [write(2)]);
    }
}
