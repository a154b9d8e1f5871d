//! Clusters: the local application, and the targets of the upstreams' discovery chains.
//!
//! Listeners and routes refer to a resolver by its target's cluster name ([`names::cluster`]). That is usually an EDS
//! cluster. With failover it is an aggregate cluster of `failover-target~0~NAME` (the target itself),
//! `failover-target~1~NAME` (the first failover target) and so on. Envoy uses the first one with healthy endpoints.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use envoy_types::pb::envoy::config::cluster::v3::circuit_breakers::Thresholds;
use envoy_types::pb::envoy::config::cluster::v3::cluster::{
    ClusterDiscoveryType, CommonLbConfig, CustomClusterType, DiscoveryType, DnsLookupFamily, EdsClusterConfig,
    LbConfig, LbPolicy, LeastRequestLbConfig, RingHashLbConfig,
};
use envoy_types::pb::envoy::config::cluster::v3::{CircuitBreakers, Cluster, OutlierDetection};
use envoy_types::pb::envoy::config::core::v3::{Http2ProtocolOptions, Pipe, address::Address};
use envoy_types::pb::envoy::config::endpoint::v3::{ClusterLoadAssignment, LocalityLbEndpoints};
use envoy_types::pb::envoy::extensions::clusters::aggregate::v3::ClusterConfig as Aggregate;
use envoy_types::pb::envoy::extensions::upstreams::http::v3::HttpProtocolOptions;
use envoy_types::pb::envoy::extensions::upstreams::http::v3::http_protocol_options::{
    ExplicitHttpConfig, UpstreamProtocolOptions, explicit_http_config::ProtocolConfig,
};
use envoy_types::pb::envoy::r#type::v3::Percent;
use envoy_types::pb::google::protobuf::{Any, UInt64Value};
use envoy_types::util::pack_any;
use lictor_types::CheckServiceNode;
use lictor_types::discovery_chain::{ChainTarget, CompiledChain};
use lictor_types::policy::proxy_config::CONNECT_TIMEOUT_MS;
use lictor_types::service::KIND_CONNECT_PROXY;

use crate::resources::same_stream;
use crate::{
    LinkedServiceSnapshot, ProxySnapshot, UpstreamSnapshot, endpoints, exposed, names, protobuf, tls, transparent,
};
use lictor_proxy_config::{self as plan, Balancing, InboundSettings, Protocol, Settings, UpstreamSettings};

/// The default connect timeout for a gateway's destinations.
const GATEWAY_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// All clusters of a proxy. Upstreams with the same target share one cluster, with the first upstream's settings.
pub(crate) fn clusters(snapshot: &ProxySnapshot) -> Vec<Cluster> {
    let mut seen = BTreeSet::new();
    let called = snapshot.upstreams.iter().flat_map(|upstream| of_upstream(snapshot, upstream));
    let own = (snapshot.proxy.kind == KIND_CONNECT_PROXY).then(|| local_app(snapshot));
    let linked = snapshot.linked.iter().map(|linked| outside(snapshot, linked));
    let passed_on = snapshot.passed_on.iter().map(|it| {
        let instances = it.instances.as_deref().unwrap_or_default();
        destination_cluster(snapshot, names::passed_on(snapshot, it), instances)
    });
    let own = own.into_iter().chain(exposed::clusters(snapshot));
    let clusters = own.chain(linked).chain(passed_on).chain(called).chain(transparent::clusters(snapshot));
    clusters.filter(|it| seen.insert(it.name.clone())).collect()
}

/// The clusters of one resolver node.
pub(crate) struct Resolved<'a> {
    /// The cluster that listeners and routes know.
    name: String,
    resolver: plan::Resolver<'a>,
    /// The clusters with endpoints, and their targets: the resolver's own, then its failover targets.
    pub(crate) members: Vec<(String, &'a ChainTarget)>,
}

/// The clusters of each resolver of a chain.
pub(crate) fn resolved(chain: &CompiledChain) -> impl Iterator<Item = Resolved<'_>> {
    plan::resolvers(chain).map(|resolver| {
        let name = names::cluster(chain, resolver.targets[0]);
        let members = match resolver.targets[..] {
            [only] => vec![(name.clone(), only)],
            _ => {
                let numbered = resolver.targets.iter().enumerate();
                numbered.map(|(at, target)| (format!("failover-target~{at}~{name}"), *target)).collect()
            }
        };
        Resolved { name, resolver, members }
    })
}

fn local_app(snapshot: &ProxySnapshot) -> Cluster {
    let proxy = &snapshot.proxy.proxy;
    let has_socket = proxy.local_service_socket_path.as_ref().is_some_and(|path| !path.is_empty());
    let port = (!has_socket).then_some(proxy.local_service_port);
    application(snapshot, names::LOCAL_APP.into(), port, &snapshot.protocol())
}

/// A cluster for the local application, on a port or on its Unix socket.
pub(crate) fn application(snapshot: &ProxySnapshot, name: String, port: Option<u16>, protocol: &str) -> Cluster {
    let proxy = &snapshot.proxy.proxy;
    let settings = InboundSettings::of(&snapshot.proxy, &snapshot.mesh_http);
    let host = Some(proxy.local_service_address.as_str()).filter(|host| !host.is_empty()).unwrap_or("127.0.0.1");
    let (kind, address) = match port {
        None => {
            let path = proxy.local_service_socket_path.clone().unwrap_or_default();
            (DiscoveryType::Static, Address::Pipe(Pipe { path, mode: 0 }))
        }
        // A hostname, such as `localhost` or another container's name.
        Some(port) if host.parse::<IpAddr>().is_err() => (DiscoveryType::StrictDns, endpoints::address(host, port)),
        Some(port) => (DiscoveryType::Static, endpoints::address(host, port)),
    };
    let limit = settings.max_connections.map(protobuf::number);
    let instance = LocalityLbEndpoints { lb_endpoints: vec![endpoints::at(address)], ..LocalityLbEndpoints::default() };
    Cluster {
        name: name.clone(),
        cluster_discovery_type: Some(ClusterDiscoveryType::Type(kind.into())),
        connect_timeout: Some(protobuf::duration(settings.connect_timeout)),
        load_assignment: Some(ClusterLoadAssignment {
            cluster_name: name,
            endpoints: vec![instance],
            ..ClusterLoadAssignment::default()
        }),
        circuit_breakers: limit
            .map(|limit| breakers(Thresholds { max_connections: Some(limit), ..Thresholds::default() })),
        typed_extension_protocol_options: protocol_options(protocol),
        ..Cluster::default()
    }
}

/// The clusters that the chain of an upstream ends at.
pub(crate) fn of_upstream(snapshot: &ProxySnapshot, upstream: &UpstreamSnapshot) -> Vec<Cluster> {
    let mut clusters = Vec::new();
    for resolved in resolved(&upstream.chain) {
        if resolved.members.len() > 1 {
            clusters.push(failover(&resolved));
        }
        let members = resolved.members.iter();
        clusters.extend(members.map(|(name, target)| of_target(snapshot, upstream, &resolved, (name, target))));
    }
    clusters
}

/// The aggregate cluster for failover.
fn failover(resolved: &Resolved<'_>) -> Cluster {
    let clusters = resolved.members.iter().map(|(name, _)| name.clone()).collect();
    Cluster {
        name: resolved.name.clone(),
        cluster_discovery_type: Some(ClusterDiscoveryType::ClusterType(CustomClusterType {
            name: "envoy.clusters.aggregate".into(),
            typed_config: Some(pack_any(Aggregate { clusters })),
        })),
        connect_timeout: Some(protobuf::duration(resolved.resolver.connect_timeout)),
        lb_policy: LbPolicy::ClusterProvided.into(),
        ..Cluster::default()
    }
}

fn of_target(
    snapshot: &ProxySnapshot,
    upstream: &UpstreamSnapshot,
    resolved: &Resolved<'_>,
    (name, target): (&str, &ChainTarget),
) -> Cluster {
    let settings = UpstreamSettings::of(&upstream.upstream);
    let (lb_policy, lb_config) = load_balancer(resolved.resolver.balancing);
    Cluster {
        connect_timeout: Some(protobuf::duration(
            settings.connect_timeout.unwrap_or(resolved.resolver.connect_timeout),
        )),
        circuit_breakers: settings.limits.map(|limits| {
            breakers(Thresholds {
                max_connections: limits.connections.map(protobuf::number),
                max_pending_requests: limits.pending_requests.map(protobuf::number),
                max_requests: limits.concurrent_requests.map(protobuf::number),
                ..Thresholds::default()
            })
        }),
        outlier_detection: Some(outliers(settings.outliers)),
        lb_policy: lb_policy.into(),
        lb_config,
        typed_extension_protocol_options: protocol_options(&upstream.chain.protocol),
        transport_socket: Some(tls::toward(snapshot, target)),
        ..of_instances(name.into())
    }
}

/// A service outside of the mesh.
fn outside(
    snapshot: &ProxySnapshot,
    LinkedServiceSnapshot { sidecar, link, instances }: &LinkedServiceSnapshot,
) -> Cluster {
    Cluster {
        typed_extension_protocol_options: protocol_options(&sidecar.protocol()),
        transport_socket: tls::outside(link),
        ..destination_cluster(snapshot, names::service(snapshot, &link.service), instances)
    }
}

/// A gateway's destination cluster. Envoy resolves hostnames through DNS.
fn destination_cluster(snapshot: &ProxySnapshot, name: String, instances: &[CheckServiceNode]) -> Cluster {
    let timeout = Settings::of(&snapshot.proxy.proxy.config).milliseconds(CONNECT_TIMEOUT_MS);
    let cluster = Cluster {
        connect_timeout: Some(protobuf::duration(timeout.unwrap_or(GATEWAY_CONNECT_TIMEOUT))),
        outlier_detection: Some(OutlierDetection::default()),
        ..of_instances(name.clone())
    };
    if endpoints::have_ips(snapshot, instances) {
        return cluster;
    }
    Cluster {
        cluster_discovery_type: Some(ClusterDiscoveryType::Type(DiscoveryType::StrictDns.into())),
        eds_cluster_config: None,
        dns_lookup_family: DnsLookupFamily::V4Preferred.into(),
        load_assignment: Some(endpoints::assignment(name, endpoints::of(snapshot, false, instances))),
        ..cluster
    }
}

/// An EDS cluster.
fn of_instances(name: String) -> Cluster {
    Cluster {
        name,
        cluster_discovery_type: Some(ClusterDiscoveryType::Type(DiscoveryType::Eds.into())),
        eds_cluster_config: Some(EdsClusterConfig { eds_config: Some(same_stream()), ..EdsClusterConfig::default() }),
        common_lb_config: Some(CommonLbConfig {
            // Disable panic mode: never route to unhealthy endpoints.
            healthy_panic_threshold: Some(Percent { value: 0.0 }),
            ..CommonLbConfig::default()
        }),
        ..Cluster::default()
    }
}

fn breakers(thresholds: Thresholds) -> CircuitBreakers {
    CircuitBreakers { thresholds: vec![thresholds], ..CircuitBreakers::default() }
}

fn outliers(settings: plan::OutlierDetection) -> OutlierDetection {
    OutlierDetection {
        interval: settings.interval.map(protobuf::duration),
        consecutive_5xx: settings.max_failures.map(protobuf::number),
        enforcing_consecutive_5xx: settings.enforcing_percent.map(protobuf::number),
        max_ejection_percent: settings.max_ejection_percent.map(protobuf::number),
        base_ejection_time: settings.base_ejection_time.map(protobuf::duration),
        ..OutlierDetection::default()
    }
}

fn load_balancer(balancing: Balancing) -> (LbPolicy, Option<LbConfig>) {
    match balancing {
        Balancing::LeastRequest { choices } => {
            let choice_count = choices.map(protobuf::number);
            let config = LeastRequestLbConfig { choice_count, ..LeastRequestLbConfig::default() };
            (LbPolicy::LeastRequest, Some(LbConfig::LeastRequestLbConfig(config)))
        }
        Balancing::RingHash { minimum, maximum } => {
            let config = RingHashLbConfig {
                minimum_ring_size: Some(UInt64Value { value: minimum.into() }),
                maximum_ring_size: Some(UInt64Value { value: maximum.into() }),
                ..RingHashLbConfig::default()
            };
            (LbPolicy::RingHash, Some(LbConfig::RingHashLbConfig(config)))
        }
        Balancing::Random => (LbPolicy::Random, None),
        Balancing::Maglev => (LbPolicy::Maglev, None),
        Balancing::RoundRobin => (LbPolicy::RoundRobin, None),
    }
}

/// Enables HTTP/2 for `http2` and `grpc`. Other protocols use HTTP/1.1 or plain TCP.
fn protocol_options(protocol: &str) -> HashMap<String, Any> {
    if !Protocol::named(protocol).is_http2() {
        return HashMap::new();
    }
    let http2 = ProtocolConfig::Http2ProtocolOptions(Http2ProtocolOptions::default());
    let options = HttpProtocolOptions {
        upstream_protocol_options: Some(UpstreamProtocolOptions::ExplicitHttpConfig(ExplicitHttpConfig {
            protocol_config: Some(http2),
        })),
        ..HttpProtocolOptions::default()
    };
    HashMap::from([("envoy.extensions.upstreams.http.v3.HttpProtocolOptions".into(), pack_any(options))])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use lictor_types::CheckStatus;
    use prost::Message;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{
        ingress, instance, resolver, settings, snapshot, target, terminating, upstream, with_upstream,
    };

    fn named(snapshot: &ProxySnapshot, name: &str) -> Cluster {
        clusters(snapshot).into_iter().find(|cluster| cluster.name == name).unwrap()
    }

    fn api() -> String {
        target("api", "dc1").name
    }

    /// The cluster of `api`, whose upstream is configured like this.
    fn configured(config: &Value) -> Cluster {
        let mut snapshot = with_upstream("api", "tcp");
        snapshot.upstreams[0].upstream.config = settings(config);
        named(&snapshot, &api())
    }

    fn seconds(seconds: u64) -> Option<envoy_types::pb::google::protobuf::Duration> {
        Some(protobuf::duration(Duration::from_secs(seconds)))
    }

    fn kind(cluster: &Cluster) -> DiscoveryType {
        let Some(ClusterDiscoveryType::Type(kind)) = cluster.cluster_discovery_type else {
            panic!("not of a plain kind")
        };
        kind.try_into().unwrap()
    }

    #[test]
    fn local_app_uses_configured_address() {
        let address = |snapshot: &ProxySnapshot| {
            let cluster = named(snapshot, names::LOCAL_APP);
            (kind(&cluster), cluster.load_assignment.unwrap().endpoints[0].lb_endpoints[0].clone())
        };
        let mut snapshot = snapshot();
        assert_eq!(address(&snapshot), (DiscoveryType::Static, endpoints::at(endpoints::address("127.0.0.1", 8080))));
        snapshot.proxy.proxy.local_service_address.clear();
        assert_eq!(address(&snapshot), (DiscoveryType::Static, endpoints::at(endpoints::address("127.0.0.1", 8080))));
        snapshot.proxy.proxy.local_service_address = "localhost".into();
        assert_eq!(
            address(&snapshot),
            (DiscoveryType::StrictDns, endpoints::at(endpoints::address("localhost", 8080)))
        );
        snapshot.proxy.proxy.local_service_socket_path = Some("/run/web".into());
        let pipe = Address::Pipe(Pipe { path: "/run/web".into(), mode: 0 });
        assert_eq!(address(&snapshot), (DiscoveryType::Static, endpoints::at(pipe)));
    }

    #[test]
    fn gateway_has_no_local_app_cluster() {
        let names: Vec<String> = clusters(&ingress(&[("api", "http", 8080)])).into_iter().map(|it| it.name).collect();
        assert_eq!(names, [api()]);
    }

    #[test]
    fn external_services_use_eds_or_dns_with_optional_tls() {
        let mut snapshot = terminating(&[("mail", "tcp", "10.9.0.1"), ("shop", "grpc", "shop.example.com")]);
        snapshot.linked[1].link.ca_file = "/etc/ca.pem".into();
        let [mail, shop] = &clusters(&snapshot)[..] else { panic!("one cluster for each is expected") };
        assert_eq!((mail.name.clone(), kind(mail)), (names::service(&snapshot, "mail"), DiscoveryType::Eds));
        assert_eq!((&mail.load_assignment, &mail.transport_socket), (&None, &None));
        let assignments = endpoints::endpoints(&snapshot);
        assert_eq!(assignments.iter().map(|it| &it.cluster_name).collect::<Vec<_>>(), [&mail.name]);
        assert_eq!(kind(shop), DiscoveryType::StrictDns);
        let endpoint = &shop.load_assignment.as_ref().unwrap().endpoints[0].lb_endpoints[0];
        let expected = endpoints::at(endpoints::address("shop.example.com", 443));
        assert_eq!(endpoint.host_identifier, expected.host_identifier);
        assert_eq!(shop.transport_socket, tls::outside(&snapshot.linked[1].link));
        assert!(shop.transport_socket.is_some());
        assert_eq!(shop.typed_extension_protocol_options.len(), 1);
    }

    #[test]
    fn proxy_settings_apply_to_local_app() {
        let mut snapshot = snapshot();
        let plain = named(&snapshot, names::LOCAL_APP);
        assert_eq!(plain.connect_timeout, seconds(5));
        assert_eq!((plain.circuit_breakers, plain.typed_extension_protocol_options.len()), (None, 0));
        snapshot.proxy.proxy.config =
            settings(&json!({"protocol": "grpc", "local_connect_timeout_ms": 2000, "max_inbound_connections": 7}));
        let set = named(&snapshot, names::LOCAL_APP);
        assert_eq!(set.connect_timeout, seconds(2));
        assert_eq!(set.circuit_breakers.unwrap().thresholds[0].max_connections, Some(protobuf::number(7)));
        assert_eq!(set.typed_extension_protocol_options.len(), 1);
    }

    #[test]
    fn upstream_settings_apply_in_either_spelling() {
        for config in [
            json!({
                "connect_timeout_ms": 3000,
                "limits": {"max_connections": 1, "max_pending_requests": 2, "max_concurrent_requests": 3},
                "passive_health_check": {"interval": "10s", "max_failures": 4, "enforcing_consecutive_5xx": 50,
                    "max_ejection_percent": 101, "base_ejection_time": "20s"},
            }),
            json!({
                "ConnectTimeoutMs": 3000,
                "limits": {"MaxConnections": 1, "MaxPendingRequests": 2, "MaxConcurrentRequests": 3},
                "passive_health_check": {"Interval": 10_000_000_000_u64, "MaxFailures": 4, "EnforcingConsecutive5xx": 50,
                    "MaxEjectionPercent": 101, "BaseEjectionTime": 20_000_000_000_u64},
            }),
        ] {
            let cluster = configured(&config);
            assert_eq!(cluster.connect_timeout, seconds(3));
            let number = |number| Some(protobuf::number(number));
            let limits = &cluster.circuit_breakers.unwrap().thresholds[0];
            assert_eq!(
                (limits.max_connections, limits.max_pending_requests, limits.max_requests),
                (number(1), number(2), number(3))
            );
            let expected = OutlierDetection {
                interval: seconds(10),
                consecutive_5xx: number(4),
                enforcing_consecutive_5xx: number(50),
                max_ejection_percent: number(100),
                base_ejection_time: seconds(20),
                ..OutlierDetection::default()
            };
            assert_eq!(cluster.outlier_detection, Some(expected));
        }
    }

    #[test]
    fn upstream_defaults_come_from_resolver_and_envoy() {
        let cluster = configured(&json!({}));
        assert_eq!((kind(&cluster), cluster.connect_timeout), (DiscoveryType::Eds, seconds(5)));
        assert_eq!(cluster.circuit_breakers, None);
        assert_eq!(cluster.outlier_detection, Some(OutlierDetection::default()));
        assert_eq!(cluster.common_lb_config.unwrap().healthy_panic_threshold, Some(Percent { value: 0.0 }));
    }

    #[test]
    fn http2_is_enabled_only_for_http2_and_grpc() {
        for (protocol, options) in [("tcp", 0), ("http", 0), ("http2", 1), ("grpc", 1)] {
            let cluster = named(&with_upstream("api", protocol), &api());
            assert_eq!(cluster.typed_extension_protocol_options.len(), options, "{protocol}");
        }
    }

    #[test]
    fn load_balancer_follows_resolver() {
        let ring = |minimum: u64, maximum: u64| {
            Some(LbConfig::RingHashLbConfig(RingHashLbConfig {
                minimum_ring_size: Some(UInt64Value { value: minimum }),
                maximum_ring_size: Some(UInt64Value { value: maximum }),
                ..RingHashLbConfig::default()
            }))
        };
        let choices = |number| {
            let choice_count = Some(protobuf::number(number));
            Some(LbConfig::LeastRequestLbConfig(LeastRequestLbConfig {
                choice_count,
                ..LeastRequestLbConfig::default()
            }))
        };
        for (configured, policy, config) in [
            (json!({}), LbPolicy::RoundRobin, None),
            (json!({"Policy": "round_robin"}), LbPolicy::RoundRobin, None),
            (json!({"Policy": "random"}), LbPolicy::Random, None),
            (json!({"Policy": "maglev"}), LbPolicy::Maglev, None),
            (
                json!({"Policy": "least_request", "LeastRequestConfig": {"ChoiceCount": 5}}),
                LbPolicy::LeastRequest,
                choices(5),
            ),
            (json!({"Policy": "ring_hash"}), LbPolicy::RingHash, ring(1024, 8 * 1024 * 1024)),
            // Envoy rejects a minimum ring size, even the default, above the maximum.
            (
                json!({"Policy": "ring_hash", "RingHashConfig": {"MaximumRingSize": 500}}),
                LbPolicy::RingHash,
                ring(500, 500),
            ),
        ] {
            let mut snapshot = with_upstream("api", "http");
            let node = snapshot.upstreams[0].chain.nodes.values_mut().next().unwrap();
            node.load_balancer = Some(settings(&configured));
            let cluster = named(&snapshot, &api());
            assert_eq!((cluster.lb_policy(), cluster.lb_config), (policy, config), "{configured}");
        }
    }

    /// `api`, failing over to `dc2` and then to an unsupported peer.
    fn with_failover() -> ProxySnapshot {
        let mut snapshot = with_upstream("api", "http");
        let (here, there) = (target("api", "dc1"), target("api", "dc2"));
        let of_peer =
            ChainTarget { id: "of a peer".into(), peer: "other".into(), name: String::new(), ..there.clone() };
        let chain = &mut snapshot.upstreams[0].chain;
        chain.nodes = BTreeMap::from([resolver(&here.id, &[&there.id, &of_peer.id])]);
        chain.targets.extend([there, of_peer].map(|target| (target.id.clone(), target)));
        snapshot
    }

    #[test]
    fn failover_uses_aggregate_cluster_with_target_name() {
        let snapshot = with_failover();
        let Some(ClusterDiscoveryType::ClusterType(kind)) = named(&snapshot, &api()).cluster_discovery_type else {
            panic!("not made of clusters")
        };
        let members = Aggregate::decode(&*kind.typed_config.unwrap().value).unwrap().clusters;
        assert_eq!(members, [format!("failover-target~0~{}", api()), format!("failover-target~1~{}", api())]);
        let expected = ["dc1", "dc2"].map(|datacenter| Some(tls::toward(&snapshot, &target("api", datacenter))));
        assert_eq!([0, 1].map(|at| named(&snapshot, &members[at]).transport_socket), expected);
    }

    #[test]
    fn every_eds_cluster_has_endpoints() {
        let mut snapshot = with_failover();
        snapshot.upstreams.push(upstream("db", "tcp"));
        let eds_clusters = clusters(&snapshot).into_iter().filter(|cluster| cluster.eds_cluster_config.is_some());
        let mut eds_clusters: Vec<String> = eds_clusters.map(|cluster| cluster.name).collect();
        eds_clusters.sort();
        assert_eq!(eds_clusters.len(), 3);
        let assigned: Vec<String> = endpoints::endpoints(&snapshot).into_iter().map(|it| it.cluster_name).collect();
        assert_eq!(eds_clusters, assigned);
    }

    #[test]
    fn upstreams_with_same_target_share_cluster() {
        let mut snapshot = with_upstream("api", "http");
        let mut other = upstream("api", "http");
        other.upstream.config = settings(&json!({"connect_timeout_ms": 1000}));
        snapshot.upstreams.push(other);
        let names: Vec<String> = clusters(&snapshot).into_iter().map(|cluster| cluster.name).collect();
        assert_eq!(names, [names::LOCAL_APP.to_owned(), api()]);
        assert_eq!(named(&snapshot, &api()).connect_timeout, seconds(5));
    }

    #[test]
    fn encoding_is_deterministic() {
        let written = || {
            let mut snapshot = with_failover();
            snapshot.upstreams.push(upstream("db", "grpc"));
            let more = ["10.0.0.9", "10.0.0.8"].map(|address| instance(address, 20000, CheckStatus::Passing));
            snapshot.upstreams[1].instances.insert(target("db", "dc1").id, more.to_vec());
            crate::resources(&snapshot).unwrap()
        };
        // A two-entry map has the same order half of the time, so repeat.
        let first = written();
        (0..20).for_each(|_| assert_eq!(written(), first));
    }
}
