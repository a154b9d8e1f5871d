//! `spec.acl`, `spec.dns` and `spec.expose`. Doc comments become the CRD's descriptions.

use std::collections::BTreeMap;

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

    /// The decision for a mesh connection that matches no intention. A change restarts the servers, and running sidecars
    /// then follow it. Sidecars of 0.2.0 and older need a restart.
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

/// How clients reach the HTTP API and the web UI.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Expose {
    /// Serves the web UI at `/ui/`.
    #[serde(default)]
    pub ui: bool,

    /// Adds plain HTTP on port 8500 to the Service `NAME-client`. Tokens then cross the network unencrypted.
    #[serde(default)]
    pub http: bool,

    /// Type of the Service `NAME-client`.
    #[serde(default, rename = "type")]
    pub service_type: ServiceType,

    /// Annotations of the Service `NAME-client`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,

    /// Names of more Services for the API, such as `consul-server` and `consul-ui`. Each has the ports 8501 and 443,
    /// and with `http` also 8500 and 80.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), inner(length(min = 1, max = 63), regex(pattern = r"^[a-z]([-a-z0-9]*[a-z0-9])?$")))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub aliases: Vec<String>,
}

/// The type of a Service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceType {
    /// Reachable inside the cluster.
    #[default]
    #[serde(rename = "ClusterIP")]
    ClusterIp,
    /// Also reachable on a port of every node.
    NodePort,
    /// Also reachable through a load balancer.
    LoadBalancer,
}
