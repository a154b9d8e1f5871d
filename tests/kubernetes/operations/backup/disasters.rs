//! The suite `disasters`: the loss of all volumes, and steps off the manual's path that must not harm the datacenter.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{S3, containers, create, replace_api, restore, wait_for_end};
use crate::{
    Fixture,
    harness::{Outcome, tail},
    install::SERVER_SELECTOR,
    manifests::{self, SYSTEM},
    operations::{
        Datacenter, NAME, RESOURCE, WORKLOADS, expect,
        install::{confine, set_intention, wait_for_call},
        traffic::start_calls,
    },
    seconds,
    writes::Writes,
};

/// The name of the schedule, and its prefix in the bucket.
const SCHEDULE: &str = "minutely";
/// Long enough for a run of the schedule and its retention.
const STALL: Duration = seconds(80);
/// How long running sidecars may take to follow a restore or a setting.
const SIDECAR_LIMIT: Duration = seconds(20);
/// The namespace of the second datacenter.
const DRILL: &str = "drill";
const INTENTIONS_PATH: &str = "/v1/config/service-intentions/api";

/// The datacenter waits for a restore, its only backup stays, and mesh calls go on.
pub(crate) fn lose_all_volumes(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    let (s3, (url, header)) = (S3::start(harness)?, datacenter.api()?);
    s3.create_secret(NAME)?;
    let writes = Writes::start(harness, "disaster", &url, &["-H", &header, "--connect-timeout", "1"])?;
    let keys = datacenter.request("GET", "/v1/kv/?keys&consistent", "")?;
    let state = datacenter.get(RESOURCE)?["status"]["state"]["id"].take();
    let (backup, file) = take_one_scheduled_backup(datacenter, &s3)?;
    // The snapshot has neither the new pod nor its token.
    replace_api(datacenter)?;
    let (containers_before, calls) = (containers(datacenter)?, start_calls(datacenter)?);

    delete_servers_and_volumes(datacenter)?;
    suspend(datacenter, false)?;
    datacenter.wait(&[("Stalled", "StateLost"), ("Ready", "StateLost")])?;
    let stalled = Instant::now();
    while stalled.elapsed() < STALL {
        let status = datacenter.wait(&[("Stalled", "StateLost")])?;
        expect("the state's phase", &status["state"]["phase"], json!("Lost"))?;
        expect("the files of the schedule", &json!(s3.list(SCHEDULE)?), json!([file]))?;
    }
    if datacenter.request("PUT", "/v1/kv/lost", "x").is_ok() {
        return Err("the empty servers acknowledged a write".to_owned());
    }
    let outage = calls.wait_for_more()?.without_failures()?;
    drop(calls);

    // Retention may replace the backup as soon as the state is back.
    suspend(datacenter, true)?;
    restore(datacenter, "lost-volumes", json!({"backupName": backup}), "Completed")?;
    let restored = Instant::now();
    wait_for_sidecars(datacenter)?;
    harness.log("the sidecars are back");
    set_intention(datacenter, "deny")?;
    wait_for_call(harness, false)?;
    let elapsed = within_limit("the sidecars obeyed a deny after the restore", restored)?;
    set_intention(datacenter, "allow")?;
    wait_for_call(harness, true)?;

    expect("the restored state's ID", &datacenter.settle()?["state"]["id"], state)?;
    let mut stored = datacenter.request("GET", "/v1/kv/?keys&consistent", "")?;
    // The writes went on until the snapshot was taken.
    let saved = keys.as_array().ok_or("no keys were listed")?;
    stored.as_array_mut().into_iter().for_each(|stored| stored.retain(|key| saved.contains(key)));
    expect("the restored keys", &stored, keys.clone())?;
    writes.wait_for_more()?;
    expect("the workloads' containers", &containers(datacenter)?, containers_before)?;
    harness.log(&format!("summary: lost volumes: mesh calls until the restore: {outage}; {elapsed}"));
    datacenter.kubectl(&["delete", "consulbackupschedules,consulrestores,consulbackups", "--all"])?;
    datacenter.kubectl(&["delete", "secret/s3"]).map(drop)
}

/// Servers in a namespace that is labelled for injection start without a sidecar.
pub(crate) fn servers_get_no_sidecar(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    datacenter.edit(json!({"inject": {"namespaces": [WORKLOADS, NAME]}}))?;
    harness.kubectl(&["label", "namespace", NAME, "lictor.dev/inject=enabled"])?;
    datacenter.settle()?;
    harness.delete_stateful_pods(NAME, &["-l", SERVER_SELECTOR], &[])?;
    harness.eventually("three new servers to run", seconds(120), || {
        expect("the count of servers", &json!(datacenter.servers()?.len()), json!(3))
    })?;
    let names = "jsonpath={.items[*].spec.initContainers[*].name} {.items[*].spec.containers[*].name}";
    let names = datacenter.kubectl(&["get", "pods", "-l", SERVER_SELECTOR, "-o", names])?;
    if names.contains("sidecar") {
        return Err(format!("the servers have the containers {names}"));
    }
    harness.eventually("a write", seconds(120), || datacenter.request("PUT", "/v1/kv/injection", "x"))?;
    harness.kubectl(&["label", "namespace", NAME, "lictor.dev/inject-"])?;
    datacenter.edit(json!({"inject": {"namespaces": [WORKLOADS]}}))?;
    datacenter.settle().map(drop)
}

/// A copy of the datacenter, restored in another namespace, lists the same workloads. They stay with the original.
pub(crate) fn drill_disturbs_nothing(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    let s3 = S3::start(harness)?;
    s3.create_secret(NAME)?;
    create(datacenter, "ConsulBackup", DRILL, json!({"store": s3.store(DRILL)}))?;
    let key = wait_for_end(datacenter, "consulbackup/drill", "Completed")?["key"].take();
    harness.apply(&manifests::namespace(DRILL))?;
    confine(harness, &format!("{{{SYSTEM},{NAME},{DRILL}}}"))?;
    s3.create_secret(DRILL)?;
    let (metadata, seal_key) = (json!({"name": "old-key", "namespace": DRILL}), datacenter.get("secret/ops-seal-key")?);
    harness.apply(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": seal_key["data"]}))?;

    let load = start_calls(datacenter)?;
    let mut spec = datacenter.get(RESOURCE)?["spec"].take();
    (spec["servers"]["replicas"], spec["servers"]["allowSingle"]) = (json!(1), json!(true));
    spec["restoreFrom"] = json!({"source": {"store": s3.store(DRILL), "key": key}, "sealKeySecretName": "old-key"});
    harness.apply(&manifests::object("lictor.dev/v1alpha1", "ConsulDatacenter", DRILL, NAME, spec))?;
    datacenter.wait_in(DRILL, &[("NamespacesAssigned", "NamespaceConflict"), ("Ready", "AllServersVote")])?;
    let calls = load.wait_for_more()?.without_failures()?;
    drop(load);

    replace_api(datacenter)?;
    wait_for_sidecars(datacenter)?;
    datacenter.request("DELETE", INTENTIONS_PATH, "")?;
    wait_for_call(harness, false)?;
    harness.apply(&manifests::allow(WORKLOADS, "api", &["web"]))?;
    wait_for_call(harness, true)?;
    harness.kubectl(&["delete", "serviceintentions/api", "-n", WORKLOADS])?;
    wait_for_call(harness, false)?;
    set_intention(datacenter, "allow")?;
    harness.log(&format!("summary: drill: mesh calls in the original: {calls}"));

    harness.run(seconds(180), &["kubectl", "delete", "namespace", DRILL])?;
    confine(harness, &format!("{{{SYSTEM},{NAME}}}"))?;
    datacenter.kubectl(&["delete", "consulbackup/drill", "secret/s3"])?;
    wait_for_call(harness, true)
}

/// Running sidecars follow `defaultIntention` in both directions.
pub(crate) fn default_deny_closes_the_mesh(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    datacenter.request("DELETE", INTENTIONS_PATH, "")?;
    wait_for_call(harness, false)?;
    let containers_before = containers(datacenter)?;
    for (decision, is_allowed) in [("allow", true), ("deny", false)] {
        datacenter.edit(json!({"acl": {"defaultIntention": decision}}))?;
        datacenter.settle()?;
        let settled = Instant::now();
        wait_for_call(harness, is_allowed)?;
        harness.log(&format!("summary: {}", within_limit(&format!("the sidecars followed {decision}"), settled)?));
    }
    expect("the workloads' containers", &containers(datacenter)?, containers_before)?;
    set_intention(datacenter, "allow")?;
    wait_for_call(harness, true)
}

/// No new server starts before the last old one has stopped, because it would get a copy of the state from that one.
fn delete_servers_and_volumes(datacenter: Datacenter<'_>) -> Outcome {
    let harness = datacenter.0;
    for node in harness.node_names() {
        harness.kubectl(&["cordon", &node])?;
    }

    datacenter.kubectl(&["delete", "pvc", "--all", "--wait=false"])?;
    harness.delete_stateful_pods(NAME, &["-l", SERVER_SELECTOR], &[])?;

    for node in harness.node_names() {
        harness.kubectl(&["uncordon", &node])?;
    }
    Ok(())
}

/// Creates a schedule that retains one backup, and suspends it after that. Returns the backup's name and key.
fn take_one_scheduled_backup(datacenter: Datacenter<'_>, s3: &S3<'_>) -> Outcome<(String, String)> {
    let spec = json!({"store": s3.store(SCHEDULE), "schedule": "* * * * *", "retain": {"count": 1}});
    create(datacenter, "ConsulBackupSchedule", SCHEDULE, spec)?;
    let name = datacenter.0.eventually("the schedule's first run", seconds(90), || {
        let list = datacenter.get("consulbackups")?;
        let name = list["items"][0]["metadata"]["name"].as_str();
        name.map(str::to_owned).ok_or_else(|| tail(&list.to_string(), 2000))
    })?;
    suspend(datacenter, true)?;
    let status = wait_for_end(datacenter, &format!("consulbackup/{name}"), "Completed")?;
    Ok((name, status["key"].as_str().unwrap_or_default().to_owned()))
}

fn suspend(datacenter: Datacenter<'_>, is_suspended: bool) -> Outcome {
    let patch = json!({"spec": {"suspend": is_suspended}}).to_string();
    datacenter.kubectl(&["patch", "consulbackupschedule", SCHEDULE, "--type=merge", "-p", &patch]).map(drop)
}

/// Waits until the catalog has the sidecars of the current pods as passing, and a call succeeds.
fn wait_for_sidecars(datacenter: Datacenter<'_>) -> Outcome {
    for service in ["api", "web"] {
        let address = json!(datacenter.0.pod(WORKLOADS, service)?.address);
        datacenter.0.eventually(&format!("the sidecar of {service} to pass"), seconds(120), || {
            let instances = datacenter.request("GET", &format!("/v1/health/connect/{service}?passing"), "")?;
            let is_current = |it: &Value| it["Node"]["Address"] == address || it["Service"]["Address"] == address;
            let is_listed = instances.as_array().is_some_and(|all| all.iter().any(is_current));
            if is_listed { Ok(()) } else { Err(tail(&instances.to_string(), 2000)) }
        })?;
    }
    wait_for_call(datacenter.0, true)
}

fn within_limit(what: &str, since: Instant) -> Outcome<String> {
    let result = format!("{what} in {:.1} s", since.elapsed().as_secs_f32());
    if since.elapsed() <= SIDECAR_LIMIT { Ok(result) } else { Err(format!("{result}; the limit is {SIDECAR_LIMIT:?}")) }
}
