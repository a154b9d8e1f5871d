//! The admission decision for a pod. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use lictor_crds::datacenter::ConsulDatacenter;

use super::annotations::{self, AnnotationError, DATACENTER, InjectRequest, NamedPort, SERVICES};
use super::patch::SIDECAR;
use crate::names::Names;

/// The admission decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Admit unchanged: the pod does not request injection, or is already injected.
    Leave,
    /// Admit with a sidecar.
    Inject(Box<Injection>),
    /// Reject the pod.
    Refuse(AdmissionError),
}

/// The inputs of the patch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Injection {
    /// The datacenter's name, as clients see it.
    pub datacenter: String,
    /// Names of the datacenter's resources.
    pub names: Names,
    /// Certificate of the server CA.
    pub server_ca: String,
    /// Image of the sidecar, if the datacenter names one.
    pub image: Option<String>,
    /// Pull policy of the sidecar image.
    pub image_pull_policy: Option<&'static str>,
    /// The pod's services.
    pub services: Vec<NamedPort>,
    /// The pod's upstreams.
    pub upstreams: Vec<NamedPort>,
}

/// Why a pod is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AdmissionError {
    #[error(transparent)]
    Annotation(#[from] AnnotationError),
    #[error(
        "ServiceAccount 'default' has no identity in the mesh, because unrelated pods share it: create a ServiceAccount for this service and set spec.serviceAccountName"
    )]
    DefaultAccount,
    #[error(
        "pod uses hostNetwork, which would expose the sidecar's ports on the node: set spec.hostNetwork to false, or remove the inject annotation"
    )]
    HostNetwork,
    #[error("no ConsulDatacenter found: create one (see 'kubectl explain consuldatacenter.spec')")]
    NoDatacenter,
    #[error("ConsulDatacenter {wanted:?} not found: set the annotation {DATACENTER} to one of: {there}")]
    UnknownDatacenter { wanted: String, there: String },
    #[error("multiple ConsulDatacenters match: set the annotation {DATACENTER} to one of: {there}")]
    Ambiguous { there: String },
    #[error("ConsulDatacenter {datacenter} is not ready: it has no server CA yet; the pod's controller will retry")]
    NotReady { datacenter: String },
    #[error(
        "namespace {namespace:?} may not join ConsulDatacenter {datacenter}: add it to spec.inject.namespaces, or add {binding} to spec.inject.bindings"
    )]
    Namespace { namespace: String, datacenter: String, binding: String },
    #[error(
        "ServiceAccount {account:?} in namespace {namespace:?} is not bound to service {service:?} in ConsulDatacenter {datacenter}: add {binding} to its spec.inject.bindings, or set the annotation {SERVICES}"
    )]
    Service { service: String, account: String, namespace: String, datacenter: String, binding: String },
}

/// Decides on `pod`, which is being created in `namespace`.
pub(crate) fn decide(pod: &Pod, namespace: &str, known: &[Arc<ConsulDatacenter>]) -> Decision {
    if !annotations::requests_injection(pod.annotations()) || has_sidecar(pod) {
        return Decision::Leave;
    }
    match injection(pod, namespace, known) {
        Ok(injection) => Decision::Inject(Box::new(injection)),
        Err(refusal) => Decision::Refuse(refusal),
    }
}

fn has_sidecar(pod: &Pod) -> bool {
    let init_containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    init_containers.into_iter().any(|container| container.name == SIDECAR)
}

fn injection(pod: &Pod, namespace: &str, known: &[Arc<ConsulDatacenter>]) -> Result<Injection, AdmissionError> {
    let spec = pod.spec.as_ref();
    if spec.and_then(|spec| spec.host_network) == Some(true) {
        return Err(AdmissionError::HostNetwork);
    }
    let account = spec.and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
    if account == "default" {
        return Err(AdmissionError::DefaultAccount);
    }
    let request = annotations::read(pod, account)?;
    let datacenter = choose(&request, namespace, known)?;
    permit(&request, account, namespace, datacenter)?;
    let server_ca = datacenter
        .status
        .as_ref()
        .and_then(|status| status.server_ca.clone())
        .ok_or_else(|| AdmissionError::NotReady { datacenter: full_name(datacenter) })?;
    Ok(Injection {
        datacenter: datacenter.spec.datacenter.clone(),
        names: Names::of(datacenter),
        server_ca,
        image: datacenter.spec.image.clone(),
        image_pull_policy: datacenter.spec.image_pull_policy.map(lictor_crds::datacenter::ImagePullPolicy::as_str),
        services: request.services,
        upstreams: request.upstreams,
    })
}

/// Selects the datacenter that the pod names, else the only one that allows its namespace, else the only one.
fn choose<'a>(
    request: &InjectRequest,
    namespace: &str,
    known: &'a [Arc<ConsulDatacenter>],
) -> Result<&'a ConsulDatacenter, AdmissionError> {
    let live: Vec<&ConsulDatacenter> =
        known.iter().map(AsRef::as_ref).filter(|datacenter| datacenter.metadata.deletion_timestamp.is_none()).collect();
    let list = |datacenters: &[&ConsulDatacenter]| {
        let mut there: Vec<_> = datacenters.iter().map(|datacenter| full_name(datacenter)).collect();
        there.sort();
        there.join(", ")
    };
    if live.is_empty() {
        return Err(AdmissionError::NoDatacenter);
    }
    if let Some(wanted) = &request.datacenter {
        let named =
            |datacenter: &&ConsulDatacenter| full_name(datacenter) == *wanted || datacenter.name_any() == *wanted;
        let matching: Vec<&ConsulDatacenter> = live.iter().copied().filter(named).collect();
        return match matching[..] {
            [one] => Ok(one),
            [] => Err(AdmissionError::UnknownDatacenter { wanted: wanted.clone(), there: list(&live) }),
            _ => Err(AdmissionError::Ambiguous { there: list(&matching) }),
        };
    }
    let takes: Vec<&ConsulDatacenter> =
        live.iter().copied().filter(|datacenter| knows_namespace(datacenter, namespace)).collect();
    match (&takes[..], &live[..]) {
        ([one], _) | ([], [one]) => Ok(one),
        ([], _) => Err(AdmissionError::Ambiguous { there: list(&live) }),
        _ => Err(AdmissionError::Ambiguous { there: list(&takes) }),
    }
}

fn knows_namespace(datacenter: &ConsulDatacenter, namespace: &str) -> bool {
    let inject = &datacenter.spec.inject;
    inject.namespaces.iter().any(|known| known == namespace)
        || inject.bindings.iter().any(|binding| binding.namespace == namespace)
}

/// Mirrors the servers' login check, so that the user sees the error at admission time.
fn permit(
    request: &InjectRequest,
    account: &str,
    namespace: &str,
    datacenter: &ConsulDatacenter,
) -> Result<(), AdmissionError> {
    let inject = &datacenter.spec.inject;
    let by_name = inject.namespaces.iter().any(|known| known == namespace);
    let bound = |service: &str| {
        inject.bindings.iter().any(|binding| {
            binding.namespace == namespace
                && binding.service_account == account
                && binding.services.iter().any(|allowed| allowed == service)
        })
    };
    let binding = |services: &[&str]| {
        let services = services.join(", ");
        format!("{{namespace: {namespace}, serviceAccount: {account}, services: [{services}]}}")
    };
    let names: Vec<&str> = request.services.iter().map(|service| service.name.as_str()).collect();
    if !knows_namespace(datacenter, namespace) {
        let (datacenter, binding) = (full_name(datacenter), binding(&names));
        return Err(AdmissionError::Namespace { namespace: namespace.to_owned(), datacenter, binding });
    }
    match names.iter().find(|name| !(bound(name) || by_name && **name == account)) {
        None => Ok(()),
        Some(service) => Err(AdmissionError::Service {
            service: (*service).to_owned(),
            account: account.to_owned(),
            namespace: namespace.to_owned(),
            datacenter: full_name(datacenter),
            binding: binding(&[service]),
        }),
    }
}

fn full_name(datacenter: &ConsulDatacenter) -> String {
    let names = Names::of(datacenter);
    format!("{}/{}", names.namespace, names.name)
}

#[cfg(test)]
#[path = "decide_tests.rs"]
mod tests;
