//! `spec.nodeAgents`. Doc comments become the CRD's descriptions.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::servers::any_object;
use super::spec::Resources;

/// A client agent on each node.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct NodeAgents {
    /// Runs the DaemonSet `NAME-agent`, which serves the HTTP API on each node. The namespace must allow host ports.
    #[serde(default)]
    pub enabled: bool,

    /// Serves plain HTTP on the node's port 8500. The default is `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<bool>,

    /// Serves HTTPS on the node's port 8501, with a certificate of the server CA for the nodes' addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub https: bool,

    /// Names each agent after its Kubernetes node, instead of its pod.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub use_node_name: bool,

    /// Advertises the node's address instead of the pod's, which a service without an address then has too. The agent
    /// gossips on the node's port 8301.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub use_node_address: bool,

    /// More agent configuration, as JSON or HCL, without secrets. `$(HOST_IP)`, `$(POD_IP)` and `$(POD_NAME)` stand for
    /// those of each pod. It cannot set a key that the operator sets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 65536))]
    pub extra_config: Option<String>,

    /// CPU and memory of each agent. By default it requests `10m` and `32Mi`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,

    /// A strategic merge patch for the pods, whose container is `agent`, such as tolerations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "any_object")]
    pub pod_template: Option<serde_json::Value>,
}
