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
pub struct Servers {
    /// Number of servers (1, 3 or 5). Three tolerate one failure, and five tolerate two. Cannot be decreased.
    #[serde(default = "default_replicas")]
    #[x_kube(validation = Rule::new("self in [1, 3, 5]").message(
        "spec.servers.replicas must be 1, 3 or 5: an even number of servers adds no failure tolerance"
    ))]
    #[x_kube(validation = Rule::new("self >= oldSelf").message(
        "spec.servers.replicas cannot be decreased: stopping voters could lose the quorum"
    ))]
    pub replicas: i32,

    /// Persistent volume of each server.
    #[serde(default)]
    pub storage: Storage,

    /// CPU and memory of each server. A resource with neither a request nor a limit gets the request `100m` or
    /// `128Mi`.
    #[serde(default)]
    pub resources: Resources,
}

/// Persistent volume of each server.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new(
    "has(self.storageClassName) == has(oldSelf.storageClassName) && \
     (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)"
).message("spec.servers.storage.storageClassName is immutable: volumes cannot move between classes"))]
pub struct Storage {
    /// Volume size. Can be increased if the StorageClass allows volume expansion. Cannot be decreased.
    #[serde(default = "default_storage_size")]
    #[schemars(with = "String", length(min = 1, max = 32))]
    #[x_kube(validation = Rule::new("isQuantity(self)").message(
        "spec.servers.storage.size must be a quantity such as 10Gi"
    ))]
    #[x_kube(validation = Rule::new(
        "!isQuantity(self) || !isQuantity(oldSelf) || quantity(self).compareTo(quantity(oldSelf)) >= 0"
    ).message("spec.servers.storage.size cannot be decreased: volumes cannot shrink"))]
    pub size: Quantity,

    /// StorageClass of the volumes. Defaults to the cluster's default class. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,
}

fn default_replicas() -> i32 {
    DEFAULT_REPLICAS
}

fn default_storage_size() -> Quantity {
    Quantity(DEFAULT_STORAGE_SIZE.to_owned())
}

impl Default for Servers {
    fn default() -> Self {
        Self { replicas: DEFAULT_REPLICAS, storage: Storage::default(), resources: Resources::default() }
    }
}

impl Default for Storage {
    fn default() -> Self {
        Self { size: default_storage_size(), storage_class_name: None }
    }
}
