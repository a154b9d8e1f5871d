//! Route, split and load balancer definitions, as stored in config entries.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_types::duration;
use lictor_types::intention::HeaderPermission;
use serde::{Deserialize, Serialize};

/// A route of a router.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct RouteDefinition {
    pub(crate) r#match: RequestMatch,
    pub(crate) destination: Destination,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RequestMatch {
    #[serde(rename = "HTTP")]
    pub(crate) http: Match,
}

/// Request conditions. All must match. Empty strings and lists are no condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Match {
    /// The complete path, without the query.
    pub path_exact: String,
    /// The first characters of the path.
    pub path_prefix: String,
    /// A regular expression for the complete path.
    pub path_regex: String,
    /// Whether `path_exact` and `path_prefix` ignore case.
    pub case_insensitive: bool,
    /// Conditions on headers.
    pub header: Vec<HeaderPermission>,
    /// Conditions on query parameters.
    pub query_param: Vec<Parameter>,
    /// The accepted methods.
    pub methods: Vec<String>,
}

/// A condition on the first, undecoded value of a query parameter. Without `exact` and `regex` it must be present.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Parameter {
    /// The parameter's name.
    pub name: String,
    /// The parameter's value.
    pub exact: String,
    /// A regular expression for the parameter's complete value.
    pub regex: String,
}

/// How matching requests are forwarded.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Destination {
    pub(crate) prefix_rewrite: String,
    pub(crate) request_timeout: String,
    pub(crate) idle_timeout: String,
    pub(crate) num_retries: u32,
    pub(crate) retry_on_connect_failure: bool,
    pub(crate) retry_on: Vec<String>,
    pub(crate) retry_on_status_codes: Vec<u32>,
    pub(crate) request_headers: HeaderChanges,
    pub(crate) response_headers: HeaderChanges,
}

/// Header modifications, applied in the order remove, add, set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HeaderChanges {
    /// Appended to existing values.
    pub add: BTreeMap<String, String>,
    /// Replace existing values.
    pub set: BTreeMap<String, String>,
    /// The names to remove.
    pub remove: Vec<String>,
}

/// A split of a splitter.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct SplitDefinition {
    pub(crate) request_headers: HeaderChanges,
    pub(crate) response_headers: HeaderChanges,
}

/// Load balancer settings.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Balancer {
    /// Empty unless the policy is hash-based.
    pub(crate) hash_policies: Vec<Hash>,
}

/// One input of the request hash.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Hash {
    pub(crate) field: String,
    pub(crate) field_value: String,
    pub(crate) cookie_config: CookieConfig,
    #[serde(rename = "SourceIP")]
    pub(crate) source_ip: bool,
    pub(crate) terminal: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct CookieConfig {
    pub(crate) session: bool,
    /// Nanoseconds.
    #[serde(rename = "TTL")]
    pub(crate) ttl: u64,
    pub(crate) path: String,
}

/// Parses a timeout. `None` uses the proxy's default. Zero disables it, and is written as a negative duration.
pub(crate) fn timeout(value: &str) -> Option<Duration> {
    if value.starts_with('-') { Some(Duration::ZERO) } else { duration::parse(value).ok() }
}
