//! Reports what the operator would do with gateways and routes, from the status that it would write. Pure.

use std::collections::BTreeMap;

use lictor_crds::policy::{CONSUL_GROUP, Kind as PolicyKind, LICTOR_GROUP};
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_gateway_api::{CONTROLLER, Endpoints, Kind, Model, ObjectKey, Reference, WorkloadState};
use lictor_route_table::{EndpointGroup, MeshEndpoint};
use lictor_types::namespaced;
use serde_json::{Value, json};

use super::input::Input;
use super::mesh::Mesh;
use super::workloads::Member;
use super::{Finding, Outcome};
use crate::controllers::gateways::{namespace_facts, service_object};
use crate::controllers::policy::resource::Resource;
use crate::k8s::names::Names;

const ENABLE: &str = "needs the chart value gateways.enabled";
/// The classes that the chart creates.
const CLASSES: [&str; 2] = ["lictor", "consul"];
/// The controller that consul-k8s ran before 1.2.
const LEGACY_CONTROLLER: &str = "hashicorp.com/consul-api-gateway-controller";

/// Notes what happens to each object of Gateway API and its extensions. Returns what it could not check.
pub(super) fn review(
    input: &Input,
    meshes: &[Mesh<'_>],
    members: &[Member<'_>],
    findings: &mut [Finding],
) -> Vec<String> {
    let mut model = Model::new();
    model.set_serves_consul_class(true);
    for name in CLASSES {
        model.apply(
            Kind::GatewayClass,
            &json!({ "metadata": { "name": name }, "spec": { "controllerName": CONTROLLER } }),
        );
    }
    for service in input.services.values().flatten() {
        model.apply(Kind::Service, &service_object(service));
    }
    let namespaces = input.gateway_api.iter().map(|(at, ..)| &findings[*at].namespace).chain(input.services.keys());
    for name in namespaces {
        model.set_namespace(name, Some(namespace_facts(&input.namespace(name), &input.snapshot.datacenters, "")));
    }
    for (_, kind, object) in &input.gateway_api {
        // Without its present status, the object gets a complete one.
        model.apply(*kind, &json!({ "metadata": object["metadata"], "spec": object["spec"] }));
    }
    let changes = model.take_changes();
    let mut obstacles = BTreeMap::new();
    for (key, workload) in changes.workloads {
        let obstacle = workload.and_then(|it| place(&mut model, input, &key, &it.name).err());
        obstacles.extend(obstacle.map(|it| (key, it)));
    }
    let mut skipped = Vec::new();
    let mut references = changes.references;
    // Endpoints lead to calls, whose decisions lead to nothing more.
    for _ in 0..2 {
        for (reference, _) in references.into_iter().filter(|(_, is_needed)| *is_needed) {
            match reference {
                Reference::Object(key) => skipped.push(format!("{key}: certificates and keys are not read")),
                Reference::Endpoints(key) => model.set_endpoints(&key, endpoints(input, members, &key)),
                Reference::Call(call) => {
                    let mesh = meshes.iter().find(|it| Names::new(it.datacenter).full_name() == call.datacenter);
                    model.set_allowed(&call, mesh.map(|it| !it.denies_by_default(&call.source, &call.destination)));
                }
            }
        }
        references = model.take_changes().references;
    }
    for (at, kind, object) in &input.gateway_api {
        let finding = &mut findings[*at];
        let key = ObjectKey::new(*kind, &finding.namespace, &finding.name);
        let patch = model.status(&key, "");
        if patch.is_some() || matches!(kind.group(), CONSUL_GROUP | LICTOR_GROUP) {
            finding.note(Outcome::Works, ENABLE);
        }
        if let Some(patch) = &patch {
            review_status(&patch["status"], finding);
        }
        if let Some(obstacle) = obstacles.remove(&key) {
            finding.note(Outcome::Warning, format!("does not start: {obstacle}"));
        }
        review_legacy(*kind, object, patch.is_some(), finding);
        if finding.messages.is_empty() && !matches!(kind, Kind::GatewayClass | Kind::ReferenceGrant) {
            skipped.push(format!("{key}: its class or parent is another controller's, or is not in the input"));
        }
    }
    skipped
}

/// Gives a Gateway its identity. The error says why it gets no pods.
fn place(model: &mut Model, input: &Input, key: &ObjectKey, name: &str) -> Result<(), String> {
    let facts = namespace_facts(&input.namespace(&key.namespace), &input.snapshot.datacenters, "");
    if facts.datacenter.is_none() {
        return Err(format!("add the namespace {} to spec.inject.namespaces of a ConsulDatacenter", key.namespace));
    }
    let mut state = WorkloadState::default();
    state.mesh_name = if facts.has_namespaced_names { namespaced::join(&key.namespace, name) } else { name.to_owned() };
    model.set_workload(key, Some(state));
    let mut namesakes = input.objects.values().filter(|it| it.namespace == key.namespace && it.name == name);
    match namesakes.find(|it| !it.is_generated && matches!(&*it.kind, "Service" | "ServiceAccount" | "Deployment")) {
        Some(it) => Err(format!("the operator creates the {} {name} itself, so remove it from the manifests", it.kind)),
        None => Ok(()),
    }
}

/// The mesh services behind a Service.
fn endpoints(input: &Input, members: &[Member<'_>], key: &ObjectKey) -> Option<Endpoints> {
    let service = input.services_in(&key.namespace).iter().find(|it| it.name == key.name)?;
    let group = |member: &Member<'_>| {
        let named = member.services.iter().find(|it| **it == service.name);
        let mut mesh = MeshEndpoint::default();
        mesh.service.clone_from(named.or(member.services.first())?);
        let mut group = EndpointGroup::default();
        group.mesh = Some(mesh);
        // The model drops a group without an address.
        group.addresses.push([192, 0, 2, 1].into());
        Some(group)
    };
    let groups: Vec<_> = members.iter().filter(|it| it.is_behind(service)).filter_map(group).collect();
    let mut endpoints = Endpoints::default();
    endpoints.ports = service.ports.iter().map(|port| (port.name.clone(), groups.clone())).collect();
    Some(endpoints)
}

/// Notes what was written for the separate API gateway of consul-k8s before 1.2.
fn review_legacy(kind: Kind, object: &Value, is_served: bool, finding: &mut Finding) {
    let class = object["spec"]["gatewayClassName"].as_str().filter(|it| !is_served && it.contains("consul"));
    if let Some(class) = class {
        finding.note(Outcome::Unsupported, format!("nothing serves the class {class}: set gatewayClassName: consul"));
    }
    if object["spec"]["controllerName"] == LEGACY_CONTROLLER {
        finding.note(Outcome::Unsupported, "nothing serves this class: give its Gateways gatewayClassName: consul");
    }
    let is_alpha = object["apiVersion"].as_str().is_some_and(|it| it.ends_with("/v1alpha2"));
    if is_alpha && matches!(kind, Kind::GatewayClass | Kind::Gateway | Kind::HttpRoute | Kind::ReferenceGrant) {
        let fix = "set apiVersion: gateway.networking.k8s.io/v1beta1";
        finding.note(Outcome::Refused, format!("current CRDs of Gateway API do not serve it as v1alpha2: {fix}"));
    }
    // The CRDs of consul-k8s' chart have no other version of it.
    if is_alpha && kind == Kind::GrpcRoute {
        finding
            .note(Outcome::Warning, "current CRDs of Gateway API serve it only as v1: change it when you upgrade them");
    }
}

/// The warning for an IngressGateway or TerminatingGateway for which the operator starts no pod.
pub(super) fn without_pods(resource: &Resource, datacenter: &ConsulDatacenter) -> Option<String> {
    let (field, listed) = match resource.kind {
        PolicyKind::IngressGateway => ("ingress", &datacenter.spec.gateways.ingress),
        PolicyKind::TerminatingGateway => ("terminating", &datacenter.spec.gateways.terminating),
        _ => return None,
    };
    let has_deployment = resource.desired.as_ref().is_ok_and(|it| it.pods.as_ref().is_some_and(|pods| pods.is_enabled));
    (!has_deployment && listed.iter().all(|gateway| gateway.name != resource.name)).then(|| how_to_run(field))
}

/// Notes what replaces a gateway workload of consul-k8s. `kind` is its annotation `gateway-kind`.
pub(super) fn review_workload(kind: &str, finding: &mut Finding) {
    match kind.strip_suffix("-gateway").unwrap_or(kind) {
        field @ ("ingress" | "terminating") => {
            finding.note(Outcome::Warning, format!("runs consul-k8s' gateway, so delete it; {}", how_to_run(field)));
        }
        "api" => finding.note(Outcome::Works, format!("is replaced by the operator's gateway, which {ENABLE}")),
        "mesh" => {
            let message = format!("runs consul-k8s' mesh gateway; {}", how_to_run("mesh"));
            finding.note(Outcome::Warning, message);
        }
        _ => finding.note(Outcome::Unsupported, "the operator runs no gateway of this kind"),
    }
}

fn how_to_run(field: &str) -> String {
    format!(
        "the operator runs this gateway once spec.gateways.{field} of the ConsulDatacenter lists it, which {ENABLE}"
    )
}

fn review_status(status: &Value, finding: &mut Finding) {
    let parts =
        ["listeners", "parents", "ancestors"].into_iter().filter_map(|field| status[field].as_array()).flatten();
    for condition in std::iter::once(status).chain(parts).filter_map(|it| it["conditions"].as_array()).flatten() {
        let string = |field: &str| condition[field].as_str().unwrap_or_default();
        let outcome = match (string("type"), string("status"), string("reason")) {
            // Secrets and ConfigMaps are not read, and a listener's own conditions say more than the Gateway's.
            (.., "InvalidCertificateRef" | "InvalidClientCertificateRef" | "InvalidCACertificateRef")
            | (.., "NoValidCACertificate" | "ListenersNotResolved" | "ListenersNotValid") => continue,
            ("Accepted", "False", _) => Outcome::Refused,
            ("ResolvedRefs" | "lictor.dev/Authorized", "False", _) | ("PartiallyInvalid", "True", _) => {
                Outcome::Warning
            }
            _ => continue,
        };
        if !finding.messages.iter().any(|message| message == string("message")) {
            finding.note(outcome, string("message"));
        }
    }
}
