//! HTTPRoute, GRPCRoute, TLSRoute and TCPRoute. One type holds all four, because their CRDs admit subsets of its fields.

use serde::Deserialize;

use super::ObjectRef;

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RouteSpec {
    pub(crate) parent_refs: Vec<ObjectRef>,
    pub(crate) hostnames: Vec<String>,
    pub(crate) rules: Vec<RuleSpec>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct RuleSpec {
    pub(crate) name: String,
    pub(crate) matches: Vec<MatchSpec>,
    pub(crate) filters: Vec<FilterSpec>,
    pub(crate) backend_refs: Vec<BackendRefSpec>,
    pub(crate) timeouts: Timeouts,
    pub(crate) retry: Option<RetrySpec>,
    pub(crate) session_persistence: Option<SessionSpec>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct MatchSpec {
    pub(crate) path: Option<ValueMatch>,
    pub(crate) headers: Vec<ValueMatch>,
    pub(crate) query_params: Vec<ValueMatch>,
    pub(crate) method: Option<MethodMatch>,
}

/// A condition on the path, which has no name, or on a header or query parameter.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ValueMatch {
    pub(crate) r#type: Option<String>,
    pub(crate) name: String,
    pub(crate) value: String,
}

#[derive(PartialEq, Deserialize)]
#[serde(untagged)]
pub(crate) enum MethodMatch {
    Http(String),
    Grpc(GrpcMethod),
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct GrpcMethod {
    pub(crate) r#type: Option<String>,
    pub(crate) service: Option<String>,
    pub(crate) method: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct BackendRefSpec {
    #[serde(flatten)]
    pub(crate) target: ObjectRef,
    pub(crate) weight: Option<u32>,
    pub(crate) filters: Vec<FilterSpec>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct Timeouts {
    pub(crate) request: Option<String>,
    pub(crate) backend_request: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct RetrySpec {
    pub(crate) codes: Vec<u32>,
    pub(crate) attempts: Option<u32>,
    pub(crate) backoff: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct SessionSpec {
    pub(crate) session_name: Option<String>,
    pub(crate) r#type: Option<String>,
    pub(crate) absolute_timeout: Option<String>,
    pub(crate) cookie_config: CookieConfig,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct CookieConfig {
    pub(crate) lifetime_type: String,
}

/// A filter. The field that `type` names is set.
#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct FilterSpec {
    pub(crate) r#type: String,
    pub(crate) request_header_modifier: Option<Box<HeaderModifier>>,
    pub(crate) response_header_modifier: Option<Box<HeaderModifier>>,
    pub(crate) request_mirror: Option<Box<MirrorSpec>>,
    pub(crate) request_redirect: Option<Box<UrlChange>>,
    pub(crate) url_rewrite: Option<Box<UrlChange>>,
    pub(crate) cors: Option<Box<CorsSpec>>,
    pub(crate) external_auth: Option<Box<ExternalAuthSpec>>,
    pub(crate) extension_ref: Option<Box<ObjectRef>>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct HeaderModifier {
    pub(crate) set: Vec<ValueMatch>,
    pub(crate) add: Vec<ValueMatch>,
    pub(crate) remove: Vec<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct MirrorSpec {
    pub(crate) backend_ref: ObjectRef,
    pub(crate) percent: Option<u32>,
    pub(crate) fraction: Option<Fraction>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Fraction {
    pub(crate) numerator: u32,
    pub(crate) denominator: Option<u32>,
}

/// A redirect, or a rewrite, which has only `hostname` and `path`.
#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct UrlChange {
    pub(crate) scheme: Option<String>,
    pub(crate) hostname: Option<String>,
    pub(crate) port: Option<u16>,
    pub(crate) path: Option<PathModifier>,
    pub(crate) status_code: Option<u16>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PathModifier {
    pub(crate) r#type: String,
    pub(crate) replace_full_path: String,
    pub(crate) replace_prefix_match: String,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct CorsSpec {
    pub(crate) allow_origins: Vec<String>,
    pub(crate) allow_methods: Vec<String>,
    pub(crate) allow_headers: Vec<String>,
    pub(crate) expose_headers: Vec<String>,
    pub(crate) allow_credentials: bool,
    pub(crate) max_age: Option<u32>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ExternalAuthSpec {
    pub(crate) protocol: String,
    pub(crate) backend_ref: ObjectRef,
    pub(crate) grpc: AuthProtocol,
    pub(crate) http: AuthProtocol,
    pub(crate) forward_body: ForwardBody,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct AuthProtocol {
    pub(crate) path: String,
    pub(crate) allowed_headers: Vec<String>,
    pub(crate) allowed_response_headers: Vec<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ForwardBody {
    pub(crate) max_size: u32,
}
