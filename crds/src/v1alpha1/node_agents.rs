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
    /// Runs the DaemonSet `NAME-agent`, which serves the HTTP API on port 8500 of each node, without TLS. The namespace
    /// must allow host ports.
    #[serde(default)]
    pub enabled: bool,

    /// CPU and memory of each agent. By default it requests `10m` and `32Mi`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,

    /// A strategic merge patch for the pods, whose container is `agent`, such as tolerations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "any_object")]
    pub pod_template: Option<serde_json::Value>,
}
