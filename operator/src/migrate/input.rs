//! Sorts manifests by kind, and reports the kinds that Lictor does not implement. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use kube::api::{DynamicObject, ObjectMeta};
use lictor_crds::policy::{CONSUL_GROUP, Kind, LICTOR_GROUP};
use lictor_crds::v1alpha1::{ConsulDatacenter, Mode};
use lictor_gateway_api::Kind as GatewayApiKind;
use serde_json::{Value, json};

use super::sources::is_object;
use super::unread::{self, Unread};
use super::values::{self, Layer, Purpose};
use super::workloads::INJECT;
use super::{Finding, Manifest, Outcome, pod_of, release};
use crate::controllers::datacenter::plain_text;
use crate::controllers::gateways::GATEWAY_API_GROUP;
use crate::controllers::policy::resource::Resource;
use crate::controllers::policy::snapshot::Snapshot;
use crate::k8s::cache::{CachedNamespace, CachedService};
use crate::k8s::json::typed;
use crate::k8s::labels::parse_bool;
use crate::k8s::names::{FIELD_MANAGER, MANAGED_BY};

/// The API server gives every namespace this label.
pub(super) const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// What the manifests define. Each `usize` is the position of the object's finding.
#[derive(Default)]
pub(super) struct Input {
    pub snapshot: Snapshot,
    pub assumes_datacenter: bool,
    /// How the names of the objects of consul-k8s' release begin, if its values set that.
    pub full_name: Option<String>,
    /// By namespace.
    pub services: BTreeMap<String, Vec<Arc<CachedService>>>,
    /// The Services that request catalog sync.
    pub synced: Vec<(usize, Arc<CachedService>)>,
    pub workloads: Vec<Workload>,
    /// The objects of Gateway API and its extensions.
    pub gateway_api: Vec<(usize, GatewayApiKind, Value)>,
    pub resources: BTreeMap<(Kind, String), (usize, Arc<Resource>)>,
    pub objects: BTreeMap<usize, Object>,
    /// The documents that are no objects, such as the values of other charts.
    pub others: BTreeMap<usize, Object>,
    /// The Services with a selector of consul-k8s' pods.
    pub of_consul_pods: Vec<(usize, Arc<CachedService>)>,
    /// The CRDs.
    pub definitions: Vec<(usize, ObjectMeta)>,
    /// What is not checked, each with the reason.
    pub skipped: BTreeSet<String>,
    sources: Vec<String>,
    /// The Helm values of consul-k8s.
    layers: Vec<(usize, Layer)>,
    /// Whether there is a Kubernetes object, beside which values may be another chart's.
    has_objects: bool,
}

/// What is kept of an object of any kind.
pub(super) struct Object {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// Whether consul-k8s' chart, a Gateway's controller or the operator made it.
    pub is_generated: bool,
    /// Its [`release::words`].
    pub words: BTreeSet<String>,
    /// Its [`release::consul_variables`].
    pub consul_variables: BTreeSet<String>,
    /// Its [`release::envoy_metric`].
    pub envoy_metric: Option<String>,
}

impl Object {
    fn of(object: &Value, finding: &Finding) -> Self {
        let metadata = &object["metadata"];
        let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
        let is_generated = metadata["labels"]["chart"] == release::CHART
            || metadata["labels"][MANAGED_BY] == FIELD_MANAGER
            || owners.any(|it| it["kind"] == "Gateway");
        let mut words = BTreeSet::new();
        let mut consul_variables = BTreeSet::new();
        let mut envoy_metric = None;
        if !matches!(&*finding.kind, "Secret" | "CustomResourceDefinition" | "ConsulDatacenter") {
            release::words(object, &mut words);
            release::consul_variables("", object, &mut consul_variables);
            envoy_metric = release::envoy_metric(&object.to_string());
        }
        let Finding { kind, namespace, name, .. } = finding.clone();
        Self { kind, namespace, name, is_generated, words, consul_variables, envoy_metric }
    }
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
    pub(super) fn read(mut manifests: Vec<Manifest>, namespace: &str) -> (Self, Vec<Finding>) {
        values::resolve_references(&mut manifests);
        manifests.retain(|manifest| !manifest.object().is_ok_and(is_old_revision));

        let (mut input, mut findings) = (Self::default(), Vec::new());
        input.sources = manifests.iter().map(|it| it.source.clone()).collect();
        input.sources.dedup();
        input.has_objects = manifests.iter().any(|it| it.object().is_ok_and(is_object));
        if input.sources == [""] {
            input.skipped.insert("ConfigMaps, NetworkPolicies and Helm values: check them with -f".to_owned());
        }
        for manifest in manifests {
            input.add(manifest, namespace, &mut findings);
        }
        for (_, resource) in input.resources.values() {
            input.snapshot.kinds.entry(resource.kind).or_default().resources.push(resource.clone());
        }
        for name in findings.iter().map(|it| &it.namespace).filter(|it| !it.is_empty()).collect::<BTreeSet<_>>() {
            let mut namespace = input.namespace(name);
            namespace.labels.insert(NAME_LABEL.to_owned(), name.clone());
            input.snapshot.namespaces.insert(name.clone(), Arc::new(namespace));
        }
        input.apply_values(&mut findings);
        input.assumes_datacenter = input.snapshot.datacenters.is_empty();
        if input.assumes_datacenter {
            let spec = json!({ "profile": "ConsulK8s", "inject": { "namespaceSelector": {} } });
            let assumed = json!({ "metadata": { "namespace": "consul", "name": "consul" }, "spec": spec });
            input.snapshot.datacenters.extend(datacenter(assumed).map(Arc::new));
        }
        (input, findings)
    }

    /// Notes the findings of the Helm values. Their replacement applies unless the input has a datacenter.
    fn apply_values(&mut self, findings: &mut [Finding]) {
        let Some((last, _)) = self.layers.last() else { return };
        let merged = values::convert(self.layers.iter().map(|(_, layer)| layer).collect(), Purpose::Unknown);
        self.full_name.clone_from(&merged.full_name);
        for (result, key, message) in &merged.notes {
            findings[*last].note(*result, format!("{key}: {message}"));
        }
        for (at, layer) in &self.layers {
            findings[*at].note(Outcome::Works, "has Helm values of consul-k8s, which 'lictor migrate values' converts");
            // The files of a directory may be those of several clusters, and one must not hide what another needs.
            let own = values::convert(vec![layer], Purpose::Unknown).notes.into_iter();
            for (result, key, message) in own.filter(|it| it.0 == Outcome::Unsupported && !merged.notes.contains(it)) {
                findings[*at].note(result, format!("{key}: {message}"));
            }
        }
        let Some(datacenter) = datacenter(merged.datacenter()).ok().filter(|_| self.snapshot.datacenters.is_empty())
        else {
            return;
        };
        for namespace in self.snapshot.namespaces.values_mut() {
            if merged.label_command.is_some() && datacenter.spec.selects(&namespace.name, &namespace.labels) {
                Arc::make_mut(namespace).labels.insert(INJECT.to_owned(), "enabled".to_owned());
            }
        }
        self.snapshot.datacenters.push(Arc::new(datacenter));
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
            "File"
            | "Namespace"
            | "Registration"
            | "GatewayClass"
            | "GatewayClassConfig"
            | "CustomResourceDefinition" => "",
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
        // The values of Lictor's own chart.
        if let Some(manifest) = datacenter_of_values(&object) {
            finding.note(Outcome::Works, "has Helm values of Lictor, whose ConsulDatacenter applies");
            return self.add_datacenter(manifest, finding);
        }
        if (!self.has_objects || values::is_of_consul(&object))
            && let Some(layer) = Layer::of(&object).map_err(<serde_json::Error as serde::de::Error>::custom)?
        {
            self.layers.push((at, Layer { source: finding.source.clone(), ..layer }));
            return Ok(());
        }
        if object["sops"].is_object() {
            self.skipped
                .insert(format!("{}: the values that SOPS has encrypted; decrypt the file first", finding.source));
            if finding.kind.starts_with("ENC[") {
                return Ok(());
            }
        }
        if !is_object(&object) {
            self.others.insert(at, Object::of(&object, finding));
            self.add_unread(&object, finding);
            return Ok(());
        }

        release::remove_injected_containers(&mut object);
        self.objects.insert(at, Object::of(&object, finding));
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
                let selector = &object["spec"]["selector"];
                if selector["app"] == "consul" || selector["chart"] == release::CHART {
                    self.of_consul_pods.push((at, service.clone()));
                }

                let services = self.services.entry(service.namespace.clone()).or_default();
                services.retain(|earlier| earlier.name != service.name);
                services.push(service);
            }
            (LICTOR_GROUP, "ConsulDatacenter") => self.add_datacenter(object, finding)?,
            (_, kind) if Kind::of(&api_version, kind).is_some() => {
                let resource = Resource::parse(&typed::<DynamicObject>(&object)?).filter(|it| !it.is_deleting);
                // As with `kubectl apply`, the last definition of an object wins.
                self.resources.extend(resource.map(|it| ((it.kind, it.id()), (at, Arc::new(it)))));
            }
            (_, kind) if group.ends_with(CONSUL_GROUP) => {
                finding.note(Outcome::Unsupported, format!("Lictor does not implement {kind} of {api_version}"));
            }
            (GATEWAY_API_GROUP, "ReferencePolicy") => {
                finding.note(Outcome::Unsupported, "grants nothing: change it to a ReferenceGrant of version v1beta1");
            }
            ("networking.k8s.io", "NetworkPolicy") => self.add_network_policy(&object, finding),
            ("apiextensions.k8s.io", _) => self.definitions.push((at, typed(&object["metadata"])?)),
            _ => match pod_of(&object).transpose()? {
                Some(pod) if pod.spec.as_ref().is_none_or(|spec| spec.containers.is_empty()) => {
                    self.skipped.insert(unread::patch(finding));
                }
                Some(pod) => {
                    let annotations = object["metadata"]["annotations"].as_object().into_iter().flatten();
                    let own_annotations = annotations.map(|(key, _)| key.clone()).collect();
                    self.workloads.push(Workload { at, namespace: finding.namespace.clone(), pod, own_annotations });
                }
                None => self.add_unread(&object, finding),
            },
        }
        Ok(())
    }

    fn add_datacenter(&mut self, manifest: Value, finding: &mut Finding) -> Result<(), serde_json::Error> {
        let datacenter = datacenter(manifest)?;
        if let Some((_, message)) = plain_text::cause(&datacenter.spec) {
            finding.note(Outcome::Warning, message);
        }

        self.snapshot.datacenters.push(Arc::new(datacenter));
        Ok(())
    }

    fn add_network_policy(&mut self, policy: &Value, finding: &mut Finding) {
        const FIX: &str = "sidecars must reach the datacenter's servers on port 8300";
        let rules = policy["spec"]["egress"].as_array().into_iter().flatten();
        let ports: Vec<_> = rules.filter_map(|it| it["ports"].as_array()).flatten().map(|it| &it["port"]).collect();
        if ports.contains(&&json!(8502)) && !ports.contains(&&json!(8300)) {
            finding.note(Outcome::Warning, format!("allows the port of Consul's servers, but {FIX}"));
        }
        self.skipped.insert(format!("each NetworkPolicy: {FIX}, and each other"));
    }

    fn add_unread(&mut self, document: &Value, finding: &mut Finding) {
        match unread::review(document, &finding.source, &self.sources) {
            Some(Unread::Blocking(message)) => finding.note(Outcome::Refused, message),
            Some(Unread::Skipped(line)) => drop(self.skipped.insert(line)),
            None => {}
        }
    }
}

/// Whether a Deployment retains this ReplicaSet only for a rollback.
fn is_old_revision(object: &Value) -> bool {
    let mut owners = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    object["kind"] == "ReplicaSet" && object["spec"]["replicas"] == 0 && owners.any(|owner| owner["name"].is_string())
}

/// The manifest of the datacenter that Lictor's own chart creates with these values.
fn datacenter_of_values(document: &Value) -> Option<Value> {
    let (name, spec) = (&document["datacenter"]["name"], &document["datacenter"]["spec"]);
    let creates = document["datacenter"]["create"] == true;
    if is_object(document) || !(creates || name.is_string() && spec.is_object()) {
        return None;
    }

    let name = name.as_str().filter(|name| !name.is_empty()).unwrap_or("dc1");
    Some(json!({
        // `create` writes the defaults of `v1`.
        "apiVersion": creates.then_some(lictor_crds::v1::API_VERSION),
        "metadata": { "name": name, "namespace": values::NAMESPACE },
        "spec": spec.as_object().cloned().unwrap_or_default(),
    }))
}

/// The datacenter as it is once it runs and has taken over from consul-k8s.
fn datacenter(mut object: Value) -> Result<ConsulDatacenter, serde_json::Error> {
    lictor_crds::v1::apply_defaults(&mut object);
    object["status"] = json!({ "bootstrapped": true, "serverCa": "PEM" });
    let mut datacenter = typed::<ConsulDatacenter>(&object)?;
    datacenter.spec.config.mode = Some(Mode::Manage);
    Ok(datacenter)
}
