//! Helm and Argo CD show the state that a datacenter's conditions report.

use std::{fs, process::Command};

use lictor_tests::tools;
use serde_json::{Value, json};

use crate::{
    Fixture,
    harness::{Harness, Outcome},
    manifests::{self, API, Workload},
    plugin,
    pruning::argo::ARGO_CD,
    seconds,
    tutorial::read,
    twin::neighbours::Rule,
};

/// The conditions that need a user. Argo CD must show every other one as healthy or progressing.
const DEGRADED: [&str; 9] = [
    "Stalled True",
    "QuorumHealthy False",
    "ServiceCallsEncrypted False",
    "NamespacesAssigned False",
    "Ready False VolumeFull",
    "Ready False ServersTooOld",
    "RolloutComplete False Halted",
    "StorageReady False VolumeFull",
    "StorageReady False GrowthRefused",
];

/// An admission policy rejects the servers' pods, until they have memory limits.
pub(crate) fn helm_waits_for_a_datacenter_that_says_why_it_cannot_start(Fixture { harness, .. }: &Fixture) -> Outcome {
    const NAME: &str = "guarded";
    const REJECTION: &str = "every container needs a memory limit";
    harness.apply(&manifests::list([manifests::namespace(NAME), Rule::MemoryLimits.object(NAME)]))?;
    let pod = Workload { namespace: NAME, service_account: "default", ..Workload::transparent("probe", API) }.pod();
    let pod = harness.write("probe.json", &pod.to_string())?;
    harness.eventually("the policy to apply", seconds(30), || {
        match harness.kubectl(&["create", "--dry-run=server", "-f", &pod]) {
            Err(error) if error.contains(REJECTION) => Ok(()),
            Ok(output) | Err(output) => Err(output),
        }
    })?;

    fs::create_dir_all(harness.scratch("chart/templates")?).map_err(|error| error.to_string())?;
    harness.write("chart/Chart.yaml", "{apiVersion: v2, name: mesh, version: 1.0.0}")?;
    let chart = harness.scratch("chart")?.display().to_string();
    let install = |resources: Value, timeout: &str| {
        let spec = json!({"servers": {"replicas": 1, "allowSingle": true, "storage": {"size": "1Gi"}, "resources": resources}});
        let datacenter = manifests::object("lictor.dev/v1alpha1", "ConsulDatacenter", NAME, NAME, spec);
        harness.write("chart/templates/datacenter.yaml", &datacenter.to_string())?;
        harness.run(seconds(130), &["helm", "upgrade", "--install", NAME, &chart, "-n", NAME, "--wait", timeout])
    };

    if install(json!({}), "--timeout=10s").is_ok() {
        return Err("helm reports a datacenter without servers as ready".to_owned());
    }
    harness.eventually("the rejection in Ready", seconds(30), || {
        let message = harness.kubectl(&[
            "get",
            "-n",
            NAME,
            "cdc",
            NAME,
            r#"-o=jsonpath={.status.conditions[?(@.type=="Ready")]}"#,
        ])?;
        if message.contains(REJECTION) { Ok(()) } else { Err(message) }
    })?;
    plugin::check(harness, &format!("doctor -n {NAME}"), 1, REJECTION)?;

    install(json!({"limits": {"memory": "512Mi"}}), "--timeout=120s")?;
    harness.kubectl(&["wait", "-n", NAME, "--for=condition=Ready", "--timeout=0s", "cdc", NAME])?;
    harness.kubectl(&["delete", "namespace", NAME, "--wait=false"]).map(drop)
}

/// Runs the guide's health check on each condition of the reference.
pub(crate) fn argo_shows_every_condition(Fixture { harness, .. }: &Fixture) -> Outcome {
    let guide = read("docs/reference/tasks/gitops.md")?;
    let data = guide.split("```").nth(1).and_then(|block| block.strip_prefix("yaml")).ok_or("the guide has no YAML")?;
    let settings = harness
        .write("argocd-cm.yaml", &format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: argocd-cm}}{data}"))?;

    let reference = read("docs/reference/conditions.md")?;
    let conditions = documented_conditions(&reference);
    if conditions.len() < 50 {
        return Err(format!("the reference has only these conditions: {conditions:?}"));
    }

    for condition in conditions {
        let expected = match condition {
            _ if DEGRADED.iter().any(|start| condition.join(" ").starts_with(start)) => "Degraded",
            ["Ready", "False", "Hibernated"] => "Suspended",
            ["Ready", "False", _] | ["Reconciling", "True", _] => "Progressing",
            _ => "Healthy",
        };

        let health = health(harness, &settings, condition)?;
        if !health.contains(&format!("STATUS: {expected}")) {
            return Err(format!("{condition:?} should be {expected}: {health}"));
        }
    }
    Ok(())
}

/// Each type, with each status and reason of its rows.
fn documented_conditions(reference: &str) -> Vec<[&str; 3]> {
    let mut conditions = Vec::new();
    let mut type_ = "";

    for row in reference.lines().filter(|line| line.starts_with("| ")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        type_ = cells[1].split('`').nth(1).unwrap_or(type_);

        for status in cells[2].split(", ") {
            conditions.extend(cells[3].split('`').skip(1).step_by(2).map(|reason| [type_, status, reason]));
        }
    }
    conditions
}

/// The health of a datacenter that is ready but for this condition.
fn health(harness: &Harness, settings: &str, [type_, status, reason]: [&str; 3]) -> Outcome<String> {
    let mut conditions = vec![json!({"type": type_, "status": status, "reason": reason, "message": "why"})];
    if type_ != "Ready" {
        conditions.push(json!({"type": "Ready", "status": "True", "reason": "AllServersVote", "message": "all"}));
    }

    let mut datacenter = manifests::object("lictor.dev/v1alpha1", "ConsulDatacenter", "consul", "dc1", json!({}));
    datacenter["metadata"]["generation"] = 1.into();
    datacenter["status"] = json!({"observedGeneration": 1, "conditions": conditions});
    let file = harness.write("datacenter.json", &datacenter.to_string())?;

    let mut argo = Command::new(ARGO_CD.binary());
    argo.args(["admin", "settings", "resource-overrides", "health", &file, "--argocd-cm-path", settings]);
    tools::captured(&mut argo, seconds(30))
}
