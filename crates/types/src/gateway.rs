//! Gateway-to-service mappings and virtual IPs.

use std::net::Ipv4Addr;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{ConfigKind, Index, Query, Selection};

/// The kind of an instance that carries calls between datacenters.
pub const KIND_MESH_GATEWAY: &str = "mesh-gateway";
/// The kind of an instance that carries calls out of the mesh.
pub const KIND_TERMINATING_GATEWAY: &str = "terminating-gateway";
/// The kind of an instance that lets calls into the mesh.
pub const KIND_INGRESS_GATEWAY: &str = "ingress-gateway";
/// The kind of an instance that lets calls into the mesh by the rules of routes.
pub const KIND_API_GATEWAY: &str = "api-gateway";

/// The tagged address of a service's virtual address.
pub const VIRTUAL_TAG: &str = "consul-virtual";
/// The virtual IP network. Allocation starts at the next address.
pub const VIRTUAL_NETWORK: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 0);
/// Offset of the last usable virtual IP. The all-ones address is the broadcast address.
pub const VIRTUAL_LAST: u32 = (1 << 28) - 2;

/// Whether an instance of this kind is a gateway.
pub fn is_gateway(kind: &str) -> bool {
    matches!(kind, KIND_MESH_GATEWAY | KIND_TERMINATING_GATEWAY | KIND_INGRESS_GATEWAY | KIND_API_GATEWAY)
}

/// The query for the `service-defaults` that have a destination. Every transparent sidecar may list them.
pub fn destinations_query() -> Query {
    let (query, filter) = (Query::ConfigEntries(ConfigKind::ServiceDefaults), "Destination.Addresses is not empty");
    Query::Selected(Box::new(Selection { query, filter: filter.into(), near: None, merge: None }))
}

/// One service behind one gateway, on one of its ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GatewayService {
    /// The gateway.
    #[n(0)]
    pub gateway: String,
    /// The service.
    #[n(1)]
    pub service: String,
    /// The kind of the gateway.
    #[n(2)]
    pub gateway_kind: String,
    /// The listener port, or 0 if the gateway sets none.
    #[n(3)]
    pub port: u16,
    /// The protocol of the gateway's listener.
    #[n(4)]
    pub protocol: String,
    /// The host names that route to the service.
    #[n(5)]
    pub hosts: Vec<String>,
    /// The CA file used to verify the service's certificate.
    #[n(6)]
    pub ca_file: String,
    /// The gateway's certificate.
    #[n(7)]
    pub cert_file: String,
    /// The gateway's private key file.
    #[n(8)]
    pub key_file: String,
    /// The SNI sent to the service.
    #[n(9)]
    pub sni: String,
    /// Whether the mapping comes from a wildcard in the gateway's entry.
    #[n(10)]
    pub from_wildcard: bool,
    /// When the gateway's entry was created.
    #[n(11)]
    pub create_index: Index,
    /// When the gateway's entry last changed.
    #[n(12)]
    pub modify_index: Index,
}

impl Serialize for GatewayService {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Named<'a> {
            name: &'a str,
        }
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Json<'a> {
            gateway: Named<'a>,
            service: Named<'a>,
            gateway_kind: &'a str,
            #[serde(skip_serializing_if = "Option::is_none")]
            port: Option<u16>,
            #[serde(skip_serializing_if = "str::is_empty")]
            protocol: &'a str,
            #[serde(skip_serializing_if = "<[String]>::is_empty")]
            hosts: &'a [String],
            #[serde(rename = "CAFile", skip_serializing_if = "str::is_empty")]
            ca_file: &'a str,
            #[serde(skip_serializing_if = "str::is_empty")]
            cert_file: &'a str,
            #[serde(skip_serializing_if = "str::is_empty")]
            key_file: &'a str,
            #[serde(rename = "SNI", skip_serializing_if = "str::is_empty")]
            sni: &'a str,
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            from_wildcard: bool,
            create_index: Index,
            modify_index: Index,
        }
        Json {
            gateway: Named { name: &self.gateway },
            service: Named { name: &self.service },
            gateway_kind: &self.gateway_kind,
            port: Some(self.port).filter(|port| *port != 0),
            protocol: &self.protocol,
            hosts: &self.hosts,
            ca_file: &self.ca_file,
            cert_file: &self.cert_file,
            key_file: &self.key_file,
            sni: &self.sni,
            from_wildcard: self.from_wildcard,
            create_index: self.create_index,
            modify_index: self.modify_index,
        }
        .serialize(serializer)
    }
}

/// A service's virtual IPs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct VirtualAddress {
    /// The service.
    #[n(0)]
    pub service: String,
    /// Offset of its automatic address in [`VIRTUAL_NETWORK`].
    #[n(1)]
    pub place: u32,
    /// Manually assigned addresses.
    #[n(2)]
    pub manual: Vec<String>,
    /// The index at which the address was allocated.
    #[n(3)]
    pub create_index: Index,
    /// The index of the address's last modification.
    #[n(4)]
    pub modify_index: Index,
}

impl VirtualAddress {
    /// The service's own address.
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(VIRTUAL_NETWORK.to_bits() + self.place.min(VIRTUAL_LAST))
    }
}

/// Assigns manual virtual IPs to a service, unassigning them from any other service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct VirtualAddressesSet {
    /// The service.
    #[n(0)]
    pub service: String,
    /// The addresses that replace the service's current manual addresses.
    #[n(1)]
    pub addresses: Vec<String>,
}

/// A region and zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct Locality {
    /// The region.
    #[n(0)]
    pub region: String,
    /// The zone within the region.
    #[n(1)]
    pub zone: String,
}
