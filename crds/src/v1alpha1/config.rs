//! `spec.config`. Doc comments become the CRD's descriptions.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Which namespaces may write config entries.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    /// With `Owner`, a member namespace may write entries only for its own services. With `Any`, it may write all
    /// entries. Defaults to `Any` under the profile `ConsulK8s`, else to `Owner`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,

    /// Namespaces that may write all config entries and ACLs, besides the datacenter's own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub admin_namespaces: Vec<String>,

    /// Whether the operator syncs resources of the group `consul.hashicorp.com`. By default it does so for the kinds
    /// whose CRD is Lictor's, and ignores those whose CRD consul-k8s installed. `Manage` syncs all, and removes
    /// consul-k8s' finalizers from those that are being deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
}

/// Which config entries a member namespace may write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Trust {
    /// Those of its own services.
    Owner,
    /// All.
    Any,
}

/// Whether the operator syncs consul-k8s' resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Mode {
    /// It touches neither the resources nor their entries.
    Ignore,
    /// It syncs them.
    Manage,
}
