//! The work that needs no servers: reports resources without a usable datacenter, and removes consul-k8s' finalizers.

use std::time::Duration;

use kube::api::{Patch, PatchParams};
use lictor_crds::datacenter::Mode;
use lictor_crds::policy::Kind;
use serde_json::json;

use super::resource::{self, Problem, Reason, Resource};
use super::servers::is_bootstrapped;
use super::snapshot::{World, full_name};
use super::status::{Outcome, Reporter};
use super::watches::Watches;

/// Every finalizer of consul-k8s ends with this.
const THEIR_FINALIZERS: &str = ".consul.hashicorp.com";
/// The time between passes, which notice changes of datacenters.
const INTERVAL: Duration = Duration::from_secs(3);

/// Runs a pass at every change. Never returns.
pub(super) async fn keep(watches: &Watches, reporter: &Reporter) {
    let mut changes = watches.changes(Kind::ALL);
    loop {
        run(&watches.world(), reporter).await;
        tokio::select! {
            () = changes.next() => tokio::time::sleep(super::DEBOUNCE).await,
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

pub(super) async fn run(world: &World, reporter: &Reporter) {
    let mut outcomes = Vec::new();
    for (kind, listed) in &world.kinds {
        let is_managed = world.datacenters.iter().any(|datacenter| world.manages(datacenter, *kind))
            || listed.is_ours && world.datacenters.is_empty();
        for resource in &listed.resources {
            let datacenter = match world.place(resource) {
                Ok(datacenter) if world.manages(datacenter, *kind) => datacenter,
                Err(problem) if is_managed && !resource.is_deleting => {
                    let problem = resource.desired.as_ref().err().cloned().unwrap_or(problem);
                    outcomes.push(Outcome::new(resource, Err(problem)));
                    continue;
                }
                _ => continue,
            };
            // Without an explicit mode consul-k8s may still run, and would add its finalizer again.
            if resource.is_deleting || datacenter.spec.config.mode == Some(Mode::Manage) {
                remove_finalizers(reporter, resource).await;
            }
            let state = match (datacenter.spec.paused, is_bootstrapped(datacenter)) {
                (true, _) => "is paused",
                (false, false) => "has no leader yet",
                (false, true) => continue,
            };
            let problem =
                Problem::new(Reason::NoDatacenter, format!("ConsulDatacenter {} {state}", full_name(datacenter)));
            outcomes.extend(Outcome::postponed(resource, &problem));
        }
    }
    // Each update is a change that starts the next pass, so a backlog drains by itself.
    reporter.report(outcomes).await;
}

async fn remove_finalizers(reporter: &Reporter, resource: &Resource) {
    let others: Vec<_> = resource.finalizers.iter().filter(|name| !name.ends_with(THEIR_FINALIZERS)).collect();
    if others.len() == resource.finalizers.len() {
        return;
    }
    let patch = json!({ "metadata": { "resourceVersion": resource.resource_version, "finalizers": others } });
    let api = resource::api(&reporter.client, resource.kind, &resource.namespace);
    match api.patch(&resource.name, &PatchParams::default(), &Patch::Merge(&patch)).await {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if status.is_conflict() || status.is_not_found() => {}
        Err(error) => tracing::warn!(%error, resource = resource.id(), "failed to remove finalizers; retrying"),
    }
}
