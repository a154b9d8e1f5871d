//! The probes and hooks of a pod as JSON, with the fields that this version's Pod type does not know. Pure.

use std::collections::BTreeMap;

use lictor_pod::restart::LIVENESS_PORT;
use lictor_pod::{Action, Probe};
use serde_json::{Value, json};

use super::probes;
use crate::k8s::labels::HEALTH_PORT;

/// Where a container has each kind of probe or hook.
const KINDS: [(&str, &str); 5] = [
    ("livez", "/livenessProbe"),
    ("readyz", "/readinessProbe"),
    ("startupz", "/startupProbe"),
    ("poststart", "/lifecycle/postStart"),
    ("prestop", "/lifecycle/preStop"),
];
/// The actions that the sidecar can run, with the fields that it applies.
const ACTIONS: [(&str, &[&str]); 3] = [
    ("httpGet", &["host", "httpHeaders", "path", "port", "scheme"]),
    ("tcpSocket", &["host", "port"]),
    ("grpc", &["port", "service"]),
];

/// Actions with an unknown field, as `(name, fields)`, by the path that would relay them.
pub(super) type UnknownActions = BTreeMap<String, (String, Value)>;

/// All containers of `pod`.
pub(super) fn containers(pod: &mut Value) -> impl Iterator<Item = &mut Value> {
    let fields = pod.get_mut("spec").and_then(Value::as_object_mut).into_iter().flatten();
    let lists = fields.filter(|(name, _)| ["containers", "initContainers"].contains(&name.as_str()));

    lists.filter_map(|(_, list)| list.as_array_mut()).flatten()
}

/// Calls `visit` with each probe and hook of `pod`, after the path that would relay it.
pub(super) fn for_each(pod: &mut Value, mut visit: impl FnMut(String, &mut Value)) {
    for container in containers(pod) {
        let name = container["name"].as_str().unwrap_or_default().to_owned();
        for (kind, pointer) in KINDS {
            if let Some(handler) = container.pointer_mut(pointer) {
                visit(probes::path(&name, kind), handler);
            }
        }
    }
}

/// The path that `handler` requests from a port at which the sidecar relays, if it does.
pub(super) fn sidecar_path(handler: &Value) -> Option<&str> {
    let is_relay = [HEALTH_PORT, LIVENESS_PORT].iter().any(|port| handler["httpGet"]["port"] == *port);
    handler["httpGet"]["path"].as_str().filter(|_| is_relay)
}

/// The actions of `pod` that the sidecar cannot run as they are written.
pub(super) fn unknown_actions(pod: &mut Value) -> UnknownActions {
    let mut actions = UnknownActions::new();
    for_each(pod, |path, handler| {
        for (name, _) in ACTIONS {
            if unknown_field(name, &handler[name]).is_some() {
                actions.insert(path.clone(), (name.to_owned(), handler[name].clone()));
            }
        }
    });
    actions
}

/// The first of an action's `fields` that the sidecar does not apply.
pub(super) fn unknown_field<'a>(action: &str, fields: &'a Value) -> Option<&'a String> {
    let (_, applied) = ACTIONS.iter().find(|(name, _)| *name == action)?;
    fields.as_object()?.keys().find(|field| !applied.contains(&field.as_str()))
}

/// The name and the fields of the action that `probe` was made from.
pub(super) fn action_of(probe: &Probe) -> (String, Value) {
    let mut fields = json!({ "port": probe.port });
    let name = match &probe.action {
        Action::Tcp => "tcpSocket",
        Action::Grpc(service) => {
            fields["service"] = json!(service);
            "grpc"
        }
        Action::Http(get) => {
            fields["path"] = json!(get.path);
            if get.is_https {
                fields["scheme"] = json!("HTTPS");
            }
            if !get.headers.is_empty() {
                fields["httpHeaders"] =
                    get.headers.iter().map(|(name, value)| json!({ "name": name, "value": value })).collect();
            }
            "httpGet"
        }
    };

    (name.to_owned(), fields)
}
