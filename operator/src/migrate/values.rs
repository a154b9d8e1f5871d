//! `lictor migrate values`: converts the Helm values of consul-k8s to those of Lictor's chart. Pure.
//!
//! Invariants
//! - A key is converted, belongs to a disabled section, has its default, or is named in a finding.
//! - If anything was not read, there are no values. They could be more permissive than the release.
//! - The ConsulDatacenter passes the operator's validation.

mod adoption;
mod assemble;
mod conversion;
mod defaults;
mod extra_config;
mod extract;
mod gateways;
mod mesh;
mod rest;
mod servers;
mod wrappers;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use serde::Serialize;
use serde_json::{Value, json};

use self::assemble::FROM_CLUSTER;
pub(super) use self::assemble::resolve_references;
pub(super) use self::conversion::Conversion;
pub(super) use self::extract::{Layer, is_of_consul};
use super::{Finding, Manifest, Outcome, Report};

/// The namespace that the output is meant for, unless it replaces a Consul without a mesh.
pub(super) const NAMESPACE: &str = "lictor-system";

/// How the release's clients will move.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Unknown,
    Adoption,
}

/// What replaces a release of consul-k8s.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Replacement {
    /// The values of Lictor's chart, which include the ConsulDatacenter.
    values: Value,
    /// Where to install them.
    namespace: String,
    /// The command that labels the namespaces, if pods got a sidecar by default.
    label_command: Option<String>,
    /// One for each key, the worst first.
    findings: Vec<Finding>,
}

/// Converts the values in `documents`, of which later ones win.
///
/// # Errors
/// A file cannot be parsed, or they hold no values, or those of several releases.
pub fn values(documents: &[Manifest]) -> Result<Replacement, String> {
    replace(documents, Purpose::Unknown)
}

/// Like [`values`], for a release that `kubectl lictor adopt` will move.
///
/// # Errors
/// As for [`values`].
#[doc(hidden)]
pub fn values_for_adoption(documents: &[Manifest]) -> Result<Replacement, String> {
    replace(documents, Purpose::Adoption)
}

fn replace(documents: &[Manifest], purpose: Purpose) -> Result<Replacement, String> {
    let (layers, mut findings) = read(documents.to_vec())?;
    if layers.is_empty() {
        return Err(format!(
            "found no values of consul-k8s: pass a values file, a HelmRelease, an Argo CD Application, a helmfile or a \
             kustomization. With Terraform or another tool, use {FROM_CLUSTER}"
        ));
    }

    let releases: Vec<_> = layers.iter().filter_map(|layer| layer.release.as_ref()).collect();
    if let Some(other) = releases.iter().find(|release| **release != releases[0]) {
        return Err(format!("found the releases {} and {other}: convert one at a time", releases[0]));
    }

    let Conversion { mut chart, notes, mut label_command, namespace, .. } = convert(layers.iter().collect(), purpose);
    findings.extend(notes.into_iter().map(|(result, key, message)| finding(result, "Value", key, message)));
    findings.sort_by_key(|finding| Reverse(finding.result));

    if findings.iter().any(|finding| finding.result == Outcome::Refused) {
        chart = json!({});
        label_command = None;
    }
    Ok(Replacement { values: chart, namespace, label_command, findings })
}

/// Also returns a finding for each file that has given nothing, and each document that was not understood.
fn read(mut documents: Vec<Manifest>) -> Result<(Vec<Layer>, Vec<Finding>), String> {
    for object in documents.iter_mut().filter_map(|document| document.object.as_mut().ok()) {
        if *object == super::sources::NULL_FILE {
            *object = json!({ "global": {} });
        }
    }

    let mut used = assemble::apply_patches(&mut documents);
    used.extend(resolve_references(&mut documents));

    let mut layers = Vec::new();
    let mut findings = Vec::new();
    let mut accounted = BTreeSet::new();
    for (position, document) in documents.iter().enumerate() {
        let failed = |cause: &str| {
            format!("failed to read {}: {cause}. For Terraform or a template, use {FROM_CLUSTER}", document.source)
        };
        let object = document.object().map_err(failed)?;

        if used.contains(&position) {
            accounted.insert(&document.source);
        } else if let Some(layer) = Layer::of(object).map_err(|cause| failed(&cause))? {
            layers.push(Layer { source: document.source.clone(), ..layer });
            accounted.insert(&document.source);
        } else if let Some(message) = assemble::not_understood(object) {
            findings.push(finding(Outcome::Refused, "File", document.source.clone(), message));
            accounted.insert(&document.source);
        }
    }

    for document in &documents {
        if accounted.insert(&document.source) {
            let message = "has no values of consul-k8s".to_owned();
            findings.push(finding(Outcome::Warning, "File", document.source.clone(), message));
        }
    }
    Ok((layers, findings))
}

fn finding(result: Outcome, kind: &str, name: String, message: String) -> Finding {
    Finding {
        result,
        kind: kind.to_owned(),
        namespace: String::new(),
        name,
        source: String::new(),
        messages: vec![message],
    }
}

pub(super) fn convert(mut layers: Vec<&Layer>, purpose: Purpose) -> Conversion {
    // With most tools, the values in a release override the files that it names.
    layers.sort_by_key(|layer| match layer.release {
        Some(_) if layer.yields_to_files => 0,
        None => 1,
        Some(_) => 2,
    });

    let mut merged = json!({});
    let is_before_1_0 = layers.iter().any(|layer| layer.is_before_1_0 || extract::has_image_before_1_0(&layer.values));
    if is_before_1_0 {
        merged = json!({ "client": { "enabled": "-" }, "connectInject": { "enabled": false } });
    }
    for layer in &layers {
        extract::merge(&mut merged, &layer.values);
    }
    for (name, value) in layers.iter().filter(|layer| layer.yields_to_files).flat_map(|layer| &layer.parameters) {
        if let Some(slot) = extract::parameter_slot(&mut merged, name) {
            slot.clone_from(value);
        }
    }

    let names_injector = !merged["connectInject"]["enabled"].is_null();
    if purpose == Purpose::Adoption {
        // The plan checks that no pod uses it.
        merged["connectInject"] = json!({ "enabled": false });
    }

    let mut conversion = Conversion::new(merged, is_before_1_0);
    let files = layers.iter().filter(|layer| layer.release.is_none()).count();
    for layer in &layers {
        let name = layer.release.as_deref().unwrap_or("values");
        for problem in &layer.problems {
            conversion.note(Outcome::Refused, name, problem);
        }
        if layer.references.len() > files {
            let message = format!("more values are in {}: pass each with -f", layer.references.join(", "));
            conversion.note(Outcome::Refused, name, message);
        }
    }

    let has_servers = servers::convert(&mut conversion, has_every_file(&layers), purpose);
    let has_mesh = mesh::convert(&mut conversion);
    gateways::convert(&mut conversion);
    if has_servers && !has_mesh {
        let release = layers.iter().find(|layer| layer.release.is_some());
        let namespace = release.and_then(|layer| layer.namespace.as_deref());
        adoption::convert(&mut conversion, release.and_then(|layer| layer.release.as_deref()), namespace);
    } else if has_servers && !names_injector {
        let message = "is on by default, so this is a new mesh. If no pod has a sidecar, keep Consul's data and \
                       addresses instead: convert with --adopt, and run 'kubectl lictor adopt'";
        conversion.note(Outcome::Works, "connectInject", message);
    }

    rest::report(&mut conversion);
    conversion
}

/// Whether each file that a release names is in the input by that name, so that no other was passed in its place.
fn has_every_file(layers: &[&Layer]) -> bool {
    let file_name = |path: &str| Path::new(path).file_name().map(ToOwned::to_owned);
    let is_given = |reference: &String| {
        layers.iter().any(|layer| layer.release.is_none() && file_name(&layer.source) == file_name(reference))
    };

    layers.iter().flat_map(|layer| &layer.references).all(is_given)
}

impl Replacement {
    /// Whether a value is refused or unsupported.
    pub fn is_blocked(&self) -> bool {
        self.report().is_blocked()
    }

    /// A values file, with the findings and the next steps as comments.
    pub fn lines(&self) -> Vec<String> {
        let mut comments = if self.values == json!({}) {
            vec!["Nothing was converted, because not everything was read.".to_owned()]
        } else {
            vec![
                format!("helm install lictor charts/lictor -n {} --create-namespace -f THIS_FILE", self.namespace),
                "The datacenter begins without Consul's data.".to_owned(),
            ]
        };
        comments.extend(self.label_command.clone());
        comments.push(String::new());
        comments.extend(self.report().finding_lines());
        let comment = |line: &String| format!("# {}", line.replace(char::is_control, " ")).trim_end().to_owned();
        let values = serde_saphyr::to_string(&self.values).unwrap_or_else(|_| self.values.to_string());
        comments.iter().map(comment).chain(values.lines().map(str::to_owned)).collect()
    }

    fn report(&self) -> Report {
        Report { findings: self.findings.clone(), ..Report::default() }
    }
}
