//! GatewayClass, Gateway, ListenerSet and their parameters.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::ObjectRef;

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ClassSpec {
    pub(crate) controller_name: String,
    pub(crate) parameters_ref: Option<ObjectRef>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GatewaySpec {
    pub(crate) gateway_class_name: String,
    pub(crate) listeners: Vec<ListenerSpec>,
    pub(crate) addresses: Vec<Address>,
    pub(crate) infrastructure: Infrastructure,
    pub(crate) allowed_listeners: Allowed,
    pub(crate) tls: GatewayTls,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ListenerSetSpec {
    pub(crate) parent_ref: ObjectRef,
    pub(crate) listeners: Vec<ListenerSpec>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Address {
    pub(crate) r#type: Option<String>,
    pub(crate) value: String,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Infrastructure {
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) parameters_ref: Option<ObjectRef>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ListenerSpec {
    pub(crate) name: String,
    pub(crate) hostname: String,
    pub(crate) port: u16,
    pub(crate) protocol: String,
    pub(crate) tls: ListenerTls,
    pub(crate) allowed_routes: Allowed,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ListenerTls {
    pub(crate) mode: Option<String>,
    pub(crate) certificate_refs: Vec<ObjectRef>,
    pub(crate) options: BTreeMap<String, String>,
}

/// `allowedRoutes` and `allowedListeners`.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Allowed {
    pub(crate) namespaces: Namespaces,
    pub(crate) kinds: Vec<ObjectRef>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Namespaces {
    pub(crate) from: Option<String>,
    pub(crate) selector: Option<Selector>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Selector {
    match_labels: BTreeMap<String, String>,
    match_expressions: Vec<Requirement>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Requirement {
    key: String,
    operator: String,
    values: Vec<String>,
}

impl Selector {
    /// Whether the labels satisfy the selector. An unknown operator selects nothing.
    pub(crate) fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        let holds = |requirement: &Requirement| {
            let value = labels.get(&requirement.key);
            let is_listed = value.is_some_and(|value| requirement.values.contains(value));
            match requirement.operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => value.is_some(),
                "DoesNotExist" => value.is_none(),
                _ => false,
            }
        };
        self.match_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(holds)
    }
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayTls {
    pub(crate) backend: BackendTlsSpec,
    pub(crate) frontend: FrontendTls,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct BackendTlsSpec {
    pub(crate) client_certificate_ref: Option<ObjectRef>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct FrontendTls {
    pub(crate) default: PortTls,
    pub(crate) per_port: Vec<PerPort>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct PerPort {
    pub(crate) port: u16,
    pub(crate) tls: PortTls,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct PortTls {
    pub(crate) validation: Option<FrontendValidation>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct FrontendValidation {
    pub(crate) ca_certificate_refs: Vec<ObjectRef>,
    mode: String,
}

impl FrontendValidation {
    pub(crate) fn is_optional(&self) -> bool {
        self.mode == "AllowInsecureFallback"
    }
}

/// The `spec` of a GatewayParameters, which is merged as JSON.
#[derive(Default, PartialEq, Deserialize)]
pub(crate) struct ParametersSpec(pub(crate) Map<String, Value>);

/// The parameters that affect rows.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ProxyParameters {
    pub(crate) proxy_protocol: bool,
    pub(crate) trusted_proxies: Vec<String>,
    #[serde(rename = "minTLSVersion")]
    pub(crate) min_tls_version: Option<String>,
    pub(crate) access_log: bool,
    pub(crate) allow_external_name: bool,
    pub(crate) proxy_protocol_optional: bool,
    pub(crate) upgrades: Vec<String>,
    #[serde(skip)]
    pub(crate) idle_timeout: Option<std::time::Duration>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ClassConfigSpec {
    pub(crate) service_type: Option<String>,
    pub(crate) node_selector: BTreeMap<String, String>,
    pub(crate) tolerations: Vec<Value>,
    pub(crate) deployment: Deployment,
    pub(crate) copy_annotations: CopyAnnotations,
    pub(crate) metrics: Map<String, Value>,
    /// The fields that have no effect.
    #[serde(flatten)]
    pub(crate) others: Map<String, Value>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Deployment {
    pub(crate) default_instances: Option<u16>,
    pub(crate) min_instances: Option<u16>,
    pub(crate) max_instances: Option<u16>,
    pub(crate) resources: Option<Resources>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Resources {
    pub(crate) requests: Map<String, Value>,
    pub(crate) limits: Map<String, Value>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct CopyAnnotations {
    pub(crate) service: Vec<String>,
}
