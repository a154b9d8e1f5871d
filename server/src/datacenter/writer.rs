//! Puts authorized commands into the Raft log, and returns their outcomes. Nothing else proposes to Raft.

use std::sync::Arc;

use lictor_rpc::request_ids::RequestIds;
use lictor_runtime::{Clock, Rng};
use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::{ExtendedChange, ExtendedEnvelope};
use lictor_types::command::Effect;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Command, Envelope, Outcome, RequestId, Timestamp, encoding};
use tokio::time::Instant;

use crate::epoch::{Epoch, Epochs};
use crate::features::{Features, RELEASED_WRITE_BYTES};
use crate::history::History;
use crate::metrics::ServerMetrics;
use crate::monotonic_time::MonotonicTime;
use crate::raft::{Consensus, ProposeError};
use crate::shared::Shared;

/// Stamps each command with its time and its author, and proposes it.
pub(crate) struct RaftWriter {
    pub(crate) epochs: Epochs,
    request_ids: RequestIds,
    time: Arc<MonotonicTime>,
    history: Arc<History>,
    features: Arc<Features>,
    consensus: Consensus,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    server_metrics: Arc<ServerMetrics>,
}

impl RaftWriter {
    pub(crate) fn new(
        shared: &Shared,
        history: &Arc<History>,
        features: &Arc<Features>,
        time: Arc<MonotonicTime>,
    ) -> Self {
        Self {
            epochs: Epochs::default(),
            request_ids: RequestIds::default(),
            time,
            history: Arc::clone(history),
            features: Arc::clone(features),
            consensus: shared.consensus.clone(),
            clock: Arc::clone(&shared.clock),
            rng: Arc::clone(&shared.rng),
            server_metrics: Arc::clone(&shared.server_metrics),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from(self.clock.now())
    }

    pub(crate) fn new_request_id(&self) -> RequestId {
        self.request_ids.next(&*self.rng)
    }

    /// Returns once a quorum has stored the command and this server has applied it.
    pub(super) async fn propose(
        &self,
        request_id: RequestId,
        command: Authorized<Command>,
    ) -> Result<Outcome, ApiError> {
        self.propose_at(request_id, command, self.leader_time()).await
    }

    /// Proposes with the given timestamp, which is the leader's time except under fault injection.
    pub(crate) async fn propose_at(
        &self,
        request_id: RequestId,
        command: Authorized<Command>,
        leader_time: Timestamp,
    ) -> Result<Outcome, ApiError> {
        let begin = Instant::now();
        let latency_sample = self.server_metrics.sample_of(command.get());

        let epoch = self.epoch_for(command.task());
        let author = self.history.author_of(&command);
        let envelope = self.envelope(request_id, command.into_inner(), leader_time);
        let encoded = match author {
            Some(author) => author.stamp(&envelope),
            None => encoding::encode(&envelope),
        };
        check_decodable(&envelope.command, &encoded)?;
        if encoded.len() > RELEASED_WRITE_BYTES {
            // Boxed, because this rare path would otherwise enlarge every write's future.
            Box::pin(self.features.admit_large_write(encoded.len())).await?;
        }

        let outcome = self.commit(epoch, encoded).await?;
        self.server_metrics.committed(latency_sample, begin.elapsed());

        decode_outcome(&outcome)
    }

    /// Applies a change that every server supports, and returns whether it took effect.
    pub(crate) async fn propose_extended(
        &self,
        request_id: Option<RequestId>,
        change: Authorized<ExtendedChange>,
    ) -> Result<bool, ApiError> {
        let begin = Instant::now();

        let leader_time = self.leader_time();
        let epoch = self.epoch_for(change.task());
        let author = self.history.author_of(&change);
        let mut envelope = ExtendedEnvelope::new(change.into_inner(), leader_time, self.now());
        envelope.request_id = request_id;
        let encoded = match author {
            Some(author) => author.stamp(&envelope),
            None => encoding::encode(&envelope),
        };

        let outcome = self.commit(epoch, encoded).await?;
        self.server_metrics.committed(None, begin.elapsed());

        match decode_outcome(&outcome)?.effect {
            Effect::Refused(error) => Err(error),
            effect => Ok(effect == Effect::Applied),
        }
    }

    /// The epoch to which a write of `task` belongs, if a restore would make that write outdated.
    fn epoch_for(&self, task: Option<LeaderTask>) -> Option<Epoch> {
        match task? {
            // A restore runs between two epochs, and it preserves the removed servers.
            LeaderTask::Restore | LeaderTask::Membership => None,
            _ => Some(self.epochs.of_caller()),
        }
    }

    async fn commit(&self, epoch: Option<Epoch>, encoded: Vec<u8>) -> Result<Vec<u8>, ApiError> {
        match self.consensus.propose_unless(epoch.clone(), encoded).await {
            Err(ProposeError::NotLeader(_)) if epoch.is_some_and(|epoch| epoch.is_cancelled()) => {
                Err(ApiError::new(ErrorKind::Unavailable, "a snapshot is being restored; try again"))
            }
            outcome => outcome.map_err(refuse_proposal),
        }
    }

    /// Applies a comparison of the servers' states, at which they all begin to use `feature`. Released servers skip
    /// its name, so they can still replay the log.
    pub(crate) async fn compare_and_begin(&self, feature: &str) -> Result<Outcome, ApiError> {
        let envelope = self.envelope(self.new_request_id(), Command::StateCompare, self.leader_time());
        let outcome = self.consensus.propose(encoding::encode_with(&envelope, Some(&feature))).await;

        decode_outcome(&outcome.map_err(refuse_proposal)?)
    }

    fn envelope(&self, request_id: RequestId, command: Command, leader_time: Timestamp) -> Envelope {
        let clock_offset = self.now().0 as i64 - leader_time.0 as i64;
        Envelope { request_id, leader_time, command, ahead: (clock_offset != 0).then_some(clock_offset) }
    }

    /// Applies a leader task's command. Fails if this server is not the leader.
    pub(crate) async fn write_as(&self, task: LeaderTask, command: Command) -> Result<Outcome, ApiError> {
        self.propose(self.new_request_id(), Authorized::system(task, command)).await
    }

    /// Like `write_as`, but also fails if the state store rejects the command.
    pub(crate) async fn carry_out(&self, task: LeaderTask, command: Command) -> Result<(), ApiError> {
        match self.write_as(task, command).await?.effect {
            Effect::Refused(error) => Err(error),
            Effect::Applied | Effect::NotApplied | Effect::Transaction(_) | Effect::Unassigned(_) => Ok(()),
        }
    }

    pub(super) fn leader_time(&self) -> Timestamp {
        self.time.now(self.now(), self.consensus.term())
    }
}

/// A committed entry that cannot be decoded stops every server, at each restart too.
fn check_decodable(command: &Command, encoded: &[u8]) -> Result<(), ApiError> {
    // A KV write is plain bytes.
    if matches!(command, Command::Kv(_)) {
        return Ok(());
    }

    match encoding::decode::<Envelope>(encoded) {
        Ok(_) => Ok(()),
        Err(error) => Err(ApiError::bad_request(format!(
            "the write could not be read back from the Raft log ({error}): nest its JSON less deeply"
        ))),
    }
}

fn decode_outcome(bytes: &[u8]) -> Result<Outcome, ApiError> {
    encoding::decode(bytes).map_err(|error| ApiError::failed(error.to_string()))
}

/// Maps a failed proposal to the error that the client sees.
pub(super) fn refuse_proposal(error: ProposeError) -> ApiError {
    let kind = match &error {
        ProposeError::NotLeader(_) => return ApiError::no_leader(),
        ProposeError::Overloaded { .. } => ErrorKind::Unavailable,
        ProposeError::Unavailable(_) => ErrorKind::Uncertain,
        ProposeError::TooLarge { .. } => ErrorKind::TooLarge,
        ProposeError::NoSpace | ProposeError::Fatal(_) => ErrorKind::Failed,
    };
    ApiError::new(kind, error.to_string())
}

#[cfg(test)]
mod tests {
    use lictor_state::Store;
    use lictor_types::Registration;
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn write_that_could_not_be_decoded_never_reaches_the_log() {
        let server = crate::testing::server().await;
        for (depth, status) in [(127, None), (128, Some(400))] {
            let proxy =
                json!({"DestinationServiceName": "web", "Config": (0..depth).fold(json!(1), |it, _| json!({"a": it}))});
            let service = json!({"Service": "proxy", "Kind": "connect-proxy", "Port": 80, "Proxy": proxy});
            let registration: Registration =
                serde_json::from_value(json!({"Node": "n", "Address": "10.0.0.9", "Service": service})).unwrap();
            let written = server
                .datacenter
                .writer
                .carry_out(LeaderTask::Reconcile, Command::Register(Box::new(registration)))
                .await;
            assert_eq!(written.err().map(|error| error.status()), status, "{depth} levels");
        }
        assert_eq!(Store::restore(&server.state().snapshot()).unwrap().hash(), server.state().hash());
    }
}
