//! Intentions whose source is a peer's service.
//!
//! They are never among the sources of a `ServiceIntentions`, where a released proxy would take them for local ones.

use std::collections::BTreeMap;

use lictor_types::policy::{ListedSource, SourceList, Verbatim, View};
use lictor_types::{Index, ServiceIntentions, SourceIntention};
use minicbor::{Decode, Encode};
use serde::{Serialize, Serializer};
use serde_json::json;

/// The sources of one destination, by peer.
pub type PeerSources = BTreeMap<String, Vec<SourceIntention>>;

/// A complete `service-intentions` entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PeeredIntentions {
    /// With the local sources, of which there may be none.
    #[n(0)]
    pub entry: ServiceIntentions,
    /// The other sources.
    #[n(1)]
    pub peers: PeerSources,
}

/// Replaces all intentions of a destination.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SetIntentions {
    /// The new entry.
    #[n(0)]
    pub intentions: PeeredIntentions,
    /// The index that the stored entry must have; 0 if there must be none.
    #[n(1)]
    pub cas: Option<Index>,
}

impl From<ServiceIntentions> for PeeredIntentions {
    fn from(entry: ServiceIntentions) -> Self {
        Self { entry, peers: PeerSources::new() }
    }
}

/// Consul's JSON, in which a source has a `Peer`.
impl Serialize for PeeredIntentions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.peers.is_empty() {
            return self.entry.serialize(serializer);
        }

        let local = self.entry.sources.iter().map(|source| ListedSource::encode(source, ""));
        let of_peers = self
            .peers
            .iter()
            .flat_map(|(peer, sources)| sources.iter().map(move |source| ListedSource::encode(source, peer)));

        let mut shown = Verbatim::<SourceList>::from_json(&json!(self.entry)).map_err(serde::ser::Error::custom)?;
        shown.edit(|list| list.sources = local.chain(of_peers).collect());
        shown.serialize(serializer)
    }
}
