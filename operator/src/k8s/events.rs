//! Publishes Kubernetes Events, best effort: a failed write is logged and never fails a reconcile.
//!
//! kube's `Recorder` merges Events by reason and keeps the first note, so the second server of a rolling update would
//! be reported under the name of the first. Here an Event is a repeat only if its note is the same too.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use lru::LruCache;
use tokio::time::Instant;

/// The `reportingController` of every Event.
const CONTROLLER: &str = "lictor.dev/operator";
/// A repeat within this interval is dropped.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Maximum Events remembered for deduplication.
const RECENT_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// The API server's limit for a note.
const NOTE_BYTES_MAX: usize = 1024;
/// Timeout of one write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Publishes Events. Clones share the deduplication cache.
#[derive(Clone)]
pub(crate) struct Events {
    client: Client,
    instance: String,
    recent: Arc<Mutex<LruCache<String, Instant>>>,
}

impl Events {
    /// `instance` is the name of the operator's pod.
    pub(crate) fn new(client: Client, instance: &str) -> Self {
        Self { client, instance: instance.to_owned(), recent: Arc::new(Mutex::new(LruCache::sparse(RECENT_MAX))) }
    }

    /// Reports a step that went as planned. `regarding` comes from `Resource::object_ref`; `reason` is UpperCamelCase.
    pub(crate) async fn normal(&self, regarding: &ObjectReference, reason: &str, note: &str) {
        self.publish("Normal", regarding, reason, note).await;
    }

    /// Reports something that a user should act on.
    pub(crate) async fn warning(&self, regarding: &ObjectReference, reason: &str, note: &str) {
        self.publish("Warning", regarding, reason, note).await;
    }

    async fn publish(&self, type_: &str, regarding: &ObjectReference, reason: &str, note: &str) {
        let ObjectReference { kind, namespace, name, uid, .. } = regarding;
        let key = format!("{kind:?} {namespace:?} {name:?} {uid:?} {reason} {}", truncated(note));
        if !self.remember(&key) {
            return;
        }
        let event = event(type_, regarding, reason, note, &self.instance);
        // Events of cluster-scoped objects live in `default`.
        let events = Api::<Event>::namespaced(self.client.clone(), namespace.as_deref().unwrap_or("default"));
        let error = match tokio::time::timeout(WRITE_TIMEOUT, events.create(&PostParams::default(), &event)).await {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(error, reason, "failed to publish Event");
    }

    /// Records `key` and returns whether it is new. A full cache drops its oldest entry.
    fn remember(&self, key: &str) -> bool {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        if recent.peek(key).is_some_and(|published| published.elapsed() < REPEAT_INTERVAL) {
            return false;
        }

        recent.put(key.to_owned(), Instant::now());
        true
    }
}

/// An Event of the operator's pod `instance`, with a unique name.
pub(super) fn event(type_: &str, regarding: &ObjectReference, reason: &str, note: &str, instance: &str) -> Event {
    let now = Timestamp::now();
    let prefix: String = regarding.name.as_deref().unwrap_or("lictor").chars().take(200).collect();
    Event {
        metadata: ObjectMeta {
            name: Some(format!("{}.{:x}", prefix.trim_end_matches(['-', '.']), now.as_nanosecond())),
            ..ObjectMeta::default()
        },
        type_: Some(type_.to_owned()),
        action: Some("Reconcile".to_owned()),
        reason: Some(reason.to_owned()),
        note: Some(truncated(note).to_owned()),
        regarding: Some(regarding.clone()),
        event_time: Some(MicroTime(now)),
        reporting_controller: Some(CONTROLLER.to_owned()),
        reporting_instance: Some(instance.to_owned()),
        ..Event::default()
    }
}

fn truncated(note: &str) -> &str {
    let end = (0..=note.len().min(NOTE_BYTES_MAX)).rev().find(|end| note.is_char_boundary(*end));
    &note[..end.unwrap_or_default()]
}
