//! The JSON patch that adds the sidecar to a pod. Pure.
//!
//! The sidecar is a native sidecar. It comes before the pod's own init containers, so they can use the mesh, and the
//! application starts only once `/started` reports the pod as registered.
//!
//! Invariants
//! - The patch leaves fields alone that this version's Pod type does not know. It is the difference to an edited copy,
//!   in which lists only grow at their end, followed by the insertion of our init containers.

use json_patch::{AddOperation, Patch, PatchOperation, jsonptr::PointerBuf};
use k8s_openapi::api::core::v1::{
    Container, DownwardAPIVolumeFile, DownwardAPIVolumeSource, ObjectFieldSelector, Pod, Volume,
};
use kube::ResourceExt;
use lictor_crds::v1alpha1::{Profile, Redirect};
use serde_json::json;

use super::containers::{self, read_only_mount};
use super::decide::Injection;
use super::{multus, ports, probes};
use crate::k8s::container::{identity_volume, variable};
use crate::k8s::labels::{CONSUL_STATUS, DERIVED_NAME, INJECTED_BY, READINESS, SIDECAR_HTTP_PORT, STATUS, WARNINGS};
use crate::k8s::names::{INJECTED_LABEL, Names};

/// The volume that `connect-inject-mount-volume` mounts, and its path.
const CONNECT_VOLUME: (&str, &str) = ("lictor-connect-inject", "/consul/connect-inject");
/// Its files come from these annotations.
const PROXY_ID: &str = "lictor.dev/proxy-id";
const SERVER_CA: &str = "lictor.dev/server-ca";

/// The patch that injects the sidecar.
pub(super) fn inject(pod: &Pod, injection: &Injection<'_>, warnings: &[String]) -> Patch {
    let mut edited = pod.clone();
    mark(&mut edited, injection, warnings);
    let spec = edited.spec.get_or_insert_default();
    for container in spec.containers.iter_mut().chain(spec.init_containers.get_or_insert_default()) {
        edit(container, injection);
    }
    if injection.holds_shutdown {
        spec.containers.iter_mut().for_each(probes::hold);
    }
    if let Some(sysctl) = &injection.sysctl {
        spec.security_context.get_or_insert_default().sysctls.get_or_insert_default().push(sysctl.clone());
    }
    let volumes = spec.volumes.get_or_insert_default();
    volumes.push(identity_volume(&injection.audience));
    if !injection.mounting.is_empty() {
        volumes.push(connect_volume());
    }
    let rules = injection.redirect.as_ref().filter(|_| injection.datacenter.spec.inject.redirect != Redirect::Cni);
    let ours = rules.map(|rules| containers::net(injection, rules)).into_iter();
    let ours = ours.chain([containers::sidecar(injection, spec)]);

    let mut patch = json_patch::diff(&json!(pod), &json!(edited));
    patch.0.extend(ours.enumerate().map(|(position, container)| {
        let path = PointerBuf::from_tokens(["spec", "initContainers", position.to_string().as_str()]);
        PatchOperation::Add(AddOperation { path, value: json!(container) })
    }));
    patch
}

/// The patch for a pod that gets no sidecar. With warnings, the label makes the operator publish them as an Event.
pub(super) fn warnings_only(pod: &Pod, warnings: &[String]) -> Patch {
    if warnings.is_empty() {
        return Patch::default();
    }
    let mut edited = pod.clone();
    edited.labels_mut().insert(INJECTED_LABEL.to_owned(), "false".to_owned());
    edited.annotations_mut().insert(WARNINGS.to_owned(), warnings.join("\n"));
    json_patch::diff(&json!(pod), &json!(edited))
}

/// Sets the labels and annotations. Those of ours that do not apply are removed, in case the pod is a copy.
fn mark(pod: &mut Pod, injection: &Injection<'_>, warnings: &[String]) {
    let Injection { datacenter, services, config, redirect, mounting, .. } = injection;
    let name = &services.list[0].name;
    let for_cni = redirect.as_ref().filter(|_| datacenter.spec.inject.redirect == Redirect::Cni);
    let is_mounted = !mounting.is_empty();
    for (key, value) in [
        (STATUS, Some("injected".to_owned())),
        (INJECTED_BY, Some(Names::new(datacenter).full_name())),
        (READINESS, Some(probes::readiness_source(config).to_owned())),
        (WARNINGS, (!warnings.is_empty()).then(|| warnings.join("\n"))),
        (DERIVED_NAME, services.is_name_derived.then(|| name.clone())),
        (lictor_redirect::CONFIG_ANNOTATION, for_cni.map(|rules| json!(rules).to_string())),
        (PROXY_ID, is_mounted.then(|| format!("{name}-sidecar-proxy"))),
        (SERVER_CA, is_mounted.then(|| injection.server_ca.to_owned())),
    ] {
        match value {
            Some(value) => pod.annotations_mut().insert(key.to_owned(), value),
            None => pod.annotations_mut().remove(key),
        };
    }
    pod.annotations_mut().extend(injection.networks.clone().map(|networks| (multus::NETWORKS.to_owned(), networks)));
    if let Some(metrics) = &config.metrics {
        let scrape =
            [("scrape", "true".to_owned()), ("port", metrics.port.to_string()), ("path", metrics.path.clone())];
        pod.annotations_mut().extend(scrape.map(|(key, value)| (format!("prometheus.io/{key}"), value)));
    }
    pod.labels_mut().insert(INJECTED_LABEL.to_owned(), "true".to_owned());
    if datacenter.spec.profile == Profile::ConsulK8s {
        pod.labels_mut().insert(CONSUL_STATUS.to_owned(), "injected".to_owned());
        pod.annotations_mut().insert(CONSUL_STATUS.to_owned(), "injected".to_owned());
    }
}

/// Edits one of the pod's own containers.
fn edit(container: &mut Container, injection: &Injection<'_>) {
    probes::rewrite(container, &injection.config.app_health);
    if injection.mounting.contains(&container.name.as_str()) {
        container.volume_mounts.get_or_insert_default().push(read_only_mount(CONNECT_VOLUME.0, CONNECT_VOLUME.1));
    }
    // An upstream on the default port is where the pod wants its Consul clients to go.
    let has_upstream = injection.upstreams.iter().any(|upstream| upstream.port == SIDECAR_HTTP_PORT);
    if let Some(port) = injection.config.http_port.filter(|_| !has_upstream) {
        ports::announce_http_port(container, port);
    }
    if injection.datacenter.spec.profile != Profile::ConsulK8s {
        return;
    }
    for upstream in &injection.upstreams {
        let stem = upstream.local_name.to_ascii_uppercase().replace('-', "_");
        let host = upstream.address.map_or_else(|| "127.0.0.1".to_owned(), |address| address.to_string());
        for (part, value) in [("HOST", host), ("PORT", upstream.port.to_string())] {
            let (name, env) = (format!("{stem}_CONNECT_SERVICE_{part}"), container.env.get_or_insert_default());
            // Before Kubernetes 1.32, a name that starts with a digit is invalid.
            if !name.starts_with(|first: char| first.is_ascii_digit()) && env.iter().all(|it| it.name != name) {
                env.push(variable(&name, &value));
            }
        }
    }
}

/// The files that consul-k8s' init container writes for applications.
fn connect_volume() -> Volume {
    let file = |(path, annotation): (&str, &str)| DownwardAPIVolumeFile {
        path: path.to_owned(),
        field_ref: Some(ObjectFieldSelector {
            field_path: format!("metadata.annotations['{annotation}']"),
            ..ObjectFieldSelector::default()
        }),
        ..DownwardAPIVolumeFile::default()
    };
    let items = Some([("proxyid", PROXY_ID), ("consul-ca.pem", SERVER_CA)].map(file).into());
    Volume {
        name: CONNECT_VOLUME.0.to_owned(),
        downward_api: Some(DownwardAPIVolumeSource { items, default_mode: None }),
        ..Volume::default()
    }
}
