//! The settings of one pod's sidecar: its identity, its resources and its lifecycle. `network` adds the ports. Pure.

use k8s_openapi::api::core::v1::{Pod, PodSpec, ResourceRequirements, Sysctl};
use kube::ResourceExt;
use lictor_crds::v1alpha1::{ConsulDatacenter, Naming, Profile};
use lictor_pod::PodConfig;
use lictor_redirect::RedirectConfig;

use super::annotations::Annotations;
use super::decide::AdmissionContext;
use super::error::AdmissionError;
use super::membership::{full_name, permit, qualify};
use super::record::History;
use super::services::{self, Services, Sources};
use super::upstreams::{self, Upstream};
use super::{budget, probes, resources, transparent};
use crate::controllers::lookup::Observed;
use crate::controllers::service_names::Account;
use crate::k8s::advice::plain_text_caveat;
use crate::k8s::container::USER_ID;
use crate::k8s::pod_spec::{all_containers, service_account};

/// Maximum worker threads that a pod may request for its sidecar.
const WORKERS_MAX: u8 = 64;
/// The meta key by which the web UI groups namespaced services.
const NAMESPACE_META: &str = "lictor-namespace";

/// The inputs of the patch.
pub(super) struct Injection<'a> {
    pub datacenter: &'a ConsulDatacenter,
    pub history: &'a History,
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

impl<'a> Injection<'a> {
    /// Determines the pod's services and upstreams, and checks that it may provide the former.
    pub(super) fn identify(
        pod: &'a Pod,
        spec: &'a PodSpec,
        history: &'a History,
        annotations: &mut Annotations<'a>,
        context: &AdmissionContext<'a>,
        observed: &Observed,
        datacenter: &'a ConsulDatacenter,
    ) -> Result<Self, AdmissionError> {
        if datacenter.spec.hibernate {
            return Err(AdmissionError::Hibernated { datacenter: full_name(datacenter) });
        }

        let namespace = context.namespace;
        let naming = datacenter.spec.naming();
        let account = Account { datacenter, namespace: &namespace.name, name: service_account(spec) };
        // Under this naming, all pods without an account of their own would be one service.
        if account.name == "default" && naming == Naming::ServiceAccount {
            return Err(AdmissionError::DefaultAccount { caveat: plain_text_caveat(&datacenter.spec) });
        }

        let scope = (naming == Naming::Namespaced).then_some(namespace.name.as_str());
        let upstreams = upstreams::read(annotations, spec, scope)?;
        let sources = Sources {
            spec,
            labels: pod.labels(),
            naming,
            is_job: is_job(pod),
            services: context.services,
            upstreams: &upstreams,
            history,
            stage_name: observed.stage_name,
        };
        let mut services = services::read(annotations, &sources)?;
        qualify(&mut services, account, namespace, observed, annotations);

        let names: Vec<&str> = services.list.iter().map(|service| service.name.as_str()).collect();
        let audience = permit(&names, account, namespace, observed)?;

        let config = registration_config(annotations, datacenter, &namespace.name, &services, &upstreams)?;
        let Some(server_ca) = datacenter.status.as_ref().and_then(|status| status.server_ca.as_deref()) else {
            return Err(AdmissionError::NotReady { datacenter: full_name(datacenter) });
        };

        Ok(Self {
            datacenter,
            history,
            image: datacenter.spec.image.as_deref().unwrap_or(context.image),
            server_ca,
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
    pub(super) fn configure_sidecar(
        &mut self,
        pod: &Pod,
        spec: &PodSpec,
        annotations: &mut Annotations<'a>,
        context: &AdmissionContext<'_>,
    ) -> Result<(), AdmissionError> {
        let configured = self.datacenter.spec.inject.resources.as_ref();
        self.resources = resources::read(annotations, spec, configured, context)?;
        self.workers = workers(annotations)?;

        self.starts_fast = starts_fast(annotations, context, self.image);
        self.config.readiness = Some(probes::readiness(spec, &self.history.unknown_actions));

        // A pure client has no callers to drain.
        self.holds_shutdown = annotations.flag("hold-shutdown").unwrap_or(!self.config.is_client_only);
        self.config.holds_application = self.holds_shutdown && !spec.containers.iter().any(probes::has_pre_stop);
        self.config.hold_seconds = budget::hold_seconds(spec).filter(|_| self.holds_shutdown);
        self.config.is_replaced_after_exit = !self.config.is_client_only && is_replaced_after_exit(pod);

        self.mounting = mounting_containers(annotations, spec);
        Ok(())
    }
}

pub(super) fn is_job(pod: &Pod) -> bool {
    pod.owner_references().iter().any(|owner| owner.kind == "Job")
}

/// Whether callers cannot expect a replacement while the pod terminates. A StatefulSet starts none, and a Job's pods are
/// no replicas of each other. A DaemonSet with `maxSurge` starts one at once, and its pod does not show that setting.
fn is_replaced_after_exit(pod: &Pod) -> bool {
    pod.owner_references().iter().any(|owner| matches!(owner.kind.as_str(), "StatefulSet" | "Job"))
}

/// A configuration with what the sidecar registers about its services and upstreams.
fn registration_config(
    annotations: &mut Annotations<'_>,
    datacenter: &ConsulDatacenter,
    namespace: &str,
    services: &Services,
    upstreams: &[Upstream],
) -> Result<PodConfig, AdmissionError> {
    let mut config = PodConfig::default();
    config.is_client_only = services.list.iter().all(|service| service.port.is_none());
    config.upstream_addresses =
        upstreams.iter().filter_map(|upstream| Some((upstream.port, upstream.address?))).collect();
    config.prepared_queries =
        upstreams.iter().filter(|upstream| upstream.is_query).map(|upstream| upstream.port).collect();
    config.tags = services::tags(annotations);

    let naming = datacenter.spec.naming();
    config.meta = services::meta(annotations, naming)?;
    if naming == Naming::Namespaced {
        config.meta.insert(NAMESPACE_META.to_owned(), namespace.to_owned());
    }
    if datacenter.spec.profile == Profile::ConsulK8s {
        for (key, value) in [("pod-name", "$POD_NAME"), ("pod-uid", "$POD_UID"), ("k8s-namespace", namespace)] {
            config.meta.insert(key.to_owned(), value.to_owned());
        }
        if let Some(name) = &services.kubernetes_service {
            config.meta.insert("k8s-service-name".to_owned(), name.clone());
        }
    }

    Ok(config)
}

/// The number of worker threads that the pod requests.
fn workers(annotations: &mut Annotations<'_>) -> Result<Option<u8>, AdmissionError> {
    let expected = format!("a number from 1 to {WORKERS_MAX}");
    let parse = |string: &str| string.parse::<u8>().ok().filter(|count| *count <= WORKERS_MAX);
    let workers = annotations.parse("consul-envoy-proxy-concurrency", &expected, parse)?;

    // Unlike other invalid values, 0 rejects no pod under any profile.
    if workers == Some(0) {
        annotations.warn(format!("annotation consul-envoy-proxy-concurrency is ignored: expected {expected}"));
        return Ok(None);
    }

    Ok(workers)
}

/// Whether a fast start is requested, and possible with the sidecar's `image`.
fn starts_fast(annotations: &mut Annotations<'_>, context: &AdmissionContext<'_>, image: &str) -> bool {
    let is_requested = transparent::switch(annotations, context.namespace, "fast-start").unwrap_or(false);

    // The hook fails forever in a release that lacks its command, and a tag says nothing reliable about the release.
    if is_requested && image != context.image {
        annotations.warn(format!(
            "lictor.dev/fast-start is ignored: it needs the operator's image {}, and spec.image of the ConsulDatacenter \
             is {image}",
            context.image
        ));
        return false;
    }

    is_requested
}

/// The pod's containers that `connect-inject-mount-volume` lists.
fn mounting_containers<'a>(annotations: &mut Annotations<'a>, spec: &PodSpec) -> Vec<&'a str> {
    let Some(listed) = annotations.get("connect-inject-mount-volume") else { return Vec::new() };

    let mut mounting = Vec::new();
    for name in listed.entries() {
        if all_containers(spec).any(|container| container.name == name) {
            mounting.push(name);
        } else {
            annotations.warn(format!("annotation {}: the pod has no container {name:?}", listed.key));
        }
    }

    mounting
}
