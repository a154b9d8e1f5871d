//! Routes and their rules.

use std::time::Duration;

use lictor_proxy_config::{HashPolicy, Match, Retry};
use serde::{Deserialize, Serialize};

use crate::Filter;

/// One route, as it applies in one scope.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Route {
    /// `KIND/NAMESPACE/NAME`, such as `HTTPRoute/shop/frontend`.
    pub id: String,
    /// How the rules are read.
    pub kind: RouteKind,
    /// The creation time in Unix seconds. Among equal matches the older route wins, then the smaller id.
    pub created: i64,
    /// Where the route applies.
    pub attachments: Vec<Attachment>,
    /// The rules, in the resource's order.
    pub rules: Vec<Rule>,
}

/// How the rules of a route are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RouteKind {
    /// An HTTPRoute: the most specific match wins, prefixes are complete segments, and header values are literal.
    #[default]
    Http,
    /// A GRPCRoute, whose methods are path conditions. Its backends default to HTTP/2.
    Grpc,
    /// A TLSRoute: chosen by SNI; only the backends of its rules count.
    Tls,
    /// A TCPRoute: only the backends of its rules count.
    Tcp,
    /// A discovery chain: the first match wins, prefixes count characters, and header values expand `%…%`.
    Router,
    /// A kind of a later release.
    #[serde(other)]
    Unknown,
}

/// One place where a route applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Attachment {
    /// A listener's name. For a Service it is the port number, followed by `/NAMESPACE` if the route is only for
    /// callers in that namespace.
    pub listener: String,
    /// The route's hostnames, intersected with the listener's: lower-case names, `*.` and a suffix, or a prefix and `.*`.
    /// Empty matches all.
    pub hostnames: Vec<String>,
}

/// Which requests go where, and how.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Rule {
    /// The rule's name, if it has one.
    pub name: String,
    /// Alternatives: one must match. None matches every request.
    pub matches: Vec<Match>,
    /// Applied in order, before those of the backend.
    pub filters: Vec<Filter>,
    /// Drawn by weight. Without any, a request that no filter responds to gets 500.
    pub backends: Vec<BackendRef>,
    /// The limit for all attempts together. Zero is none; unset is the proxy's default.
    pub request_timeout: Option<Duration>,
    /// The limit for one attempt. If another attempt may follow, it covers only the wait for the response head.
    pub attempt_timeout: Option<Duration>,
    /// The limit on silence. Zero is none; unset is the proxy's default.
    pub idle_timeout: Option<Duration>,
    /// The retry policy.
    pub retry: Option<Retry>,
    /// The least backoff between attempts.
    pub retry_backoff: Option<Duration>,
    /// The inputs of a hash-based load balancer.
    pub hash_policies: Vec<HashPolicy>,
    /// Sends the requests of one session to one endpoint.
    pub session_persistence: Option<SessionPersistence>,
}

/// A backend with its share of a rule's requests.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BackendRef {
    /// A backend's id. `None` is an invalid reference, whose share gets 500.
    pub backend: Option<String>,
    /// The relative share. Zero gets nothing.
    pub weight: u32,
    /// Applied to this share only.
    pub filters: Vec<Filter>,
}

/// How a session is recognised.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SessionPersistence {
    /// The name of the cookie or header.
    pub name: String,
    /// Whether a header carries the session, instead of a cookie.
    pub is_header: bool,
    /// How long a session lasts.
    pub absolute_timeout: Option<Duration>,
    /// Whether the cookie outlives the browser's session.
    pub is_permanent: bool,
}
