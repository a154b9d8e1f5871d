//! The views of `service-defaults` and `proxy-defaults`.

use serde_json::Value;

use super::{FailoverPolicy, Integer, MutualTlsMode, PrioritizeByLocality, ProxyMode, SignedDuration, Verbatim, View};
use crate::json::Opaque;

/// The required extension that closes a service whose guards cannot be stored or read. Every release denies on a
/// required extension that it does not know.
pub const CLOSED_EXTENSION: &str = "lictor/closed";

views! {
    pub struct ServiceDefaults {
        /// In lower case.
        pub protocol: String,
        pub mode: ProxyMode,
        pub transparent_proxy: Verbatim<TransparentProxy>,
        #[serde(rename = "MutualTLSMode")]
        pub mutual_tls_mode: MutualTlsMode,
        pub mesh_gateway: MeshGateway,
        pub expose: Verbatim<Expose>,
        #[serde(rename = "ExternalSNI")]
        pub external_sni: String,
        pub upstream_config: Option<UpstreamConfig>,
        pub destination: Option<ExternalDestination>,
        pub max_inbound_connections: Integer,
        pub local_connect_timeout_ms: Integer,
        pub local_request_timeout_ms: Integer,
        pub balance_inbound_connections: String,
        #[serde(rename = "MaxRequestHeadersKB")]
        pub max_request_headers_kb: Integer,
        pub rate_limits: Option<Verbatim<RateLimits>>,
        pub envoy_extensions: Vec<Verbatim<EnvoyExtension>>,
    }

    pub struct ProxyDefaults {
        /// Null, or an object with the keys of a registration's `Proxy.Config`.
        pub config: Value,
        pub mode: ProxyMode,
        pub transparent_proxy: Verbatim<TransparentProxy>,
        #[serde(rename = "MutualTLSMode")]
        pub mutual_tls_mode: MutualTlsMode,
        pub mesh_gateway: MeshGateway,
        pub expose: Verbatim<Expose>,
        pub access_logs: Verbatim<AccessLogs>,
        pub envoy_extensions: Vec<Verbatim<EnvoyExtension>>,
        pub failover_policy: Option<Verbatim<FailoverPolicy>>,
        pub prioritize_by_locality: Option<Verbatim<PrioritizeByLocality>>,
    }

    /// Fields that both of those kinds have, for code that treats them alike.
    pub struct CommonDefaults {
        pub transparent_proxy: Verbatim<TransparentProxy>,
        #[serde(rename = "MutualTLSMode")]
        pub mutual_tls_mode: MutualTlsMode,
        pub envoy_extensions: Vec<Verbatim<EnvoyExtension>>,
    }

    pub struct TransparentProxy {
        pub outbound_listener_port: Integer,
        pub dialed_directly: bool,
    }

    pub struct MeshGateway {
        pub mode: String,
    }

    pub struct Expose {
        pub checks: bool,
        pub paths: Vec<ExposePath>,
    }

    pub struct ExposePath {
        pub listener_port: Integer,
        pub path: String,
        pub local_path_port: Integer,
        pub protocol: String,
        pub parsed_from_check: bool,
    }

    pub struct AccessLogs {
        pub enabled: bool,
        pub disable_listener_logs: bool,
        pub r#type: String,
        pub path: String,
        #[serde(rename = "JSONFormat")]
        pub json_format: String,
        pub text_format: String,
    }

    pub struct EnvoyExtension {
        pub name: String,
        pub required: bool,
        /// Each extension defines its own.
        pub arguments: Value,
        pub consul_version: String,
        pub envoy_version: String,
    }

    pub struct UpstreamConfig {
        pub overrides: Vec<UpstreamDefaults>,
        pub defaults: Option<UpstreamDefaults>,
    }

    /// The settings of one upstream, or of all if it has no name.
    pub struct UpstreamDefaults {
        pub name: String,
        pub peer: String,
        #[serde(rename = "EnvoyListenerJSON")]
        pub envoy_listener_json: String,
        #[serde(rename = "EnvoyClusterJSON")]
        pub envoy_cluster_json: String,
        pub protocol: String,
        pub connect_timeout_ms: Integer,
        pub limits: Option<Verbatim<UpstreamLimits>>,
        pub passive_health_check: Option<Verbatim<PassiveHealthCheck>>,
        pub mesh_gateway: MeshGateway,
        pub balance_outbound_connections: String,
    }

    pub struct UpstreamLimits {
        pub max_connections: Option<Integer>,
        pub max_pending_requests: Option<Integer>,
        pub max_concurrent_requests: Option<Integer>,
    }

    pub struct PassiveHealthCheck {
        pub interval: SignedDuration,
        pub max_failures: Integer,
        pub enforcing_consecutive_5xx: Option<Integer>,
        pub max_ejection_percent: Option<Integer>,
        pub base_ejection_time: Option<SignedDuration>,
    }

    /// Addresses outside the catalog.
    pub struct ExternalDestination {
        pub addresses: Vec<String>,
        pub port: Integer,
    }

    pub struct RateLimits {
        pub instance_level: InstanceRateLimit,
    }

    pub struct InstanceRateLimit {
        pub requests_per_second: Integer,
        pub requests_max_burst: Integer,
        pub routes: Vec<RouteRateLimit>,
    }

    pub struct RouteRateLimit {
        pub path_exact: String,
        pub path_prefix: String,
        pub path_regex: String,
        pub requests_per_second: Integer,
        pub requests_max_burst: Integer,
    }
}

impl ProxyDefaults {
    /// The protocol of the services that set none, in lower case.
    pub fn protocol(&self) -> Option<String> {
        self.config[super::proxy_config::PROTOCOL].as_str().map(str::to_lowercase)
    }
}

impl ServiceDefaults {
    /// Its protocol, or else that of `global`. `None` if neither sets one.
    pub fn protocol_or(&self, global: &ProxyDefaults) -> Option<String> {
        if self.protocol.is_empty() { global.protocol() } else { Some(self.protocol.to_lowercase()) }
    }
}

impl MeshGateway {
    /// The mode in a registration's `MeshGateway`; empty if it has none.
    pub fn mode_in(settings: &Opaque) -> String {
        Self::from_opaque(settings).unwrap_or_default().mode
    }
}

impl EnvoyExtension {
    /// See [`CLOSED_EXTENSION`].
    pub fn closed() -> Verbatim<Self> {
        Verbatim::with(|extension: &mut Self| {
            extension.name = CLOSED_EXTENSION.to_owned();
            extension.required = true;
        })
    }
}

impl ExternalDestination {
    /// Each address with the port. Empty if that is invalid.
    pub fn endpoints(&self) -> impl Iterator<Item = (&str, u16)> {
        self.addresses.iter().filter_map(|address| Some((address.as_str(), u16::try_from(self.port).ok()?)))
    }
}
