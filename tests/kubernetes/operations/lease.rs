//! The operator loses its leader election Lease.

use serde_json::{Value, json};

use super::{Datacenter, expect, install::api};
use crate::{
    Fixture,
    harness::{Harness, Outcome},
    install::OPERATOR_SELECTOR,
    manifests::SYSTEM,
};

const LEASE: &str = "lease/lictor-operator";
/// A holder that never renews the Lease, so that it expires after 30 s.
const OTHER_HOLDER: &str = "lictor-test";

/// The leader steps down without a restart, pods are injected while no replica leads, and reconciling resumes.
pub(crate) fn operator_survives_loss_of_lease(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    let holder = || harness.kubectl(&["get", LEASE, "-n", SYSTEM, "-o", "jsonpath={.spec.holderIdentity}"]);
    let pod = harness.write("lease-pod.json", &api().pod().to_string())?;
    datacenter.settle()?;
    let before = operator_containers(harness)?;

    // A renewal does not write the holder, so it cannot undo this patch.
    let patch = json!({"spec": {"holderIdentity": OTHER_HOLDER}}).to_string();
    harness.kubectl(&["patch", LEASE, "-n", SYSTEM, "--type=merge", "-p", &patch])?;
    let mut injected = 0;
    // Ends with the Lease's expiry, or with the phase's deadline.
    while holder()? == OTHER_HOLDER {
        let admitted = harness.kubectl_json(&["create", "--dry-run=server", "-f", &pod])?;
        if admitted["spec"]["initContainers"][0]["restartPolicy"] != "Always" {
            return Err(format!("a pod got no sidecar while no replica held the Lease: {}", admitted["spec"]));
        }
        injected += 1;
    }
    if injected == 0 {
        return Err("an operator took the Lease back before it expired".to_owned());
    }

    datacenter.edit(json!({"expose": {"aliases": ["after-lease"]}}))?;
    datacenter.settle()?;
    datacenter.get("service/after-lease")?;
    expect("the operator's containers", &operator_containers(harness)?, before)?;
    harness.log(&format!("summary: {injected} pods were injected while no operator held the Lease; none restarted"));
    datacenter.edit(json!({"expose": {"aliases": null}}))?;
    datacenter.settle().map(drop)
}

/// The name, the restart count and the state of each replica. The state holds the container's start time.
fn operator_containers(harness: &Harness) -> Outcome<Value> {
    let pods = harness.kubectl_json(&["get", "pods", "-n", SYSTEM, "-l", OPERATOR_SELECTOR])?;
    let pods = pods["items"].as_array().filter(|items| !items.is_empty()).ok_or("no operator runs")?;
    let describe = |pod: &Value| {
        let container = &pod["status"]["containerStatuses"][0];
        json!([pod["metadata"]["name"], container["restartCount"], container["state"]])
    };
    Ok(pods.iter().map(describe).collect())
}
