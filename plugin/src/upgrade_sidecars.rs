//! `upgrade-sidecars`: changes the image of running pods' sidecars, while their applications go on.
//!
//! ```text
//! plan ─> each pod: check the image on its node ─> wait for its budget ─> announce ─> set the image ─> ready
//!                                                                            └─ not ready: set the previous image, stop
//! ```
//!
//! Invariants
//! - One pod at a time, and the next only once callers use the last one again.
//! - No sidecar stops before its node has run the new image.
//! - What undoes a change is stored in the pod with that change, so a later run completes or reverts it.

mod change;
mod image_check;
mod plan;
mod swap;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_operator::shared::INJECTED_LABEL;
use tokio::time::Instant;

use crate::cluster::{Cluster, list};
use crate::output::counted;
use crate::sidecar::{Sidecar, UNFINISHED};
use crate::{Error, Report, Result};
pub(crate) use plan::obstacle;
use plan::{Neighbours, Step, Verdict};

/// The exit code while a selected pod has another image.
const LEFT_OUT: u8 = 2;
/// The first release whose kubelet restarts a native sidecar for a new image.
const KUBERNETES_MINOR_MIN: u32 = 32;
/// Short, because a pod has no network while a failed sidecar goes unnoticed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args)]
pub(crate) struct Flags {
    /// Carry out the plan.
    #[arg(short, long)]
    yes: bool,
    /// Select the pods of all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Select only the pods with these labels.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,
    /// The new image. Defaults to the one that the injector gives new pods.
    #[arg(long, value_name = "IMAGE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    image: Option<String>,
    /// Also upgrade a workload's only ready replica, whose callers fail for some seconds.
    #[arg(long)]
    include_single: bool,
    /// Do not first run the image in a pod of its own. A bad image then interrupts the first pod until it is put back.
    #[arg(long)]
    skip_image_check: bool,
    /// How long each step may take.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = crate::connection::timeout)]
    timeout: Duration,
}

/// One run of the command.
struct Upgrade<'a> {
    cluster: &'a Cluster,
    flags: Flags,
    started: Instant,
    /// The image checks that have passed.
    checked: BTreeSet<image_check::Subject>,
}

pub(crate) async fn run(cluster: &Cluster, flags: Flags) -> Result<Report> {
    if flags.all_namespaces && cluster.chosen_namespace.is_some() {
        return Err(Error::new("-n and -A contradict each other: remove one"));
    }

    require_kubernetes(cluster).await?;

    let mut upgrade = Upgrade { cluster, flags, started: Instant::now(), checked: BTreeSet::new() };
    let mut steps = upgrade.plan().await?;
    let count = steps.iter().filter(|step| step.verdict.is_change()).count();
    if !upgrade.flags.yes || count == 0 {
        let closing = if count == 0 { "Nothing was changed." } else { "Nothing was changed. Add --yes to upgrade." };
        return Ok(report(format!("{}{closing}", plan::render(&steps)), &steps));
    }
    (cluster.note)(plan::render(&steps).trim_end());

    let mut upgraded = 0;
    for (position, step) in steps.iter_mut().filter(|step| step.verdict.is_change()).enumerate() {
        upgrade.note(&format!("{} ({} of {count})", step.sidecar, position + 1));

        step.verdict = upgrade.upgrade(&step.sidecar, &step.image).await.map_err(|error| {
            let progress = format!("Upgraded {upgraded} of {}; the others were not changed.", counted(count, "pod"));
            Error::new(format!("stopped at {}: {error}\n{progress}", step.sidecar))
        })?;
        upgraded += usize::from(step.verdict == Verdict::Current);
    }

    let summary = format!("Upgraded {}, and no application restarted.", counted(upgraded, "pod"));
    Ok(report(format!("{}{summary}", plan::render_left_out(&steps)), &steps))
}

async fn require_kubernetes(cluster: &Cluster) -> Result<()> {
    let version = cluster.client.apiserver_version().await.map_err(Error::during("call the API server"))?;
    // Some providers append a plus.
    let minor = version.minor.trim_end_matches('+').parse::<u32>();

    if version.major == "1" && minor.is_ok_and(|minor| minor < KUBERNETES_MINOR_MIN) {
        return Err(Error::new(format!(
            "Kubernetes {} does not restart a sidecar whose image changes: upgrade it to 1.{KUBERNETES_MINOR_MIN}, or \
             replace the pods with 'kubectl rollout restart'",
            version.git_version
        )));
    }
    Ok(())
}

fn report(text: String, steps: &[Step]) -> Report {
    let has_left_out = steps.iter().any(|step| matches!(step.verdict, Verdict::Skip(_) | Verdict::Replace(_)));
    Report::text(text).with_code(if has_left_out { LEFT_OUT } else { 0 })
}

impl Upgrade<'_> {
    /// What to do with each selected pod. Unfinished changes come first, because their pods may be down.
    async fn plan(&self) -> Result<Vec<Step>> {
        let namespace = (!self.flags.all_namespaces).then(|| self.cluster.namespace());
        let mut selected = sidecars(self.cluster, namespace, self.flags.selector.as_deref()).await?;
        if let Some(name) = &self.cluster.chosen_datacenter {
            selected.retain(|sidecar| sidecar.datacenter.name == *name);
        }
        selected.retain(|sidecar| !sidecar.is_terminating());
        if selected.is_empty() {
            let scope = namespace.map_or("any namespace".to_owned(), |name| format!("namespace {name}"));
            return Err(Error::new(format!("no pod with a sidecar matches in {scope}: check -n, -A, -l and -d")));
        }

        let neighbours = Neighbours::read(self.cluster, namespace).await?;
        let mut images = BTreeMap::new();
        let mut steps = Vec::new();
        for sidecar in selected {
            let datacenter = (sidecar.datacenter.namespace.clone(), sidecar.datacenter.name.clone());
            if !images.contains_key(&datacenter) {
                images.insert(datacenter.clone(), self.image_for(&sidecar).await?);
            }

            let image = images[&datacenter].clone();
            let verdict = plan::decide(&sidecar, &image, &neighbours, self.flags.include_single);
            steps.push(Step { sidecar, image, verdict });
        }

        steps.sort_by_key(|step| (step.verdict != Verdict::Continue, step.sidecar.to_string()));
        Ok(steps)
    }

    async fn image_for(&self, sidecar: &Sidecar) -> Result<String> {
        const FIX: &str = "name the image with --image";
        if let Some(image) = &self.flags.image {
            return Ok(image.clone());
        }

        let datacenter = self.cluster.datacenter_of(sidecar).await.map_err(|error| error.with_fix(FIX))?;
        let image = datacenter.image(self.cluster).await.map_err(|error| error.with_fix(FIX))?;
        image.ok_or_else(|| Error::new(format!("datacenter {datacenter} has no servers yet")).with_fix(FIX))
    }

    fn pods(&self, sidecar: &Sidecar) -> Api<Pod> {
        Api::namespaced(self.cluster.client.clone(), sidecar.namespace())
    }

    /// The current state of a pod. `None` if it is terminating or has ended, or another pod has its name.
    async fn refresh(&self, sidecar: &Sidecar) -> Result<Option<Sidecar>> {
        let read = self.pods(sidecar).get_opt(&sidecar.pod.name_any()).await;
        let current = read.map_err(Error::during(format!("read pod {sidecar}")))?.and_then(Sidecar::of);

        let has_ended = |pod: &Pod| {
            matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
        };
        let is_same = |current: &Sidecar| current.pod.uid() == sidecar.pod.uid();
        Ok(current.filter(|current| is_same(current) && !current.is_terminating() && !has_ended(&current.pod)))
    }

    fn note(&self, message: &str) {
        (self.cluster.note)(&format!("[{:5.1}s] {message}", self.started.elapsed().as_secs_f32()));
    }
}

/// The unfinished pods with a sidecar, of one namespace or of all.
async fn sidecars(cluster: &Cluster, namespace: Option<&str>, selector: Option<&str>) -> Result<Vec<Sidecar>> {
    let client = cluster.client.clone();
    let api: Api<Pod> =
        namespace.map_or_else(|| Api::all(client.clone()), |name| Api::namespaced(client.clone(), name));

    let mut labels = format!("{INJECTED_LABEL}=true");
    if let Some(selector) = selector.filter(|selector| !selector.is_empty()) {
        labels = format!("{labels},{selector}");
    }

    let pods = list(&api, ListParams::default().labels(&labels).fields(UNFINISHED), "the injected pods").await?;
    Ok(pods.into_iter().filter_map(Sidecar::of).collect())
}
