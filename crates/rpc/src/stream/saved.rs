//! The topics' values that a sidecar saves, so that its next process can serve without a server.

use std::sync::Arc;

use lictor_types::Index;
use lictor_types::encoding::{self, DecodeError};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use super::patch::Patch;
use super::subscriptions::Subscriptions;
use super::{Records, Subscription};

/// Holds the last value of each topic that has a subscriber. A topic is given in its encoding.
pub trait TopicStore: Send + Sync {
    /// Replaces the value. No subscriber sees it before this returns.
    fn save(&self, topic: &[u8], saved: &[u8]);
    /// Deletes the value.
    fn forget(&self, topic: &[u8]);
    /// What [`Self::save`] was last given for each topic.
    fn load(&self) -> Vec<Vec<u8>>;
}

/// Stays subscribed to the topics of the previous process until it is dropped.
#[non_exhaustive]
pub struct RestoredTopics {
    pub(super) subscriptions: Arc<Subscriptions>,
    pub(super) _held: Vec<Subscription>,
}

impl RestoredTopics {
    /// Whether a server has responded about all of them.
    pub fn are_current(&self) -> bool {
        !self.subscriptions.has_restored_value()
    }
}

/// A stored format. Field numbers are permanent.
#[derive(Encode, Decode)]
#[cbor(map)]
pub(super) struct SavedTopic {
    #[n(0)]
    pub(super) topic: ByteVec,
    /// No server may replace the value by one from an older state.
    #[n(1)]
    pub(super) index: Index,
    #[n(2)]
    snapshot: Patch,
}

impl SavedTopic {
    pub(super) fn encode(topic: &[u8], index: Index, records: &Records) -> Vec<u8> {
        encoding::encode(&Self { topic: topic.to_vec().into(), index, snapshot: Patch::snapshot(records) })
    }

    pub(super) fn records(&self) -> Result<Records, DecodeError> {
        let mut records = Records::new();
        self.snapshot.apply(&mut records)?;
        Ok(records)
    }
}
