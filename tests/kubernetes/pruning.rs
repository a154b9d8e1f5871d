//! Argo CD prunes and deletes Applications that have their datacenter's name, and nothing irreplaceable goes with them.

pub(crate) mod argo;

use lictor_tests::released::V0_5_0;
use serde_json::json;

use crate::{
    Fixture,
    harness::{Harness, Outcome, repository},
    manifests::{self, SYSTEM},
    seconds,
    tutorial::read,
    upgrade,
};
use argo::Application;

/// What stays in a repository, so that it is never empty.
const FILLER: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: filler}\n";
/// The datacenter that release 0.5.0 creates for the later phases.
const UPGRADED: &str = "upgraded";

/// The control: under release 0.5.0 this Argo CD deletes the keys and the volume, so the other phases can fail.
pub(crate) fn release_loses_its_keys_and_volume(Fixture { harness, .. }: &Fixture) -> Outcome {
    upgrade::install_chart(harness, V0_5_0, &[])?;
    create(harness, "control")?;
    create(harness, UPGRADED)?;

    let application = Application { harness, name: "control", tracking: "label" };
    application.sync(&datacenter("control"))?;
    if irreplaceable(harness, "control")?.iter().any(|object| object.starts_with("Secret")) {
        return Err("Argo CD has left a key".to_owned());
    }

    prune_datacenter(&application)?;
    application.delete()?;
    match irreplaceable(harness, "control")? {
        left if left.is_empty() => Ok(()),
        left => Err(format!("Argo CD has left {left:?}")),
    }
}

pub(crate) fn upgrade_protects_an_existing_datacenter(Fixture { harness, .. }: &Fixture) -> Outcome {
    upgrade::upgrade_crds(harness)?;
    upgrade::upgrade_operator(harness)?;

    // The selector that the manual gives.
    let selector = format!("app.kubernetes.io/name=lictor,lictor.dev/datacenter={UPGRADED}");
    harness.eventually("the new labels", seconds(90), || {
        let names = harness.kubectl(&["get", "secrets", "-n", SYSTEM, "-l", &selector, "-o=name"])?;
        if names.lines().count() == 3 { Ok(()) } else { Err(names) }
    })?;

    survives(&Application { harness, name: UPGRADED, tracking: "label" })
}

pub(crate) fn new_datacenter_survives(Fixture { harness, .. }: &Fixture, tracking: &str) -> Outcome {
    create(harness, tracking)?;
    survives(&Application { harness, name: tracking, tracking })
}

/// The CRDs and the chart's datacenter leave the repository, as with `skipCrds` or values that lose `datacenter.name`.
pub(crate) fn definitions_and_the_charts_datacenter_stay(Fixture { harness, .. }: &Fixture) -> Outcome {
    let chart = repository().join("charts/lictor").display().to_string();
    let values = "datacenter.name=chart,datacenter.spec.servers.replicas=1,datacenter.spec.deletionPolicy=Delete";
    let template =
        ["helm", "template", "lictor", &chart, "-n", SYSTEM, "-s", "templates/datacenter.yaml", "--set", values];
    let rendered = harness.run(seconds(30), &template)?;
    let definition = read("crds/consul.hashicorp.com_serviceintentions.yaml")?;

    // Argo CD marks no CRD itself, but prunes one that has this label, such as from Kustomize's `commonLabels`.
    let label = "app.kubernetes.io/instance=chart";
    harness.kubectl(&["label", "crd/serviceintentions.consul.hashicorp.com", label])?;

    for tracking in ["label", "annotation"] {
        let application = Application { harness, name: "chart", tracking };
        application.sync(&format!("{definition}\n{rendered}"))?;
        application.sync(FILLER)?;
        application.delete()?;

        harness.kubectl(&[
            "get",
            "-n",
            SYSTEM,
            "consuldatacenter/chart",
            "crd/serviceintentions.consul.hashicorp.com",
        ])?;
    }
    Ok(())
}

/// Syncs the datacenter, prunes it and deletes the Application. The datacenter then starts again with its state.
fn survives(application: &Application<'_>) -> Outcome {
    let Application { harness, name, .. } = *application;
    let state = || harness.kubectl(&["get", "-n", SYSTEM, "consuldatacenter", name, "-o=jsonpath={.status.state.id}"]);
    let before = (irreplaceable(harness, name)?, state()?);
    if before.0.len() != 4 || before.1.is_empty() {
        return Err(format!("the datacenter is incomplete: {before:?}"));
    }

    let settings = || {
        let spec = harness.kubectl_json(&["get", "-n", SYSTEM, "consuldatacenter", name])?["spec"].take();
        let set = harness.kubectl_json(&["get", "-n", SYSTEM, "statefulset", &format!("{name}-server")])?;
        Outcome::Ok((spec, set["status"]["updateRevision"].clone()))
    };
    let unsynced = settings()?;
    let status = application.sync(&datacenter(name))?;
    if settings()? != unsynced {
        return Err(format!("the sync has changed the spec or the servers' revision from {unsynced:?}"));
    }
    if status["resources"].as_array().map(Vec::len) != Some(1) {
        return Err(format!("Argo CD takes other objects for the Application's: {:#}", status["resources"]));
    }

    prune_datacenter(application)?;
    let status = application.sync(FILLER)?;
    if status["sync"]["status"] != "Synced" {
        return Err(format!("the retained objects keep the Application out of sync: {:#}", status["resources"]));
    }
    application.delete()?;

    create(harness, name)?;
    let after = (irreplaceable(harness, name)?, state()?);
    if after != before {
        return Err(format!("the datacenter had {before:?}, and has {after:?}"));
    }
    harness.kubectl(&["delete", "-n", SYSTEM, "consuldatacenter", name]).map(drop)
}

fn prune_datacenter(application: &Application<'_>) -> Outcome {
    application.sync(FILLER)?;

    let pod = format!("pod/{}-server-0", application.name);
    let wait = ["kubectl", "wait", "-n", SYSTEM, "--for=delete", &pod, "--timeout=80s"];
    application.harness.run(seconds(90), &wait).map(drop)
}

fn datacenter(name: &str) -> String {
    let spec = json!({"datacenter": name, "servers": {"replicas": 1, "storage": {"size": "1Gi"}}});
    manifests::object("lictor.dev/v1alpha1", "ConsulDatacenter", SYSTEM, name, spec).to_string()
}

fn create(harness: &Harness, name: &str) -> Outcome {
    harness.apply(&datacenter(name))?;

    let wait = ["kubectl", "wait", "-n", SYSTEM, "--for=condition=Ready", "consuldatacenter", name, "--timeout=120s"];
    harness.run(seconds(130), &wait).map(drop)
}

/// The kind, UID and deletion time of each key and claim that exists.
fn irreplaceable(harness: &Harness, name: &str) -> Outcome<Vec<String>> {
    let command = format!(
        "get -n {SYSTEM} secret/{name}-seal-key secret/{name}-server-ca secret/{name}-bootstrap-token \
         pvc/data-{name}-server-0 --ignore-not-found --no-headers \
         -o=custom-columns=KIND:.kind,UID:.metadata.uid,DELETED:.metadata.deletionTimestamp"
    );

    Ok(harness.kubectl(&Vec::from_iter(command.split(' ')))?.lines().map(String::from).collect())
}
