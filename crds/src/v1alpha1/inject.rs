//! `spec.inject`. Doc comments become the CRD's descriptions.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::membership::matches;
use super::spec::Resources;

/// Which pods may get a sidecar, and which service identities they may use.
///
/// A pod's identity is its ServiceAccount. In `namespaces`, a ServiceAccount may register the service of the same
/// name; any other service needs a binding. The ServiceAccount `default` never has an identity.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Inject {
    /// Namespaces in which each ServiceAccount may register the service of the same name.
    #[serde(default)]
    #[schemars(length(max = 256), inner(length(min = 1, max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub namespaces: Vec<String>,

    /// Adds the namespaces with matching labels to `namespaces`. `{}` selects all. If unset, `spec.membership` decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<SelectorSchema>")]
    pub namespace_selector: Option<LabelSelector>,

    /// Additional service identities for individual ServiceAccounts.
    #[serde(default)]
    #[schemars(length(max = 256))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["namespace".into(), "serviceAccount".into()]))]
    pub bindings: Vec<Binding>,

    /// Redirects the pods' TCP traffic through the sidecar, unless a pod's annotation or its namespace's label says
    /// otherwise. Defaults to true under the profiles `Kubernetes` and `ConsulK8s`, else to false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transparent: Option<bool>,

    /// What a pod's service is named after: its `ServiceAccount`, or the Kubernetes `Service` that selects it. With
    /// `Service`, any pod of a namespace may use any of that namespace's service names. `Namespaced` is like `Service`,
    /// but the mesh name is `NAMESPACE_NAME`, so namespaces may use the same names. Defaults to `Namespaced` under the
    /// profile `Kubernetes`, to `Service` under `ConsulK8s`, else to `ServiceAccount`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub naming: Option<Naming>,

    /// What sets the redirection rules of transparent pods: an `InitContainer` with `NET_ADMIN`, or the `CNI` plugin,
    /// which needs the chart's `cni.enabled`.
    #[serde(default)]
    pub redirect: Redirect,

    /// CPU and memory of each sidecar. A pod's annotations override single values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,

    /// Annotates injected pods for Prometheus, unless a pod's `enable-metrics` annotation says otherwise.
    #[serde(default)]
    pub metrics: bool,
}

impl Inject {
    /// Returns whether `namespaces` or `namespaceSelector` selects the namespace. An invalid selector selects none.
    ///
    /// This ignores `spec.membership`.
    pub fn selects(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        self.namespaces.iter().any(|name| name == namespace)
            || self.namespace_selector.as_ref().is_some_and(|selector| matches(selector, labels))
    }

    /// Returns whether the namespace is selected or has a binding.
    ///
    /// This ignores `spec.membership`.
    #[allow(clippy::disallowed_methods, reason = "a released method")]
    pub fn is_member(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        self.selects(namespace, labels) || self.bindings.iter().any(|binding| binding.namespace == namespace)
    }
}

/// What a pod's service is named after.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum Naming {
    /// The pod's ServiceAccount.
    ServiceAccount,
    /// The Kubernetes Service that selects the pod.
    Service,
    /// Like `Service`, but each namespace has its own names.
    Namespaced,
}

/// What sets a pod's redirection rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Redirect {
    /// An init container with `NET_ADMIN`.
    #[default]
    InitContainer,
    /// The chained CNI plugin.
    #[serde(rename = "CNI")]
    Cni,
}

/// A label selector.
#[derive(JsonSchema)]
#[serde(rename_all = "camelCase")]
#[allow(dead_code, reason = "only its schema is used: that of `LabelSelector` has unbounded lists")]
pub(super) struct SelectorSchema {
    /// Labels that a namespace must have.
    match_labels: Option<BTreeMap<String, String>>,
    /// Requirements that a namespace must meet.
    #[schemars(length(max = 32))]
    match_expressions: Option<Vec<RequirementSchema>>,
}

/// A requirement on one label.
#[derive(JsonSchema)]
#[allow(dead_code, reason = "only its schema is used")]
struct RequirementSchema {
    /// The label.
    key: String,
    /// `In`, `NotIn`, `Exists` or `DoesNotExist`.
    #[schemars(regex(pattern = "^(In|NotIn|Exists|DoesNotExist)$"))]
    operator: String,
    /// The values for `In` and `NotIn`.
    #[schemars(length(max = 256))]
    values: Option<Vec<String>>,
}

/// Grants service identities to one ServiceAccount.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Binding {
    /// Namespace of the ServiceAccount.
    #[schemars(length(min = 1, max = 63))]
    pub namespace: String,
    /// Name of the ServiceAccount. Cannot be `default`.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self != 'default'").message(
        "the ServiceAccount 'default' cannot have an identity: pods share it; create a ServiceAccount per service"
    ))]
    pub service_account: String,
    /// Services that pods with this ServiceAccount may register.
    #[schemars(length(min = 1, max = 64), inner(length(min = 1, max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub services: Vec<String>,
}
