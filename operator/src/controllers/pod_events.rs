//! Reports problems of admitted pods as Events, and replaces pods that started before the CNI plugin.
//!
//! Admission warnings go to the client that creates a pod, which is usually a controller. The injector therefore also
//! writes them into an annotation, and the leader publishes that as an Event once the pod exists.

mod members;
mod neighbours;
mod replacement;
mod startup;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use lictor_runtime::Backoff;
use lictor_types::namespaced;
use tracing::Instrument;

pub use self::members::denied_members_note;
use self::replacement::Replacements;
use super::lookup::Lookup;
use crate::k8s::cache::{CachedPod, CachedService, Caches};
use crate::k8s::error::ApiError;
use crate::k8s::events::Events;
use crate::k8s::selection::name_from_services;
use crate::supervisor::Reconciles;

/// Minimum interval between passes.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// Minimum interval between comparisons of derived names, which match every such pod against its namespace's Services.
const NAME_INTERVAL: Duration = Duration::from_secs(10);
/// A new leader does not repeat the warnings of pods that are older than this.
const WARNING_AGE_MAX_SECONDS: i64 = 10 * 60;
/// Between failed reconciles.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(10) };

/// Never returns.
pub(super) async fn run(client: Client, lookup: &Lookup, events: Events, caches: Caches) {
    tokio::join!(caches.pods.synced(), caches.services.synced());
    tokio::join!(
        follow_pods(&client, &events, &caches),
        follow_names(&events, &caches),
        startup::follow(&client, lookup, &events, &caches),
        neighbours::follow(&events, &caches),
        members::follow(lookup, &events, &caches),
    );
}

async fn follow_pods(client: &Client, events: &Events, caches: &Caches) {
    let reconciles = Reconciles::of_cluster("pod events", BACKOFF);
    let (mut changes, mut warned, mut replacements) = (caches.pods.changes(), BTreeSet::new(), Replacements::default());
    loop {
        let is_success =
            reconciles.run(check_pods(client, events, caches, &mut warned, &mut replacements)).await.is_ok();
        tokio::time::sleep(DEBOUNCE).await;
        // A pod also becomes due for replacement by its age alone.
        let delay = if is_success { NAME_INTERVAL } else { reconciles.backoff() };
        let _ = tokio::time::timeout(delay, changes.next()).await;
    }
}

/// `warned` has the UIDs of the pods whose warnings are published. Returns the first failed deletion.
async fn check_pods(
    client: &Client,
    events: &Events,
    caches: &Caches,
    warned: &mut BTreeSet<String>,
    replacements: &mut Replacements,
) -> Result<(), ApiError> {
    let (pods, now) = (caches.pods.all(), Timestamp::now().as_second());
    let before = std::mem::take(warned);
    for pod in pods.iter().filter(|pod| now - pod.created_at < WARNING_AGE_MAX_SECONDS) {
        let Some(warnings) = &pod.warnings else { continue };
        warned.insert(pod.uid.clone());
        for warning in warnings.lines().filter(|_| !before.contains(&pod.uid)) {
            events.warning(&reference(pod), "InjectionWarning", warning).await;
        }
    }
    replacements.check(client, events, &pods, now).await
}

async fn follow_names(events: &Events, caches: &Caches) {
    let reconciles = Reconciles::of_cluster("pod events", BACKOFF);
    let (mut changes, mut reported) = (caches.services.changes(), BTreeSet::new());
    loop {
        reconciles.begin();
        check_names(events, caches, &mut reported).instrument(reconciles.span()).await;
        reconciles.succeeded();
        changes.next().await;
        tokio::time::sleep(NAME_INTERVAL).await;
    }
}

/// `reported` has the UIDs of the pods whose stale name is published.
async fn check_names(events: &Events, caches: &Caches, reported: &mut BTreeSet<String>) {
    let (before, pods) = (std::mem::take(reported), caches.pods.all());
    for of_namespace in pods.chunk_by(|one, other| one.namespace == other.namespace) {
        let services = caches.services.in_namespace(&of_namespace[0].namespace);
        for pod in of_namespace {
            // Admission shares this runtime, and a namespace may have thousands of pods and Services.
            tokio::task::coop::consume_budget().await;
            let Some(note) = stale_name(pod, &services) else { continue };
            if !before.contains(&pod.uid) {
                events.warning(&reference(pod), "ServiceNameStale", &note).await;
            }
            reported.insert(pod.uid.clone());
        }
    }
}

/// The note for a pod that would get another service name today.
fn stale_name(pod: &CachedPod, services: &[Arc<CachedService>]) -> Option<String> {
    let derived = pod.derived_name.as_ref().filter(|_| !pod.is_terminating)?;
    let parts = namespaced::split(&derived.name);
    let old = parts.map_or(derived.name.as_str(), |(_, name)| name);
    let new = name_from_services(services, &derived.labels, &derived.service_account, parts.is_some())?;
    (old != new).then(|| {
        format!(
            "the pod is the service {old:?}, whose intentions apply to it, but the Service {new:?} would now name it; \
             restart it to use that name"
        )
    })
}

fn reference(pod: &CachedPod) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Pod".to_owned()),
        namespace: Some(pod.namespace.clone()),
        name: Some(pod.name.clone()),
        uid: Some(pod.uid.clone()),
        ..ObjectReference::default()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::*;

    fn cached(pod: Value) -> CachedPod {
        (&serde_json::from_value::<Pod>(pod).expect("a pod")).into()
    }

    #[test]
    fn name_is_stale_if_a_later_service_would_have_changed_it() {
        let metadata = json!({ "labels": { "app": "web" }, "annotations": { "lictor.dev/derived-name": "web" } });
        let pod = cached(json!({ "metadata": metadata }));
        let service = |name: &str| {
            let selector = [("app".to_owned(), "web".to_owned())].into();
            [Arc::new(CachedService { name: name.to_owned(), selector, ..CachedService::default() })]
        };
        assert_eq!((stale_name(&pod, &[]), stale_name(&pod, &service("web"))), (None, None));
        assert!(stale_name(&pod, &service("shop")).is_some_and(|note| note.contains("the Service \"shop\"")));
    }

    #[test]
    fn namespaced_name_is_compared_in_short_and_follows_the_service_account() {
        let pod = |name: &str| {
            let metadata = json!({ "labels": { "track": "next" }, "annotations": { "lictor.dev/derived-name": name } });
            cached(json!({ "metadata": metadata, "spec": { "containers": [], "serviceAccountName": "site" } }))
        };
        let services = [("canary", "next"), ("site", "stable")].map(|(name, track)| {
            let selector = [("track".to_owned(), track.to_owned())].into();
            Arc::new(CachedService { name: name.to_owned(), selector, ..CachedService::default() })
        });
        assert_eq!((stale_name(&pod("apps_site"), &services), stale_name(&pod("canary"), &services)), (None, None));
        assert!(stale_name(&pod("apps_canary"), &services).is_some_and(|note| note.contains("the Service \"site\"")));
    }
}
