//! `examples/shop`: the checks that the tutorial cannot show, and a benchmark of installation and pod start.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::{
    Fixture, capture,
    harness::{Harness, Outcome, Process, repository},
    images::LictorImage,
    manifests::{API, SYSTEM, Workload},
    seconds,
};

const NAMESPACE: &str = "shop";
/// The namespace of the tutorial's second shop.
const STAGING: &str = "staging";
const SERVICES: [&str; 4] = ["frontend", "orders", "payments", "db"];
const FRONTEND: &str = "http://frontend";
/// From `kubectl delete` of an intention to the first refused call.
const DENY_LIMIT: Duration = seconds(2);
/// Calls for each check of which pods respond.
const CALLS: usize = 3;
/// Pod starts that the benchmark times, for each mode.
const STARTS: usize = 7;

/// Runs after the tutorial, on the shops that it has deployed.
pub(crate) fn is_encrypted_and_follows_intentions(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    check_namespaces_are_separate(harness)?;
    let shopper = harness.process_of(NAMESPACE, "shopper")?;
    // Four calls, and the database's echo.
    require_complete(&capture::post_and_find_no_plain_text(harness, &shopper, FRONTEND, 5)?)?;

    let begun = Instant::now();
    harness.kubectl(&["delete", "-n", NAMESPACE, "serviceintentions", "db"])?;
    harness.wait_for_response(&shopper, FRONTEND, "db FAILED")?;
    let result = format!("deleting a ServiceIntentions stopped the call after {} ms", begun.elapsed().as_millis());
    if begun.elapsed() > DENY_LIMIT {
        return Err(format!("{result}; the limit is {DENY_LIMIT:?}"));
    }
    harness.log(&format!("summary: {result}"));
    require_served_by(harness, &harness.process_of(STAGING, "shopper")?, FRONTEND, STAGING)?;
    harness.kubectl(&["apply", "-n", NAMESPACE, "-f", &example("shop.yaml")])?;
    harness.wait_for_response(&shopper, FRONTEND, "db on db-")
}

/// The tutorial's output hides the pods' names, and it has allowed one call across: from `staging` to `frontend.shop`.
fn check_namespaces_are_separate(harness: &Harness) -> Outcome {
    for namespace in [NAMESPACE, STAGING] {
        require_served_by(harness, &harness.process_of(namespace, "shopper")?, FRONTEND, namespace)?;
    }
    require_served_by(harness, &harness.process_of(STAGING, "shopper")?, "http://frontend.shop", NAMESPACE)?;
    // An intention allows each of these within its namespace.
    for (namespace, caller, url) in [
        (NAMESPACE, "shopper", "http://frontend.staging"),
        (STAGING, "orders", "http://payments.shop"),
        (STAGING, "orders", "tcp://db.shop:5432"),
    ] {
        if let Ok(response) = harness.get(&harness.process_of(namespace, caller)?, url, &[]) {
            return Err(format!("{caller} of {namespace} called {url} without an intention:\n{response}"));
        }
    }
    Ok(())
}

/// Fails unless pods of `namespace` serve every hop, in enough calls that balancing across both shops would show.
fn require_served_by(harness: &Harness, caller: &Process, url: &str, namespace: &str) -> Outcome {
    let pods = SERVICES.iter().map(|service| harness.pod(namespace, service)).collect::<Outcome<Vec<_>>>()?;
    for _ in 0..CALLS {
        let tree = harness.get(caller, url, &[])?;
        if let Some(pod) = pods.iter().find(|pod| !tree.contains(&pod.name)) {
            return Err(format!("the response of {url} lacks {namespace}/{}:\n{tree}", pod.name));
        }
    }
    Ok(())
}

fn require_complete(tree: &str) -> Outcome {
    let is_complete = SERVICES.iter().all(|service| tree.contains(&format!("{service} on")));
    if is_complete { Ok(()) } else { Err(format!("the shop returned:\n{tree}")) }
}

fn example(file: &str) -> String {
    repository().join("examples/shop").join(file).display().to_string()
}

/// Measures on an empty cluster that already has the images, and asserts no limit.
pub(crate) fn benchmark(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let chart = repository().join("charts/lictor").display().to_string();
    let values = format!("datacenter.create=true,{}", LictorImage::from_env()?.helm_values()?);
    let begun = Instant::now();
    let report = |what: &str| harness.log(&format!("summary: {what}: {:.1} s", begun.elapsed().as_secs_f32()));
    let install = ["helm", "install", "lictor", &chart, "-n", SYSTEM, "--create-namespace", "--set", &values, "--wait"];
    harness.run(seconds(120), &install)?;
    report("helm install to a ready operator");
    harness.kubectl(&["create", "namespace", NAMESPACE])?;
    harness.kubectl(&["label", "namespace", NAMESPACE, "lictor.dev/inject=enabled"])?;
    harness.kubectl(&["apply", "-n", NAMESPACE, "-f", &example("shop.yaml")])?;
    harness.run(
        seconds(125),
        &["kubectl", "wait", "-n", NAMESPACE, "--for=condition=Available", "--timeout=120s", "deployment", "--all"],
    )?;
    let shopper = harness.process_of(NAMESPACE, "shopper")?;
    harness.eventually("a call through the shop", seconds(30), || {
        require_complete(&harness.get(&shopper, FRONTEND, &[])?)
    })?;
    report("helm install to the first mTLS call through the shop");

    let transparent = |value| [("lictor.dev/inject", "true"), ("lictor.dev/transparent-proxy", value)];
    let fast = |value| [&transparent(value)[..], &[("lictor.dev/fast-start", "true")]].concat();
    let modes = [
        ("no sidecar", &[("lictor.dev/inject", "false")][..]),
        ("explicit upstreams", &transparent("false")),
        ("explicit upstreams, fast start", &fast("false")),
        ("transparent", &transparent("true")),
        ("transparent, fast start", &fast("true")),
    ];
    report_pod_starts(harness, &modes)?;
    let cni =
        format!("cni.enabled=true,cni.namespace={},datacenter.spec.inject.redirect=CNI", crate::install::CNI_NAMESPACE);
    harness.run(
        seconds(120),
        &["helm", "upgrade", "lictor", &chart, "-n", SYSTEM, "--reuse-values", "--set", &cni, "--wait"],
    )?;
    report_pod_starts(
        harness,
        &[("transparent by CNI", &transparent("true")), ("transparent by CNI, fast start", &fast("true"))],
    )
}

fn report_pod_starts(harness: &Harness, modes: &[(&str, &[(&str, &str)])]) -> Outcome {
    for (mode, annotations) in modes {
        let mut times = (0..STARTS).map(|_| time_pod_start(harness, annotations)).collect::<Outcome<Vec<_>>>()?;
        times.sort_unstable();
        let [fastest, median, slowest] = [0, STARTS / 2, STARTS - 1].map(|index| times[index].as_millis());
        harness.log(&format!("summary: pod start, {mode}: median {median} ms ({fastest} to {slowest}) of {STARTS}"));
    }
    Ok(())
}

/// From `kubectl apply` to the Ready condition, for a pod without a readiness probe of its own.
fn time_pod_start(harness: &Harness, annotations: &[(&str, &str)]) -> Outcome<Duration> {
    let workload =
        Workload { namespace: NAMESPACE, annotations, with_probe: false, ..Workload::injected("timed", API) };
    harness.apply(&crate::manifests::list([workload.account(), workload.service()]))?;
    let mut pod = workload.pod();
    pod["spec"]["terminationGracePeriodSeconds"] = json!(1);
    let begun = Instant::now();
    harness.apply(&pod)?;
    harness.kubectl(&["wait", "-n", NAMESPACE, "--for=condition=Ready", "pod/timed", "--timeout=25s"])?;
    let elapsed = begun.elapsed();
    harness.kubectl(&["delete", "-n", NAMESPACE, "pod/timed", "--timeout=25s"])?;
    Ok(elapsed)
}
