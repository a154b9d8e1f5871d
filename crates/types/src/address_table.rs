//! The address table: what each address of a Kubernetes cluster leads to, for transparent mode.
//!
//! The operator writes it, and sidecars read it. It is stored as KV entries under [`PREFIX`], which servers of every
//! release can apply: one [`Header`], and one [`Row`] per address, in the binary [`crate::encoding`]. A row
//! may end with [`RowOptions`], which readers that do not know them skip.

mod entry;

use std::collections::BTreeMap;
use std::net::IpAddr;

use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use crate::encoding::{decode, encode};
use crate::intention_ports::DeclaredPorts;
use crate::route_table::Scope;
use crate::{Index, ServiceName};

pub use entry::AddressEntry;

/// The prefix of the table's keys. A row's key ends in its address.
pub const PREFIX: &str = "lictor/address-table/";
/// The key of the [`Header`]. It is written last, so the table is complete whenever this key exists.
pub const HEADER_KEY: &str = "lictor/address-table/header";
/// The node meta key that marks a pod's catalog node.
pub const POD_UID_META: &str = "pod-uid";
/// The node meta key that marks a gateway's node, with its kind. To callers, its pod is outside the mesh.
pub const GATEWAY_META: &str = "lictor-gateway";
/// The meta key, with the value `true`, by which a sidecar says that it accepts mTLS for every port of its pod.
pub const ANY_PORT_META: &str = "lictor-any-port";
/// The most rows that each sidecar loads completely. From a larger table it subscribes to the addresses that it calls.
pub const COMPLETE_ROWS_MAX: usize = 2000;
/// The prefix of the keys that list the ClusterIPs which a service's sidecars prefetch. Readers of rows skip them.
pub const PREFETCH_PREFIX: &str = "lictor/address-table/prefetch/";
/// The most ClusterIPs under one such key.
pub const PREFETCH_MAX: usize = 64;

/// The key in the `Config` of `proxy-defaults` that lets `connect` succeed for a Service without ready endpoints.
#[doc(hidden)]
pub const ALWAYS_ACCEPT_CONNECTIONS: &str = "always_accept_connections";

/// The key whose value is the encoded list of addresses that the sidecars of `service` prefetch.
pub fn prefetch_key(service: &str) -> String {
    format!("{PREFETCH_PREFIX}{}", service.to_ascii_lowercase())
}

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

/// A [`Header`] with further fields, which older readers skip.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct ExtendedHeader {
    /// As [`Header::service_ranges`].
    #[n(0)]
    pub service_ranges: Vec<String>,
    /// As [`Header::pod_ranges`].
    #[n(1)]
    pub pod_ranges: Vec<String>,
    /// Present if sidecars are to read the table on demand: ranges that cover each ClusterIP and each pod of the mesh
    /// which the other ranges do not.
    #[n(2)]
    pub on_demand_ranges: Option<Vec<String>>,
    /// The namespaces that have egress policies in the route table, and `_admin` if an admin namespace has one.
    #[doc(hidden)]
    #[n(3)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    pub egress_scopes: Vec<String>,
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

/// Further facts about a [`Row`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct RowOptions {
    /// For a Service with `sessionAffinity: ClientIP`, its timeout.
    #[n(0)]
    pub affinity_seconds: Option<u32>,
    /// For a Service with `internalTrafficPolicy: Local`, the endpoints on each Kubernetes node.
    #[n(1)]
    pub endpoints_by_node: Option<BTreeMap<String, Vec<IpAddr>>>,
    /// For a transparent pod, the service that takes calls for its unlisted ports, if the sidecar accepts every port.
    #[n(2)]
    pub default_service: Option<PodService>,
    /// For a transparent pod, the ports that stay open to plain connections.
    #[n(3)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    pub unredirected_ports: Vec<u16>,
    /// For a pod outside the mesh, whether it shares a Service with pods of the mesh.
    #[n(4)]
    #[cbor(default, skip_if = "is_false")]
    pub is_behind_mesh_service: bool,
    /// For a Service, whether it selects all instances of the one mesh service that its ports lead to. The catalog
    /// then decides which of them get calls, so that they are reached while the table is out of date.
    #[n(5)]
    #[cbor(default, skip_if = "is_false")]
    pub selects_all: bool,
    /// For a Service, the endpoints that it lists without a mesh service although a pod of the mesh has their address.
    #[n(6)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    pub mesh_endpoints: Vec<IpAddr>,
    /// For a Service of any kind that has routes, their scope in the route table.
    #[n(7)]
    pub route_scope: Option<Scope>,
    /// For a Service, the port that also takes the calls to ports that it lacks.
    #[doc(hidden)]
    #[n(8)]
    pub fallback_port: Option<u16>,
    /// For a Service with topology hints, the ready endpoints that callers in each zone prefer.
    #[doc(hidden)]
    #[n(9)]
    pub zone_hints: Option<BTreeMap<String, Vec<IpAddr>>>,
    /// The same for callers on each node. They take precedence.
    #[doc(hidden)]
    #[n(10)]
    pub node_hints: Option<BTreeMap<String, Vec<IpAddr>>>,
    /// For a transparent pod, the zone of its node.
    #[doc(hidden)]
    #[n(11)]
    pub zone: Option<String>,
    /// The ports that declare HTTP and are no service's main port: a Service's own, or those of a transparent pod.
    #[doc(hidden)]
    #[n(12)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    pub http_ports: Vec<u16>,
    /// For a transparent pod, the names that its containers and its Services give to its ports.
    #[doc(hidden)]
    #[n(13)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    pub port_names: Vec<(String, u16)>,
    /// For a Service, its ports whose endpoints in the mesh all redirect the target port to their sidecars.
    #[doc(hidden)]
    #[n(14)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    pub redirected_ports: Vec<u16>,
    /// For a Service that is left to kube-proxy and has no endpoint that serves, one of its TCP ports.
    #[doc(hidden)]
    #[n(15)]
    pub vacant_port: Option<u16>,
}

/// The variants of [`Row`] without their own fields.
#[derive(Decode)]
enum OptionsOnly {
    #[n(0)]
    Service(#[n(1)] Option<RowOptions>),
    #[n(1)]
    NamedService(#[n(1)] Option<RowOptions>),
    #[n(2)]
    PlainService(#[n(1)] Option<RowOptions>),
    #[n(3)]
    Pod(#[n(1)] Option<RowOptions>),
    #[n(4)]
    PlainPod(#[n(1)] Option<RowOptions>),
}

impl Row {
    /// Encodes the row with `options` as a further field of its variant. A Service without endpoints in its row gets
    /// only [`RowOptions::route_scope`] and [`RowOptions::vacant_port`].
    pub fn encode_with(&self, options: &RowOptions) -> Vec<u8> {
        let RowOptions { route_scope, vacant_port, .. } = options;
        let routes =
            || RowOptions { route_scope: route_scope.clone(), vacant_port: *vacant_port, ..RowOptions::default() };
        match self {
            _ if *options == RowOptions::default() => encode(self),
            Self::Service(ports) => encode(&(0_u8, (ports, options))),
            Self::Pod(pod) => encode(&(3_u8, (pod, options))),
            Self::PlainPod => encode(&(4_u8, (None::<u8>, options))),
            Self::NamedService(_) | Self::PlainService if routes() == RowOptions::default() => encode(self),
            Self::NamedService(name) => encode(&(1_u8, (name, routes()))),
            Self::PlainService => encode(&(2_u8, (None::<u8>, routes()))),
        }
    }
}

impl RowOptions {
    /// The options of an encoded [`Row`]; the default if it has none.
    pub fn of(row: &[u8]) -> Self {
        match decode(row) {
            Ok(
                OptionsOnly::Service(options)
                | OptionsOnly::NamedService(options)
                | OptionsOnly::PlainService(options)
                | OptionsOnly::Pod(options)
                | OptionsOnly::PlainPod(options),
            ) => options.unwrap_or_default(),
            // A row of a later release.
            Err(_) => Self::default(),
        }
    }
}

fn is_false(value: &bool) -> bool {
    !*value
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

    /// What the `options` of its row declare about the ports of `service`.
    #[doc(hidden)]
    pub fn declared_ports(&self, service: &str, options: RowOptions) -> DeclaredPorts {
        let others = self.services.iter().filter(|other| other.name.as_str() != service);

        DeclaredPorts::new(options.port_names, &options.http_ports, &Vec::from_iter(others.map(|other| other.port)))
    }

    /// Whether the sidecar has [`ANY_PORT_META`]. Only the response to `PodAt` says so, never a row.
    pub fn accepts_any_port(&self) -> bool {
        self.extra_ports.iter().any(|extra| extra.port == 0)
    }
}

impl ExtraPort {
    /// The entry that makes [`MeshPod::accepts_any_port`] true. No reader takes it for a port, because 0 cannot be dialled.
    pub fn any() -> Self {
        let Ok(service) = crate::intention::WILDCARD.parse() else { unreachable!("the wildcard is a valid name") };
        Self { port: 0, service }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extended_header_decodes_as_a_header() {
        let header = Header { service_ranges: vec!["10.96.0.0/16".into()], pod_ranges: vec!["10.1.0.0/16".into()] };
        let mut extended: ExtendedHeader = decode(&encode(&header)).unwrap();
        assert_eq!((encode(&extended), &extended.on_demand_ranges), (encode(&header), &None));
        extended.on_demand_ranges = Some(vec!["10.2.0.0/20".into()]);
        assert_eq!(decode::<Header>(&encode(&extended)).unwrap(), header);
    }

    #[test]
    fn rows_with_options_decode_as_plain_rows() {
        let (address, name) = (IpAddr::from([10, 1, 0, 7]), "web".parse::<ServiceName>().unwrap());
        let service = PodService { name: name.clone(), port: 8080, inbound_port: 20_000 };
        let options = RowOptions {
            affinity_seconds: Some(60),
            endpoints_by_node: Some([("node".to_owned(), vec![address])].into()),
            default_service: Some(service.clone()),
            unredirected_ports: vec![9090],
            is_behind_mesh_service: true,
            selects_all: true,
            mesh_endpoints: vec![address],
            route_scope: Some(Scope::service("shop", "web")),
            fallback_port: Some(80),
            zone_hints: Some([("a".to_owned(), vec![address])].into()),
            node_hints: Some([("node".to_owned(), vec![address])].into()),
            zone: Some("a".to_owned()),
            http_ports: vec![9000],
            port_names: vec![("grpc".to_owned(), 9000)],
            redirected_ports: vec![80],
            vacant_port: None,
        };
        let group = EndpointGroup { target_port: 1, service: None, ready: vec![address], unready: Vec::new() };
        let ports = vec![ServicePort { port: 80, groups: vec![group], ignores_health: false }];
        let pod = MeshPod { address, services: vec![service], extra_ports: Vec::new() };
        for row in [Row::Service(ports), Row::Pod(pod), Row::PlainPod] {
            let bytes = row.encode_with(&options);
            assert_eq!((decode::<Row>(&bytes).unwrap(), RowOptions::of(&bytes)), (row.clone(), options.clone()));
            assert_eq!(row.encode_with(&RowOptions::default()), encode(&row));
            assert_eq!(RowOptions::of(&encode(&row)), RowOptions::default());
        }
        let routes = RowOptions { route_scope: options.route_scope.clone(), ..RowOptions::default() };
        for row in [Row::NamedService(name), Row::PlainService] {
            let bytes = row.encode_with(&options);
            assert_eq!((decode::<Row>(&bytes).unwrap(), RowOptions::of(&bytes)), (row.clone(), routes.clone()));
            assert_eq!(row.encode_with(&RowOptions { route_scope: None, ..options.clone() }), encode(&row));
        }
    }
}
