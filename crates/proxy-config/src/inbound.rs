//! The plan for a service's inbound traffic.

use std::time::Duration;

use lictor_types::intention::IntentionPermission;
use lictor_types::intention_ports::PortRule;
use lictor_types::json::Opaque;
use lictor_types::policy::proxy_config::{
    LOCAL_CONNECT_TIMEOUT_MS, LOCAL_REQUEST_TIMEOUT_MS, MAX_INBOUND_CONNECTIONS, MAX_REQUEST_HEADERS_KB, PROTOCOL,
};
use lictor_types::policy::{EscapedSlashesAction, MeshHttp, RequestNormalization, UnderscoresAction, View};
use lictor_types::{Action, Index, Intention, NodeService, SourceIntention};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{AccessLog, ExposedPath, Protocol, Settings};

/// The default connect timeout for the local application.
const LOCAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Envoy's maximum for `max_request_headers_kb`. It rejects a listener with more, or with 0.
const HEADERS_KB_MAX: u32 = 8192;

/// How the built-in proxy accepts calls to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InboundPlan {
    /// The service's name.
    pub service: String,
    /// All intentions that may match the service.
    #[serde(serialize_with = "serialize_intentions", deserialize_with = "deserialize_intentions")]
    pub intentions: Vec<Intention>,
    /// The decision where no intention or permission matches.
    pub default_allow: bool,
    /// Protocol, timeouts and limits.
    pub settings: InboundSettings,
    /// The paths that are served without mTLS.
    pub exposed: Vec<ExposedPath>,
    /// `envoy_prometheus_bind_addr`; empty if unset.
    pub metrics_address: String,
    /// The access log.
    pub access_log: Option<AccessLog>,
}

impl InboundPlan {
    /// The plan of `proxy`, a merged registration. `mesh_http` is the `HTTP` section of the `mesh` config entry.
    pub fn of(proxy: &NodeService, mesh_http: &Opaque, intentions: Vec<Intention>, default_allow: bool) -> Self {
        Self {
            service: proxy.proxy.destination_service_name.clone(),
            intentions,
            default_allow,
            settings: InboundSettings::of(proxy, mesh_http),
            exposed: ExposedPath::all_of(proxy),
            metrics_address: Settings::of(&proxy.proxy.config).text("envoy_prometheus_bind_addr").into(),
            access_log: AccessLog::of(proxy),
        }
    }
}

/// The inbound settings of a proxy's `Config` and of the `mesh` config entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InboundSettings {
    /// The service's protocol.
    pub protocol: Protocol,
    /// Timeout for connecting to the application.
    pub connect_timeout: Duration,
    /// The limit from a request's last byte to the response's last. Zero is none; unset is the proxy's default.
    pub request_timeout: Option<Duration>,
    /// The limit on a request's silence. Zero is none; unset is the proxy's default.
    pub idle_timeout: Option<Duration>,
    /// The most open connections.
    pub max_connections: Option<u32>,
    /// The largest request head in KiB; 60 if unset.
    pub max_headers_kb: Option<u32>,
    /// What is done to a request before it is authorized.
    pub normalization: Normalization,
    /// Whether the caller's certificate is appended to `x-forwarded-client-cert`. Otherwise that header is removed.
    pub forwards_client_cert: bool,
}

impl Default for InboundSettings {
    fn default() -> Self {
        Self::read(&Settings::default(), &MeshHttp::default())
    }
}

impl InboundSettings {
    /// The settings of `proxy`. `mesh_http` is the `HTTP` section of the `mesh` config entry.
    pub fn of(proxy: &NodeService, mesh_http: &Opaque) -> Self {
        let mesh = MeshHttp::from_opaque(mesh_http).unwrap_or_else(|_| MeshHttp::closed());

        Self::read(&Settings::of(&proxy.proxy.config), &mesh)
    }

    fn read(config: &Settings<'_>, mesh: &MeshHttp) -> Self {
        let protocol = Protocol::named(&config.text(PROTOCOL).to_ascii_lowercase());
        let timeout = |name| config.number(name).map(|it| Duration::from_millis(it.into()));

        Self {
            protocol,
            connect_timeout: config.milliseconds(LOCAL_CONNECT_TIMEOUT_MS).unwrap_or(LOCAL_CONNECT_TIMEOUT),
            request_timeout: timeout(LOCAL_REQUEST_TIMEOUT_MS),
            idle_timeout: timeout("local_idle_timeout_ms"),
            max_connections: config.positive(MAX_INBOUND_CONNECTIONS),
            max_headers_kb: config.positive(MAX_REQUEST_HEADERS_KB).map(|limit| limit.min(HEADERS_KB_MAX)),
            normalization: mesh.normalization().map(Normalization::from_view).unwrap_or_default(),
            forwards_client_cert: protocol != Protocol::Grpc && !mesh.sanitize_x_forwarded_client_cert,
        }
    }
}

/// The `mesh` entry's `RequestNormalization`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Normalization {
    /// Leaves dot segments and escapes alone, so that `/open/../secret` matches a rule for `/open`.
    pub keeps_path: bool,
    /// Makes `//` one slash.
    pub merges_slashes: bool,
    /// What to do about `%2F` and `%5C`; unset keeps them.
    pub escaped_slashes: Option<EscapedSlashes>,
    /// What to do about header names with `_`; unset allows them.
    pub underscores: Option<Underscores>,
}

/// `PathWithEscapedSlashesAction`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EscapedSlashes {
    /// Forward escaped slashes unchanged.
    Keep,
    /// Respond with 400.
    Reject,
    /// Redirect the client to the unescaped path.
    Redirect,
    /// Unescape the slashes.
    Unescape,
}

/// `HeadersWithUnderscoresAction`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Underscores {
    /// Forward headers with underscores in their names.
    Allow,
    /// Respond with 400.
    Reject,
    /// Remove headers with underscores in their names.
    Drop,
}

impl Normalization {
    /// The normalization that the `mesh` entry sets.
    #[doc(hidden)]
    pub fn from_view(settings: &RequestNormalization) -> Self {
        Self {
            keeps_path: settings.insecure_disable_path_normalization,
            merges_slashes: settings.merge_slashes,
            escaped_slashes: match settings.path_with_escaped_slashes_action {
                EscapedSlashesAction::Keep => Some(EscapedSlashes::Keep),
                EscapedSlashesAction::Reject => Some(EscapedSlashes::Reject),
                EscapedSlashesAction::Redirect => Some(EscapedSlashes::Redirect),
                EscapedSlashesAction::Unescape => Some(EscapedSlashes::Unescape),
                _ => None,
            },
            underscores: match settings.headers_with_underscores_action {
                UnderscoresAction::Allow => Some(Underscores::Allow),
                UnderscoresAction::Reject => Some(Underscores::Reject),
                UnderscoresAction::Drop => Some(Underscores::Drop),
                _ => None,
            },
        }
    }
}

/// The fields of an intention that decide a request. Consul's JSON for intentions cannot be read back.
#[derive(Serialize, Deserialize)]
struct IntentionRule {
    source: String,
    destination: String,
    precedence: u32,
    action: Action,
    permissions: Vec<IntentionPermission>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    port_rule: Option<PortRule>,
}

fn serialize_intentions<S: Serializer>(intentions: &[Intention], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(intentions.iter().map(|Intention { destination, source, .. }| IntentionRule {
        source: source.name.clone(),
        destination: destination.clone(),
        precedence: source.precedence,
        action: source.action,
        permissions: source.permissions.clone(),
        port_rule: source.port_rule(),
    }))
}

fn deserialize_intentions<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Intention>, D::Error> {
    let intention = |IntentionRule { source, destination, precedence, action, permissions, port_rule }| {
        let mut source = SourceIntention { precedence, permissions, ..SourceIntention::new(source, action) };
        if let Some(rule) = port_rule {
            source.set_port_rule(rule.ports, rule.permissions);
        }

        let meta = std::collections::BTreeMap::new();
        Intention { destination, source, create_index: Index(0), modify_index: Index(0), meta }
    };

    Ok(Vec::<IntentionRule>::deserialize(deserializer)?.into_iter().map(intention).collect())
}
