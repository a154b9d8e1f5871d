//! `lictor migrate check`: reports what Lictor would do with manifests that were written for consul-k8s.

use std::io::Read;
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use lictor_operator::migrate::{self, Finding, Manifest, Outcome, Report};

use crate::output::{Failure, Output};
use crate::runtime::run_here;

/// Subcommands of `lictor migrate`.
#[derive(Subcommand)]
pub(crate) enum MigrateCommand {
    /// Report which consul-k8s workloads and resources work, get a warning, or are refused
    ///
    /// Changes nothing. Exits with 2 if an object is refused or unsupported.
    Check(CheckFlags),
}

/// Flags of `lictor migrate check`.
#[derive(Args)]
pub(crate) struct CheckFlags {
    /// A manifest, a directory to search recursively, or "-" for stdin. Repeatable. Without it, the cluster of the
    /// current kubeconfig context is checked.
    #[arg(short, long, value_name = "PATH")]
    filename: Vec<PathBuf>,
    /// Namespace of the manifests that name none.
    #[arg(short, long, default_value = "default")]
    namespace: String,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Format,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Text,
    Json,
}

pub(super) fn run(MigrateCommand::Check(flags): MigrateCommand) -> Result<Output, Failure> {
    run_here(async move {
        let report = migrate::check(read(&flags.filename).await?, &flags.namespace);
        let output = match flags.output {
            Format::Text => Output::lines(lines(&report)),
            Format::Json => Output::json(&report, 2)?,
        };
        let is_blocked = report.findings.iter().any(|finding| finding.result > Outcome::Warning);
        Ok(output.with_code(if is_blocked { 2 } else { 0 }))
    })
}

async fn read(paths: &[PathBuf]) -> Result<Vec<Manifest>, Failure> {
    if paths.is_empty() {
        return migrate::read_cluster().await.map_err(|error| Failure::of(&error));
    }
    let mut manifests = Vec::new();
    for path in paths {
        if path.as_os_str() == "-" {
            let mut bytes = Vec::new();
            std::io::stdin().read_to_end(&mut bytes).map_err(Failure::because("Error reading stdin"))?;
            manifests.extend(migrate::parse("stdin", &bytes));
        } else {
            manifests.extend(migrate::read_files(path).map_err(|error| Failure::of(&error))?);
        }
    }
    if manifests.is_empty() {
        return Err(Failure::new("No Kubernetes objects found: -f reads .yaml, .yml and .json files with a kind"));
    }
    Ok(manifests)
}

fn lines(report: &Report) -> Vec<String> {
    const LABELS: [(Outcome, &str); 4] = [
        (Outcome::Works, "works"),
        (Outcome::Warning, "warning"),
        (Outcome::Unsupported, "unsupported"),
        (Outcome::Refused, "refused"),
    ];
    let (mut lines, mut counts) = (Vec::new(), Vec::new());
    if report.assumes_datacenter {
        lines.push("Assuming a ConsulDatacenter with profile ConsulK8s for all namespaces.".to_owned());
    }
    for (outcome, label) in LABELS.into_iter().rev() {
        let findings: Vec<_> = report.findings.iter().filter(|finding| finding.result == outcome).collect();
        counts.push(format!("{label}: {}", findings.len()));
        for Finding { kind, namespace, name, source, messages, .. } in findings {
            let name = if namespace.is_empty() { name.clone() } else { format!("{namespace}/{name}") };
            let source = if source.is_empty() { String::new() } else { format!("({source})") };
            let object: Vec<_> = [kind, &name, &source].into_iter().filter(|it| !it.is_empty()).cloned().collect();
            lines.push(format!("{label:<12} {}", object.join(" ")));
            lines.extend(messages.iter().map(|message| format!("{:<12}   {message}", "")));
        }
    }
    lines.push(format!("{}, not in the mesh: {}", counts.join(", "), report.unaffected));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrate_check_walks_a_directory_and_exits_with_2_for_an_unsupported_object() {
        let directory = tempfile::tempdir().unwrap();
        let check = |output| {
            let flags = CheckFlags { filename: vec![directory.path().into()], namespace: "shop".into(), output };
            run(MigrateCommand::Check(flags))
        };
        let write = |path: &str, kind: &str| {
            let path = directory.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            let manifest = format!("apiVersion: consul.hashicorp.com/v1alpha1\nkind: {kind}\nmetadata: {{name: api}}");
            std::fs::write(path, manifest).unwrap();
        };
        write(".git/peer.yaml", "PeeringDialer");
        assert!(check(Format::Text).unwrap_err().to_string().contains("No Kubernetes objects"));
        write("base/api.YML", "ServiceDefaults");
        let output = check(Format::Text).unwrap();
        let text = String::from_utf8(output.bytes).unwrap();
        assert!(output.code == 0 && text.contains("\nworks        ServiceDefaults shop/api ("), "{text}");
        write("peer.yaml", "PeeringDialer");
        let output = check(Format::Json).unwrap();
        let report: serde_json::Value = serde_json::from_slice(&output.bytes).unwrap();
        assert_eq!((output.code, report["findings"][0]["result"].as_str()), (2, Some("unsupported")));
    }
}
