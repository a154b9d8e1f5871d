//! The address table: what each address of a Kubernetes cluster leads to, for transparent mode.
//!
//! The operator writes it, and sidecars read it. It is stored as KV entries under [`PREFIX`], which servers of every
//! release can apply: one [`Header`], and one [`Row`] per address, in the binary [`crate::encoding`].

use std::net::IpAddr;

use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use crate::{Index, ServiceName};

/// The prefix of the table's keys. A row's key ends in its address.
pub const PREFIX: &str = "lictor/address-table/";
/// The key of the [`Header`]. It is written last, so the table is complete whenever this key exists.
pub const HEADER_KEY: &str = "lictor/address-table/header";
/// The node meta key that marks a pod's catalog node.
pub const POD_UID_META: &str = "pod-uid";

/// The key of the row for `address`.
pub fn row_key(address: IpAddr) -> String {
    format!("{PREFIX}{address}")
}

/// The cluster's address ranges, in CIDR notation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Header {
    /// Every ClusterIP lies in one of these.
    #[n(0)]
    pub service_ranges: Vec<String>,
    /// The nodes' pod ranges. Empty where the network plugin allocates addresses by itself.
    #[n(1)]
    pub pod_ranges: Vec<String>,
}

/// What one address is.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Row {
    /// The ClusterIP of a Service that can select pods of the mesh.
    #[n(0)]
    Service(#[n(0)] Vec<ServicePort>),
    /// The ClusterIP of a Service that selects no pods and is named like this mesh service.
    #[n(1)]
    NamedService(#[n(0)] ServiceName),
    /// The ClusterIP of a Service that is left to kube-proxy.
    #[n(2)]
    PlainService,
    /// A pod of the mesh.
    #[n(3)]
    Pod(#[n(0)] MeshPod),
    /// A Service's pod that is not in the mesh.
    #[n(4)]
    PlainPod,
}

/// One TCP port of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ServicePort {
    /// The port on the ClusterIP.
    #[n(0)]
    pub port: u16,
    /// The port's endpoints.
    #[n(1)]
    pub groups: Vec<EndpointGroup>,
    /// Whether endpoints count as ready although their pods are not (`publishNotReadyAddresses`).
    #[n(2)]
    pub ignores_health: bool,
}

/// Endpoints that differ only in address and readiness.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct EndpointGroup {
    /// The application's port.
    #[n(0)]
    pub target_port: u16,
    /// The mesh service that receives the calls; `None` outside the mesh.
    #[n(1)]
    pub service: Option<PodService>,
    /// The endpoints that take new connections.
    #[n(2)]
    pub ready: Vec<IpAddr>,
    /// The others.
    #[n(3)]
    pub unready: Vec<IpAddr>,
}

/// A pod with a sidecar.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct MeshPod {
    /// The pod's primary address, at which it is registered.
    #[n(0)]
    pub address: IpAddr,
    /// The pod's services.
    #[n(1)]
    pub services: Vec<PodService>,
    /// The target ports of the Services that select it, other than its services' main ports.
    #[n(2)]
    pub extra_ports: Vec<ExtraPort>,
}

/// A mesh service of a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct PodService {
    /// The service's name.
    #[n(0)]
    pub name: ServiceName,
    /// The application's main port; 0 for a pure client.
    #[n(1)]
    pub port: u16,
    /// The sidecar's mTLS port.
    #[n(2)]
    pub inbound_port: u16,
}

/// A further port of a pod's service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct ExtraPort {
    /// The application's port.
    #[n(0)]
    pub port: u16,
    /// The service whose identity and intentions apply.
    #[n(1)]
    pub service: ServiceName,
}

impl MeshPod {
    /// The service that takes calls for `port`, if that is a mesh port.
    pub fn service_at(&self, port: u16) -> Option<&PodService> {
        self.services.iter().find(|service| service.port == port).or_else(|| {
            let extra = self.extra_ports.iter().find(|extra| extra.port == port)?;
            self.services.iter().find(|service| service.name == extra.service)
        })
    }
}

/// How far a reader has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Cursor {
    /// The create index of the header, which identifies one publication of the table.
    #[n(0)]
    pub epoch: Index,
    /// The reader has every row that was last changed at or before this index.
    #[n(1)]
    pub after: Index,
    /// The reader has no row that was deleted at or before this index.
    #[n(2)]
    pub as_of: Index,
}

/// The changes after a [`Cursor`], oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Page {
    /// Whether this is the first page of a complete table, which replaces the reader's.
    #[n(0)]
    pub is_reset: bool,
    /// The encoded [`Header`], if it has changed.
    #[n(1)]
    pub header: Option<ByteVec>,
    /// Each address with its encoded [`Row`], or `None` if it was deleted.
    #[n(2)]
    pub rows: Vec<(IpAddr, Option<ByteVec>)>,
    /// The cursor of the next request.
    #[n(3)]
    pub next: Cursor,
    /// Whether further changes are waiting.
    #[n(4)]
    pub has_more: bool,
}
