//! The operator's twin is a fresh operator: after seeded faults of the API server, both publish the same.
//!
//! Invariants
//! - Within a minute of the last fault, all that the operator has published equals what a newly started one computes.
//! - Until then, its metrics say that it has no leader or that a cache is old.
//! - No fault stops the webhook or multiplies the requests.

mod changes;
mod faults;
mod large;
mod proxy;
mod published;

use std::time::{Duration, Instant};

use faults::Fault;
use lictor_runtime::SeededRng;
use lictor_tests::released::V0_6_0;
use lictor_tests::sized;
use proxy::Proxy;
use published::{Published, items, text};
use serde_json::json;

use crate::harness::{Harness, Outcome};
use crate::install::OPERATOR_SELECTOR;
use crate::manifests::{self, DATACENTER, SYSTEM};
use crate::suite::{Phase, phase};
use crate::{CHART, CRDS, Fixture, IMAGES, NODE, reports, seconds, upgrade};

pub(crate) const PHASES: [Phase; 7] = [
    IMAGES,
    NODE,
    CRDS,
    CHART,
    phase("start", 300, start),
    phase("seeds", 14_400, equals_a_fresh_operator),
    phase("large", 1200, large::doctor_stays_small).full_only(),
];
pub(crate) const RELEASED_PHASES: [Phase; 5] = [
    IMAGES,
    NODE,
    phase("chart", 300, |fixture| upgrade::install_chart(&fixture.harness, V0_6_0, &[])),
    phase("start", 300, start),
    phase("seeds", 3600, finds_the_faults_of_the_release),
];

/// The member namespace.
const NAMESPACE: &str = "shop";
/// With its version, because kubectl's discovery cache may come from a cluster with the CRD of another release.
const DATACENTERS: &str = "consuldatacenters.v1alpha1.lictor.dev";
const RECOVERY: Duration = seconds(60);
/// How long a controller may lag behind current caches, as after a write that has timed out.
const UNREPORTED_MAX: Duration = seconds(25);
/// How long what is published must stay the same before it counts as final.
const SETTLE: Duration = seconds(3);
/// Between two comparisons, each of which starts several programs.
const POLL_INTERVAL: Duration = seconds(1);

fn start(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;

    // Helm upgrades no CRD, so a current operator meets the schema of 0.6.0, whose integers have no maximum.
    let maximum =
        "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/gossip/properties/rotation/maximum";
    let patch = json!([{"op": "add", "path": maximum, "value": 0}, {"op": "remove", "path": maximum}]).to_string();
    harness.kubectl(&["patch", "crd/consuldatacenters.lictor.dev", "--type=json", "-p", &patch])?;

    let spec = json!({
        "profile": "Kubernetes",
        "servers": {"replicas": 1, "allowSingle": true, "storage": {"size": "1Gi"}},
        "inject": {"namespaces": [NAMESPACE]},
    });
    harness.apply(&manifests::list([
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": {"lictor.dev/inject": "enabled"}}}),
        manifests::service_account(NAMESPACE, changes::SELECTED),
        manifests::object("lictor.dev/v1alpha1", "ConsulDatacenter", SYSTEM, DATACENTER, spec),
    ]))?;

    let ready = ["kubectl", "wait", "--for=condition=Ready", "-n", SYSTEM, DATACENTERS, DATACENTER, "--timeout=150s"];
    harness.run(seconds(160), &ready).map(drop)
}

fn equals_a_fresh_operator(fixture: &Fixture) -> Outcome {
    let proxy = connect_through_proxy(fixture)?;
    let seeds = reports::seeds(sized(1, 50))?;

    let mut slowest = Duration::ZERO;
    for seed in seeds.clone() {
        let recovery =
            run_seed(fixture, &proxy, seed).map_err(|(faults, error)| format!("seed {seed}, {faults:?}: {error}"))?;
        slowest = slowest.max(recovery);
    }

    fixture
        .harness
        .log(&format!("summary: seeds {seeds:?}: the operator caught up within {slowest:.0?} of each last fault"));
    Ok(())
}

/// The control. Seeds 0 to 2 begin with the three faults.
fn finds_the_faults_of_the_release(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let proxy = connect_through_proxy(fixture)?;

    for seed in reports::seeds(3)? {
        let Err((faults, error)) = run_seed(fixture, &proxy, seed) else {
            return Err(format!("seed {seed} finds no fault in release 0.6.0"));
        };
        harness.log(&format!(
            "summary: 0.6.0 fails seed {seed}, {faults:?}: {}",
            error.lines().next().unwrap_or_default()
        ));
        start_fresh_operator(fixture)?;
    }
    Ok(())
}

/// Starts the proxy, and replaces the operator with one that uses it.
fn connect_through_proxy(fixture: &Fixture) -> Outcome<Proxy> {
    let harness = &fixture.harness;
    let proxy = Proxy::start(harness)?;

    let variables =
        [format!("KUBERNETES_SERVICE_HOST={}", proxy::HOST), format!("KUBERNETES_SERVICE_PORT={}", proxy::PORT)];
    harness.kubectl(&["set", "env", "deployment/lictor-operator", "-n", SYSTEM, &variables[0], &variables[1]])?;
    harness.wait_for_rollouts(SYSTEM, &["deployment/lictor-operator"])?;

    start_fresh_operator(fixture)?;
    Ok(proxy)
}

/// Returns how long the operator took to catch up.
fn run_seed(fixture: &Fixture, proxy: &Proxy, seed: u64) -> Result<Duration, (Vec<Fault>, String)> {
    let harness = &fixture.harness;
    let rng = SeededRng::new(seed);
    let faults = Fault::draw(seed, &rng);

    let run = || {
        changes::make(harness, &rng)?;
        for fault in &faults {
            fault.inject(harness, proxy, &rng)?;
        }

        let (survivor, recovery) = wait_for_recovery(fixture)?;
        let differences = survivor.differences(&start_fresh_operator(fixture)?);
        if !differences.is_empty() {
            return Err(differences.join("\n"));
        }

        harness.log(&format!("seed {seed}, {faults:?}: caught up after {recovery:.1?}"));
        Ok(recovery)
    };
    run().map_err(|error| (faults.clone(), error))
}

/// What is published once that has stopped changing, or after [`RECOVERY`], and since when.
fn wait_for_recovery(fixture: &Fixture) -> Outcome<(Published, Duration)> {
    let harness = &fixture.harness;
    let began = Instant::now();
    let mut unreported_since = None;
    let mut last = (Published::read(fixture)?, began.elapsed());

    loop {
        std::thread::sleep(POLL_INTERVAL);
        let claims_to_be_current = claims_to_be_current(harness, began.elapsed());
        let published = Published::read(fixture)?;
        let caught_up = published.has_caught_up(harness);
        if published != last.0 {
            last = (published, began.elapsed());
        }

        match caught_up {
            Ok(()) if began.elapsed() >= last.1 + SETTLE => return Ok(last),
            Ok(()) => unreported_since = None,
            Err(error) if began.elapsed() >= RECOVERY => return Err(format!("after {RECOVERY:?}, {error}")),
            Err(error) if claims_to_be_current => {
                if unreported_since.get_or_insert_with(Instant::now).elapsed() > UNREPORTED_MAX {
                    return Err(format!("the operator reports nothing, but {error}"));
                }
            }
            Err(_) => unreported_since = None,
        }
    }
}

/// Whether a replica leads, and reports no cache as older than the last change. A release without that metric does not.
fn claims_to_be_current(harness: &Harness, since_change: Duration) -> bool {
    let Ok(pods) = harness.kubectl_json(&["get", "pods", "-n", SYSTEM, "-l", OPERATOR_SELECTOR]) else { return false };

    items(&pods["items"]).any(|pod| {
        let Ok(metrics) = harness.curl(&[&format!("http://{}:8080/metrics", text(&pod["status"]["podIP"]))]) else {
            return false;
        };
        let ages = metrics.body.lines().filter(|line| line.starts_with("lictor_operator_cache_age_seconds"));
        let oldest = ages.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).max();

        metrics.body.contains("lictor_operator_leader 1") && oldest.is_some_and(|age| seconds(age) < since_change)
    })
}

/// Restarts the operator, and returns what is published after its first complete passes.
fn start_fresh_operator(fixture: &Fixture) -> Outcome<Published> {
    let harness = &fixture.harness;
    let catch_up =
        || harness.eventually("a new operator", RECOVERY, || Published::read(fixture)?.has_caught_up(harness));
    faults::restart_operator(harness)?;

    // A controller has passed over all objects once it has published one that came after its start.
    let barrier =
        [changes::intention("barrier", "barrier", "deny"), manifests::service(NAMESPACE, "barrier", "none", 80, 80)];
    harness.apply(&manifests::list(barrier))?;
    catch_up()?;
    changes::delete(harness, "barrier")?;
    catch_up()?;

    Ok(wait_for_recovery(fixture)?.0)
}
