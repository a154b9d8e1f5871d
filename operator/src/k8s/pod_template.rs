//! Merges a user's `podTemplate` over the operator's pod template, whose first container is the operator's own.

use crate::k8s::json::typed;
use crate::k8s::labels::parse_bool;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::{Value, json};

/// The lists that Kubernetes merges by a key of their items. Any other list is replaced.
const MERGE_KEYS: [(&str, &str); 9] = [
    ("containers", "name"),
    ("initContainers", "name"),
    ("env", "name"),
    ("volumes", "name"),
    ("imagePullSecrets", "name"),
    ("volumeMounts", "mountPath"),
    ("ports", "containerPort"),
    ("hostAliases", "ip"),
    ("topologySpreadConstraints", "topologyKey"),
];

/// The fields of a merged template that this release does not know. A newer Kubernetes may.
pub(crate) struct UnknownFields {
    /// The path of the first.
    pub first: String,
    complete: Value,
}

impl UnknownFields {
    /// Puts them back into `template`, which is the merged one as JSON.
    pub(crate) fn restore(&self, template: &mut Value) {
        restore(template, &self.complete);
    }
}

/// Returns the merged template. The error names the field that is unknown or belongs to the operator.
pub(crate) fn merged(base: &PodTemplateSpec, patch: &Value) -> Result<PodTemplateSpec, String> {
    match merged_with_unknown(base, patch)? {
        (_, Some(unknown)) => Err(format!("{} is not a field of a pod template", unknown.first)),
        (template, None) => Ok(template),
    }
}

/// As [`merged`], for a caller that lets the API server decide on unknown fields.
pub(crate) fn merged_with_unknown(
    base: &PodTemplateSpec,
    patch: &Value,
) -> Result<(PodTemplateSpec, Option<UnknownFields>), String> {
    let base = json!(base);
    let own = base["spec"]["containers"][0]["name"].as_str().unwrap_or_default();
    let mut merged = base.clone();
    merge(&mut merged, patch, "");
    let template: PodTemplateSpec = typed(&merged).map_err(|error| error.to_string())?;
    if let Some(other) = template.spec.iter().flat_map(|pod| &pod.containers).find(|it| it.image.is_none()) {
        return Err(format!("container {:?} has no image; the operator's container is named {own:?}", other.name));
    }
    if let Some(field) = changed_field(&base, &merged, own) {
        return Err(format!("{field} is set by the operator"));
    }

    let first = unknown_field(&merged, &json!(template)).map(|path| path.trim_start_matches('.').to_owned());
    Ok((template, first.map(|first| UnknownFields { first, complete: merged })))
}

/// Adds the fields of `complete` that `decoded` lacks.
fn restore(decoded: &mut Value, complete: &Value) {
    match (decoded, complete) {
        (Value::Object(decoded), Value::Object(complete)) => {
            for (field, value) in complete.iter().filter(|(_, value)| !value.is_null()) {
                restore(decoded.entry(field).or_insert_with(|| value.clone()), value);
            }
        }
        (Value::Array(decoded), Value::Array(complete)) => {
            for (item, complete) in decoded.iter_mut().zip(complete) {
                restore(item, complete);
            }
        }
        _ => {}
    }
}

fn merge(into: &mut Value, patch: &Value, field: &str) {
    let key = MERGE_KEYS.iter().find(|(list, _)| *list == field).map(|(_, key)| *key);
    match (into, patch, key) {
        (Value::Object(into), Value::Object(patch), _) => {
            for (field, value) in patch {
                match value {
                    Value::Null => drop(into.remove(field)),
                    value => merge(into.entry(field).or_insert_with(|| json!({})), value, field),
                }
            }
        }
        (Value::Array(into), Value::Array(patch), Some(key)) => {
            for item in patch {
                match into.iter_mut().find(|existing| existing[key] == item[key]) {
                    Some(existing) => merge(existing, item, ""),
                    None => into.push(item.clone()),
                }
            }
        }
        (into, patch, _) => into.clone_from(patch),
    }
}

/// The path of the first field that decoding dropped.
fn unknown_field(given: &Value, decoded: &Value) -> Option<String> {
    match given {
        Value::Object(fields) => fields.iter().filter(|(_, value)| !value.is_null()).find_map(|(field, value)| {
            let below = decoded.get(field).map_or(Some(String::new()), |decoded| unknown_field(value, decoded))?;
            Some(format!(".{field}{below}"))
        }),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .find_map(|(index, item)| Some(format!("[{index}]{}", unknown_field(item, &decoded[index])?))),
        _ => None,
    }
}

/// The first field that the pod or the operator depend on, and that the patch changed.
fn changed_field(base: &Value, merged: &Value, own: &str) -> Option<String> {
    let (pod, container) = ("/spec", "/spec/containers/0");
    let differs = |path: &str| base.pointer(path) != merged.pointer(path);
    let of_pod = ["serviceAccountName", "serviceAccount", "automountServiceAccountToken", "hostname", "subdomain"];
    let fields =
        of_pod.map(|field| (pod, field)).into_iter().chain(["image", "command", "args"].map(|it| (container, it)));
    let mut changed: Vec<String> = fields.map(|(at, field)| format!("{at}/{field}")).filter(|it| differs(it)).collect();
    for map in ["labels", "annotations"] {
        let ours = base["metadata"][map].as_object().into_iter().flatten();
        let keys = ours.filter(|(key, value)| merged["metadata"][map][key.as_str()] != **value);
        changed.extend(keys.map(|(key, _)| format!("/metadata/{map}[{key}]")));
    }
    // One that requests a sidecar would override the operator's opt-out.
    let annotations = merged["metadata"]["annotations"].as_object().into_iter().flatten();
    let requests = annotations
        .filter(|(key, value)| key.ends_with("/connect-inject") && value.as_str().and_then(parse_bool) != Some(false));
    changed.extend(requests.map(|(key, _)| format!("/metadata/annotations[{key}]")));
    for (at, list) in [(pod, "volumes"), (container, "volumeMounts"), (container, "env"), (container, "ports")] {
        let items = |template: &Value| template.pointer(&format!("{at}/{list}"))?.as_array().cloned();
        let retained = items(merged).unwrap_or_default();
        let lost = items(base).unwrap_or_default().into_iter().filter(|item| !retained.contains(item));
        changed.extend(lost.map(|item| format!("{at}/{list}[{}]", item["name"].as_str().unwrap_or_default())));
    }
    // A mount without a volume is a StatefulSet's claim, which would silently replace a volume of its name.
    let names = |template: &Value, path: &str| -> Vec<String> {
        let items = template.pointer(path).and_then(Value::as_array).into_iter().flatten();
        items.filter_map(|item| Some(item["name"].as_str()?.to_owned())).collect()
    };
    let (before, after) = (names(base, "/spec/volumes"), names(merged, "/spec/volumes"));
    let claims = names(base, "/spec/containers/0/volumeMounts").into_iter().filter(|it| !before.contains(it));
    changed.extend(claims.filter(|it| after.contains(it)).map(|it| format!("/spec/volumes[{it}]")));
    let path = changed.into_iter().next()?.replace("/0/", &format!("[{own}]/"));
    let (fields, key) = path.split_at(path.rfind('[').filter(|_| path.ends_with(']')).unwrap_or(path.len()));
    Some(format!("{}{key}", fields.trim_start_matches('/').replace('/', ".")))
}
