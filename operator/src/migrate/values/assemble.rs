//! Folds into a release what other documents add to it, and names the documents that were not understood.

use std::collections::BTreeSet;

use data_encoding::BASE64;
use serde_json::{Value, json};

use super::extract::{merge, parameter_slot, structured};
use super::wrappers::{self, PATCH_FIELDS, as_set, is_patch, items};
use crate::migrate::Manifest;
use crate::migrate::sources::is_object;

pub(super) const FROM_CLUSTER: &str = "helm get values RELEASE -n NAMESPACE | lictor migrate values -f -";

/// Merges each patch into the release of its name, as Kustomize does. Returns the positions of those patches.
pub(super) fn apply_patches(manifests: &mut [Manifest]) -> BTreeSet<usize> {
    let mut applied = BTreeSet::new();

    for position in 0..manifests.len() {
        let Some(patch) = manifests[position].object().ok().filter(|object| is_patch(object)).cloned() else {
            continue;
        };
        let is_base = |object: &&mut Value| {
            object["kind"] == patch["kind"]
                && object["metadata"]["name"] == patch["metadata"]["name"]
                && !is_patch(object)
        };

        if let Some(base) = manifests.iter_mut().filter_map(|manifest| manifest.object.as_mut().ok()).find(is_base) {
            merge(base, &patch);
            applied.insert(position);
        }
    }

    applied
}

/// Moves the content of each HelmRelease's `valuesFrom` into its `values`, where the input has all of those objects.
/// Returns their positions.
pub(in crate::migrate) fn resolve_references(manifests: &mut [Manifest]) -> BTreeSet<usize> {
    let mut used = BTreeSet::new();

    for position in 0..manifests.len() {
        let Ok(release) = manifests[position].object() else { continue };
        if release["spec"]["valuesFrom"].is_null() || matches!(wrappers::of(release), Ok(None)) {
            continue;
        }

        let contents = items(&release["spec"]["valuesFrom"]).map(|reference| content(manifests, reference));
        let Some(contents) = contents.collect::<Option<Vec<_>>>() else { continue };
        used.extend(contents.iter().map(|(position, _)| *position));
        manifests[position].object = with_contents(release.clone(), contents.into_iter().map(|(_, content)| content));
    }

    used
}

/// The position of the object that `reference` names, and the content of its key.
fn content(manifests: &[Manifest], reference: &Value) -> Option<(usize, Result<String, String>)> {
    let is_named =
        |object: &Value| object["kind"] == reference["kind"] && object["metadata"]["name"] == reference["name"];
    let position = manifests.iter().position(|manifest| manifest.object().is_ok_and(is_named))?;
    let object = manifests[position].object().ok()?;
    let key = reference["valuesKey"].as_str().unwrap_or("values.yaml");

    let encoded = object["data"][key].as_str().filter(|_| object["kind"] == "Secret");
    let decoded = encoded.and_then(|encoded| String::from_utf8(BASE64.decode(encoded.as_bytes()).ok()?).ok());
    let plain = object["stringData"][key].as_str().or(object["data"][key].as_str().filter(|_| encoded.is_none()));

    let content = match plain.map(str::to_owned).or(decoded) {
        _ if object.get("sops").is_some() => {
            Err(format!("{} is encrypted by SOPS: decrypt it first", reference["name"]))
        }
        Some(content) => Ok(content),
        None => Err(format!("{} has no readable key {key}", reference["name"])),
    };
    Some((position, content))
}

fn with_contents(mut release: Value, contents: impl Iterator<Item = Result<String, String>>) -> Result<Value, String> {
    let references = release["spec"]["valuesFrom"].take();
    let mut values = json!({});
    let mut parameters = Vec::new();

    for (reference, content) in items(&references).zip(contents) {
        let content = Value::from(content?);
        match (reference["targetPath"].as_str(), &reference["name"]) {
            (Some(path), _) => parameters.push((path, as_set(&content))),
            (None, name) => match structured(content)? {
                Value::Null => {}
                content @ Value::Object(_) => merge(&mut values, &content),
                _ => return Err(format!("the values in {name} are no map: substitute or decrypt them first")),
            },
        }
    }

    // Flux lets the release's own values win, except against a `targetPath`.
    if !release["spec"]["values"].is_null() {
        merge(&mut values, &release["spec"]["values"]);
    }
    for (path, value) in parameters {
        *parameter_slot(&mut values, path).ok_or_else(|| format!("invalid targetPath {path:?}"))? = value;
    }

    release["spec"]["values"] = values;
    Ok(release)
}

/// Why a document without values may still change them. `None` if it does not.
pub(super) fn not_understood(document: &Value) -> Option<String> {
    let has_patches = |settings: &Value| PATCH_FIELDS.iter().any(|field| !settings[field].is_null());
    let has_values_file = |field: &str| {
        document[field].as_object().is_some_and(|files| files.keys().any(|name| name.starts_with("values")))
    };
    let is_chart_description = document["apiVersion"].is_string() && document["version"].is_string();

    if has_patches(document) || !document["configMapGenerator"].is_null() {
        Some(
            "patches or adds objects, so render it first: kubectl kustomize DIRECTORY | lictor migrate values -f -"
                .into(),
        )
    } else if has_patches(&document["spec"]) && document.to_string().contains("HelmRelease") {
        Some(format!("patches a HelmRelease in the cluster, so read the values there: {FROM_CLUSTER}"))
    } else if is_patch(document) {
        Some("patches a release that is not in the input: pass that too".into())
    } else if has_values_file("data") || has_values_file("stringData") {
        Some("may hold values, but no release in the input names it: pass its content with -f".into())
    } else if is_object(document) || is_chart_description || document["resources"].is_array() || *document == json!({})
    {
        None
    } else {
        Some(format!("has no values of consul-k8s in a form that is read: leave it out, or use {FROM_CLUSTER}"))
    }
}
