//! The admission decision for a pod. Pure, so it also runs on manifests without a cluster.

use std::sync::Arc;

use json_patch::Patch;
use k8s_openapi::api::core::v1::{Pod, PodSpec, ResourceRequirements, Sysctl};
use kube::ResourceExt;
use lictor_crds::v1alpha1::{ConsulDatacenter, Naming, Profile};
use lictor_pod::PodConfig;
use lictor_redirect::RedirectConfig;

use super::annotations::{Annotations, DATACENTER, INJECT};
use super::error::AdmissionError;
use super::keys::GATEWAY_KEYS;
use super::membership::{choose_datacenter, full_name, permit, qualify};
use super::platform::Obstacle;
use super::services::{self, Services, Sources};
use super::upstreams::{self, Upstream};
use super::{network, patch, probes, reinvocation, resources, transparent};
use crate::controllers::lookup::Observed;
use crate::controllers::service_names::Account;
use crate::k8s::cache::{CachedNamespace, CachedService};
use crate::k8s::container::USER_ID;
use crate::k8s::labels::{ACME_SOLVER_LABEL, SIDECAR};
use crate::k8s::pod_spec::{all_containers, service_account};

/// Name of consul-k8s' sidecar, and prefix of its sidecars in a pod with several services.
const CONSUL_SIDECAR: &str = "consul-dataplane";
/// Maximum worker threads that a pod may request for its sidecar.
const WORKERS_MAX: u8 = 64;
/// The meta key by which the web UI groups namespaced services.
const NAMESPACE_META: &str = "lictor-namespace";

/// Everything that the decision depends on, besides the pod.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AdmissionContext<'a> {
    /// All datacenters of the cluster.
    pub datacenters: &'a [Arc<ConsulDatacenter>],
    /// The pod's namespace.
    pub namespace: &'a CachedNamespace,
    /// The Services of that namespace.
    pub services: &'a [Arc<CachedService>],
    /// The sidecar's image, unless the datacenter names one.
    pub image: &'a str,
    /// Whether the CNI plugin is installed.
    pub has_cni: bool,
    /// Whether Multus calls that plugin, for the pods that select its network.
    pub uses_multus: bool,
    /// Whether a ResourceQuota of the namespace limits `limits.cpu`.
    pub has_cpu_quota: bool,
}

/// The result of admission.
#[derive(Clone, Debug, PartialEq)]
pub struct Review {
    /// What happens to the pod.
    pub verdict: Verdict,
    /// Settings of the pod that have no effect.
    pub warnings: Vec<String>,
    /// The changes to the pod, which include the warnings.
    pub patch: Patch,
    /// Whether no Service selects the pod, and one that is about to be created would change the result.
    pub awaits_service: bool,
}

/// What happens to a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It starts without a new sidecar.
    Leave,
    /// It gets a sidecar.
    Inject {
        /// The names of its services.
        services: Vec<String>,
        /// Whether its traffic is redirected.
        is_transparent: bool,
    },
    /// It is rejected with this message.
    Refuse(String),
}

/// A review, and what else the operator needs of the decision.
pub(crate) struct Decision<'a> {
    pub review: Review,
    /// The datacenter that an injected pod joins.
    pub datacenter: Option<&'a ConsulDatacenter>,
    /// The mesh names of the upstreams in that datacenter, without prepared queries.
    pub upstreams: Vec<String>,
    /// The upstreams that name a datacenter or a peer, with that name.
    pub placed_upstreams: Vec<(String, String)>,
    /// Whether the pod has callers that only a permissive service accepts.
    pub is_exposed: bool,
}

/// The inputs of the patch.
pub(super) struct Injection<'a> {
    pub datacenter: &'a ConsulDatacenter,
    pub image: &'a str,
    pub server_ca: &'a str,
    /// The audience of the pod's token.
    pub audience: String,
    pub services: Services,
    pub upstreams: Vec<Upstream>,
    pub config: PodConfig,
    /// The rules of a transparent pod.
    pub redirect: Option<RedirectConfig>,
    /// The pod's Multus networks, if they must include the CNI plugin.
    pub networks: Option<String>,
    /// The warnings about callers that the pod resets unless its services are permissive.
    pub exposures: Vec<String>,
    /// The sysctl that an upstream's port needs.
    pub sysctl: Option<Sysctl>,
    pub resources: ResourceRequirements,
    /// The sidecar's user.
    pub uid: i64,
    pub workers: Option<u8>,
    /// Whether application containers get the `preStop` hook that waits for the drain.
    pub holds_shutdown: bool,
    /// Whether a `postStart` hook holds the application until the sidecar has started, in place of the startup probe.
    pub starts_fast: bool,
    /// The containers that mount `/consul/connect-inject`.
    pub mounting: Vec<&'a str>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Selection {
    Annotation,
    NamespaceLabel,
}

impl<'a> AdmissionContext<'a> {
    /// A context without the CNI plugin and without a quota.
    pub fn new(
        datacenters: &'a [Arc<ConsulDatacenter>],
        namespace: &'a CachedNamespace,
        services: &'a [Arc<CachedService>],
        image: &'a str,
    ) -> Self {
        Self { datacenters, namespace, services, image, has_cni: false, uses_multus: false, has_cpu_quota: false }
    }
}

/// Decides on a pod that is being created, as if its service names were free and its services strict.
pub fn review(pod: &Pod, context: &AdmissionContext<'_>) -> Review {
    review_with(pod, context, &Observed::default()).review
}

/// Decides on a pod that is being created, given what the servers store about its services.
pub(crate) fn review_with<'a>(pod: &'a Pod, context: &AdmissionContext<'a>, observed: &Observed) -> Decision<'a> {
    let without_injection = |verdict, warnings, patch| Decision {
        review: Review { verdict, warnings, patch, awaits_service: false },
        datacenter: None,
        upstreams: Vec::new(),
        placed_upstreams: Vec::new(),
        is_exposed: false,
    };
    let mut annotations = Annotations::new(pod.annotations());
    let injection = match &pod.spec {
        Some(spec) if has_sidecar(spec) => {
            return without_injection(Verdict::Leave, Vec::new(), reinvocation::patch(pod, spec));
        }
        Some(spec) => decide(pod, spec, &mut annotations, context, observed),
        None => Ok(None),
    };
    let warnings = annotations.into_warnings();
    let injection = match injection {
        Ok(Some(injection)) => injection,
        Ok(None) => return without_injection(Verdict::Leave, warnings.clone(), patch::warnings_only(pod, &warnings)),
        Err(error) => return without_injection(Verdict::Refuse(error.to_string()), warnings, Patch::default()),
    };
    let services = injection.services.list.iter().map(|service| service.name.clone()).collect();
    let verdict = Verdict::Inject { services, is_transparent: injection.redirect.is_some() };
    let patch = patch::inject(pod, &injection, &warnings);
    let is_local = |it: &&Upstream| it.datacenter.as_ref().is_none_or(|it| *it == injection.datacenter.spec.datacenter);
    let upstreams = injection.upstreams.iter().filter(is_local).filter(|upstream| !upstream.is_query);
    Decision {
        review: Review { verdict, warnings, patch, awaits_service: injection.services.awaits_service && !is_job(pod) },
        datacenter: Some(injection.datacenter),
        upstreams: upstreams.map(|upstream| upstream.name.clone()).collect(),
        placed_upstreams: injection
            .upstreams
            .iter()
            .filter_map(|it| Some((it.name.clone(), it.datacenter.clone()?)))
            .collect(),
        is_exposed: !injection.exposures.is_empty(),
    }
}

fn is_job(pod: &Pod) -> bool {
    pod.owner_references().iter().any(|owner| owner.kind == "Job")
}

fn has_sidecar(spec: &PodSpec) -> bool {
    all_containers(spec).any(|container| container.name == SIDECAR || container.name.starts_with(CONSUL_SIDECAR))
}

fn decide<'a>(
    pod: &'a Pod,
    spec: &'a PodSpec,
    annotations: &mut Annotations<'a>,
    context: &AdmissionContext<'a>,
    observed: &Observed,
) -> Result<Option<Injection<'a>>, AdmissionError> {
    let Some(selection) = selection(annotations, context.namespace) else { return Ok(None) };
    let is_requested = selection == Selection::Annotation;
    if !is_requested && pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(ACME_SOLVER_LABEL)) {
        return Ok(None);
    }
    if let Some(obstacle) = Obstacle::of(spec) {
        return obstacle.report(is_requested, annotations).map(|()| None);
    }
    let requested = annotations.exact(DATACENTER).map(|annotation| annotation.value);
    let datacenter = choose_datacenter(requested, context.namespace, context.datacenters)?;
    annotations.is_strict = datacenter.spec.profile != Profile::Lictor;
    let is_transparent = transparent::switch(annotations, context.namespace, "transparent-proxy");
    let is_transparent = is_transparent.unwrap_or(datacenter.spec.transparent());
    if let Some(obstacle) = Obstacle::of_transparent(spec).filter(|_| is_transparent) {
        return obstacle.report(is_requested, annotations).map(|()| None);
    }
    for name in GATEWAY_KEYS {
        if let Some(annotation) = annotations.get(name) {
            let fix = "an annotation makes no gateway: use a Gateway, or spec.gateways of the ConsulDatacenter";
            annotations.reject(annotation.key, fix.to_owned())?;
        }
    }
    let mut injection = identify(pod, spec, annotations, (context, observed), datacenter)?;
    network::configure(&mut injection, (pod, spec), annotations, context, is_transparent)?;
    configure_sidecar(&mut injection, spec, annotations, context)?;
    if !observed.is_permissive {
        injection.exposures.iter().for_each(|warning| annotations.warn(warning.clone()));
    }
    let mut conditions = datacenter.status.iter().flat_map(|status| &status.conditions);
    if let Some(condition) = conditions.find(|condition| condition.reason == "ServersTooOld") {
        annotations.warn(format!("the sidecar cannot log in yet: {}", condition.message));
    }
    annotations.warn_about_unused();
    Ok(Some(injection))
}

/// What requests a sidecar for the pod, if anything does.
fn selection(annotations: &mut Annotations<'_>, namespace: &CachedNamespace) -> Option<Selection> {
    let ours = annotations.exact(INJECT).and_then(|annotation| annotations.boolean("annotation", annotation));
    let requests = [ours, annotations.flag("connect-inject")];
    let (is_requested, is_declined) = (requests.contains(&Some(true)), requests.contains(&Some(false)));
    let is_labelled = namespace.labels.get(INJECT).is_some_and(|value| value == "enabled");
    if is_requested && is_declined {
        annotations.warn(format!("annotations {INJECT} and connect-inject disagree; the pod gets a sidecar"));
    }
    if is_requested {
        Some(Selection::Annotation)
    } else {
        (is_labelled && !is_declined).then_some(Selection::NamespaceLabel)
    }
}

/// Determines the pod's services and upstreams, and checks that it may provide the former.
fn identify<'a>(
    pod: &'a Pod,
    spec: &'a PodSpec,
    annotations: &mut Annotations<'a>,
    (context, observed): (&AdmissionContext<'a>, &Observed),
    datacenter: &'a ConsulDatacenter,
) -> Result<Injection<'a>, AdmissionError> {
    if datacenter.spec.hibernate {
        return Err(AdmissionError::Hibernated { datacenter: full_name(datacenter) });
    }
    let (account, naming, namespace) = (service_account(spec), datacenter.spec.naming(), context.namespace);
    if account == "default" && naming == Naming::ServiceAccount {
        return Err(AdmissionError::DefaultAccount);
    }
    let scope = (naming == Naming::Namespaced).then_some(namespace.name.as_str());
    let upstreams = upstreams::read(annotations, spec, scope)?;
    let (labels, is_job) = (pod.labels(), is_job(pod));
    let sources = Sources { spec, labels, naming, is_job, services: context.services, upstreams: &upstreams };
    let mut services = services::read(annotations, &sources)?;
    let account = Account { datacenter, namespace: &namespace.name, name: account };
    qualify(&mut services, account, namespace, observed, annotations);
    let names: Vec<&str> = services.list.iter().map(|service| service.name.as_str()).collect();
    let audience = permit(&names, account, namespace, observed)?;
    let server_ca = datacenter.status.as_ref().and_then(|status| status.server_ca.as_deref());

    let mut config = PodConfig::default();
    config.is_client_only = services.list.iter().all(|service| service.port.is_none());
    config.upstream_addresses = upstreams.iter().filter_map(|it| Some((it.port, it.address?))).collect();
    config.prepared_queries = upstreams.iter().filter(|it| it.is_query).map(|it| it.port).collect();
    config.tags = services::tags(annotations);
    config.meta = services::meta(annotations, naming)?;
    config.meta.extend(scope.map(|namespace| (NAMESPACE_META.to_owned(), namespace.to_owned())));
    if datacenter.spec.profile == Profile::ConsulK8s {
        let of_pod = [("pod-name", "$POD_NAME"), ("pod-uid", "$POD_UID"), ("k8s-namespace", namespace.name.as_str())];
        let of_service = services.kubernetes_service.as_deref().map(|name| ("k8s-service-name", name));
        config.meta.extend(of_pod.into_iter().chain(of_service).map(|(key, value)| (key.to_owned(), value.to_owned())));
    }
    Ok(Injection {
        datacenter,
        image: datacenter.spec.image.as_deref().unwrap_or(context.image),
        server_ca: server_ca.ok_or_else(|| AdmissionError::NotReady { datacenter: full_name(datacenter) })?,
        audience,
        services,
        upstreams,
        config,
        redirect: None,
        networks: None,
        exposures: Vec::new(),
        sysctl: None,
        resources: ResourceRequirements::default(),
        uid: transparent::assigned_uid(namespace).map_or(USER_ID, i64::from),
        workers: None,
        holds_shutdown: false,
        starts_fast: false,
        mounting: Vec::new(),
    })
}

/// Adds the sidecar's resources, and its part in the pod's start, readiness and shutdown.
fn configure_sidecar<'a>(
    injection: &mut Injection<'a>,
    spec: &PodSpec,
    annotations: &mut Annotations<'a>,
    context: &AdmissionContext<'_>,
) -> Result<(), AdmissionError> {
    let configured = injection.datacenter.spec.inject.resources.as_ref();
    injection.resources = resources::read(annotations, spec, configured, context.has_cpu_quota)?;
    let workers = |string: &str| string.parse().ok().filter(|count| *count <= WORKERS_MAX);
    let expected = format!("a number from 1 to {WORKERS_MAX}");
    injection.workers = annotations.parse("consul-envoy-proxy-concurrency", &expected, workers)?;
    if injection.workers.take_if(|count| *count == 0).is_some() {
        annotations.warn(format!("annotation consul-envoy-proxy-concurrency is ignored: expected {expected}"));
    }

    injection.starts_fast = transparent::switch(annotations, context.namespace, "fast-start").unwrap_or(false);
    // The hook fails forever in a release that lacks its command, and a tag says nothing reliable about the release.
    if injection.starts_fast && injection.image != context.image {
        injection.starts_fast = false;
        annotations.warn(format!(
            "lictor.dev/fast-start is ignored: it needs the operator's image {}, and spec.image of the ConsulDatacenter \
             is {}",
            context.image, injection.image
        ));
    }

    let config = &mut injection.config;
    config.readiness = Some(probes::readiness(spec));
    injection.holds_shutdown = annotations.flag("hold-shutdown").unwrap_or(!config.is_client_only);
    config.holds_application = injection.holds_shutdown && !spec.containers.iter().any(probes::has_pre_stop);

    let Some(listed) = annotations.get("connect-inject-mount-volume") else { return Ok(()) };
    for name in listed.entries() {
        if all_containers(spec).any(|container| container.name == name) {
            injection.mounting.push(name);
        } else {
            annotations.warn(format!("annotation {}: the pod has no container {name:?}", listed.key));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
