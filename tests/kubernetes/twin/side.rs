//! One of the twins: a namespace with the workload.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    CALLER, DENIED_CALLER, INSIDE, MEMBER_LABEL, OUTSIDE,
    scenario::{NAME, Scenario},
};
use crate::{
    harness::{Harness, Outcome, Process, tail},
    manifests, seconds,
};

/// The time for pods to start, or to be replaced.
pub(super) const SETTLE_LIMIT: Duration = seconds(120);

pub(super) struct Side<'a> {
    pub(super) harness: &'a Harness,
    pub(super) scenario: &'a Scenario,
    pub(super) namespace: String,
    /// `None` for the plain twin.
    pub(super) datacenter: Option<&'static str>,
    pub(super) caller: Process,
}

/// A namespace whose pods all join `datacenter`.
pub(super) fn namespace(name: &str, datacenter: Option<&str>) -> Value {
    let labels = datacenter.map(|datacenter| json!({"lictor.dev/inject": "enabled", MEMBER_LABEL: datacenter}));
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
}

pub(super) fn is_ready(pod: &Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_null() && ready_condition(pod).is_some()
}

/// The second in which a ready pod last became ready.
pub(super) fn ready_since(pod: &Value) -> Outcome<Timestamp> {
    let time = ready_condition(pod).and_then(|condition| condition["lastTransitionTime"].as_str()?.parse().ok());
    time.ok_or_else(|| format!("the pod's condition Ready has no time: {}", pod["status"]))
}

fn ready_condition(pod: &Value) -> Option<&Value> {
    let conditions = pod["status"]["conditions"].as_array()?;
    conditions.iter().find(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

impl<'a> Side<'a> {
    pub(super) fn new(
        harness: &'a Harness,
        scenario: &'a Scenario,
        namespace: String,
        datacenter: Option<&'static str>,
    ) -> Outcome<Self> {
        let caller = harness.process_of(if datacenter.is_some() { INSIDE } else { OUTSIDE }, CALLER)?;
        Ok(Self { harness, scenario, namespace, datacenter, caller })
    }

    pub(super) fn start(&self) -> Outcome {
        let Self { scenario, namespace, .. } = self;
        self.create_namespace()?;

        let labels = scenario.labels();
        self.apply([scenario.service(namespace, NAME, &labels), scenario.controller(namespace, NAME, &labels)])?;
        self.wait_for_pods(scenario.replicas())?;
        self.wait_until_it_serves()
    }

    /// Creates the namespace with its accounts, its rule and its intentions.
    pub(super) fn create_namespace(&self) -> Outcome {
        let mut objects =
            vec![namespace(&self.namespace, self.datacenter), manifests::service_account(&self.namespace, NAME)];
        objects.extend(self.scenario.rule.map(|rule| rule.object(&self.namespace)));
        self.apply(objects)?;

        // Both wait for a controller to see the namespace.
        self.harness.eventually("the default ServiceAccount", seconds(20), || self.kubectl(&["get", "sa/default"]))?;
        if self.datacenter.is_some() {
            self.harness.eventually("the intentions", seconds(20), || self.apply(self.intentions()))?;
            self.kubectl(&["wait", "--for=condition=Synced", "--timeout=25s", "serviceintentions", "--all"])?;
        }
        Ok(())
    }

    pub(super) fn intentions(&self) -> Vec<Value> {
        let source = |name: &str, action: &str| json!({"name": name, "namespace": INSIDE, "action": action});
        let resource = |name: &str, destination: &str, sources: Value| {
            let spec = json!({"destination": {"name": destination}, "sources": sources});
            manifests::config("ServiceIntentions", &self.namespace, name, spec)
        };

        if self.scenario.has_wildcard {
            vec![
                resource("all", "*", json!([source("*", "allow")])),
                resource(NAME, NAME, json!([source(DENIED_CALLER, "deny")])),
            ]
        } else {
            vec![resource(NAME, NAME, json!([source(CALLER, "allow")]))]
        }
    }

    pub(super) fn delete(&self) -> Outcome {
        self.harness.kubectl(&["delete", "namespace", &self.namespace, "--wait=false", "--ignore-not-found"]).map(drop)
    }

    pub(super) fn url(&self) -> String {
        format!("http://{NAME}.{}:8080{}", self.namespace, self.scenario.path())
    }

    pub(super) fn wait_until_it_serves(&self) -> Outcome {
        // The address of a headless Service's pod stays in DNS caches for a while.
        self.harness.eventually("calls to succeed", seconds(40), || {
            self.harness.burst(&self.caller, &self.url(), 10)?.require_no_failure()
        })
    }

    /// Waits until the namespace has exactly `count` unfinished pods, all ready, and returns them.
    pub(super) fn wait_for_pods(&self, count: usize) -> Outcome<Vec<Value>> {
        let unfinished = "--field-selector=status.phase!=Succeeded,status.phase!=Failed";
        let result =
            self.harness.eventually(&format!("{count} ready pods in {}", self.namespace), SETTLE_LIMIT, || {
                let list = self.harness.kubectl_json(&["get", "pods", "-n", &self.namespace, unfinished])?;
                let pods = list["items"].as_array().cloned().unwrap_or_default();
                if pods.len() == count && pods.iter().all(is_ready) {
                    Ok(pods)
                } else {
                    // Each kubectl takes CPU from the pods that start.
                    std::thread::sleep(seconds(1));
                    Err(format!("it has {}", pods.len()))
                }
            });

        result.map_err(|error| {
            let pods = self.kubectl(&["get", "pods"]).unwrap_or_default();
            let events = self.kubectl(&["events", "--types=Warning"]).unwrap_or_default();
            format!("{error}\n{pods}{}", tail(&events, 1500))
        })
    }

    pub(super) fn kubectl(&self, arguments: &[&str]) -> Outcome<String> {
        self.harness.kubectl(&[&["-n", self.namespace.as_str()], arguments].concat())
    }

    /// The twins run side by side, so each has a file of its own.
    pub(super) fn write(&self, manifest: &Value) -> Outcome<String> {
        self.harness.write(&format!("{}.json", self.namespace), &manifest.to_string())
    }

    pub(super) fn apply(&self, objects: impl IntoIterator<Item = Value>) -> Outcome {
        self.harness.kubectl(&["apply", "-f", &self.write(&manifests::list(objects))?]).map(drop)
    }
}
