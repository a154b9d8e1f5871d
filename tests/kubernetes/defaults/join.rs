//! The shop runs without a mesh, and reaches default deny by the guide's commands, under calls without retries.

use crate::{
    Fixture, capture,
    guide::Guide,
    harness::{Harness, Outcome},
    manifests::{API, Workload},
    observation::{self, EDGES},
    plugin::{self, QUICK},
    seconds,
};

const PAGE: &str = "docs/manual/default-deny.md";
const SHOP: &str = "shop";
/// The namespace of a caller that never gets a sidecar.
const LEGACY: &str = "legacy";
const FRONTEND: &str = "http://frontend.shop";
const CALLS_PER_SECOND: u32 = 20;

pub(crate) fn shop_reaches_default_deny_without_a_failed_call(Fixture { harness, .. }: &Fixture) -> Outcome {
    start_without_a_mesh(harness)?;
    let outsider = harness.process_of(LEGACY, "batch")?;
    harness.wait_for_response(&outsider, FRONTEND, "db on db-")?;

    // Each of its calls passes every service, whichever of them have a sidecar by then.
    let from_outside = harness.start_load("outside", &outsider, FRONTEND, CALLS_PER_SECOND, 1)?;
    let mut guide = Guide::open(harness, PAGE)?;
    guide.run("1. Examine the namespace")?;
    guide.run("2. Add the sidecars")?;
    wait_until_all_pods_have_a_sidecar(harness)?;

    let shopper = harness.process_of(SHOP, "shopper")?;
    let from_inside = harness.start_load("inside", &shopper, FRONTEND, CALLS_PER_SECOND, 5)?;
    wait_until_every_call_is_observed(harness)?;
    require_that_the_outsider_is_named(harness)?;
    require_that_commands_take_each_spelling(harness)?;

    let outside = from_outside.stop_without_loss(harness)?;
    observation::require_complete(&outside)?;
    guide.run("3. Write the intentions")?;
    guide.run("4. Enforce")?;

    harness.wait_for_failure(&outsider, FRONTEND, "FAILED")?;
    harness.wait_for_failure(&shopper, "http://payments", "403")?;
    from_inside.wait_for(harness, from_inside.sent()? + 100)?;
    let inside = from_inside.stop_without_loss(harness)?;
    observation::require_complete(&inside)?;

    // The shopper's own calls began with its pod.
    let log = harness.kubectl(&["logs", "-n", SHOP, "deployment/shopper", "-c", "shopper"])?;
    if log.contains("FAILED") {
        return Err(format!("a call of the new shopper failed:\n{log}"));
    }

    guide.run("Check")?;
    plugin::check(harness, "doctor -n shop", 0, "is a member of")?;
    capture::post_and_find_no_plain_text(harness, &shopper, FRONTEND, 5)?;
    harness.log(&format!("summary: from no mesh to default deny: outside, {outside}; inside, {inside}"));
    Ok(())
}

fn start_without_a_mesh(harness: &Harness) -> Outcome {
    let outsider = Workload {
        namespace: LEGACY,
        annotations: &[],
        service_account: "default",
        ..Workload::injected("batch", API)
    };
    for namespace in [SHOP, LEGACY] {
        harness.kubectl(&["create", "namespace", namespace])?;
    }

    observation::apply_shop_without_intentions(harness, SHOP)?;
    harness.apply(&outsider.deployment(1))?;
    harness.wait_for_rollouts(SHOP, &["deployment"])?;
    harness.wait_for_rollouts(LEGACY, &["deployment"])
}

fn wait_until_all_pods_have_a_sidecar(harness: &Harness) -> Outcome {
    harness.wait_for_rollouts(SHOP, &["deployment"])?;

    harness.eventually("the pods without a sidecar to exit", seconds(90), || {
        let plain = harness.kubectl(&["get", "pods", "-n", SHOP, "-l", "!lictor.dev/injected", "-o=name"])?;
        if plain.trim().is_empty() { Ok(()) } else { Err(plain) }
    })
}

fn wait_until_every_call_is_observed(harness: &Harness) -> Outcome {
    harness.eventually("every call to be observed with mTLS", seconds(60), || {
        let edges = observation::table(&plugin::check(harness, "edges -n shop -o json", 0, "")?)?;
        for (source, destination) in EDGES {
            observation::find_edge(&edges, &format!("{SHOP}_{source}"), &format!("{SHOP}_{destination}"))?;
        }
        Ok(())
    })
}

/// The command before the last one names it, and so does `doctor`.
fn require_that_the_outsider_is_named(harness: &Harness) -> Outcome {
    for line in ["intentions suggest -n shop", "doctor -n shop"] {
        let (_, output) = plugin::run(harness, QUICK, &Vec::from_iter(line.split(' ')))?;
        let output = format!("{}{}", output.out, output.err);
        harness.log(&format!("$ kubectl lictor {line}\n{output}"));

        let is_named =
            |line: &str| line.contains("frontend has plain-text calls") && line.contains("deployment/batch.legacy");
        if !output.lines().any(is_named) {
            return Err(format!("`{line}` does not name the caller outside the mesh"));
        }
    }
    Ok(())
}

/// Each command finds the service under each of its names, and never prints the stored one.
fn require_that_commands_take_each_spelling(harness: &Harness) -> Outcome {
    for name in ["payments", "payments.shop", "shop_payments"] {
        let lines = [
            format!("stat services {name}"),
            format!("edges {name}"),
            format!("changes {name}"),
            format!("tap {name} --duration 2s"),
            format!("tap orders --to {name} --duration 2s"),
        ];

        for line in lines {
            let output = plugin::check(harness, &format!("-n shop {line}"), 0, "payments")?;
            if !output.contains("payments") || output.contains("shop_payments") {
                return Err(format!("`{line}` does not show the service under its name:\n{output}"));
            }
        }
    }
    Ok(())
}
