//! The pods of one twin: two witnesses, three callers, and a pod that never becomes ready.

use std::thread;

use lictor_runtime::SeededRng;
use serde_json::{Value, json};

use super::{
    calls::{Call, Observation, vacant_service},
    enforcer, pick,
    policies::Addresses,
};
use crate::{
    fleet::IDLE,
    harness::{Harness, Outcome, Pod},
    manifests::{self, Workload},
    seconds,
};

/// The name of the datacenter, and of its namespace.
pub(super) const DATACENTER: &str = "sockets";
/// The label of a namespace with the name of its side.
pub(super) const MEMBER_LABEL: &str = "sockets.test/side";
/// The label that distinguishes the two namespaces of a side.
pub(super) const PART_LABEL: &str = "sockets.test/part";

pub(super) const STRICT: &str = "strict";
pub(super) const PERMISSIVE: &str = "permissive";
pub(super) const WITNESSES: [&str; 2] = [STRICT, PERMISSIVE];

pub(super) const NEAR: &str = "near";
/// The caller in another namespace.
pub(super) const FAR: &str = "far";
/// The caller that has a sidecar on neither side.
pub(super) const STRANGER: &str = "stranger";
pub(super) const CALLERS: [&str; 3] = [NEAR, FAR, STRANGER];
pub(super) const UNREADY: &str = "unready";

pub(super) struct Side<'a> {
    harness: &'a Harness,
    pub(super) name: &'static str,
}

pub(super) fn namespace_of(side: &str, pod: &str) -> String {
    format!("{side}-{}", if pod == FAR { FAR } else { NEAR })
}

impl<'a> Side<'a> {
    pub(super) fn meshed(harness: &'a Harness) -> Self {
        Self { harness, name: "meshed" }
    }

    pub(super) fn plain(harness: &'a Harness) -> Self {
        Self { harness, name: "plain" }
    }

    pub(super) fn start(&self) -> Outcome {
        let home = self.namespace(NEAR);
        let mut objects = Vec::from([NEAR, FAR].map(|part| self.namespace_object(part)));

        for name in CALLERS {
            let annotations = if name == STRANGER { &[("lictor.dev/inject", "false")][..] } else { &[] };
            let namespace = self.namespace(name);
            let caller = Workload { namespace: &namespace, annotations, ..Workload::transparent(name, IDLE) };
            objects.extend([caller.account(), caller.pure_client().deployment(1)]);
        }
        for name in WITNESSES {
            objects.extend([self.service(name, name), manifests::service_account(&home, name), self.witness(name, 5)]);
        }

        let mut unready = self.witness(UNREADY, 5);
        unready["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"] =
            "/?status=503".into();
        objects.extend([manifests::service_account(&home, UNREADY), unready]);
        self.apply("start", objects)?;

        if self.is_meshed() {
            let mesh = manifests::config("Mesh", DATACENTER, "mesh", json!({"allowEnablingPermissiveMutualTLS": true}));
            let mode = manifests::config("ServiceDefaults", &home, PERMISSIVE, json!({"mutualTLSMode": "permissive"}));
            self.harness.apply_config([mesh])?;
            self.harness.apply_config(WITNESSES.map(|name| {
                let mut intentions = manifests::allow(&home, name, &[NEAR, FAR]);
                intentions["spec"]["sources"][1]["namespace"] = self.namespace(FAR).into();
                intentions
            }))?;
            self.harness.apply_config([mode])?;
        }
        self.wait_until_ready()
    }

    /// Waits for the pods, and until each caller with a sidecar reaches each witness.
    pub(super) fn wait_until_ready(&self) -> Outcome {
        for name in CALLERS.into_iter().chain(WITNESSES) {
            self.harness.wait_for_rollouts(&self.namespace(name), &[&format!("deployment/{name}")])?;
        }

        for caller in [NEAR, FAR] {
            let process = self.harness.process(&self.pod(caller)?)?;
            for witness in WITNESSES {
                let url = format!("http://{witness}.{}", self.namespace(witness));
                self.harness.wait_for_response(&process, &url, "witness_total")?;
            }
        }
        Ok(())
    }

    pub(super) fn addresses(&self) -> Outcome<Addresses> {
        CALLERS.into_iter().chain(WITNESSES).map(|name| Ok((name, self.pod(name)?.address))).collect()
    }

    /// Replaces the side's NetworkPolicies, and returns once they are in force.
    pub(super) fn enforce(&self, policies: Vec<Value>) -> Outcome {
        for part in [NEAR, FAR] {
            self.harness.kubectl(&[
                "delete",
                "networkpolicies",
                "--all",
                "--wait=false",
                "-n",
                &self.namespace(part),
            ])?;
        }
        if !policies.is_empty() {
            self.apply("policies", policies)?;
        }
        enforcer::wait_until_current(self.harness, &self.namespace(UNREADY), UNREADY)?;

        // As for any open connection, a new policy does not concern those between sidecars.
        for caller in [NEAR, FAR] {
            let process = self.harness.process(&self.pod(caller)?)?;
            let close = ["ss", "--kill", "--tcp", "dst", "10.244.0.0/16", "and", "dport", "!=", ":8300"];
            self.harness.run_in_pod(&process, seconds(10), &close)?;
        }
        Ok(())
    }

    /// Creates a Service that selects no pod or an unready one, and waits until kube-proxy refuses its connections.
    pub(super) fn create_vacant_service(&self, seed: u64) -> Outcome {
        let name = vacant_service(seed);
        let selected = pick(&SeededRng::new(seed), &["absent", UNREADY]);
        self.apply("vacant", vec![self.service(&name, selected)])?;

        let rule = format!("{}/{name}", self.namespace(NEAR));
        self.harness.eventually("kube-proxy to know the Service", seconds(30), || {
            let rules = self.harness.run(seconds(10), &["nft", "list", "table", "ip", "kube-proxy"])?;
            if rules.contains(&rule) { Ok(()) } else { Err(format!("no rule names {rule}")) }
        })
    }

    /// Makes the calls at once, each a single time.
    pub(super) fn observe(&self, calls: &[Call]) -> Outcome<Vec<Observation>> {
        let mut arguments = Vec::new();
        let pods = self.harness.kubectl_json(&["get", "pods", "-n", &self.namespace(NEAR)])?;
        for call in calls {
            arguments.push((call.caller, self.argument(call, &pods)));
        }

        let clients = thread::scope(|scope| {
            let running = CALLERS.map(|caller| {
                let own = arguments.iter().filter(move |(name, _)| *name == caller);
                scope.spawn(move || self.call(caller, own.map(|(_, argument)| argument.as_str())))
            });
            running.into_iter().map(|thread| thread.join().expect("a call does not panic")).collect::<Outcome<String>>()
        })?;

        let addresses = self.addresses()?;
        self.harness.eventually("the witnesses to print the calls", seconds(15), || {
            let servers = WITNESSES.into_iter().map(|name| self.log(name)).collect::<Outcome<String>>()?;
            let observations = calls.iter().map(|call| observation(call, &clients, &servers, &addresses));
            observations.collect()
        })
    }

    /// Returns how long a witness with an open connection runs after SIGTERM.
    pub(super) fn milliseconds_until_killed(&self, seed: u64, grace_seconds: u32) -> Outcome<u64> {
        let (harness, home) = (self.harness, self.namespace(NEAR));
        let name = format!("lingering-{seed}");
        let account = manifests::service_account(&home, &name);
        self.apply("lingering", vec![self.service(&name, &name), account, self.witness(&name, grace_seconds)])?;
        if self.is_meshed() {
            harness.apply_config([manifests::allow(&home, &name, &["*"])])?;
        }

        let deployment = format!("deployment/{name}");
        let caller = harness.process(&self.pod(NEAR)?)?;
        harness.wait_for_rollouts(&home, &[&deployment])?;
        harness.wait_for_response(&caller, &format!("http://{name}"), "witness_total")?;

        let call = format!("-m /sample observe 'held {name}:7000 stream hold 1'");
        let _held = harness.start_job(&format!("{}-held", self.name), &caller, &call)?;
        harness.eventually("the connection to be held", seconds(10), || {
            self.log(&name).and_then(|log| if log.contains("held=true") { Ok(()) } else { Err(log) })
        })?;

        // The log goes with the pod, so it is followed while the pod ends.
        let pod = self.pod(&name)?.name;
        harness.kubectl(&["delete", "--wait=false", "-n", &home, &deployment])?;
        let log = harness.run(seconds(60), &["kubectl", "logs", "--follow", "-n", &home, &pod, "-c", &name])?;

        let last = log.lines().rev().find_map(|line| line.strip_prefix("terminating\tmilliseconds=")?.parse().ok());
        last.ok_or_else(|| format!("{pod} has received no SIGTERM: {log}"))
    }

    fn argument(&self, call: &Call, pods: &Value) -> String {
        let is_callee = |pod: &&Value| {
            pod["metadata"]["labels"]["app"] == call.callee.as_str() && pod["metadata"]["deletionTimestamp"].is_null()
        };
        let pod = pods["items"].as_array().into_iter().flatten().find(is_callee).unwrap_or(&Value::Null);
        let annotation = |name: &str| pod["metadata"]["annotations"][name].as_str().unwrap_or_default();

        let service = format!("{}.{}", call.callee, self.namespace(NEAR));
        let host = if call.dials_pod { pod["status"]["podIP"].as_str().unwrap_or_default() } else { &service };
        call.argument(host, (annotation("prometheus.io/port"), annotation("prometheus.io/path")))
    }

    fn call<'b>(&self, caller: &str, calls: impl Iterator<Item = &'b str>) -> Outcome<String> {
        let mut arguments = Vec::from_iter(calls.flat_map(|call| ["--call", call]));
        let Some(first) = arguments.first_mut() else { return Ok(String::new()) };
        *first = "observe";

        self.harness.sample(&self.harness.process(&self.pod(caller)?)?, &arguments)
    }

    fn log(&self, name: &str) -> Outcome<String> {
        self.harness.kubectl(&["logs", "--tail=200", "-n", &self.namespace(name), &self.pod(name)?.name, "-c", name])
    }

    pub(super) fn witness(&self, name: &str, grace_seconds: u32) -> Value {
        let annotations =
            &[("prometheus.io/scrape", "true"), ("prometheus.io/port", "9102"), ("prometheus.io/path", "/metrics")];
        let namespace = &self.namespace(name);
        let workload =
            Workload { namespace, annotations, grace_seconds, ..Workload::transparent(name, &["witness", "7000"]) };

        let ports = [("stream", 7000), ("greeting", 7001), ("http", 8080), ("metrics", 9102)];
        let ports = ports.map(|(name, port)| json!({"name": name, "containerPort": port}));
        let mut deployment = workload.deployment(1);
        deployment["spec"]["template"]["spec"]["containers"][0]["ports"] = json!(ports);
        deployment
    }

    fn service(&self, name: &str, app: &str) -> Value {
        let ports = [("stream", 7000), ("greeting", 7001), ("http", 80)];
        let ports = ports.map(|(name, port)| json!({"name": name, "port": port, "targetPort": name}));

        manifests::object(
            "v1",
            "Service",
            &self.namespace(NEAR),
            name,
            json!({"selector": {"app": app}, "ports": ports}),
        )
    }

    fn namespace_object(&self, part: &str) -> Value {
        let mut labels = json!({MEMBER_LABEL: self.name, PART_LABEL: part});
        if self.is_meshed() {
            labels["lictor.dev/inject"] = "enabled".into();
        }
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace(part), "labels": labels}})
    }

    fn apply(&self, step: &str, objects: Vec<Value>) -> Outcome {
        let file = self.harness.write(&format!("{}-{step}.json", self.name), &manifests::list(objects).to_string())?;
        self.harness.kubectl(&["apply", "-f", &file]).map(drop)
    }

    fn pod(&self, name: &str) -> Outcome<Pod> {
        self.harness.pod(&self.namespace(name), name)
    }

    pub(super) fn namespace(&self, pod: &str) -> String {
        namespace_of(self.name, pod)
    }

    fn is_meshed(&self) -> bool {
        self.name == "meshed"
    }
}

/// Joins the lines of both ends, and replaces the peer's address by its name. Fails while the server's line is missing.
fn observation(call: &Call, clients: &str, servers: &str, addresses: &Addresses) -> Outcome<Observation> {
    let mut observation = Observation::default();
    observation.read("client", &call.id, clients);
    observation.read("server", &call.id, servers);

    if observation.get("client.connect").is_empty() || (observation.has_response() && !observation.is_served()) {
        return Err(format!("an end has not printed {call:?}: {observation:?}"));
    }
    if let Some((name, _)) = addresses.iter().find(|(_, address)| *address == observation.get("server.peer")) {
        observation.0.insert("server.peer".to_owned(), (*name).to_owned());
    }
    Ok(observation)
}
