//! What proxies and mesh gateways need for calls across a peering. Field numbers are permanent.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::{CheckServiceNode, Intention};
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{MeshAccess, TrustBundle};

/// The tagged address that other clusters dial.
pub const WAN_TAG: &str = "wan";
/// The tagged address at which a mesh gateway passes local calls on to peers. Only the built-in gateway has one.
pub const EGRESS_TAG: &str = "egress";
/// The key under which an imported proxy's `Config` has its [`MeshAccess`], until the HTTP API moves it to `Connect`.
pub const PEER_META: &str = "PeerMeta";
/// The gateways of one peer that a proxy uses.
pub const GATEWAYS_MAX: usize = 64;

/// A host and a port.
pub type Address = (String, u16);

/// The address of `instance` under `tag`, or else its own.
pub fn address(CheckServiceNode { node, service, .. }: &CheckServiceNode, tag: &str) -> Address {
    let tagged = service.tagged_addresses.get(tag);
    let hosts = [tagged.map(|it| &it.address), Some(&service.address), node.tagged_addresses.get(tag)];
    let host = hosts.into_iter().flatten().find(|host| !host.is_empty()).unwrap_or(&node.address);
    (host.clone(), tagged.map(|it| it.port).filter(|port| *port != 0).unwrap_or(service.port))
}

/// The peers that may connect to one service, by name.
pub type Callers = BTreeMap<String, Caller>;

/// See [`Callers`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Caller {
    /// What its certificates are verified against.
    #[n(0)]
    pub bundle: TrustBundle,
    /// The intentions for its services.
    #[n(1)]
    pub intentions: Vec<Intention>,
}

/// A service of a peer, as an upstream names it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PeerServiceQuery {
    /// The peer.
    #[n(0)]
    pub peer: String,
    /// Its name for the service.
    #[n(1)]
    pub service: String,
    /// Whether calls leave through our own mesh gateways.
    #[n(2)]
    pub is_local_mode: bool,
}

/// How to call a service of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PeerService {
    /// Empty without a peering.
    #[n(0)]
    pub bundle: TrustBundle,
    /// Only with names of the bundle's trust domain.
    #[n(1)]
    pub access: MeshAccess,
    /// The gateways to dial.
    #[n(2)]
    pub gateways: BTreeSet<Address>,
    /// Why there is no gateway, for users.
    #[n(3)]
    pub missing: Option<String>,
}

/// The targets of an upstream's plan that are at peers, by [`target_key`].
pub type PeerTargets = BTreeMap<String, PeerTarget>;

/// Who must respond to a call.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PeerTarget {
    /// Empty without a peering.
    pub bundle: TrustBundle,
    /// SPIFFE IDs.
    pub identities: Vec<String>,
    /// See [`PeerService::missing`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
}

/// What a target at `peer` has for a datacenter. No certificate of ours has it, so a proxy that lacks the
/// [`PeerTargets`] cannot take a local instance for the peer's.
pub fn target_datacenter(peer: &str) -> String {
    format!("{peer}.peer")
}

/// The peer in a [`target_datacenter`].
pub fn target_peer(datacenter: &str) -> Option<&str> {
    datacenter.strip_suffix(".peer")
}

/// A target's key, which is also its name in metrics.
pub fn target_key(service: &str, datacenter: &str) -> String {
    format!("{service}.{datacenter}")
}

/// Where a mesh gateway sends each server name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GatewayRoutes {
    /// What each peer may call.
    #[n(0)]
    pub exports: BTreeMap<String, Exports>,
    /// Our servers, if peers reach them through the gateways.
    #[n(1)]
    pub servers: BTreeSet<Address>,
    /// The gateways of peers, by [`crate::names::ExportedName::suffix`].
    #[n(2)]
    pub egress: BTreeMap<String, BTreeSet<Address>>,
    /// What the other datacenters of our federation may reach, if our servers are behind the gateways.
    #[n(3)]
    pub federation: Option<FederationRoutes>,
}

/// See [`GatewayRoutes`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct FederationRoutes {
    /// The server ports, by [`crate::federation::server_id`].
    #[n(0)]
    pub servers: BTreeMap<u64, BTreeSet<Address>>,
    /// By [`crate::federation::named_target`].
    #[n(1)]
    pub targets: BTreeMap<String, Subset>,
}

/// Selects mesh instances.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct Subset {
    /// Their service.
    #[n(0)]
    pub service: String,
    /// Empty for all.
    #[n(1)]
    pub filter: String,
    /// Whether a warning excludes an instance.
    #[n(2)]
    pub only_passing: bool,
}

/// See [`GatewayRoutes`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Exports {
    /// What the peer's certificates are verified against.
    #[n(0)]
    pub bundle: TrustBundle,
    /// In lower case.
    #[n(1)]
    pub services: BTreeSet<String>,
    /// Those that are exported by name, not only by the wildcard. Released servers send none.
    #[n(2)]
    pub named: Option<BTreeSet<String>>,
}
