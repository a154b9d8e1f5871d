//! The keys of a registration's `Config` that config entries set, and the values that they give them.
//!
//! Each function names every field of its view, so a new field does not compile until it has a key or a reason for none.

use serde_json::{Value, json};

use super::{IngressDefaults, IngressService, Object, ServiceDefaults, UpstreamDefaults, UpstreamLimits, Verbatim};

pub const PROTOCOL: &str = "protocol";

pub const RATE_LIMITS: &str = "rate_limits";
pub const MAX_REQUEST_HEADERS_KB: &str = "max_request_headers_kb";
pub const BALANCE_INBOUND_CONNECTIONS: &str = "balance_inbound_connections";
pub const MAX_INBOUND_CONNECTIONS: &str = "max_inbound_connections";
pub const LOCAL_CONNECT_TIMEOUT_MS: &str = "local_connect_timeout_ms";
pub const LOCAL_REQUEST_TIMEOUT_MS: &str = "local_request_timeout_ms";

pub const ENVOY_LISTENER_JSON: &str = "envoy_listener_json";
pub const ENVOY_CLUSTER_JSON: &str = "envoy_cluster_json";
pub const CONNECT_TIMEOUT_MS: &str = "connect_timeout_ms";
pub const LIMITS: &str = "limits";
pub const PASSIVE_HEALTH_CHECK: &str = "passive_health_check";
pub const BALANCE_OUTBOUND_CONNECTIONS: &str = "balance_outbound_connections";
pub const MESH_GATEWAY: &str = "mesh_gateway";

/// Marks the upstream of an ingress gateway whose listener requires TLS.
pub const REQUIRES_TLS: &str = "TLS";

impl ServiceDefaults {
    /// What it sets in the `Config` of its service's proxies.
    pub fn proxy_config(&self) -> Object {
        let Self {
            protocol,
            max_inbound_connections,
            local_connect_timeout_ms,
            local_request_timeout_ms,
            balance_inbound_connections,
            max_request_headers_kb,
            rate_limits,
            // A registration has fields of its own for these.
            mode: _,
            transparent_proxy: _,
            mutual_tls_mode: _,
            mesh_gateway: _,
            expose: _,
            upstream_config: _,
            envoy_extensions: _,
            // These are for the service's callers.
            external_sni: _,
            destination: _,
        } = self;

        without_empty(&[
            (PROTOCOL, json!(protocol)),
            (MAX_INBOUND_CONNECTIONS, json!(max_inbound_connections)),
            (LOCAL_CONNECT_TIMEOUT_MS, json!(local_connect_timeout_ms)),
            (LOCAL_REQUEST_TIMEOUT_MS, json!(local_request_timeout_ms)),
            (BALANCE_INBOUND_CONNECTIONS, json!(balance_inbound_connections)),
            (MAX_REQUEST_HEADERS_KB, json!(max_request_headers_kb)),
            (RATE_LIMITS, json!(rate_limits)),
        ])
    }
}

impl UpstreamDefaults {
    /// What it sets in the `Config` of an upstream.
    pub fn upstream_config(&self) -> Object {
        let Self {
            envoy_listener_json,
            envoy_cluster_json,
            protocol,
            connect_timeout_ms,
            limits,
            passive_health_check,
            mesh_gateway,
            balance_outbound_connections,
            // These select the upstream.
            name: _,
            peer: _,
        } = self;

        without_empty(&[
            (ENVOY_LISTENER_JSON, json!(envoy_listener_json)),
            (ENVOY_CLUSTER_JSON, json!(envoy_cluster_json)),
            (PROTOCOL, json!(protocol)),
            (CONNECT_TIMEOUT_MS, json!(connect_timeout_ms)),
            (LIMITS, json!(limits)),
            (PASSIVE_HEALTH_CHECK, json!(passive_health_check)),
            (MESH_GATEWAY, json!(Some(mesh_gateway).filter(|gateway| !gateway.mode.is_empty()))),
            (BALANCE_OUTBOUND_CONNECTIONS, json!(balance_outbound_connections)),
        ])
    }
}

impl IngressService {
    /// What it sets in the `Config` of its gateway's upstream. Its hosts and its changes of headers keep their keys, so
    /// that `Config` also decodes as an [`IngressService`].
    pub fn upstream_config(&self, defaults: &IngressDefaults) -> Object {
        let Self {
            hosts,
            request_headers,
            response_headers,
            max_connections,
            max_pending_requests,
            max_concurrent_requests,
            passive_health_check,
            // These select the upstream and its listener, or have no effect.
            name: _,
            tls: _,
            meta: _,
        } = self;

        let nearest = |own, default| [own, default].into_iter().find(|limit| *limit != 0);
        let limits = Verbatim::with(|limits: &mut UpstreamLimits| {
            limits.max_connections = nearest(*max_connections, defaults.max_connections);
            limits.max_pending_requests = nearest(*max_pending_requests, defaults.max_pending_requests);
            limits.max_concurrent_requests = nearest(*max_concurrent_requests, defaults.max_concurrent_requests);
        });
        let check = passive_health_check.as_ref().or(defaults.passive_health_check.as_ref());
        let routing = Verbatim::with(|service: &mut Self| {
            service.hosts.clone_from(hosts);
            service.request_headers.clone_from(request_headers);
            service.response_headers.clone_from(response_headers);
        });

        let mut config = without_empty(&[(LIMITS, json!(limits))]);
        config.extend(check.map(|check| (PASSIVE_HEALTH_CHECK.to_owned(), check.to_value())));
        config.extend(routing.json().to_map());
        config
    }

    /// Reads back the hosts and the changes of headers in the result of [`Self::upstream_config`].
    pub fn from_upstream_config(config: &Object) -> Result<Self, super::DecodeError> {
        let mut routing = config.clone();
        // The service's own field of that name is an object.
        routing.remove(REQUIRES_TLS);

        super::View::from_object(&routing)
    }
}

fn without_empty(settings: &[(&str, Value)]) -> Object {
    let is_empty = |value: &Value| value.is_null() || *value == 0 || *value == "" || *value == json!({});
    let set = settings.iter().filter(|(_, value)| !is_empty(value));

    set.map(|(key, value)| ((*key).to_owned(), value.clone())).collect()
}
