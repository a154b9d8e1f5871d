//! Why the injector rejects a pod. Each message names the fix.

use super::annotations::{DATACENTER, SERVICES};
use crate::controllers::service_names::NameError;
use crate::k8s::advice::CREATE_DATACENTER;

/// Why a pod is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AdmissionError {
    #[error("annotation {annotation}: {problem}")]
    Annotation { annotation: String, problem: String },
    #[error(
        "pod has no container port for service {service:?}: add the annotation {SERVICES}: \"{service}:PORT\", or a containerPort"
    )]
    NoPort { service: String },
    #[error(
        "ServiceAccount 'default' has no identity in the mesh, because unrelated pods share it: create a ServiceAccount for this service and set spec.serviceAccountName{caveat}"
    )]
    DefaultAccount { caveat: &'static str },
    #[error(
        "spec.serviceAccountName: {0:?} is not a valid service name: use up to 63 lowercase letters, digits and dashes, \
         or bind another name and set the annotation {SERVICES}"
    )]
    AccountName(String),
    #[error(
        "pod uses hostNetwork, which would expose the sidecar's ports on the node: set spec.hostNetwork to false, or remove the inject annotation"
    )]
    HostNetwork,
    #[error("pod runs on Windows, and the sidecar runs only on Linux: remove the inject annotation")]
    Windows,
    #[error("{field}: port {port} is reserved for the sidecar: choose another{hint}")]
    SidecarPort { field: String, port: u16, hint: &'static str },
    #[error(
        "the pod is the service {stage:?} if an intention has that name, and else {workload:?}, but the servers do not \
         respond: the pod's controller will retry, or set the annotation {SERVICES}"
    )]
    StageName { stage: String, workload: String },
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("no ConsulDatacenter found: {CREATE_DATACENTER}")]
    NoDatacenter,
    #[error("ConsulDatacenter {requested:?} not found: set the annotation {DATACENTER} to one of: {there}")]
    UnknownDatacenter { requested: String, there: String },
    #[error("multiple ConsulDatacenters match: set the annotation {DATACENTER} to one of: {there}")]
    Ambiguous { there: String },
    #[error("ConsulDatacenter {datacenter} is not ready: it has no server CA yet; the pod's controller will retry")]
    NotReady { datacenter: String },
    #[error(
        "ConsulDatacenter {datacenter} cannot be decoded, so its sidecar's settings are unknown: correct {problem}"
    )]
    Undecodable { datacenter: String, problem: String },
    #[error("ConsulDatacenter {datacenter} hibernates, so no sidecar can start: set its spec.hibernate to false")]
    Hibernated { datacenter: String },
    #[error("namespace {namespace:?} may not join ConsulDatacenter {datacenter}: {fix}")]
    Namespace { namespace: String, datacenter: String, fix: String },
    #[error(
        "ServiceAccount {account:?} in namespace {namespace:?} is not bound to service {service:?} in ConsulDatacenter {datacenter}: add {binding} to its spec.inject.bindings, or set the annotation {SERVICES}"
    )]
    Service { service: String, account: String, namespace: String, datacenter: String, binding: String },
    #[error(
        "cannot redirect the pod's traffic: {problem}, or set the annotation lictor.dev/transparent-proxy: \"false\""
    )]
    Redirection { problem: String },
}

impl AdmissionError {
    /// Whether the pod's datacenter does not exist or serve yet.
    pub(super) fn awaits_datacenter(&self) -> bool {
        matches!(
            self,
            Self::NoDatacenter | Self::UnknownDatacenter { .. } | Self::NotReady { .. } | Self::Hibernated { .. }
        )
    }

    /// An invalid annotation.
    pub(super) fn annotation(annotation: &str, problem: impl Into<String>) -> Self {
        Self::Annotation { annotation: annotation.to_owned(), problem: problem.into() }
    }
}
