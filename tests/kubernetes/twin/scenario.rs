//! Draws a workload and its events from a seed. The choices follow the fields of Kubernetes' Pod and Service.

use lictor_runtime::{Rng, SeededRng};
use serde_json::{Value, json};

use super::{
    OUTSIDE,
    events::{Event, REVISION_LABEL},
    neighbours::{ADDITIONS, Rule, WEBHOOK_LABEL, WEBHOOKS},
    sidecar::{Circumstance, Mishap},
};
use crate::manifests;

/// The name of the workload and of its Service.
pub(super) const NAME: &str = "api";
/// The `preStop` hook of a database that hands its data over.
pub(super) const HANDOVER_SECONDS: u64 = 15;

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) kind: &'static str,
    has_own_account: bool,
    pub(super) service_type: &'static str,
    is_http: bool,
    /// Whether the caller is allowed by a wildcard, or else by name.
    pub(super) has_wildcard: bool,
    /// A container through which the application serves each call.
    helper: Option<Placement>,
    /// An init container that needs the network.
    has_init_container: bool,
    /// Whether a second webhook adds those two, and whether before or after the injector.
    webhook: Option<&'static str>,
    /// Readiness, liveness and startup.
    probes: [Option<Handler>; 3],
    post_start: Option<Handler>,
    pub(super) pre_stop: Option<Handler>,
    grace_seconds: u32,
    resources: Resources,
    pub(super) rule: Option<Rule>,
    pub(super) events: Vec<Event>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Placement {
    Container,
    NativeSidecar,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Handler {
    Http,
    Tcp,
    Exec,
    Sleep(u64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Resources {
    None,
    Burstable,
    Guaranteed,
    PodLevel,
}

fn pick<T: Copy>(rng: &SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

fn maybe<T: Copy>(rng: &SeededRng, choices: &[T]) -> Option<T> {
    (rng.below(2) == 0).then(|| pick(rng, choices))
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> Self {
        let rng = &SeededRng::new(seed);
        let probes = [Handler::Http, Handler::Tcp, Handler::Exec];
        let handover = Handler::Sleep(HANDOVER_SECONDS);
        let rule = maybe(rng, &Rule::ALL);
        // The plain pod must meet the rule too.
        let resources = [Resources::Burstable, Resources::Guaranteed, Resources::None, Resources::PodLevel];
        let resources = if rule.is_some() { &resources[..2] } else { &resources[..] };

        let mut scenario = Self {
            kind: pick(rng, &["Deployment", "Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Job"]),
            has_own_account: rng.below(3) == 0,
            service_type: pick(rng, &["ClusterIP", "ClusterIP", "NodePort", "LoadBalancer", "headless"]),
            is_http: rng.below(2) == 0,
            has_wildcard: rng.below(2) == 0,
            helper: maybe(rng, &[Placement::Container, Placement::NativeSidecar]),
            has_init_container: rng.below(2) == 0,
            webhook: maybe(rng, &WEBHOOKS),
            probes: [Some(pick(rng, &probes)), maybe(rng, &probes), maybe(rng, &probes)],
            post_start: maybe(rng, &[Handler::Sleep(1)]),
            pre_stop: maybe(rng, &[Handler::Http, Handler::Exec, Handler::Sleep(3), handover, handover]),
            grace_seconds: pick(rng, &[30, 30, 3600]),
            resources: pick(rng, resources),
            rule,
            events: Vec::new(),
        };

        let mut events =
            vec![Event::Eviction, Event::Eviction, Event::DebugCopy, Event::Restore { datacenter: pick(rng, &[0, 1]) }];
        if !matches!(scenario.kind, "ReplicaSet" | "Job") {
            events.push(Event::Rollout);
        }
        if scenario.resources == Resources::Burstable {
            events.push(Event::Resize);
        }
        for _ in 0..2 {
            scenario.events.push(events.swap_remove(rng.below(events.len() as u64) as usize));
        }

        // These replace the workload, so they come last.
        scenario.events.extend(maybe(rng, &[Event::Canary, Event::BlueGreen]));

        let mishap = pick(rng, &[Mishap::Crash, Mishap::Hang, Mishap::Upgrade]);
        let circumstance = pick(rng, &[Circumstance::Ordinary, Circumstance::WithoutServers, Circumstance::AfterDeny]);
        scenario.events.insert(2, Event::Sidecar(mishap, circumstance));
        scenario
    }

    /// In a Guaranteed pod, the sidecar too requests its limit.
    pub(super) fn requests_much_cpu(&self) -> bool {
        matches!(self.resources, Resources::Guaranteed)
    }

    /// The cluster has one node.
    pub(super) fn replicas(&self) -> usize {
        if self.kind == "DaemonSet" { 1 } else { 2 }
    }

    /// The path of a call that needs all of the pod's containers.
    pub(super) fn path(&self) -> &'static str {
        if self.helper.is_some() { "/api" } else { "/" }
    }

    /// The labels of the first pods.
    pub(super) fn labels(&self) -> Value {
        if self.events.contains(&Event::BlueGreen) {
            json!({"app": NAME, REVISION_LABEL: "blue"})
        } else {
            json!({"app": NAME})
        }
    }

    pub(super) fn service(&self, namespace: &str, name: &str, selector: &Value) -> Value {
        let port = json!({"port": 8080, "targetPort": "main", "appProtocol": self.is_http.then_some("http")});
        let mut spec = json!({"selector": selector, "ports": [port]});
        match self.service_type {
            "headless" => spec["clusterIP"] = "None".into(),
            name => spec["type"] = name.into(),
        }

        manifests::object("v1", "Service", namespace, name, spec)
    }

    pub(super) fn controller(&self, namespace: &str, name: &str, labels: &Value) -> Value {
        let mut spec = json!({"template": self.template(labels)});
        if self.kind == "Job" {
            spec["parallelism"] = self.replicas().into();
            spec["completions"] = 100.into();
            spec["template"]["spec"]["restartPolicy"] = "OnFailure".into();
            return manifests::object("batch/v1", "Job", namespace, name, spec);
        }

        spec["selector"] = json!({"matchLabels": labels});
        if self.kind == "DaemonSet" {
            spec["updateStrategy"] = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
        } else {
            spec["replicas"] = self.replicas().into();
        }
        manifests::object("apps/v1", self.kind, namespace, name, spec)
    }

    fn template(&self, labels: &Value) -> Value {
        let mut metadata = json!({"labels": labels});
        let (mut init_containers, mut containers) = self.further_containers();
        if let Some(webhook) = self.webhook {
            let additions = json!([std::mem::take(&mut init_containers), std::mem::take(&mut containers)]);
            metadata["labels"][WEBHOOK_LABEL] = webhook.into();
            metadata["annotations"] = json!({ADDITIONS: additions.to_string()});
        }
        containers.insert(0, self.application());

        let pod_level = json!({"requests": {"cpu": "50m"}, "limits": {"memory": "256Mi"}});
        json!({
            "metadata": metadata,
            "spec": {
                "serviceAccountName": if self.has_own_account { NAME } else { "default" },
                "terminationGracePeriodSeconds": self.grace_seconds,
                "resources": (self.resources == Resources::PodLevel).then_some(pod_level),
                "initContainers": init_containers,
                "containers": containers,
            },
        })
    }

    fn application(&self) -> Value {
        let mut container = match self.helper {
            Some(_) => self.container("app", &["web", "8080", "--api", "127.0.0.1:9000", "--linger", "2"]),
            None => self.container("app", &["api", "8080", "--linger", "2"]),
        };
        container["ports"] = json!([{"name": "main", "containerPort": 8080}]);
        container["resizePolicy"] = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
        container["lifecycle"] =
            json!({"postStart": self.post_start.map(Handler::json), "preStop": self.pre_stop.map(Handler::json)});

        for (field, handler) in ["readinessProbe", "livenessProbe", "startupProbe"].into_iter().zip(self.probes) {
            if let Some(handler) = handler {
                container[field] = handler.json();
                container[field]["periodSeconds"] = 3.into();
                container[field]["timeoutSeconds"] = 5.into();
                container[field]["failureThreshold"] = 10.into();
            }
        }
        container
    }

    /// The init containers, and the containers beside the application.
    fn further_containers(&self) -> (Vec<Value>, Vec<Value>) {
        let (mut init_containers, mut containers) = (Vec::new(), Vec::new());
        if self.has_init_container {
            init_containers.push(self.container("secrets", &["get", &format!("http://vault.{OUTSIDE}")]));
        }

        let mut helper = self.container("helper", &["api", "9000", "--linger", "2"]);
        helper["readinessProbe"] =
            json!({"httpGet": {"path": "/healthz", "port": 9000}, "periodSeconds": 2, "timeoutSeconds": 5});
        match self.helper {
            Some(Placement::NativeSidecar) => {
                helper["restartPolicy"] = "Always".into();
                init_containers.push(helper);
            }
            Some(Placement::Container) => containers.push(helper),
            None => {}
        }
        (init_containers, containers)
    }

    fn container(&self, name: &str, arguments: &[&str]) -> Value {
        let mut container = manifests::container(name, arguments);
        container["resources"] = match self.resources {
            Resources::Burstable => {
                json!({"requests": {"cpu": "30m", "memory": "64Mi"}, "limits": {"cpu": "500m", "memory": "96Mi"}})
            }
            Resources::Guaranteed => json!({"limits": {"cpu": "70m", "memory": "96Mi"}}),
            Resources::None | Resources::PodLevel => json!({}),
        };
        container
    }
}

impl Handler {
    fn json(self) -> Value {
        match self {
            Self::Http => json!({"httpGet": {"path": "/healthz", "port": "main"}}),
            Self::Tcp => json!({"tcpSocket": {"port": 8080}}),
            Self::Exec => json!({"exec": {"command": ["/sample", "get", "http://127.0.0.1:8080/healthz"]}}),
            Self::Sleep(seconds) => json!({"sleep": {"seconds": seconds}}),
        }
    }
}
