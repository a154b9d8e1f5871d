//! Gateway listeners.

use std::collections::BTreeMap;

use envoy_types::pb::envoy::config::core::v3::TrafficDirection;
use envoy_types::pb::envoy::config::listener::v3::{
    FilterChain, FilterChainMatch, Listener, ListenerFilter, listener_filter,
};
use envoy_types::pb::envoy::extensions::filters::listener::tls_inspector::v3::TlsInspector;
use envoy_types::util::pack_any;
use lictor_types::service::ServiceAddress;
use serde_json::Value;

use super::{along, at, connections, inbound_chain, is_http, outbound, stat_prefix};
use crate::{LinkedServiceSnapshot, PassthroughSnapshot, ProxySnapshot, names};

/// A nonexistent cluster. Connections routed to it are closed.
const BLACKHOLE_CLUSTER: &str = "nobody";

/// A gateway's bind addresses: its registered address, unless settings replace or extend it. A duplicate keeps its
/// first name.
fn addresses(snapshot: &ProxySnapshot) -> Vec<(String, ServiceAddress)> {
    let (gateway, config) = (&snapshot.proxy, &snapshot.proxy.proxy.config);
    let is_set = |name: &str| config.get(name).is_some_and(|it| *it == true);
    let own = ("default".to_owned(), ServiceAddress { address: gateway.address.clone(), port: gateway.port });
    let own = (!is_set("envoy_gateway_no_default_bind")).then_some(own);
    let tagged = gateway.tagged_addresses.iter().filter(|_| is_set("envoy_gateway_bind_tagged_addresses"));
    let tagged = tagged.map(|(name, address)| (name.clone(), address.clone()));
    let configured = config.get("envoy_gateway_bind_addresses").and_then(Value::as_object).into_iter().flatten();
    let configured =
        configured.filter_map(|(name, address)| Some((name.clone(), serde_json::from_value(address.clone()).ok()?)));
    let mut addresses: Vec<(String, ServiceAddress)> = Vec::new();
    for (name, mut at) in own.into_iter().chain(tagged).chain(configured) {
        if at.address.is_empty() {
            at.address = "0.0.0.0".into();
        }
        if !addresses.iter().any(|(_, existing)| *existing == at) {
            addresses.push((name, at));
        }
    }
    addresses
}

/// An ingress gateway's listeners on each bind address. The addresses' own ports are ignored.
pub(super) fn ingress(snapshot: &ProxySnapshot) -> Vec<Listener> {
    let mut listeners = BTreeMap::new();
    for (_, ServiceAddress { address, .. }) in addresses(snapshot) {
        for service in &snapshot.upstreams {
            let (chain, port) = (&service.chain, service.upstream.local_bind_port);
            // HTTP services share a port; the routes distinguish them by host.
            let (name, stat_prefix) = if is_http(&chain.protocol) {
                (chain.protocol.clone(), format!("ingress_upstream_{port}"))
            } else {
                (names::upstream(&service.upstream), stat_prefix(&chain.service, &chain.datacenter))
            };
            if let Some(filter) = along(chain, &stat_prefix, port.to_string()) {
                listeners.entry((address.clone(), port)).or_insert_with(|| outbound(at(&name, &address, port), filter));
            }
        }
    }
    listeners.into_values().collect()
}

/// A terminating gateway's listener. SNI selects the service, each with its own certificate and intentions.
pub(super) fn terminating(snapshot: &ProxySnapshot) -> Vec<Listener> {
    let way = |LinkedServiceSnapshot { sidecar, link, .. }: &LinkedServiceSnapshot| {
        let name = names::service(snapshot, &link.service);
        let way = inbound_chain(sidecar, &stat_prefix(&link.service, &snapshot.datacenter), &name);
        (name, way)
    };
    by_name(snapshot, "terminating_gateway", snapshot.linked.iter().map(way))
}

/// A mesh gateway's listener. It routes by SNI and does not terminate the end-to-end mTLS.
pub(super) fn mesh(snapshot: &ProxySnapshot) -> Vec<Listener> {
    let way = |it: &PassthroughSnapshot| {
        let cluster = names::passed_on(snapshot, it);
        let (server_name, stat_prefix) = match it.service {
            Some(_) => (cluster.clone(), "mesh_gateway_local"),
            None => (format!("*.{cluster}"), "mesh_gateway_remote"),
        };
        let filters = vec![connections(&format!("{stat_prefix}.{cluster}"), cluster)];
        (server_name, FilterChain { filters, ..FilterChain::default() })
    };
    by_name(snapshot, "mesh_gateway", snapshot.passed_on.iter().map(way))
}

/// A listener on each bind address, with one filter chain per SNI name.
///
/// Consul routes to whichever cluster the SNI names. That would also expose internal clusters, such as Envoy's admin
/// pages.
fn by_name(
    snapshot: &ProxySnapshot,
    stat_prefix: &str,
    ways: impl Iterator<Item = (String, FilterChain)>,
) -> Vec<Listener> {
    // Deduplicate names that differ only in case: Envoy rejects duplicate matches.
    let ways: BTreeMap<String, FilterChain> = ways.collect();
    let way = |(name, way)| {
        let by_sni = FilterChainMatch { server_names: vec![name], ..FilterChainMatch::default() };
        FilterChain { filter_chain_match: Some(by_sni), ..way }
    };
    // Envoy rejects a listener without filter chains, and health checks need it to listen.
    let rest =
        FilterChain { filters: vec![connections(stat_prefix, BLACKHOLE_CLUSTER.into())], ..FilterChain::default() };
    let ways: Vec<FilterChain> = ways.into_iter().map(way).chain([rest]).collect();
    let listener = |(name, ServiceAddress { address, port }): (String, ServiceAddress)| Listener {
        traffic_direction: TrafficDirection::Inbound.into(),
        listener_filters: vec![tls_inspector()],
        filter_chains: ways.clone(),
        ..at(&name, &address, port)
    };
    addresses(snapshot).into_iter().map(listener).collect()
}

/// The TLS inspector, which reads the SNI.
fn tls_inspector() -> ListenerFilter {
    ListenerFilter {
        name: "envoy.filters.listener.tls_inspector".into(),
        config_type: Some(listener_filter::ConfigType::TypedConfig(pack_any(TlsInspector::default()))),
        ..ListenerFilter::default()
    }
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::envoy::config::listener::v3::filter;
    use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::{TcpProxy, tcp_proxy::ClusterSpecifier};
    use lictor_types::CheckStatus;
    use prost::Message;
    use serde_json::json;

    use super::*;
    use crate::testing::{TRUST_DOMAIN, ingress, instance, settings, terminating};
    use crate::{clusters, endpoints, routes, tls};

    fn names(listeners: &[Listener]) -> Vec<&str> {
        listeners.iter().map(|listener| listener.name.as_str()).collect()
    }

    #[test]
    fn http_services_share_port_and_tcp_services_do_not() {
        let snapshot = ingress(&[("api", "http", 8080), ("web", "http", 8080), ("db", "tcp", 5432)]);
        let listeners = super::super::listeners(&snapshot);
        assert_eq!(names(&listeners), ["db:10.0.0.1:5432", "http:10.0.0.1:8080"]);
        assert!(
            listeners.iter().all(|it| it.filter_chains.len() == 1 && it.filter_chains[0].transport_socket.is_none())
        );
        let filter = |at: usize| &listeners[at].filter_chains[0].filters[0];
        let db = &snapshot.upstreams[2].chain;
        assert_eq!(Some(filter(0)), along(db, "upstream.db.default.default.dc1", String::new()).as_ref());
        let routes = routes::routes(&snapshot);
        assert_eq!(routes.len(), 1);
        let http = along(&snapshot.upstreams[0].chain, "ingress_upstream_8080", routes[0].name.clone());
        assert_eq!(Some(filter(1)), http.as_ref());
    }

    #[test]
    fn terminating_gateway_has_chain_per_service_and_rejects_others() {
        let mut snapshot = terminating(&[("Mail", "tcp", "10.9.0.1"), ("shop", "http", "shop.example.com")]);
        snapshot.linked[0].sidecar.default_allow = true;
        let listeners = super::super::listeners(&snapshot);
        assert_eq!(names(&listeners), ["default:10.0.0.1:8443"]);
        let [mail, shop, rest] = &listeners[0].filter_chains[..] else { panic!("{listeners:?}") };
        for (way, linked) in [mail, shop].into_iter().zip(&snapshot.linked) {
            let server_names = &way.filter_chain_match.as_ref().unwrap().server_names;
            let cluster = format!("{}.default.dc1.internal.{TRUST_DOMAIN}", linked.link.service.to_lowercase());
            assert_eq!(*server_names, [cluster]);
            assert_eq!(way.transport_socket, Some(tls::for_callers(&linked.sidecar)));
        }
        assert_ne!(mail.transport_socket, shop.transport_socket);
        assert_eq!(mail.filters[0].name, "envoy.filters.network.rbac");
        assert_eq!((rest.filter_chain_match.as_ref(), rest.transport_socket.as_ref()), (None, None));
        assert_eq!(rest.filters, [connections("terminating_gateway", "nobody".into())]);
        let clusters: Vec<String> = clusters::clusters(&snapshot).into_iter().map(|it| it.name).collect();
        assert!(!clusters.contains(&BLACKHOLE_CLUSTER.to_owned()), "{clusters:?}");
    }

    #[test]
    fn mesh_gateway_routes_by_sni() {
        let passed_on = |service: Option<&str>, datacenter: &str| PassthroughSnapshot {
            service: service.map(str::to_owned),
            datacenter: datacenter.into(),
            instances: Some(vec![instance("10.0.0.2", 20000, CheckStatus::Passing)]),
        };
        let mut snapshot = terminating(&[]);
        snapshot.proxy.kind = "mesh-gateway".into();
        snapshot.passed_on = vec![passed_on(None, "dc2"), passed_on(Some("v1.web"), "dc1")];
        let listeners = super::super::listeners(&snapshot);
        assert_eq!(names(&listeners), ["default:10.0.0.1:8443"]);
        let server_names = ["*.dc2", "v1.web.default.dc1"].map(|name| format!("{name}.internal.{TRUST_DOMAIN}"));
        let clusters: Vec<String> = clusters::clusters(&snapshot).into_iter().map(|it| it.name).collect();
        assert_eq!(clusters.join(" "), server_names.join(" ").replace("*.", ""));
        let ways = &listeners[0].filter_chains;
        assert_eq!(ways.len(), 3);
        for ((way, server_names), cluster) in ways.iter().zip(&server_names).zip(&clusters) {
            assert_eq!(way.filter_chain_match.as_ref().unwrap().server_names, [server_names.as_str()]);
            assert_eq!(way.transport_socket, None);
            let Some(filter::ConfigType::TypedConfig(config)) = &way.filters[0].config_type else { panic!("{way:?}") };
            let proxy = TcpProxy::decode(&*config.value).unwrap();
            assert_eq!(proxy.cluster_specifier, Some(ClusterSpecifier::Cluster(cluster.clone())));
        }
        let mut config: Vec<String> = endpoints::endpoints(&snapshot).into_iter().map(|it| it.cluster_name).collect();
        config.sort_by_key(|name| clusters.iter().position(|it| it == name));
        assert_eq!(config, clusters);
    }

    #[test]
    fn gateway_bind_addresses_are_configurable() {
        let mut snapshot = ingress(&[("db", "tcp", 5432)]);
        snapshot.proxy.address.clear();
        assert_eq!(names(&super::ingress(&snapshot)), ["db:0.0.0.0:5432"]);
        let wan = ServiceAddress { address: "192.0.2.1".into(), port: 443 };
        snapshot.proxy.tagged_addresses.insert("wan".into(), wan);
        snapshot.proxy.proxy.config = settings(&json!({
            "envoy_gateway_no_default_bind": true,
            "envoy_gateway_bind_tagged_addresses": true,
            "envoy_gateway_bind_addresses": {"more": {"Address": "10.0.0.7", "Port": 8443}},
        }));
        assert_eq!(names(&super::ingress(&snapshot)), ["db:10.0.0.7:5432", "db:192.0.2.1:5432"]);
    }
}
