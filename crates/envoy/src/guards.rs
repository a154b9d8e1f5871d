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
        let limits_sources =
            chain.filter_chain_match.as_ref().is_some_and(|matcher| !matcher.source_prefix_ranges.is_empty());
        if guards.is_empty() && !limits_sources {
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
        return request_guards(manager);
    }

    filter.encode_to_vec()
}

/// The HTTP filters that can reject a request, with the settings that decide what they see of it.
fn request_guards(mut manager: HttpConnectionManager) -> Vec<u8> {
    manager.http_filters.retain(|filter| !passes_every_request(filter));
    if manager.http_filters.is_empty() {
        return Vec::new();
    }

    let guards = HttpConnectionManager {
        http_filters: manager.http_filters,
        normalize_path: manager.normalize_path,
        merge_slashes: manager.merge_slashes,
        path_with_escaped_slashes_action: manager.path_with_escaped_slashes_action,
        common_http_protocol_options: manager.common_http_protocol_options,
        forward_client_cert_details: manager.forward_client_cert_details,
        ..HttpConnectionManager::default()
    };
    guards.encode_to_vec()
}

fn passes_every_request(filter: &HttpFilter) -> bool {
    let Some(http_filter::ConfigType::TypedConfig(config)) = &filter.config_type else { return false };

    [Router::type_url(), GrpcStats::type_url(), GrpcBridge::type_url()].contains(&config.type_url)
}
