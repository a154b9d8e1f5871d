//! The guides to scaling, upgrading and rolling back work one after another, on a datacenter of the chart.
//!
//! The release is installed as 0.6.0, so the rollback also downgrades operator, servers and sidecars, under writes and calls.

use std::fs;

use lictor_tests::conda;
use lictor_tests::released::V0_6_0;
use serde_json::json;

use crate::fleet::IDLE;
use crate::harness::{Harness, Outcome, cache, repository};
use crate::images::{self, LictorImage};
use crate::install::{self, CNI_NAMESPACE, SERVER_SELECTOR};
use crate::manifests::{self, API, DATACENTER, SYSTEM, TRANSPARENT, Workload};
use crate::suite::{Phase, phase};
use crate::{Fixture, IMAGES, NODE, plugin, seconds, upgrade};

pub(crate) const PHASES_3: [Phase; 7] = phases(phase("helm", 400, use_helm_3));
pub(crate) const PHASES_4: [Phase; 7] = phases(phase("helm", 30, use_helm_4));

const HELM_3: &str = "3.19.0";
/// The chart as the guides name it.
const DOCUMENTED_CHARTS: [&str; 2] = ["charts/lictor", "dist/lictor-$VERSION.tgz"];
/// The revision after the scaling.
const REVISION_BEFORE_UPGRADE: &str = "2";
/// A webhook that the older chart lacks, as a later release may add one.
const ADDED_WEBHOOK: &str = "webhooks:
  - name: added.lictor.dev
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    clientConfig: {service: {name: lictor-injector, namespace: lictor-system, path: /added}}
";

const fn phases(helm: Phase) -> [Phase; 7] {
    [
        IMAGES,
        NODE,
        helm,
        phase("install", 600, install_and_scale),
        phase("upgrade", 900, upgrade_and_enlarge),
        phase("doctor", 200, doctor_names_what_a_downgrade_ignores),
        phase("rollback", 1200, roll_back),
    ]
}

fn use_helm_3(fixture: &Fixture) -> Outcome {
    let program = conda::program(&cache(), "kubernetes-helm", HELM_3, "helm")?;

    use_helm(&fixture.harness, &program.display().to_string(), "v3.")
}

fn use_helm_4(fixture: &Fixture) -> Outcome {
    use_helm(&fixture.harness, "helm", "v4.")
}

fn use_helm(harness: &Harness, program: &str, major: &str) -> Outcome {
    harness.write("helm-program", program)?;

    let version = helm(harness, "helm version --short")?;
    if version.starts_with(major) { Ok(()) } else { Err(format!("{program} has the version {version}")) }
}

/// Runs a command line of Helm with the suite's version.
fn helm(harness: &Harness, line: &str) -> Outcome<String> {
    let program = fs::read_to_string(harness.scratch("helm-program")?).map_err(|error| error.to_string())?;
    let arguments: Vec<&str> = std::iter::once(program.as_str()).chain(line.split_whitespace().skip(1)).collect();

    harness.run(seconds(240), &arguments)
}

/// The first line of a page of the manual that begins with `start` and contains `part`, for the chart at `chart`.
fn documented(page: &str, start: &str, part: &str, chart: &str) -> Outcome<String> {
    let text = fs::read_to_string(repository().join("docs/manual").join(page)).map_err(|error| error.to_string())?;
    let line = text.lines().find(|line| line.starts_with(start) && line.contains(part));
    let line = line.ok_or_else(|| format!("{page} has no command `{start} ... {part}`"))?;

    let documented_chart = DOCUMENTED_CHARTS.iter().find(|documented| line.contains(**documented));
    Ok(documented_chart.map_or(line.to_owned(), |documented| line.replace(documented, chart)))
}

fn install_and_scale(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let image = images::load_release(harness, V0_6_0)?.helm_values()?;
    let chart = format!("{}/charts/lictor", upgrade::export(harness, V0_6_0)?);

    let mut spec = manifests::datacenter()["spec"].take();
    spec["servers"] = json!({"replicas": 1, "allowSingle": true, "storage": {"size": "1Gi"}});
    let values =
        json!({"cni": {"enabled": true, "namespace": CNI_NAMESPACE}, "datacenter": {"name": DATACENTER, "spec": spec}});
    let values = harness.write("values.json", &values.to_string())?;
    helm(harness, &format!("helm install lictor {chart} -n {SYSTEM} --create-namespace -f {values} --set {image}"))?;
    harness.run(
        seconds(200),
        &["kubectl", "wait", "--for=condition=Ready", "-n", SYSTEM, "cdc", DATACENTER, "--timeout=190s"],
    )?;

    // A user who has scaled beside the values is warned, and the guide's command brings both together again.
    // The exit code is 1 throughout, because the CRDs are older than the plugin.
    plugin::check(harness, "doctor", 1, "has the spec of the Helm release")?;
    harness.kubectl(&["scale", "cdc", DATACENTER, "-n", SYSTEM, "--replicas=3"])?;
    install::wait_for_datacenter(fixture)?;
    plugin::check(harness, "doctor", 1, "in spec.servers.replicas")?;
    helm(harness, &documented("scale.md", "helm upgrade", "replicas=5", &chart)?.replace("replicas=5", "replicas=3"))?;
    plugin::check(harness, "doctor", 1, "has the spec of the Helm release")?;

    let caller = Workload::transparent("caller", IDLE).pure_client();
    let server = Workload { grace_seconds: 30, ..Workload::transparent("api", API) };
    harness.apply(&manifests::list([
        manifests::namespace(TRANSPARENT),
        caller.account(),
        caller.deployment(1),
        server.account(),
        server.service(),
        server.deployment(1),
        manifests::allow(TRANSPARENT, "api", &["caller"]),
    ]))?;
    harness.wait_for_rollouts(TRANSPARENT, &["deployment/caller", "deployment/api"])?;
    harness.wait_for_response(&harness.process_of(TRANSPARENT, "caller")?, "http://api", "api on")
}

fn upgrade_and_enlarge(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let image = LictorImage::from_env()?;
    let chart = chart_with_added_webhook(harness)?;

    let line = documented("upgrade.md", "helm upgrade", "image.tag=$VERSION", &chart)?;
    helm(harness, &line.replace("image.tag=$VERSION", &image.helm_values()?))?;
    upgrade::upgrade_crds(harness)?;
    wait_for_servers(fixture, &image.name)?;
    restart(harness, &["deployment/caller", "deployment/api"])?;

    helm(harness, &documented("scale.md", "helm upgrade", "storage.size", &chart)?)?;
    let bundle = "jsonpath={.webhooks[?(@.name=='added.lictor.dev')].clientConfig.caBundle}";
    harness.eventually("a caBundle in the added webhook", seconds(60), || {
        let bundle = harness.kubectl(&["get", "validatingwebhookconfiguration/lictor-injector", "-o", bundle])?;
        if bundle.is_empty() { Err("it has none".to_owned()) } else { Ok(()) }
    })
}

fn chart_with_added_webhook(harness: &Harness) -> Outcome<String> {
    let chart = harness.scratch("next-chart")?.display().to_string();
    let source = repository().join("charts/lictor").display().to_string();
    harness.run(seconds(10), &["cp", "-rT", &source, &chart])?;

    let templates = fs::read_dir(format!("{chart}/templates")).map_err(|error| error.to_string())?;
    for path in templates.flatten().map(|entry| entry.path()) {
        let text = fs::read_to_string(&path).unwrap_or_default();
        if let Some((before, validating)) = text.split_once("kind: ValidatingWebhookConfiguration") {
            let validating = validating.replacen("webhooks:\n", ADDED_WEBHOOK, 1);
            let changed = format!("{before}kind: ValidatingWebhookConfiguration{validating}");
            return fs::write(path, changed).map(|()| chart).map_err(|error| error.to_string());
        }
    }
    Err("the chart has no validating webhook".to_owned())
}

fn doctor_names_what_a_downgrade_ignores(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    plugin::check(harness, "doctor --downgrade", 0, "nothing is in use")?;

    harness.kubectl(&["annotate", "namespace", TRANSPARENT, "lictor.dev/mtls=permissive"])?;
    plugin::check(harness, "doctor --downgrade", 1, "ignores the annotation lictor.dev/mtls")?;

    // The log that the old servers replay then has an entry of that feature, and its removal.
    let mode =
        || Ok::<_, String>(fixture.consul("GET", "/v1/config/service-defaults/api", None)?.body.contains("permissive"));
    harness.eventually(
        "a permissive entry",
        seconds(30),
        || if mode()? { Ok(()) } else { Err("strict".to_owned()) },
    )?;
    harness.kubectl(&["annotate", "namespace", TRANSPARENT, "lictor.dev/mtls-"])?;
    harness.eventually(
        "a strict entry",
        seconds(30),
        || if mode()? { Err("permissive".to_owned()) } else { Ok(()) },
    )?;

    plugin::check(harness, "doctor --downgrade", 0, "nothing is in use").map(drop)
}

fn roll_back(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let released = format!("ci.local/lictor:release-{}", V0_6_0.version);
    let caller = harness.process_of(TRANSPARENT, "caller")?;
    let calls = harness.start_load("rollback", &caller, "http://api", 10, 1)?;
    let writes = fixture.start_writes("rollback", &[])?;

    helm(
        harness,
        &documented("upgrade.md", "helm rollback", "REVISION", "")?.replace("REVISION", REVISION_BEFORE_UPGRADE),
    )?;
    wait_for_servers(fixture, &released)?;
    restart(harness, &["deployment/api"])?;

    calls.wait_for(harness, calls.sent()? + 20)?;
    let calls = calls.stop_without_loss(harness)?;
    let writes = writes.finish(&fixture.server_addresses()?)?.without_failures()?;
    harness.log(&format!("summary: rollback to 0.6.0: {calls}; writes: {writes}, none lost"));

    restart(harness, &["deployment/caller"])?;
    let images = harness.kubectl(&[
        "get",
        "pods",
        "-n",
        TRANSPARENT,
        "-o",
        "jsonpath={.items[*].spec.initContainers[-1].image}",
    ])?;
    if !images.contains(&released) {
        return Err(format!("the sidecars have the images {images}"));
    }

    // The old operator owns what the new one has written.
    let caller = harness.process_of(TRANSPARENT, "caller")?;
    harness.wait_for_response(&caller, "http://api", "api on")?;
    harness.kubectl(&["delete", "-n", TRANSPARENT, "serviceintentions/api", "--timeout=25s"])?;
    harness.eventually("a deleted intention to stop calls", seconds(60), || {
        harness.get(&caller, "http://api", &[]).map_or(Ok(()), Err)
    })
}

fn restart(harness: &Harness, workloads: &[&str]) -> Outcome {
    harness.kubectl(&[&["rollout", "restart", "-n", TRANSPARENT], workloads].concat())?;

    harness.wait_for_rollouts(TRANSPARENT, workloads)
}

fn wait_for_servers(fixture: &Fixture, image: &str) -> Outcome {
    let harness = &fixture.harness;

    harness.eventually(&format!("three ready servers with {image}"), seconds(480), || {
        let columns =
            "jsonpath={range .items[*]}{.spec.containers[0].image}={.status.containerStatuses[0].ready} {end}";
        let states = harness.kubectl(&["get", "pods", "-n", SYSTEM, "-l", SERVER_SELECTOR, "-o", columns])?;
        if states.matches(&format!("{image}=true")).count() == 3 { Ok(()) } else { Err(states) }
    })?;
    install::wait_for_datacenter(fixture)
}
