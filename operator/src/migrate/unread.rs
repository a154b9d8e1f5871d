//! Decides whether a document that the check cannot evaluate fails it, or is only listed. Pure.

use std::path::Path;

use data_encoding::BASE64;
use serde_json::Value;

use super::Finding;
use super::sources::is_object;

/// The fields of a kustomization that change nothing that the check reads.
const NEUTRAL_FIELDS: [&str; 8] = [
    "apiVersion",
    "kind",
    "metadata",
    "images",
    "replicas",
    "configMapGenerator",
    "secretGenerator",
    "generatorOptions",
];
const RENDER: &str = "check the rendered manifests, or the cluster";

/// Why a document is not evaluated.
pub(super) enum Unread {
    /// It affects the mesh in a way that only another tool can tell.
    Blocking(String),
    /// Nothing shows that it concerns the mesh.
    Skipped(String),
}

/// `None` for a document that has no effect on the mesh. `sources` are the files that were read.
pub(super) fn review(document: &Value, source: &str, sources: &[String]) -> Option<Unread> {
    let group = document["apiVersion"].as_str().and_then(|it| it.split_once('/')).map_or("", |(group, _)| group);
    let is_named = Path::new(source).file_stem().is_some_and(|it| it.eq_ignore_ascii_case("kustomization"));
    if group == "kustomize.config.k8s.io" || (is_named && group.is_empty()) {
        return kustomization(document, source, sources);
    }
    if document["kind"] == "Secret" && names_consul(document) {
        let name = document["metadata"]["name"].as_str().unwrap_or_default();
        return Some(Unread::Skipped(format!("Secret {name}: it names Consul; check any address in it yourself")));
    }

    let is_built_in = !group.contains('.') || (group.ends_with(".k8s.io") && !group.starts_with("gateway."));
    if is_object(document) && (is_built_in || group == lictor_crds::policy::LICTOR_GROUP) {
        return None;
    }
    Some(match document["kind"].as_str() {
        _ if configures_sidecars(document) => {
            Unread::Blocking(format!("has annotations of consul-k8s for objects that another tool creates: {RENDER}"))
        }
        _ if document.is_null() => Unread::Skipped(format!("{source}: a template; {RENDER}")),
        Some(kind) if is_object(document) => {
            Unread::Skipped(format!("each {kind} of {group}: an unknown kind; if it creates pods, {RENDER}"))
        }
        _ => Unread::Skipped(format!("{source}: a document without apiVersion and kind")),
    })
}

/// Why a workload without containers is not checked.
pub(super) fn patch(finding: &Finding) -> String {
    format!("{} {}: a patch without containers; {RENDER}", finding.kind, finding.name)
}

/// A finding would have to quote the content, so the Secret is only listed.
fn names_consul(secret: &Value) -> bool {
    let entries = ["data", "stringData"].into_iter().filter_map(|field| secret[field].as_object());

    entries.flatten().any(|(key, value)| {
        let value = value.as_str().unwrap_or_default();
        let decoded = BASE64.decode(value.as_bytes()).unwrap_or_default();
        let content = format!("{key} {value} {}", String::from_utf8_lossy(&decoded)).to_ascii_lowercase();
        content.contains("consul") || content.contains(":850")
    })
}

/// Whether it has an annotation of consul-k8s that may make a pod's sidecar differ from what the input shows.
fn configures_sidecars(document: &Value) -> bool {
    // Its pods are those of the Deployment that it names, and it only marks them as canary or stable.
    if document["kind"] == "Rollout" && document["spec"]["workloadRef"].is_object() {
        return false;
    }

    let declines = |annotation: &str| {
        let value =
            annotation.strip_prefix("connect-inject").map(|rest| rest.trim_start_matches(['"', '\\', '\'', ':', ' ']));
        value.is_some_and(|value| value.starts_with("false"))
    };
    !document.to_string().split("consul.hashicorp.com/").skip(1).all(declines)
}

fn kustomization(document: &Value, source: &str, sources: &[String]) -> Option<Unread> {
    let directory = Path::new(source).parent().unwrap_or(Path::new(""));
    let was_read = |resource: &Value| {
        resource.as_str().is_some_and(|path| sources.iter().any(|it| Path::new(it).starts_with(directory.join(path))))
    };
    let (field, _) = document.as_object()?.iter().find(|(field, value)| match field.as_str() {
        "resources" => !value.as_array().into_iter().flatten().all(was_read),
        field => !NEUTRAL_FIELDS.contains(&field),
    })?;
    Some(Unread::Blocking(format!(
        "{field} changes or adds objects, so render it first: kubectl kustomize DIRECTORY | lictor migrate check -f -"
    )))
}
