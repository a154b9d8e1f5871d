//! The servers' PodDisruptionBudget and NetworkPolicy.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_pod::gateway::{NAME_LABEL, OWNER_LABEL};

use crate::k8s::names::{DNS_PORT, HTTP_PORT, HTTPS_PORT, Names, PEERING_PORT, RPC_PORT, owned_metadata};

/// LAN and WAN gossip ports. Gossip uses both TCP and UDP.
const GOSSIP_PORTS: [i32; 2] = [8301, 8302];

/// Allows one voluntary disruption at a time. An unhealthy server never blocks a node drain.
pub(super) fn disruption_budget(datacenter: &ConsulDatacenter) -> PodDisruptionBudget {
    let names = Names::new(datacenter);
    PodDisruptionBudget {
        metadata: owned_metadata(datacenter, names.server()),
        spec: Some(PodDisruptionBudgetSpec {
            max_unavailable: Some(IntOrString::Int(1)),
            selector: Some(matching(names.selector())),
            unhealthy_pod_eviction_policy: Some("AlwaysAllow".to_owned()),
            ..PodDisruptionBudgetSpec::default()
        }),
        ..PodDisruptionBudget::default()
    }
}

/// Opens gossip to servers, node agents and `allowedCIDRs`, and RPC also to gateways and to namespaces that allow injection. HTTPS is
/// open to all, because it requires an ACL token, and so are HTTP and DNS if the spec enables them.
///
/// Egress stays open: servers talk to the API server, whose address no policy can select.
pub(super) fn network_policy(datacenter: &ConsulDatacenter) -> NetworkPolicy {
    let names = Names::new(datacenter);
    let inject = &datacenter.spec.inject;
    let namespaces: BTreeSet<&String> =
        inject.namespaces.iter().chain(inject.bindings.iter().map(|binding| &binding.namespace)).collect();
    let servers = NetworkPolicyPeer { pod_selector: Some(matching(names.selector())), ..NetworkPolicyPeer::default() };
    let networks = datacenter.spec.servers.allowed_cidrs.iter().map(|cidr| NetworkPolicyPeer {
        ip_block: Some(IPBlock { cidr: cidr.clone(), except: None }),
        ..NetworkPolicyPeer::default()
    });
    let agents = datacenter.spec.enabled_node_agents().map(|_| NetworkPolicyPeer {
        pod_selector: Some(matching(names.node_agent_labels())),
        ..NetworkPolicyPeer::default()
    });
    let members: Vec<_> = std::iter::once(servers).chain(agents).chain(networks).collect();
    let sidecars = namespaces.into_iter().map(|namespace| NetworkPolicyPeer {
        namespace_selector: Some(matching(BTreeMap::from([(
            "kubernetes.io/metadata.name".to_owned(),
            namespace.clone(),
        )]))),
        ..NetworkPolicyPeer::default()
    });
    let selected = datacenter.spec.namespace_selector().map(|selector| NetworkPolicyPeer {
        namespace_selector: Some(selector.into_owned()),
        ..NetworkPolicyPeer::default()
    });
    // Ingress and terminating gateways run in the datacenter's namespace, which need not be a member.
    let gateways = BTreeMap::from([(OWNER_LABEL.to_owned(), datacenter.uid().unwrap_or_default())]);
    let gateways = NetworkPolicyPeer { pod_selector: Some(matching(gateways)), ..NetworkPolicyPeer::default() };
    let sidecars = sidecars.chain(selected).chain([gateways]);
    let port = |number: i32, protocol: &str| NetworkPolicyPort {
        port: Some(IntOrString::Int(number)),
        protocol: Some(protocol.to_owned()),
        ..NetworkPolicyPort::default()
    };
    let gossip = GOSSIP_PORTS.iter().flat_map(|number| [port(*number, "TCP"), port(*number, "UDP")]).collect();
    let mut public = vec![port(HTTPS_PORT, "TCP")];
    public.extend(datacenter.spec.expose.http.then(|| port(HTTP_PORT, "TCP")));
    if datacenter.spec.dns.enabled {
        public.extend([port(DNS_PORT, "TCP"), port(DNS_PORT, "UDP")]);
    }
    let rule = |ports: Vec<NetworkPolicyPort>, from: Option<Vec<NetworkPolicyPeer>>| NetworkPolicyIngressRule {
        from,
        ports: Some(ports),
    };
    let mut ingress = vec![
        rule(gossip, Some(members.clone())),
        rule(vec![port(RPC_PORT, "TCP")], Some(members.into_iter().chain(sidecars).collect())),
        rule(public, None),
    ];
    if datacenter.spec.gateways.mesh.is_some() {
        let pods = matching(BTreeMap::from([(NAME_LABEL.to_owned(), names.mesh_gateway())]));
        let gateway = NetworkPolicyPeer { pod_selector: Some(pods), ..NetworkPolicyPeer::default() };
        ingress.push(rule(vec![port(PEERING_PORT, "TCP")], Some(vec![gateway])));
    }
    NetworkPolicy {
        metadata: owned_metadata(datacenter, names.server()),
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(matching(names.selector())),
            policy_types: Some(vec!["Ingress".to_owned()]),
            ingress: Some(ingress),
            ..NetworkPolicySpec::default()
        }),
    }
}

pub(super) fn matching(labels: BTreeMap<String, String>) -> LabelSelector {
    LabelSelector { match_labels: Some(labels), ..LabelSelector::default() }
}
