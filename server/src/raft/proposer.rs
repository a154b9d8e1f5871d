//! The proposer: batches all queued proposals into one Raft entry.

use std::time::Duration;

use lictor_rpc::batches::{BatchLimits, send_in_batches};
use openraft::Raft;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::log::Extent;
use super::state_machine::Applier;
use super::throttle::Throttle;
use super::types::{Proposals, Types};
use super::{Leader, ProposeError, batch};

/// The maximum number of entries in flight. Proposals that arrive meanwhile queue up and form larger batches.
const ENTRIES_IN_FLIGHT: usize = 3;
/// The size up to which proposals share an entry. A larger one is alone in its own.
const BATCH_BYTES: usize = 1 << 20;
/// How long an entry stays the only one in flight. Servers on one LAN with fast disks commit it within this time.
const BESIDE_AFTER: Duration = Duration::from_millis(2);

/// Backoff for a new leader whose quorum has not responded yet.
const LEASE_POLL: Duration = Duration::from_millis(10);

/// A queued proposal.
pub(super) struct Proposal {
    pub envelope: Vec<u8>,
    /// Once this is cancelled, the envelope must not be appended.
    pub withdrawn: Option<CancellationToken>,
    pub reply: oneshot::Sender<Result<Vec<u8>, ProposeError>>,
}

impl Proposal {
    fn is_withdrawn(&self) -> bool {
        self.withdrawn.as_ref().is_some_and(CancellationToken::is_cancelled)
    }
}

/// Batches proposals until the channel closes.
pub(super) async fn run(
    raft: Raft<Types, Applier>,
    queue: mpsc::Receiver<Proposal>,
    throttle: Throttle,
    entry_bytes: usize,
    deadline: Duration,
) {
    let limits = BatchLimits {
        in_flight: ENTRIES_IN_FLIGHT,
        beside_after: BESIDE_AFTER,
        pieces: usize::MAX,
        bytes: entry_bytes.min(BATCH_BYTES),
    };
    let size = |proposal: &Proposal| batch::OVERHEAD + proposal.envelope.len();

    send_in_batches(queue, limits, size, |mut proposals| {
        let raft = raft.clone();
        let throttle = throttle.clone();

        async move {
            let written = match tokio::time::timeout(deadline, write(&raft, &throttle, &mut proposals)).await {
                Ok(written) => written,
                Err(_) => Err(unknown_outcome("no quorum of servers confirmed the write in time")),
            };
            respond(proposals, written);
        }
    })
    .await;
}

fn unknown_outcome(reason: &str) -> ProposeError {
    ProposeError::Unavailable(reason.to_owned())
}

/// Commits and applies one entry. Rejects the withdrawn proposals, and leaves the others in `proposals`.
async fn write(
    raft: &Raft<Types, Applier>,
    throttle: &Throttle,
    proposals: &mut Vec<Proposal>,
) -> Result<Vec<Vec<u8>>, ProposeError> {
    let bytes: usize = proposals.iter().map(|proposal| batch::OVERHEAD + proposal.envelope.len()).sum();
    throttle.admit(Extent { entries: 1, bytes: bytes as u64 }).await;

    loop {
        // Entries overtake each other while they wait, so this check must directly precede each attempt.
        for proposal in proposals.extract_if(.., |proposal| proposal.is_withdrawn()) {
            // The caller may be gone.
            let _ = proposal.reply.send(Err(ProposeError::NotLeader(None)));
        }
        if proposals.is_empty() {
            return Ok(Vec::new());
        }

        let data = Proposals(batch::join(proposals.iter().map(|proposal| &proposal.envelope[..])));
        let (responder, outcome) = ProgressResponder::complete_only();
        raft.client_write_ff(data, Some(responder)).await.map_err(|error| ProposeError::Fatal(error.to_string()))?;

        // The outcome is unknown: followers may have the entry, and the next leader would apply it.
        let outcome: ClientWriteResult<Types> =
            outcome.await.map_err(|_| unknown_outcome("this server stopped before the write was confirmed"))?;

        match outcome {
            Ok(response) => return Ok(response.data.0),
            // A new leader rejects writes until a quorum has responded. The entry was not appended, so retry.
            Err(ClientWriteError::ForwardToLeader(forward)) if forward.reason == ForwardReason::LeaseExpired => {
                tokio::time::sleep(LEASE_POLL).await;
            }
            Err(ClientWriteError::ForwardToLeader(forward)) => {
                return Err(ProposeError::NotLeader(Leader::of(forward.leader_id, forward.leader_node)));
            }
            Err(ClientWriteError::LogEntryDiscarded(_)) => {
                return Err(unknown_outcome("the leader changed before the write was confirmed"));
            }
            Err(other) => return Err(unknown_outcome(&other.to_string())),
        }
    }
}

/// Gives each proposal of an entry its own outcome, or all of them the same error.
fn respond(proposals: Vec<Proposal>, written: Result<Vec<Vec<u8>>, ProposeError>) {
    let replies = proposals.into_iter().map(|proposal| proposal.reply);

    let error = match written {
        Ok(outcomes) if outcomes.len() == replies.len() => {
            for (reply, outcome) in replies.zip(outcomes) {
                // The caller may be gone.
                let _ = reply.send(Ok(outcome));
            }
            return;
        }
        Ok(_) => ProposeError::Fatal("the state machine did not answer every envelope of an entry".to_owned()),
        Err(error) => error,
    };

    for reply in replies {
        let _ = reply.send(Err(error.clone()));
    }
}
