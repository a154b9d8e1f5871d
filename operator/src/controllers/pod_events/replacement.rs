//! Replaces pods without redirection rules. Restarts cannot fix them: only a new pod runs the CNI plugin.
//!
//! Such a pod is deleted, not evicted. After a reboot of its node it is running and unready, and may itself have
//! exhausted the PodDisruptionBudget.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, Preconditions};
use kube::{Api, Client};
use lictor_redirect::RULES_MISSING_EXIT_CODE;

use super::reference;
use crate::k8s::cache::CachedPod;
use crate::k8s::error::ApiError;
use crate::k8s::events::Events;

/// Age before which a pod is not replaced. It doubles each time that the replacements lack rules too.
const AGE_MIN_SECONDS: i64 = 10;
const AGE_MAX_SECONDS: i64 = 15 * 60;
/// A workload's backoff is forgotten this long after its last round.
const FORGET_AFTER_SECONDS: i64 = 2 * AGE_MAX_SECONDS;

/// What earlier passes have done.
#[derive(Default)]
pub(super) struct Replacements {
    /// By namespace and service, which outlast an owner such as a Job or a ReplicaSet.
    rounds: BTreeMap<(String, Option<String>), Round>,
    /// The UIDs of the pods that have their Event.
    reported: BTreeSet<String>,
}

/// The latest replacement of a workload's pods. It covers all that existed at its start, so that one pod does not delay
/// the repair of another.
#[derive(Clone, Copy)]
struct Round {
    started_at: i64,
    /// The age at which a pod that was created since then is replaced.
    next_age: i64,
}

impl Replacements {
    /// `now` is in Unix seconds. Returns the first failed deletion.
    pub(super) async fn check(
        &mut self,
        client: &Client,
        events: &Events,
        pods: &[Arc<CachedPod>],
        now: i64,
    ) -> Result<(), ApiError> {
        self.rounds.retain(|_, round| now - round.started_at < FORGET_AFTER_SECONDS);
        let (before, mut result) = (std::mem::take(&mut self.reported), Ok(()));
        for pod in pods.iter().filter(|pod| lacks_rules(pod, now)) {
            let key = (pod.namespace.clone(), pod.identity.clone());
            let round = self.rounds.get(&key).copied();
            let is_covered = round.is_some_and(|round| pod.created_at < round.started_at);
            let age = round.filter(|_| !is_covered).map_or(AGE_MIN_SECONDS, |round| round.next_age);
            self.reported.insert(pod.uid.clone());
            if !before.contains(&pod.uid) {
                events.warning(&reference(pod), "RedirectionMissing", &note(pod, age)).await;
            }
            if !pod.is_controlled || now - pod.created_at < age {
                continue;
            }
            if !is_covered {
                self.rounds.insert(key, Round { started_at: now, next_age: (2 * age).min(AGE_MAX_SECONDS) });
            }
            result = result.and(delete(client, pod).await);
        }
        result
    }
}

fn lacks_rules(pod: &CachedPod, now: i64) -> bool {
    let has_failed = pod.is_transparent && pod.sidecar_exit_code == Some(RULES_MISSING_EXIT_CODE.into());
    has_failed && !pod.is_terminating && now - pod.created_at >= AGE_MIN_SECONDS
}

fn note(pod: &CachedPod, age: i64) -> String {
    if pod.is_controlled && age > AGE_MIN_SECONDS {
        return format!(
            "the pod has no redirection rules, like those that it replaces: check that the lictor-cni pod of its node is \
             ready, and that its runtime is no sandbox such as gVisor; it is deleted at the age of {age} s"
        );
    }
    let action = if pod.is_controlled { "deleting it" } else { "delete it and create it again" };
    format!(
        "the pod has no redirection rules, because it started before the CNI plugin was ready on its node; {action}"
    )
}

async fn delete(client: &Client, pod: &CachedPod) -> Result<(), ApiError> {
    // A StatefulSet's next pod has the same name.
    let preconditions = Some(Preconditions { uid: Some(pod.uid.clone()), resource_version: None });
    let params = DeleteParams { preconditions, ..DeleteParams::default() };
    match Api::<Pod>::namespaced(client.clone(), &pod.namespace).delete(&pod.name, &params).await {
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
        deleted => deleted
            .map(drop)
            .map_err(ApiError::of("delete the pod without redirection", &format!("{}/{}", pod.namespace, pod.name))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::controllers::testing::Workloads;

    /// Adds a pod with a controller, whose sidecar has exited with `exit_code`.
    fn add(cluster: &Workloads, name: &str, service: &str, exit_code: u8, created_at: i64) -> Arc<CachedPod> {
        cluster.add_pod(name, service, json!({ "lastState": { "terminated": { "exitCode": exit_code } } }));
        let cached = cluster.caches.pods.get("apps", name).unwrap();
        Arc::new(CachedPod { created_at, is_controlled: true, ..CachedPod::clone(&cached) })
    }

    /// Runs a pass, and returns whether it has deleted the pod.
    async fn is_deleted(cluster: &Workloads, state: &mut Replacements, pod: &Arc<CachedPod>, now: i64) -> bool {
        state.check(&cluster.api.client(), &cluster.events(), std::slice::from_ref(pod), now).await.unwrap();
        assert!(cluster.api.take_writes().iter().all(|write| !write.ends_with("/eviction")));
        cluster.api.object(&format!("/api/v1/namespaces/apps/pods/{}", pod.name)).is_none()
    }

    #[tokio::test]
    async fn only_the_controlled_pod_whose_sidecar_found_no_rules_is_deleted() {
        let cluster = Workloads::new();
        let failed = |name| CachedPod::clone(&add(&cluster, name, "web", RULES_MISSING_EXIT_CODE, 0));
        cluster.add_pod(
            "started",
            "web",
            json!({ "started": true, "lastState": { "terminated": { "exitCode": 78 } } }),
        );
        let started = CachedPod::clone(&cluster.caches.pods.get("apps", "started").unwrap());
        for (pod, expected) in [
            (failed("failed"), true),
            (CachedPod { created_at: 59, ..failed("young") }, false),
            (CachedPod { is_controlled: false, ..failed("bare") }, false),
            (CachedPod { uid: "predecessor".to_owned(), ..failed("successor") }, false),
            (CachedPod { is_controlled: true, ..started }, false),
            (CachedPod::clone(&add(&cluster, "other", "web", 1, 0)), false),
        ] {
            let pod = Arc::new(pod);
            assert_eq!(is_deleted(&cluster, &mut Replacements::default(), &pod, 60).await, expected, "{}", pod.name);
        }
    }

    #[tokio::test]
    async fn replacements_that_fail_too_back_off_without_delaying_other_pods() {
        let (cluster, mut state, mut now) = (Workloads::new(), Replacements::default(), 0);
        for age in [10, 20, 40, 80, 160, 320, 640, 900, 900] {
            let pod = add(&cluster, &format!("web-{now}"), "web", RULES_MISSING_EXIT_CODE, now);
            now += age;
            assert!(!is_deleted(&cluster, &mut state, &pod, now - 1).await, "before {age} s");
            assert!(is_deleted(&cluster, &mut state, &pod, now).await, "at {age} s");
        }
        for (name, service, created_at) in [("old", "web", now - 1), ("api", "api", now), ("later", "web", now + 1800)]
        {
            let pod = add(&cluster, name, service, RULES_MISSING_EXIT_CODE, created_at);
            assert!(is_deleted(&cluster, &mut state, &pod, created_at + 10).await, "{name}");
        }
    }
}
