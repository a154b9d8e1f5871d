//! `spec.gateways`, and the parameters of any gateway. Doc comments of the first three types become the CRD's descriptions.

use std::collections::BTreeMap;
use std::ops::Not;

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::{Resources, ServiceType};

/// The gateways that run in the datacenter's namespace.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Gateways {
    /// Each runs the gateway of the IngressGateway with its name. The ports of its Service follow that resource.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub ingress: Vec<ClassicGateway>,

    /// Each runs the gateway of the TerminatingGateway with its name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub terminating: Vec<ClassicGateway>,

    /// Runs the mesh gateway `NAME-mesh-gateway`, through which peers reach the servers and the exported services. Adding
    /// or removing it restarts the servers one by one.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<MeshGateway>,
}

impl Gateways {
    /// Whether no gateway is listed.
    pub fn is_empty(&self) -> bool {
        self.ingress.is_empty() && self.terminating.is_empty() && self.mesh.is_none()
    }
}

/// An ingress or terminating gateway.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ClassicGateway {
    /// The gateway's name in the mesh, which is also that of its config entry.
    #[schemars(length(min = 1, max = 63), regex(pattern = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"))]
    pub name: String,

    /// The name of the gateway's Kubernetes Service, such as the one that consul-k8s gave it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63), regex(pattern = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"))]
    pub service_name: Option<String>,

    /// The gateway's pods and Service, with the fields of a GatewayParameters.
    #[serde(default, skip_serializing_if = "GatewayParametersSpec::is_default")]
    #[schemars(schema_with = "parameters")]
    pub parameters: GatewayParametersSpec,
}

/// The mesh gateway.
#[doc(hidden)]
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct MeshGateway {
    /// The `HOST` or `HOST:PORT` that peers dial. The default is port 443 of the load balancer or of a ClusterIP Service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 259), regex(pattern = r"^([-.a-zA-Z0-9]+|\[[:a-fA-F0-9]+\])(:[0-9]+)?$"))]
    pub address: Option<String>,

    /// The other datacenters of the federation reach the servers and all mesh services only through this gateway.
    /// Changing it restarts the servers one by one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub federation: bool,

    /// The gateway's pods and Service, with the fields of a GatewayParameters.
    #[serde(default, skip_serializing_if = "GatewayParametersSpec::is_default")]
    #[schemars(schema_with = "parameters")]
    pub parameters: GatewayParametersSpec,
}

/// The `spec` of a GatewayParameters. [`crate::gateways`] has its schema and describes its fields.
///
/// The defaults are here and not in the schema, because a Gateway's parameters override only those of its class that
/// they set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct GatewayParametersSpec {
    /// The number of pods. `None` leaves it to an autoscaler.
    pub replicas: Option<i32>,
    /// CPU and memory of each pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    /// The number of worker threads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workers: Option<u32>,
    /// The gateway's Service.
    pub service: GatewayService,
    /// Whether every connection must begin with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// The CIDRs whose forwarding headers are believed.
    pub trusted_proxies: Vec<String>,
    /// `1.2` or `1.3`.
    #[serde(rename = "minTLSVersion", skip_serializing_if = "Option::is_none")]
    pub min_tls_version: Option<String>,
    /// Whether requests and connections are logged.
    pub access_log: bool,
    /// A strategic merge patch for the pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_template: Option<serde_json::Value>,
    /// Whether ExternalName Services may be backends.
    pub allow_external_name: bool,
    /// Whether each node runs one pod.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Not::not")]
    pub daemon_set: bool,
    /// Whether a connection may lack the PROXY protocol header.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Not::not")]
    pub proxy_protocol_optional: bool,
    /// Further protocols of `Upgrade`.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub upgrades: Vec<String>,
    /// How long an HTTP connection may have no request.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<String>,
    /// How long a terminating pod accepts connections.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_delay: Option<String>,
    /// How long they may stay open after that.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<String>,
}

impl Default for GatewayParametersSpec {
    fn default() -> Self {
        Self {
            replicas: Some(2),
            resources: None,
            workers: None,
            service: GatewayService::default(),
            proxy_protocol: false,
            trusted_proxies: Vec::new(),
            min_tls_version: None,
            access_log: false,
            pod_template: None,
            allow_external_name: false,
            daemon_set: false,
            proxy_protocol_optional: false,
            upgrades: Vec::new(),
            idle_timeout: None,
            drain_delay: None,
            drain_timeout: None,
        }
    }
}

impl GatewayParametersSpec {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The Service of a gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct GatewayService {
    /// Its type.
    #[serde(rename = "type")]
    pub type_: ServiceType,
    /// Its annotations.
    pub annotations: BTreeMap<String, String>,
    /// `Cluster` or `Local`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_traffic_policy: Option<String>,
    /// The implementation of its load balancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_balancer_class: Option<String>,
    /// The CIDRs that its load balancer accepts.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub load_balancer_source_ranges: Vec<String>,
    /// Its fixed node ports.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_ports: Vec<NodePort>,
    /// Whether it has both IP families.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip_family_policy: Option<String>,
}

/// The node port of one listener.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct NodePort {
    pub port: i64,
    pub node_port: i64,
}

impl Default for GatewayService {
    fn default() -> Self {
        Self {
            type_: ServiceType::LoadBalancer,
            annotations: BTreeMap::new(),
            external_traffic_policy: None,
            load_balancer_class: None,
            load_balancer_source_ranges: Vec::new(),
            node_ports: Vec::new(),
            ip_family_policy: None,
        }
    }
}

fn parameters(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    crate::gateways::parameters_schema().try_into().expect("the schema is a JSON object")
}
