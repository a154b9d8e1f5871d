//! `doctor` stays small in a large cluster.

use serde_json::{Value, json};

use super::NAMESPACE;
use crate::harness::Outcome;
use crate::manifests::{self, API, SYSTEM, Workload};
use crate::{Fixture, plugin, seconds};

const NAME: &str = "large";
const PODS: usize = 5000;
const PRIVATE_MIB_MAX: u64 = 150;
/// With these, a stored pod has about 20 kB, as real ones do.
const VARIABLES: usize = 60;

/// Posts the pod in the file `$0` for `$1` times, on one connection.
const CREATE: &str = r#"kubectl proxy --port=18001 >/dev/null & trap "kill $!" EXIT
curl -sSf --fail-early --retry 10 --retry-connrefused -H 'Content-Type: application/json' -d "@$0" \
    "http://127.0.0.1:18001/api/v1/namespaces/$2/pods?fieldManager=client-[1-$1]" >/dev/null"#;
/// Runs `doctor` from the directory `$0`, and prints its report and samples of its private memory (decision 0029).
const MEASURE: &str = r#""$0/kubectl-lictor" doctor &
while grep -s RssAnon "/proc/$!/status"; do sleep 0.02; done"#;

pub(super) fn doctor_stays_small(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;

    // The seeds' proxy is gone, so the operator needs the API server's own address again.
    let unset = ["KUBERNETES_SERVICE_HOST-", "KUBERNETES_SERVICE_PORT-"];
    harness.kubectl(&["set", "env", "deployment/lictor-operator", "-n", SYSTEM, unset[0], unset[1]])?;
    harness.wait_for_rollouts(SYSTEM, &["deployment/lictor-operator"])?;

    // The injector waits a second for the Service of a pod that has none.
    let service = manifests::service(NAMESPACE, NAME, NAME, 80, 8080);
    harness.apply(&manifests::list([manifests::service_account(NAMESPACE, NAME), service]))?;

    let file = harness.write("large-pod.json", &pod().to_string())?;
    harness.run(seconds(900), &["sh", "-c", CREATE, &file, &PODS.to_string(), NAMESPACE])?;

    let output = harness.run(seconds(300), &["sh", "-c", MEASURE, &plugin::install(harness)?])?;
    let (samples, report): (Vec<_>, Vec<_>) = output.lines().partition(|line| line.starts_with("RssAnon:"));

    // It names the pods that are over two minutes old as stuck, and otherwise counts them.
    let report = report.join("\n");
    if !report.contains("shop/large-") && !report.contains(&format!("{PODS} pods")) {
        return Err(format!("doctor has not examined the pods:\n{report}"));
    }

    let kibibytes = samples.iter().filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    let mebibytes = kibibytes.max().ok_or("there is no sample of doctor's memory")? / 1024;
    harness.log(&format!("summary: doctor has up to {mebibytes} MiB of private memory at {PODS} meshed pods"));
    if mebibytes < PRIVATE_MIB_MAX { Ok(()) } else { Err(format!("doctor needs {mebibytes} MiB")) }
}

/// A pod that gets a sidecar, and that no scheduler places.
fn pod() -> Value {
    let mut pod = Workload { namespace: NAMESPACE, ..Workload::transparent(NAME, API) }.pod();
    let variable = |number| json!({"name": format!("SETTING_{number}"), "value": "v".repeat(60)});

    pod["metadata"]["name"] = Value::Null;
    pod["metadata"]["generateName"] = json!(format!("{NAME}-"));
    pod["spec"]["schedulerName"] = json!("none");
    pod["spec"]["containers"][0]["env"] = (0..VARIABLES).map(variable).collect();
    pod
}
