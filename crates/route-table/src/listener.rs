//! Listeners, their certificates, and the settings of a gateway.

use std::ops::Not;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Filter;

/// The listeners and settings of a scope. A Service's header has no listeners.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Header {
    /// Identifies this version of the header. A gateway reports it once all listeners are open.
    pub revision: String,
    /// The Gateway's UID, to which its encrypted keys are bound.
    pub uid: String,
    /// The listeners. Several may share a port.
    pub listeners: Vec<Listener>,
    /// Whether every connection must begin with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// The CIDRs whose forwarding headers are believed.
    pub trusted_proxies: Vec<String>,
    /// Whether TLS 1.2 is refused.
    pub requires_tls13: bool,
    /// Whether requests and connections are logged to standard output.
    pub access_log: bool,
    /// The [`Certificate`] that is presented to backends with TLS.
    pub backend_certificate: Option<String>,
    /// Whether [`Self::proxy_protocol`] also accepts a connection without the header.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Not::not")]
    pub is_proxy_header_optional: bool,
    /// The protocols besides WebSocket to which a request may upgrade.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub upgrades: Vec<String>,
    /// How long an HTTP connection may have no request.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Duration>,
    /// Whether ExternalName Services may be backends. Only the operator reads it, after a restart.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Not::not")]
    pub allows_external_name: bool,
}

/// One listener of a Gateway or ListenerSet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Listener {
    /// Unique within the scope. Routes attach by it.
    pub name: String,
    /// The TCP port.
    pub port: u16,
    /// What the listener accepts.
    pub protocol: ListenerProtocol,
    /// A lower-case name, or `*.` and a suffix. Empty matches every name.
    pub hostname: String,
    /// The ids of its [`Certificate`]s.
    pub certificates: Vec<String>,
    /// How client certificates are checked.
    pub client_validation: Option<ClientValidation>,
    /// Whether TLS 1.2 is refused, whatever [`Header::requires_tls13`] says.
    pub requires_tls13: bool,
    /// The TLS 1.2 suites of an ingress gateway; `None` for all.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cipher_suites: Option<Vec<String>>,
    /// The policies of the Gateway and the listener. They apply before those of a route.
    pub filters: Vec<Filter>,
    /// Whether it serves nothing, and only withholds its hostname from less specific listeners.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Not::not")]
    pub is_closed: bool,
}

/// What a listener accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ListenerProtocol {
    /// HTTP/1.1, and HTTP/2 with prior knowledge.
    #[default]
    Http,
    /// HTTP inside TLS.
    Https,
    /// TLS that is routed by SNI and not decrypted.
    TlsPassthrough,
    /// TLS that is routed by SNI and decrypted.
    TlsTerminate,
    /// Any bytes.
    Tcp,
    /// A protocol of a later release. The listener stays closed.
    #[serde(other)]
    Unknown,
}

/// How a listener checks client certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ClientValidation {
    /// The trusted CAs, in PEM.
    pub roots: String,
    /// Whether a client without a valid certificate is accepted too.
    pub is_optional: bool,
}

/// A certificate chain with its encrypted key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Certificate {
    /// `NAMESPACE/NAME` of the Secret.
    pub id: String,
    /// The chain in PEM, leaf first.
    pub chain: String,
    /// The PEM key, encrypted with the Gateway's key and bound to [`Header::uid`] and `id`.
    pub sealed_key: String,
}
