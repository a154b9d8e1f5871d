//! Backups, schedules and restores against a fake API server.

mod backups;
mod restores;
mod schedules;

use std::sync::Mutex;
use std::time::SystemTime;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::*;
use crate::backup_job::task::{Report, Task};
use crate::testing::FakeApi;

const RESOURCES: &str = "/apis/lictor.dev/v1alpha1/namespaces/consul";
const CORE: &str = "/api/v1/namespaces/consul";
/// 32 bytes in base64, and that again as a Secret holds it.
pub(crate) const SEAL_KEY_DATA: &str = "QUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBRT0=";

struct TestClock(Mutex<Timestamp>);

impl Clock for TestClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(self.0.lock().unwrap().as_second().cast_unsigned())
    }
}

/// A namespace with a datacenter that has a leader, and with the credentials of [`s3`].
struct TestNamespace {
    api: FakeApi,
    clock: Arc<TestClock>,
    context: Context,
}

impl TestNamespace {
    fn new() -> Self {
        let (api, clock) = (FakeApi::default(), Arc::new(TestClock(Mutex::new(at("2030-03-01T00:30:00Z")))));
        let (image, events) = ("operator:2".to_owned(), Events::new(api.client(), "operator-0"));
        let context = Context { client: api.client(), image, events, clock: clock.clone() };
        let fixture = Self { api, clock, context };
        fixture.create("ConsulDatacenter", "dc1", json!({ "datacenter": "east", "image": "old:1" }));
        fixture.patch("consuldatacenters/dc1", json!({ "status": { "leader": "dc1-server-0", "serverCa": "PEM" } }));
        fixture.set_state("first", "Present");
        hold_secret(&fixture.api, "s3", json!({ "AWS_ACCESS_KEY_ID": "YQ==", "AWS_SECRET_ACCESS_KEY": "Yg==" }));
        hold_secret(&fixture.api, "dc1-seal-key", json!({ "seal.key": SEAL_KEY_DATA }));
        fixture
    }

    fn set_state(&self, id: &str, phase: &str) {
        self.patch("consuldatacenters/dc1", json!({ "status": { "state": { "id": id, "phase": phase } } }));
    }

    fn now(&self) -> Timestamp {
        whole_second(self.clock.now())
    }

    fn set_time(&self, time: &str) {
        *self.clock.0.lock().unwrap() = at(time);
    }

    fn create(&self, kind: &str, name: &str, spec: Value) {
        let metadata = json!({ "name": name, "namespace": "consul", "creationTimestamp": Time(self.now()) });
        let object = json!({ "apiVersion": "lictor.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec });
        self.api.hold(&format!("{RESOURCES}/{}s/{name}", kind.to_lowercase()), object);
    }

    fn get(&self, path: &str) -> Value {
        self.api.object(&format!("{RESOURCES}/{path}")).unwrap_or_default()
    }

    fn patch(&self, path: &str, patch: Value) {
        let mut object = self.get(path);
        json_patch::merge(&mut object, &patch);
        self.api.hold(&format!("{RESOURCES}/{path}"), object);
    }

    async fn pass(&self) -> Duration {
        reconcile(&self.context, "consul", &reconciles("consul")).await
    }

    /// Runs a pass, and returns the phase and the reason of a resource.
    async fn state(&self, path: &str) -> String {
        self.pass().await;
        let status = &self.get(path)["status"];
        format!("{} {}", status["phase"], status["conditions"][0]["reason"]).replace('"', "")
    }

    /// Creates a backup and lets it complete.
    async fn back_up(&self, name: &str, policy: &str) {
        self.create("ConsulBackup", name, json!({ "datacenterName": "dc1", "store": s3(), "deletionPolicy": policy }));
        self.pass().await;
        self.pass().await;
        finish(&self.api, Ok(report(name)));
        assert_eq!(self.state(&format!("consulbackups/{name}")).await, "Completed Completed");
    }

    fn events(&self, reason: &str) -> Vec<String> {
        let events = self.api.objects().into_values().filter(|event| event["reason"] == reason);
        events.map(|event| format!("{} {}", event["regarding"]["kind"], event["note"]).replace('"', "")).collect()
    }
}

fn at(time: &str) -> Timestamp {
    time.parse().unwrap()
}

pub(crate) fn s3() -> Value {
    json!({ "s3": { "bucket": "backups", "credentialsSecretName": "s3" } })
}

pub(crate) fn report(name: &str) -> Report {
    Report { key: format!("{name}.snap"), index: 7, size_bytes: 99, sha256: "abc".to_owned(), ..Report::default() }
}

pub(crate) fn hold_secret(api: &FakeApi, name: &str, data: Value) {
    api.hold(&format!("{CORE}/secrets/{name}"), json!({ "metadata": { "name": name }, "data": data }));
}

/// Runs one pass for the namespace.
pub(crate) async fn pass(context: &Context) {
    reconcile(context, "consul", &reconciles("consul")).await;
}

/// Brings the caches up to date, as their watches would.
pub(crate) fn fill(watches: &Watches, api: &FakeApi) {
    fn list<K: DeserializeOwned + PartialEq>(cache: &Cache<K>, api: &FakeApi, plural: &str) {
        cache.clear();
        cache.seed("consul", "", None);
        for (path, object) in api.objects_in(&format!("{RESOURCES}/{plural}")) {
            cache.seed("consul", path.rsplit('/').next().unwrap(), Some(serde_json::from_value(object).unwrap()));
        }
    }
    list(&watches.backups, api, "consulbackups");
    list(&watches.schedules, api, "consulbackupschedules");
    list(&watches.restores, api, "consulrestores");
}

/// The Jobs that have not ended, with their paths.
pub(crate) fn active_jobs(api: &FakeApi) -> Vec<(String, Value)> {
    api.objects().into_iter().filter(|(path, job)| path.contains("/jobs/") && job["status"].is_null()).collect()
}

/// The task of the only active Job.
pub(crate) fn task(api: &FakeApi) -> Task {
    let [(_, job)] = &active_jobs(api)[..] else { panic!("not one Job: {:?}", active_jobs(api)) };
    task_of(job)
}

pub(crate) fn task_of(job: &Value) -> Task {
    serde_json::from_str(job["spec"]["template"]["spec"]["containers"][0]["env"][0]["value"].as_str().unwrap()).unwrap()
}

/// Ends the only active Job with this report.
pub(crate) fn finish(api: &FakeApi, result: Result<Report, Problem>) {
    let [(path, _)] = &active_jobs(api)[..] else { panic!("not one Job: {:?}", active_jobs(api)) };
    finish_job(api, path, result);
}

pub(crate) fn finish_job(api: &FakeApi, path: &str, result: Result<Report, Problem>) {
    let mut job = api.object(path).unwrap();
    let (name, uid) = (job["metadata"]["name"].as_str().unwrap().to_owned(), &job["metadata"]["uid"]);
    let mut pod = job["spec"]["template"].clone();
    pod["metadata"]["ownerReferences"] = json!([{ "apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": uid }]);
    let terminated = json!({ "exitCode": i32::from(result.is_err()), "message": json!(result).to_string() });
    pod["status"] = json!({ "containerStatuses": [{ "state": { "terminated": terminated } }] });
    api.hold(&format!("{CORE}/pods/{name}-pod"), pod);
    job["status"] =
        json!({ "conditions": [{ "type": if result.is_ok() { "Complete" } else { "Failed" }, "status": "True" }] });
    api.hold(path, job);
}
