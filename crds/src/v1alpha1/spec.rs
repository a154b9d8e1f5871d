//! The spec of a `ConsulDatacenter` and its CEL validation rules. Doc comments become the CRD's descriptions.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::access::{Acl, Dns, Expose};
use super::config::{Config, Trust};
use super::federation::Federation;
use super::gateways::Gateways;
use super::inject::{Inject, Naming};
use super::membership::Membership;
use super::monitoring::Monitoring;
use super::node_agents::NodeAgents;
use super::recovery::Recovery;
use super::rotation::{Gossip, IssuerRef, Tls};
use super::servers::Servers;
use super::source_address::SourceAddress;
use super::status::ConsulDatacenterStatus;
use super::sync::CatalogSync;
use crate::backups::RestoreFrom;

/// The default of `spec.datacenter`.
pub const DEFAULT_DATACENTER: &str = "dc1";

/// A datacenter of Lictor servers, and the workloads that may join its service mesh.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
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
    doc = "A datacenter of Lictor servers, and the workloads that may join its service mesh.",
    scale(
        spec_replicas_path = ".spec.servers.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status"),
    printcolumn(name = "Servers", type_ = "integer", json_path = ".status.readyReplicas"),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader"),
    printcolumn(name = "Quorum", type_ = "string", json_path = ".status.quorum.summary"),
    printcolumn(name = "Encrypted", type_ = "string", json_path = ".status.conditions[?(@.type==\"ServiceCallsEncrypted\")].status"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new(
        "!has(self.spec.restoreFrom) || (has(oldSelf.spec.restoreFrom) && (self.spec.restoreFrom == \
         oldSelf.spec.restoreFrom || !has(oldSelf.status) || !has(oldSelf.status.restoredAt))) || \
         (has(oldSelf.status) && has(oldSelf.status.state) && oldSelf.status.state.phase in ['Lost', 'Replaced'])"
    ).message(
        "spec.restoreFrom can only be set at creation, or when the state is lost: create a ConsulRestore for a running \
         datacenter"
    ),
    validation = Rule::new(
        "!has(self.spec.federation.primary) || (self.spec.gossip.rotation == 0 && !has(self.spec.gossip.rotateEvery) \
         && !self.spec.acl.anonymousRead)"
    ).message("a secondary has its primary's gossip key and ACLs: set spec.gossip and spec.acl.anonymousRead there"),
    validation = Rule::new(
        "(!has(self.spec.federation.primary) || self.spec.federation.primary.datacenter != self.spec.datacenter) && \
         (!has(self.spec.federation.secondaries) || \
         self.spec.federation.secondaries.all(it, it.datacenter != self.spec.datacenter))"
    ).message("spec.federation names this datacenter itself: give each datacenter its own spec.datacenter"),
    validation = Rule::new("!has(self.spec.federation.secondaries) || !has(self.spec.tls.issuerRef)").message(
        "a primary signs for its secondaries with the key of its CA: use spec.tls.caSecretName, not issuerRef"
    ),
    validation = Rule::new(
        "self.spec.federation.advertise != 'LoadBalancer' || !has(self.spec.gateways) || !has(self.spec.gateways.mesh) \
         || !has(self.spec.gateways.mesh.federation) || !self.spec.gateways.mesh.federation"
    ).message("spec.gateways.mesh.federation replaces the servers' load balancers: remove spec.federation.advertise"),
    validation = Rule::new("!has(self.spec.federation.primary) || !has(self.spec.meshIssuerRef)").message(
        "the primary signs the mesh CA of a secondary: set spec.meshIssuerRef there"
    ),
    validation = Rule::new("self.metadata.name.size() <= 40").message(
        "metadata.name must have at most 40 characters: pod names and DNS records are derived from it"
    ),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')").message(
        "metadata.name must be lowercase letters, digits and dashes, and begin with a letter: it becomes a DNS label"
    )
)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ConsulDatacenterSpec {
    /// Datacenter name in the API (`?dc=`) and in DNS (`*.service.NAME.consul`). Immutable, because every
    /// certificate contains it.
    #[serde(default = "default_datacenter")]
    #[schemars(length(min = 1, max = 63), regex(pattern = r"^[a-z0-9]([-a-z0-9_]*[a-z0-9])?$"))]
    #[x_kube(validation = Rule::new("self == oldSelf").message(
        "spec.datacenter is immutable: every certificate and record contains it; create a new ConsulDatacenter"
    ))]
    pub datacenter: String,

    /// Container image of the servers and sidecars. Defaults to the operator's image, so an operator upgrade also
    /// starts a rolling update of the servers. Set it to upgrade them separately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub image: Option<String>,

    /// Image pull policy of the servers and sidecars. If unset, Kubernetes uses `Always` for the tag `latest` and
    /// `IfNotPresent` otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_pull_policy: Option<ImagePullPolicy>,

    /// Selects the defaults of `inject.transparent`, `inject.naming` and `config.trust`. `Kubernetes`, the default of
    /// `lictor.dev/v1`, also takes protocols from Service ports, and lets a pod's token write only its own
    /// registration. `ConsulK8s` adds the environment variables, labels and metadata that manifests written for
    /// consul-k8s rely on. `Lictor`, the default of `v1alpha1`, leaves calls by Service name in plain text.
    #[serde(default)]
    pub profile: Profile,

    /// What an unset `inject.namespaceSelector` selects. With `Label`, the default of `lictor.dev/v1`, that is every
    /// namespace with the label `lictor.dev/inject=enabled`. With `Listed`, the default of `v1alpha1`, it is none.
    #[doc(hidden)]
    // A CRD of an earlier release rejects the field in a strict write.
    #[serde(default, skip_serializing_if = "Membership::is_listed")]
    #[schemars(extend("default" = "Listed"))]
    #[x_kube(validation = Rule::new("self == oldSelf || self == 'Listed'").message(
        "spec.membership cannot change from Listed to Label: write membership: Listed, and to add the labelled \
         namespaces, set spec.inject.namespaceSelector to {matchLabels: {lictor.dev/inject: enabled}}"
    ))]
    pub membership: Membership,

    /// The address from which the application of a new transparent pod sees its callers. With `Caller`, the default of
    /// `lictor.dev/v1`, it is the calling pod's. With `Pod`, the default of `v1alpha1`, it is its own pod's.
    #[doc(hidden)]
    // As for `membership`.
    #[serde(default, skip_serializing_if = "SourceAddress::is_pod")]
    #[schemars(extend("default" = "Pod"))]
    pub source_address: SourceAddress,

    /// Replicas, storage and resources of the servers.
    #[serde(default)]
    pub servers: Servers,

    /// What is allowed without an ACL rule or an intention.
    #[serde(default)]
    pub acl: Acl,

    /// DNS for pods without a sidecar.
    #[serde(default)]
    pub dns: Dns,

    /// How clients reach the HTTP API and the web UI.
    #[serde(default)]
    pub expose: Expose,

    /// The server CA and the servers' certificate.
    #[serde(default)]
    pub tls: Tls,

    /// Whether servers, sidecars and gateways use the post-quantum key exchange X25519MLKEM768; by default they do. Turn
    /// it off if a device on the network drops a ClientHello that spans two packets. Running sidecars retain their setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub post_quantum: Option<bool>,

    /// Whether proxies retain their policy after a restore until the operator has synced it; by default they do. With
    /// false, the snapshot's policy applies at once, which can allow calls that you have forbidden since the backup.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_policy_after_restore: Option<bool>,

    /// The cert-manager issuer that signs the mesh CA. The CA's key stays in the servers. Removing this returns to a
    /// generated root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_issuer_ref: Option<IssuerRef>,

    /// Rotation of the key that encrypts gossip.
    #[serde(default)]
    pub gossip: Gossip,

    /// Scraping, alerts and a dashboard for Prometheus and Grafana.
    #[serde(default)]
    pub monitoring: Monitoring,

    /// A client agent on each node, for programs that call `HOST_IP:8500`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_agents: Option<NodeAgents>,

    /// A Secret in this namespace with agent configuration that is secret, such as a default token. Its key
    /// `server.hcl` is for the servers, and `agent.hcl` for the node agents. Both must exist, as JSON or HCL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub config_secret_name: Option<String>,

    /// When a rolling update of the servers starts. `OnApproval` waits until the annotation `lictor.dev/approve`
    /// equals `status.pendingRevision`.
    #[serde(default)]
    pub update_policy: UpdatePolicy,

    /// Stops all servers and keeps everything else. Pods that need a sidecar are rejected meanwhile.
    #[serde(default)]
    pub hibernate: bool,

    /// The snapshot that a new datacenter starts from. It is restored once, before the first `Ready` and the first
    /// login. It can be set at creation or while `status.state.phase` is `Lost` or `Replaced`, and corrected or removed
    /// until `status.restoredAt` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_from: Option<RestoreFrom>,

    /// Recovers a lost quorum from one server, and deletes the volumes of all others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,

    /// Joins datacenters into one WAN pool, with the primary's ACLs, config entries and mesh root.
    #[serde(default)]
    pub federation: Federation,

    /// Which pods may get a sidecar, and which service identities their ServiceAccounts may use.
    #[serde(default)]
    pub inject: Inject,

    /// Which namespaces may write config entries through resources such as `ServiceIntentions`.
    #[serde(default)]
    pub config: Config,

    /// Catalog sync: Kubernetes Services in the catalog without a sidecar, and catalog services in Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync: Option<CatalogSync>,

    /// The ingress, terminating and mesh gateways that run in this namespace. It needs the chart value `gateways.enabled`.
    #[serde(default, skip_serializing_if = "Gateways::is_empty")]
    pub gateways: Gateways,

    /// What happens to the data when this resource is deleted. `Retain` keeps the PersistentVolumeClaims and the
    /// Secrets with the seal key, the server CA and the bootstrap token. `Delete` deletes them.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,

    /// Suspends reconciliation. The operator still updates the status and injects sidecars.
    #[serde(default)]
    pub paused: bool,
}

impl ConsulDatacenterSpec {
    /// The settings of the node agents, if they run.
    #[doc(hidden)]
    pub fn enabled_node_agents(&self) -> Option<&NodeAgents> {
        self.node_agents.as_ref().filter(|agents| agents.enabled)
    }

    /// Returns `inject.transparent`, or the profile's default.
    pub fn transparent(&self) -> bool {
        self.inject.transparent.unwrap_or(self.profile != Profile::Lictor)
    }

    /// Returns `inject.naming`, or the profile's default.
    pub fn naming(&self) -> Naming {
        self.inject.naming.unwrap_or(match self.profile {
            Profile::Lictor => Naming::ServiceAccount,
            Profile::ConsulK8s => Naming::Service,
            Profile::Kubernetes => Naming::Namespaced,
        })
    }

    /// Returns `config.trust`, or the profile's default.
    pub fn trust(&self) -> Trust {
        self.config.trust.unwrap_or(match self.profile {
            Profile::Lictor | Profile::Kubernetes => Trust::Owner,
            Profile::ConsulK8s => Trust::Any,
        })
    }
}

/// A set of defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum Profile {
    /// Explicit upstreams, services named after ServiceAccounts, and config entries owned by namespaces.
    #[default]
    Lictor,
    /// The behaviour of consul-k8s.
    ConsulK8s,
    /// Transparent mode, and service names that are scoped by namespace.
    Kubernetes,
}

/// When a rolling update of the servers starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum UpdatePolicy {
    /// At once.
    #[default]
    Automatic,
    /// When an annotation names the pending revision.
    OnApproval,
}

/// A container's image pull policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ImagePullPolicy {
    #[allow(missing_docs, reason = "defined by Kubernetes")]
    Always,
    #[allow(missing_docs, reason = "defined by Kubernetes")]
    IfNotPresent,
    #[allow(missing_docs, reason = "defined by Kubernetes")]
    Never,
}

impl ImagePullPolicy {
    /// Returns the value of a container's `imagePullPolicy`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Always => "Always",
            Self::IfNotPresent => "IfNotPresent",
            Self::Never => "Never",
        }
    }
}

/// What happens to the volumes and key Secrets when the resource is deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum DeletionPolicy {
    /// Keeps volumes and keys. A new `ConsulDatacenter` with the same name reuses them.
    #[default]
    Retain,
    /// Deletes volumes and keys with the resource.
    Delete,
}

/// Resource requests and limits of a container.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Resources {
    /// Resource requests of the container.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "quantities")]
    pub requests: BTreeMap<String, Quantity>,
    /// Resource limits of the container.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "quantities")]
    pub limits: BTreeMap<String, Quantity>,
}

fn default_datacenter() -> String {
    DEFAULT_DATACENTER.to_owned()
}

/// The schema of a map of quantities. It omits the long description of Kubernetes' `Quantity` type.
fn quantities(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({
        "type": "object",
        "maxProperties": 16,
        "additionalProperties": { "x-kubernetes-int-or-string": true }
    })
}
