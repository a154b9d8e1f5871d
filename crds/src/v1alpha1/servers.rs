//! `spec.servers`. Doc comments become the CRD's descriptions.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::spec::Resources;

/// The default of `spec.servers.replicas`, which tolerates one failure.
pub const DEFAULT_REPLICAS: i32 = 3;
/// The default of `spec.servers.storage.size`.
pub const DEFAULT_STORAGE_SIZE: &str = "10Gi";

/// Replicas, storage and resources of the servers.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new(
    "self.replicas != 1 || oldSelf.replicas == 1 || (has(self.allowSingle) && self.allowSingle)"
).message("scaling in to one server needs spec.servers.allowSingle: a single server tolerates no failure"))]
pub struct Servers {
    /// Number of servers (1, 3 or 5). Three tolerate one failure, and five tolerate two. Scaling in deletes the volumes
    /// of the removed servers.
    #[serde(default = "default_replicas")]
    #[x_kube(validation = Rule::new("self in [1, 3, 5]").message(
        "spec.servers.replicas must be 1, 3 or 5: an even number of servers adds no failure tolerance"
    ))]
    pub replicas: i32,

    /// Allows scaling in to one server.
    #[serde(default)]
    pub allow_single: bool,

    /// Persistent volume of each server.
    #[serde(default)]
    pub storage: Storage,

    /// CPU and memory of each server. A resource with neither a request nor a limit gets the request `100m` or
    /// `128Mi`.
    #[serde(default)]
    pub resources: Resources,

    /// A strategic merge patch for the server pods, whose container is `server`: scheduling, priority class, labels,
    /// annotations, volumes, pull Secrets. It cannot change the operator's labels, ServiceAccount, image, arguments or
    /// volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "any_object")]
    pub pod_template: Option<serde_json::Value>,

    /// More agent configuration, as JSON or HCL. It is stored in a ConfigMap, so it must not hold secrets. It cannot
    /// set a key that the operator sets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 65536))]
    pub extra_config: Option<String>,

    /// Further networks from which the servers' NetworkPolicy admits RPC and gossip (ports 8300 to 8302), such as those
    /// of agents or servers outside the cluster.
    #[serde(default, rename = "allowedCIDRs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 49)))]
    #[x_kube(validation = Rule::new("self.all(block, isCIDR(block) && cidr(block) == cidr(block).masked())").message(
        "spec.servers.allowedCIDRs must list networks without host bits, such as 10.0.0.0/16"
    ))]
    pub allowed_cidrs: Vec<String>,
}

/// Persistent volume of each server.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new(
    "has(self.storageClassName) == has(oldSelf.storageClassName) && \
     (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)"
).message("spec.servers.storage.storageClassName is immutable: volumes cannot move between classes"))]
pub struct Storage {
    /// Volume size. Can be increased if the StorageClass allows volume expansion. Volumes never shrink: after a
    /// decrease they keep their size, and `StorageReady` says so.
    #[serde(default = "default_storage_size")]
    #[schemars(with = "String", length(min = 1, max = 32))]
    #[x_kube(validation = Rule::new("isQuantity(self)").message(
        "spec.servers.storage.size must be a quantity such as 10Gi"
    ))]
    pub size: Quantity,

    /// StorageClass of the volumes. Defaults to the cluster's default class. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,
}

/// The schema of a pod template would make the CRD too large, so the operator validates it.
pub(super) fn any_object(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
}

fn default_replicas() -> i32 {
    DEFAULT_REPLICAS
}

fn default_storage_size() -> Quantity {
    Quantity(DEFAULT_STORAGE_SIZE.to_owned())
}

impl Default for Servers {
    fn default() -> Self {
        Self {
            replicas: DEFAULT_REPLICAS,
            storage: Storage::default(),
            resources: Resources::default(),
            allow_single: false,
            pod_template: None,
            extra_config: None,
            allowed_cidrs: Vec::new(),
        }
    }
}

impl Default for Storage {
    fn default() -> Self {
        Self { size: default_storage_size(), storage_class_name: None }
    }
}
