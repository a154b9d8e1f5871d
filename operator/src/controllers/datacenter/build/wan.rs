//! What federation adds to a datacenter's objects.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use lictor_crds::v1alpha1::{Advertise, ConsulDatacenter};
use serde_json::{Value, json};

use super::policies::matching;
use super::{RetainedSecret, retained_secret};
use crate::controllers::datacenter::federation::State;
use crate::controllers::datacenter::fetch::ObservedSecret;
use crate::k8s::names::{Names, RPC_PORT, WAN_PORT, owned_metadata};

/// The ports that the servers of other datacenters use.
const PORTS: [(&str, i32, &str); 3] =
    [("server", RPC_PORT, "TCP"), ("wan-tcp", WAN_PORT as i32, "TCP"), ("wan-udp", WAN_PORT as i32, "UDP")];

/// Whether the servers read a file of the Secret `NAME-wan-state`. A primary needs none, so listing a secondary
/// restarts nothing.
pub(super) fn has_config(datacenter: &ConsulDatacenter) -> bool {
    let federation = &datacenter.spec.federation;
    federation.primary.is_some() || federation.advertise == Advertise::LoadBalancer
}

/// Keeps a primary that lacks its state out of the WAN pool, where other datacenters would take its empty catalog for
/// the real one. A rolling update opens the port after the restore.
pub(super) fn close_until_restored(datacenter: &ConsulDatacenter, settings: &mut Value) {
    if !datacenter.spec.federation.secondaries.is_empty() && !datacenter.has_its_state() {
        settings["ports"]["serf_wan"] = json!(-1);
    }
}

/// The Secret `NAME-wan-state`, once the datacenter has used federation.
pub(super) fn secret(
    datacenter: &ConsulDatacenter,
    state: &State,
    stored: &Option<ObservedSecret>,
) -> Option<RetainedSecret> {
    let names = Names::new(datacenter);
    let is_used = stored.is_some() || has_config(datacenter) || datacenter.spec.federation.is_enabled();
    let data = Some(state.data(&names)).filter(|data| stored.as_ref().is_none_or(|stored| stored.data != *data));
    is_used.then(|| retained_secret(datacenter, names.wan_state(), &data, stored))
}

/// A load balancer for each server, if the spec asks for them.
pub(super) fn services(datacenter: &ConsulDatacenter, servers: i32) -> Vec<Service> {
    let (names, federation) = (Names::new(datacenter), &datacenter.spec.federation);
    let port = |(name, port, protocol): (&str, i32, &str)| ServicePort {
        name: Some(name.to_owned()),
        port,
        protocol: Some(protocol.to_owned()),
        ..ServicePort::default()
    };
    let service = |ordinal: i32| {
        let mut metadata = owned_metadata(datacenter, names.wan(ordinal));
        metadata.annotations = Some(federation.annotations.clone()).filter(|annotations| !annotations.is_empty());
        let spec = ServiceSpec {
            type_: Some("LoadBalancer".to_owned()),
            // Keeps the source address, which the NetworkPolicy checks.
            external_traffic_policy: Some("Local".to_owned()),
            // A server without a leader is not ready, but still gossips and relays.
            publish_not_ready_addresses: Some(true),
            selector: Some(BTreeMap::from([("statefulset.kubernetes.io/pod-name".to_owned(), names.pod(ordinal))])),
            ports: Some(PORTS.map(port).to_vec()),
            ..ServiceSpec::default()
        };
        Service { metadata, spec: Some(spec), ..Service::default() }
    };
    (0..servers).filter(|_| federation.advertise == Advertise::LoadBalancer).map(service).collect()
}

/// Opens `policy` to the servers of the federation's datacenters in this cluster.
pub(super) fn admit_peers(datacenter: &ConsulDatacenter, state: &State, mut policy: NetworkPolicy) -> NetworkPolicy {
    let mut any_server = Names::new(datacenter).selector();
    any_server.remove("app.kubernetes.io/instance");
    let peer = |namespace: &String| NetworkPolicyPeer {
        namespace_selector: Some(matching([("kubernetes.io/metadata.name".to_owned(), namespace.clone())].into())),
        pod_selector: Some(matching(any_server.clone())),
        ..NetworkPolicyPeer::default()
    };
    let port = |(_, number, protocol): (&str, i32, &str)| NetworkPolicyPort {
        port: Some(IntOrString::Int(number)),
        protocol: Some(protocol.to_owned()),
        ..NetworkPolicyPort::default()
    };
    let peers: Vec<_> = state.peer_namespaces().into_iter().map(peer).collect();
    // A rule without peers admits everyone.
    if !peers.is_empty() {
        let rule = NetworkPolicyIngressRule { from: Some(peers), ports: Some(PORTS.map(port).to_vec()) };
        policy.spec.get_or_insert_default().ingress.get_or_insert_default().push(rule);
    }
    policy
}
