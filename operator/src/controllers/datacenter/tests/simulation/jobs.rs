//! The Jobs of backups and restores, their store, and their garbage collection.

use serde_json::{Value, json};

use super::super::cluster::{CORE, JOBS, RESOURCE};
use super::world::{TOKEN, World, secret, text};
use crate::backup_job::task::{Action, Problem, Reason, Report};
use crate::controllers::backup::tests::{finish_job, task_of};

impl World<'_> {
    /// Ends most of the running Jobs, so that some stay for another step.
    pub(super) fn run_jobs(&mut self) {
        self.collect_garbage();
        for (path, job) in self.cluster.api.objects_in(JOBS) {
            if path.contains("/dc1-recover-") {
                assert!(self.confirmed.recovery, "a recovery runs without a confirmation");
            } else if job["status"].is_null() && self.chance(80) {
                let action = task_of(&job).action;
                // The pod cannot start without its token.
                if matches!(action, Action::Verify(_) | Action::Delete { .. })
                    || self.cluster.api.contains(&secret(TOKEN))
                {
                    let result = self.work(&action);
                    self.log(format!(
                        "  Job: {} {:?}",
                        action.verb(),
                        result.as_ref().map(|it| &it.key).map_err(|it| it.reason)
                    ));
                    finish_job(&self.cluster.api, &path, result);
                }
            }
        }
    }

    pub(super) fn has_active_job(&self) -> bool {
        self.cluster.api.objects_in(JOBS).values().any(|job| job["status"].is_null())
    }

    fn work(&mut self, action: &Action) -> Result<Report, Problem> {
        let report = |key: &str| Report { key: key.to_owned(), ..Report::default() };
        let has_leader = self.cluster.servers().leader.is_some();
        match action {
            Action::Verify(snapshot) | Action::Restore { snapshot, .. } if !self.files.contains_key(&snapshot.key) => {
                Err(Problem::new(Reason::SnapshotNotFound, "no such file"))
            }
            Action::Save { .. } | Action::Restore { .. } if !has_leader => {
                Err(Problem::new(Reason::ServerError, "no leader"))
            }
            Action::Verify(snapshot) => Ok(report(&snapshot.key)),
            Action::Save { .. } => {
                let snapshot = self.cluster.servers().snapshot();
                let key = format!("{:03}-{}.snap", self.next(), snapshot.trust_domain);
                let report = Report { trust_domain: Some(snapshot.trust_domain.clone()), ..report(&key) };
                self.files.insert(key, snapshot);
                Ok(report)
            }
            Action::Restore { snapshot, .. } => {
                assert!(self.confirmed.restore, "a restore runs that nobody requested");
                self.cluster.servers().restore(&self.files[&snapshot.key]);
                self.states.push(self.files[&snapshot.key].trust_domain.clone());
                Ok(report(&snapshot.key))
            }
            Action::Delete { key } => {
                self.check_deletion(key);
                self.files.remove(key);
                Ok(report(key))
            }
        }
    }

    /// Deletes the Jobs without an owner, some of those with a time to live, and the pods without a Job.
    fn collect_garbage(&self) {
        let (api, mut jobs) = (&self.cluster.api, self.cluster.api.objects_in(JOBS));
        let exists = |owner: &Value| {
            let path = RESOURCE.replace(
                "consuldatacenters/dc1",
                &format!("{}s/{}", text(&owner["kind"]).to_lowercase(), text(&owner["name"])),
            );
            api.read(&path, |it| it["metadata"]["uid"] == owner["uid"]) == Some(true)
        };
        jobs.retain(|path, job| {
            // The shortest time to live is six steps, and the operator is never down for that long.
            let has_expired = job["spec"]["ttlSecondsAfterFinished"].is_number()
                && job["status"]["conditions"][0]["type"] == "Failed"
                && self.chance(20);
            let stays = exists(&job["metadata"]["ownerReferences"][0]) && !has_expired;
            if !stays {
                api.lose(path);
            }
            stays
        });
        for (path, pod) in api.objects_in(&format!("{CORE}/pods")) {
            let owner = &pod["metadata"]["ownerReferences"][0];
            if owner["kind"] == "Job" && jobs.values().all(|job| job["metadata"]["uid"] != owner["uid"]) {
                api.lose(&path);
            }
        }
    }

    /// Sets what an API server sets on the backups that the schedule has created.
    pub(super) fn stamp_backups(&self) {
        for (path, _) in
            self.list("consulbackups").iter().filter(|(_, it)| it["metadata"]["creationTimestamp"].is_null())
        {
            self.cluster.patch(path, json!({ "metadata": { "namespace": "consul", "creationTimestamp": self.now() } }));
        }
    }
}
