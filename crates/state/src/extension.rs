//! The log entries that are newer than the released, exhaustive `Command`. Internal.
//!
//! An earlier release cannot decode one, so the leader proposes a kind only after every server has reported it.

use std::sync::Arc;

use lictor_peering::{PeeringChange, SetIntentions};
use lictor_types::command::Effect;
use lictor_types::issuer::IssuerChange;
use lictor_types::{Outcome, RequestId, Timestamp};
use minicbor::{Decode, Encode};

use crate::changes::{Commit, Table};
use crate::store::{Applied, Store};

/// How many outcomes are retained for retries, which end within seconds.
const REPLIES_MAX: usize = 4096;

/// A change of the replicated state. Without a request ID, it may be applied twice.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[doc(hidden)]
#[non_exhaustive]
pub enum ExtendedChange {
    /// Of a peering or its imports.
    #[n(0)]
    Peering(#[n(0)] PeeringChange),
    /// Of the intentions of a destination, with sources of peers.
    #[n(1)]
    Intentions(#[n(0)] Box<SetIntentions>),
    /// Of the mesh CA's outside issuer.
    #[n(2)]
    Issuer(#[n(0)] Box<IssuerChange>),
    /// See [`Store::written_ca_config`].
    #[n(3)]
    WrittenCaConfig(#[n(0)] Option<String>),
}

/// A change as stored in a log entry. Its numbers differ from those of `Envelope`, so neither decodes as the other.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[doc(hidden)]
#[non_exhaustive]
pub struct ExtendedEnvelope {
    #[n(10)]
    leader_time: Timestamp,
    /// The leader's wall clock.
    #[n(11)]
    pub wall_time: Timestamp,
    #[n(12)]
    pub(crate) change: ExtendedChange,
    /// That of a user's write. A server of 0.5.0 ignores it, so the leader sets it only once all are newer.
    #[n(13)]
    pub request_id: Option<RequestId>,
}

impl ExtendedEnvelope {
    /// Stamps a change with the leader's monotonic time and wall clock.
    pub fn new(change: ExtendedChange, leader_time: Timestamp, wall_time: Timestamp) -> Self {
        Self { leader_time, wall_time, change, request_id: None }
    }
}

impl Store {
    /// Like [`Store::apply`].
    #[doc(hidden)]
    pub fn apply_extended(&mut self, envelope: &ExtendedEnvelope) -> Applied {
        self.leader_time = self.leader_time.max(envelope.leader_time);
        self.index = self.index.next();
        let mut commit = Commit::new(self.index, self.leader_time, envelope.wall_time);

        // A retry still takes an index, as it does for a released server that replays this log.
        if let Some(is_applied) = envelope.request_id.and_then(|request_id| self.extended_reply(&request_id)) {
            let effect = if is_applied { Effect::Applied } else { Effect::NotApplied };
            return Applied { outcome: Outcome { index: commit.at, effect }, changes: commit.changes };
        }

        let effect = match &envelope.change {
            ExtendedChange::Peering(change) => self.peerings.apply(&mut commit, &mut self.indexes, change),
            ExtendedChange::Issuer(change) => self.cluster.change_issuer(&mut commit, &mut self.indexes, change),
            ExtendedChange::WrittenCaConfig(config) => {
                self.cluster.written_ca_config = config.as_deref().map(Into::into);
                Ok(Effect::Applied)
            }
            ExtendedChange::Intentions(set) => {
                // For `has_peered`.
                self.indexes.tables.entry(Table::Peerings).or_insert(commit.at);
                self.intentions.set_peered(&mut commit, &mut self.indexes, &self.config_entries, set)
            }
        };
        let effect = effect.unwrap_or_else(Effect::Refused);

        // Of the conditions that can fail, only that of intentions is the user's. The leader retries the others.
        let is_final = effect == Effect::Applied
            || (effect == Effect::NotApplied && matches!(envelope.change, ExtendedChange::Intentions(_)));
        if is_final && let Some(request_id) = envelope.request_id {
            self.record_extended_reply(request_id, effect == Effect::Applied);
        }

        Applied { outcome: Outcome { index: commit.at, effect }, changes: commit.changes }
    }

    /// Whether the extended write `request_id` took effect. `None` if it has not been applied.
    #[doc(hidden)]
    pub fn extended_reply(&self, request_id: &RequestId) -> Option<bool> {
        self.extended_replies.iter().find(|(other, _)| other == request_id).map(|(_, is_applied)| *is_applied)
    }

    /// Whether every server has once supported the request IDs of extended writes.
    #[doc(hidden)]
    pub fn has_extended_replies(&self) -> bool {
        !self.extended_replies.is_empty()
    }

    pub(crate) fn record_extended_reply(&mut self, request_id: RequestId, is_applied: bool) {
        let replies = Arc::make_mut(&mut self.extended_replies);
        if replies.len() >= REPLIES_MAX {
            replies.pop_front();
        }
        replies.push_back((request_id, is_applied));
    }
}
