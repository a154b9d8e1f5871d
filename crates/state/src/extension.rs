//! The log entries that are newer than the released, exhaustive `Command`. Internal.
//!
//! An earlier release cannot decode one, so the leader proposes a kind only after every server has reported it.

use lictor_peering::{PeeringChange, SetIntentions};
use lictor_types::command::Effect;
use lictor_types::issuer::IssuerChange;
use lictor_types::{Outcome, Timestamp};
use minicbor::{Decode, Encode};

use crate::changes::{Commit, Table};
use crate::store::{Applied, Store};

/// A change of the replicated state. It has no request ID, so applying it twice must be harmless.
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
}

impl ExtendedEnvelope {
    /// Stamps a change with the leader's monotonic time and wall clock.
    pub fn new(change: ExtendedChange, leader_time: Timestamp, wall_time: Timestamp) -> Self {
        Self { leader_time, wall_time, change }
    }
}

impl Store {
    /// Like [`Store::apply`].
    #[doc(hidden)]
    pub fn apply_extended(&mut self, envelope: &ExtendedEnvelope) -> Applied {
        self.leader_time = self.leader_time.max(envelope.leader_time);
        self.index = self.index.next();
        let mut commit = Commit::new(self.index, self.leader_time, envelope.wall_time);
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
        let outcome = Outcome { index: commit.at, effect: effect.unwrap_or_else(Effect::Refused) };
        Applied { outcome, changes: commit.changes }
    }
}
