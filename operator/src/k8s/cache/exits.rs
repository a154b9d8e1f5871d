//! The pods that have exited while an EndpointSlice still lists them.
//!
//! An endpoint whose pod is not in the cache counts as a pod without a sidecar, which callers dial without mTLS. An exited
//! pod is not in the cache either, and another pod may have taken its address.
//!
//! Invariant: once [`Caches::find_earlier_exits`] has returned, [`Caches::exited_in`] has every pod of the mesh that
//! has left the cache, also if it exited under another leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Client};
use lictor_runtime::Backoff;
use tokio::sync::OnceCell;
use tokio::time::{Instant, interval, sleep, timeout};

use super::slices::CachedSlice;
use super::{CachedPod, Caches, NOT_ENDED, Updates};
use crate::k8s::error::chain;

/// Interval at which the pods that no slice lists any more are forgotten.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// How long an exit is retained at least. A slice can begin to list a pod after its exit.
const RETENTION: Duration = Duration::from_secs(300);
/// Pods per page of the list. A page has only their metadata.
const PAGE_SIZE: u32 = 500;
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Between failed lists.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(30) };

/// The exits that one leadership term knows. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Exits(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// With the time at which each was recorded.
    uids: Mutex<BTreeMap<String, Instant>>,
    pods: OnceLock<Updates<CachedPod>>,
    /// Set once the exits before this term are known.
    earlier: OnceCell<()>,
}

impl Exits {
    fn uids(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.0.uids.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Caches {
    /// The UIDs of the exited pods that `slice` lists.
    pub(crate) fn exited_in(&self, slice: Option<&CachedSlice>) -> Vec<String> {
        // The caller may have seen a change that `watch_exits` has not.
        self.record_exits();

        let uids = self.exits.uids();
        slice.into_iter().flat_map(pod_uids).filter(|uid| uids.contains_key(*uid)).cloned().collect()
    }

    /// Checks at the API server whether the pods of the endpoints exist, once in a leadership term. It waits for the
    /// lists of pods and slices, and repeats a failed check as their watches do.
    pub(crate) async fn find_earlier_exits(&self, client: &Client) {
        let check = || async {
            tokio::join!(self.pods.synced(), self.slices.synced());
            let mut unknown = self.unknown_pods();

            let mut failures = 0;
            while let Err(error) = remove_existing(client, &mut unknown).await {
                tracing::warn!(error, "failed to list the pods behind EndpointSlices; retrying");
                sleep(BACKOFF.delay(failures)).await;
                failures += 1;
            }

            self.exits.uids().extend(unknown.into_iter().map(|uid| (uid, Instant::now())));
        };

        self.exits.0.earlier.get_or_init(check).await;
    }

    /// Records each exit, and forgets it once no slice lists the pod. Never returns.
    pub(super) async fn watch_exits(&self) {
        let mut pruning = interval(PRUNE_INTERVAL);
        loop {
            tokio::select! {
                () = self.pod_updates().pending() => self.record_exits(),
                _ = pruning.tick() => self.prune_exits(),
            }
        }
    }

    fn pod_updates(&self) -> &Updates<CachedPod> {
        self.exits.0.pods.get_or_init(|| self.pods.updates())
    }

    fn record_exits(&self) {
        let mut uids = self.exits.uids();
        for update in self.pod_updates().take().into_values() {
            // The next pod of a StatefulSet has the same name, so an exit can look like a change.
            if let Some(old) = update.old.filter(|pod| pod.is_injected) {
                uids.insert(old.uid.clone(), Instant::now());
            }
            if let Some(new) = update.new {
                uids.remove(&new.uid);
            }
        }
    }

    fn prune_exits(&self) {
        let mut uids = self.exits.uids();
        if uids.is_empty() {
            return;
        }

        let slices = self.slices.all();
        let listed = BTreeSet::from_iter(slices.iter().flat_map(|slice| pod_uids(slice)));
        uids.retain(|uid, recorded_at| listed.contains(uid) || recorded_at.elapsed() < RETENTION);
    }

    /// The pods of endpoints that the cache lacks.
    fn unknown_pods(&self) -> BTreeSet<String> {
        // Subscribes, so that no later exit is missed.
        self.record_exits();

        // Any other slice can name a pod of another cluster.
        let mut unknown = BTreeSet::new();
        for slice in self.slices.all().iter().filter(|slice| slice.is_from_selector) {
            unknown.extend(pod_uids(slice).cloned());
        }

        for pod in self.pods.all() {
            unknown.remove(&pod.uid);
        }
        unknown
    }
}

fn pod_uids(slice: &CachedSlice) -> impl Iterator<Item = &String> {
    slice.endpoints.iter().filter_map(|endpoint| endpoint.pod_uid.as_ref())
}

/// Removes the pods that the API server has. Its list is newer than any slice, so it lacks none for being too young.
async fn remove_existing(client: &Client, uids: &mut BTreeSet<String>) -> Result<(), String> {
    let api = Api::<Pod>::all(client.clone());
    let mut parameters = ListParams::default().fields(NOT_ENDED).limit(PAGE_SIZE);

    while !uids.is_empty() {
        let response = timeout(PAGE_TIMEOUT, api.list_metadata(&parameters)).await;
        let page = response.map_err(|error| chain(&error))?.map_err(|error| chain(&error))?;
        for uid in page.items.iter().filter_map(|pod| pod.metadata.uid.as_ref()) {
            uids.remove(uid);
        }

        parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::k8s::cache::slices;
    use crate::testing::{FakeApi, run_for};

    const SELECTOR: &str = "endpointslice-controller.k8s.io";

    fn set_slice(caches: &Caches, managed_by: &str, uids: &[&str]) {
        let endpoints = uids.iter().map(|uid| json!({ "addresses": ["10.1.0.1"], "targetRef": { "uid": uid } }));
        let labels = json!({ slices::SERVICE_LABEL: "web", slices::MANAGED_BY_LABEL: managed_by });
        let slice = json!({
            "metadata": { "namespace": "apps", "labels": labels },
            "addressType": "IPv4",
            "endpoints": Vec::from_iter(endpoints),
        });

        caches.slices.seed("apps", managed_by, slices::trim(&serde_json::from_value(slice).unwrap()));
    }

    /// The exited pods of all slices.
    fn exited(caches: &Caches) -> Vec<String> {
        caches.slices.all().iter().flat_map(|slice| caches.exited_in(Some(slice))).collect()
    }

    fn set_pod(caches: &Caches, uid: &str) {
        let pod = CachedPod { uid: uid.to_owned(), is_injected: true, ..CachedPod::default() };
        caches.pods.seed("apps", "web-0", Some(pod));
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_finds_the_exits_that_it_has_not_seen_and_waits_for_the_api_server() {
        let (api, caches) = (FakeApi::default(), Caches::default());
        api.hold("/api/v1/namespaces/apps/pods/plain", json!({ "metadata": { "name": "plain", "uid": "plain" } }));
        set_pod(&caches, "meshed");
        set_slice(&caches, SELECTOR, &["plain", "meshed", "exited"]);
        set_slice(&caches, "importer", &["remote"]);

        api.fail_calls(0..1);
        let client = api.client();
        let mut finding = Box::pin(caches.find_earlier_exits(&client));
        run_for(BACKOFF.shortest / 2, &mut finding).await;
        finding.await;

        assert_eq!(exited(&caches), ["exited"]);
    }

    #[tokio::test(start_paused = true)]
    async fn exit_is_known_to_a_slice_that_lists_the_pod_late() {
        let caches = Caches::default();
        let mut watching = Box::pin(caches.watch_exits());
        set_pod(&caches, "first");
        run_for(Duration::from_secs(1), &mut watching).await;

        caches.pods.seed("apps", "web-0", None);
        run_for(2 * PRUNE_INTERVAL, &mut watching).await;
        set_slice(&caches, SELECTOR, &["first"]);

        assert_eq!(exited(&caches), ["first"]);
    }

    #[tokio::test(start_paused = true)]
    async fn exit_is_known_at_once_and_for_as_long_as_a_slice_lists_the_pod() {
        let caches = Caches::default();
        let mut watching = Box::pin(caches.watch_exits());
        set_pod(&caches, "first");
        set_slice(&caches, SELECTOR, &["first"]);
        run_for(Duration::from_secs(1), &mut watching).await;

        set_pod(&caches, "second");
        assert_eq!(exited(&caches), ["first"]);
        run_for(10 * PRUNE_INTERVAL, &mut watching).await;
        assert_eq!(exited(&caches), ["first"]);

        set_slice(&caches, SELECTOR, &["second"]);
        run_for(PRUNE_INTERVAL, &mut watching).await;
        assert!(caches.exits.uids().is_empty());
    }
}
