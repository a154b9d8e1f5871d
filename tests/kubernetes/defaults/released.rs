//! The version `lictor.dev/v1` changes nothing that an earlier release has stored, or that its manifests create.
//!
//! The twin of each datacenter is its own spec under the CRD of its release. No server runs: the volumes' class does not
//! exist, so the pods stay pending.

use std::{collections::BTreeMap, fs};

use lictor_tests::released::{self, Release, V0_1_0};
use serde_json::{Value, json};

use crate::{
    Fixture,
    harness::{Harness, Outcome, parse, repository},
    images::LictorImage,
    install,
    manifests::{self, SYSTEM},
    seconds, upgrade,
};

const STORED: &str = "lictor.dev/v1alpha1";
const V1: &str = "lictor.dev/v1";
/// Without a version, kubectl and Velero use the newest.
const RESOURCE: &str = "consuldatacenters.lictor.dev";

/// What a tool does to a datacenter that it does not mean to change. `$NAME` is the datacenter, `$OLD` and `$NEW` its
/// manifest with either version, and `$BACKUP` the object as the CRD of its release has served it.
const OPERATIONS: [(&str, &str); 12] = [
    ("merge-patch", r#"kubectl patch cdc $NAME --type=merge -p '{"spec": {"paused": false}}'"#),
    ("json-patch", r#"kubectl patch cdc $NAME --type=json -p '[{"op": "add", "path": "/spec/inject", "value": {}}]'"#),
    ("edit", "KUBE_EDITOR='sed -i \"s/^metadata:/metadata:\\n  labels: {edited: once}/\"' kubectl edit cdc $NAME"),
    ("scale", "kubectl scale cdc $NAME --replicas=1"),
    ("annotate", "kubectl annotate cdc $NAME --overwrite example.test/note=1"),
    ("apply", "kubectl apply -f $OLD"),
    ("apply-v1", "kubectl apply -f $NEW"),
    ("server-side", "kubectl apply --server-side --force-conflicts -f $OLD"),
    ("server-side-v1", "kubectl apply --server-side --force-conflicts -f $NEW"),
    ("export", "kubectl get cdc $NAME -o json | kubectl replace -f -"),
    // Velero saves an object as the API server serves it, and creates it again without its UID, version and status.
    ("restore", "kubectl get cdc $NAME -o json > $BACKUP.new; kubectl delete cdc $NAME; kubectl create -f $BACKUP.new"),
    ("restore-old", "kubectl delete cdc $NAME; kubectl create -f $BACKUP"),
];

/// No operator runs, so each operation is the first write of its object since the upgrade.
pub(crate) fn stored_datacenters_survive_every_operation(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    harness.apply(&manifests::namespace(SYSTEM))?;

    let mut stored = BTreeMap::new();
    let mut created = Vec::new();
    for release in released::ALL {
        let directory = upgrade::export(harness, release)?;
        let definition = format!("{directory}/crds/lictor.dev_consuldatacenters.yaml");
        harness.kubectl(&["apply", "--server-side", "--force-conflicts", "-f", &definition])?;
        wait_until_served(harness, &definition)?;

        let names = OPERATIONS.map(|(operation, _)| name(release, operation));
        harness.apply(&manifests::list(names.iter().map(|name| manifest(STORED, name))))?;
        // Only the objects of this release, because a later CRD adds its defaults to the others.
        stored.extend(datacenters(harness)?.into_iter().filter(|(name, _)| names.contains(name)));

        for manifest in documented_manifests(harness, &directory)? {
            let spec = dry_run(harness, &manifest)?;
            created.push((release, manifest, spec));
        }
    }

    upgrade::upgrade_crds(harness)?;
    wait_until_served(harness, &repository().join("crds/lictor.dev_consuldatacenters.yaml").display().to_string())?;

    for release in released::ALL {
        for (operation, command) in OPERATIONS {
            let name = name(release, operation);
            run(harness, command, &name, &stored[&name])?;
        }
    }
    let current = datacenters(harness)?;
    for (name, before) in &stored {
        require_same_meaning(name, &before["spec"], &current[name]["spec"])?;
    }

    for (release, manifest, spec) in &created {
        require_same_meaning(&format!("{manifest} of {}", release.version), spec, &dry_run(harness, manifest)?)?;
    }
    harness.log(&format!(
        "summary: {} stored datacenters and {} manifests keep their meaning",
        stored.len(),
        created.len()
    ));

    new_datacenter_has_the_new_defaults(harness)?;
    harness.kubectl(&["delete", "-n", SYSTEM, RESOURCE, "--all", "--wait=false"]).map(drop)
}

/// Under the current operator, no operation changes the servers of a datacenter that a release's chart has created.
pub(crate) fn servers_keep_their_revision(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let chart = repository().join("charts/lictor").display().to_string();
    let image = LictorImage::from_env()?.helm_values()?;

    // The chart of 0.1.0 creates no datacenter.
    for release in released::ALL.into_iter().filter(|release| *release != V0_1_0) {
        let name = name(release, "helm");
        let values = json!({"replicas": 1, "datacenter": {"name": name, "spec": manifest(STORED, &name)["spec"]}});
        let values = harness.write("values.json", &values.to_string())?;
        let old_chart = format!("{}/charts/lictor", upgrade::export(harness, release)?);

        // Its operator never starts, because no node has that image.
        harness.run(
            seconds(60),
            &["helm", "install", install::RELEASE, &old_chart, "-n", SYSTEM, "--skip-crds", "-f", &values],
        )?;
        let before = datacenters(harness)?.remove(&name).ok_or("the chart has created no datacenter")?;
        let upgrade = ["helm", "upgrade", install::RELEASE, &chart, "-n", SYSTEM, "--reuse-values", "--set", &image];
        harness.run(seconds(60), &upgrade)?;
        require_same_meaning(&name, &before["spec"], &datacenters(harness)?[&name]["spec"])?;

        let revision = wait_for_revision(harness, &name)?;
        for (operation, command) in OPERATIONS {
            run(harness, command, &name, &before)?;
            require_same_meaning(&name, &before["spec"], &datacenters(harness)?[&name]["spec"])?;

            // A restore creates the keys again, whose digest is part of the servers' template.
            if !operation.starts_with("restore") && wait_for_revision(harness, &name)? != revision {
                return Err(format!("{operation} has changed the servers of {name}"));
            }
        }

        harness.kubectl(&["delete", "-n", SYSTEM, RESOURCE, &name])?;
        harness.run(seconds(90), &["helm", "uninstall", install::RELEASE, "-n", SYSTEM, "--wait"])?;
    }
    Ok(())
}

fn new_datacenter_has_the_new_defaults(harness: &Harness) -> Outcome {
    let spec = dry_run(harness, &manifest(V1, "new"))?;
    if spec["profile"] != "Kubernetes" || spec["membership"] != "Label" || spec["sourceAddress"] != "Caller" {
        return Err(format!("a new datacenter of {V1} has the spec {spec}"));
    }

    // `replace` drops the stored values, so the defaults of `v1` would rename the services.
    let file = harness.write("replacement.json", &manifest(V1, &name(V0_1_0, "apply")).to_string())?;
    match harness.kubectl(&["replace", "-f", &file]) {
        Err(error) if error.contains("spec.inject.namespaceSelector") => Ok(()),
        Ok(output) | Err(output) => Err(format!("the change from Listed to Label is not rejected: {output}")),
    }
}

fn name(release: Release, operation: &str) -> String {
    format!("r{}-{operation}", release.version.replace('.', ""))
}

fn manifest(version: &str, name: &str) -> Value {
    let spec = json!({"servers": {"replicas": 1, "storage": {"storageClassName": "absent"}}});
    manifests::object(version, "ConsulDatacenter", SYSTEM, name, spec)
}

/// Runs one of [`OPERATIONS`] on the datacenter that was `stored`.
fn run(harness: &Harness, command: &str, name: &str, stored: &Value) -> Outcome {
    let mut backup = manifests::object(STORED, "ConsulDatacenter", SYSTEM, name, stored["spec"].clone());
    backup["metadata"]["annotations"] = stored["metadata"]["annotations"].clone();
    let backup = harness.write("backup.json", &backup.to_string())?;
    let old = harness.write("old.json", &manifest(STORED, name).to_string())?;
    let new = harness.write("new.json", &manifest(V1, name).to_string())?;

    let script = format!(
        "kubectl() {{ command kubectl -n {SYSTEM} \"$@\"; }}; NAME={name} OLD={old} NEW={new} BACKUP={backup}; {command}"
    );
    harness.run(seconds(60), &["bash", "-e", "-o", "pipefail", "-c", &script]).map(drop)
}

/// By name.
fn datacenters(harness: &Harness) -> Outcome<BTreeMap<String, Value>> {
    let mut list = harness.kubectl_json(&["get", "-n", SYSTEM, "consuldatacenters.v1alpha1.lictor.dev"])?;
    let items = list["items"].as_array_mut().into_iter().flatten().map(Value::take);
    Ok(items.map(|item| (item["metadata"]["name"].as_str().unwrap_or_default().to_owned(), item)).collect())
}

/// The spec that the API server would store for a new datacenter.
fn dry_run(harness: &Harness, manifest: &Value) -> Outcome<Value> {
    let mut manifest = manifest.clone();
    manifest["metadata"] = json!({"name": "dry-run", "namespace": SYSTEM});
    let file = harness.write("dry-run.json", &manifest.to_string())?;
    Ok(harness.kubectl_json(&["create", "--dry-run=server", "-f", &file])?["spec"].take())
}

/// The datacenters of a release's README, guides and example values. The values must render alike in the current chart.
fn documented_manifests(harness: &Harness, directory: &str) -> Outcome<Vec<Value>> {
    let pages = harness.run(seconds(20), &["grep", "-rl", "--include=*.md", "^kind: ConsulDatacenter", directory])?;
    let mut found = Vec::new();
    for path in pages.lines() {
        let page = fs::read_to_string(path).map_err(|error| format!("failed to read {path}: {error}"))?;
        for (start, _) in page.match_indices("apiVersion: lictor.dev/v1alpha1\nkind: ConsulDatacenter") {
            let lines = page[start..].lines().take_while(|line| !["```", "---", "EOF", "END"].contains(line));
            found.push(to_json(harness, &Vec::from_iter(lines).join("\n"))?);
        }
    }

    let values = format!("{directory}/examples/shop/values.yaml");
    if fs::exists(&values).unwrap_or_default() {
        let render = |chart: &str| {
            let template = ["helm", "template", "lictor", chart, "-s", "templates/datacenter.yaml", "-f", &values];
            to_json(harness, &harness.run(seconds(30), &template)?)
        };
        let old = render(&format!("{directory}/charts/lictor"))?;
        let new = render(&repository().join("charts/lictor").display().to_string())?;
        if (&old["apiVersion"], &old["spec"]) != (&new["apiVersion"], &new["spec"]) {
            return Err(format!("{values} rendered {old}, and now renders {new}"));
        }
        found.push(old);
    }

    if found.is_empty() { Err(format!("{directory} documents no datacenter")) } else { Ok(found) }
}

fn to_json(harness: &Harness, yaml: &str) -> Outcome<Value> {
    let file = harness.write("document.yaml", yaml)?;
    parse(&harness.kubectl(&["create", "--dry-run=client", "--validate=false", "-o=json", "-f", &file])?)
}

/// `after` may only add defaults to `before`, and those must be the ones that it had in effect.
fn require_same_meaning(what: &str, before: &Value, after: &Value) -> Outcome {
    let profile = before["profile"].as_str().unwrap_or("Lictor");
    let has_old_defaults = after["membership"] == "Listed" && after["sourceAddress"] == "Pod";
    if contains(after, before) && after["profile"] == profile && has_old_defaults {
        return Ok(());
    }
    Err(format!("the spec of {what} was {before}, and is {after}"))
}

fn contains(whole: &Value, part: &Value) -> bool {
    match part.as_object() {
        Some(fields) => fields.iter().all(|(key, value)| contains(&whole[key], value)),
        None => whole == part,
    }
}

/// The API server takes a moment to apply a new schema, whose defaults tell it from the previous one.
fn wait_until_served(harness: &Harness, definition: &str) -> Outcome {
    harness.wait_for_definition(RESOURCE)?;
    let definition = harness.kubectl_json(&["create", "--dry-run=client", "--validate=false", "-f", definition])?;
    let fields = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"];

    harness.eventually("the new schema", seconds(30), || {
        // kubectl caches the versions of a group.
        harness.kubectl(&["api-resources", "--api-group=lictor.dev"])?;
        let spec = dry_run(harness, &manifest(STORED, "probe"))?;
        let mut defaulted = fields.as_object().into_iter().flatten().filter(|(_, field)| !field["default"].is_null());
        defaulted
            .find(|(name, _)| spec[name].is_null())
            .map_or(Ok(()), |(name, _)| Err(format!("{name} has no default")))
    })
}

/// The revision of the servers, once the operator has reconciled the current spec.
fn wait_for_revision(harness: &Harness, name: &str) -> Outcome<Value> {
    harness.eventually("the operator to reconcile", seconds(90), || {
        let datacenter = harness.kubectl_json(&["get", "-n", SYSTEM, RESOURCE, name])?;
        let set = harness.kubectl_json(&["get", "-n", SYSTEM, "statefulset", &format!("{name}-server")])?;

        let is_observed = |object: &Value| object["status"]["observedGeneration"] == object["metadata"]["generation"];
        if is_observed(&datacenter) && is_observed(&set) {
            return Ok(set["status"]["updateRevision"].clone());
        }
        Err(datacenter["status"].to_string())
    })
}
