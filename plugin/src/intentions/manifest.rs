//! Finds the ServiceIntentions of a destination, and builds the manifest that allows more callers.

use kube::ResourceExt;
use kube::api::DynamicObject;
use lictor_crds::policy::Kind;
use serde_json::{Value, json};

use crate::Result;
use crate::cluster::{Cluster, false_condition};
use crate::datacenter::Datacenter;
use crate::naming::Scope;

/// A source to allow.
#[derive(Clone, Copy)]
pub(crate) struct Allow<'a> {
    pub source: &'a str,
    /// Empty for all ports.
    pub ports: &'a [u16],
}

impl Allow<'_> {
    /// The arguments of `lictor intention create` before the destination.
    pub(crate) fn arguments(self) -> String {
        let Self { source, ports } = self;
        if ports.is_empty() {
            return format!("-allow {source}");
        }

        format!("-allow -ports={} {source}", Vec::from_iter(ports.iter().map(u16::to_string)).join(","))
    }
}

/// The ServiceIntentions that may hold the intentions of a service of `namespace`, or of any.
pub(crate) async fn resources(
    cluster: &Cluster,
    datacenter: &Datacenter,
    namespace: Option<&str>,
) -> Result<Vec<DynamicObject>> {
    let mut resources = match cluster.policies(Kind::ServiceIntentions, None).await {
        Err(error) if error.is_forbidden() && namespace.is_some() => {
            cluster.policies(Kind::ServiceIntentions, namespace).await?
        }
        listed => listed?,
    };
    // A synced resource names its datacenter, and another datacenter may have a service of the same name.
    let stored_here = format!("ConsulDatacenter {datacenter}");
    resources.retain(|resource| {
        let conditions = resource.data["status"]["conditions"].as_array().into_iter().flatten();
        let mut messages = conditions.filter_map(|it| it["message"].as_str());
        let own = resource.namespace().unwrap_or_default();
        match messages.find(|message| message.starts_with("stored in ") || message.ends_with(&stored_here)) {
            Some(message) if message.ends_with(&stored_here) => true,
            stored_elsewhere => {
                own == datacenter.names.namespace || namespace.map_or(stored_elsewhere.is_none(), |it| it == own)
            }
        }
    });
    Ok(resources)
}

/// The resource that names `destination`. Of several, the one that is synced.
pub(crate) fn find<'a>(
    resources: &'a [DynamicObject],
    datacenter: &Datacenter,
    destination: &str,
) -> Option<&'a DynamicObject> {
    let names_it = |it: &&DynamicObject| {
        let namespace = it.namespace().unwrap_or_default();
        Scope::new(datacenter, &namespace).refers_to(&it.data["spec"]["destination"], destination)
    };
    resources.iter().filter(names_it).min_by_key(|it| false_condition(it, "Synced").is_some())
}

/// A new resource of `namespace` that allows `sources`.
pub(crate) fn create(datacenter: &Datacenter, namespace: &str, destination: &str, sources: &[Allow<'_>]) -> Value {
    let scope = Scope::new(datacenter, namespace);
    let sources: Vec<_> = sources.iter().map(|source| allow(scope, source)).collect();
    let spec = json!({ "destination": scope.reference(destination), "sources": sources });
    // A service's name may have characters that an object's may not.
    let name = spec["destination"]["name"].as_str().unwrap_or(destination).to_lowercase().replace('_', "-");
    manifest(namespace, &name, &spec)
}

/// `resource` with `sources` allowed, so that its other callers stay.
pub(crate) fn amend(datacenter: &Datacenter, resource: &DynamicObject, sources: &[Allow<'_>]) -> Value {
    let namespace = resource.namespace().unwrap_or_default();
    let scope = Scope::new(datacenter, &namespace);
    let mut spec = resource.data["spec"].clone();
    let mut written = spec["sources"].as_array().cloned().unwrap_or_default();
    written.retain(|existing| !sources.iter().any(|allow| is_source(scope, existing, allow.source)));
    written.extend(sources.iter().map(|source| allow(scope, source)));
    spec["sources"] = written.into();
    let mut amended = manifest(&namespace, &resource.name_any(), &spec);
    // `kubectl apply` would remove those that the manifest lacks, such as the one that names the datacenter.
    let mut annotations = resource.annotations().clone();
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    for (field, values) in [("labels", resource.labels()), ("annotations", &annotations)] {
        if !values.is_empty() {
            amended["metadata"][field] = json!(values);
        }
    }
    amended
}

/// Whether the spec of `resource` names `source`, with any action.
pub(super) fn has_source(datacenter: &Datacenter, resource: &DynamicObject, source: &str) -> bool {
    let namespace = resource.namespace().unwrap_or_default();
    let mut written = resource.data["spec"]["sources"].as_array().into_iter().flatten();
    written.any(|it| is_source(Scope::new(datacenter, &namespace), it, source))
}

fn is_source(scope: Scope<'_>, written: &Value, source: &str) -> bool {
    let is_local = ["peer", "samenessGroup"].iter().all(|field| written[field].as_str().is_none_or(str::is_empty));
    is_local && scope.refers_to(written, source)
}

fn allow(scope: Scope<'_>, Allow { source, ports }: &Allow<'_>) -> Value {
    let mut allowed = scope.reference(source);
    allowed["action"] = "allow".into();
    if !ports.is_empty() {
        allowed["ports"] = json!(ports);
    }
    allowed
}

fn manifest(namespace: &str, name: &str, spec: &Value) -> Value {
    let kind = Kind::ServiceIntentions;
    let metadata = json!({ "name": name, "namespace": namespace });
    json!({ "apiVersion": kind.api_version(), "kind": kind.name(), "metadata": metadata, "spec": spec })
}
