//! Catalog sync in both directions: what appears, what is skipped, what follows a change, and what is left afterwards.

use serde_json::{Value, json};

use crate::{
    Fixture,
    harness::Outcome,
    manifests::{self, APPS, DATACENTER, SYSTEM},
    seconds,
};

/// The namespace of the mirrors. Its own Services are synced too, so a loop would show.
const MIRRORS: &str = "mirrors";
/// The catalog node of the services outside Kubernetes.
const MACHINE: &str = "machine";

pub(crate) fn works_in_both_directions(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let pod = harness.pod(APPS, "api")?;
    let mut node_port = manifests::service(APPS, "edge", "api", 80, 8080);
    node_port["spec"]["type"] = "NodePort".into();
    // It has the name of one catalog service, and requests that of a mesh service.
    let spec = json!({"type": "ExternalName", "externalName": "other.example"});
    let mut foreign = manifests::object("v1", "Service", MIRRORS, "taken", spec);
    foreign["metadata"]["annotations"] = json!({"consul.hashicorp.com/service-name": "api"});
    let backend = manifests::service(APPS, "backend", "api", 80, 8080);
    harness.apply(&manifests::list([manifests::namespace(MIRRORS), backend, node_port, foreign]))?;
    let foreign = harness.kubectl_json(&["get", "service/taken", "-n", MIRRORS])?;
    register(fixture, "legacy", &pod.address, "passing")?;
    register(fixture, "taken", &pod.address, "passing")?;
    let selected = json!({"key": "kubernetes.io/metadata.name", "operator": "In", "values": [APPS, MIRRORS]});
    let to_catalog = json!({"namespaceSelector": {"matchExpressions": [selected]}});
    set(fixture, json!({"toCatalog": to_catalog, "toKubernetes": {"namespace": MIRRORS, "type": "ClusterIP"}}))?;

    let node_port = harness.kubectl_json(&["get", "service/edge", "-n", APPS])?["spec"]["ports"][0]["nodePort"].take();
    let node = harness.kubectl(&["get", "pod", &pod.name, "-n", APPS, "-o", "jsonpath={.status.hostIP}"])?;
    wait_for(fixture, "backend-apps", || passing(fixture, "backend-apps"), json!([[pod.address, 8080]]))?;
    wait_for(fixture, "edge-apps", || passing(fixture, "edge-apps"), json!([[node, node_port]]))?;
    harness.eventually("a call through the mirror of legacy", seconds(30), || {
        let address = harness.kubectl(&["get", "service/legacy", "-n", MIRRORS, "-o", "jsonpath={.spec.clusterIP}"])?;
        let response = harness.curl(&["--connect-timeout", "1", &format!("http://{address}:8080/")])?;
        if response.body.contains(&pod.name) { Ok(()) } else { Err(response.body) }
    })?;
    let skipped = || status(fixture).map(|it| json!([it["toCatalog"]["skipped"], it["toKubernetes"]["skipped"]]));
    wait_for(fixture, "the numbers of skipped services", skipped, json!([1, 1]))?;
    harness.eventually("an Event about the mesh service's name", seconds(30), || {
        let events = harness.kubectl(&["get", "events", "-n", MIRRORS, "--field-selector", "reason=SyncSkipped"])?;
        if events.contains("\"api\" is a mesh service of the namespace \"apps\"") { Ok(()) } else { Err(events) }
    })?;
    wait_for(fixture, "api", || passing(fixture, "api"), json!([[pod.address, 8080]]))?;

    register(fixture, "legacy", &pod.address, "critical")?;
    harness.kubectl(&["delete", "service/backend", "-n", APPS])?;
    let synced = || fixture.get_json("/v1/catalog/services?node-meta=lictor-sync:true");
    wait_for(fixture, "the synced services", synced, json!({"edge-apps": ["k8s"]}))?;
    let slices = ["api.ipv4-8080-0", "consul.ipv4-8300-0", "web.ipv4-8080-0"];
    wait_for(fixture, "the EndpointSlices", || names(fixture, "endpointslices"), json!(slices))?;

    set(fixture, Value::Null)?;
    wait_for(fixture, "the sync node", || fixture.get_json("/v1/catalog/node/k8s-sync"), Value::Null)?;
    wait_for(fixture, "the Services", || names(fixture, "services"), json!(["taken"]))?;
    wait_for(fixture, "the status", || status(fixture), json!({}))?;
    wait_for(
        fixture,
        "the foreign Service",
        || harness.kubectl_json(&["get", "service/taken", "-n", MIRRORS]),
        foreign,
    )?;
    wait_for(fixture, "the foreign instance", || passing(fixture, "taken"), json!([[pod.address, 8080]]))?;
    put(fixture, "/v1/catalog/deregister", json!({"Node": MACHINE}))?;
    harness.kubectl(&["delete", "service/edge", "-n", APPS])?;
    harness.kubectl(&["delete", "namespace", MIRRORS, "--wait=false"]).map(drop)
}

fn set(fixture: &Fixture, sync: Value) -> Outcome {
    let patch = json!({"spec": {"sync": sync}}).to_string();
    fixture.harness.kubectl(&["patch", "cdc", DATACENTER, "-n", SYSTEM, "--type=merge", "-p", &patch]).map(drop)
}

fn status(fixture: &Fixture) -> Outcome<Value> {
    Ok(fixture.harness.kubectl_json(&["get", "cdc", DATACENTER, "-n", SYSTEM])?["status"]["sync"].take())
}

fn register(fixture: &Fixture, service: &str, address: &str, status: &str) -> Outcome {
    let registration = json!({
        "Node": MACHINE,
        "Address": address,
        "Service": {"Service": service, "Port": 8080},
        "Check": {"Name": service, "ServiceID": service, "Status": status},
    });
    put(fixture, "/v1/catalog/register", registration)
}

fn put(fixture: &Fixture, path: &str, body: Value) -> Outcome {
    let response = fixture.consul("PUT", path, Some(&body.to_string()))?;
    if response.status == 200 {
        Ok(())
    } else {
        Err(format!("PUT {path}: status {}: {}", response.status, response.body))
    }
}

/// Address and port of each passing instance.
fn passing(fixture: &Fixture, service: &str) -> Outcome<Value> {
    let entries = fixture.get_json(&format!("/v1/health/service/{service}?passing"))?;
    let target = |entry: &Value| {
        let holder = if entry["Service"]["Address"] == "" { "Node" } else { "Service" };
        json!([entry[holder]["Address"], entry["Service"]["Port"]])
    };
    Ok(entries.as_array().into_iter().flatten().map(target).collect())
}

/// The names of the objects of one kind in the mirrors' namespace.
fn names(fixture: &Fixture, kind: &str) -> Outcome<Value> {
    let names = fixture.harness.kubectl(&["get", kind, "-n", MIRRORS, "-o", "jsonpath={.items[*].metadata.name}"])?;
    Ok(names.split_whitespace().collect())
}

fn wait_for(fixture: &Fixture, what: &str, attempt: impl Fn() -> Outcome<Value>, expected: Value) -> Outcome {
    fixture.harness.eventually(&format!("{what} to be {expected}"), seconds(30), || {
        let actual = attempt()?;
        if actual == expected { Ok(()) } else { Err(format!("found {actual}; status.sync is {}", status(fixture)?)) }
    })
}
