//! What the node agents need of a Kubernetes node.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Host {
    pub name: String,
    /// Those that a pod can have as `status.hostIP`.
    pub addresses: Vec<IpAddr>,
}

pub(super) fn trim(node: &Node) -> Option<Host> {
    let of_type = |kind: &str| {
        let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        Vec::from_iter(all.filter(|entry| entry.type_ == kind).filter_map(|entry| entry.address.parse().ok()))
    };

    let internal = of_type("InternalIP");
    let addresses = if internal.is_empty() { of_type("ExternalIP") } else { internal };
    Some(Host { name: node.metadata.name.clone()?, addresses })
}
