//! The types of release 0.2.0, for outside users only. Callers match these enums exhaustively, so a new variant would
//! break them: they keep the variants of that release, and [`crate::v1alpha1`] has the current ones.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector};
use kube::CustomResource;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};

use super::default_datacenter;
use crate::backup::{LastBackup, RestoreFrom};
use crate::v1alpha1;
pub use crate::v1alpha1::{
    Acl, Advertise, Binding, CatalogSync, Config, DEFAULT_DATACENTER, DEFAULT_REPLICAS, DEFAULT_STORAGE_SIZE, Decision,
    DeletionPolicy, Dns, Expose, FederatedDatacenter, Federation, Gossip, GossipPhase, GossipStatus, ImagePullPolicy,
    Member, Mode, Monitoring, NodePortAddress, Primary, Quorum, Recovery, RecoveryPhase, RecoveryStatus, Redirect,
    Resources, Secondary, Servers, ServiceType, Storage, SyncProgress, SyncStatus, SyncedServiceType, TlsPhase,
    TlsStatus, ToCatalog, ToKubernetes, Trust, UpdatePolicy,
};

#[derive(CustomResource, JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "lictor.dev",
    version = "v1alpha1",
    kind = "ConsulDatacenter",
    plural = "consuldatacenters",
    shortname = "cdc",
    category = "lictor",
    namespaced,
    status = "ConsulDatacenterStatus",
    derive = "PartialEq",
    schema = "manual",
    scale(
        spec_replicas_path = ".spec.servers.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status"),
    printcolumn(name = "Servers", type_ = "integer", json_path = ".status.readyReplicas"),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader"),
    printcolumn(name = "Quorum", type_ = "string", json_path = ".status.quorum.summary"),
    printcolumn(
        name = "Encrypted",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"ServiceCallsEncrypted\")].status"
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct ConsulDatacenterSpec {
    #[serde(default = "default_datacenter")]
    pub datacenter: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_pull_policy: Option<ImagePullPolicy>,
    #[serde(default)]
    pub profile: Profile,
    #[serde(default)]
    pub servers: Servers,
    #[serde(default)]
    pub acl: Acl,
    #[serde(default)]
    pub dns: Dns,
    #[serde(default)]
    pub expose: Expose,
    #[serde(default)]
    pub tls: Tls,
    #[serde(default)]
    pub gossip: Gossip,
    #[serde(default)]
    pub monitoring: Monitoring,
    #[serde(default)]
    pub update_policy: UpdatePolicy,
    #[serde(default)]
    pub hibernate: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_from: Option<RestoreFrom>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    #[serde(default)]
    pub federation: Federation,
    #[serde(default)]
    pub inject: Inject,
    #[serde(default)]
    pub config: Config,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync: Option<CatalogSync>,
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
    #[serde(default)]
    pub paused: bool,
}

impl ConsulDatacenterSpec {
    pub fn transparent(&self) -> bool {
        self.inject.transparent.unwrap_or(self.profile == Profile::ConsulK8s)
    }

    pub fn naming(&self) -> Naming {
        self.inject.naming.unwrap_or(match self.profile {
            Profile::Lictor => Naming::ServiceAccount,
            Profile::ConsulK8s => Naming::Service,
        })
    }

    pub fn trust(&self) -> Trust {
        self.config.trust.unwrap_or(match self.profile {
            Profile::Lictor => Trust::Owner,
            Profile::ConsulK8s => Trust::Any,
        })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Profile {
    #[default]
    Lictor,
    ConsulK8s,
}

#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Inject {
    #[serde(default)]
    pub namespaces: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub namespace_selector: Option<LabelSelector>,
    #[serde(default)]
    pub bindings: Vec<Binding>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transparent: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub naming: Option<Naming>,
    #[serde(default)]
    pub redirect: Redirect,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    #[serde(default)]
    pub metrics: bool,
}

#[allow(clippy::disallowed_methods, reason = "this release has no `spec.membership`")]
impl Inject {
    pub fn selects(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        self.membership().selects(namespace, labels)
    }

    pub fn is_member(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        self.membership().is_member(namespace, labels)
    }

    fn membership(&self) -> v1alpha1::Inject {
        v1alpha1::Inject {
            namespaces: self.namespaces.clone(),
            namespace_selector: self.namespace_selector.clone(),
            bindings: self.bindings.clone(),
            ..v1alpha1::Inject::default()
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Naming {
    ServiceAccount,
    Service,
}

#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsulDatacenterStatus {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    #[serde(default)]
    pub replicas: i32,
    #[serde(default)]
    pub ready_replicas: i32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    #[serde(default)]
    pub bootstrapped: bool,
    #[serde(default, rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<LastBackup>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum: Option<Quorum>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Member>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_ca: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_address: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_revision: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gossip: Option<GossipStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub federation: Vec<FederatedDatacenter>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync: Option<SyncStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Tls {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerRef>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extra_names: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime: Option<String>,
    #[serde(default)]
    pub rotation: i32,
}

#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerRef {
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
}

/// The current schema, so that `ConsulDatacenter::crd()` never installs a CRD that rejects newer values.
impl JsonSchema for ConsulDatacenter {
    fn schema_name() -> Cow<'static, str> {
        v1alpha1::ConsulDatacenter::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        v1alpha1::ConsulDatacenter::json_schema(generator)
    }
}

impl From<&ConsulDatacenter> for v1alpha1::ConsulDatacenter {
    fn from(released: &ConsulDatacenter) -> Self {
        let spec = serde_json::to_value(&released.spec).and_then(serde_json::from_value);
        let spec = spec.expect("the current spec accepts every released one");
        let status = serde_json::to_value(&released.status).and_then(serde_json::from_value);
        let status = status.expect("the current status accepts every released one");
        Self { metadata: released.metadata.clone(), spec, status }
    }
}

#[cfg(test)]
mod tests {
    use kube::CustomResourceExt;
    use serde_json::json;

    use super::*;

    #[test]
    fn released_type_generates_the_current_crd() {
        assert_eq!(ConsulDatacenter::crd(), v1alpha1::ConsulDatacenter::crd());
    }

    #[test]
    fn released_type_converts_to_the_current_one() {
        let spec = json!({"profile": "ConsulK8s", "inject": {"naming": "ServiceAccount", "namespaces": ["shop"]}});
        let released = ConsulDatacenter::new("dc1", serde_json::from_value(spec).unwrap());
        let current = v1alpha1::ConsulDatacenter::from(&released);
        assert_eq!(serde_json::to_value(current).unwrap(), serde_json::to_value(released).unwrap());
    }
}
