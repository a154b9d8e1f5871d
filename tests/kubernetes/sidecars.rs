//! The suite `sidecars`: a sidecar is upgraded, hangs and crashes, and its application goes on.

pub(crate) mod container;
pub(crate) mod faults;
pub(crate) mod upgrade;

use std::{collections::BTreeMap, env, fs, process::Command};

use lictor_tests::tools;
use serde_json::{Value, json};

use crate::{
    Fixture,
    applications::create_datacenter,
    calls::{Job, Tally},
    fleet::IDLE,
    harness::{Harness, Outcome, Pod, Process, cache, repository},
    images,
    manifests::{self, API, DATACENTER, SYSTEM, Workload},
    seconds,
};

const SHOP: &str = "shop";
/// Has the sample, and the Go program that serves and calls in HTTP and gRPC.
pub(crate) const APPLICATION_IMAGE: &str = "ci.local/load:dev";
/// Another binary of Lictor.
const NEXT_IMAGE: &str = "ci.local/lictor:next";
/// The Services of the Go program: each with its kind of workload, its protocol and its replicas.
const SERVICES: [(&str, &str, &str, u32); 3] =
    [("web", "Deployment", "http", 6), ("rpc", "Deployment", "grpc", 6), ("store", "StatefulSet", "http", 3)];
const CLIENT: &str = "client";
const CLIENTS: u32 = 3;
/// Two replicas of the sample, whose liveness probe fails as soon as Kubernetes allows.
const PROBED: &str = "api";
const DENIED: &str = "intruder";
/// Selects the 20 pods that are upgraded.
const SELECTOR: &str = "app notin (intruder)";

pub(crate) fn load_application_image(Fixture { harness, .. }: &Fixture) -> Outcome {
    let load = cache().join("traffic/load").display().to_string();
    let mut build = Command::new("go");
    build.current_dir(repository().join("tests/traffic/twin/go")).envs([("CGO_ENABLED", "0"), ("GOWORK", "off")]);
    tools::run(build.args(["build", "-mod=readonly", "-trimpath", "-buildvcs=false", "-o", &load, "."]), seconds(600))?;

    let files = [format!("{load}=/load"), format!("{}=/sample", images::binary("SAMPLE_BINARY")?)];
    let arguments =
        ["image-once", APPLICATION_IMAGE, "--user", "65532", "--entrypoint", "/sample", &files[0], &files[1]];
    harness.script(seconds(60), &arguments).map(drop)
}

/// Loads the images. The next one has `LICTOR_NEXT_BINARY`, or else a copy of the binary with another digest.
pub(crate) fn load_images(fixture @ Fixture { harness, .. }: &Fixture) -> Outcome {
    load_application_image(fixture)?;

    if let Ok(binary) = env::var("LICTOR_NEXT_BINARY") {
        return images::load_once(harness, NEXT_IMAGE, &binary);
    }
    let copy = harness.scratch("next")?.display().to_string();
    let section = format!(".next={}", harness.write("section", "next")?);
    let original = images::binary("LICTOR_BINARY")?;
    tools::run(Command::new("objcopy").args(["--add-section", &section, &original, &copy]), seconds(60))?;
    images::load_once(harness, NEXT_IMAGE, &copy)?;
    fs::remove_file(&copy).map_err(|error| format!("cannot remove {copy}: {error}"))
}

/// Starts a datacenter and the workloads, in a restricted namespace with the CNI plugin.
pub(crate) fn start(Fixture { harness, .. }: &Fixture) -> Outcome {
    let mut namespace = manifests::namespace(SHOP);
    namespace["metadata"]["labels"]["lictor.dev/inject"] = "enabled".into();
    harness.apply(&namespace)?;
    let spec = json!({"profile": "Kubernetes", "inject": {"namespaces": [SHOP], "redirect": "CNI"}});
    create_datacenter(harness, SYSTEM, DATACENTER, spec)?;

    let mut objects = Vec::new();
    for (name, kind, protocol, replicas) in SERVICES {
        let mut controller = controller(Workload { with_probe: false, ..workload(name, &[]) }, kind, replicas);
        let container = &mut controller["spec"]["template"]["spec"]["containers"][0];
        container["command"] = json!(["/load", "serve", protocol, ":8080"]);
        container["livenessProbe"] = json!({"tcpSocket": {"port": 8080}});
        objects.extend([controller, service(name, protocol), manifests::allow(SHOP, name, &[CLIENT])]);
    }

    let mut probed = controller(workload(PROBED, API), "Deployment", 2);
    probed["spec"]["template"]["spec"]["containers"][0]["livenessProbe"] = json!({"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 1, "timeoutSeconds": 10, "failureThreshold": 2});
    objects.extend([probed, service(PROBED, "http"), manifests::allow(SHOP, PROBED, &[CLIENT])]);

    objects.push(controller(workload(CLIENT, IDLE).pure_client(), "Deployment", CLIENTS));
    objects.push(controller(workload(DENIED, IDLE).pure_client(), "Deployment", 1));
    let budget = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"app": "store"}}});
    objects.push(manifests::object("policy/v1", "PodDisruptionBudget", SHOP, "store", budget));

    harness.apply(&manifests::list(objects))?;
    for kind in ["deployment", "statefulset"] {
        harness.eventually("the pods", seconds(300), || harness.wait_for_rollouts(SHOP, &[kind]))?;
    }
    harness.wait_for_response(&client(harness)?, "http://api", "api on api-")
}

fn workload<'a>(name: &'a str, arguments: &'a [&'a str]) -> Workload<'a> {
    Workload {
        namespace: SHOP,
        service_account: "default",
        grace_seconds: 30,
        ..Workload::transparent(name, arguments)
    }
}

fn controller(workload: Workload<'_>, kind: &str, replicas: u32) -> Value {
    let mut controller = workload.controller(kind);
    controller["spec"]["replicas"] = replicas.into();

    let template = &mut controller["spec"]["template"];
    template["spec"]["containers"][0]["image"] = APPLICATION_IMAGE.into();
    // The node has two cores for all of them.
    template["metadata"]["annotations"]["lictor.dev/sidecar-proxy-cpu-request"] = "20m".into();
    controller
}

fn service(name: &str, protocol: &str) -> Value {
    let mut service = manifests::service(SHOP, name, name, 80, 8080);
    service["spec"]["ports"][0]["appProtocol"] = protocol.into();
    service
}

fn client(harness: &Harness) -> Outcome<Process> {
    harness.process(harness.pods(SHOP, CLIENT)?.first().ok_or("there is no client")?)
}

fn all_pods(harness: &Harness) -> Outcome<Vec<Value>> {
    let list = harness.kubectl_json(&["get", "pods", "-n", SHOP, "-l", SELECTOR])?;
    Ok(list["items"].as_array().cloned().unwrap_or_default())
}

/// The container of each pod's application. A restart, or a new pod, changes it.
fn applications(harness: &Harness) -> Outcome<BTreeMap<String, String>> {
    all_pods(harness)?.iter().map(|pod| Pod::read(pod).map(|pod| (pod.name, pod.container))).collect()
}

fn require_same_applications(harness: &Harness, before: &BTreeMap<String, String>) -> Outcome {
    let after = applications(harness)?;
    let changed = Vec::from_iter(before.keys().filter(|name| before.get(*name) != after.get(*name)));
    if changed.is_empty() { Ok(()) } else { Err(format!("the applications of {changed:?} have restarted")) }
}

/// Steady calls of Go's HTTP and gRPC clients, from the pods of `client`.
struct Calls(Vec<Job>);

impl Calls {
    /// Each pod calls one Service over persistent connections, and `api` by name over new ones.
    fn start(harness: &Harness) -> Outcome<Self> {
        let mut jobs = Vec::new();
        for (pod, (name, _, protocol, _)) in harness.pods(SHOP, CLIENT)?.iter().zip(SERVICES) {
            let from = harness.process(pod)?;
            jobs.push(harness.start_job(name, &from, &format!("-m /load steady {protocol} {name}:80"))?);
            jobs.push(harness.start_load(&format!("{PROBED}-beside-{name}"), &from, "http://api", 3, 1)?);
        }

        for job in &jobs {
            job.wait_for(harness, 4)?;
        }
        Ok(Self(jobs))
    }

    fn stop_without_loss(self, harness: &Harness) -> Outcome {
        let mut result = Ok(());
        for job in self.0 {
            let name = job.name.clone();
            let tally = Tally::parse(&job.stop(harness)?)?;
            harness.log(&format!("summary: calls of {name}: {tally}"));
            result = result.and(tally.require_no_failure());
        }
        result
    }
}
