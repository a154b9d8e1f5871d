//! Transparent proxy. Outbound traffic is redirected to one port and routed by its original destination: a service's
//! virtual IP, a directly dialed instance, or an address outside the mesh.
//!
//! Invariants
//! - No two filter chains match the same address: Envoy would reject the listener.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::cluster::v3::cluster::{ClusterDiscoveryType, DiscoveryType, LbPolicy};
use envoy_types::pb::envoy::config::core::v3::{Address, CidrRange, TrafficDirection};
use envoy_types::pb::envoy::config::listener::v3::{
    AdditionalAddress, Filter, FilterChain, FilterChainMatch, Listener, ListenerFilter, listener_filter,
};
use envoy_types::pb::envoy::extensions::filters::listener::original_dst::v3::OriginalDst;
use envoy_types::util::pack_any;
use lictor_types::CheckServiceNode;
use lictor_types::discovery_chain::ChainTarget;

use crate::{ProxySnapshot, UpstreamSnapshot, endpoints, listeners, protobuf, tls};
use lictor_proxy_config::{TransparentPlan, endpoint};

const LISTENER: &str = "outbound_listener";
/// The cluster of all that is outside of the mesh.
const OUTSIDE: &str = "original-destination";
/// The connect timeout of original-destination clusters.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The outbound listener. `None` if the proxy is not transparent or has no destinations.
pub(crate) fn listener(snapshot: &ProxySnapshot) -> Option<Listener> {
    if !snapshot.proxy.is_transparent() {
        return None;
    }
    let mut taken = BTreeSet::new();
    let mut to = |addresses: BTreeSet<IpAddr>, filter: Filter| {
        let ranges: Vec<_> = addresses.into_iter().filter(|address| taken.insert(*address)).map(exactly).collect();
        let matched = FilterChainMatch { prefix_ranges: ranges, ..FilterChainMatch::default() };
        (!matched.prefix_ranges.is_empty()).then(|| FilterChain { filter_chain_match: Some(matched), ..only(filter) })
    };
    let mut filter_chains = Vec::new();
    for upstream in called_here(snapshot) {
        filter_chains.extend(listeners::to_upstream(upstream).and_then(|it| to(upstream.virtual_ips(), it)));
    }
    for (target, instances) in dialed_directly(snapshot) {
        let stat_prefix = listeners::stat_prefix(&target.service, &target.datacenter);
        let addresses = instances.iter().filter_map(|it| endpoint::address(it, true).0.parse().ok()).collect();
        filter_chains.extend(to(addresses, listeners::connections(&stat_prefix, passthrough(target))));
    }
    let outside = format!("upstream.{OUTSIDE}");
    let outside = (!snapshot.mesh_destinations_only).then(|| only(listeners::connections(&outside, OUTSIDE.into())));
    if filter_chains.is_empty() && outside.is_none() {
        return None;
    }
    let port = TransparentPlan::port_of(&snapshot.proxy);
    // Not every host has an IPv6 loopback address.
    let speaks_ipv6 = listeners::host(snapshot).parse::<Ipv6Addr>().is_ok();
    let loopback = AdditionalAddress {
        address: Some(Address { address: Some(endpoints::address("::1", port)) }),
        ..AdditionalAddress::default()
    };
    Some(Listener {
        traffic_direction: TrafficDirection::Outbound.into(),
        additional_addresses: speaks_ipv6.then_some(loopback).into_iter().collect(),
        filter_chains,
        default_filter_chain: outside,
        // Restores the original destination address.
        listener_filters: vec![ListenerFilter {
            name: "envoy.filters.listener.original_dst".into(),
            config_type: Some(listener_filter::ConfigType::TypedConfig(pack_any(OriginalDst {}))),
            ..ListenerFilter::default()
        }],
        ..listeners::at(LISTENER, "127.0.0.1", port)
    })
}

/// The original-destination clusters.
pub(crate) fn clusters(snapshot: &ProxySnapshot) -> Vec<Cluster> {
    if !snapshot.proxy.is_transparent() {
        return Vec::new();
    }
    let as_dialed = |name: String| Cluster {
        name,
        cluster_discovery_type: Some(ClusterDiscoveryType::Type(DiscoveryType::OriginalDst.into())),
        lb_policy: LbPolicy::ClusterProvided.into(),
        connect_timeout: Some(protobuf::duration(CONNECT_TIMEOUT)),
        ..Cluster::default()
    };
    let outside = (!snapshot.mesh_destinations_only).then(|| as_dialed(OUTSIDE.into()));
    let directly = dialed_directly(snapshot).map(|(target, _)| Cluster {
        transport_socket: Some(tls::toward(snapshot, target)),
        ..as_dialed(passthrough(target))
    });
    outside.into_iter().chain(directly).collect()
}

fn only(filter: Filter) -> FilterChain {
    FilterChain { filters: vec![filter], ..FilterChain::default() }
}

pub(crate) fn exactly(address: IpAddr) -> CidrRange {
    let bits = if address.is_ipv4() { 32 } else { 128 };
    CidrRange { address_prefix: address.to_string(), prefix_len: Some(protobuf::number(bits)) }
}

fn passthrough(target: &ChainTarget) -> String {
    format!("passthrough~{}", target.name)
}

/// The upstreams in the local datacenter.
fn called_here(snapshot: &ProxySnapshot) -> impl Iterator<Item = &UpstreamSnapshot> {
    snapshot.upstreams.iter().filter(|it| ["", &snapshot.datacenter].contains(&it.upstream.datacenter.as_str()))
}

/// The targets whose instances may be dialed by their own addresses, and those instances.
fn dialed_directly(snapshot: &ProxySnapshot) -> impl Iterator<Item = (&ChainTarget, &[CheckServiceNode])> {
    called_here(snapshot).flat_map(UpstreamSnapshot::dialed_directly)
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::TcpProxy;
    use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::tcp_proxy::ClusterSpecifier;
    use lictor_types::gateway::KIND_INGRESS_GATEWAY;
    use lictor_types::service::{KIND_CONNECT_PROXY, ServiceAddress};
    use prost::Message;
    use serde_json::json;

    use super::*;
    use crate::testing::{settings, snapshot, target, upstream};

    /// The sidecar of `web` in transparent mode; `api` and `db` have addresses.
    fn transparent() -> ProxySnapshot {
        let mut snapshot = snapshot();
        snapshot.proxy.proxy.mode = "transparent".into();
        snapshot.upstreams =
            [("api", "240.0.0.1"), ("db", "240.0.0.2")].map(|(name, address)| implied(name, address)).into();
        snapshot
    }

    /// An implied upstream with a virtual IP.
    fn implied(name: &str, address: &str) -> UpstreamSnapshot {
        let mut upstream = upstream(name, "tcp");
        upstream.upstream.local_bind_port = 0;
        upstream.chain.automatic_addresses = vec![address.into()];
        upstream
    }

    /// The cluster that connections of a filter chain go to.
    fn cluster(chain: &FilterChain) -> String {
        use envoy_types::pb::envoy::config::listener::v3::filter::ConfigType::TypedConfig;
        let Some(TypedConfig(config)) = &chain.filters[0].config_type else { panic!("no typed config") };
        match TcpProxy::decode(&*config.value).unwrap().cluster_specifier {
            Some(ClusterSpecifier::Cluster(cluster)) => cluster,
            other => panic!("{other:?}"),
        }
    }

    /// Which addresses go to which cluster.
    fn chains_of(listener: &Listener) -> Vec<(Vec<String>, String)> {
        let addresses = |chain: &FilterChain| {
            let ranges = &chain.filter_chain_match.as_ref().unwrap().prefix_ranges;
            ranges.iter().map(|it| format!("{}/{}", it.address_prefix, it.prefix_len.unwrap().value)).collect()
        };
        listener.filter_chains.iter().map(|chain| (addresses(chain), cluster(chain))).collect()
    }

    fn expected(addresses: &[&str], cluster: String) -> (Vec<String>, String) {
        (addresses.iter().map(|&it| it.into()).collect(), cluster)
    }

    #[test]
    fn traffic_is_routed_by_original_destination() {
        let listener = listener(&transparent()).unwrap();
        assert_eq!(listener.name, "outbound_listener:127.0.0.1:15001");
        assert_eq!(listener.listener_filters[0].name, "envoy.filters.listener.original_dst");
        let [api, db] = ["api", "db"].map(|name| target(name, "dc1").name);
        assert_eq!(chains_of(&listener), [expected(&["240.0.0.1/32"], api), expected(&["240.0.0.2/32"], db)]);
        assert_eq!(cluster(&listener.default_filter_chain.unwrap()), OUTSIDE);
        assert_eq!(clusters(&transparent())[0].name, OUTSIDE);
    }

    #[test]
    fn only_transparent_proxy_has_outbound_listener() {
        let mut snapshot = transparent();
        snapshot.proxy.kind = KIND_INGRESS_GATEWAY.into();
        assert_eq!((listener(&snapshot), clusters(&snapshot)), (None, Vec::new()));
        snapshot.proxy.kind = KIND_CONNECT_PROXY.into();
        snapshot.proxy.proxy.mode = "direct".into();
        assert_eq!((listener(&snapshot), clusters(&snapshot)), (None, Vec::new()));
    }

    #[test]
    fn mesh_destinations_only_removes_passthrough() {
        let mut snapshot = ProxySnapshot { mesh_destinations_only: true, ..transparent() };
        assert_eq!(listener(&snapshot).unwrap().default_filter_chain, None);
        assert_eq!(clusters(&snapshot), []);
        snapshot.upstreams.clear();
        assert_eq!(listener(&snapshot), None, "Envoy refuses a port that leads nowhere");
    }

    #[test]
    fn outbound_port_and_ipv6_follow_proxy() {
        let mut snapshot = transparent();
        snapshot.proxy.proxy.transparent_proxy = Some(settings(&json!({"OutboundListenerPort": 15101})));
        assert_eq!(listener(&snapshot).unwrap().additional_addresses, []);
        snapshot.proxy.address = "2001:db8::1".into();
        let listener = listener(&snapshot).unwrap();
        assert_eq!(listener.name, "outbound_listener:127.0.0.1:15101");
        let additional = listener.additional_addresses[0].address.clone().unwrap();
        assert_eq!(additional.address, Some(endpoints::address("::1", 15101)));
    }

    #[test]
    fn address_matches_only_one_upstream() {
        let mut snapshot = transparent();
        // Named twice, and once as that of another datacenter.
        let mut again = implied("api", "240.0.0.1");
        snapshot.upstreams.push(again.clone());
        again.upstream.datacenter = "dc2".into();
        again.chain.automatic_addresses = vec!["240.0.0.9".into()];
        snapshot.upstreams.push(again);
        assert_eq!(listener(&snapshot).unwrap().filter_chains.len(), 2);
    }

    #[test]
    fn manual_and_kubernetes_virtual_ips_are_matched() {
        let mut snapshot = transparent();
        snapshot.upstreams.truncate(1);
        let UpstreamSnapshot { chain, instances, .. } = &mut snapshot.upstreams[0];
        chain.manual_addresses = Some(vec!["10.1.0.1".into(), "no address".into()]);
        let tag = |address: &str| ("virtual".to_owned(), ServiceAddress { address: address.into(), port: 80 });
        let own = instances.values_mut().next().unwrap();
        own[0].service.tagged_addresses.extend([tag("fd00::1")]);
        // Another target of `api` keeps its own virtual IP.
        let db = target("db", "dc1");
        let mut other = own.clone();
        other[0].service.tagged_addresses.extend([tag("10.96.0.2")]);
        instances.insert(db.id.clone(), other);
        chain.targets.insert(db.id.clone(), db);
        let addresses = ["10.1.0.1/32", "240.0.0.1/32", "fd00::1/128"];
        assert_eq!(chains_of(&listener(&snapshot).unwrap()), [expected(&addresses, target("api", "dc1").name)]);
    }

    #[test]
    fn direct_dial_uses_mtls() {
        let mut snapshot = transparent();
        snapshot.upstreams.truncate(1);
        snapshot.upstreams[0].chain.targets.values_mut().for_each(|target| target.dialed_directly = true);
        let (api, name) = (target("api", "dc1"), format!("passthrough~{}", target("api", "dc1").name));
        assert_eq!(chains_of(&listener(&snapshot).unwrap())[1], expected(&["10.0.0.2/32"], name.clone()));
        let cluster = clusters(&snapshot).pop().unwrap();
        assert_eq!((cluster.name, cluster.transport_socket), (name, Some(tls::toward(&snapshot, &api))));
    }
}
