//! `spec.acl` and `spec.dns`. Doc comments become the CRD's descriptions.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What is allowed without an ACL rule or an intention.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Acl {
    /// The decision for an API request that matches no ACL rule. With `allow`, anyone who reaches the API can change
    /// everything except ACLs.
    #[serde(default)]
    pub default_policy: Decision,

    /// The decision for a mesh connection that matches no intention. A sidecar reads it when it starts, so restart
    /// the meshed workloads after a change.
    #[serde(default)]
    pub default_intention: Decision,

    /// Lets requests without a token read services and nodes.
    #[serde(default)]
    pub anonymous_read: bool,
}

/// Whether to allow or deny.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Decision {
    /// Denies.
    #[default]
    Deny,
    /// Allows.
    Allow,
}

/// DNS for pods without a sidecar.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Dns {
    /// Creates the Service `NAME-dns`, which answers queries for `.consul` on port 53 with a read-only token.
    #[serde(default)]
    pub enabled: bool,

    /// A fixed address for that Service, so that a stub domain of the cluster's DNS stays valid.
    #[serde(default, rename = "clusterIP", skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = 45))]
    #[x_kube(validation = Rule::new("isIP(self)").message("spec.dns.clusterIP must be an IP address"))]
    pub cluster_ip: Option<String>,
}
