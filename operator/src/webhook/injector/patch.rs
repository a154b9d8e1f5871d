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
    Container, DownwardAPIVolumeFile, DownwardAPIVolumeSource, ObjectFieldSelector, Pod, PodSpec, Volume,
};
use kube::ResourceExt;
use lictor_crds::v1alpha1::{Profile, Redirect};
use serde_json::json;

use super::containers::{self, read_only_mount};
use super::injection::Injection;
use super::record::{self, Record};
use super::upstreams::Upstream;
use super::{budget, multus, ports, probes, restart};
use crate::k8s::container::{document, identity_volume, variable};
use crate::k8s::labels::{CONSUL_STATUS, DERIVED_NAME, INJECTED_BY, READINESS, SIDECAR_HTTP_PORT, STATUS, WARNINGS};
use crate::k8s::names::{INJECTED_LABEL, Names};

/// The volume that `connect-inject-mount-volume` mounts.
pub(super) const CONNECT_VOLUME: &str = "lictor-connect-inject";
const CONNECT_DIRECTORY: &str = "/consul/connect-inject";
/// The files of that volume come from these annotations.
const PROXY_ID: &str = "lictor.dev/proxy-id";
const SERVER_CA: &str = "lictor.dev/server-ca";
/// Velero restores a pod's volumes only while this init container is its first. It needs no network.
const RESTORE_CONTAINERS: [&str; 2] = ["restore-wait", "restic-wait"];

/// The patch that injects the sidecar.
pub(super) fn inject(pod: &Pod, injection: &Injection<'_>, warnings: &[String]) -> Patch {
    let mut edited = pod.clone();
    edit_metadata(&mut edited, injection, warnings);
    let spec = edited.spec.get_or_insert_default();
    edit_spec(spec, injection);
    let raised = budget::raise(spec, injection.config.hold_seconds, &injection.resources);

    // With the CNI plugin, the rules are in place before any container starts.
    let mut init_containers = Vec::new();
    if let Some(rules) = &injection.redirect
        && injection.datacenter.spec.inject.redirect != Redirect::Cni
    {
        init_containers.push(containers::net(injection, rules));
    }

    let mut sidecar = containers::sidecar(injection, spec);
    let record = Record::new(pod, injection.history, &sidecar, raised);
    sidecar.env.get_or_insert_default().push(document(record::VARIABLE, &record));
    init_containers.push(sidecar);

    let own = spec.init_containers.iter().flatten();
    let first = own.take_while(|container| RESTORE_CONTAINERS.contains(&container.name.as_str())).count();

    let mut patch = json_patch::diff(&json!(pod), &json!(edited));
    for (position, container) in (first..).zip(&init_containers) {
        let path = PointerBuf::from_tokens(["spec", "initContainers", position.to_string().as_str()]);
        patch.0.push(PatchOperation::Add(AddOperation { path, value: json!(container) }));
    }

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
fn edit_metadata(pod: &mut Pod, injection: &Injection<'_>, warnings: &[String]) {
    let Injection { datacenter, services, config, redirect, mounting, .. } = injection;
    let name = &services.list[0].name;
    let for_cni = redirect.as_ref().filter(|_| datacenter.spec.inject.redirect == Redirect::Cni);
    let is_mounted = !mounting.is_empty();

    let annotations = pod.annotations_mut();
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
            Some(value) => annotations.insert(key.to_owned(), value),
            None => annotations.remove(key),
        };
    }

    if let Some(networks) = &injection.networks {
        annotations.insert(multus::NETWORKS.to_owned(), networks.clone());
    }
    if let Some(metrics) = &config.metrics {
        annotations.insert("prometheus.io/scrape".to_owned(), "true".to_owned());
        annotations.insert("prometheus.io/port".to_owned(), metrics.port.to_string());
        annotations.insert("prometheus.io/path".to_owned(), metrics.path.clone());
    }

    pod.labels_mut().insert(INJECTED_LABEL.to_owned(), "true".to_owned());
    if datacenter.spec.profile == Profile::ConsulK8s {
        pod.labels_mut().insert(CONSUL_STATUS.to_owned(), "injected".to_owned());
        pod.annotations_mut().insert(CONSUL_STATUS.to_owned(), "injected".to_owned());
    }
}

/// Edits the pod's own containers, and adds the sysctl and the volumes.
fn edit_spec(spec: &mut PodSpec, injection: &Injection<'_>) {
    // This also creates the list of init containers, into which the patch inserts ours.
    for container in spec.containers.iter_mut().chain(spec.init_containers.get_or_insert_default()) {
        edit_container(container, injection);
    }
    if injection.holds_shutdown {
        for container in &mut spec.containers {
            probes::hold(container);
        }
    }

    if let Some(sysctl) = &injection.sysctl {
        spec.security_context.get_or_insert_default().sysctls.get_or_insert_default().push(sysctl.clone());
    }

    let mut identity = identity_volume(&injection.audience);
    if injection.config.state.is_some() {
        restart::add_key_file(&mut identity);
    }

    let volumes = spec.volumes.get_or_insert_default();
    volumes.push(identity);
    if !injection.mounting.is_empty() {
        volumes.push(connect_volume());
    }
}

fn edit_container(container: &mut Container, injection: &Injection<'_>) {
    probes::rewrite(container, &injection.config);

    if injection.mounting.contains(&container.name.as_str()) {
        container.volume_mounts.get_or_insert_default().push(read_only_mount(CONNECT_VOLUME, CONNECT_DIRECTORY));
    }

    // An upstream on the default port is where the pod wants its Consul clients to go.
    let has_upstream = injection.upstreams.iter().any(|upstream| upstream.port == SIDECAR_HTTP_PORT);
    if let Some(port) = injection.config.http_port
        && !has_upstream
    {
        ports::announce_http_port(container, port);
    }

    if injection.datacenter.spec.profile == Profile::ConsulK8s {
        for upstream in &injection.upstreams {
            add_upstream_variables(container, upstream);
        }
    }
}

/// Adds consul-k8s' variables with the upstream's address, unless the container sets them itself.
fn add_upstream_variables(container: &mut Container, upstream: &Upstream) {
    let stem = upstream.local_name.to_ascii_uppercase().replace('-', "_");
    let host = upstream.address.map_or_else(|| "127.0.0.1".to_owned(), |address| address.to_string());

    let env = container.env.get_or_insert_default();
    for (part, value) in [("HOST", host), ("PORT", upstream.port.to_string())] {
        let name = format!("{stem}_CONNECT_SERVICE_{part}");
        // Before Kubernetes 1.32, a name that starts with a digit is invalid.
        let is_valid = !name.starts_with(|first: char| first.is_ascii_digit());
        if is_valid && env.iter().all(|existing| existing.name != name) {
            env.push(variable(&name, &value));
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
        name: CONNECT_VOLUME.to_owned(),
        downward_api: Some(DownwardAPIVolumeSource { items, default_mode: None }),
        ..Volume::default()
    }
}
