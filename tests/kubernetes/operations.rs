//! Day-two operations on a datacenter of their own, under continuous writes and mesh requests.
//!
//! [`start`] creates it. Every other phase leaves it Ready with three servers, so they run in any order.

mod backup;
pub(crate) mod flagger;
mod idle;
mod install;
mod lease;
mod monitoring;
mod nodes;
mod plugin;
mod procedures;
mod prometheus;
pub(crate) mod silence;
mod traffic;

use serde_json::{Value, json};

pub(crate) use backup::{S3, back_up, disasters, survive_loss_of_namespace};
pub(crate) use idle::writes_nothing_and_stays_small;
pub(crate) use install::{cel_rules_hold, helm_test_passes, rbac_is_minimal, start, stop};
pub(crate) use lease::operator_survives_loss_of_lease;
pub(crate) use monitoring::monitor;
pub(crate) use nodes::{drain, partition, power_cut};
pub(crate) use plugin::{plugin_inspects, plugin_operates};
pub(crate) use procedures::{heal, hibernate, new_image, recover, rotate, scale, update};

use crate::{
    harness::{Harness, Outcome, Pod, Response, parse, tail},
    install::SERVER_SELECTOR,
    seconds,
};

use crate::suite::{Phase, phase};
use crate::{CHART, CRDS, IMAGES, NODE, OPS_START, OPS_STOP};

pub(crate) const PHASES: [Phase; 22] = [
    IMAGES,
    NODE,
    CRDS,
    CHART,
    OPS_START,
    phase("ops-scale", 400, scale),
    phase("ops-image", 400, new_image),
    phase("ops-update", 400, update),
    phase("ops-rotate", 500, rotate),
    phase("ops-drain", 400, drain).needs_three_nodes(),
    phase("ops-partition", 400, partition).needs_three_nodes(),
    phase("ops-power-cut", 400, power_cut).needs_three_nodes(),
    phase("ops-hibernate", 200, hibernate),
    phase("ops-heal", 500, heal),
    phase("ops-recover", 500, recover),
    phase("ops-idle", 200, writes_nothing_and_stays_small),
    phase("ops-monitor", 500, monitor),
    phase("ops-plugin", 500, plugin_inspects),
    phase("ops-plugin-write", 900, plugin_operates),
    phase("ops-rbac", 90, rbac_is_minimal),
    phase("ops-lease", 240, operator_survives_loss_of_lease),
    OPS_STOP,
];

/// The name of the datacenter and of its namespace.
const NAME: &str = "ops";
/// The namespace of its workloads.
const WORKLOADS: &str = "ops-apps";
const RESOURCE: &str = "consuldatacenter/ops";

/// The datacenter under test.
#[derive(Clone, Copy)]
struct Datacenter<'a>(&'a Harness);

impl Datacenter<'_> {
    fn kubectl(self, arguments: &[&str]) -> Outcome<String> {
        self.0.kubectl(&[&["-n", NAME], arguments].concat())
    }

    fn get(self, object: &str) -> Outcome<Value> {
        self.0.kubectl_json(&["-n", NAME, "get", object])
    }

    fn edit(self, spec: Value) -> Outcome {
        self.kubectl(&["patch", RESOURCE, "--type=merge", "-p", &json!({"spec": spec}).to_string()]).map(drop)
    }

    /// Waits until the status describes the current spec and its conditions have these reasons. Returns the status.
    fn wait(self, reasons: &[(&str, &str)]) -> Outcome<Value> {
        self.wait_in(NAME, reasons)
    }

    /// Like [`wait`](Self::wait), for the datacenter of this name in `namespace`.
    fn wait_in(self, namespace: &str, reasons: &[(&str, &str)]) -> Outcome<Value> {
        self.0.eventually(&format!("the conditions {reasons:?}"), seconds(300), || {
            // The operator reconciles every 2 s at most, so polling faster only takes its CPU.
            std::thread::sleep(seconds(1));
            let mut resource = self.0.kubectl_json(&["-n", namespace, "get", RESOURCE])?;
            let status = resource["status"].take();
            let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
            let holds = |(type_, reason): &(&str, &str)| {
                conditions.iter().any(|condition| condition["type"] == *type_ && condition["reason"] == *reason)
            };
            if status["observedGeneration"] == resource["metadata"]["generation"] && reasons.iter().all(holds) {
                return Ok(status);
            }
            let summaries: Vec<_> = conditions
                .iter()
                .map(|condition| json!([condition["type"], condition["reason"], condition["message"]]))
                .collect();
            Err(tail(&json!(summaries).to_string(), 2500))
        })
    }

    fn settle(self) -> Outcome<Value> {
        self.wait(&[("Reconciling", "Settled")])
    }

    /// The server pods, which must all be running.
    fn servers(self) -> Outcome<Vec<Pod>> {
        let list = self.0.kubectl_json(&["-n", NAME, "get", "pods", "-l", SERVER_SELECTOR])?;
        list["items"].as_array().into_iter().flatten().map(Pod::read).collect()
    }

    /// Makes the server of this name the leader.
    fn transfer_leadership(self, name: &str) -> Outcome {
        self.0.eventually(&format!("{name} to lead"), seconds(30), || {
            let peers = self.request("GET", "/v1/operator/raft/configuration", "")?;
            let peer = peers["Servers"].as_array().into_iter().flatten().find(|peer| peer["Node"] == name);
            let peer = peer.ok_or_else(|| format!("it is not a peer: {peers}"))?;
            if peer["Leader"] == true {
                return Ok(());
            }
            let id = peer["ID"].as_str().unwrap_or_default();
            self.request("POST", &format!("/v1/operator/raft/transfer-leader?id={id}"), "")?;
            Err(format!("the peers are {peers}"))
        })
    }

    /// The URL of the client Service, and curl's argument for the header with the management token.
    fn api(self) -> Outcome<(String, String)> {
        let address = self.kubectl(&["get", "service/ops-client", "-o", "jsonpath={.spec.clusterIP}"])?;
        let token =
            self.kubectl(&["get", "secret/ops-bootstrap-token", "-o", "go-template={{base64decode .data.token}}"])?;
        let header = self.0.write("ops-token.header", &format!("X-Consul-Token: {token}\n"))?;
        Ok((format!("http://{address}:8500"), format!("@{header}")))
    }

    /// Sends a request that must return 200 and JSON.
    fn request(self, method: &str, path: &str, body: &str) -> Outcome<Value> {
        let (url, header) = self.api()?;
        match self.0.curl(&["-H", &header, "-X", method, "--data-binary", body, &format!("{url}{path}")])? {
            Response { status: 200, body } => parse(&body),
            Response { status, body } => Err(format!("{method} {path}: status {status}: {body}")),
        }
    }
}

fn expect(what: &str, actual: &Value, expected: Value) -> Outcome {
    if *actual == expected { Ok(()) } else { Err(format!("{what} is {actual}, not {expected}")) }
}
