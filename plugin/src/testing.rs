//! Fixtures, and a read-only fake of the API server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{Request, Response};
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::client::Body;
use lictor_crds::datacenter::ConsulDatacenter;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::datacenter::Datacenter;

/// Responses by path, without the prefix of the API group and version.
#[derive(Clone, Default)]
pub(crate) struct FakeApi(Arc<Mutex<BTreeMap<String, Value>>>);

impl FakeApi {
    pub(crate) fn object(&self, path: &str, object: Value) {
        self.0.lock().unwrap().insert(path.to_owned(), object);
    }

    pub(crate) fn list(&self, path: &str, items: impl IntoIterator<Item = Value>) {
        self.object(path, json!({"metadata": {}, "items": Vec::from_iter(items)}));
    }

    pub(crate) fn cluster(&self) -> Cluster {
        let objects = self.0.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let path = request.uri().path();
            let parts = if path.starts_with("/apis/") { 4 } else { 3 };
            let path = format!("/{}", path.splitn(parts + 1, '/').last().unwrap());
            let missing = json!({"kind": "Status", "status": "Failure", "code": 404, "reason": "NotFound", "message": "not found"});
            let (status, body) = objects.lock().unwrap().get(&path).map_or((404, missing), |it| (200, it.clone()));
            std::future::ready(Response::builder().status(status).body(Body::from(body.to_string().into_bytes())))
        });
        let client = Client::new(service, "default");
        Cluster {
            streaming: client.clone(),
            client,
            request_timeout: Duration::from_secs(30),
            chosen_namespace: None,
            chosen_datacenter: None,
            note: |_| {},
        }
    }
}

/// `consul/dc1`.
pub(crate) fn datacenter(spec: Value, status: Value) -> Datacenter {
    let resource = json!({"metadata": {"name": "dc1", "namespace": "consul"}, "spec": spec, "status": status});
    serde_json::from_value::<ConsulDatacenter>(resource).unwrap().into()
}

pub(crate) fn condition(type_: &str, status: &str, reason: &str) -> Value {
    let (message, time) = (format!("message of {reason}"), "2026-01-01T00:00:00Z");
    json!({"type": type_, "status": status, "reason": reason, "message": message, "lastTransitionTime": time})
}

/// A running pod of the Deployment `name` in `demo`, whose sidecar belongs to `consul/dc1` and trusts the CA `old`.
pub(crate) fn pod(name: &str, upstreams: &[&str], redirect: Option<Value>) -> Pod {
    let mut args = vec![format!("-service={name}:8080")];
    args.extend(upstreams.iter().map(|upstream| format!("-upstream={upstream}")));
    let mut env = vec![json!({"name": "LICTOR_CA_PEM", "value": certificate("old")})];
    env.extend(redirect.map(|rules| json!({"name": lictor_redirect::CONFIG_VARIABLE, "value": rules.to_string()})));
    let token = json!({"serviceAccountToken": {"audience": "lictor://consul/dc1", "path": "token"}});
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": format!("{name}-5d"), "uid": "r", "controller": true});
    let state = json!({"name": "lictor-sidecar", "ready": true, "started": true, "image": "", "imageID": "", "restartCount": 0});
    serde_json::from_value(json!({
        "metadata": {
            "name": format!("{name}-5d-x"), "namespace": "demo", "uid": name, "ownerReferences": [owner],
            "creationTimestamp": "2026-01-01T00:00:00Z",
            "labels": {"pod-template-hash": "5d"},
            "annotations": {"lictor.dev/upstreams": upstreams.join(",")},
        },
        "spec": {
            "containers": [{"name": name}],
            "initContainers": [{"name": "lictor-sidecar", "image": "lictor:1", "args": args, "env": env}],
            "volumes": [{"name": "lictor-identity", "projected": {"sources": [token]}}],
        },
        "status": {"phase": "Running", "initContainerStatuses": [state]},
    }))
    .unwrap()
}

pub(crate) fn certificate(body: &str) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
}

#[track_caller]
pub(crate) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}
