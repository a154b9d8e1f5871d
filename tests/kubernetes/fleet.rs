//! The workloads that the phases on transparent mode, lifecycle and routing share.
//!
//! | namespace | workload | purpose |
//! |---|---|---|
//! | `apps` | `loader` | pure client with explicit upstreams |
//! | `apps` | `quick`, `slow` | exit at SIGTERM without `preStop`; `slow` also returns 503 while it warms up |
//! | `transparent` | `caller` | pure client that dials Service names |
//! | `transparent` | `quick-tp`, `slow-tp` | like `quick` and `slow` |
//! | `transparent` | `spread` | one pod on each node |
//! | `transparent` | `ledger` | StatefulSet of TCP databases, with a second port behind a second Service |

use serde_json::{Value, json};

use crate::{
    Fixture,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, Process},
    manifests::{self, API, APPS, TRANSPARENT, Workload, allow},
    seconds,
};

const SLOW: &[&str] = &["api", "8080", "--warm-up", "3"];
/// A client that idles: the test makes its calls.
pub(crate) const IDLE: &[&str] = &["client", "http://127.0.0.1:1"];
/// Kubernetes' default.
const GRACE_SECONDS: u32 = 30;
const UPSTREAMS: &str = "quick:9001,slow:9002,spread:9003,quick-tp:9004,lingering:9005,old:9006";
/// The local addresses of those upstreams in `loader`.
pub(crate) const QUICK_UPSTREAM: &str = "http://127.0.0.1:9001";
pub(crate) const SLOW_UPSTREAM: &str = "http://127.0.0.1:9002";
pub(crate) const SPREAD_UPSTREAM: &str = "http://127.0.0.1:9003";
pub(crate) const QUICK_TP_UPSTREAM: &str = "http://127.0.0.1:9004";
pub(crate) const LINGERING_UPSTREAM: &str = "http://127.0.0.1:9005";
pub(crate) const OLD_UPSTREAM: &str = "http://127.0.0.1:9006";
/// The services that may call the others.
pub(crate) const CLIENTS: &[&str] = &["loader", "caller", "batch", "old"];

/// The two pure clients. They run on the node that no fault touches.
pub(crate) struct Clients {
    pub(crate) explicit: Process,
    pub(crate) transparent: Process,
}

impl Harness {
    pub(crate) fn clients(&self) -> Outcome<Clients> {
        Ok(Clients { explicit: self.process_of(APPS, "loader")?, transparent: self.process_of(TRANSPARENT, "caller")? })
    }

    /// Waits until the rollouts of these workloads are complete.
    pub(crate) fn wait_for_rollouts(&self, namespace: &str, workloads: &[&str]) -> Outcome {
        let command = ["kubectl", "rollout", "status", "-n", namespace, "--timeout=120s"];
        self.run(seconds(125), &[&command, workloads].concat()).map(drop)
    }

    /// Applies config resources and waits until the servers have stored them.
    pub(crate) fn apply_config(&self, resources: impl IntoIterator<Item = Value>) -> Outcome {
        let file = self.write("config.json", &manifests::list(resources).to_string())?;
        self.kubectl(&["apply", "-f", &file])?;
        self.kubectl(&["wait", "--for=condition=Synced", "--timeout=25s", "-f", &file]).map(drop)
    }
}

/// Deploys everything at once. Pods without a port, `"True"` and injection by namespace label must all work for that.
pub(crate) fn deploy(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let annotations = &[
        ("consul.hashicorp.com/connect-inject", "True"),
        ("consul.hashicorp.com/connect-service-upstreams", UPSTREAMS),
    ];
    let mut objects = vec![manifests::namespace(APPS), manifests::namespace(TRANSPARENT)];
    for client in
        [Workload { annotations, ..Workload::injected("loader", IDLE) }, Workload::transparent("caller", IDLE)]
    {
        let mut deployment = client.pure_client().deployment(1);
        deployment["spec"]["template"]["spec"]["nodeName"] = CONTROL_PLANE_NODE.into();
        objects.extend([client.account(), deployment]);
    }
    for (workload, replicas) in [
        (Workload::injected("quick", API), 2),
        (Workload::injected("slow", SLOW), 1),
        (Workload::transparent("quick-tp", API), 2),
        (Workload::transparent("slow-tp", SLOW), 1),
    ] {
        let deployment = Workload { grace_seconds: GRACE_SECONDS, ..workload }.deployment(replicas);
        objects.extend([workload.account(), workload.service(), deployment]);
        objects.push(allow(workload.namespace, workload.name, CLIENTS));
    }
    let spread = Workload::transparent("spread", API);
    objects.extend([spread.account(), spread.service(), spread.controller("DaemonSet")]);
    objects.extend([allow(TRANSPARENT, "spread", CLIENTS), allow(TRANSPARENT, "ledger", CLIENTS)]);
    objects.extend(ledger());
    harness.apply(&manifests::list(objects))?;

    harness.wait_for_rollouts(APPS, &["deployment/loader", "deployment/quick", "deployment/slow"])?;
    let transparent =
        ["deployment/caller", "deployment/quick-tp", "deployment/slow-tp", "daemonset/spread", "statefulset/ledger"];
    harness.wait_for_rollouts(TRANSPARENT, &transparent)?;
    let clients = harness.clients()?;
    for (from, url, pod) in [
        (&clients.explicit, QUICK_UPSTREAM, "api on quick-"),
        (&clients.explicit, SLOW_UPSTREAM, "api on slow-"),
        (&clients.explicit, SPREAD_UPSTREAM, "api on spread-"),
        (&clients.transparent, "http://quick-tp", "api on quick-tp-"),
        (&clients.transparent, "http://slow-tp", "api on slow-tp-"),
        (&clients.transparent, "http://spread", "api on spread-"),
    ] {
        harness.wait_for_response(from, url, pod)?;
    }
    Ok(())
}

/// Each pod has a database with a TCP probe on port 5432, and an HTTP server on port 8081.
fn ledger() -> [Value; 4] {
    let workload = Workload::transparent("ledger", &["db", "5432"]).pure_client();
    let mut database = manifests::container("ledger", workload.arguments);
    database["ports"] = json!([{"containerPort": 5432}]);
    database["readinessProbe"] = json!({"tcpSocket": {"port": 5432}, "periodSeconds": 1, "timeoutSeconds": 3});
    let mut set = workload.controller("StatefulSet");
    set["spec"]["template"]["spec"]["containers"] = json!([database, manifests::container("status", &["api", "8081"])]);
    set["spec"]["replicas"] = 2.into();
    set["spec"]["serviceName"] = "ledger".into();
    set["spec"]["podManagementPolicy"] = "Parallel".into();
    let mut headless = manifests::service(TRANSPARENT, "ledger", "ledger", 5432, 5432);
    headless["spec"]["clusterIP"] = "None".into();
    [workload.account(), headless, manifests::service(TRANSPARENT, "ledger-status", "ledger", 80, 8081), set]
}
