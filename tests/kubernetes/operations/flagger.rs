//! The suite `flagger`: the real Flagger follows its guide, with a real Prometheus and under calls without retries.

use serde_json::json;

use super::{Datacenter, NAME, monitoring, prometheus::Prometheus};
use crate::{
    Fixture,
    applications::create_datacenter,
    calls::Tally,
    conformance::upstream,
    fleet::IDLE,
    go_program::GoProgram,
    guide::Guide,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome},
    install,
    manifests::{self, Workload},
    seconds,
};

const FLAGGER: GoProgram =
    GoProgram { name: "flagger", module: "github.com/fluxcd/flagger", version: "v1.36.1", package: "./cmd/flagger" };
const NAMESPACE: &str = "demo";
const URL: &str = "http://api/api";
const PROMETHEUS: &str = "http://127.0.0.1:9090";

/// Builds Flagger, and installs the CRDs that it needs.
pub(crate) fn install(Fixture { harness, .. }: &Fixture) -> Outcome {
    let source = FLAGGER.build()?;

    for definitions in [format!("{source}/artifacts/flagger/crd.yaml"), upstream::crds("standard")?] {
        harness.kubectl(&["apply", "--server-side", "-f", &definitions])?;
    }
    harness.apply(&manifests::list(monitoring::definitions()))
}

/// Creates the guide's prerequisites. A wildcard allows all callers, and one of them is denied.
pub(crate) fn start(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    install::chart_with(fixture, &["--set", "replicas=1,gateways.enabled=true"])?;
    harness.apply(&manifests::list([NAME, NAMESPACE].map(manifests::namespace)))?;

    let inject = json!({"namespaces": [NAMESPACE], "redirect": "CNI"});
    let spec = json!({"profile": "Kubernetes", "inject": inject, "monitoring": {"enabled": true}});
    create_datacenter(harness, NAME, NAME, spec)?;
    Datacenter(harness).wait(&[("MonitoringReady", "Applied")])?;

    // Without a ServiceAccount of its own, as in Flagger's examples.
    let api = Workload::injected("api", &["shop", "8080", "--name", "version-1"]);
    let api = Workload { namespace: NAMESPACE, service_account: "default", grace_seconds: 30, ..api };
    let mut service = api.service();
    service["spec"]["ports"][0]["name"] = "http".into();
    let mut objects = vec![service, api.deployment(2)];

    for name in ["web", "intruder"] {
        let caller = Workload { namespace: NAMESPACE, ..Workload::injected(name, IDLE).pure_client() };
        objects.extend([caller.account(), caller.deployment(1)]);
    }
    for (name, destination, source, action) in [("all", "*", "*", "allow"), ("api", "api", "intruder", "deny")] {
        let spec = json!({"destination": {"name": destination}, "sources": [{"name": source, "action": action}]});
        objects.push(manifests::config("ServiceIntentions", NAMESPACE, name, spec));
    }

    harness.apply(&manifests::list(objects))?;
    harness.wait_for_rollouts(NAMESPACE, &["deployment"])
}

pub(crate) fn promotes_a_good_version_and_rolls_back_a_bad_one(Fixture { harness, .. }: &Fixture) -> Outcome {
    let _prometheus = Prometheus::start(Datacenter(harness))?;
    let command = format!(
        "exec {} -kubeconfig $KUBECONFIG -mesh-provider gatewayapi:v1 -metrics-server {PROMETHEUS} -port 9091 2>{}",
        FLAGGER.binary(),
        harness.write("flagger.log", "")?
    );
    let _flagger = harness.start(CONTROL_PLANE_NODE, seconds(900), &["sh", "-c", &command])?;

    let mut guide = guide(harness)?;
    let web = harness.process_of(NAMESPACE, "web")?;
    harness.wait_for_response(&web, URL, "version-1")?;
    let denied = harness.start_load("denied", &harness.process_of(NAMESPACE, "intruder")?, URL, 10, 1)?;

    // The first route closes idle connections, which the sample does not notice before it writes.
    let load = harness.start_load("setup", &web, URL, 20, 1)?;
    guide.run("1. Define the metric")?;
    guide.run("2. Create the Canary")?;
    load.stop_without_loss(harness)?;

    let load = harness.start_load("good", &web, URL, 20, 10)?;
    guide.run("3. Release a version")?;
    let promotion = load.stop_without_loss(harness)?;

    let load = harness.start_load("bad", &web, URL, 20, 10)?;
    guide.run("4. See a rollback")?;
    let rollback = Tally::parse(&load.stop(harness)?)?;

    harness.eventually("only the promoted version to respond", seconds(10), || {
        let tally = harness.burst(&web, URL, 100)?;
        if tally.count("version-2 on api-primary") == 100 { Ok(()) } else { Err(format!("{:?}", tally.responses)) }
    })?;
    let denied = Tally::parse(&denied.stop(harness)?)?;
    if denied.count("") > 0 {
        return Err(format!("the denied caller was served: {denied}"));
    }

    harness.log(&format!("summary: promotion: {promotion}; rollback: {rollback}"));
    Ok(())
}

/// The guide with shorter intervals. The sample's arguments stand for the versions of the image.
fn guide(harness: &Harness) -> Outcome<Guide<'_>> {
    let mut guide = Guide::open(harness, "docs/reference/tasks/flagger.md")?;
    guide.replace("http://prometheus-operated.monitoring:9090", PROMETHEUS);
    guide.replace("interval: 1m", "interval: 12s");
    guide.replace("interval: 2m", "interval: 24s");
    guide.replace("image updated", "patched");

    // The third version passes its probe, and fails each call.
    for (tag, arguments) in
        [("v2", ["shop", "8080", "--name", "version-2"]), ("v3", ["web", "8080", "--api", "127.0.0.1:1"])]
    {
        let patch = json!({"spec": {"template": {"spec": {"containers": [{"name": "api", "args": arguments}]}}}});
        guide.replace(
            &format!("set image deployment/api api=example.com/api:{tag}"),
            &format!("patch deployment/api -p '{patch}'"),
        );
    }
    Ok(guide)
}
