//! Cluster endpoints (EDS).
//!
//! A cluster whose instances are still unknown gets no assignment, so Envoy keeps its current endpoints: after an agent
//! restart, a remote datacenter may be unreachable. Failover clusters always get one, even if empty, because Envoy can
//! crash otherwise (envoyproxy/envoy#35157).

use std::collections::BTreeMap;
use std::net::IpAddr;

use envoy_types::pb::envoy::config::core::v3::address::Address;
use envoy_types::pb::envoy::config::core::v3::socket_address::PortSpecifier;
use envoy_types::pb::envoy::config::core::v3::{self as core, HealthStatus, SocketAddress};
use envoy_types::pb::envoy::config::endpoint::v3::cluster_load_assignment::Policy;
use envoy_types::pb::envoy::config::endpoint::v3::lb_endpoint::HostIdentifier;
use envoy_types::pb::envoy::config::endpoint::v3::{ClusterLoadAssignment, Endpoint, LbEndpoint, LocalityLbEndpoints};
use lictor_proxy_config::endpoint::{self, View};
use lictor_types::CheckServiceNode;

use crate::{ProxySnapshot, clusters, names, protobuf};

/// Envoy's overprovisioning factor, in percent. With its default of 140, failover starts once about a third of the
/// instances fail; with this value, only when all have.
const OVERPROVISIONING: u32 = 100_000;

/// The instances of every cluster that is called over the mesh.
pub(crate) fn endpoints(snapshot: &ProxySnapshot) -> Vec<ClusterLoadAssignment> {
    let mut assignments = BTreeMap::new();
    for upstream in &snapshot.upstreams {
        let members = clusters::resolved(&upstream.chain).flat_map(|resolved| {
            let is_alone = resolved.members.len() == 1;
            resolved.members.into_iter().map(move |(name, target)| (name, target, is_alone))
        });
        for (name, target, is_alone) in members {
            let instances = match upstream.instances.get(&target.id) {
                Some(instances) => instances.as_slice(),
                None if is_alone => continue,
                None => &[],
            };
            let only_passing = View::is_only_passing(target);
            // Skip hostnames: EDS accepts only IP addresses, and Envoy would reject the entire assignment.
            let instances = instances.iter().filter(|it| has_ip(it, is_near(snapshot, it)));
            assignments.entry(name).or_insert_with(|| of(snapshot, only_passing, instances));
        }
    }
    let linked = snapshot.linked.iter().map(|it| (names::service(snapshot, &it.link.service), &it.instances));
    let passed_on = snapshot.passed_on.iter();
    let passed_on = passed_on.filter_map(|it| Some((names::passed_on(snapshot, it), it.instances.as_ref()?)));
    for (name, instances) in linked.chain(passed_on).filter(|(_, instances)| have_ips(snapshot, instances)) {
        assignments.insert(name, of(snapshot, false, instances));
    }
    assignments.into_iter().map(|(name, endpoints)| assignment(name, endpoints)).collect()
}

/// The instances of one cluster.
pub(crate) fn assignment(cluster_name: String, lb_endpoints: Vec<LbEndpoint>) -> ClusterLoadAssignment {
    ClusterLoadAssignment {
        cluster_name,
        endpoints: vec![LocalityLbEndpoints { lb_endpoints, ..LocalityLbEndpoints::default() }],
        policy: Some(Policy { overprovisioning_factor: Some(protobuf::number(OVERPROVISIONING)), ..Policy::default() }),
        ..ClusterLoadAssignment::default()
    }
}

fn is_near(snapshot: &ProxySnapshot, instance: &CheckServiceNode) -> bool {
    instance.node.datacenter == snapshot.datacenter
}

/// Whether all instances have IP addresses, and no names that are to be looked up.
pub(crate) fn have_ips(snapshot: &ProxySnapshot, instances: &[CheckServiceNode]) -> bool {
    instances.iter().all(|it| has_ip(it, is_near(snapshot, it)))
}

fn has_ip(instance: &CheckServiceNode, is_near: bool) -> bool {
    endpoint::address(instance, is_near).0.parse::<IpAddr>().is_ok()
}

/// The endpoints of `instances`.
pub(crate) fn of<'a>(
    snapshot: &ProxySnapshot,
    only_passing: bool,
    instances: impl IntoIterator<Item = &'a CheckServiceNode>,
) -> Vec<LbEndpoint> {
    let view = View { datacenter: &snapshot.datacenter, only_passing, locality: None };
    let endpoint = |it: endpoint::Endpoint| LbEndpoint {
        health_status: if it.is_healthy { HealthStatus::Healthy } else { HealthStatus::Unhealthy }.into(),
        load_balancing_weight: Some(protobuf::number(it.weight)),
        ..at(address(&it.host, it.port))
    };
    endpoint::endpoints(view, instances).into_iter().map(endpoint).collect()
}

/// A host and its port.
pub(crate) fn address(host: &str, port: u16) -> Address {
    let port_specifier = Some(PortSpecifier::PortValue(port.into()));
    // A listener on `::` also accepts IPv4.
    let ipv4_compat = host == "::";
    Address::SocketAddress(SocketAddress {
        address: host.into(),
        port_specifier,
        ipv4_compat,
        ..SocketAddress::default()
    })
}

/// An endpoint with only an address.
pub(crate) fn at(address: Address) -> LbEndpoint {
    let address = Some(core::Address { address: Some(address) });
    let endpoint = Endpoint { address, ..Endpoint::default() };
    LbEndpoint { host_identifier: Some(HostIdentifier::Endpoint(endpoint)), ..LbEndpoint::default() }
}

#[cfg(test)]
mod tests {
    use lictor_types::CheckStatus;
    use lictor_types::service::{ServiceAddress, Weights};
    use serde_json::json;

    use super::*;
    use crate::UpstreamSnapshot;
    use crate::testing::{instance, resolver, settings, target, upstream, with_upstream};

    /// The endpoints of `api`: address, health and weight.
    fn summary(snapshot: &ProxySnapshot) -> Vec<(String, HealthStatus, u32)> {
        let assignments = endpoints(snapshot);
        assert_eq!(assignments.len(), 1);
        assignments[0].endpoints[0].lb_endpoints.iter().map(shown).collect()
    }

    fn shown(endpoint: &LbEndpoint) -> (String, HealthStatus, u32) {
        let Some(HostIdentifier::Endpoint(address)) = &endpoint.host_identifier else { panic!("no address") };
        let Some(Address::SocketAddress(address)) = &address.address.as_ref().unwrap().address else {
            panic!("no host")
        };
        let Some(PortSpecifier::PortValue(port)) = address.port_specifier else { panic!("no port") };
        let weight = endpoint.load_balancing_weight.unwrap().value;
        (format!("{} {port}", address.address), endpoint.health_status(), weight)
    }

    /// The sidecar of `web`, with these instances of `api`.
    fn calling(instances: Vec<CheckServiceNode>) -> ProxySnapshot {
        let mut snapshot = with_upstream("api", "tcp");
        snapshot.upstreams[0].instances = BTreeMap::from([(target("api", "dc1").id, instances)]);
        snapshot
    }

    #[test]
    fn endpoints_are_sorted_with_health_and_weight() {
        let weights = Weights { passing: 500, warning: 3 };
        let instances =
            [("10.0.0.9", CheckStatus::Passing), ("10.0.0.8", CheckStatus::Warning), ("::1", CheckStatus::Critical)];
        let mut instances = instances.map(|(address, status)| instance(address, 20000, status));
        instances.iter_mut().for_each(|it| it.service.weights = weights);
        let expected = [
            ("10.0.0.8 20000".into(), HealthStatus::Healthy, 3),
            ("10.0.0.9 20000".into(), HealthStatus::Healthy, 128),
            ("::1 20000".into(), HealthStatus::Unhealthy, 3),
        ];
        assert_eq!(summary(&calling(instances.to_vec())), expected);
        instances.reverse();
        assert_eq!(summary(&calling(instances.to_vec())), expected);
    }

    #[test]
    fn zero_weight_is_unhealthy() {
        let mut idle = instance("10.0.0.2", 20000, CheckStatus::Warning);
        idle.service.weights = Weights { passing: 1, warning: 0 };
        assert_eq!(summary(&calling(vec![idle])), [("10.0.0.2 20000".into(), HealthStatus::Unhealthy, 1)]);
    }

    #[test]
    fn only_passing_subset_excludes_warning() {
        let mut snapshot = calling(vec![instance("10.0.0.2", 20000, CheckStatus::Warning)]);
        let target = snapshot.upstreams[0].chain.targets.values_mut().next().unwrap();
        target.subset = settings(&json!({"OnlyPassing": true}));
        assert_eq!(summary(&snapshot)[0].1, HealthStatus::Unhealthy);
    }

    #[test]
    fn duplicate_address_keeps_healthier_instance() {
        let (old, new) = (CheckStatus::Critical, CheckStatus::Passing);
        for statuses in [[old, new], [new, old]] {
            let snapshot = calling(statuses.map(|status| instance("10.0.0.2", 20000, status)).to_vec());
            assert_eq!(summary(&snapshot), [("10.0.0.2 20000".into(), HealthStatus::Healthy, 1)]);
        }
    }

    #[test]
    fn hostname_instance_is_skipped() {
        let instances = ["api.example.com", "10.0.0.2"].map(|address| instance(address, 20000, CheckStatus::Passing));
        assert_eq!(summary(&calling(instances.to_vec())).len(), 1);
    }

    #[test]
    fn remote_instances_use_wan_addresses() {
        let mut far = instance("10.0.0.2", 20000, CheckStatus::Passing);
        far.node.tagged_addresses.insert("wan".into(), "198.51.100.7".into());
        let wan = ServiceAddress { address: "198.51.100.2".into(), port: 443 };
        far.service.tagged_addresses.insert("wan".into(), wan);
        assert_eq!(summary(&calling(vec![far.clone()]))[0].0, "10.0.0.2 20000");
        far.node.datacenter = "dc2".into();
        assert_eq!(summary(&calling(vec![far.clone()]))[0].0, "198.51.100.2 443");
        far.service.tagged_addresses.clear();
        assert_eq!(summary(&calling(vec![far.clone()]))[0].0, "10.0.0.2 20000");
        far.service.address.clear();
        assert_eq!(summary(&calling(vec![far]))[0].0, "198.51.100.7 20000");
    }

    #[test]
    fn unknown_instances_are_omitted_except_for_failover() {
        assert_eq!(summary(&calling(Vec::new())), []);
        let mut snapshot = calling(Vec::new());
        snapshot.upstreams[0].instances.clear();
        assert_eq!(endpoints(&snapshot), []);
        let (here, there) = (target("api", "dc1"), target("api", "dc2"));
        let chain = &mut snapshot.upstreams[0].chain;
        chain.nodes = BTreeMap::from([resolver(&here.id, &[&there.id])]);
        chain.targets.insert(there.id.clone(), there);
        let assignments = endpoints(&snapshot);
        assert_eq!(assignments.len(), 2);
        assert!(assignments.iter().all(|it| it.endpoints[0].lb_endpoints.is_empty()), "{assignments:?}");
    }

    #[test]
    fn failover_starts_when_all_instances_fail() {
        let mut snapshot = with_upstream("api", "tcp");
        let (here, there) = (target("api", "dc1"), target("api", "dc2"));
        let UpstreamSnapshot { chain, instances, .. } = &mut snapshot.upstreams[0];
        chain.nodes = BTreeMap::from([resolver(&here.id, &[&there.id])]);
        let remote = instance("10.2.0.2", 20000, CheckStatus::Passing);
        instances.insert(there.id.clone(), vec![remote]);
        chain.targets.insert(there.id.clone(), there);
        let assignments = endpoints(&snapshot);
        let names = assignments.iter().map(|it| it.cluster_name.clone()).collect::<Vec<_>>();
        assert_eq!(names, [format!("failover-target~0~{}", here.name), format!("failover-target~1~{}", here.name)]);
        let hosts = assignments.iter().map(|it| shown(&it.endpoints[0].lb_endpoints[0]).0).collect::<Vec<_>>();
        assert_eq!(hosts, ["10.0.0.2 20000", "10.2.0.2 20000"]);
        for assignment in assignments {
            assert_eq!(assignment.policy.unwrap().overprovisioning_factor, Some(protobuf::number(OVERPROVISIONING)));
        }
    }

    #[test]
    fn upstreams_with_same_target_share_endpoints() {
        let mut snapshot = with_upstream("api", "tcp");
        snapshot.upstreams.push(upstream("api", "tcp"));
        assert_eq!(summary(&snapshot).len(), 1);
    }
}
