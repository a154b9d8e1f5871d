//! What the state store holds about a peer. Stored on disk: append fields and variants, never reuse a number.

use std::collections::BTreeMap;

use lictor_types::{CheckServiceNode, Index, Timestamp, encoding};
use minicbor::bytes::ByteArray;
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The HMAC of a secret under the seal key.
pub type SecretHash = ByteArray<32>;

/// One side of a peering.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Peering {
    /// A UUID. A peering that is created again under its name has another.
    #[n(0)]
    pub id: String,
    /// Our name for the peer.
    #[n(1)]
    pub name: String,
    /// User-defined metadata.
    #[n(2)]
    pub meta: BTreeMap<String, String>,
    /// Its state.
    #[n(3)]
    pub state: PeeringState,
    /// Set if this side dials.
    #[n(4)]
    pub dialing: Option<Dialing>,
    /// Set if this side accepts.
    #[n(5)]
    pub secrets: AcceptedSecrets,
    /// The peer's name for its datacenter.
    #[n(6)]
    pub remote_datacenter: String,
    /// The peer's roots, once it has sent them.
    #[n(7)]
    pub bundle: Option<TrustBundle>,
    /// Whether the next bundle may have another trust domain, because the peer has used a new token.
    #[n(8)]
    pub may_change_trust_domain: bool,
    /// When a user deleted it.
    #[n(9)]
    pub deleted_at: Option<Timestamp>,
    /// The index of its creation.
    #[n(10)]
    pub create_index: Index,
    /// The index of its last change.
    #[n(11)]
    pub modify_index: Index,
}

/// The state of a peering, as Consul names it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum PeeringState {
    /// A token exists, and the peer has not connected.
    #[n(0)]
    #[default]
    Pending,
    /// The token was accepted, and the stream is not open yet.
    #[n(1)]
    Establishing,
    /// The stream is open.
    #[n(2)]
    Active,
    /// The stream has failed. The imports stay in use.
    #[n(3)]
    Failing,
    /// A user has deleted it, and the peer is being notified.
    #[n(4)]
    Deleting,
    /// The peer has deleted its side.
    #[n(5)]
    Terminated,
}

impl PeeringState {
    /// Whether the peering has no stream, imports or bundle any more.
    pub fn is_closed(self) -> bool {
        matches!(self, Self::Deleting | Self::Terminated)
    }
}

/// How to reach the side that accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Dialing {
    /// The peer's ID of the peering.
    #[n(0)]
    pub peer_id: String,
    /// The name in its servers' certificates.
    #[n(1)]
    pub server_name: String,
    /// The roots of those certificates, and their public key if the peer has announced one, as PEM. A field of its own
    /// would give released servers another state hash.
    #[n(2)]
    pub roots: Vec<String>,
    /// Its servers or mesh gateways.
    #[n(3)]
    pub addresses: Vec<String>,
    /// Whether a user chose the addresses, so that the peer does not update them.
    #[n(4)]
    pub has_manual_addresses: bool,
    /// The sealed secret that opens the stream.
    #[cbor(n(5), with = "minicbor::bytes")]
    pub sealed_secret: Vec<u8>,
    /// The token's secret, by which a repeated request is recognized.
    #[n(6)]
    pub spent: Option<SecretHash>,
}

impl Dialing {
    /// Whether an entry of [`Self::roots`] is the servers' key.
    pub fn is_server_key(pem: &str) -> bool {
        pem.starts_with("-----BEGIN PUBLIC KEY-----")
    }
}

/// The secrets that a dialer may present.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AcceptedSecrets {
    /// That of the newest token, until it is exchanged.
    #[n(0)]
    pub establishment: Option<SecretHash>,
    /// What it was exchanged for. It replaces `active` at its first use.
    #[n(1)]
    pub pending: Option<SecretHash>,
    /// That of the last stream.
    #[n(2)]
    pub active: Option<SecretHash>,
}

/// The roots of a peer's mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
pub struct TrustBundle {
    /// The peer's trust domain.
    #[n(0)]
    pub trust_domain: String,
    /// Each as PEM.
    #[n(1)]
    pub roots: Vec<String>,
    /// In a proxy's copy, the TLS 1.2 suites that our `mesh` entry allows. `None` for all.
    #[n(2)]
    pub tls12_suites: Option<Vec<String>>,
}

/// An instance that crosses a peering.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Instance {
    /// Its node, its service and its checks.
    #[n(0)]
    pub entry: CheckServiceNode,
    /// Set for a mesh gateway that stands for a mesh service.
    #[n(1)]
    pub mesh: Option<MeshAccess>,
}

/// Identifies an instance within its service: its node in lower case, and its ID.
pub type InstanceKey = (String, String);

impl Instance {
    /// Its key.
    pub fn key(&self) -> InstanceKey {
        (self.entry.node.name.key(), self.entry.service.id_text().to_owned())
    }

    /// Estimates its memory. Each map and each string has an overhead that its encoding does not show.
    pub fn weight(&self) -> usize {
        const OF_STRUCTS: usize = 1536;
        const OF_MAP: usize = 544;
        const OF_ELEMENT: usize = 96;
        let CheckServiceNode { node, service, .. } = &self.entry;
        let maps = [node.meta.len(), node.tagged_addresses.len(), service.meta.len(), service.tagged_addresses.len()];
        let of_maps = maps.iter().filter(|size| **size > 0).map(|size| OF_MAP.max(size * OF_ELEMENT));
        let elements = service.tags.len() + self.mesh.as_ref().map_or(0, |mesh| mesh.identities.len());
        OF_STRUCTS + of_maps.sum::<usize>() + elements * OF_ELEMENT + encoding::encode(self).len()
    }
}

/// How to call an exported mesh service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct MeshAccess {
    /// The TLS server name.
    #[n(0)]
    pub sni: String,
    /// The SPIFFE IDs that may respond.
    #[n(1)]
    pub identities: Vec<String>,
    /// `tcp`, `http`, `http2` or `grpc`.
    #[n(2)]
    pub protocol: String,
}

/// A change of one peering. It is not applied if the peering has another ID.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PeeringChange {
    /// The peering's name.
    #[n(0)]
    pub name: String,
    /// The peering's ID.
    #[n(1)]
    pub id: String,
    /// What changes.
    #[n(2)]
    pub edit: Edit,
}

/// See [`PeeringChange`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Edit {
    /// Stores the peering if its `modify_index` is still the stored one, or 0 for a new one.
    #[n(0)]
    Set(#[n(0)] Box<Peering>),
    /// Removes the peering with its imports.
    #[n(1)]
    Remove,
    /// Changes some instances of one import.
    #[n(2)]
    Import {
        /// In lower case.
        #[n(0)]
        service: String,
        /// New and changed instances.
        #[n(1)]
        stored: Vec<Instance>,
        /// Instances that are gone.
        #[n(2)]
        removed: Vec<InstanceKey>,
    },
    /// Removes these imports.
    #[n(3)]
    Prune(#[n(0)] Vec<String>),
}

/// How much a peer has imported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Imports. A mesh service has two.
    pub imports: usize,
    /// Instances.
    pub instances: usize,
    /// The sum of their weights.
    pub bytes: usize,
}
