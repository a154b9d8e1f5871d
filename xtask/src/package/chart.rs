//! Packages the Helm chart, and renders it for installation without Helm.

use std::process::Command;

use anyhow::Result;

use super::archive::Archive;
use super::oci::Reference;
use super::{list, read};
use crate::workspace::Workspace;
use crate::{install, process};

const CHART: &str = "charts/lictor";
const NAMESPACE: &str = "lictor-system";
/// The namespace may hold a datacenter, whose keys and volumes would be deleted with it.
const NOT_PRUNED: &str = "  annotations:
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
    kustomize.toolkit.fluxcd.io/prune: disabled";
/// The Kubernetes version to render for. Helm's default depends on the Helm release.
const KUBE_VERSION: &str = "1.33.0";

/// Returns the chart archive. `helm package` is not used because it records file timestamps.
pub(super) fn archive(workspace: &Workspace) -> Result<Vec<u8>> {
    let mut archive = Archive::default();
    archive.tree("lictor", &workspace.root.join(CHART))?;
    archive.to_tar_gz()
}

/// Returns one YAML stream with the namespace, the CRDs and the rendered chart, in that order.
pub(super) fn install_manifest(workspace: &Workspace, image: &Reference) -> Result<String> {
    let mut documents = vec![format!("apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {NAMESPACE}\n{NOT_PRUNED}")];
    for path in list(&workspace.root.join("crds"))? {
        if path.extension().is_some_and(|extension| extension == "yaml") {
            documents.push(String::from_utf8(read(&path)?)?);
        }
    }
    let mut helm = template(workspace)?;
    helm.arg("--set-string");
    documents
        .push(process::stdout(helm.arg(format!("image.repository={},image.tag={}", image.repository, image.tag)))?);
    let documents: Vec<_> = documents.iter().map(|document| document.trim_start_matches("---\n").trim_end()).collect();
    Ok(format!("# Install with: kubectl apply --server-side -f FILE\n{}\n", documents.join("\n---\n")))
}

/// Returns the command that renders the chart.
fn template(workspace: &Workspace) -> Result<Command> {
    let mut helm = Command::new(install::helm(workspace)?);
    helm.current_dir(&workspace.root).args(["template", "lictor", CHART, "--namespace", NAMESPACE]);
    helm.args(["--kube-version", KUBE_VERSION, "--skip-tests"]);
    Ok(helm)
}

#[cfg(test)]
mod tests;
