//! Turns our catalog into the resources that a peer receives.
//!
//! Invariant
//! - No proxy setting, check output or virtual address leaves the cluster.

use bytes::Bytes;
use lictor_types::gateway::VIRTUAL_TAG;
use lictor_types::service::KIND_CONNECT_PROXY;
use lictor_types::{CheckServiceNode, Locality};
use prost::Message;

use crate::names::PROXY_SUFFIX;
use crate::wire::{self, ResourceType};
use crate::{MeshAccess, TrustBundle};

/// The name of the one check of an instance that crosses a peering.
pub(crate) const OVERALL_CHECK: &str = "overall-check";

/// The encoded value of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    /// Its type.
    pub kind: ResourceType,
    /// Unique within the type.
    pub id: String,
    /// Equal values have equal bytes.
    pub value: Bytes,
}

impl Resource {
    fn new(kind: ResourceType, id: &str, value: &impl Message) -> Self {
        Self { kind, id: id.to_owned(), value: value.encode_to_vec().into() }
    }

    /// The message that delivers it.
    pub fn into_response(self, nonce: u64) -> wire::Response {
        wire::Response {
            nonce: format!("{nonce:08x}"),
            type_url: self.kind.url(),
            id: self.id,
            resource: Some(wire::Any { type_url: self.kind.url(), value: self.value }),
            operation: wire::UPSERT,
        }
    }
}

/// Our roots.
pub fn trust_bundle(TrustBundle { trust_domain, roots, .. }: TrustBundle) -> Resource {
    Resource::new(ResourceType::TrustBundle, "roots", &wire::Bundle { trust_domain, roots, partition: String::new() })
}

/// Where a dialer finds our servers.
pub fn server_addresses(items: Vec<String>) -> Resource {
    Resource::new(ResourceType::ServerAddresses, "server-addrs", &wire::Strings { items })
}

/// The names of all exported services.
pub fn service_list(items: Vec<String>) -> Resource {
    Resource::new(ResourceType::ServiceList, "exported-service-list", &wire::Strings { items })
}

/// The instances of a service.
pub fn service(name: &str, entries: &[CheckServiceNode]) -> Resource {
    let items = entries.iter().map(|entry| instance(entry, name, entry.service.id_text())).collect();
    Resource::new(ResourceType::Service, name, &wire::Instances { items })
}

/// Our mesh `gateways` as the proxies of a service. Without `access` it is not in the mesh, and has none.
pub fn proxies(service: &str, access: Option<&MeshAccess>, gateways: &[CheckServiceNode]) -> Resource {
    let name = format!("{service}{PROXY_SUFFIX}");
    let items = gateways.iter().enumerate().filter_map(|(number, gateway)| {
        let MeshAccess { sni, identities, protocol } = access?.clone();
        let mut proxy = instance(gateway, &name, &format!("{name}-instance-{number}"));
        proxy.service.kind = KIND_CONNECT_PROXY.into();
        proxy.service.tags.clear();
        proxy.service.meta.clear();
        proxy.service.proxy =
            Some(wire::Proxy { service: service.to_owned(), service_id: format!("{service}-instance-{number}") });
        let peer_meta = Some(wire::PeerMeta { server_names: vec![sni], identities, protocol });
        proxy.service.connect = Some(wire::Connect { peer_meta });
        Some(proxy)
    });
    Resource::new(ResourceType::Service, &name, &wire::Instances { items: items.collect() })
}

fn instance(CheckServiceNode { node, service, checks }: &CheckServiceNode, name: &str, id: &str) -> wire::Instance {
    let locality = |of: &Option<Locality>| of.clone().map(|Locality { region, zone }| wire::Locality { region, zone });
    let weight = |weight: u32| i32::try_from(weight).unwrap_or(i32::MAX);
    let addresses = service.tagged_addresses.iter().filter(|(tag, _)| !tag.starts_with(VIRTUAL_TAG));
    let overall = checks.iter().map(|check| check.status).max().map(|worst| wire::Check {
        node: node.name.to_string(),
        id: format!("{id}:{OVERALL_CHECK}"),
        name: OVERALL_CHECK.into(),
        status: worst.to_string(),
        service_id: id.to_owned(),
        service_name: name.to_owned(),
    });
    wire::Instance {
        node: wire::Node {
            id: node.id.clone(),
            name: node.name.to_string(),
            address: node.address.clone(),
            datacenter: node.datacenter.clone(),
            tagged_addresses: node.tagged_addresses.clone(),
            meta: node.meta.clone(),
            locality: locality(&node.locality),
        },
        service: wire::Service {
            id: id.to_owned(),
            name: name.to_owned(),
            tags: service.tags.clone(),
            address: service.address.clone(),
            meta: (*service.meta).clone(),
            port: service.port.into(),
            weights: Some(wire::Weights {
                passing: weight(service.weights.passing),
                warning: weight(service.weights.warning),
            }),
            tagged_addresses: addresses
                .map(|(tag, it)| (tag.clone(), wire::Address { host: it.address.clone(), port: it.port.into() }))
                .collect(),
            locality: locality(&service.locality),
            ..wire::Service::default()
        },
        checks: overall.into_iter().collect(),
    }
}
