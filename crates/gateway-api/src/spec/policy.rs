//! ReferenceGrant, policies, and consul-k8s' filters.

use serde::Deserialize;
use serde_json::Value;

use super::ObjectRef;
use super::route::ExternalAuthSpec;

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct GrantSpec {
    pub(crate) from: Vec<GrantEnd>,
    pub(crate) to: Vec<GrantEnd>,
}

/// An entry of `from`, which has a namespace, or of `to`, which may have a name.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct GrantEnd {
    pub(crate) group: String,
    pub(crate) kind: String,
    pub(crate) namespace: String,
    pub(crate) name: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct TlsPolicySpec {
    pub(crate) target_refs: Vec<ObjectRef>,
    pub(crate) validation: TlsValidation,
    pub(crate) options: serde_json::Map<String, Value>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct TlsValidation {
    pub(crate) ca_certificate_refs: Vec<ObjectRef>,
    #[serde(rename = "wellKnownCACertificates")]
    pub(crate) well_known: Option<String>,
    pub(crate) hostname: String,
    pub(crate) subject_alt_names: Vec<AltName>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct AltName {
    pub(crate) r#type: String,
    pub(crate) hostname: String,
    pub(crate) uri: String,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct TrafficPolicySpec {
    pub(crate) target_refs: Vec<ObjectRef>,
    #[serde(rename = "allowedCIDRs")]
    pub(crate) allowed_cidrs: Vec<String>,
    #[serde(rename = "deniedCIDRs")]
    pub(crate) denied_cidrs: Vec<String>,
    pub(crate) rate_limit: Option<RateLimitSpec>,
    pub(crate) max_request_body: Option<String>,
    pub(crate) jwt: Option<JwtSpec>,
    pub(crate) external_auth: Option<ExternalAuthSpec>,
    pub(crate) basic_auth: Option<BasicAuthSpec>,
    pub(crate) forward_auth: Option<ForwardAuthSpec>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct BasicAuthSpec {
    pub(crate) secret_ref: ObjectRef,
    pub(crate) realm: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ForwardAuthSpec {
    pub(crate) backend_ref: ObjectRef,
    pub(crate) path: String,
    #[serde(rename = "signInURL")]
    pub(crate) sign_in_url: Option<String>,
    pub(crate) allowed_response_headers: Vec<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct RateLimitSpec {
    pub(crate) requests: u32,
    pub(crate) per: Option<String>,
    pub(crate) burst: Option<u32>,
    pub(crate) by: Option<String>,
    pub(crate) header: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct JwtSpec {
    pub(crate) providers: Vec<String>,
    pub(crate) claims: Vec<ClaimSpec>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ClaimSpec {
    pub(crate) provider: String,
    pub(crate) path: Vec<String>,
    pub(crate) value: String,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct RetryFilterSpec {
    pub(crate) num_retries: Option<u32>,
    pub(crate) retry_on: Vec<String>,
    pub(crate) retry_on_status_codes: Vec<u32>,
    pub(crate) retry_on_connect_failure: bool,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct TimeoutFilterSpec {
    pub(crate) request_timeout: Option<String>,
    pub(crate) idle_timeout: Option<String>,
}

/// A RouteAuthFilter, or the `default` or `override` of a GatewayPolicy.
#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct AuthSpec {
    pub(crate) jwt: Option<ConsulJwt>,
    pub(crate) ext_authz: Option<Value>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ConsulJwt {
    pub(crate) providers: Vec<ConsulProvider>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ConsulProvider {
    pub(crate) name: String,
    pub(crate) verify_claims: Vec<ClaimSpec>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct GatewayPolicySpec {
    pub(crate) target_ref: ObjectRef,
    pub(crate) default: AuthSpec,
    pub(crate) r#override: AuthSpec,
}

impl TrafficPolicySpec {
    /// Whether it decides who may call, and not only how much.
    pub(crate) fn restricts_access(&self) -> bool {
        !self.allowed_cidrs.is_empty()
            || !self.denied_cidrs.is_empty()
            || self.jwt.is_some()
            || self.external_auth.is_some()
            || self.basic_auth.is_some()
            || self.forward_auth.is_some()
    }
}

impl GatewayPolicySpec {
    /// The target, if it is a Gateway of the policy's namespace. Manifests often append a version to the group.
    pub(crate) fn gateway(&self, namespace: &str) -> Option<crate::ObjectKey> {
        let target = ObjectRef { group: None, ..self.target_ref.clone() };
        target.local_key(crate::Kind::Gateway, namespace).filter(|key| key.kind == crate::Kind::Gateway)
    }
}
