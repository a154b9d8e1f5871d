//! Backends: where a rule sends its traffic.

use std::collections::BTreeSet;
use std::net::IpAddr;

use lictor_types::namespace_wildcard::namespace_of;
use lictor_types::namespaced::split;
use serde::{Deserialize, Serialize};

/// One port of a Service, or one mesh service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Backend {
    /// `KIND/NAMESPACE/NAME/PORT`, such as `Service/shop/api/80`.
    pub id: String,
    /// How its endpoints are found.
    pub target: BackendTarget,
    /// The mesh service whose router, splitter and resolver apply, if it has any.
    pub chain: Option<String>,
    /// The port's `appProtocol`.
    pub protocol: Option<AppProtocol>,
    /// TLS to the application, from a BackendTLSPolicy.
    pub tls: Option<BackendTls>,
    /// Where the router, splitter and resolver of `chain` may lead. `None` is anywhere.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reach: Option<Reach>,
}

/// Mesh names and `NAMESPACE_*`, in lower case. A name without a namespace needs no grant, so it is always permitted.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Reach(BTreeSet<String>);

impl Reach {
    /// Whether requests may go to the service, or to all those of a `NAMESPACE_*`.
    pub fn permits(&self, service: &str) -> bool {
        let Some((namespace, _)) = split(service) else { return true };
        let is_wildcard = |pattern: &str| namespace_of(pattern).is_some_and(|it| it.eq_ignore_ascii_case(namespace));
        self.0.iter().any(|pattern| pattern.eq_ignore_ascii_case(service) || is_wildcard(pattern))
    }

    /// What both permit.
    pub fn intersection(self, other: Self) -> Self {
        self.0.union(&other.0).filter(|it| self.permits(it) && other.permits(it)).cloned().collect()
    }

    /// Also permits `service`.
    pub fn with(mut self, service: &str) -> Self {
        if !self.permits(service) {
            self.0.insert(service.to_ascii_lowercase());
        }
        self
    }
}

impl FromIterator<String> for Reach {
    fn from_iter<I: IntoIterator<Item = String>>(patterns: I) -> Self {
        Self(patterns.into_iter().map(|it| it.to_ascii_lowercase()).collect())
    }
}

/// How the endpoints of a backend are found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", content = "value")]
#[non_exhaustive]
pub enum BackendTarget {
    /// The ready endpoints of a Service. Without any, requests get 503.
    Endpoints(Vec<EndpointGroup>),
    /// The healthy instances of [`Backend::chain`] in the catalog.
    Catalog,
    /// `HOST:PORT` of an ExternalName Service.
    External(String),
    /// The backend cannot be used, for example under an invalid BackendTLSPolicy. Requests get 500.
    #[default]
    Invalid,
}

/// Endpoints that differ only in their address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct EndpointGroup {
    /// The application's port.
    pub port: u16,
    /// Set if the endpoints have a sidecar. They are then dialled by mTLS only.
    pub mesh: Option<MeshEndpoint>,
    /// The addresses.
    pub addresses: Vec<IpAddr>,
}

/// The sidecar in front of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MeshEndpoint {
    /// The mesh service that it must authenticate as.
    pub service: String,
    /// The service's main port. Any other port is requested by ALPN.
    pub main_port: u16,
    /// The sidecar's mTLS port.
    pub inbound_port: u16,
    /// Whether the pod redirects the group's port to the sidecar, so that mTLS may dial that port too.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_redirected: bool,
}

/// The HTTP version that a backend speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AppProtocol {
    /// HTTP/1.1, with WebSocket.
    Http1,
    /// HTTP/2, with gRPC.
    Http2,
}

/// TLS from the proxy to the application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BackendTls {
    /// The SNI, and the expected name unless `subject_alt_names` is set.
    pub hostname: String,
    /// The trusted CAs in PEM. `None` trusts those of the system.
    pub roots: Option<String>,
    /// The certificate must have one of these.
    pub subject_alt_names: Vec<SubjectAltName>,
}

/// A name in a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SubjectAltName {
    /// A DNS name.
    Hostname(String),
    /// A URI.
    Uri(String),
}
