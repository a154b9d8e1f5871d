//! Which pods can get a new sidecar in place, and why the others cannot.

use std::collections::BTreeSet;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::ListParams;
use kube::core::{Selector, SelectorExt};
use kube::{Api, ResourceExt};

use super::change::Change;
use crate::Result;
use crate::cluster::{Cluster, list};
use crate::output::counted;
use crate::pods;
use crate::sidecar::{Sidecar, restart_commands, workload};

/// How long a liveness probe must tolerate refused connections, unless it waits for the sidecar.
const LIVENESS_SECONDS_MIN: u32 = 10;

/// A selected pod.
pub(super) struct Step {
    pub(super) sidecar: Sidecar,
    /// The image that it is to have.
    pub(super) image: String,
    pub(super) verdict: Verdict,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It has the image.
    Current,
    Upgrade,
    /// An earlier run has begun its change.
    Continue,
    /// Not now, for this reason.
    Skip(String),
    /// Only a new pod gets the image, for this reason.
    Replace(String),
    /// It has been deleted since the plan.
    Gone,
}

/// What decides whether a pod may be unavailable.
#[derive(Default)]
pub(super) struct Neighbours {
    pub(super) sidecars: Vec<Sidecar>,
    pub(super) budgets: Vec<PodDisruptionBudget>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    Now,
    /// A run completes those first.
    AfterUnfinishedChanges,
}

impl Verdict {
    pub(super) fn is_change(&self) -> bool {
        matches!(self, Self::Upgrade | Self::Continue)
    }
}

impl Neighbours {
    /// Those of one namespace, or of all.
    pub(super) async fn read(cluster: &Cluster, namespace: Option<&str>) -> Result<Self> {
        let client = cluster.client.clone();
        let api = namespace.map_or_else(|| Api::all(client.clone()), |name| Api::namespaced(client.clone(), name));

        Ok(Self {
            sidecars: super::sidecars(cluster, namespace, None).await?,
            budgets: list(&api, ListParams::default(), "PodDisruptionBudgets").await?,
        })
    }

    /// Why the pod must not be unavailable at that `moment`.
    pub(super) fn objection(&self, sidecar: &Sidecar, includes_single: bool, moment: Moment) -> Option<String> {
        if !pods::is_ready(&sidecar.pod) {
            return Some("it is not ready".to_owned());
        }

        let returns_first = |other: &Sidecar| moment == Moment::AfterUnfinishedChanges && Change::of(other).is_some();
        // Another run may be about to stop the sidecar of a pod with a change.
        let is_available = |other: &Sidecar| pods::is_ready(&other.pod) && Change::of(other).is_none();
        let mut replicas = self.sidecars.iter().filter(|other| is_replica_of(other, sidecar));
        if !includes_single && !replicas.any(|other| is_available(other) || returns_first(other)) {
            return Some("it is its workload's only ready replica; allow that with --include-single".to_owned());
        }

        let recovers = |budget| self.sidecars.iter().any(|other| returns_first(other) && covers(budget, other));
        let mut budgets = self.budgets.iter().filter(|budget| covers(budget, sidecar));
        let exhausted = budgets.find(|budget| !allows_disruption(budget) && !recovers(budget))?;
        Some(format!("PodDisruptionBudget {} allows no disruption", exhausted.name_any()))
    }
}

pub(super) fn decide(sidecar: &Sidecar, image: &str, neighbours: &Neighbours, includes_single: bool) -> Verdict {
    if Change::of(sidecar).is_some() {
        return Verdict::Continue;
    }
    if sidecar.image() == image {
        return Verdict::Current;
    }
    if let Some(obstacle) = obstacle(sidecar) {
        return Verdict::Replace(obstacle);
    }

    neighbours
        .objection(sidecar, includes_single, Moment::AfterUnfinishedChanges)
        .map_or(Verdict::Upgrade, Verdict::Skip)
}

/// Why the pod's manifest rules out a restart of its sidecar alone.
pub(crate) fn obstacle(sidecar: &Sidecar) -> Option<String> {
    let config = sidecar.config();
    if config.state.is_none() {
        let has_host_ipc = sidecar.pod.spec.as_ref().is_some_and(|spec| spec.host_ipc == Some(true));
        let cause = if has_host_ipc { "it has hostIPC" } else { "it was injected before release 0.6.0" };
        return Some(format!("{cause}, so its sidecar saves no state"));
    }

    // Kubernetes issue 132826.
    if sidecar.pod.spec.as_ref().is_some_and(|spec| spec.restart_policy.as_deref() == Some("Never")) {
        return Some("it has restartPolicy: Never, with which some kubelets never probe the next sidecar".to_owned());
    }

    let liveness_probes = config.app_health.iter().filter(|(path, _)| path.ends_with("/livez"));
    let tolerances = liveness_probes
        .map(|(_, probe)| probe.period_seconds.saturating_mul(probe.failure_threshold.saturating_sub(1)));
    let tolerance =
        tolerances.min().filter(|seconds| config.liveness_port.is_none() && *seconds < LIVENESS_SECONDS_MIN)?;
    Some(format!("its liveness probe would restart the application after {tolerance} s without the sidecar"))
}

/// Whether `other` can take the calls of `sidecar`.
fn is_replica_of(other: &Sidecar, sidecar: &Sidecar) -> bool {
    let owner = |of: &Sidecar| {
        let controller = of.pod.owner_references().iter().find(|owner| owner.controller == Some(true))?;
        // A DaemonSet's callers often use only the pod of their node. The ReplicaSets of one Deployment count together.
        (controller.kind != "DaemonSet").then(|| workload(&of.pod).unwrap_or_else(|| controller.uid.clone()))
    };

    other.namespace() == sidecar.namespace()
        && other.pod.metadata.uid != sidecar.pod.metadata.uid
        && !other.is_terminating()
        && owner(sidecar).is_some_and(|own| owner(other) == Some(own))
}

fn covers(budget: &PodDisruptionBudget, sidecar: &Sidecar) -> bool {
    let Some(selector) = budget.spec.as_ref().and_then(|spec| spec.selector.clone()) else { return false };

    // A selector that this version cannot read counts as matching.
    budget.metadata.namespace.as_deref() == Some(sidecar.namespace())
        && Selector::try_from(selector).ok().is_none_or(|selector| selector.matches(sidecar.pod.labels()))
}

fn allows_disruption(budget: &PodDisruptionBudget) -> bool {
    budget.status.as_ref().is_some_and(|status| {
        status.observed_generation >= budget.metadata.generation && Option::from(status.disruptions_allowed) > Some(0)
    })
}

/// The plan. Each line ends with a newline.
pub(super) fn render(steps: &[Step]) -> String {
    let changes = Vec::from_iter(steps.iter().filter(|step| step.verdict.is_change()));
    let mut text = String::new();

    for image in BTreeSet::from_iter(changes.iter().map(|step| &step.image)) {
        text += &format!("Upgrade to {image}, one pod at a time:\n");
        for Step { sidecar, verdict, .. } in changes.iter().filter(|step| step.image == *image) {
            let detail = match verdict {
                Verdict::Continue => ": an earlier run has begun",
                _ if sidecar.redirect().is_none() => {
                    ": not transparent, so its own calls and lock monitors fail for a moment"
                }
                _ => "",
            };
            text += &format!("  {sidecar}{detail}\n");
        }
    }
    if !changes.is_empty() {
        text += "Each pod is not Ready for some seconds. Its TCP connections and open streams end.\n";
    }

    let current = steps.iter().filter(|step| step.verdict == Verdict::Current).count();
    if current > 0 {
        text += &format!("Up to date: {}\n", counted(current, "pod"));
    }
    text + &render_left_out(steps)
}

/// The pods that retain another image, with the reasons. Each line ends with a newline.
pub(super) fn render_left_out(steps: &[Step]) -> String {
    let mut skipped = String::new();
    let mut replaced = String::new();
    let mut pods_to_replace = Vec::new();
    for Step { sidecar, verdict, .. } in steps {
        match verdict {
            Verdict::Skip(reason) => skipped += &format!("  {sidecar}: {reason}\n"),
            Verdict::Replace(reason) => {
                replaced += &format!("  {sidecar}: {reason}\n");
                pods_to_replace.push(&sidecar.pod);
            }
            Verdict::Current | Verdict::Upgrade | Verdict::Continue | Verdict::Gone => {}
        }
    }

    let mut text = String::new();
    if !skipped.is_empty() {
        text += &format!("Skipped:\n{skipped}");
    }
    if !replaced.is_empty() {
        let commands = restart_commands(pods_to_replace).replace('\n', "\n  ");
        text += &format!("These need a new pod:\n{replaced}To replace them:\n  {commands}\n");
    }
    text
}
