//! Runs the injector's decision on the workloads of a namespace, and finds those that a restart interrupts or misses.

use lictor_operator::admission::Verdict;
use lictor_operator::migrate;
use lictor_operator::shared::INJECTED_LABEL;
use lictor_pod::gateway::OWNER_LABEL;
use serde_json::Value;

use super::Subject;
use crate::checks::Check;
use crate::cluster::Cluster;
use crate::inject::{self, Decision};
use crate::output::{counted, some_of};
use crate::{Error, Result};

const NAME: &str = "workloads";

pub(super) async fn check(cluster: &Cluster, subject: &Subject) -> Result<Vec<Check>> {
    let manifests = migrate::read_workloads_of(cluster.client.clone(), subject.name().to_owned()).await;
    let manifests = manifests.map_err(Error::of)?;
    let objects = manifests.iter().filter_map(|manifest| manifest.object().ok());
    let workloads: Vec<Value> = objects.filter(|object| is_relevant(object)).cloned().collect();

    let decisions = inject::decide_in(cluster, subject.labelled.clone(), &workloads).await?;
    let mut checks = evaluate(&decisions);

    // With the label, the restart has begun.
    if !subject.has_label {
        checks.extend(workloads.iter().filter_map(restart_problem));
    }
    Ok(checks)
}

/// Leaves out what has finished, pods that have their sidecar, and gateways, which need none.
fn is_relevant(workload: &Value) -> bool {
    let (labels, status) = (&workload["metadata"]["labels"], &workload["status"]);
    let has_finished =
        status["phase"] == "Succeeded" || status["phase"] == "Failed" || status["completionTime"].is_string();
    let is_gateway = !workload["spec"]["template"]["metadata"]["labels"][OWNER_LABEL].is_null();

    !has_finished && !is_gateway && labels[INJECTED_LABEL].is_null()
}

fn evaluate(decisions: &[Decision]) -> Vec<Check> {
    let mut checks = Vec::new();
    let mut protected = Vec::new();

    for Decision { kind, name, verdict, warnings, .. } in decisions {
        let workload = format!("{}/{name}", kind.to_lowercase());
        match verdict {
            Verdict::Refuse(cause) => {
                let message = format!("the new pods of {workload} are rejected: {cause}");
                checks.push(Check::failed(
                    NAME,
                    message,
                    "correct that, or annotate them with lictor.dev/inject: \"false\"",
                ));
            }
            Verdict::Leave => {
                let message =
                    format!("{workload} gets no sidecar: its calls are plain text, which strict services reset");
                let fix = "if it calls a service of the mesh, let it have a sidecar, or exclude the called port there";
                checks.push(Check::warning(NAME, message, fix));
            }
            Verdict::Inject { is_transparent: false, .. } => {
                let message = format!(
                    "{workload} is not transparent: calls by Service name are plain text and bypass intentions"
                );
                let fix = "set profile: Kubernetes in a new datacenter, or remove what turns transparent mode off";
                checks.push(Check::warning(NAME, message, fix));
            }
            Verdict::Inject { .. } => protected.push(workload.clone()),
        }

        for warning in warnings {
            checks.push(Check::warning(NAME, format!("{workload}: {warning}"), "change its pod template"));
        }
    }

    if !protected.is_empty() {
        let count = counted(protected.len(), "workload");
        checks.insert(0, Check::ok(NAME, format!("the new pods of {count} get a sidecar: {}", some_of(protected))));
    }
    checks
}

/// Why `kubectl rollout restart deployment,statefulset` fails calls of this workload, or does not replace its pods.
fn restart_problem(workload: &Value) -> Option<Check> {
    const MISSED: &str = "is not replaced by 'rollout restart deployment,statefulset'";
    const PLAN: &str = "restart it when its callers can wait";
    let (kind, spec) = (workload["kind"].as_str()?, &workload["spec"]);

    let (problem, fix) = match kind {
        "Deployment" if spec["strategy"]["type"] == "Recreate" => {
            ("has the strategy Recreate, so any restart interrupts it", PLAN)
        }
        "StatefulSet" if spec["updateStrategy"]["type"] == "OnDelete" => (MISSED, "delete its pods one at a time"),
        "StatefulSet" if spec["replicas"] == 1 => ("has one replica, so any restart interrupts it", PLAN),
        "DaemonSet" => (MISSED, "add daemonset to that command"),
        "Pod" => (MISSED, "recreate it, or let its controller do so"),
        _ => return None,
    };

    let name = workload["metadata"]["name"].as_str()?;
    Some(Check::warning("restart", format!("{}/{name} {problem}", kind.to_lowercase()), fix))
}
