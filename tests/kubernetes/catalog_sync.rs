//! Catalog sync in both directions: what appears, what is skipped, what follows a change, and what is left afterwards.

use serde_json::{Value, json};

use crate::{
    Scene,
    harness::Outcome,
    manifests::{self, APPS, DATACENTER, SYSTEM},
    seconds,
};

/// The namespace of the mirrors. Its own Services are synced too, so a loop would show.
const MIRRORS: &str = "mirrors";
/// The catalog node of the services outside Kubernetes.
const MACHINE: &str = "machine";

pub(crate) fn works_in_both_directions(scene: &mut Scene) -> Outcome {
    let (scene, harness) = (&*scene, &scene.harness);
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
    register(scene, "legacy", &pod.address, "passing")?;
    register(scene, "taken", &pod.address, "passing")?;
    let selected = json!({"key": "kubernetes.io/metadata.name", "operator": "In", "values": [APPS, MIRRORS]});
    let to_catalog = json!({"namespaceSelector": {"matchExpressions": [selected]}});
    set(scene, json!({"toCatalog": to_catalog, "toKubernetes": {"namespace": MIRRORS, "type": "ClusterIP"}}))?;

    let node_port = harness.kubectl_json(&["get", "service/edge", "-n", APPS])?["spec"]["ports"][0]["nodePort"].take();
    let node = harness.kubectl(&["get", "pod", &pod.name, "-n", APPS, "-o", "jsonpath={.status.hostIP}"])?;
    wait_for(scene, "backend-apps", || passing(scene, "backend-apps"), json!([[pod.address, 8080]]))?;
    wait_for(scene, "edge-apps", || passing(scene, "edge-apps"), json!([[node, node_port]]))?;
    harness.eventually("a call through the mirror of legacy", seconds(30), || {
        let address = harness.kubectl(&["get", "service/legacy", "-n", MIRRORS, "-o", "jsonpath={.spec.clusterIP}"])?;
        let answer = harness.curl(&["--connect-timeout", "1", &format!("http://{address}:8080/")])?;
        if answer.body.contains(&pod.name) { Ok(()) } else { Err(answer.body) }
    })?;
    let skipped = || status(scene).map(|it| json!([it["toCatalog"]["skipped"], it["toKubernetes"]["skipped"]]));
    wait_for(scene, "the numbers of skipped services", skipped, json!([1, 1]))?;
    harness.eventually("an Event about the mesh service's name", seconds(30), || {
        let events = harness.kubectl(&["get", "events", "-n", MIRRORS, "--field-selector", "reason=SyncSkipped"])?;
        if events.contains("\"api\" is a mesh service of the namespace \"apps\"") { Ok(()) } else { Err(events) }
    })?;
    wait_for(scene, "api", || passing(scene, "api"), json!([[pod.address, 8080]]))?;

    register(scene, "legacy", &pod.address, "critical")?;
    harness.kubectl(&["delete", "service/backend", "-n", APPS])?;
    let synced = || scene.ask("/v1/catalog/services?node-meta=lictor-sync:true");
    wait_for(scene, "the synced services", synced, json!({"edge-apps": ["k8s"]}))?;
    let slices = ["api.ipv4-8080-0", "consul.ipv4-8300-0", "web.ipv4-8080-0"];
    wait_for(scene, "the EndpointSlices", || names(scene, "endpointslices"), json!(slices))?;

    set(scene, Value::Null)?;
    wait_for(scene, "the sync node", || scene.ask("/v1/catalog/node/k8s-sync"), Value::Null)?;
    wait_for(scene, "the Services", || names(scene, "services"), json!(["taken"]))?;
    wait_for(scene, "the status", || status(scene), json!({}))?;
    wait_for(scene, "the foreign Service", || harness.kubectl_json(&["get", "service/taken", "-n", MIRRORS]), foreign)?;
    wait_for(scene, "the foreign instance", || passing(scene, "taken"), json!([[pod.address, 8080]]))?;
    put(scene, "/v1/catalog/deregister", json!({"Node": MACHINE}))?;
    harness.kubectl(&["delete", "service/edge", "-n", APPS])?;
    harness.kubectl(&["delete", "namespace", MIRRORS, "--wait=false"]).map(drop)
}

fn set(scene: &Scene, sync: Value) -> Outcome {
    let patch = json!({"spec": {"sync": sync}}).to_string();
    scene.harness.kubectl(&["patch", "cdc", DATACENTER, "-n", SYSTEM, "--type=merge", "-p", &patch]).map(drop)
}

fn status(scene: &Scene) -> Outcome<Value> {
    Ok(scene.harness.kubectl_json(&["get", "cdc", DATACENTER, "-n", SYSTEM])?["status"]["sync"].take())
}

fn register(scene: &Scene, service: &str, address: &str, status: &str) -> Outcome {
    let registration = json!({
        "Node": MACHINE,
        "Address": address,
        "Service": {"Service": service, "Port": 8080},
        "Check": {"Name": service, "ServiceID": service, "Status": status},
    });
    put(scene, "/v1/catalog/register", registration)
}

fn put(scene: &Scene, path: &str, body: Value) -> Outcome {
    let answer = scene.consul("PUT", path, Some(&body.to_string()))?;
    if answer.status == 200 { Ok(()) } else { Err(format!("PUT {path}: status {}: {}", answer.status, answer.body)) }
}

/// Address and port of each passing instance.
fn passing(scene: &Scene, service: &str) -> Outcome<Value> {
    let rows = scene.ask(&format!("/v1/health/service/{service}?passing"))?;
    let target = |row: &Value| {
        let holder = if row["Service"]["Address"] == "" { "Node" } else { "Service" };
        json!([row[holder]["Address"], row["Service"]["Port"]])
    };
    Ok(rows.as_array().into_iter().flatten().map(target).collect())
}

/// The names of the objects of one kind in the mirrors' namespace.
fn names(scene: &Scene, kind: &str) -> Outcome<Value> {
    let names = scene.harness.kubectl(&["get", kind, "-n", MIRRORS, "-o", "jsonpath={.items[*].metadata.name}"])?;
    Ok(names.split_whitespace().collect())
}

fn wait_for(scene: &Scene, what: &str, look: impl Fn() -> Outcome<Value>, wanted: Value) -> Outcome {
    scene.harness.eventually(&format!("{what} to be {wanted}"), seconds(30), || {
        let found = look()?;
        if found == wanted { Ok(()) } else { Err(format!("found {found}; status.sync is {}", status(scene)?)) }
    })
}
