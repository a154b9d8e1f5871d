//! A service's only pod is deleted, and its application serves on after SIGTERM.

use std::thread;

use super::{CALLER, CALLS_PER_SECOND, INSIDE, OUTSIDE};
use crate::{
    Fixture,
    harness::{Harness, Outcome},
    manifests::{self, Workload},
    seconds,
};

const NAME: &str = "last";
/// The application outlasts the calls. The test ends it earlier.
const ARGUMENTS: &[&str] = &["api", "8080", "--linger", "40"];
/// The calls of 12 s. SIGTERM comes after at most 10 s of waits for a successor, for callers and for open requests.
const CALLS: usize = 12 * CALLS_PER_SECOND as usize;

/// kube-proxy uses a terminating pod while its Service has no other, and so must the mesh.
pub(crate) fn gets_calls_until_it_exits(Fixture { harness, .. }: &Fixture) -> Outcome {
    harness.apply(&manifests::allow(INSIDE, NAME, &[CALLER]))?;
    for namespace in [OUTSIDE, INSIDE] {
        let workload = Workload { namespace, grace_seconds: 60, ..Workload::transparent(NAME, ARGUMENTS) };
        harness.apply(&manifests::list([workload.account(), workload.service(), workload.pod()]))?;
    }

    thread::scope(|scope| {
        let twins = [OUTSIDE, INSIDE].map(|namespace| scope.spawn(move || delete_under_calls(harness, namespace)));
        twins.into_iter().try_for_each(|twin| twin.join().expect("a twin does not panic"))
    })
}

fn delete_under_calls(harness: &Harness, namespace: &str) -> Outcome {
    let pod = format!("pod/{NAME}");
    harness.run(seconds(65), &["kubectl", "wait", "-n", namespace, "--for=condition=Ready", "--timeout=60s", &pod])?;
    let caller = harness.process_of(namespace, CALLER)?;
    let url = format!("http://{NAME}.{namespace}");
    harness.wait_for_response(&caller, &url, NAME)?;

    let load = harness.start_load(&format!("{namespace}-{NAME}"), &caller, &url, CALLS_PER_SECOND, 1)?;
    load.wait_for(harness, 1)?;
    harness.kubectl(&["delete", "-n", namespace, &pod, "--wait=false"])?;
    load.wait_for(harness, load.sent()? + CALLS)?;
    load.stop_without_loss(harness)?;

    harness.kubectl(&["delete", "-n", namespace, &pod, "--wait=false", "--grace-period=1"]).map(drop)
}
