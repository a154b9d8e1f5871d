//! Exposed paths (the proxy's `Expose`): HTTP paths served without mTLS, because health checkers and metrics scrapers
//! are usually outside the mesh.
//!
//! Invariants
//! - Each listener serves exactly one path.
//! - A check's listener accepts only the agent that runs the check, and the proxy's own host.

use std::collections::BTreeMap;
use std::time::Duration;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::core::v3::TrafficDirection;
use envoy_types::pb::envoy::config::listener::v3::filter_chain_match::ConnectionSourceType;
use envoy_types::pb::envoy::config::listener::v3::{FilterChain, FilterChainMatch, Listener};
use envoy_types::pb::envoy::config::route::v3::route_match::PathSpecifier;
use envoy_types::pb::envoy::config::route::v3::{RouteAction, RouteMatch};
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::http_connection_manager::RouteSpecifier;
use lictor_types::service::KIND_CONNECT_PROXY;

use crate::{ProxySnapshot, clusters, listeners, names, protobuf, routes, transparent};
use lictor_proxy_config::ExposedPath;

/// One exposed path.
struct Exposed {
    path: String,
    protocol: String,
    /// The cluster that serves the path.
    cluster: String,
    /// The application port, if it differs from the one that mesh traffic uses.
    other_port: Option<u16>,
    /// Whether the path is exposed for a health check.
    is_check: bool,
}

/// The paths by listener port. Entries that Envoy would reject are skipped.
fn exposed(snapshot: &ProxySnapshot) -> BTreeMap<u16, Exposed> {
    let proxy = &snapshot.proxy.proxy;
    let mut exposed = BTreeMap::new();
    if snapshot.proxy.kind != KIND_CONNECT_PROXY {
        return exposed;
    }
    for ExposedPath { listener_port, path, protocol, other_port } in ExposedPath::all_of(&snapshot.proxy) {
        let cluster = other_port.map_or(names::LOCAL_APP.into(), |port| format!("exposed_cluster_{port}"));
        exposed.insert(listener_port, Exposed { path, protocol, cluster, other_port, is_check: false });
    }
    for check in snapshot.checks.iter().filter(|check| check.port != 0) {
        let port = check.service_port;
        // gRPC needs its own cluster: `local_app` may not use HTTP/2.
        let (protocol, cluster, other_port) = if check.is_grpc {
            ("http2", format!("exposed_grpc_cluster_{port}"), Some(port))
        } else if port == proxy.local_service_port {
            ("http", names::LOCAL_APP.into(), None)
        } else {
            ("http", format!("exposed_cluster_{port}"), Some(port))
        };
        let (path, protocol) = (check.path.clone(), protocol.into());
        exposed.entry(check.port).or_insert(Exposed { path, protocol, cluster, other_port, is_check: true });
    }
    exposed
}

/// The sources allowed on a check's listener.
fn agent(snapshot: &ProxySnapshot) -> Vec<FilterChainMatch> {
    let source_type = ConnectionSourceType::SameIpOrLoopback.into();
    let here = FilterChainMatch { source_type, ..FilterChainMatch::default() };
    let address = snapshot.agent.parse().ok().map(transparent::exactly);
    let other_sources =
        address.map(|it| FilterChainMatch { source_prefix_ranges: vec![it], ..FilterChainMatch::default() });
    [here].into_iter().chain(other_sources).collect()
}

/// The listeners for exposed paths.
pub(crate) fn listeners(snapshot: &ProxySnapshot) -> Vec<Listener> {
    let listener = |(port, Exposed { path, protocol, cluster, is_check, .. }): (u16, Exposed)| {
        let name: String = path.chars().filter(char::is_ascii_alphanumeric).collect();
        let stat_prefix = format!("exposed_path_filter_{name}_{port}");
        // A check enforces its own timeout.
        let timeout = is_check.then(|| protobuf::duration(Duration::ZERO));
        let mut route = routes::rest(RouteAction { timeout, ..routes::to(cluster) });
        route.r#match = Some(RouteMatch { path_specifier: Some(PathSpecifier::Path(path)), ..RouteMatch::default() });
        let routes = RouteSpecifier::RouteConfig(routes::only_host(&stat_prefix, vec![route]));
        let filters = vec![listeners::requests(listeners::manager(&stat_prefix, &protocol, routes))];
        let callers = if is_check { agent(snapshot).into_iter().map(Some).collect() } else { vec![None] };
        let chain =
            |filter_chain_match| FilterChain { filter_chain_match, filters: filters.clone(), ..FilterChain::default() };
        Listener {
            traffic_direction: TrafficDirection::Inbound.into(),
            filter_chains: callers.into_iter().map(chain).collect(),
            ..listeners::at(&format!("exposed_path_{name}"), listeners::host(snapshot), port)
        }
    };
    exposed(snapshot).into_iter().map(listener).collect()
}

/// Clusters for application ports that only exposed paths use.
pub(crate) fn clusters(snapshot: &ProxySnapshot) -> impl Iterator<Item = Cluster> {
    exposed(snapshot).into_values().filter_map(|it| {
        let port = it.other_port?;
        Some(clusters::application(snapshot, it.cluster, Some(port), &it.protocol))
    })
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::envoy::config::listener::v3::filter;
    use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpConnectionManager;
    use prost::Message;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{ingress, settings, snapshot};
    use lictor_types::check::ExposedCheck;

    fn exposing(paths: &Value) -> ProxySnapshot {
        let mut snapshot = snapshot();
        snapshot.proxy.proxy.expose = settings(&json!({"Paths": paths}));
        snapshot
    }

    #[test]
    fn listener_exposes_one_path_without_mtls() {
        let snapshot = exposing(&json!([
            {"Path": "/health/live", "ListenerPort": 21500, "LocalPathPort": 8080},
            {"Path": "/metrics", "ListenerPort": 21501, "LocalPathPort": 9100, "Protocol": "HTTP2"},
        ]));
        let all = listeners::listeners(&snapshot);
        let names: Vec<_> = all.iter().map(|it| it.name.as_str()).collect();
        let expected = [
            "public_listener:10.0.0.1:20000",
            "exposed_path_healthlive:10.0.0.1:21500",
            "exposed_path_metrics:10.0.0.1:21501",
        ];
        assert_eq!(names, expected);
        for (listener, path, cluster) in
            [(&all[1], "/health/live", "local_app"), (&all[2], "/metrics", "exposed_cluster_9100")]
        {
            let chain = &listener.filter_chains[0];
            assert_eq!(chain.transport_socket, None);
            let Some(filter::ConfigType::TypedConfig(config)) = &chain.filters[0].config_type else {
                panic!("{chain:?}")
            };
            let config = HttpConnectionManager::decode(&*config.value).unwrap();
            let Some(RouteSpecifier::RouteConfig(routes)) = config.route_specifier else { panic!("{chain:?}") };
            let [route] = &routes.virtual_hosts[0].routes[..] else { panic!("{routes:?}") };
            let specifier = route.r#match.as_ref().unwrap().path_specifier.clone();
            assert_eq!(specifier, Some(PathSpecifier::Path(path.into())));
            assert_eq!(route.action, routes::rest(routes::to(cluster.into())).action);
        }
        let names: Vec<_> = clusters::clusters(&snapshot).into_iter().map(|it| it.name).collect();
        assert_eq!(names, ["local_app", "exposed_cluster_9100"]);
    }

    #[test]
    fn check_listener_accepts_only_agent() {
        let check = |path: &str, is_grpc, port| ExposedCheck { path: path.into(), is_grpc, service_port: 8080, port };
        let snapshot = ProxySnapshot {
            checks: vec![
                check("/health", false, 21500),
                check("/grpc.health.v1.Health/Check", true, 21501),
                check("/none/left", false, 0),
            ],
            ..exposing(&json!([{"Path": "/open", "ListenerPort": 1}]))
        };
        let all = listeners(&snapshot);
        let names: Vec<_> = all.iter().map(|it| it.name.as_str()).collect();
        let expected = [
            "exposed_path_open:10.0.0.1:1",
            "exposed_path_health:10.0.0.1:21500",
            "exposed_path_grpchealthv1HealthCheck:10.0.0.1:21501",
        ];
        assert_eq!(names, expected);
        assert_eq!(all[0].filter_chains[0].filter_chain_match, None);
        for listener in &all[1..] {
            let [here, remote] = &listener.filter_chains[..] else { panic!("{listener:?}") };
            let matched = |chain: &FilterChain| chain.filter_chain_match.clone().unwrap();
            assert_eq!(matched(here).source_type, i32::from(ConnectionSourceType::SameIpOrLoopback));
            let agent = transparent::exactly("10.0.0.100".parse().unwrap());
            assert_eq!(matched(remote).source_prefix_ranges, [agent]);
            assert_eq!(here.filters, remote.filters);
        }
        let clusters: Vec<_> = clusters(&snapshot).collect();
        let [grpc] = &clusters[..] else { panic!("{clusters:?}") };
        assert_eq!(grpc.name, "exposed_grpc_cluster_8080");
        assert!(!grpc.typed_extension_protocol_options.is_empty(), "it speaks HTTP/2");
    }

    #[test]
    fn invalid_paths_are_skipped() {
        let path = |path: &str, port: u32| json!({"Path": path, "ListenerPort": port});
        let snapshot =
            exposing(&json!([path("health", 1), path("/a", 0), path("/b", 65536), path("/c", 2), path("/d", 2)]));
        let names: Vec<_> = listeners(&snapshot).into_iter().map(|it| it.name).collect();
        assert_eq!(names, ["exposed_path_c:10.0.0.1:2"]);
        let mut gateway = ingress(&[]);
        gateway.proxy.proxy.expose = snapshot.proxy.proxy.expose.clone();
        assert_eq!(listeners(&gateway), []);
    }
}
