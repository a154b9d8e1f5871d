//! The views of `ingress-gateway` and `terminating-gateway`.

use std::collections::BTreeMap;

use super::{HeaderModifiers, Integer, PassiveHealthCheck, TlsVersion, Verbatim};

views! {
    pub struct IngressGateway {
        #[serde(rename = "TLS")]
        pub tls: GatewayTls,
        pub listeners: Vec<Verbatim<IngressListener>>,
        pub defaults: IngressDefaults,
    }

    pub struct IngressListener {
        pub port: Integer,
        pub protocol: String,
        #[serde(rename = "TLS")]
        pub tls: GatewayTls,
        pub services: Vec<Verbatim<IngressService>>,
    }

    pub struct IngressService {
        /// A service, or `*` for all that have the listener's protocol.
        pub name: String,
        pub hosts: Vec<String>,
        #[serde(rename = "TLS")]
        pub tls: ServiceTls,
        pub request_headers: Option<Verbatim<HeaderModifiers>>,
        pub response_headers: Option<Verbatim<HeaderModifiers>>,
        pub max_connections: Integer,
        pub max_pending_requests: Integer,
        pub max_concurrent_requests: Integer,
        pub passive_health_check: Option<Verbatim<PassiveHealthCheck>>,
        pub meta: BTreeMap<String, String>,
    }

    pub struct IngressDefaults {
        pub max_connections: Integer,
        pub max_pending_requests: Integer,
        pub max_concurrent_requests: Integer,
        pub passive_health_check: Option<Verbatim<PassiveHealthCheck>>,
    }

    pub struct GatewayTls {
        pub enabled: bool,
        #[serde(rename = "SDS")]
        pub sds: Option<Sds>,
        #[serde(rename = "TLSMinVersion")]
        pub min_version: TlsVersion,
        #[serde(rename = "TLSMaxVersion")]
        pub max_version: TlsVersion,
        pub cipher_suites: Vec<String>,
    }

    pub struct ServiceTls {
        #[serde(rename = "SDS")]
        pub sds: Option<Sds>,
    }

    /// A certificate from Envoy's secret discovery service.
    pub struct Sds {
        pub cluster_name: String,
        pub cert_resource: String,
    }

    pub struct TerminatingGateway {
        pub services: Vec<LinkedService>,
    }

    pub struct LinkedService {
        /// A service, or `*` for all.
        pub name: String,
        #[serde(rename = "CAFile")]
        pub ca_file: String,
        pub cert_file: String,
        pub key_file: String,
        #[serde(rename = "SNI")]
        pub sni: String,
        pub disable_auto_host_rewrite: bool,
    }
}

impl IngressGateway {
    /// The services of all listeners, as they are written.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.listeners.iter().flat_map(|listener| listener.names())
    }
}

impl IngressListener {
    /// Its services, as they are written.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.services.iter().map(|service| service.name.as_str())
    }
}

impl TerminatingGateway {
    /// Its services, as they are written.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.services.iter().map(|service| service.name.as_str())
    }
}
