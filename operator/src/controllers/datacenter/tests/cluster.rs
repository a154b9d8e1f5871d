//! A datacenter in a fake cluster: the API server, the StatefulSet controller, the kubelets and the Lictor servers.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use kube::runtime::controller::Action;
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::Event;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::{Clock, SeededRng};
use serde_json::{Value, json};

use super::raft::{RaftCluster, Snapshot, State};
use crate::backup_job::task;
use crate::controllers::backup::tests as backups;
use crate::controllers::datacenter::{Context, Error, ReconcileCache, reconcile};
use crate::k8s::digest::digest;
use crate::k8s::events::Events;
use crate::k8s::salvage::Salvaged;
use crate::k8s::time::whole_second;
use crate::servers::testing::FakeServers;
use crate::settings::OperatorSettings;
use crate::testing::FakeApi;

pub(super) const CORE: &str = "/api/v1/namespaces/consul";
pub(super) const STATEFUL_SET: &str = "/apis/apps/v1/namespaces/consul/statefulsets/dc1-server";
pub(super) const JOBS: &str = "/apis/batch/v1/namespaces/consul/jobs";
pub(super) const RESOURCE: &str = "/apis/lictor.dev/v1alpha1/namespaces/consul/consuldatacenters/dc1";
pub(super) const BINDING: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/lictor-tokenreview";
pub(super) const WORKLOAD: &str = "/api/v1/namespaces/apps/pods/web";
/// An image that never starts.
pub(super) const BAD_IMAGE: &str = "bad:1";
/// How much time passes in one tick.
pub(super) const TICK: Duration = Duration::from_secs(20);
/// More ticks than any operation needs.
pub(super) const TICKS_MAX: usize = 40;

pub(super) struct TestClock(Mutex<SystemTime>);

impl Clock for TestClock {
    fn now(&self) -> SystemTime {
        *self.0.lock().expect("not poisoned")
    }
}

pub(super) struct TestCluster {
    pub api: FakeApi,
    servers: Arc<RaftCluster>,
    clock: Arc<TestClock>,
    context: Arc<Context>,
    /// Fills the watch cache of `context`.
    watch: Mutex<Writer<ConsulDatacenter>>,
}

impl TestCluster {
    pub(super) fn new(spec: Value) -> Self {
        let api = FakeApi::default();
        api.hold(RESOURCE, json!({
            "apiVersion": "lictor.dev/v1alpha1",
            "kind": "ConsulDatacenter",
            "metadata": { "name": "dc1", "namespace": "consul", "uid": "7d0c", "generation": 1, "creationTimestamp": "2030-03-17T17:46:40Z" },
            "spec": spec,
        }));
        api.hold(BINDING, json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "ClusterRoleBinding",
            "metadata": { "name": "lictor-tokenreview" },
            "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "lictor-tokenreview" },
        }));
        let clock = Arc::new(TestClock(Mutex::new(SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000))));
        let servers = Arc::new(RaftCluster::new(api.clone(), clock.clone()));
        let (context, watch) = context(&api, &servers, &clock, 7);
        Self { api, servers, clock, context, watch }
    }

    /// A datacenter that is Ready.
    pub(super) async fn ready(spec: Value) -> Self {
        let cluster = Self::new(spec);
        cluster.settle().await;
        cluster
    }

    /// Replaces the operator with one that remembers nothing and generates other keys.
    pub(super) fn restart_operator(&mut self) {
        self.api.kill_after(None);
        (self.context, self.watch) = context(&self.api, &self.servers, &self.clock, self.context.random.next_u64());
    }

    /// Reconciles once.
    pub(super) async fn pass(&self) -> Result<Action, Error> {
        self.pass_with_cached(self.resource()).await
    }

    /// Reconciles once, while the watch cache has this version of the resource.
    pub(super) async fn pass_with_cached(&self, resource: Value) -> Result<Action, Error> {
        let Salvaged(datacenter) = serde_json::from_value(resource).expect("a legal resource");
        self.watch.lock().expect("not poisoned").apply_watcher_event(&Event::Apply(datacenter.clone()));
        reconcile(Arc::new(datacenter), self.context.clone()).await
    }

    /// Runs the backup controller once.
    pub(super) async fn backup_pass(&self) {
        let Context { client, settings, events, clock, .. } = &*self.context;
        let (client, image, events, clock) = (client.clone(), settings.image.clone(), events.clone(), clock.clone());
        backups::pass(&crate::controllers::backup::Context { client, image, events, clock }).await;
    }

    /// Shows the datacenter controller the current backups, schedules and restores.
    pub(super) fn watch_backups(&self) {
        backups::fill(&self.context.backups, &self.api);
    }

    /// Whether the servers know the token in the Secret.
    pub(super) fn accepts_token(&self, servers: &State) -> bool {
        self.servers.management_token().is_some_and(|token| servers.management_tokens.contains(&token))
    }

    /// Reconciles once, then lets the cluster react.
    pub(super) async fn step(&self) {
        self.pass().await.expect("a reconcile");
        self.tick();
    }

    /// Takes steps until the datacenter is Ready and nothing is in progress.
    pub(super) async fn settle(&self) {
        self.until("Reconciling", "Settled").await;
    }

    /// Takes steps until a condition has this reason.
    pub(super) async fn until(&self, type_: &str, reason: &str) {
        for _ in 0..TICKS_MAX {
            self.step().await;
            if self.condition(type_)["reason"] == reason {
                return;
            }
        }
        panic!("{type_} never became {reason}: {:#}", self.status());
    }

    /// Lets the StatefulSet controller, the kubelets and the servers catch up.
    pub(super) fn tick(&self) {
        self.advance(TICK);
        let Some(mut set) = self.api.object(STATEFUL_SET) else { return };
        let replicas = set["spec"]["replicas"].as_i64().expect("replicas");
        let start = set["spec"]["ordinals"]["start"].as_i64().unwrap_or_default();
        let ordinals = start..start + replicas;
        let revision = digest(&set["spec"]["template"]);
        for ordinal in 0..7 {
            match (self.api.contains(&pod(ordinal)), ordinals.contains(&ordinal)) {
                (true, false) => self.api.lose(&pod(ordinal)),
                (false, true) => self.create_pod(&set, ordinal, &revision),
                _ => {}
            }
        }
        self.run_jobs();
        self.servers.tick();
        let (mut ready, mut updated) = (0, 0);
        for ordinal in ordinals {
            let mut object = self.api.object(&pod(ordinal)).expect("created");
            let is_ready = self.servers().has_leader(ordinal);
            ready += i32::from(is_ready);
            updated += i32::from(object["metadata"]["labels"]["controller-revision-hash"] == revision);
            object["status"] =
                json!({ "conditions": [{ "type": "Ready", "status": if is_ready { "True" } else { "False" } }] });
            if object["spec"]["containers"][0]["image"] == BAD_IMAGE {
                let waiting = json!({ "waiting": { "reason": "ImagePullBackOff" } });
                object["status"]["containerStatuses"] = json!([{ "name": "server", "state": waiting }]);
            }
            self.api.hold(&pod(ordinal), object);
        }
        set["status"] = json!({
            "replicas": replicas, "readyReplicas": ready, "updatedReplicas": updated, "updateRevision": revision,
            "observedGeneration": set["metadata"]["generation"],
        });
        self.api.hold(STATEFUL_SET, set);
    }

    fn run_jobs(&self) {
        for (path, job) in self.api.objects_in(JOBS) {
            if path.contains("/jobs/dc1-recover-") && job["status"].is_null() {
                assert!((0..7).all(|ordinal| self.api.object(&pod(ordinal)).is_none()), "a server still runs");
                let name = job["spec"]["template"]["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"].as_str();
                let ordinal = name
                    .and_then(|name| name.strip_prefix("data-dc1-server-")?.parse().ok())
                    .expect("a server's claim");
                let id = self.volume_id(ordinal).unwrap_or_default();
                let type_ = if self.servers().recover(ordinal, &id) { "Complete" } else { "Failed" };
                self.patch(&path, json!({ "status": { "conditions": [{ "type": type_, "status": "True" }] } }));
            }
        }
    }

    /// Deletes a server's claim and pod. It comes back with an empty volume.
    pub(super) fn lose_volume(&self, ordinal: i64) {
        let id = self.volume_id(ordinal);
        self.servers().lost.extend(id);
        [claim(ordinal), pod(ordinal)]
            .iter()
            .filter(|path| self.api.contains(path))
            .for_each(|path| self.api.lose(path));
    }

    fn volume_id(&self, ordinal: i64) -> Option<String> {
        self.api.read(&claim(ordinal), |claim| claim["metadata"]["uid"].as_str().map(str::to_owned))?
    }

    /// Deletes every server's claim and pod.
    pub(super) fn lose_volumes(&self) {
        (0..7).for_each(|ordinal| self.lose_volume(ordinal));
    }

    fn lose_all(&self, path: fn(i64) -> String) {
        (0..7).map(path).filter(|path| self.api.object(path).is_some()).for_each(|path| self.api.lose(&path));
    }

    /// Deletes the resource and what it owns. The claims and the Secrets with keys stay. Then creates it with `uid`.
    pub(super) fn recreate(&mut self, uid: &str) {
        let mut resource = self.resource();
        for (path, object) in self.api.objects() {
            if object["metadata"]["ownerReferences"][0]["uid"] == resource["metadata"]["uid"] {
                self.api.lose(&path);
            }
        }
        self.lose_all(pod);
        self.servers().stop();
        json_patch::merge(&mut resource, &json!({ "metadata": { "uid": uid }, "status": null }));
        self.api.lose(RESOURCE);
        self.api.hold(RESOURCE, resource);
        self.restart_operator();
    }

    /// Sets `spec.restoreFrom` to the file `key`, and creates the credentials of its store.
    pub(super) fn restore_from(&self, key: &str) {
        backups::hold_secret(&self.api, "s3", json!({ "AWS_ACCESS_KEY_ID": "YQ==", "AWS_SECRET_ACCESS_KEY": "Yg==" }));
        self.edit(json!({ "restoreFrom": { "source": { "store": backups::s3(), "key": key } } }));
    }

    /// Completes the running Job of `spec.restoreFrom`, if there is one. Returns whether it restored `snapshot`.
    pub(super) fn run_restore_job(&self, snapshot: &Snapshot) -> bool {
        if backups::active_jobs(&self.api).is_empty() {
            return false;
        }
        let is_restore = matches!(backups::task(&self.api).action, task::Action::Restore { .. });
        if is_restore {
            self.servers().restore(snapshot);
        }
        backups::finish(&self.api, Ok(backups::report("a")));
        is_restore
    }

    /// Runs the command that ends the message of this condition.
    pub(super) fn confirm(&self, type_: &str) {
        let condition = self.condition(type_);
        let (_, code) =
            condition["message"].as_str().and_then(|it| it.split_once("lictor.dev/confirm=")).expect("a code");
        self.patch(RESOURCE, json!({ "metadata": { "annotations": { "lictor.dev/confirm": code } } }));
    }

    /// Creates or recreates an injected pod, which gets the CAs in the status.
    pub(super) fn admit_workload(&self) {
        let sidecar = json!({
            "name": "lictor-sidecar",
            "args": ["sidecar", "-server-address=dc1-server.consul.svc.cluster.local:8300"],
            "env": [{ "name": "LICTOR_CA_PEM", "value": self.status()["serverCa"] }],
        });
        let metadata = json!({ "name": "web", "labels": { "lictor.dev/injected": "true" } });
        self.api.hold(WORKLOAD, json!({ "metadata": metadata, "spec": { "initContainers": [sidecar] } }));
    }

    pub(super) fn now(&self) -> SystemTime {
        self.clock.now()
    }

    fn create_pod(&self, set: &Value, ordinal: i64, revision: &str) {
        if self.api.object(&claim(ordinal)).is_none() {
            let mut object = set["spec"]["volumeClaimTemplates"][0].clone();
            object["metadata"]["name"] = json!(format!("data-dc1-server-{ordinal}"));
            object["status"] = json!({ "phase": "Bound" });
            self.api.hold(&claim(ordinal), object);
        }
        // Only what the operator reads: it decodes every pod in every reconcile.
        let template = &set["spec"]["template"];
        let container = json!({ "name": "server", "image": template["spec"]["containers"][0]["image"] });
        let mut object = json!({ "metadata": template["metadata"], "spec": { "containers": [container] } });
        object["metadata"]["name"] = json!(format!("dc1-server-{ordinal}"));
        object["metadata"]["creationTimestamp"] = json!(whole_second(self.clock.now()).to_string());
        object["metadata"]["labels"]["controller-revision-hash"] = json!(revision);
        object["spec"]["nodeName"] = json!(format!("n{ordinal}"));
        self.api.hold(&pod(ordinal), object);
    }

    pub(super) fn advance(&self, by: Duration) {
        *self.clock.0.lock().expect("not poisoned") += by;
    }

    /// Merges `patch` into the object at `path`.
    pub(super) fn patch(&self, path: &str, patch: Value) {
        let mut object = self.api.object(path).expect("stored");
        json_patch::merge(&mut object, &patch);
        self.api.hold(path, object);
    }

    /// Merges `patch` into the spec.
    pub(super) fn edit(&self, patch: Value) {
        self.patch(RESOURCE, json!({ "spec": patch }));
    }

    pub(super) fn context(&self) -> &Context {
        &self.context
    }

    pub(super) fn servers(&self) -> MutexGuard<'_, State> {
        self.servers.state()
    }

    pub(super) fn resource(&self) -> Value {
        self.api.object(RESOURCE).expect("stored")
    }

    pub(super) fn status(&self) -> Value {
        self.resource()["status"].take()
    }

    pub(super) fn condition(&self, type_: &str) -> Value {
        let conditions = self.status()["conditions"].as_array().cloned().unwrap_or_default();
        conditions.into_iter().find(|condition| condition["type"] == type_).unwrap_or_default()
    }

    /// The object at `path` below the namespace's core API, or `null`.
    pub(super) fn core(&self, path: &str) -> Value {
        self.api.object(&format!("{CORE}/{path}")).unwrap_or_default()
    }

    /// The pod spec in the StatefulSet.
    pub(super) fn pod_spec(&self) -> Value {
        self.api.object(STATEFUL_SET).expect("applied")["spec"]["template"]["spec"].take()
    }

    /// A JSON file in a ConfigMap.
    pub(super) fn file(&self, config_map: &str, file: &str) -> Value {
        serde_json::from_str(self.core(&format!("configmaps/{config_map}"))["data"][file].as_str().expect("text"))
            .expect("JSON")
    }

    /// The notes of the Events with this reason, oldest first.
    pub(super) fn events(&self, reason: &str) -> Vec<String> {
        let objects = self.api.objects().into_iter().filter(|(path, _)| path.contains("/events/"));
        let events = objects.map(|(_, event)| event).filter(|event| event["reason"] == reason);
        events.map(|event| event["note"].as_str().expect("a note").to_owned()).collect()
    }

    /// The servers that were evicted since the writes were last taken, in order.
    pub(super) fn take_evicted(&self) -> Vec<String> {
        let writes = self.api.take_writes();
        let evicted = writes.iter().filter_map(|write| write.strip_suffix("/eviction")?.rsplit('/').next());
        evicted.map(str::to_owned).collect()
    }
}

fn context(
    api: &FakeApi,
    servers: &Arc<RaftCluster>,
    clock: &Arc<TestClock>,
    seed: u64,
) -> (Arc<Context>, Mutex<Writer<ConsulDatacenter>>) {
    let (datacenters, mut writer) = kube::runtime::reflector::store();
    let datacenter = serde_json::from_value(api.object(RESOURCE).expect("stored")).expect("a legal resource");
    writer.apply_watcher_event(&Event::Apply(datacenter));
    let settings = OperatorSettings::from_environment(|name| match name {
        "LICTOR_LISTEN" | "LICTOR_TOKEN_REVIEW_BINDING" => None,
        _ => Some("registry.example/lictor:1".to_owned()),
    });
    let context = Arc::new(Context {
        client: api.client(),
        settings: Arc::new(settings.expect("legal")),
        datacenters,
        connector: FakeServers::connector(servers.clone()),
        clock: clock.clone(),
        random: Arc::new(SeededRng::new(seed)),
        events: Events::new(api.client(), "operator-0"),
        authors: crate::k8s::authors::Authors::new(api.client(), "lictor", "operator-0"),
        cache: ReconcileCache::default(),
        serves_metrics: true,
        backups: crate::controllers::backup::Watches::default(),
        namespaces: crate::k8s::cache::Cache::default(),
        hosts: crate::k8s::cache::OnDemand::default(),
    });
    (context, Mutex::new(writer))
}

pub(super) fn pod(ordinal: i64) -> String {
    format!("{CORE}/pods/dc1-server-{ordinal}")
}

pub(super) fn claim(ordinal: i64) -> String {
    format!("{CORE}/persistentvolumeclaims/data-dc1-server-{ordinal}")
}
