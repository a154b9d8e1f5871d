//! The Services, pods and EndpointSlices of the operator's benchmarks.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use super::cluster::api;

const PODS: &str = "/api/v1/namespaces/apps/pods";
const SERVICES: &str = "/api/v1/namespaces/apps/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/apps/endpointslices";
const FIRST_POD: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 1);

/// Each Service's endpoints, by their number. The first `pods` numbers exist from the start.
pub(crate) struct Workloads {
    endpoints: Vec<Vec<u32>>,
    pods: u32,
    /// Of the injected pods. Empty if the endpoints have none.
    uids: Vec<std::sync::OnceLock<Value>>,
}

impl Workloads {
    pub(crate) fn new(services: u32, pods: u32) -> Self {
        let endpoints = (0..services).map(|first| (first..pods).step_by(services as usize).collect()).collect();
        Self { endpoints, pods, uids: (0..pods).map(|_| std::sync::OnceLock::new()).collect() }
    }

    pub(crate) fn without_pods(services: u32, endpoints: u32) -> Self {
        Self { uids: Vec::new(), ..Self::new(services, endpoints) }
    }

    /// The Service and the address of the endpoint that `change` adds.
    pub(crate) fn added(services: u32, pods: u32, change: u32) -> (String, String) {
        (format!("service-{}", change % services), address(pods + change))
    }

    pub(crate) fn services(&self) -> usize {
        self.endpoints.len()
    }

    /// Creates one Service with its pods and its slice.
    pub(crate) fn create(&self, service: usize) -> anyhow::Result<()> {
        let name = format!("service-{service}");
        let spec = json!({ "selector": { "app": name }, "ports": [{ "port": 80, "targetPort": 8080 }] });
        api("POST", SERVICES, &json!({ "metadata": { "name": name }, "spec": spec }))?;
        for number in self.endpoints[service].iter().filter(|_| !self.uids.is_empty()) {
            let mut pod = api("POST", PODS, &pod(&name, *number))?;
            let conditions = json!([{ "type": "Ready", "status": "True" }]);
            pod["status"]["phase"] = "Running".into();
            pod["status"]["conditions"] = conditions;
            pod["status"]["podIPs"] = json!([{ "ip": address(*number) }]);
            api("PUT", &format!("{PODS}/pod-{number}/status"), &pod)?;
            self.uids[*number as usize].get_or_init(|| pod["metadata"]["uid"].clone());
        }
        api("POST", SLICES, &self.slice(service)).map(drop)
    }

    /// Gives one Service a further endpoint.
    pub(crate) fn add_endpoint(&mut self, change: u32) -> anyhow::Result<()> {
        let service = change as usize % self.services();
        self.endpoints[service].push(self.pods + change);
        api("PUT", &format!("{SLICES}/service-{service}"), &self.slice(service)).map(drop)
    }

    fn slice(&self, service: usize) -> Value {
        let endpoint = |number: &u32| {
            let uid = self.uids.get(*number as usize).and_then(|it| it.get()).cloned();
            let (name, uid) = (format!("pod-{number}"), uid.unwrap_or_else(|| format!("added-{number}").into()));
            json!({
                "addresses": [address(*number)],
                "conditions": { "ready": true },
                "targetRef": { "kind": "Pod", "namespace": "apps", "name": name, "uid": uid },
            })
        };
        let name = format!("service-{service}");
        let labels = json!({
            "kubernetes.io/service-name": name,
            "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
        });
        json!({
            "metadata": { "name": name, "labels": labels },
            "addressType": "IPv4",
            "ports": [{ "port": 8080 }],
            "endpoints": self.endpoints[service].iter().map(endpoint).collect::<Vec<_>>(),
        })
    }
}

fn address(number: u32) -> String {
    Ipv4Addr::from_bits(FIRST_POD.to_bits() + number).to_string()
}

/// A pod with what the operator reads of an injected one, and a variable of the size of the CA certificate.
fn pod(service: &str, number: u32) -> Value {
    let token = json!({ "serviceAccountToken": { "audience": "lictor://lictor/dc1", "path": "token" } });
    json!({
        "metadata": { "name": format!("pod-{number}"), "labels": { "app": service, "lictor.dev/injected": "true" } },
        "spec": {
            "serviceAccountName": service,
            "initContainers": [{
                "name": "lictor-sidecar",
                "image": "lictor",
                "restartPolicy": "Always",
                "args": ["sidecar", format!("-service={service}:8080")],
                "env": [{ "name": "LICTOR_REDIRECT", "value": "{}" }, { "name": "LICTOR_CA_PEM", "value": "x".repeat(700) }],
            }],
            "containers": [{ "name": "app", "image": "app", "ports": [{ "containerPort": 8080 }] }],
            "volumes": [{ "name": "lictor-identity", "projected": { "sources": [token] } }],
        },
    })
}
