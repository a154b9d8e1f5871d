//! Reports what the operator would do with gateways and routes, from the status that it would write. Pure.

use lictor_crds::policy::{CONSUL_GROUP, Kind as PolicyKind, LICTOR_GROUP};
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_gateway_api::{CONTROLLER, Kind, Model, ObjectKey};
use serde_json::{Value, json};

use super::input::Input;
use super::{Finding, Outcome};
use crate::controllers::gateways::{namespace_facts, service_object};
use crate::controllers::policy::resource::Resource;

const ENABLE: &str = "needs the chart value gateways.enabled";
/// The classes that the chart creates.
const CLASSES: [&str; 2] = ["lictor", "consul"];

/// Notes what happens to each object of Gateway API and its extensions.
pub(super) fn review(input: &Input, findings: &mut [Finding]) {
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
    model.take_changes();
    for (at, kind, _) in &input.gateway_api {
        let finding = &mut findings[*at];
        let patch = model.status(&ObjectKey::new(*kind, &finding.namespace, &finding.name), "");
        // Any other object without a status belongs to another controller.
        if patch.is_some() || matches!(kind.group(), CONSUL_GROUP | LICTOR_GROUP) {
            finding.note(Outcome::Works, ENABLE);
        }
        if let Some(patch) = patch {
            review_status(&patch["status"], finding);
        }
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
            ("ResolvedRefs", "False", _) | ("PartiallyInvalid", "True", _) => Outcome::Warning,
            _ => continue,
        };
        if !finding.messages.iter().any(|message| message == string("message")) {
            finding.note(outcome, string("message"));
        }
    }
}
