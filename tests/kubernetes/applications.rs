//! Workloads that run unchanged in a datacenter with `profile: Kubernetes`: real servers from packages, and the
//! sample in the shapes that ordinary manifests have.
//!
//! Each phase deploys its own objects into the namespace `shop`, calls them from the pod `shopper`, and deletes them.
//! The suite `applications` restricts that namespace and redirects with the CNI plugin. The suite `tutorial` runs
//! [`selection`] in the tutorial's own shop, which redirects with the init container.

pub(crate) mod clusters;
pub(crate) mod databases;
pub(crate) mod dns;
pub(crate) mod external;
pub(crate) mod network;
pub(crate) mod nginx;
pub(crate) mod notices;
pub(crate) mod packages;
pub(crate) mod ports;
pub(crate) mod services;
pub(crate) mod tenants;
pub(crate) mod why;

use serde_json::{Value, json};

use crate::{
    Fixture,
    fleet::IDLE,
    harness::{Harness, Outcome, Process},
    manifests::{self, API, DATACENTER, SYSTEM, Workload},
    seconds,
};

const SHOP: &str = "shop";
/// The pure client that makes the calls.
const SHOPPER: &str = "shopper";
/// The address of the first node.
const NODE_ADDRESS: &str = "10.240.0.1";
/// How the sample reports a connection that a sidecar has reset.
const RESET: &str = "reset by peer";

/// Creates the datacenter, `shopper`, and the service `api` that several phases call.
pub(crate) fn start(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let spec = json!({"profile": "Kubernetes", "inject": {"namespaces": [SHOP], "redirect": "CNI"}});
    harness.apply(&manifests::namespace(SHOP))?;
    create_datacenter(harness, SYSTEM, DATACENTER, spec)?;
    let (shopper, api) = (workload(SHOPPER, IDLE), workload("api", API));
    let mesh = manifests::config("Mesh", SYSTEM, "mesh", json!({"allowEnablingPermissiveMutualTLS": true}));
    let callers = manifests::allow(SHOP, "api", &[SHOPPER, "low", "model", "bypass", "resolver"]);
    harness.apply(&manifests::list([mesh, callers, api.service(), api.deployment(1), shopper.deployment(1)]))?;
    harness.wait_for_rollouts(SHOP, &["deployment/api", "deployment/shopper"])?;
    harness.wait_for_response(&harness.shopper()?, "http://api", "api on api-")
}

/// The part of the suite that the default run has time for. Its pods start side by side.
pub(crate) fn selection(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let objects = [databases::postgresql_objects(harness)?, ports::listener_objects()].concat();
    harness.with_objects(objects, || {
        ports::check_listeners(harness)?;
        databases::check_postgresql(harness)
    })
}

impl Harness {
    fn shopper(&self) -> Outcome<Process> {
        self.process_of(SHOP, SHOPPER)
    }

    /// Applies `objects`, waits for their pods and runs `check`. After a failure the objects stay, for the report.
    fn with_objects(&self, objects: Vec<Value>, check: impl FnOnce() -> Outcome) -> Outcome {
        let file = self.write("objects.json", &manifests::list(objects.clone()).to_string())?;
        self.kubectl(&["apply", "-f", &file])?;
        for object in &objects {
            let [kind, namespace, name] =
                [&object["kind"], &object["metadata"]["namespace"], &object["metadata"]["name"]]
                    .map(|field| field.as_str().unwrap_or_default());
            match kind {
                "Pod" => self.wait_for_pod(namespace, name)?,
                "Deployment" | "StatefulSet" => self.wait_for_rollouts(namespace, &[&format!("{kind}/{name}")])?,
                _ => {}
            }
        }
        check()?;
        self.kubectl(&["delete", "--wait=false", "--ignore-not-found", "-f", &file]).map(drop)
    }

    fn wait_for_pod(&self, namespace: &str, name: &str) -> Outcome {
        let command = ["kubectl", "wait", "-n", namespace, "--for=condition=Ready", "--timeout=90s", "pod", name];
        self.run(seconds(95), &command).map(drop)
    }

    /// Admission must reject `object` with a message that contains every one of `parts`.
    pub(crate) fn require_rejection(&self, object: &Value, parts: &[&str]) -> Outcome {
        let file = self.write("rejected.json", &object.to_string())?;
        // The injector reads Services and other pods from a cache.
        let message = self.eventually("admission to reject the object", seconds(15), || {
            let output = self.try_run(seconds(20), &["kubectl", "create", "--dry-run=server", "-f", &file])?;
            if output.success { Err(output.err + &output.out) } else { Ok(output.err) }
        })?;
        self.log(message.trim());
        require_parts("the rejection", &message, parts)
    }

    /// The first node port of a Service, as a URL.
    fn node_port_url(&self, service: &str) -> Outcome<String> {
        let port =
            self.kubectl(&["get", "service", service, "-n", SHOP, "-o", "jsonpath={.spec.ports[0].nodePort}"])?;
        Ok(format!("http://{NODE_ADDRESS}:{port}"))
    }
}

/// Creates a datacenter of one server and waits for it. Returns the warnings of admission.
pub(crate) fn create_datacenter(harness: &Harness, namespace: &str, name: &str, spec: Value) -> Outcome<String> {
    let warnings = apply_datacenter(harness, namespace, name, spec)?;
    let wait =
        ["kubectl", "wait", "-n", namespace, "--for=condition=Ready", "--timeout=120s", "consuldatacenter", name];
    harness.run(seconds(125), &wait).map(|_| warnings)
}

/// Like [`create_datacenter`], without waiting.
pub(crate) fn apply_datacenter(harness: &Harness, namespace: &str, name: &str, mut spec: Value) -> Outcome<String> {
    spec["datacenter"] = name.into();
    spec["servers"] = json!({"replicas": 1, "allowSingle": true, "storage": {"size": "1Gi"}});
    let datacenter = manifests::object("lictor.dev/v1alpha1", "ConsulDatacenter", namespace, name, spec);
    apply_with_warnings(harness, &datacenter)
}

/// Returns what kubectl prints on stderr.
fn apply_with_warnings(harness: &Harness, object: &Value) -> Outcome<String> {
    let file = harness.write("manifest.yaml", &object.to_string())?;
    let output = harness.try_run(seconds(30), &["kubectl", "apply", "-f", &file])?;
    if output.success { Ok(output.err) } else { Err(format!("kubectl apply failed: {}", output.err)) }
}

/// A meshed workload as `kubectl run` makes it: with the ServiceAccount `default`, and without a port or a probe.
pub(crate) fn workload<'a>(name: &'a str, arguments: &'a [&'a str]) -> Workload<'a> {
    Workload { namespace: SHOP, service_account: "default", ..Workload::injected(name, arguments) }.pure_client()
}

/// A Service for the pods of the app `name`. Each port is its name, its number and its target.
fn service(name: &str, ports: &[(&str, u16, u16)]) -> Value {
    let ports = ports.iter().map(|(name, port, target)| json!({"name": name, "port": port, "targetPort": target}));
    manifests::object("v1", "Service", SHOP, name, json!({"selector": {"app": name}, "ports": Value::from_iter(ports)}))
}

fn node_port_service(name: &str) -> Value {
    let mut service = service(name, &[("web", 80, 8080)]);
    service["spec"]["type"] = "NodePort".into();
    service
}

/// A StatefulSet whose members start at once, and the headless Service that names them before they are ready.
fn stateful_set(name: &str, replicas: u32, container: Value, ports: &[(&str, u16, u16)]) -> [Value; 2] {
    let mut headless = service(name, ports);
    headless["spec"]["clusterIP"] = "None".into();
    headless["spec"]["publishNotReadyAddresses"] = true.into();
    let mut set = workload(name, &[]).controller("StatefulSet");
    set["spec"]["replicas"] = replicas.into();
    set["spec"]["serviceName"] = name.into();
    set["spec"]["podManagementPolicy"] = "Parallel".into();
    packages::set_container(&mut set["spec"]["template"], container);
    [headless, set]
}

/// The intention that lets `shopper` call `name`.
fn allow_shopper(name: &str) -> Value {
    manifests::allow(SHOP, name, &[SHOPPER])
}

fn permissive(name: &str) -> Value {
    manifests::config("ServiceDefaults", SHOP, name, json!({"mutualTLSMode": "permissive"}))
}

/// The environment variable `POD_IP`.
fn pod_ip() -> Value {
    json!({"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}})
}

/// Fails unless the pod closes a connection from outside the mesh.
fn require_strict(harness: &Harness, url: &str) -> Outcome {
    match harness.curl(&["--max-time", "3", url]) {
        // curl reports a reset as a failed connect, read or write, depending on when it arrives.
        Err(_) => Ok(()),
        Ok(response) => Err(format!("{url} answered a plain request: {} {}", response.status, response.body)),
    }
}

pub(crate) fn require_parts(what: &str, text: &str, parts: &[&str]) -> Outcome {
    match parts.iter().find(|part| !text.contains(**part)) {
        Some(part) => Err(format!("{what} lacks {part:?}: {text}")),
        None => Ok(()),
    }
}
