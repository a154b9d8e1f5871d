//! Takes pods that are not Ready out of the mesh, with a critical check on their catalog node.
//!
//! A sidecar runs its pod's network probes itself. This adds what only Kubernetes knows: exec probes, readiness gates,
//! crashed containers, a lost node, and the moment at which the kubelet's own probe fails.
//! Each pass ends with a report that the pod cache is current, by which the leader keeps silent but Ready pods in service.
//!
//! Invariants
//! - The check exists only while its pod is not Ready or is terminating, so a healthy pod never depends on the operator.
//! - A starting pod whose sidecar runs all its probes gets no check, so it becomes healthy while the operator is down.
//! - A write never creates a node.

mod terminating;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use lictor_pod::{POD_READY_CHECK, READINESS_CHECK};
use lictor_runtime::Backoff;
use lictor_types::transaction::OPERATIONS_MAX;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use self::terminating::Terminating;
use super::ReconcileError;
use crate::k8s::cache::{Cache, CachedPod, Caches, Key};
use crate::servers::{Connector, Pool, RequestPolicy, ServerError, Servers, is_writable};
use crate::supervisor::{Reconciles, Watched, per_state};

/// Interval at which the catalog is read without a change of the pods. Sidecars of release 0.1.0 remove the check.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Between failed reconciles.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_millis(500), longest: Duration::from_secs(2) };
/// Minimum interval between passes: changes within it share one.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Maximum nodes in a report. The longest names still fit the servers' limit on a request.
const REPORTED_MAX: usize = 1_500;

/// The catalog nodes of one datacenter, by whether they should have the check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Desired {
    not_ready: BTreeSet<String>,
    /// Nodes of terminating pods. Their sidecars are draining, so their check stays as it is.
    terminating: BTreeSet<String>,
    /// Nodes of pods that are no longer Ready but get no check: terminating pods and pure clients.
    unchecked: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    node: String,
}

/// The response to a transaction that was rolled back.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Rollback {
    errors: Vec<FailedOperation>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct FailedOperation {
    op_index: usize,
}

/// Syncs the pods' readiness to the catalogs of all datacenters. Never returns.
pub(super) async fn run(client: Client, connector: Arc<dyn Connector>, caches: Caches) {
    caches.pods.synced().await;
    let pool = || Pool::new(client.clone(), connector.clone(), RequestPolicy::DEFAULT);
    per_state(&caches.datacenters, &caches.restores, |watched| follow(watched, pool(), &caches.pods)).await;
}

async fn follow(watched: Watched, mut pool: Pool, pods: &Cache<CachedPod>) {
    let reconciles = Reconciles::of_datacenter("pod readiness", BACKOFF, watched.names());
    let key = (watched.names().namespace.clone(), watched.names().name.clone());
    let (updates, mut desired, mut resync_at) = (pods.updates(), Desired::default(), Instant::now());
    let mut terminating = Terminating::default();
    loop {
        let datacenter = watched.wait_for(is_writable).await;
        for ((namespace, name), update) in updates.take() {
            let node = format!("{name}.{namespace}");
            let has_changed = desired.set(node.clone(), update.new.as_deref(), &key);
            let has_ended = terminating.set(&node, update.new.filter(|_| desired.terminating.contains(&node)));
            if has_changed || has_ended {
                resync_at = Instant::now();
            }
        }

        for nodes in terminating.take_due(pods).chunks(OPERATIONS_MAX) {
            let operations = nodes.iter().map(|node| operation("set", node)).collect();
            let marking =
                async { Ok::<_, ReconcileError>(transact(pool.servers(&datacenter).await?, operations).await?) };
            // It is not repeated: the sidecars deregister by themselves too.
            if reconciles.run(marking).await.is_err() {
                break;
            }
        }

        if Instant::now() >= resync_at {
            let pass = async {
                let servers = pool.servers(&datacenter).await?;
                write(servers, &desired).await?;
                if pods.is_current() { report(servers, &desired).await } else { Ok(()) }
            };
            if reconciles.run(pass).await.is_err() {
                sleep(reconciles.backoff()).await;
                continue;
            }
            resync_at = Instant::now() + RESYNC_INTERVAL;
        }
        sleep(DEBOUNCE).await;
        // Either outcome starts the next pass.
        let _ = timeout_at(terminating.next_due().map_or(resync_at, |due| due.min(resync_at)), updates.pending()).await;
    }
}

impl Desired {
    /// Takes the current state of the pod of `node`. Returns whether the node is to gain or lose the check.
    fn set(&mut self, node: String, pod: Option<&CachedPod>, datacenter: &Key) -> bool {
        let pod = pod.filter(|pod| pod.datacenter.as_ref() == Some(datacenter));
        if pod.is_some_and(|pod| !pod.is_ready && (pod.is_terminating || pod.was_ready && pod.services.is_empty())) {
            self.unchecked.insert(node.clone());
        } else {
            self.unchecked.remove(&node);
        }
        let pod = pod.filter(|pod| !pod.services.is_empty());
        let needs_check = pod.is_some_and(|pod| {
            !pod.is_terminating && !pod.is_ready && (pod.was_ready || pod.has_registered && !pod.probes_itself)
        });
        if pod.is_some_and(|pod| pod.is_terminating) {
            self.terminating.insert(node.clone());
        } else {
            self.terminating.remove(&node);
        }
        if needs_check { self.not_ready.insert(node) } else { self.not_ready.remove(&node) }
    }
}

async fn write(servers: &Servers, desired: &Desired) -> Result<(), ReconcileError> {
    let filter = format!("CheckID == {POD_READY_CHECK:?}");
    let checks: Vec<Check> = servers.get("/v1/health/state/critical", &[("filter", &filter)]).await?;
    let marked = checks.into_iter().map(|check| check.node).collect();
    for operations in operations(desired, &marked).chunks(OPERATIONS_MAX) {
        transact(servers, operations.to_vec()).await?;
    }
    Ok(())
}

async fn report(servers: &Servers, desired: &Desired) -> Result<(), ReconcileError> {
    // The leader sees the others by their checks too, so they come last.
    let not_ready: Vec<_> = desired.unchecked.iter().chain(&desired.not_ready).take(REPORTED_MAX).collect();
    match servers.put("/v1/internal/pod-report", &[], &json!({ "NotReady": not_ready })).await {
        // Servers before 0.4.0 take no report.
        Ok(_) | Err(ServerError::Refused { status: 404, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Writes `operations` together, except those whose node is not in the catalog and so gets no traffic anyway.
async fn transact(servers: &Servers, mut operations: Vec<Value>) -> Result<(), ServerError> {
    while !operations.is_empty() {
        let Err(error) = servers.put("/v1/txn", &[], &json!(operations)).await else { break };
        let rollback = match &error {
            ServerError::Refused { status: 409, message } => serde_json::from_str::<Rollback>(message).ok(),
            _ => None,
        };
        let failed: BTreeSet<_> = rollback.into_iter().flat_map(|it| it.errors).map(|it| it.op_index).collect();
        // Each repetition has fewer operations.
        if failed.first().is_none_or(|first| *first >= operations.len()) {
            return Err(error);
        }
        operations = operations.into_iter().enumerate().filter(|(at, _)| !failed.contains(at)).map(|it| it.1).collect();
    }
    Ok(())
}

/// The transaction operations that bring the nodes with the check from `marked` to `desired`.
fn operations(desired: &Desired, marked: &BTreeSet<String>) -> Vec<Value> {
    let added = desired.not_ready.difference(marked).map(|node| operation("set", node));
    let recovered = marked.difference(&desired.not_ready).filter(|node| !desired.terminating.contains(*node));
    added.chain(recovered.map(|node| operation("delete", node))).collect()
}

fn operation(verb: &str, node: &str) -> Value {
    let check = json!({
        "Node": node,
        "CheckID": POD_READY_CHECK,
        "Name": READINESS_CHECK,
        "Status": "critical",
        "Output": "Kubernetes reports the pod as not Ready",
    });
    json!({ "Check": { "Verb": verb, "Check": check } })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::servers::testing::{Call, FakeServers, Fault, datacenter};
    use crate::testing::{FakeApi, Log, run_for};

    /// A pod whose init containers completed at second 10, and whose `Ready` condition last changed at `changed`.
    fn pod(name: &str, source: &str, ready: &str, changed: u8) -> CachedPod {
        let token = json!({ "serviceAccountToken": { "audience": "lictor://consul/dc1/services/web", "path": "t" } });
        let condition = |kind: &str, status: &str, second: u8| json!({ "type": kind, "status": status, "lastTransitionTime": format!("2026-01-01T00:00:{second:02}Z") });
        let pod = json!({
            "metadata": { "name": name, "namespace": "apps", "annotations": { "lictor.dev/readiness-source": source } },
            "spec": {
                "containers": [],
                "initContainers": [{ "name": "lictor-sidecar", "args": ["sidecar", "-service=web:80"] }],
                "volumes": [{ "name": "lictor-identity", "projected": { "sources": [token] } }],
            },
            "status": {
                "conditions": [condition("Initialized", "True", 10), condition("Ready", ready, changed)],
                "initContainerStatuses": [
                    { "name": "lictor-sidecar", "started": true, "image": "", "imageID": "", "ready": true, "restartCount": 0 },
                ],
            },
        });
        (&serde_json::from_value::<Pod>(pod).expect("a pod")).into()
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_datacenter_is_reported_and_delays_no_other() {
        let (api, caches, log) = (FakeApi::default(), Caches::default(), Log::capture());
        for name in ["dc0", "dc1"] {
            caches.datacenters.seed("consul", name, Some(datacenter(&api, name)));
        }
        api.hold("/api/v1/namespaces/consul/secrets/dc0-bootstrap-token", json!({ "metadata": {} }));
        caches.pods.seed("apps", "failing", Some(pod("failing", "sidecar", "False", 30)));
        let written = Arc::new(std::sync::Mutex::new(Vec::new()));
        let record = written.clone();
        let backend = move |call: Call<'_>| {
            record.lock().unwrap().extend(call.body[0]["Check"]["Check"]["Node"].as_str().map(str::to_owned));
            if call.credentials.token.is_empty() { Err(Fault::Hang) } else { Ok(json!([])) }
        };
        let mut running = Box::pin(run(api.client(), FakeServers::connector(Arc::new(backend)), caches));
        run_for(Duration::from_secs(1), &mut running).await;
        assert_eq!(*written.lock().unwrap(), ["failing.apps"]);
        run_for(Duration::from_secs(30), &mut running).await;
        let [warning] = &log.take()[..] else { panic!("not one warning") };
        assert!(
            warning.starts_with(r#"WARN reconcile{controller="pod readiness" namespace="consul" datacenter="dc0"}"#),
            "{warning}"
        );
        assert!(warning.contains("no server completed the request: request timed out after 3s"), "{warning}");
    }

    #[tokio::test(start_paused = true)]
    async fn checks_share_a_transaction_that_is_repeated_without_unregistered_nodes() {
        let (api, caches, sent) = (FakeApi::default(), Caches::default(), Arc::new(std::sync::Mutex::new(Vec::new())));
        caches.datacenters.seed("consul", "dc1", Some(datacenter(&api, "dc1")));
        for name in ["a", "gone", "z"] {
            caches.pods.seed("apps", name, Some(pod(name, "sidecar", "False", 30)));
        }
        let record = sent.clone();
        let backend = move |call: Call<'_>| {
            let Some(operations) = call.body.as_array() else { return Ok(json!([])) };
            let nodes: Vec<_> = operations.iter().filter_map(|it| it["Check"]["Check"]["Node"].as_str()).collect();
            record.lock().unwrap().push(nodes.join(" "));
            let rollback = r#"{"Results":null,"Errors":[{"OpIndex":1,"What":"Missing node registration"}]}"#;
            if nodes.contains(&"gone.apps") { Err(Fault::Status(409, rollback)) } else { Ok(json!({})) }
        };
        run_for(Duration::from_secs(1), run(api.client(), FakeServers::connector(Arc::new(backend)), caches)).await;
        assert_eq!(*sent.lock().unwrap(), ["a.apps gone.apps z.apps", "a.apps z.apps"]);
    }

    #[tokio::test(start_paused = true)]
    async fn report_names_every_pod_that_is_no_longer_ready_and_old_servers_cause_no_warning() {
        let api = FakeApi::default();
        let caches = Caches::default();
        let log = Log::capture();
        caches.datacenters.seed("consul", "dc1", Some(datacenter(&api, "dc1")));
        for pod in [
            pod("ready", "sidecar", "True", 20),
            pod("failing", "sidecar", "False", 30),
            CachedPod { services: Vec::new(), ..pod("client", "sidecar", "False", 30) },
            CachedPod { is_terminating: true, ..pod("draining", "sidecar", "False", 30) },
        ] {
            caches.pods.seed("apps", &pod.name.clone(), Some(pod));
        }
        let reports = Arc::new(std::sync::Mutex::new(Vec::new()));
        let record = reports.clone();
        let backend = move |call: Call<'_>| {
            let Some(nodes) = call.body.get("NotReady") else { return Ok(json!([])) };
            record.lock().unwrap().push(nodes.clone());
            Err(Fault::Status(404, ""))
        };
        run_for(Duration::from_secs(25), run(api.client(), FakeServers::connector(Arc::new(backend)), caches)).await;
        assert_eq!(*reports.lock().unwrap(), vec![json!(["client.apps", "draining.apps", "failing.apps"]); 3]);
        assert_eq!(log.take(), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn terminating_pod_gets_the_check_before_its_application_stops_unless_it_is_the_last_and_ready() {
        let (api, caches, sent) = (FakeApi::default(), Caches::default(), Arc::new(std::sync::Mutex::new(Vec::new())));
        caches.datacenters.seed("consul", "dc1", Some(datacenter(&api, "dc1")));
        let leaving = |name: &str| Some(CachedPod { is_terminating: true, ..pod(name, "sidecar", "True", 20) });
        caches.pods.seed("apps", "first", leaving("first"));
        caches.pods.seed("apps", "last", Some(pod("last", "sidecar", "True", 20)));
        let record = sent.clone();
        let backend = move |call: Call<'_>| {
            record.lock().unwrap().extend(call.body[0]["Check"]["Check"]["Node"].as_str().map(str::to_owned));
            Ok(json!([]))
        };
        let mut running = Box::pin(run(api.client(), FakeServers::connector(Arc::new(backend)), caches.clone()));

        run_for(Duration::from_secs(4), &mut running).await;
        assert_eq!(*sent.lock().unwrap(), ["first.apps"]);

        caches.pods.seed("apps", "last", leaving("last"));
        run_for(Duration::from_secs(30), &mut running).await;
        assert_eq!(*sent.lock().unwrap(), ["first.apps"]);

        let failing_exec_probe = CachedPod { is_terminating: true, ..pod("last", "operator", "False", 30) };
        caches.pods.seed("apps", "last", Some(failing_exec_probe));
        run_for(Duration::from_secs(1), &mut running).await;
        assert_eq!(*sent.lock().unwrap(), ["first.apps", "last.apps"]);
    }

    #[test]
    fn check_follows_readiness_except_while_a_sidecar_probes_a_starting_pod() {
        let pods = [
            pod("ready", "operator", "True", 20),
            pod("recovered", "sidecar", "True", 40),
            pod("starting", "sidecar", "False", 5),
            pod("starting-with-exec-probe", "operator", "False", 5),
            pod("failing", "sidecar", "False", 30),
            pod("already-marked", "sidecar", "False", 30),
            CachedPod { is_terminating: true, ..pod("draining", "sidecar", "False", 30) },
            CachedPod { is_terminating: true, ..pod("draining-marked", "sidecar", "False", 30) },
            CachedPod { datacenter: Some(("consul".into(), "dc2".into())), ..pod("elsewhere", "sidecar", "False", 30) },
        ];
        let mut desired = Desired::default();
        for pod in &pods {
            desired.set(format!("{}.apps", pod.name), Some(pod), &("consul".to_owned(), "dc1".to_owned()));
        }
        let marked = ["recovered.apps", "already-marked.apps", "draining-marked.apps"].map(str::to_owned).into();
        let summary = |it: &Value| format!("{} {}", it["Check"]["Verb"], it["Check"]["Check"]["Node"]).replace('"', "");
        assert_eq!(
            operations(&desired, &marked).iter().map(summary).collect::<Vec<_>>(),
            ["set failing.apps", "set starting-with-exec-probe.apps", "delete recovered.apps"]
        );
    }
}
