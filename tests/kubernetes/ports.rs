//! The suite `ports`: one pod with HTTP, gRPC, a database port and metrics, each with its protocol and its callers.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    Fixture,
    applications::create_datacenter,
    fleet::IDLE,
    harness::{Harness, Outcome, parse, repository},
    manifests::{self, API, DATACENTER, SYSTEM, Workload},
    plugin, seconds,
    sidecars::APPLICATION_IMAGE,
};

const SHOP: &str = "shop";
const STORE: &str = "store";
const REPLICAS: usize = 3;
/// Each port of `store`: its name in the Service, its port there and in the pod, and the protocol of its server.
const PORTS: [(&str, u16, u16, &str); 4] = [
    ("http", 80, 8080, "http"),
    ("grpc", 9000, 9000, "grpc"),
    ("postgres", 5432, 5432, "tcp"),
    ("metrics", 9102, 9102, "http"),
];
/// Each caller, with the ports of the pod that it needs.
const CALLERS: [(&str, &[u16]); 3] = [("web", &[8080, 9000]), ("backup", &[5432]), ("prometheus", &[9102])];
const INTENTIONS_CRD: &str = "serviceintentions.consul.hashicorp.com";

/// Starts a datacenter and the workloads. `store` is in audit mode.
pub(crate) fn start(Fixture { harness, .. }: &Fixture) -> Outcome {
    let mut namespace = manifests::namespace(SHOP);
    namespace["metadata"]["labels"]["lictor.dev/inject"] = "enabled".into();
    harness.apply(&namespace)?;
    let spec = json!({"profile": "Kubernetes", "inject": {"namespaces": [SHOP], "redirect": "CNI"}});
    create_datacenter(harness, SYSTEM, DATACENTER, spec)?;

    let mut audit = intentions(json!([]));
    audit["metadata"]["annotations"] = json!({"lictor.dev/intentions": "audit"});
    let mut objects = vec![store(), service(), audit];
    for (name, _) in CALLERS {
        let mut caller = workload(name, IDLE).pure_client().deployment(1);
        caller["spec"]["template"]["spec"]["containers"][0]["image"] = APPLICATION_IMAGE.into();
        objects.push(caller);
    }

    harness.apply(&manifests::list(objects))?;
    harness.eventually("the pods", seconds(300), || harness.wait_for_rollouts(SHOP, &["deployment"]))
}

/// The calls of one channel to the second port reach every replica.
pub(crate) fn grpc_calls_spread(Fixture { harness, .. }: &Fixture) -> Outcome {
    harness.eventually("a first call", seconds(30), || call(harness, "web", 9000, 1))?;

    let served = || -> Outcome<Vec<usize>> {
        let logs = |pod: &str| harness.kubectl(&["logs", "-n", SHOP, pod, "-c", "grpc"]);
        harness.pods(SHOP, STORE)?.iter().map(|pod| Ok(logs(&pod.name)?.lines().count())).collect()
    };
    let before = served()?;
    call(harness, "web", 9000, 60)?;
    let counts = Vec::from_iter(served()?.iter().zip(before).map(|(after, before)| after - before));

    harness.log(&format!("summary: 60 gRPC calls of one channel, by replica: {counts:?}"));
    if counts.len() != REPLICAS || counts.contains(&0) {
        return Err(format!("the calls of one channel did not reach every replica: {counts:?}"));
    }
    Ok(())
}

/// `stat`, `edges` and the suggested intentions show the ports, and the suggestion opens no other.
pub(crate) fn observed_ports_become_intentions(Fixture { harness, .. }: &Fixture) -> Outcome {
    for (caller, ports) in CALLERS {
        for port in ports {
            harness.eventually("an audited call", seconds(30), || call(harness, caller, *port, 3))?;
        }
    }

    let expected =
        CALLERS.iter().flat_map(|(caller, ports)| ports.iter().map(move |port| format!("{caller} store {port}")));
    let expected = BTreeSet::from_iter(expected);
    let edges = harness.eventually("an edge for each port", seconds(60), || {
        let table = plugin::check(harness, "edges -n shop --to store", 0, "PORT")?;
        let edges = BTreeSet::from_iter(table.lines().skip(1).map(|line| cells(line)[..3].join(" ")));
        if edges.is_superset(&expected) { Ok(table) } else { Err(table) }
    })?;
    harness.log(&edges);

    // Only a port that has HTTP has requests.
    let table = plugin::check(harness, "stat ports store -n shop --window 15m", 0, "PORT")?;
    harness.log(&table);
    for (_, _, port, protocol) in PORTS {
        let row = table.lines().map(cells).find(|row| row[2] == port.to_string());
        if row.is_none_or(|row| (row[3] == "-") != (protocol == "tcp")) {
            return Err(format!("stat is wrong about port {port}, which has {protocol}:\n{table}"));
        }
    }

    let suggested = plugin::check(harness, "intentions suggest -n shop", 0, "prometheus => store at 9102")?;
    harness.log(&suggested);
    harness.apply(&suggested)?;
    require_verdicts(harness, &CALLERS)
}

/// Names resolve in the called pod, and a wildcard adds no port to a source that has some.
pub(crate) fn each_caller_reaches_only_its_ports(Fixture { harness, .. }: &Fixture) -> Outcome {
    let items = json!([{"action": "allow", "http": {"pathPrefix": "/twin/"}}]);
    harness.apply(&intentions(json!([
        {"name": "web", "action": "allow", "ports": ["grpc", "postgres"]},
        {"name": "prometheus", "permissions": items, "ports": ["metrics"]},
        {"name": "*", "action": "allow"},
    ])))?;
    require_verdicts(
        harness,
        &[("web", &[9000, 5432]), ("prometheus", &[9102]), ("backup", &[8080, 9000, 5432, 9102])],
    )?;
    require_enforced(harness, "Enforced")?;
    plugin::check(harness, "why -n shop deployment/web store:9000", 0, "allows the call at port 9000")?;
    plugin::check(harness, "why -n shop deployment/prometheus store:5432", 1, "denies port 5432")?;

    // Permissions without ports open no further port, although it has HTTP.
    harness.apply(&intentions(json!([
        {"name": "web", "permissions": items},
        {"name": "prometheus", "action": "allow", "ports": ["metrix"]},
    ])))?;
    require_verdicts(harness, &[("web", &[8080]), ("prometheus", &[])])?;
    require_enforced(harness, "UnknownPort")?;

    // No pod restarts for a name to apply.
    let rename = json!([{"op": "replace", "path": "/spec/ports/3/name", "value": "metrix"}]).to_string();
    harness.kubectl(&["patch", "-n", SHOP, "service", STORE, "--type=json", "-p", &rename])?;
    require_verdicts(harness, &[("prometheus", &[9102])])?;
    require_enforced(harness, "Enforced")
}

/// The operator adds `ports` to the CRD of release 0.5.0, so that a client that only warns of unknown fields opens no port.
pub(crate) fn outdated_crd_gains_ports(Fixture { harness, .. }: &Fixture) -> Outcome {
    remove_ports_from_crd(harness)?;
    harness.eventually("the Event", seconds(30), || {
        let events = harness.kubectl(&["get", "events", "-n", SYSTEM, "--field-selector=reason=CrdOutdated"])?;
        if events.contains("added `ports`") { Ok(()) } else { Err(events) }
    })?;

    let resource = intentions(json!([{"name": "backup", "action": "allow", "ports": [5432]}]));
    let file = harness.write("warned.json", &resource.to_string())?;
    harness.kubectl(&["replace", "--validate=warn", "-f", &file])?;
    require_verdicts(harness, &[("backup", &[5432]), ("prometheus", &[])])
}

/// If another tool restores that CRD, no port opens, and the operator, admission and `doctor` report that `ports` is dropped.
pub(crate) fn outdated_crd_is_reported(Fixture { harness, .. }: &Fixture) -> Outcome {
    remove_ports_from_crd(harness)?;

    plugin::check(harness, "doctor", 1, "lacks spec.sources.ports")?;
    let file = harness.write("pruned.json", &manifests::allow(SHOP, "other", &["web"]).to_string())?;
    harness.eventually("the Event and the warning", seconds(30), || {
        let events = harness.kubectl(&["get", "events", "-n", SYSTEM, "--field-selector=reason=CrdOutdated"])?;
        let warnings = harness.try_run(seconds(20), &["kubectl", "create", "--dry-run=server", "-f", &file])?.err;
        let is_reported = [&events, &warnings].iter().all(|output| output.contains("drops `ports`"));
        if is_reported { Ok(()) } else { Err(events + &warnings) }
    })?;

    harness.eventually("the resource to report its loss", seconds(60), || {
        let status = harness.kubectl(&["get", "-n", SHOP, "serviceintentions", STORE, "-o", "jsonpath={.status}"])?;
        if status.contains("has dropped `ports`") { Ok(()) } else { Err(status) }
    })?;
    require_verdicts(harness, &[("backup", &[5432])])?;

    let crds = repository().join("crds").display().to_string();
    harness.kubectl(&["apply", "--server-side", "--force-conflicts", "-f", &crds]).map(drop)
}

fn remove_ports_from_crd(harness: &Harness) -> Outcome {
    let ports = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/sources/items/properties/ports";
    let revision = "/metadata/annotations/lictor.dev~1crd-revision";
    let patch = json!([{"op": "remove", "path": ports}, {"op": "replace", "path": revision, "value": "1"}]);

    harness.kubectl(&["patch", "crd", INTENTIONS_CRD, "--type=json", "-p", &patch.to_string()]).map(drop)
}

/// Each caller must reach its ports, and none of the others.
fn require_verdicts(harness: &Harness, callers: &[(&str, &[u16])]) -> Outcome {
    harness.eventually("each caller to reach only its ports", seconds(60), || {
        for (caller, allowed) in callers {
            for (_, _, port, _) in PORTS {
                let result = call(harness, caller, port, 1);
                if result.is_ok() != allowed.contains(&port) {
                    return Err(format!("{caller} may call {allowed:?}, and at {port} it got {result:?}"));
                }
            }
        }
        Ok(())
    })
}

fn require_enforced(harness: &Harness, reason: &str) -> Outcome {
    harness.eventually(&format!("the reason {reason}"), seconds(40), || {
        let resource = parse(&harness.kubectl(&["get", "-n", SHOP, "serviceintentions", STORE, "-o=json"])?)?;
        let mut conditions = resource["status"]["conditions"].as_array().into_iter().flatten();
        let has_reason = conditions.any(|condition| condition["type"] == "Enforced" && condition["reason"] == reason);
        if has_reason { Ok(()) } else { Err(resource["status"].to_string()) }
    })
}

/// Makes `rounds` calls of one client, through the Service, to this port of the pod.
fn call(harness: &Harness, caller: &str, target: u16, rounds: u32) -> Outcome {
    let (_, port, _, protocol) = PORTS.into_iter().find(|port| port.2 == target).ok_or("an unknown port")?;
    let (address, rounds) = (format!("{STORE}:{port}"), rounds.to_string());
    let command = ["-m", "/load", "call", protocol, &address, &rounds, "1", "100", "100", "0", "0", "0"];

    harness.run_in_pod(&harness.process_of(SHOP, caller)?, seconds(30), &command).map(drop)
}

fn cells(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn workload<'a>(name: &'a str, arguments: &'a [&'a str]) -> Workload<'a> {
    Workload { namespace: SHOP, service_account: "default", ..Workload::transparent(name, arguments) }
}

/// Has a container for each port.
fn store() -> Value {
    let server = |(name, _, port, protocol): (&str, u16, u16, &str)| {
        let mut container = manifests::container(name, &[]);
        container["image"] = APPLICATION_IMAGE.into();
        container["command"] = json!(["/load", "serve", protocol, format!(":{port}")]);
        container["ports"] = json!([{"containerPort": port}]);
        container
    };

    let mut deployment = workload(STORE, API).deployment(REPLICAS as u32);
    deployment["spec"]["template"]["spec"]["containers"] = Value::from_iter(PORTS.map(server));
    deployment
}

fn service() -> Value {
    let mut ports = PORTS.map(|(name, port, target, _)| json!({"name": name, "port": port, "targetPort": target}));
    ports[3]["appProtocol"] = "http".into();

    manifests::object("v1", "Service", SHOP, STORE, json!({"selector": {"app": STORE}, "ports": ports}))
}

fn intentions(sources: Value) -> Value {
    manifests::config("ServiceIntentions", SHOP, STORE, json!({"destination": {"name": STORE}, "sources": sources}))
}
