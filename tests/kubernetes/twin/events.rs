//! What happens to a workload. For Flagger, Argo Rollouts and Velero, these are their writes to the API server.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    DATACENTERS, DENIED_CALLER, INSIDE,
    scenario::{HANDOVER_SECONDS, Handler, NAME},
    side::{SETTLE_LIMIT, Side, is_ready, ready_since},
    sidecar::{Circumstance, Mishap},
};
use crate::{
    harness::{Outcome, Pod, parse},
    manifests::SAMPLE_IMAGE,
    seconds,
};

/// The label by which Argo Rollouts points a Service at one revision.
pub(super) const REVISION_LABEL: &str = "rollouts-pod-template-hash";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Event {
    Rollout,
    Canary,
    BlueGreen,
    Eviction,
    Resize,
    DebugCopy,
    /// Into another namespace, which belongs to this one of the datacenters.
    Restore {
        datacenter: usize,
    },
    Sidecar(Mishap, Circumstance),
}

/// The course of an event in one twin.
#[derive(Clone, Copy)]
pub(super) struct Timing {
    /// From the event's start until the last pod became ready. Zero if all stayed ready.
    pub(super) until_ready: Duration,
    /// How long the event itself denied the allowed caller.
    pub(super) denied: Duration,
}

impl Event {
    /// Returns once the workload has settled again.
    pub(super) fn apply(self, side: &Side<'_>) -> Outcome<Timing> {
        let pods = side.wait_for_pods(side.scenario.replicas())?;
        let first = Pod::read(&pods[0])?;

        let began = Timestamp::now();
        let mut denied = Duration::ZERO;
        match self {
            Self::Rollout => roll_out(side)?,
            Self::Canary => promote(side, "primary", &json!({"app": format!("{NAME}-primary")}), Some("canary"))?,
            Self::BlueGreen => promote(side, "preview", &json!({"app": NAME, REVISION_LABEL: "green"}), None)?,
            Self::Eviction => evict(side, &first)?,
            Self::Resize => resize(side, &first)?,
            Self::DebugCopy => copy(side, &first)?,
            Self::Restore { datacenter } => restore(side, pods, DATACENTERS[datacenter])?,
            Self::Sidecar(mishap, circumstance) => denied = mishap.apply(side, &pods, circumstance)?,
        }

        let mut last_ready = began;
        for pod in side.wait_for_pods(side.scenario.replicas())? {
            last_ready = last_ready.max(ready_since(&pod)?);
        }
        Ok(Timing { until_ready: last_ready.duration_since(began).unsigned_abs(), denied })
    }
}

fn roll_out(side: &Side<'_>) -> Outcome {
    let workload = format!("{}/{NAME}", side.scenario.kind);
    side.kubectl(&["rollout", "restart", &workload])?;
    side.harness.wait_for_rollouts(&side.namespace, &[&workload])
}

/// Starts pods with new `labels` behind the Service of a `stage`, moves the main Service to them, and removes the old
/// pods. Those may get the Service of an `old_stage` first.
fn promote(side: &Side<'_>, stage: &str, labels: &Value, old_stage: Option<&str>) -> Outcome {
    let Side { scenario, namespace, .. } = side;
    let name = format!("{NAME}-{stage}");

    let old = old_stage.map(|stage| scenario.service(namespace, &format!("{NAME}-{stage}"), &scenario.labels()));
    side.apply(old.into_iter().chain([scenario.service(namespace, &name, labels)]))?;
    side.apply([scenario.controller(namespace, &name, labels)])?;
    side.wait_for_pods(2 * scenario.replicas())?;

    side.apply([scenario.service(namespace, NAME, labels)])?;
    side.harness.eventually("the new pods to serve", seconds(40), || {
        let tally = side.harness.burst(&side.caller, &side.url(), 10)?;
        if tally.count(&name) == 10 { Ok(()) } else { Err(tally.to_string()) }
    })?;
    side.kubectl(&["delete", scenario.kind, NAME]).map(drop)
}

fn evict(side: &Side<'_>, pod: &Pod) -> Outcome {
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}});
    let path = format!("/api/v1/namespaces/{}/pods/{}/eviction", side.namespace, pod.name);
    let began = Instant::now();
    side.kubectl(&["create", "--raw", &path, "-f", &side.write(&eviction)?])?;

    // A peer dials the pod's address for as long as its hook surely runs.
    let hands_over = side.scenario.pre_stop == Some(Handler::Sleep(HANDOVER_SECONDS));
    while hands_over && began.elapsed() < seconds(HANDOVER_SECONDS - 5) {
        let tally = side.harness.burst(&side.caller, &format!("http://{}:8080/healthz", pod.host()), 2)?;
        tally
            .require_no_failure()
            .map_err(|error| format!("after {:?} of its hook, calls of the pod: {error}", began.elapsed()))?;
    }
    Ok(())
}

fn resize(side: &Side<'_>, pod: &Pod) -> Outcome {
    let patch = json!({"spec": {"containers": [{"name": "app", "resources": {"limits": {"memory": "100Mi"}}}]}});
    side.kubectl(&["patch", "pod", &pod.name, "--subresource=resize", "-p", &patch.to_string()])?;

    side.harness.eventually("the container's restart", SETTLE_LIMIT, || {
        let resized = parse(&side.kubectl(&["get", "pod", &pod.name, "-o=json"])?)?;
        if Pod::read(&resized)?.container != pod.container && is_ready(&resized) {
            Ok(())
        } else {
            Err(resized["status"].to_string())
        }
    })
}

fn copy(side: &Side<'_>, pod: &Pod) -> Outcome {
    side.kubectl(&[
        "debug",
        &pod.name,
        "--copy-to=copy",
        "--profile=general",
        // Without a container, kubectl skips the profile, and the copy keeps its labels.
        "--container=app",
        &format!("--set-image=app={SAMPLE_IMAGE}"),
    ])?;
    side.wait_for_pods(side.scenario.replicas() + 1)?;

    // Long enough for the copy to become healthy in the catalog.
    let load = side.harness.start_load(&format!("{}-copy", side.namespace), &side.caller, &side.url(), 10, 1)?;
    load.wait_for(side.harness, 50)?;
    match load.stop_without_loss(side.harness)?.count("on copy") {
        0 => side.kubectl(&["delete", "pod", "copy", "--grace-period=1", "--wait=false"]).map(drop),
        count => Err(format!("the copy got {count} calls of the Service")),
    }
}

/// Creates the pods without their UIDs, owners and statuses, and then their Service.
fn restore(side: &Side<'_>, mut pods: Vec<Value>, datacenter: &'static str) -> Outcome {
    let Side { harness, scenario, .. } = *side;
    let target =
        Side::new(harness, scenario, format!("{}-restored", side.namespace), side.datacenter.and(Some(datacenter)))?;
    target.create_namespace()?;

    for pod in &mut pods {
        let saved = pod["metadata"].take();
        pod["metadata"] = json!({
            "namespace": target.namespace, "name": saved["name"], "labels": saved["labels"], "annotations": saved["annotations"],
        });
        pod["spec"]["nodeName"].take();
        pod["status"].take();
    }

    let check = || {
        // A new quota admits no pod until it has a status.
        harness.eventually("the pods' admission", seconds(20), || target.apply(pods.clone()))?;
        target.apply([scenario.service(&target.namespace, NAME, &scenario.labels())])?;
        target.wait_for_pods(pods.len())?;

        // The callers are not in the second datacenter's mesh.
        if target.datacenter == side.datacenter {
            target.wait_until_it_serves()?;
        }
        if target.datacenter.is_some()
            && harness.get(&harness.process_of(INSIDE, DENIED_CALLER)?, &target.url(), &[]).is_ok()
        {
            return Err("the restored pods serve the denied caller".to_owned());
        }
        Ok(())
    };
    check().and(target.delete())
}
