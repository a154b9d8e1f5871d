//! The work that needs no servers: reports resources without a usable datacenter, and releases deleted ones from
//! consul-k8s' finalizers.

use std::time::Duration;

use kube::api::{Patch, PatchParams};
use lictor_crds::policy::Kind;
use serde_json::json;

use super::resource::{self, Problem, Reason, Resource};
use super::snapshot::{Snapshot, full_name};
use super::status::{Outcome, Reporter};
use super::watches::Watches;
use crate::k8s::error::ApiError;
use crate::servers::is_bootstrapped;
use crate::supervisor::Reconciles;

/// Every finalizer of consul-k8s ends with this.
const THEIR_FINALIZERS: &str = ".consul.hashicorp.com";
/// The time between passes, which notice changes of datacenters.
const INTERVAL: Duration = Duration::from_secs(3);

/// Runs a pass at every change. Never returns.
pub(super) async fn run(watches: &Watches, reporter: &Reporter) {
    let mut changes = watches.changes(Kind::ALL);
    let reconciles = Reconciles::of_cluster("unassigned resources", super::BACKOFF);
    loop {
        let is_success = reconciles.run(reconcile(&watches.snapshot(), reporter)).await.is_ok();
        tokio::select! {
            () = changes.next() => tokio::time::sleep(super::DEBOUNCE).await,
            () = tokio::time::sleep(if is_success { INTERVAL } else { reconciles.backoff() }) => {}
        }
    }
}

pub(super) async fn reconcile(snapshot: &Snapshot, reporter: &Reporter) -> Result<(), ApiError> {
    let (mut outcomes, mut result) = (Vec::new(), Ok(()));
    for (kind, listed) in &snapshot.kinds {
        let is_managed = snapshot.datacenters.iter().any(|datacenter| snapshot.manages(datacenter, *kind))
            || listed.is_ours && snapshot.datacenters.is_empty();
        for resource in &listed.resources {
            let datacenter = match snapshot.datacenter_for(resource) {
                Ok(datacenter) if snapshot.manages(datacenter, *kind) => datacenter,
                Err(problem) if is_managed && !resource.is_deleting => {
                    let problem = resource.invalid_everywhere().unwrap_or(problem);
                    outcomes.push(Outcome::new(resource, Err(problem)));
                    continue;
                }
                _ => continue,
            };
            // consul-k8s may still run, and would add its finalizer to a live resource again.
            if resource.is_deleting {
                result = result.and(remove_finalizers(reporter, resource).await);
            }
            let state = match (datacenter.spec.paused, is_bootstrapped(datacenter)) {
                (true, _) => "is paused",
                _ if !datacenter.has_its_state() => "waits for a restore",
                (false, false) => "has no leader yet",
                (false, true) => continue,
            };
            let problem =
                Problem::new(Reason::NoDatacenter, format!("ConsulDatacenter {} {state}", full_name(datacenter)));
            outcomes.extend(Outcome::postponed(resource.in_datacenter(datacenter), &problem));
        }
    }
    // Each update is a change that starts the next pass, so a backlog drains by itself.
    reporter.report(outcomes).await;
    result
}

async fn remove_finalizers(reporter: &Reporter, resource: &Resource) -> Result<(), ApiError> {
    let others: Vec<_> = resource.finalizers.iter().filter(|name| !name.ends_with(THEIR_FINALIZERS)).collect();
    if others.len() == resource.finalizers.len() {
        return Ok(());
    }
    let patch = json!({ "metadata": { "resourceVersion": resource.resource_version, "finalizers": others } });
    let api = resource::api(&reporter.client, resource.kind, &resource.namespace);
    match api.patch(&resource.name, &PatchParams::default(), &Patch::Merge(&patch)).await {
        Err(kube::Error::Api(status)) if status.is_conflict() || status.is_not_found() => Ok(()),
        patched => patched.map(drop).map_err(ApiError::of("remove the finalizers of", &resource.id())),
    }
}
