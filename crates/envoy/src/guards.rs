//! The parts of a listener that decide which calls pass.

use envoy_types::pb::envoy::config::listener::v3::{Filter, FilterChain, Listener, filter};
use envoy_types::pb::envoy::extensions::filters::http::grpc_http1_bridge::v3::Config as GrpcBridge;
use envoy_types::pb::envoy::extensions::filters::http::grpc_stats::v3::FilterConfig as GrpcStats;
use envoy_types::pb::envoy::extensions::filters::http::router::v3::Router;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::{
    HttpConnectionManager, HttpFilter, http_filter,
};
use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::TcpProxy;
use prost::{Message, Name};

/// Returns bytes that change with the guards of the encoded `listener`, but not with its routes, timeouts or logs.
///
/// A filter that is not known to pass every call counts as a guard.
pub(crate) fn encode(listener: &[u8]) -> Vec<u8> {
    // Any part of what cannot be read may be a guard.
    let Ok(decoded) = Listener::decode(listener) else { return listener.to_vec() };

    let mut encoded = Vec::new();
    for chain in decoded.filter_chains.into_iter().chain(decoded.default_filter_chain) {
        let guards = Vec::from_iter(chain.filters.iter().flat_map(guards_in));
        if guards.is_empty() {
            continue;
        }

        let FilterChain { filter_chain_match, transport_socket, .. } = chain;
        encoded.extend(FilterChain { filter_chain_match, transport_socket, ..FilterChain::default() }.encode_to_vec());
        encoded.extend(guards);
    }
    encoded
}

/// The encoded guards of one network filter.
fn guards_in(filter: &Filter) -> Vec<u8> {
    let Some(filter::ConfigType::TypedConfig(config)) = &filter.config_type else { return filter.encode_to_vec() };
    if config.type_url == TcpProxy::type_url() {
        return Vec::new();
    }

    if config.type_url == HttpConnectionManager::type_url()
        && let Ok(manager) = HttpConnectionManager::decode(&config.value[..])
    {
        let guards = manager.http_filters.iter().filter(|filter| !passes_every_request(filter));
        return guards.flat_map(Message::encode_to_vec).collect();
    }

    filter.encode_to_vec()
}

fn passes_every_request(filter: &HttpFilter) -> bool {
    let Some(http_filter::ConfigType::TypedConfig(config)) = &filter.config_type else { return false };

    [Router::type_url(), GrpcStats::type_url(), GrpcBridge::type_url()].contains(&config.type_url)
}
