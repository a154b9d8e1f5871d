//! `doctor`: checks the installation, each datacenter, its pods, the policy resources and the gateways; or one
//! namespace of applications.

mod adoption;
mod audit;
mod auth_methods;
mod chart;
mod cilium;
mod conditions;
mod cpu;
mod downgrade;
mod exposure;
mod gateways;
mod installation;
mod members;
mod membership;
mod namespace;
mod network_policies;
mod permissive;
mod pods;
mod policies;
mod policy_hold;
mod preflight;
mod settings;

use clap::Args;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::Api;
use kube::api::ListParams;

use crate::checks::{self, Check, Outcome};
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;
use crate::dns::{COREDNS, CoreDns};
use crate::output::OutputFlags;
use crate::sidecar::Sidecar;
use crate::{Error, Report, Result, status};

#[derive(Args)]
pub(crate) struct DoctorFlags {
    /// Check a cluster before the install, and print the chart values that it needs.
    #[arg(long)]
    pre: bool,
    /// Name the features in use that the previous release would ignore. Run it before a rollback.
    #[arg(long, conflicts_with = "pre")]
    downgrade: bool,
    #[command(flatten)]
    output: OutputFlags,
}

pub(crate) async fn run(cluster: &Cluster, DoctorFlags { pre, downgrade, output }: DoctorFlags) -> Result<Report> {
    // Without an API server, every check would fail for the same reason.
    let server = cluster.client.apiserver_version().await.map_err(Error::during("call the API server"))?;
    let checks = if pre {
        preflight::check(cluster, &server).await
    } else if downgrade {
        // A feature that could not be read may be in use, so no error counts as skipped.
        downgrade::check(cluster).await?
    } else if let Some(name) = namespace_of_applications(cluster).await {
        Box::pin(namespace::check(cluster, name)).await
    } else {
        check_installation(cluster).await
    };

    let count = |result| checks.iter().filter(|check| check.result == result).count();
    let [ok, warnings, failed, skipped] = [Outcome::Ok, Outcome::Warning, Outcome::Failed, Outcome::Skipped].map(count);
    checks::report(output, &checks, &format!("ok: {ok}, warnings: {warnings}, failed: {failed}, skipped: {skipped}"))
}

/// The namespace of `-n`, unless the flags select a datacenter.
async fn namespace_of_applications(cluster: &Cluster) -> Option<&str> {
    let name = cluster.chosen_namespace.as_deref().filter(|_| cluster.chosen_datacenter.is_none())?;
    cluster.find_datacenters().await.ok()?.is_empty().then_some(name)
}

/// Turns the error of a check into its result.
fn outcome(name: &'static str, results: Result<Vec<Check>>) -> Vec<Check> {
    results.unwrap_or_else(|error| {
        let result = if error.is_forbidden() { Outcome::Skipped } else { Outcome::Failed };
        vec![Check::new(name, result, error.to_string())]
    })
}

async fn check_installation(cluster: &Cluster) -> Vec<Check> {
    let mut checks = Vec::new();
    let mut add = |name, results| checks.extend(outcome(name, results));
    add("crds", installation::definitions(cluster).await);
    add("operator", installation::operator(cluster).await);
    add("webhook", installation::webhook(cluster).await);
    let datacenters = cluster.datacenters().await;
    for datacenter in datacenters.iter().flatten() {
        add("datacenter", Ok(conditions::check(datacenter)));
        add("membership", membership::check(cluster, datacenter).await);
        add("seal-key", seal_key(cluster, datacenter).await);
        add("backups", backups(cluster, datacenter).await);
        add("dns", dns(cluster, datacenter).await);
        add("adoption", adoption::check(cluster, datacenter).await);
        add(chart::NAME, chart::check(cluster, datacenter).await);

        // One list serves all checks, because 5,000 pods are 100 MB to transfer.
        let listed = Sidecar::all(cluster, datacenter).await;
        let sidecars = || listed.as_deref().map_err(Error::clone);
        add("sidecars", async { pods::sidecars(cluster, datacenter, sidecars()?).await }.await);
        add("cpu", async { Ok(cpu::check(cluster, sidecars()?).await) }.await);
        add("settings", async { settings::check(cluster, datacenter, sidecars()?).await }.await);
        add("catalog", async { pods::catalog(cluster, datacenter, sidecars()?).await }.await);
        add("exposure", async { exposure::check(cluster, datacenter, sidecars()?).await }.await);
        add("network", async { network_policies::check(cluster, datacenter, sidecars()?).await }.await);
        add(members::NAME, async { members::check(cluster, datacenter, sidecars()?).await }.await);

        add("auth-methods", auth_methods::check(cluster, datacenter).await);
        add(policy_hold::NAME, policy_hold::check(cluster, datacenter).await);
        add("policies", Ok(policies::of_peers(datacenter)));
        add("cilium", cilium::check(cluster, datacenter, sidecars()).await);
    }
    add("datacenter", datacenters.map(|_| Vec::new()));
    add("injection", pods::uninjected(cluster).await);
    add("audit", relaxed_namespaces(cluster).await);
    add("policies", policies::check(cluster).await);
    add("gateways", gateways::check(cluster).await);
    checks
}

/// A ServiceIntentions reports both modes in its `Enforced` condition, but a namespace may have none.
async fn relaxed_namespaces(cluster: &Cluster) -> Result<Vec<Check>> {
    let namespaces = list(&Api::<Namespace>::all(cluster.client.clone()), ListParams::default(), "namespaces").await?;
    let findings = namespaces.iter().flat_map(|namespace| [audit::finding(namespace), permissive::finding(namespace)]);
    Ok(findings.flatten().collect())
}

async fn seal_key(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Check>> {
    let (namespace, name) = (&datacenter.names.namespace, datacenter.names.seal_key());
    let secret = Api::<Secret>::namespaced(cluster.client.clone(), namespace).get_metadata_opt(&name).await;
    Ok(vec![match secret.map_err(Error::during(format!("read Secret {name}")))? {
        Some(_) => {
            let reminder = "no backup holds it and none works without it, so keep a copy outside the cluster";
            Check::ok("seal-key", format!("Secret {namespace}/{name} exists; {reminder}"))
        }
        None if datacenter.status.bootstrapped => Check::failed(
            "seal-key",
            format!("Secret {namespace}/{name} is missing, so no server can restart"),
            "apply only this Secret from your copy; the operator never regenerates it",
        ),
        None => Check::new("seal-key", Outcome::Skipped, format!("{datacenter} has not started yet")),
    }])
}

async fn backups(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Check>> {
    if datacenter.condition("BackupHealthy").is_some_and(|condition| condition.status == "False") {
        let command = format!("kubectl -n {} get consulbackups,consulbackupschedules", datacenter.names.namespace);
        let fix = "read the reason of the failed backup or schedule";
        return Ok(vec![Check::failed("backups", datacenter.message("BackupHealthy"), fix).with_command(command)]);
    }
    let is_scheduled = status::schedules(cluster, datacenter).await?.iter().any(|schedule| !schedule.spec.suspend);
    let last =
        datacenter.status.last_backup.as_ref().map(|last| format!("the last completed at {}", last.completed_at.0));
    let last = last.unwrap_or_else(|| "none has completed".to_owned());
    Ok(vec![match is_scheduled {
        true => Check::ok("backups", format!("backups are scheduled; {last}")),
        false => Check::warning("backups", format!("no backup is scheduled; {last}"), "create a ConsulBackupSchedule"),
    }])
}

async fn dns(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Check>> {
    let Some(address) = &datacenter.status.dns_address else { return Ok(Vec::new()) };
    Ok(vec![match CoreDns::read(cluster, COREDNS).await? {
        None => Check::new("dns", Outcome::Skipped, format!("there is no Corefile in the ConfigMap {COREDNS}")),
        Some(coredns) if coredns.forwards_to(address) => {
            Check::ok("dns", format!("CoreDNS forwards consul to {address}"))
        }
        Some(_) => {
            let message = format!("CoreDNS does not forward consul to {address}");
            let fix = "if pods without a transparent sidecar look up .consul names, add the stub domain";
            Check::warning("dns", message, fix).with_command(datacenter.command("dns install"))
        }
    }])
}
