//! Sorts manifests by kind, and reports the kinds that Lictor does not implement. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use kube::api::DynamicObject;
use lictor_crds::policy::{CONSUL_GROUP, Kind, LICTOR_GROUP};
use lictor_crds::v1alpha1::{ConsulDatacenter, Mode};
use lictor_gateway_api::Kind as GatewayApiKind;
use serde_json::{Value, json};

use super::{Finding, Manifest, Outcome, pod_of};
use crate::controllers::policy::resource::Resource;
use crate::controllers::policy::snapshot::Snapshot;
use crate::k8s::cache::{CachedNamespace, CachedService};
use crate::k8s::json::typed;
use crate::k8s::labels::parse_bool;

/// What the manifests define. Each `usize` is the position of the object's finding.
#[derive(Default)]
pub(super) struct Input {
    pub snapshot: Snapshot,
    pub assumes_datacenter: bool,
    /// By namespace.
    pub services: BTreeMap<String, Vec<Arc<CachedService>>>,
    /// The Services that request catalog sync.
    pub synced: Vec<(usize, Arc<CachedService>)>,
    pub workloads: Vec<Workload>,
    /// The objects of Gateway API and its extensions.
    pub gateway_api: Vec<(usize, GatewayApiKind, Value)>,
    pub resources: BTreeMap<(Kind, String), (usize, Arc<Resource>)>,
}

/// A pod, or an object with a pod template.
pub(super) struct Workload {
    /// The position of its finding.
    pub at: usize,
    pub namespace: String,
    pub pod: Pod,
    /// The keys of the annotations on the object itself, which admission does not see.
    pub own_annotations: Vec<String>,
}

impl Input {
    /// Also returns a finding for each manifest. Objects without a namespace are in `namespace`.
    pub(super) fn read(manifests: Vec<Manifest>, namespace: &str) -> (Self, Vec<Finding>) {
        let (mut input, mut findings) = (Self::default(), Vec::new());
        for manifest in manifests {
            input.add(manifest, namespace, &mut findings);
        }
        for (_, resource) in input.resources.values() {
            input.snapshot.kinds.entry(resource.kind).or_default().resources.push(resource.clone());
        }
        input.assumes_datacenter = input.snapshot.datacenters.is_empty();
        if input.assumes_datacenter {
            let spec = json!({ "profile": "ConsulK8s", "inject": { "namespaceSelector": {} } });
            let assumed = json!({ "metadata": { "namespace": "consul", "name": "consul" }, "spec": spec });
            input.snapshot.datacenters.extend(datacenter(assumed).map(Arc::new));
        }
        (input, findings)
    }

    /// A namespace that the input does not define has no labels.
    pub(super) fn namespace(&self, name: &str) -> CachedNamespace {
        let undefined = || CachedNamespace { name: name.to_owned(), ..CachedNamespace::default() };
        self.snapshot.namespaces.get(name).map_or_else(undefined, |namespace| (**namespace).clone())
    }

    pub(super) fn services_in(&self, namespace: &str) -> &[Arc<CachedService>] {
        self.services.get(namespace).map_or(&[], Vec::as_slice)
    }

    fn add(&mut self, manifest: Manifest, default_namespace: &str, findings: &mut Vec<Finding>) {
        let Manifest { source, object, warning } = manifest;
        findings.extend(warning.map(|warning| Finding {
            result: Outcome::Warning,
            kind: "File".to_owned(),
            namespace: String::new(),
            name: String::new(),
            source: source.clone(),
            messages: vec![warning],
        }));
        let at = findings.len();
        let string = |pointer: &str| object.as_ref().ok()?.pointer(pointer)?.as_str().filter(|it| !it.is_empty());
        let kind = string("/kind").unwrap_or("File").to_owned();
        let namespace = match &*kind {
            "File" | "Namespace" | "Registration" | "GatewayClass" | "GatewayClassConfig" => "",
            _ => string("/metadata/namespace").unwrap_or(default_namespace),
        };
        let name = string("/metadata/name").or(string("/metadata/generateName")).unwrap_or_default().to_owned();
        let (namespace, messages) = (namespace.to_owned(), Vec::new());
        findings.push(Finding { result: Outcome::Works, kind, namespace, name, source, messages });
        let added = object.and_then(|it| self.add_object(at, it, &mut findings[at]).map_err(|error| error.to_string()));
        if let Err(problem) = added {
            findings[at].note(Outcome::Refused, format!("cannot be read: {problem}"));
        }
    }

    fn add_object(&mut self, at: usize, mut object: Value, finding: &mut Finding) -> Result<(), serde_json::Error> {
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.insert("namespace".to_owned(), finding.namespace.as_str().into());
        }
        let api_version = object["apiVersion"].as_str().unwrap_or_default().to_owned();
        let group = api_version.rsplit_once('/').map_or("", |(group, _)| group);
        if let Some(kind) = GatewayApiKind::of(group, &finding.kind).filter(|_| !group.is_empty()) {
            self.gateway_api.push((at, kind, object));
            return Ok(());
        }
        match (group, &*finding.kind) {
            ("", "Namespace") => {
                let namespace = CachedNamespace::from(&typed::<Namespace>(&object)?);
                self.snapshot.namespaces.insert(namespace.name.clone(), Arc::new(namespace));
            }
            ("", "Service") => {
                let service = Arc::new(CachedService::from(&typed::<Service>(&object)?));
                if service.sync.annotations.get("service-sync").and_then(|value| parse_bool(value)) == Some(true) {
                    self.synced.push((at, service.clone()));
                }
                let services = self.services.entry(service.namespace.clone()).or_default();
                services.retain(|earlier| earlier.name != service.name);
                services.push(service);
            }
            (LICTOR_GROUP, "ConsulDatacenter") => self.snapshot.datacenters.push(Arc::new(datacenter(object)?)),
            (_, kind) if Kind::of(&api_version, kind).is_some() => {
                let resource = Resource::parse(&typed::<DynamicObject>(&object)?).filter(|it| !it.is_deleting);
                // As with `kubectl apply`, the last definition of an object wins.
                self.resources.extend(resource.map(|it| ((it.kind, it.id()), (at, Arc::new(it)))));
            }
            (_, kind) if group.ends_with(CONSUL_GROUP) => {
                finding.note(Outcome::Unsupported, format!("Lictor does not implement {kind} of {api_version}"));
            }
            _ => self.workloads.extend(pod_of(&object).transpose()?.map(|pod| {
                let annotations = object["metadata"]["annotations"].as_object().into_iter().flatten();
                let own_annotations = annotations.map(|(key, _)| key.clone()).collect();
                Workload { at, namespace: finding.namespace.clone(), pod, own_annotations }
            })),
        }
        Ok(())
    }
}

/// The datacenter as it is once it runs and has taken over from consul-k8s.
fn datacenter(mut object: Value) -> Result<ConsulDatacenter, serde_json::Error> {
    object["status"] = json!({ "bootstrapped": true, "serverCa": "PEM" });
    let mut datacenter = typed::<ConsulDatacenter>(&object)?;
    datacenter.spec.config.mode = Some(Mode::Manage);
    Ok(datacenter)
}
