//! `kubectl lictor`, through real kubectl. `procedures::recover` runs the verb `recover`.

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    Datacenter, NAME, RESOURCE, WORKLOADS, expect,
    install::{api, set_intention, wait_for_call},
};
use crate::{
    Fixture,
    harness::{CONTROL_PLANE_NODE, CommandOutput, Harness, Outcome, Response, parse},
    manifests::{self, INJECT, Workload},
    plugin::{QUICK, check, check_within, install, run},
    seconds,
};

/// Runs its arguments with the directory `$0` on the path.
const WITH_PATH: &str = r#"PATH="$0:$PATH" exec "$@""#;

/// The verbs that read, and those that change only the plugin's own test objects.
pub(crate) fn plugin_inspects(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    let leader = datacenter.settle()?["leader"].take();
    let status = parse(&check(harness, "status -n ops -o json", 0, "")?)?;
    expect("the leader in the status", &status["datacenters"][0]["status"]["leader"], leader)?;
    check(harness, "status --datacenter ops", 0, "3 of 3 voters are healthy")?;
    check(harness, "status --context missing", 1, "failed to load the kubeconfig")?;

    check(harness, "run -n ops -- kv put plugin/key value", 0, "Success")?;
    check(harness, "run -n ops kv get plugin/key", 0, "value")?;
    check(harness, "run -n ops -- members -status absent", 2, "")?;
    check(harness, "run -n ops --as stranger -- members", 1, "User \"stranger\" cannot list")?;
    check(harness, "recover -n ops --yes", 1, "needs no recovery")?;
    check(harness, "migrate check -o json", 0, "\"assumesDatacenter\": false")?;
    ui_is_forwarded(harness)?;
    patch_is_the_webhooks(harness)?;
    stub_domain_resolves(datacenter)?;
    why_explains_upstreams(datacenter)?;
    why_explains_transparent_calls(harness)?;
    doctor_finds_what_is_broken(harness)
}

/// The verbs that start an operation and follow it.
pub(crate) fn plugin_operates(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    let follow = |line: &str, text: &str| check_within(harness, seconds(400), line, 0, text);
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    harness.apply(&manifests::object("v1", "PersistentVolumeClaim", NAME, "plugin", claim))?;
    datacenter.request("PUT", "/v1/kv/plugin/state", "1")?;
    follow("backup -n ops by-plugin --pvc plugin", "seal key")?;
    datacenter.request("PUT", "/v1/kv/plugin/state", "2")?;
    check(harness, "restore -n ops by-plugin", 1, "confirm with --yes")?;
    expect(
        "the key after an unconfirmed restore",
        &datacenter.request("GET", "/v1/kv/plugin/state?raw", "")?,
        json!(2),
    )?;
    check_within(harness, seconds(200), "restore -n ops --pvc plugin --key absent.snap --yes", 1, "SnapshotNotFound")?;
    follow("restore -n ops by-plugin --yes", "Restored ops/ops")?;
    expect("the restored key", &datacenter.request("GET", "/v1/kv/plugin/state?raw", "")?, json!(1))?;
    datacenter.kubectl(&["delete", "consulrestores,consulbackups", "--all"])?;
    datacenter.kubectl(&["delete", "pvc/plugin", "--wait=false"])?;

    let keys = || datacenter.request("GET", "/v1/operator/keyring", "").map(|mut pools| pools[0]["Keys"].take());
    let old_keys = keys()?;
    follow("rotate gossip -n ops", "only the new gossip key")?;
    expect("whether the gossip key has changed", &json!(keys()? != old_keys), json!(true))?;

    check(harness, "rotate ca -n ops --yes --timeout 2s", 1, "timed out after 2s")?;
    let counter = datacenter.get(RESOURCE)?["spec"]["tls"]["rotation"].take();
    let restarts = follow("rotate ca -n ops --yes", "already in progress")?;
    expect("the counter after a repeated command", &datacenter.get(RESOURCE)?["spec"]["tls"]["rotation"], counter)?;
    let restarts: Vec<&str> = restarts.lines().filter(|line| line.starts_with("kubectl ")).collect();
    expect("the count of workloads to restart", &json!(restarts.len()), json!(2))?;
    harness.run(QUICK, &["sh", "-ec", &restarts.join("\n")])?;
    datacenter.wait(&[("TLSReady", "Stable"), ("Reconciling", "Settled")])?;

    check(harness, "approve -n ops", 0, "no pending update")?;
    let revision = datacenter.get(RESOURCE)?["metadata"]["generation"].to_string();
    let template = json!({"podTemplate": {"metadata": {"annotations": {"plugin": revision}}}});
    datacenter.edit(json!({"updatePolicy": "OnApproval", "servers": template}))?;
    check(harness, "approve -n ops another-revision", 1, "nothing was approved")?;
    follow("approve -n ops", "The update is complete")?;
    let updated = datacenter.kubectl(&["get", "pods", "-o", "jsonpath={..annotations.plugin}"])?;
    expect("the servers' new annotation", &json!(updated), json!([revision.as_str(); 3].join(" ")))?;
    datacenter.edit(json!({"updatePolicy": null}))?;
    datacenter.settle()?;
    wait_for_call(harness, true)
}

/// Runs `kubectl lictor`, which must succeed. Returns stderr and stdout.
pub(super) fn lictor(harness: &Harness, limit: Duration, arguments: &[&str]) -> Outcome<String> {
    let (code, CommandOutput { out, err, .. }) = run(harness, limit, arguments)?;
    if code == 0 { Ok(err + &out) } else { Err(format!("kubectl lictor {arguments:?} exited with {code}: {err}{out}")) }
}

fn ui_is_forwarded(harness: &Harness) -> Outcome {
    let directory = install(harness)?;
    let command =
        ["sh", "-c", WITH_PATH, &directory, "kubectl", "lictor", "ui", "-n", NAME, "--no-browser", "--port=18500"];
    let _ui = harness.start(CONTROL_PLANE_NODE, seconds(30), &command)?;
    harness.eventually("the UI", seconds(25), || match harness.curl(&["http://127.0.0.1:18500/ui/"])? {
        Response { status: 200, body } if body.contains("<html") => Ok(()),
        Response { status, body } => Err(format!("status {status}: {body}")),
    })?;
    let status = harness.curl(&["http://127.0.0.1:18500/v1/kv/plugin/key"])?.status;
    expect("the status of a request without a token through the port-forward", &json!(status), json!(403))
}

/// The sidecar that `inject` prints is the one that the API server gets from the webhook.
fn patch_is_the_webhooks(harness: &Harness) -> Outcome {
    let file = harness.write("plugin-pod.json", &api().pod().to_string())?;
    let mut report = parse(&check(harness, &format!("inject -f {file} -o json"), 0, "")?)?;
    let patch: Vec<Value> = serde_json::from_value(report["pods"][0]["patch"].take()).unwrap_or_default();
    let ours = patch.iter().find(|it| it["path"] == "/spec/initContainers/0").ok_or("the patch has no sidecar")?;
    let admitted = harness.kubectl_json(&["create", "--dry-run=server", "-f", &file])?;
    for pointer in ["/image", "/args", "/env/0"] {
        let theirs = admitted["spec"]["initContainers"][0].pointer(pointer).cloned().unwrap_or_default();
        expect(&format!("the sidecar's {pointer}"), ours["value"].pointer(pointer).unwrap_or(&Value::Null), theirs)?;
    }
    let file = harness.write("plugin-pod.json", &Workload { service_account: "default", ..api() }.pod().to_string())?;
    check(harness, &format!("inject -f {file}"), 2, "refused: ServiceAccount 'default'").map(drop)
}

/// This cluster's CoreDNS reads no ConfigMap, so a second one loads the result, on another port.
fn stub_domain_resolves(datacenter: Datacenter<'_>) -> Outcome {
    const COREFILE: &str = ".:53 {\n    errors\n}\n";
    let harness = datacenter.0;
    let metadata = json!({"name": "coredns", "namespace": "kube-system"});
    harness.apply(
        &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"Corefile": COREFILE}}),
    )?;
    let corefile = || harness.kubectl(&["get", "cm/coredns", "-n", "kube-system", "-o", "jsonpath={.data.Corefile}"]);
    check(harness, "dns install -n ops", 1, "confirm with --yes")?;
    expect("the Corefile without consent", &json!(corefile()?), json!(COREFILE))?;
    check(harness, "dns install -n ops --yes", 0, "now forwards consul")?;
    check(harness, "dns install -n ops", 0, "already forwards consul")?;
    check(harness, "doctor -n ops", 0, "CoreDNS forwards consul")?;

    let file = harness.write("Corefile", &corefile()?.replace(":53 {", ":15353 {"))?;
    let _coredns = harness.start(CONTROL_PLANE_NODE, seconds(30), &["coredns", "-conf", &file])?;
    let address = harness.pod(WORKLOADS, "api")?.address;
    harness.eventually("the address of api from CoreDNS", seconds(25), || {
        let actual = harness.run(seconds(10), &["dig", "@127.0.0.1", "-p", "15353", "+short", "api.service.consul"])?;
        expect("api.service.consul", &json!(actual.trim()), json!(address))
    })?;
    check(harness, "dns uninstall --yes", 0, "")?;
    expect("the Corefile after the removal", &json!(corefile()?), json!(COREFILE))?;
    harness.kubectl(&["delete", "cm/coredns", "-n", "kube-system"]).map(drop)
}

/// The verdict agrees with the real call, and the printed manifest repairs it.
fn why_explains_upstreams(datacenter: Datacenter<'_>) -> Outcome {
    let harness = datacenter.0;
    wait_for_call(harness, true)?;
    // A call that failed in an earlier phase counts for a minute.
    harness.eventually("why to pass the call", seconds(90), || {
        check(harness, "why -n ops-apps deployment/web api", 0, "web => api allows")
    })?;
    check(harness, "why -n ops-apps deployment/web localhost:9091", 1, "the pod has api:9090")?;
    check(harness, "why -n ops-apps deployment/api web", 1, "lictor.dev/upstreams: ")?;
    set_intention(datacenter, "deny")?;
    check(harness, "why -n ops-apps deployment/web api", 1, "intention create -replace -allow web api")?;
    datacenter.request("DELETE", "/v1/config/service-intentions/api", "")?;
    wait_for_call(harness, false)?;
    apply_fix(harness, "why -n ops-apps deployment/web 127.0.0.1:9090", "intention")?;
    wait_for_call(harness, true)?;

    let subsets = json!({"defaultSubset": "v2", "subsets": {"v2": {"filter": "Service.Meta.version == v2"}}});
    harness.apply(&manifests::config("ServiceResolver", WORKLOADS, "api", subsets))?;
    wait_for_call(harness, false)?;
    check(harness, "why -n ops-apps deployment/web api", 1, "no instance of api (subset v2) matches")?;
    harness.kubectl(&["delete", "serviceresolver/api", "-n", WORKLOADS])?;
    wait_for_call(harness, true)
}

fn why_explains_transparent_calls(harness: &Harness) -> Outcome {
    let enforce = |level: &str| {
        let label = format!("pod-security.kubernetes.io/enforce={level}");
        harness.kubectl(&["label", "namespace", WORKLOADS, "--overwrite", &label])
    };
    let annotations = &[INJECT, ("lictor.dev/transparent-proxy", "true")];
    let shop = Workload { namespace: WORKLOADS, annotations, ..Workload::injected("shop", manifests::API) };
    // It is never ready: its probe is for another port.
    let broken = Workload { namespace: WORKLOADS, ..Workload::injected("broken", &["api", "8081"]) };
    enforce("privileged")?;
    harness.apply(&manifests::list([shop.account(), shop.pod(), broken.account(), broken.pod()]))?;
    enforce("restricted")?;
    harness.run(
        seconds(150),
        &["kubectl", "wait", "-n", WORKLOADS, "--for=condition=Ready", "pod/shop", "--timeout=140s"],
    )?;

    let verdict = |line: &str, code: u8, text: &str| {
        harness.eventually(&format!("{line} to print {text:?}"), QUICK, || check(harness, line, code, text))
    };
    verdict("why -n ops-apps shop broken.virtual.consul", 1, "no instance of broken is healthy")?;
    apply_fix(harness, "why -n ops-apps shop http://api", "name")?;
    verdict("why -n ops-apps shop http://api", 1, "The call stops at: intention")?;
    apply_fix(harness, "why -n ops-apps shop http://api", "intention")?;
    let address = harness.kubectl(&["get", "service/api", "-n", WORKLOADS, "-o", "jsonpath={.spec.clusterIP}"])?;
    let (process, url) = (harness.process(&harness.pod(WORKLOADS, "shop")?)?, format!("http://{address}/"));
    harness.eventually("the repaired call", QUICK, || {
        expect("its status", &json!(harness.curl_in_pod(&process, &[&url])?.status), json!(200))
    })?;
    harness.apply(&api().service())?;
    verdict("why -n ops-apps shop api.ops-apps.svc", 0, "leads to the mesh service api")?;
    check(harness, "why -n ops-apps deployment/web api", 0, "web => api allows")?;

    harness.kubectl(&["delete", "-n", WORKLOADS, "pod/shop", "pod/broken", "service/api", "serviceintentions/api"])?;
    harness.eventually("the operator to delete the intentions", QUICK, || {
        check(harness, "why -n ops-apps deployment/web api", 1, "no intention matches")
    })?;
    set_intention(Datacenter(harness), "allow")?;
    check(harness, "release -n ops shpo --yes", 1, "did you mean shop?")?;
    check(harness, "release -n ops shop --yes", 0, "Released shop from namespace ops-apps")?;
    check(harness, "release -n ops shop --yes", 1, "no namespace has claimed shop").map(drop)
}

fn doctor_finds_what_is_broken(harness: &Harness) -> Outcome {
    let report = parse(&check(harness, "doctor -n ops -o json", 0, "")?)?;
    let checks = report["checks"].as_array().cloned().unwrap_or_default();
    for name in ["crds", "operator", "webhook", "datacenter", "seal-key", "sidecars", "injection", "policies"] {
        let check = checks.iter().find(|check| check["name"] == name).unwrap_or(&Value::Null);
        expect(&format!("the result of {name} in {report}"), &check["result"], json!("ok"))?;
    }
    check(harness, "doctor -n ops --as stranger", 0, "ok: 0, warnings: 0, failed: 0, skipped: ")?;

    let (configuration, port) =
        ("mutatingwebhookconfiguration/lictor-injector", "/webhooks/0/clientConfig/service/port");
    let set_port = |number: u16| {
        let patch = json!([{"op": "replace", "path": port, "value": number}]).to_string();
        harness.kubectl(&["patch", configuration, "--type=json", "-p", &patch, "--field-manager=helm"])
    };
    let router = json!({"routes": [{"destination": {"service": "web"}}]});
    harness.apply(&manifests::config("ServiceRouter", WORKLOADS, "api", router))?;
    set_port(444)?;
    let actual = harness.eventually("doctor to report both faults", seconds(120), || {
        let report = check(harness, "doctor -n ops", 1, "FAIL  webhook")?;
        if report.contains("ServiceRouter ops-apps/api is not synced") { Ok(()) } else { Err(report) }
    });
    set_port(443)?;
    harness.kubectl(&["delete", "servicerouter/api", "-n", WORKLOADS])?;
    actual
}

/// Applies the manifest of the step at which the call must stop.
fn apply_fix(harness: &Harness, why: &str, step: &str) -> Outcome {
    let report = parse(&check(harness, &format!("{why} -o json"), 1, "")?)?;
    let last = report["checks"].as_array().and_then(|checks| checks.last()).unwrap_or(&Value::Null);
    expect(&format!("the last step of {report}"), &last["name"], json!(step))?;
    harness.apply(&last["manifest"].as_str().ok_or_else(|| format!("{last} has no manifest"))?)
}
