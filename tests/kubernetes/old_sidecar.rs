//! A pod with the sidecar of an earlier release calls new sidecars and is called by them.

use lictor_tests::released::Release;
use serde_json::Value;

use crate::{
    Fixture,
    fleet::{CLIENTS, OLD_UPSTREAM},
    harness::{Harness, Outcome},
    images,
    manifests::{self, API, APPS, INJECT, Workload, allow},
};

pub(crate) fn talks_with_new_ones(fixture: &Fixture, release: Release) -> Outcome {
    let harness = &fixture.harness;
    let image = images::load_release(harness, release)?.name;
    let annotations = &[INJECT, ("lictor.dev/upstreams", "quick:9001,spread:9002")];
    let workload = Workload { annotations, ..Workload::injected("old", API) };
    harness.apply(&manifests::list([workload.account(), workload.service(), allow(APPS, "old", CLIENTS)]))?;
    start_pod(harness, &workload.pod(), &image)?;

    let (old, clients) = (harness.process_of(APPS, "old")?, harness.clients()?);
    harness.wait_for_response(&old, "http://127.0.0.1:9001", "api on quick-")?;
    harness.wait_for_response(&old, "http://127.0.0.1:9002", "api on spread-")?;
    harness.wait_for_response(&clients.explicit, OLD_UPSTREAM, "api on old")?;
    harness.wait_for_response(&clients.transparent, "http://old.apps", "api on old")?;
    crate::capture::post_and_find_no_plain_text(harness, &clients.transparent, "http://old.apps", 2)?;
    harness.kubectl(&["delete", "-n", APPS, "pod/old", "--timeout=20s"]).map(drop)
}

/// Starts `pod` with a sidecar of `image`, and waits until it is ready.
pub(crate) fn start_pod(harness: &Harness, pod: &Value, image: &str) -> Outcome {
    let [namespace, name] = ["namespace", "name"].map(|field| pod["metadata"][field].as_str().unwrap_or_default());

    // The injector retains an image that was changed after it had run.
    let file = harness.write("old.json", &pod.to_string())?;
    let mut injected = harness.kubectl_json(&["create", "--dry-run=server", "-f", &file])?;
    injected["spec"]["initContainers"][0]["image"] = image.into();
    harness.apply(&injected)?;

    harness.kubectl(&["wait", "-n", namespace, "--for=condition=Ready", "pod", name, "--timeout=28s"])?;
    let running = harness.kubectl_json(&["get", "-n", namespace, "pod", name])?;
    if running["spec"]["initContainers"][0]["image"] != image {
        return Err(format!("the pod does not run the old sidecar: {}", running["spec"]));
    }
    Ok(())
}
