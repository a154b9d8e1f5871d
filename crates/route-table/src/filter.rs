//! Filters: what a rule does to a request and its response.

use std::time::Duration;

use lictor_proxy_config::HeaderChanges;
use serde::{Deserialize, Serialize};

use crate::{BasicAuth, ForwardAuth};

/// One step of a rule, a backend reference or a listener.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
#[non_exhaustive]
pub enum Filter {
    /// Changes the request's headers.
    RequestHeaders(HeaderChanges),
    /// Changes the response's headers.
    ResponseHeaders(HeaderChanges),
    /// Responds with a redirect.
    Redirect(Redirect),
    /// Changes the request's host or path.
    Rewrite(Rewrite),
    /// Sends a copy of the request, and ignores its response.
    Mirror(Mirror),
    /// Responds to preflight requests, and adds CORS headers to other responses.
    Cors(Cors),
    /// Responds with 403 by the client's address.
    AddressList(AddressList),
    /// Responds with 429 above a rate.
    RateLimit(RateLimit),
    /// Responds with 413 to a larger body.
    MaxRequestBody {
        /// The limit.
        bytes: u64,
    },
    /// Responds with 401 without a valid token, and with 403 if its claims differ.
    Jwt(Jwt),
    /// Lets another service decide.
    ExternalAuth(ExternalAuth),
    /// Responds with 500, in place of a filter or policy that is invalid.
    Invalid {
        /// The cause, for the log.
        reason: String,
    },
    /// Responds with 401 without a valid password.
    #[doc(hidden)]
    BasicAuth(BasicAuth),
    /// Lets a login service decide.
    #[doc(hidden)]
    ForwardAuth(ForwardAuth),
    /// A filter of a later release. Responds with 500.
    #[serde(other)]
    Unknown,
}

/// A redirect. What is unset comes from the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Redirect {
    /// `http` or `https`.
    pub scheme: Option<String>,
    /// The host.
    pub hostname: Option<String>,
    /// The port. If unset, that of `scheme`, else the listener's.
    pub port: Option<u16>,
    /// The path.
    pub path: Option<PathChange>,
    /// The status code.
    pub status: u16,
}

/// A change of the request's URL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Rewrite {
    /// The new `Host`.
    pub hostname: Option<String>,
    /// The new path.
    pub path: Option<PathChange>,
}

/// A new path. The query stays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PathChange {
    /// Replaces the complete path.
    Full(String),
    /// Replaces the matched segments, without doubling or losing a slash.
    Segments(String),
    /// Replaces the matched characters, as a router's `PrefixRewrite` does.
    Characters(String),
}

/// A copy of some requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Mirror {
    /// A backend's id.
    pub backend: String,
    /// How many of `denominator` requests are copied.
    pub numerator: u32,
    /// See `numerator`.
    pub denominator: u32,
}

/// A CORS policy. `*` in a list allows everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Cors {
    /// Origins, whose hosts may begin with `*`.
    pub allow_origins: Vec<String>,
    /// Methods.
    pub allow_methods: Vec<String>,
    /// Request headers.
    pub allow_headers: Vec<String>,
    /// Response headers that scripts may read.
    pub expose_headers: Vec<String>,
    /// Whether requests may carry credentials.
    pub allow_credentials: bool,
    /// How long a preflight response may be cached.
    pub max_age_seconds: u32,
}

/// The client addresses that may call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AddressList {
    /// CIDRs. Empty allows all.
    pub allowed: Vec<String>,
    /// CIDRs. They override `allowed`.
    pub denied: Vec<String>,
}

/// A token bucket in each proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RateLimit {
    /// Identifies the policy and its target. Filters with one id share their buckets, also across updates.
    pub id: String,
    /// The requests in each `per`.
    pub requests: u32,
    /// See `requests`.
    pub per: Duration,
    /// The size of a bucket.
    pub burst: u32,
    /// What has a bucket of its own.
    pub by: RateLimitKey,
}

/// What has a bucket of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RateLimitKey {
    /// Each route.
    #[default]
    Route,
    /// Each client address.
    ClientAddress,
    /// Each value of this header.
    Header(String),
}

/// A JWT requirement.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Jwt {
    /// `jwt-provider` config entries, in Consul's JSON. One must accept the token.
    pub providers: Vec<serde_json::Value>,
    /// All that apply to that provider must hold.
    pub claims: Vec<JwtClaim>,
}

/// A required claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JwtClaim {
    /// The provider whose tokens need it. Empty means all.
    pub provider: String,
    /// The keys that lead to the claim.
    pub path: Vec<String>,
    /// The claim's value, or one of its elements.
    pub value: String,
}

/// A call to an authorization service. Its failure denies the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ExternalAuth {
    /// A backend's id.
    pub backend: String,
    /// Whether the service speaks Envoy's `ext_authz` over gRPC, instead of HTTP.
    pub is_grpc: bool,
    /// Precedes the request's path in an HTTP call.
    pub path_prefix: String,
    /// Further request headers that the service receives.
    pub request_headers: Vec<String>,
    /// Headers of the service's response that are added to an allowed request. Empty adds all.
    pub response_headers: Vec<String>,
    /// How much of the body the service receives.
    pub body_bytes: u32,
}
