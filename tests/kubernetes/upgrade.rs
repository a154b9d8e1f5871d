//! An installation of release 0.1.0, with its own chart, CRD and binary, is upgraded by `helm upgrade` alone.
//!
//! That release works only with the DNS domain `cluster.local`, so this phase replaces the cluster and runs last.

use std::{env, process::Command};

use lictor_tests::tools;
use serde_json::json;

use crate::{
    Fixture,
    harness::{Harness, Outcome, repository},
    images::{self, LictorImage},
    install::{self, RELEASE, SERVER_SELECTOR},
    manifests::{self, APPS, DATACENTER, SYSTEM},
    mesh, seconds, workloads,
};

const COMMIT: &str = "8a3edec";
const OLD_REPOSITORY: &str = "ci.local/lictor";
const OLD_TAG: &str = "old";

pub(crate) fn release_keeps_its_data(fixture: &Fixture) -> Outcome {
    let Ok(binary) = env::var("LICTOR_OLD_BINARY") else {
        fixture.harness.log("summary: the upgrade from 0.1.0 was skipped: LICTOR_OLD_BINARY is not set");
        return Ok(());
    };
    // The cached token is that of the previous datacenter.
    fixture.token.take();
    fixture.harness.script(seconds(60), &["stop"])?;
    fixture.harness.domain = "cluster.local";
    install::node(fixture)?;
    install_release(&fixture.harness, &binary)?;
    install::wait_for_datacenter(fixture)?;
    workloads::become_ready(fixture)?;
    fixture.intention("allow")?;
    mesh::wait_for_call(&fixture.harness, seconds(60))?;
    let roots = fixture.get_json("/v1/connect/ca/roots")?["ActiveRootID"].take();

    upgrade_under_writes(fixture)?;
    if fixture.get_json("/v1/connect/ca/roots")?["ActiveRootID"] != roots {
        return Err("the upgrade replaced the mesh CA".to_owned());
    }
    // The old sidecars still have the intention, and follow the new servers.
    mesh::wait_for_call(&fixture.harness, seconds(10))?;
    fixture.intention("deny")?;
    fixture.harness.eventually("a deny to reach the old sidecars", seconds(60), || {
        mesh::wait_for_call(&fixture.harness, seconds(5)).map_or(Ok(()), |()| Err("calls succeed".to_owned()))
    })?;

    let crds = repository().join("crds").display().to_string();
    fixture.harness.kubectl(&["apply", "--server-side", "--force-conflicts", "-f", &crds])?;
    fixture.harness.eventually("a status with the fields of the new CRD", seconds(60), || {
        let status = fixture.harness.kubectl_json(&["get", "cdc", DATACENTER, "-n", SYSTEM])?["status"].take();
        if status["members"][0]["version"].is_string() { Ok(()) } else { Err(status.to_string()) }
    })?;
    install::uninstall(fixture)
}

/// Installs the release's CRD and chart, as the repository's history has them, and creates a datacenter.
fn install_release(harness: &Harness, binary: &str) -> Outcome {
    images::load_once(harness, &format!("{OLD_REPOSITORY}:{OLD_TAG}"), binary)?;
    let (archive, scratch) = (harness.scratch("release.tar")?, harness.scratch("")?);
    let mut export = Command::new("git");
    export.current_dir(repository()).args(["archive", "--prefix=release/", "--output"]).arg(&archive);
    tools::captured(export.args([COMMIT, "charts", "crds"]), seconds(30))?;
    tools::captured(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&scratch), seconds(30))?;
    let [crds, chart] = ["release/crds", "release/charts/lictor"].map(|path| scratch.join(path).display().to_string());
    harness.kubectl(&["apply", "--server-side", "-f", &crds])?;
    harness.kubectl(&["wait", "--for=condition=Established", "crd/consuldatacenters.lictor.dev", "--timeout=20s"])?;
    harness.apply(&manifests::namespace(SYSTEM))?;
    let image = format!("image.repository={OLD_REPOSITORY},image.tag={OLD_TAG}");
    harness.run(seconds(150), &["helm", "install", RELEASE, &chart, "-n", SYSTEM, "--set", &image, "--wait"])?;
    let spec = json!({"servers": {"storage": {"size": "1Gi"}}, "inject": {"namespaces": [APPS]}});
    harness.apply(&manifests::object("lictor.dev/v1alpha1", "ConsulDatacenter", SYSTEM, DATACENTER, spec))
}

/// Writes may fail, because server pods of 0.1.0 stop without draining.
fn upgrade_under_writes(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let writes = fixture.start_writes("upgrade", &["--connect-timeout", "1"])?;
    let (chart, image) = (repository().join("charts/lictor").display().to_string(), LictorImage::from_env()?);
    let upgrade = ["helm", "upgrade", RELEASE, &chart, "-n", SYSTEM, "--reuse-values", "--wait", "--set"];
    harness.run(seconds(150), &[&upgrade[..], &[&image.helm_values()?]].concat())?;
    harness.eventually("three servers with the new image", seconds(300), || {
        let column = "jsonpath={.items[*].spec.containers[0].image}";
        let images = harness.kubectl(&["get", "pods", "-n", SYSTEM, "-l", SERVER_SELECTOR, "-o", column])?;
        if images.split(' ').eq([image.name.as_str(); 3]) { Ok(()) } else { Err(images) }
    })?;
    install::wait_for_datacenter(fixture)?;
    let writes = writes.finish(&fixture.server_addresses()?)?;
    harness.log(&format!("summary: upgrade from 0.1.0: writes: {writes}, none lost"));
    Ok(())
}
