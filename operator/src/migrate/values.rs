//! `lictor migrate values`: converts the Helm values of consul-k8s to those of Lictor's chart. Pure.
//!
//! Invariants
//! - A key is converted, belongs to a disabled section, or is named in a finding.
//! - The ConsulDatacenter passes the operator's validation.

mod conversion;
mod extract;
mod gateways;
mod mesh;
mod rest;
mod servers;

use std::cmp::Reverse;

use serde::Serialize;
use serde_json::{Value, json};

pub(super) use self::conversion::Conversion;
pub(super) use self::extract::{Layer, is_of_consul};
use super::{Finding, Manifest, Outcome, Report};

/// The namespace that the output is meant for.
pub(super) const NAMESPACE: &str = "lictor-system";

/// What replaces a release of consul-k8s.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Replacement {
    /// The values of Lictor's chart, which include the ConsulDatacenter.
    values: Value,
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
    let mut layers = Vec::new();
    for document in documents {
        let layer = document.object().map_err(str::to_owned).and_then(Layer::of);
        layers.extend(layer.map_err(|cause| format!("failed to read {}: {cause}", document.source))?);
    }
    if layers.is_empty() {
        return Err(
            "found no values of consul-k8s: pass a values file, a HelmRelease or an Argo CD Application".to_owned()
        );
    }
    let releases: Vec<_> = layers.iter().filter_map(|it| it.release.as_ref()).collect();
    if let Some(other) = releases.iter().find(|it| **it != releases[0]) {
        return Err(format!("found the releases {} and {other}: convert one at a time", releases[0]));
    }
    let Conversion { chart, notes, label_command, .. } = convert(layers.iter().collect());
    let finding = |(result, name, message)| Finding {
        result,
        kind: "Value".to_owned(),
        namespace: String::new(),
        name,
        source: String::new(),
        messages: vec![message],
    };
    let mut findings: Vec<_> = notes.into_iter().map(finding).collect();
    findings.sort_by_key(|finding| Reverse(finding.result));
    Ok(Replacement { values: chart, label_command, findings })
}

pub(super) fn convert(mut layers: Vec<&Layer>) -> Conversion {
    // The values in a release override the files that it names.
    layers.sort_by_key(|layer| layer.release.is_some());
    let mut merged = json!({});
    if layers.iter().any(|layer| layer.is_before_1_0) {
        merged = json!({ "client": { "enabled": "-" }, "connectInject": { "enabled": false } });
    }
    layers.iter().for_each(|layer| extract::merge(&mut merged, &layer.values));
    let mut conversion = Conversion::new(merged);
    let files = layers.iter().filter(|layer| layer.release.is_none()).count();
    for layer in layers.iter().filter(|layer| layer.references.len() > files) {
        let message = format!("more values are in {}: pass each with -f", layer.references.join(", "));
        conversion.note(Outcome::Refused, layer.release.as_deref().unwrap_or_default(), message);
    }
    servers::convert(&mut conversion);
    mesh::convert(&mut conversion);
    gateways::convert(&mut conversion);
    rest::report(&mut conversion);
    conversion
}

impl Replacement {
    /// Whether a value is refused or unsupported.
    pub fn is_blocked(&self) -> bool {
        self.report().is_blocked()
    }

    /// A values file, with the findings and the next steps as comments.
    pub fn lines(&self) -> Vec<String> {
        let mut comments =
            vec![format!("helm install lictor charts/lictor -n {NAMESPACE} --create-namespace -f THIS_FILE")];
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
