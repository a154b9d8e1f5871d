//! Listeners: the public listener and one per upstream. Gateway listeners are in [`gateways`].

use envoy_types::pb::envoy::config::core::v3::http_protocol_options::HeadersWithUnderscoresAction;
use envoy_types::pb::envoy::config::core::v3::{Address, HttpProtocolOptions, Pipe, TrafficDirection, address};
use envoy_types::pb::envoy::config::listener::v3::listener::ConnectionBalanceConfig;
use envoy_types::pb::envoy::config::listener::v3::listener::connection_balance_config::{BalanceType, ExactBalance};
use envoy_types::pb::envoy::config::listener::v3::{Filter, FilterChain, Listener, filter};
use envoy_types::pb::envoy::config::route::v3::RouteAction;
use envoy_types::pb::envoy::config::route::v3::route_action::HostRewriteSpecifier;
use envoy_types::pb::envoy::extensions::filters::http::grpc_http1_bridge::v3::Config as GrpcBridge;
use envoy_types::pb::envoy::extensions::filters::http::grpc_stats::v3::FilterConfig as GrpcStats;
use envoy_types::pb::envoy::extensions::filters::http::grpc_stats::v3::filter_config::PerMethodStatSpecifier;
use envoy_types::pb::envoy::extensions::filters::http::rbac::v3::Rbac as RequestRbac;
use envoy_types::pb::envoy::extensions::filters::http::router::v3::Router;
use envoy_types::pb::envoy::extensions::filters::network::connection_limit::v3::ConnectionLimit;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::http_connection_manager::{
    ForwardClientCertDetails, PathWithEscapedSlashesAction, RouteSpecifier, SetCurrentClientCertDetails, Tracing,
    UpgradeConfig,
};
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::{
    HttpConnectionManager, HttpFilter, Rds, http_filter,
};
use envoy_types::pb::envoy::extensions::filters::network::rbac::v3::Rbac as ConnectionRbac;
use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::TcpProxy;
use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::tcp_proxy::ClusterSpecifier;
use envoy_types::pb::envoy::r#type::v3::Percent;
use envoy_types::pb::google::protobuf::UInt64Value;
use envoy_types::util::pack_any;
use lictor_types::discovery_chain::{CompiledChain, DEFAULT};
use lictor_types::gateway::{KIND_INGRESS_GATEWAY, KIND_MESH_GATEWAY, KIND_TERMINATING_GATEWAY};
use lictor_types::policy::proxy_config::{BALANCE_INBOUND_CONNECTIONS, BALANCE_OUTBOUND_CONNECTIONS};
use lictor_types::service::Upstream;
use prost::Name;

use crate::access_logs::Logs;
use crate::extensions::{Direction, extended};
use crate::resources::same_stream;
use crate::{ProxySnapshot, UpstreamSnapshot, endpoints, exposed, names, protobuf, rbac, routes, tls, transparent};
use lictor_proxy_config::guards::has_short_client_cert;
use lictor_proxy_config::{AccessLog, EscapedSlashes, InboundSettings, Protocol, Settings, Underscores};

mod gateways;

const PUBLIC: &str = "public_listener";
const GRPC: &str = "grpc";

/// All listeners of a proxy.
pub(crate) fn listeners(snapshot: &ProxySnapshot) -> Vec<Listener> {
    let listeners = match snapshot.proxy.kind.as_str() {
        KIND_INGRESS_GATEWAY => gateways::ingress(snapshot),
        KIND_TERMINATING_GATEWAY => gateways::terminating(snapshot),
        KIND_MESH_GATEWAY => gateways::mesh(snapshot),
        _ => {
            let upstreams = snapshot.upstreams.iter().filter_map(for_upstream);
            let public = extended(snapshot, Direction::Inbound, for_callers(snapshot));
            let outbound = upstreams.chain(transparent::listener(snapshot));
            let outbound = outbound.map(|listener| extended(snapshot, Direction::Outbound, listener));
            [public].into_iter().chain(exposed::listeners(snapshot)).chain(outbound).collect()
        }
    };
    let logs = Logs::of(AccessLog::of(&snapshot.proxy).as_ref());
    listeners.into_iter().map(|listener| logs.add_to(listener)).collect()
}

/// The names of a sidecar's generated listeners for the calls of one direction.
pub(crate) fn names(snapshot: &ProxySnapshot, direction: Direction) -> Vec<String> {
    match direction {
        Direction::Inbound => vec![for_callers(snapshot).name],
        Direction::Outbound => {
            let upstreams = snapshot.upstreams.iter().filter_map(for_upstream);
            upstreams.chain(transparent::listener(snapshot)).map(|listener| listener.name).collect()
        }
    }
}

/// The public listener's bind address.
pub(crate) fn host(snapshot: &ProxySnapshot) -> &str {
    let proxy = &snapshot.proxy;
    let configured = [Settings::of(&proxy.proxy.config).text("bind_address"), &proxy.address];
    configured.into_iter().find(|it| !it.is_empty()).unwrap_or("0.0.0.0")
}

/// Whether a protocol is HTTP-based.
pub(crate) fn is_http(protocol: &str) -> bool {
    Protocol::named(protocol).is_http()
}

/// The public listener.
pub(crate) fn for_callers(snapshot: &ProxySnapshot) -> Listener {
    let proxy = &snapshot.proxy;
    let settings = Settings::of(&proxy.proxy.config);
    Listener {
        traffic_direction: TrafficDirection::Inbound.into(),
        connection_balance_config: balance(settings.text(BALANCE_INBOUND_CONNECTIONS)),
        filter_chains: vec![inbound_chain(snapshot, PUBLIC, names::LOCAL_APP)],
        ..at(PUBLIC, host(snapshot), settings.port("bind_port").unwrap_or(proxy.port))
    }
}

/// An inbound filter chain: mTLS and intentions in front of `cluster`.
fn inbound_chain(snapshot: &ProxySnapshot, stat_prefix: &str, cluster: &str) -> FilterChain {
    let carries = if is_http(&snapshot.protocol()) {
        requests(manager_for_callers(snapshot, stat_prefix, cluster))
    } else {
        connections(stat_prefix, cluster.into())
    };
    let filters = [guards(snapshot), vec![carries]].concat();
    FilterChain { filters, transport_socket: Some(tls::for_callers(snapshot)), ..FilterChain::default() }
}

/// The network filters that run before proxying. For HTTP protocols, RBAC applies per request instead.
pub(crate) fn guards(snapshot: &ProxySnapshot) -> Vec<Filter> {
    let limit = InboundSettings::of(&snapshot.proxy, &snapshot.mesh_http).max_connections.map(|limit| {
        let max_connections = Some(UInt64Value { value: limit.into() });
        let stat_prefix = "inbound_connection_limit".into();
        filter(
            "envoy.filters.network.connection_limit",
            ConnectionLimit { stat_prefix, max_connections, ..ConnectionLimit::default() },
        )
    });
    let allowed = (!is_http(&snapshot.protocol())).then(|| {
        let rules = Some(rbac::rules(snapshot));
        let allowed = ConnectionRbac { rules, stat_prefix: "connect_authz".into(), ..ConnectionRbac::default() };
        filter("envoy.filters.network.rbac", allowed)
    });
    allowed.into_iter().chain(limit).collect()
}

fn manager_for_callers(snapshot: &ProxySnapshot, stat_prefix: &str, cluster: &str) -> HttpConnectionManager {
    let (settings, protocol) = (InboundSettings::of(&snapshot.proxy, &snapshot.mesh_http), snapshot.protocol());
    let route = routes::rest(RouteAction {
        timeout: settings.request_timeout.map(protobuf::duration),
        idle_timeout: settings.idle_timeout.map(protobuf::duration),
        // An external service may use virtual hosts, and does not know mesh hostnames.
        host_rewrite_specifier: (cluster != names::LOCAL_APP)
            .then(|| HostRewriteSpecifier::AutoHostRewrite(protobuf::truth(true))),
        ..routes::to(cluster.into())
    });
    let routes = RouteSpecifier::RouteConfig(routes::only_host(stat_prefix, vec![route]));
    let rules = Some(rbac::rules(snapshot));
    let allowed = request_filter("envoy.filters.http.rbac", RequestRbac { rules, ..RequestRbac::default() });
    let paths = settings.normalization;
    let escaped = match paths.escaped_slashes {
        None => PathWithEscapedSlashesAction::ImplementationSpecificDefault,
        Some(EscapedSlashes::Keep) => PathWithEscapedSlashesAction::KeepUnchanged,
        Some(EscapedSlashes::Reject) => PathWithEscapedSlashesAction::RejectRequest,
        Some(EscapedSlashes::Redirect) => PathWithEscapedSlashesAction::UnescapeAndRedirect,
        Some(EscapedSlashes::Unescape) => PathWithEscapedSlashesAction::UnescapeAndForward,
    };
    let underscores = paths.underscores.map(|action| match action {
        Underscores::Allow => HeadersWithUnderscoresAction::Allow,
        Underscores::Reject => HeadersWithUnderscoresAction::RejectRequest,
        Underscores::Drop => HeadersWithUnderscoresAction::DropHeader,
    });
    let manager = manager(stat_prefix, &protocol, routes);
    let manager = HttpConnectionManager {
        // RBAC goes first, so that a denied request reaches no other filter.
        http_filters: [vec![allowed], manager.http_filters].concat(),
        normalize_path: Some(protobuf::truth(!paths.keeps_path)),
        merge_slashes: paths.merges_slashes,
        path_with_escaped_slashes_action: escaped.into(),
        common_http_protocol_options: underscores.map(|action| HttpProtocolOptions {
            headers_with_underscores_action: action.into(),
            ..HttpProtocolOptions::default()
        }),
        max_request_headers_kb: settings.max_headers_kb.map(protobuf::number),
        ..manager
    };
    if !settings.forwards_client_cert {
        return manager;
    }
    let has_certificates = !has_short_client_cert(&snapshot.proxy);
    let details = SetCurrentClientCertDetails {
        subject: Some(protobuf::truth(true)),
        cert: has_certificates,
        chain: has_certificates,
        dns: true,
        uri: true,
        ..SetCurrentClientCertDetails::default()
    };
    HttpConnectionManager {
        forward_client_cert_details: ForwardClientCertDetails::AppendForward.into(),
        set_current_client_cert_details: Some(details),
        ..manager
    }
}

/// An upstream's listener. `None` if it has no local port or socket, like those that config entries add.
pub(crate) fn for_upstream(snapshot: &UpstreamSnapshot) -> Option<Listener> {
    let upstream = &snapshot.upstream;
    let settings = Settings::of(&upstream.config);
    let name = names::upstream(upstream);
    let listener = match upstream {
        Upstream { local_bind_port: 0, local_bind_socket_path: Some(path), local_bind_socket_mode: mode, .. } => {
            let mode = mode.as_deref().and_then(|mode| u32::from_str_radix(mode, 8).ok()).unwrap_or_default();
            let address = address::Address::Pipe(Pipe { path: path.clone(), mode });
            Listener {
                name: format!("{name}:{path}"),
                address: Some(Address { address: Some(address) }),
                ..Listener::default()
            }
        }
        Upstream { local_bind_port: 0, .. } => return None,
        Upstream { local_bind_address: host, local_bind_port: port, .. } => {
            at(&name, if host.is_empty() { "127.0.0.1" } else { host }, *port)
        }
    };
    Some(Listener {
        connection_balance_config: balance(settings.text(BALANCE_OUTBOUND_CONNECTIONS)),
        ..outbound(listener, to_upstream(snapshot)?)
    })
}

/// The filter that proxies to an upstream.
pub(crate) fn to_upstream(snapshot: &UpstreamSnapshot) -> Option<Filter> {
    let UpstreamSnapshot { upstream, chain, .. } = snapshot;
    along(chain, &stat_prefix(&chain.service, &chain.datacenter), names::upstream(upstream))
}

/// The stat prefix for traffic to a service.
pub(crate) fn stat_prefix(service: &str, datacenter: &str) -> String {
    format!("upstream.{service}.{DEFAULT}.{DEFAULT}.{datacenter}")
}

/// The filter for a chain: a TCP proxy, or an HTTP connection manager with the named routes.
fn along(chain: &CompiledChain, stat_prefix: &str, routes: String) -> Option<Filter> {
    if !is_http(&chain.protocol) {
        return Some(connections(stat_prefix, routes::cluster(chain, &chain.start)?));
    }
    let routes = RouteSpecifier::Rds(Rds { route_config_name: routes, config_source: Some(same_stream()) });
    Some(requests(manager(stat_prefix, &chain.protocol, routes)))
}

/// Makes `listener` an outbound listener with `filter`.
fn outbound(listener: Listener, filter: Filter) -> Listener {
    Listener {
        traffic_direction: TrafficDirection::Outbound.into(),
        filter_chains: vec![FilterChain { filters: vec![filter], ..FilterChain::default() }],
        ..listener
    }
}

/// A listener without filters. The name includes the address, because Envoy cannot change a listener's address.
pub(crate) fn at(name: &str, host: &str, port: u16) -> Listener {
    Listener {
        name: format!("{name}:{host}:{port}"),
        address: Some(Address { address: Some(endpoints::address(host, port)) }),
        ..Listener::default()
    }
}

/// Connection balancing across Envoy's worker threads.
fn balance(configured: &str) -> Option<ConnectionBalanceConfig> {
    let balance_type = Some(BalanceType::ExactBalance(ExactBalance {}));
    (configured == "exact_balance").then_some(ConnectionBalanceConfig { balance_type })
}

/// A TCP proxy filter to one cluster.
pub(crate) fn connections(stat_prefix: &str, cluster: String) -> Filter {
    let cluster_specifier = Some(ClusterSpecifier::Cluster(cluster));
    let proxy = TcpProxy { stat_prefix: stat_prefix.into(), cluster_specifier, ..TcpProxy::default() };
    filter("envoy.filters.network.tcp_proxy", proxy)
}

pub(crate) fn requests(manager: HttpConnectionManager) -> Filter {
    filter("envoy.filters.network.http_connection_manager", manager)
}

/// An HTTP connection manager with `routes`.
pub(crate) fn manager(stat_prefix: &str, protocol: &str, routes: RouteSpecifier) -> HttpConnectionManager {
    let router = request_filter("envoy.filters.http.router", Router::default());
    let every_method = Some(PerMethodStatSpecifier::StatsForAllMethods(protobuf::truth(true)));
    let stats = GrpcStats { per_method_stat_specifier: every_method, ..GrpcStats::default() };
    let websocket = UpgradeConfig { upgrade_type: "websocket".into(), ..UpgradeConfig::default() };
    let (http_filters, upgrade_configs) = if protocol == GRPC {
        let stats = request_filter("envoy.filters.http.grpc_stats", stats);
        let bridge = request_filter("envoy.filters.http.grpc_http1_bridge", GrpcBridge::default());
        (vec![stats, bridge, router], Vec::new())
    } else {
        (vec![router], vec![websocket])
    };
    HttpConnectionManager {
        stat_prefix: stat_prefix.into(),
        http_filters,
        upgrade_configs,
        route_specifier: Some(routes),
        // Only requests that ask for it are traced.
        tracing: Some(Tracing { random_sampling: Some(Percent { value: 0.0 }), ..Tracing::default() }),
        ..HttpConnectionManager::default()
    }
}

fn filter(name: &str, settings: impl Name) -> Filter {
    Filter { name: name.into(), config_type: Some(filter::ConfigType::TypedConfig(pack_any(settings))) }
}

pub(crate) fn request_filter(name: &str, settings: impl Name) -> HttpFilter {
    HttpFilter {
        name: name.into(),
        config_type: Some(http_filter::ConfigType::TypedConfig(pack_any(settings))),
        ..HttpFilter::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prost::Message;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{settings, snapshot, upstream, with_upstream};

    fn configured(config: &Value) -> ProxySnapshot {
        let mut snapshot = snapshot();
        snapshot.proxy.proxy.config = settings(config);
        snapshot
    }

    fn filters(listener: &Listener) -> Vec<&str> {
        let [chain] = &listener.filter_chains[..] else { panic!("one way in is expected: {listener:?}") };
        chain.filters.iter().map(|filter| filter.name.as_str()).collect()
    }

    /// The config of a listener's last filter.
    fn last<T: Message + Default>(listener: &Listener) -> T {
        let Some(filter::ConfigType::TypedConfig(config)) =
            &listener.filter_chains[0].filters.last().unwrap().config_type
        else {
            panic!("no typed config")
        };
        T::decode(&*config.value).unwrap()
    }

    fn dialed(upstream: &UpstreamSnapshot) -> (String, address::Address) {
        let listener = for_upstream(upstream).unwrap();
        (listener.name, listener.address.unwrap().address.unwrap())
    }

    #[test]
    fn public_listener_enforces_mtls_and_intentions() {
        let snapshot = configured(&json!({"max_inbound_connections": 7}));
        let listener = for_callers(&snapshot);
        assert_eq!(listener.name, "public_listener:10.0.0.1:20000");
        assert_eq!(listener.filter_chains[0].transport_socket, Some(tls::for_callers(&snapshot)));
        let expected = ["rbac", "connection_limit", "tcp_proxy"].map(|name| format!("envoy.filters.network.{name}"));
        assert_eq!(filters(&listener), expected);
        let proxy: TcpProxy = last(&listener);
        assert_eq!(proxy.cluster_specifier, Some(ClusterSpecifier::Cluster("local_app".into())));
    }

    #[test]
    fn rbac_is_first_http_filter() {
        for protocol in ["http", "http2", "grpc", "HTTP"] {
            let snapshot = configured(&json!({"protocol": protocol}));
            let listener = for_callers(&snapshot);
            assert_eq!(listener.filter_chains[0].transport_socket, Some(tls::for_callers(&snapshot)));
            assert_eq!(filters(&listener), ["envoy.filters.network.http_connection_manager"]);
            let manager: HttpConnectionManager = last(&listener);
            assert_eq!(manager.normalize_path, Some(protobuf::truth(true)));
            let rules = RequestRbac { rules: Some(rbac::rules(&snapshot)), ..RequestRbac::default() };
            assert_eq!(manager.http_filters[0], request_filter("envoy.filters.http.rbac", rules), "{protocol}");
            assert_eq!(manager.http_filters.last().unwrap().name, "envoy.filters.http.router");
        }
    }

    #[test]
    fn mesh_http_settings_apply_to_public_listener() {
        let plain = configured(&json!({"protocol": "http"}));
        let manager: HttpConnectionManager = last(&for_callers(&plain));
        assert_eq!((manager.merge_slashes, manager.common_http_protocol_options.is_none()), (false, true));
        assert_eq!(manager.forward_client_cert_details(), ForwardClientCertDetails::AppendForward);
        let mesh_http = settings(&json!({"SanitizeXForwardedClientCert": true, "Incoming": {"RequestNormalization": {
            "InsecureDisablePathNormalization": true, "MergeSlashes": true,
            "PathWithEscapedSlashesAction": "REJECT_REQUEST", "HeadersWithUnderscoresAction": "DROP_HEADER",
        }}}));
        let manager: HttpConnectionManager = last(&for_callers(&ProxySnapshot { mesh_http, ..plain }));
        assert_eq!((manager.merge_slashes, manager.normalize_path), (true, Some(protobuf::truth(false))));
        assert_eq!(manager.path_with_escaped_slashes_action(), PathWithEscapedSlashesAction::RejectRequest);
        let underscores = manager.common_http_protocol_options.as_ref().unwrap().headers_with_underscores_action();
        assert_eq!(underscores, HeadersWithUnderscoresAction::DropHeader);
        assert_eq!(manager.forward_client_cert_details(), ForwardClientCertDetails::Sanitize);
    }

    #[test]
    fn proxy_settings_apply_to_public_listener() {
        let config = json!({
            "protocol": "http", "bind_address": "::", "bind_port": 21000, "local_request_timeout_ms": 0,
            "local_idle_timeout_ms": 1500, "balance_inbound_connections": "exact_balance",
        });
        let listener = for_callers(&configured(&config));
        assert_eq!(listener.name, "public_listener::::21000");
        assert!(listener.connection_balance_config.is_some());
        let Some(RouteSpecifier::RouteConfig(routes)) = last::<HttpConnectionManager>(&listener).route_specifier else {
            panic!("no routes of its own")
        };
        let expected = routes::rest(RouteAction {
            timeout: Some(protobuf::duration(Duration::ZERO)),
            idle_timeout: Some(protobuf::duration(Duration::from_millis(1500))),
            ..routes::to("local_app".into())
        });
        assert_eq!(routes.virtual_hosts[0].routes, [expected]);
    }

    #[test]
    fn short_client_cert_header_has_no_certificates() {
        for is_short in [false, true] {
            let config = json!({"protocol": "http", "short_client_cert_header": is_short});
            let manager: HttpConnectionManager = last(&for_callers(&configured(&config)));
            let details = manager.set_current_client_cert_details.unwrap();
            assert_eq!((details.cert, details.chain, details.uri), (!is_short, !is_short, true));
        }
    }

    #[test]
    fn header_limit_is_clamped() {
        for (kilobytes, expected) in [(96, Some(96)), (0, None), (10_000, Some(8192))] {
            let config = json!({"protocol": "http", "max_request_headers_kb": kilobytes});
            let manager: HttpConnectionManager = last(&for_callers(&configured(&config)));
            assert_eq!(manager.max_request_headers_kb, expected.map(protobuf::number), "{kilobytes}");
        }
    }

    #[test]
    fn proxy_without_address_binds_wildcard() {
        let mut snapshot = snapshot();
        snapshot.proxy.address.clear();
        assert_eq!(for_callers(&snapshot).name, "public_listener:0.0.0.0:20000");
    }

    #[test]
    fn upstream_listener_uses_local_bind_settings() {
        let mut api = upstream("api", "tcp");
        let (name, address) = dialed(&api);
        assert_eq!(name, "api:127.0.0.1:9191");
        assert_eq!(address, endpoints::address("127.0.0.1", 9191));
        api.upstream.local_bind_address = "127.0.0.2".into();
        assert_eq!(dialed(&api).0, "api:127.0.0.2:9191");
        api.upstream.local_bind_port = 0;
        assert_eq!(for_upstream(&api), None);
        api.upstream.local_bind_socket_path = Some("/run/api.sock".into());
        api.upstream.local_bind_socket_mode = Some("0600".into());
        let pipe = address::Address::Pipe(Pipe { path: "/run/api.sock".into(), mode: 0o600 });
        assert_eq!(dialed(&api), ("api:/run/api.sock".into(), pipe));
    }

    #[test]
    fn upstream_protocol_selects_filter() {
        let tcp: TcpProxy = last(&for_upstream(&upstream("api", "tcp")).unwrap());
        assert_eq!(tcp.stat_prefix, "upstream.api.default.default.dc1");
        let chain = &upstream("api", "tcp").chain;
        assert_eq!(tcp.cluster_specifier, routes::cluster(chain, &chain.start).map(ClusterSpecifier::Cluster));
        for protocol in ["http", "http2", "grpc"] {
            let snapshot = with_upstream("api", protocol);
            let manager: HttpConnectionManager = last(&listeners(&snapshot)[1]);
            let Some(RouteSpecifier::Rds(routes)) = manager.route_specifier else {
                panic!("the routes do not come from RDS")
            };
            assert_eq!(routes.route_config_name, routes::routes(&snapshot)[0].name);
        }
    }
}
