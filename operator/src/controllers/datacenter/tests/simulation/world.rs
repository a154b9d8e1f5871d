//! The cluster of one seed, what has really happened in it, and the step that advances it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::{Rng, SeededRng};
use serde_json::{Value, json};

use super::super::cluster::{CORE, RESOURCE, TICK, TestCluster};
use super::super::raft::Snapshot;
use super::events::Fault;
use crate::controllers::backup::tests::{hold_secret, s3};
use crate::k8s::time::whole_second;

pub(super) const RESOURCES: &str = "/apis/lictor.dev/v1alpha1/namespaces/consul";
pub(super) const SEAL_KEY: &str = "dc1-seal-key";
pub(super) const CA: &str = "dc1-server-ca";
pub(super) const TOKEN: &str = "dc1-bootstrap-token";
/// The Secrets that the operator must not replace by itself.
pub(super) const KEYS: [&str; 3] = [SEAL_KEY, CA, TOKEN];

pub(super) struct World<'a> {
    pub cluster: TestCluster,
    /// The resource as of the last reconcile or edit.
    pub resource: Value,
    random: SeededRng,
    steps: &'a RefCell<Vec<String>>,
    has_backups: bool,
    /// For unique names and values.
    counter: u32,
    /// The store, whose keys sort by age.
    pub files: BTreeMap<String, Snapshot>,
    /// Each version of each of the [`KEYS`] that the operator has written.
    pub copies: BTreeMap<&'static str, Vec<Value>>,
    /// The UID and size of each claim whose volume is full, by ordinal.
    pub full: BTreeMap<i64, Value>,
    /// The trust domains of the states that the datacenter has rightfully had, the current one last.
    pub states: Vec<String>,
    pub confirmed: Confirmed,
}

/// What the user has agreed to, and the operator has not completed.
#[derive(Default)]
pub(super) struct Confirmed {
    pub empty_start: bool,
    pub restore: bool,
    pub recovery: bool,
    pub new_secrets: BTreeSet<&'static str>,
    /// Those of `new_secrets` that are stored. The next completed reconcile puts them to use.
    pub generated: BTreeSet<&'static str>,
}

impl<'a> World<'a> {
    pub(super) fn new(seed: u64, steps: &'a RefCell<Vec<String>>) -> Self {
        let random = SeededRng::new(seed);
        let spec = json!({
            "servers": { "replicas": ([1, 1, 3, 3, 3, 3, 3, 5][random.below(8) as usize]), "allowSingle": true },
            "updatePolicy": if random.below(5) == 0 { "OnApproval" } else { "Automatic" },
        });
        steps.borrow_mut().push(format!("create {spec}"));
        let cluster = TestCluster::new(spec);
        cluster.api.maintain_metadata();
        Self {
            resource: cluster.resource(),
            cluster,
            has_backups: random.below(2) == 0,
            random,
            steps,
            counter: 0,
            files: BTreeMap::new(),
            copies: BTreeMap::new(),
            full: BTreeMap::new(),
            states: Vec::new(),
            confirmed: Confirmed::default(),
        }
    }

    /// Starts the datacenter. Some seeds leave it at that, and others get as far as its first backup.
    pub(super) async fn begin(&mut self) {
        if self.has_backups {
            hold_secret(
                &self.cluster.api,
                "s3",
                json!({ "AWS_ACCESS_KEY_ID": "YQ==", "AWS_SECRET_ACCESS_KEY": "Yg==" }),
            );
            let retain = json!({ "count": 1 + self.below(2) });
            let spec = json!({ "datacenterName": "dc1", "schedule": "* * * * *", "store": s3(), "retain": retain });
            self.create("ConsulBackupSchedule", "often", spec);
        }
        self.step(None).await;
        if self.chance(90) {
            self.step(None).await;
            self.step_backups(6).await;
        }
    }

    /// Lets the cluster react, and runs each controller once. Returns whether the datacenter's reconcile completed.
    pub(super) async fn step(&mut self, fault: Option<Fault>) -> bool {
        self.free_enlarged_volumes();
        self.cluster.tick();
        self.check_served_state();
        self.run_jobs();
        if matches!(fault, Some(Fault::Outage)) {
            self.log("  the operator is down".to_owned());
            return false;
        }
        fault.inspect(|fault| fault.inject(&self.cluster.api));
        let backups_first = self.chance(50);
        if backups_first {
            self.reconcile_backups().await;
        }
        if self.has_backups {
            self.cluster.watch_backups();
        }
        let before = self.protected();
        let has_completed = Box::pin(self.cluster.pass()).await.is_ok();
        self.resource = self.cluster.resource();
        self.log(format!("  {}{}", self.summary(), fault.map(|fault| format!(" ({fault:?})")).unwrap_or_default()));
        self.check_protected(&before);
        if has_completed {
            self.check_status(fault.is_none());
        }
        if !backups_first {
            self.reconcile_backups().await;
        }
        self.cluster.api.fail_calls(0..0);
        if matches!(fault, Some(Fault::Kill { .. })) {
            self.cluster.restart_operator();
        }
        has_completed
    }

    async fn reconcile_backups(&self) {
        if self.has_backups {
            Box::pin(self.cluster.backup_pass()).await;
            self.stamp_backups();
            self.check_backups();
        }
    }

    /// Takes steps of the backup controller alone, which are much cheaper.
    async fn step_backups(&mut self, count: usize) {
        for _ in 0..if self.has_backups { count } else { 0 } {
            self.cluster.advance(TICK);
            self.run_jobs();
            self.reconcile_backups().await;
        }
    }

    /// Runs the schedule until it has saved the final state, then suspends it and waits for its Jobs.
    pub(super) async fn finish_backups(&mut self) {
        if !self.has_backups {
            return;
        }
        let newest = self.files.keys().next_back().cloned();
        for _ in 0..super::STEPS_MAX {
            if self.files.keys().next_back() > newest.as_ref() {
                let schedule = format!("{RESOURCES}/consulbackupschedules/often");
                // Retention acts only while the schedule runs.
                self.step_backups(2).await;
                self.cluster.patch(&schedule, json!({ "spec": { "suspend": true } }));
                return self.drain_backups().await;
            }
            self.step_backups(1).await;
        }
        panic!("the schedule saves no backup");
    }

    async fn drain_backups(&mut self) {
        for _ in 0..super::STEPS_MAX {
            self.cluster.api.take_writes();
            self.step_backups(1).await;
            if self.cluster.api.take_writes().is_empty() && !self.has_active_job() {
                self.step(None).await;
                return;
            }
        }
        panic!("the backup controller does not stop writing");
    }

    pub(super) async fn assert_quiet(&mut self) {
        // The status that reported convergence causes one more reconcile, which may open the logins.
        for is_last in [false, true] {
            self.cluster.api.take_writes();
            self.cluster.servers().writes.clear();
            self.step(None).await;
            let writes = [self.cluster.api.take_writes(), self.cluster.servers().writes.clone()].concat();
            if writes.is_empty() {
                break;
            }
            assert!(!is_last, "a converged datacenter causes writes: {writes:?}");
        }
        assert!(self.has_converged() && self.may_log_in(), "the datacenter does not stay in service");
    }

    pub(super) fn has_converged(&self) -> bool {
        let is_healthy = |it: &Value| match text(&it["type"]) {
            "Reconciling" | "Stalled" | "Hibernated" | "Paused" => it["status"] == "False",
            "BackupHealthy" => true,
            _ => it["status"] == "True",
        };
        self.condition("Ready")["status"] == "True" && self.conditions().all(is_healthy) && !self.is_restoring()
    }

    /// Whether `spec.restoreFrom` or a ConsulRestore has not ended.
    pub(super) fn is_restoring(&self) -> bool {
        let is_active = |it: &Value| !matches!(text(&it["status"]["phase"]), "Completed" | "Failed");
        !self.spec()["restoreFrom"].is_null() && self.status()["restoredAt"].is_null()
            || self.list("consulrestores").values().any(is_active)
    }

    pub(super) fn create(&self, kind: &str, name: &str, spec: Value) {
        let metadata = json!({ "name": name, "namespace": "consul", "creationTimestamp": self.now() });
        let object = json!({ "apiVersion": "lictor.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec });
        self.cluster.api.hold(&format!("{RESOURCES}/{}s/{name}", kind.to_lowercase()), object);
    }

    /// Merges `patch` into the spec.
    pub(super) fn edit(&mut self, patch: Value) {
        self.log(format!("edit {patch}"));
        self.cluster.edit(patch);
        self.resource = self.cluster.resource();
    }

    pub(super) fn annotate(&mut self, key: &str, value: &str) {
        self.cluster.patch(RESOURCE, json!({ "metadata": { "annotations": { key: value } } }));
        self.resource = self.cluster.resource();
    }

    pub(super) fn list(&self, plural: &str) -> BTreeMap<String, Value> {
        self.cluster.api.objects_in(&format!("{RESOURCES}/{plural}"))
    }

    pub(super) fn datacenter(&self) -> ConsulDatacenter {
        serde::Deserialize::deserialize(&self.resource).expect("a legal resource")
    }

    pub(super) fn spec(&self) -> &Value {
        &self.resource["spec"]
    }

    pub(super) fn status(&self) -> &Value {
        &self.resource["status"]
    }

    pub(super) fn conditions(&self) -> impl Iterator<Item = &Value> {
        self.status()["conditions"].as_array().into_iter().flatten()
    }

    pub(super) fn condition(&self, type_: &str) -> &Value {
        self.conditions().find(|it| it["type"] == type_).unwrap_or(&Value::Null)
    }

    pub(super) fn reason(&self, type_: &str) -> &str {
        text(&self.condition(type_)["reason"])
    }

    pub(super) fn messages(&self) -> Vec<&str> {
        self.conditions().map(|it| text(&it["message"])).filter(|message| !message.is_empty()).collect()
    }

    /// Has no message, because those contain codes that depend on the generated CAs.
    fn summary(&self) -> String {
        let reasons =
            ["Ready", "Reconciling", "QuorumHealthy", "RolloutComplete", "ScaleOperationComplete", "TLSReady"];
        let (state, servers) = (&self.status()["state"], self.cluster.servers());
        format!(
            "{}; state {} {}; servers {} voters {:?} up {:?} leader {:?}",
            reasons.map(|type_| self.reason(type_)).join(" "),
            text(&state["phase"]),
            text(&state["id"]),
            servers.trust_domain,
            servers.voters.keys(),
            servers.healthy_voters(),
            servers.leader,
        )
    }

    pub(super) fn now(&self) -> Value {
        json!(Time(whole_second(self.cluster.now())))
    }

    pub(super) fn log(&self, line: String) {
        self.steps.borrow_mut().push(line);
    }

    pub(super) fn next(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    pub(super) fn below(&self, limit: u64) -> u64 {
        self.random.below(limit)
    }

    pub(super) fn chance(&self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub(super) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }
}

pub(super) fn secret(name: &str) -> String {
    format!("{CORE}/secrets/{name}")
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
