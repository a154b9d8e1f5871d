//! An installation of an earlier release, with its own chart, CRDs and binary, is upgraded with `helm upgrade`.

use std::process::Command;

use lictor_tests::{
    released::{Release, V0_1_0},
    tools,
};
use serde_json::{Value, json};

use crate::{
    Fixture,
    fleet::{CLIENTS, IDLE},
    harness::{Harness, Outcome, repository},
    images::{self, LictorImage},
    install::{self, CNI_NAMESPACE, RELEASE, SERVER_SELECTOR},
    manifests::{self, API, APPS, DATACENTER, SYSTEM, TRANSPARENT, Workload},
    mesh, seconds, volume_backup, workloads,
};

const API_VERSION: &str = "lictor.dev/v1alpha1";
/// The Secrets that the released operator generates, without the datacenter's prefix.
const SECRETS: [&str; 3] = ["seal-key", "server-ca", "bootstrap-token"];

/// Installs release 0.1.0, with two workloads that call each other.
pub(crate) fn install_0_1_0(fixture: &Fixture) -> Outcome {
    install_chart(&fixture.harness, V0_1_0, &[])?;
    let spec = json!({"servers": {"storage": {"size": "1Gi"}}, "inject": {"namespaces": [APPS]}});
    fixture.harness.apply(&manifests::object(API_VERSION, "ConsulDatacenter", SYSTEM, DATACENTER, spec))?;
    start_workloads(fixture)
}

/// Helm alone upgrades it; the CRDs follow afterwards.
pub(crate) fn from_0_1_0(fixture: &Fixture) -> Outcome {
    // Writes may fail, because server pods of 0.1.0 stop without draining.
    let writes = fixture.start_writes("upgrade", &["--connect-timeout", "1"])?;
    upgrade_chart(fixture)?;
    let writes = writes.finish(&fixture.server_addresses()?)?;
    fixture.harness.log(&format!("summary: upgrade from 0.1.0: writes: {writes}, none lost"));
    old_sidecars_follow_new_servers(fixture)?;
    upgrade_crds(&fixture.harness)?;
    wait_for_reported_version(&fixture.harness)
}

/// Installs 0.2.0 or later, with the CNI plugin, transparent workloads and a ServiceIntentions, and takes a backup.
pub(crate) fn install(fixture: &Fixture, release: Release) -> Outcome {
    let harness = &fixture.harness;
    install_chart(harness, release, &["--set", &format!("cni.enabled=true,cni.namespace={CNI_NAMESPACE}")])?;
    harness.apply(&manifests::datacenter())?;
    start_workloads(fixture)?;

    let (caller, quick) = (Workload::transparent("caller", IDLE).pure_client(), Workload::transparent("quick-tp", API));
    harness.apply(&manifests::list([
        manifests::namespace(TRANSPARENT),
        caller.account(),
        caller.deployment(1),
        quick.account(),
        quick.service(),
        quick.deployment(1),
        manifests::allow(TRANSPARENT, quick.name, CLIENTS),
    ]))?;
    harness.wait_for_rollouts(TRANSPARENT, &["deployment/caller", "deployment/quick-tp"])?;
    wait_for_transparent_call(harness)?;

    volume_backup::take(fixture)
}

/// Follows the upgrade guide: the chart, the CRDs, and then a workload. No write fails, and no Secret changes.
pub(crate) fn follow_the_guide(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let secrets = secret_contents(harness)?;
    let writes = fixture.start_writes("upgrade", &[])?;
    upgrade_chart(fixture)?;
    upgrade_crds(harness)?;
    let writes = writes.finish(&fixture.server_addresses()?)?.without_failures()?;
    harness.log(&format!("summary: upgrade: writes: {writes}, none lost"));
    wait_for_reported_version(harness)?;
    if secret_contents(harness)? != secrets {
        return Err(format!("the upgrade changed one of the Secrets {SECRETS:?}"));
    }
    old_sidecars_follow_new_servers(fixture)?;

    // The old caller reaches a pod with the new sidecar, which the new CNI plugin has redirected.
    wait_for_transparent_call(harness)?;
    harness.kubectl(&["rollout", "restart", "-n", TRANSPARENT, "deployment/quick-tp"])?;
    harness.wait_for_rollouts(TRANSPARENT, &["deployment/quick-tp"])?;
    wait_for_transparent_call(harness)?;
    // The new operator owns the config entry that the old one wrote.
    harness.kubectl(&["delete", "-n", TRANSPARENT, "serviceintentions/quick-tp", "--timeout=25s"])?;
    let caller = harness.process_of(TRANSPARENT, "caller")?;
    harness.eventually("a deleted intention to stop calls", seconds(60), || {
        harness.get(&caller, "http://quick-tp", &[]).map_or(Ok(()), Err)
    })
}

/// Installs the release's CRDs and chart, as the repository's history has them.
pub(crate) fn install_chart(harness: &Harness, release: Release, helm_flags: &[&str]) -> Outcome {
    let image = images::load_release(harness, release)?;
    let directory = export(harness, release)?;
    let [crds, chart] = ["crds", "charts/lictor"].map(|path| format!("{directory}/{path}"));
    harness.kubectl(&["apply", "--server-side", "-f", &crds])?;
    harness.wait_for_definition("consuldatacenters.lictor.dev")?;
    harness.apply(&manifests::namespace(SYSTEM))?;
    let install = ["helm", "install", RELEASE, &chart, "-n", SYSTEM, "--set", &image.helm_values()?, "--wait"];
    harness.run(seconds(150), &[&install[..], helm_flags].concat()).map(drop)
}

/// Writes the release's files to a scratch directory, and returns its path.
pub(crate) fn export(harness: &Harness, release: Release) -> Outcome<String> {
    let (archive, scratch) = (harness.scratch("release.tar")?, harness.scratch("")?);
    let prefix = format!("release-{}", release.version);

    let mut git = Command::new("git");
    git.current_dir(repository()).args(["archive", &format!("--prefix={prefix}/"), "--output"]).arg(&archive);
    tools::captured(git.arg(release.commit), seconds(30))?;
    tools::captured(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&scratch), seconds(30))?;

    Ok(scratch.join(prefix).display().to_string())
}

fn start_workloads(fixture: &Fixture) -> Outcome {
    install::wait_for_datacenter(fixture)?;
    workloads::become_ready(fixture)?;
    fixture.intention("allow")?;
    mesh::wait_for_call(&fixture.harness, seconds(60))
}

pub(crate) fn upgrade_crds(harness: &Harness) -> Outcome {
    let crds = repository().join("crds").display().to_string();
    harness.kubectl(&["apply", "--server-side", "--force-conflicts", "-f", &crds]).map(drop)
}

pub(crate) fn upgrade_operator(harness: &Harness) -> Outcome {
    let chart = repository().join("charts/lictor").display().to_string();
    let image = LictorImage::from_env()?.helm_values()?;

    let upgrade = ["helm", "upgrade", RELEASE, &chart, "-n", SYSTEM, "--reuse-values", "--wait", "--set", &image];
    harness.run(seconds(150), &upgrade).map(drop)
}

/// Returns once every server runs the new image. The mesh CA must stay the same.
fn upgrade_chart(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let root = || fixture.get_json("/v1/connect/ca/roots").map(|mut roots| roots["ActiveRootID"].take());
    let before = root()?;
    upgrade_operator(harness)?;

    let image = LictorImage::from_env()?;
    harness.eventually("three servers with the new image", seconds(300), || {
        let column = "jsonpath={.items[*].spec.containers[0].image}";
        let images = harness.kubectl(&["get", "pods", "-n", SYSTEM, "-l", SERVER_SELECTOR, "-o", column])?;
        if images.split(' ').eq([image.name.as_str(); 3]) { Ok(()) } else { Err(images) }
    })?;
    // The datacenter's status can still describe the last pod's predecessor.
    let ready = ["kubectl", "wait", "pods", "-n", SYSTEM, "-l", SERVER_SELECTOR, "--for=condition=Ready"];
    harness.run(seconds(105), &[&ready[..], &["--timeout=100s"]].concat())?;
    install::wait_for_datacenter(fixture)?;
    if root()? == before { Ok(()) } else { Err("the upgrade replaced the mesh CA".to_owned()) }
}

/// The old sidecars still have the intention, and receive a change of it.
fn old_sidecars_follow_new_servers(fixture: &Fixture) -> Outcome {
    mesh::wait_for_call(&fixture.harness, seconds(10))?;
    fixture.intention("deny")?;
    fixture.harness.eventually("a deny to reach the old sidecars", seconds(60), || {
        mesh::wait_for_call(&fixture.harness, seconds(5)).map_or(Ok(()), |()| Err("calls succeed".to_owned()))
    })
}

/// The CRD of release 0.1.0 has no field for the version.
fn wait_for_reported_version(harness: &Harness) -> Outcome {
    harness.eventually("a status with the new version of every server", seconds(60), || {
        let status = harness.kubectl_json(&["get", "cdc", DATACENTER, "-n", SYSTEM])?["status"].take();
        let is_current = (0..3).all(|ordinal| status["members"][ordinal]["version"] == env!("CARGO_PKG_VERSION"));
        if is_current { Ok(()) } else { Err(status.to_string()) }
    })
}

fn wait_for_transparent_call(harness: &Harness) -> Outcome {
    let expected = format!("api on {}", harness.pod(TRANSPARENT, "quick-tp")?.name);
    harness.wait_for_response(&harness.process_of(TRANSPARENT, "caller")?, "http://quick-tp", &expected)
}

fn secret_contents(harness: &Harness) -> Outcome<Vec<Value>> {
    let get = |name| harness.kubectl_json(&["get", "secret", &format!("{DATACENTER}-{name}"), "-n", SYSTEM]);
    SECRETS.into_iter().map(|name| Ok(get(name)?["data"].take())).collect()
}
