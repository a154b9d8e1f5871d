//! A fake cluster with meshed pods in the namespace `apps`, for the tests of admission and Events.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use k8s_openapi::api::core::v1::{Pod, Service};
use serde_json::{Value, from_value, json};

use super::lookup::Lookup;
use crate::k8s::cache::{CachedNamespace, Caches};
use crate::k8s::events::Events;
use crate::servers::testing::{Call, FakeServers, Fault, datacenter};
use crate::testing::FakeApi;

/// The API server, its caches, and the servers of the datacenter `consul/dc1`.
pub(crate) struct Workloads {
    pub api: FakeApi,
    pub caches: Caches,
    /// Whether the servers never respond.
    pub hangs: Arc<AtomicBool>,
    /// The servers' responses, by path.
    stored: Arc<Mutex<BTreeMap<String, Value>>>,
}

impl Workloads {
    pub(crate) fn new() -> Self {
        let (api, caches) = (FakeApi::default(), Caches::default());
        let mut datacenter = datacenter(&api, "dc1");
        datacenter.spec.inject.namespaces = vec!["apps".to_owned()];
        caches.datacenters.seed("consul", "dc1", Some(datacenter));
        for name in ["apps", "shop"] {
            caches.namespaces.seed("", name, Some(CachedNamespace { name: name.to_owned(), ..Default::default() }));
        }
        caches.services.seed("apps", "none", None);
        caches.pods.seed("apps", "none", None);
        Self { api, caches, hangs: Arc::default(), stored: Arc::default() }
    }

    pub(crate) fn lookup(&self) -> Lookup {
        let (stored, hangs) = (self.stored.clone(), self.hangs.clone());
        let backend = move |call: Call<'_>| match stored.lock().expect("not poisoned").get(call.path) {
            _ if hangs.load(Ordering::Relaxed) => Err(Fault::Hang),
            Some(response) => Ok(response.clone()),
            None if call.path.starts_with("/v1/catalog/") => Ok(json!([])),
            None => Err(Fault::Status(404, "not found")),
        };
        Lookup::new(self.api.client(), FakeServers::connector(Arc::new(backend)), self.caches.datacenters.clone())
    }

    pub(crate) fn events(&self) -> Events {
        Events::new(self.api.client(), "operator")
    }

    /// Sets the servers' response to a GET of `path`.
    pub(crate) fn store(&self, path: &str, response: Value) {
        self.stored.lock().expect("not poisoned").insert(path.to_owned(), response);
    }

    /// Adds a transparent pod with the label `app: web`. `status` is merged into its sidecar's.
    pub(crate) fn add_pod(&self, name: &str, service: &str, status: Value) {
        let mut sidecar =
            json!({ "name": "lictor-sidecar", "image": "", "imageID": "", "ready": false, "restartCount": 0 });
        json_patch::merge(&mut sidecar, &status);
        let token = json!({ "serviceAccountToken": { "audience": "lictor://consul/dc1", "path": "token" } });
        let labels = json!({ "app": "web", "lictor.dev/injected": "true" });
        let pod = json!({
            "metadata": { "namespace": "apps", "name": name, "uid": name, "labels": labels },
            "spec": {
                "containers": [{ "name": "main", "ports": [{ "name": "http", "containerPort": 8080 }] }],
                "initContainers": [{
                    "name": "lictor-sidecar",
                    "args": [format!("-service={service}:8080")],
                    "env": [{ "name": "LICTOR_REDIRECT", "value": "{}" }],
                }],
                "volumes": [{ "name": "lictor-identity", "projected": { "sources": [token] } }],
            },
            "status": { "podIPs": [{ "ip": "10.0.0.1" }], "initContainerStatuses": [sidecar] },
        });
        self.caches.pods.seed("apps", name, Some((&from_value::<Pod>(pod.clone()).expect("a pod")).into()));
        self.api.hold(&format!("/api/v1/namespaces/apps/pods/{name}"), pod);
    }

    /// Adds a NetworkPolicy that allows the pods of `apps` no egress but DNS.
    pub(crate) fn add_egress_policy(&self) {
        let spec = json!({ "policyTypes": ["Egress"], "egress": [{ "ports": [{ "port": 53, "protocol": "UDP" }] }] });
        let policy = json!({ "metadata": { "namespace": "apps", "name": "dns-only" }, "spec": spec });

        self.caches.network_policies.seed("apps", "dns-only", Some(from_value(policy).expect("a NetworkPolicy")));
        self.caches.namespaces.seed("", "consul", Some(CachedNamespace::default()));
    }

    /// Adds a Service that selects `app: web`, and returns it.
    pub(crate) fn add_service(&self, name: &str, mut spec: Value) -> Value {
        spec["selector"] = json!({ "app": "web" });
        let service = json!({ "metadata": { "namespace": "apps", "name": name }, "spec": spec });
        let cached = (&from_value::<Service>(service.clone()).expect("a Service")).into();
        self.caches.services.seed("apps", name, Some(cached));
        service
    }

    /// Asserts that the only write since the last call is an Event of `name`, with this reason and part of a note.
    #[track_caller]
    pub(crate) fn assert_event(&self, name: &str, expected: Option<(&str, &str)>) {
        let writes = self.api.take_writes();
        assert_eq!(writes.len(), usize::from(expected.is_some()), "{name}: {writes:?}");
        if let Some((reason, note)) = expected {
            let event = self.api.object(writes[0].trim_start_matches("POST ")).expect("an Event");
            assert_eq!((&event["regarding"]["name"], &event["reason"]), (&json!(name), &json!(reason)));
            assert!(event["note"].as_str().is_some_and(|actual| actual.contains(note)), "{event}");
        }
    }
}
