//! Which Kubernetes user has changed a resource. Any replica's webhook stores that as an Event in the operator's
//! namespace, and the leader reads it when it writes the change to the servers.
//!
//! Invariants
//! - Only the API server can name a user: the webhook's path is secret, and each Event is signed.
//! - An Event is named after one change, so a change that admission missed has no user, not an earlier one.
//! - A failure here delays a write by at most [`TIMEOUT`] in each [`BACKOFF`], and never prevents it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use aws_lc_rs::{constant_time, hmac};
use data_encoding::HEXLOWER;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use kube::api::{DeleteParams, DynamicObject, PostParams, Preconditions};
use kube::{Api, Client, ResourceExt};
use lictor_crds::policy::{CONSUL_GROUP, Kind};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::digest::digest;
use super::events;

const USER: &str = "lictor.dev/user";
const SIGNATURE: &str = "lictor.dev/signature";
/// Timeout of a read, and of a write with its retry.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long reads are skipped after one has failed.
const BACKOFF: Duration = Duration::from_secs(10);

/// Stores and reads the users. Clones share the key.
#[derive(Clone)]
pub(crate) struct Authors {
    events: Api<Event>,
    /// The operator's pod. An Event must be about an object of its own namespace.
    pod: ObjectReference,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    key: Option<hmac::Key>,
    failed_at: Option<Instant>,
}

/// Identifies a change of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change(String);

impl Change {
    /// The write that has given a policy resource its spec and our annotations.
    pub(crate) fn applied(object: &DynamicObject) -> Self {
        let is_ours = |key: &str| key.split_once('/').is_some_and(|it| ["lictor.dev", CONSUL_GROUP].contains(&it.0));
        let annotations: Vec<_> = object.annotations().iter().filter(|(key, _)| is_ours(key)).collect();
        Self(digest(&json!([object.metadata.uid, object.metadata.generation, annotations, object.data["spec"]])))
    }

    /// The latest deletion of the policy resource `id`.
    pub(crate) fn deleted(kind: Kind, id: &str) -> Self {
        Self(digest(&json!([kind.name(), id])))
    }

    /// The write that has given a ConsulDatacenter its generation.
    pub(crate) fn of_datacenter(datacenter: &impl kube::Resource) -> Self {
        Self(digest(&json!([datacenter.meta().uid, datacenter.meta().generation])))
    }

    fn event_name(&self) -> String {
        format!("change.{}", self.0)
    }
}

impl Authors {
    pub(crate) fn new(client: Client, namespace: &str, pod: &str) -> Self {
        let pod = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: Some(namespace.to_owned()),
            name: Some(pod.to_owned()),
            ..ObjectReference::default()
        };
        Self { events: Api::namespaced(client, namespace), pod, state: Arc::default() }
    }

    /// Sets the secret that all replicas share. Until then no user is stored or read.
    pub(crate) fn set_secret(&self, secret: &str) {
        self.state().key = Some(hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()));
    }

    /// The path of the webhook. Any pod can connect to its port, but only the API server should know this.
    pub(crate) fn webhook_path(&self) -> Option<String> {
        Some(format!("/record/{}", self.sign(&json!("path"))?))
    }

    pub(crate) fn is_webhook_path(&self, path: &str) -> bool {
        self.webhook_path().is_some_and(|expected| is_equal(&expected, path))
    }

    /// Stores that `user` requests `change` of `resource`. `verb` is for those who read the Event.
    pub(crate) async fn record(&self, change: &Change, resource: ObjectReference, verb: &str, user: &str) {
        let Some(signature) = self.sign(&json!([change.0, resource.uid, user])) else { return };

        let mut event = self.event(change.event_name(), resource, verb, user);
        event.metadata.annotations = Some([(USER.into(), user.into()), (SIGNATURE.into(), signature)].into());
        self.store(&event).await;
    }

    /// An Event that describes a change to those who read it.
    pub(super) fn event(&self, name: String, resource: ObjectReference, verb: &str, user: &str) -> Event {
        let [kind, namespace, subject] =
            [&resource.kind, &resource.namespace, &resource.name].map(|part| part.as_deref().unwrap_or_default());
        let note = format!("{verb} {kind} {namespace}/{subject} by {user}");
        let instance = self.pod.name.as_deref().unwrap_or_default();

        let mut event = events::event("Normal", &self.pod, "ChangeRequested", &note, instance);
        event.metadata.name = Some(name);
        event.related = Some(resource);
        event
    }

    /// Replaces any Event of the same name.
    pub(super) async fn store(&self, event: &Event) {
        let name = event.name_any();
        let write = async {
            match self.events.create(&PostParams::default(), event).await {
                // An earlier request for the same change has failed, or has been undone. Events are immutable.
                Err(kube::Error::Api(status)) if status.is_already_exists() => {
                    self.events.delete(&name, &DeleteParams::default()).await?;
                    self.events.create(&PostParams::default(), event).await
                }
                result => result,
            }
        };
        if let Err(error) = within_timeout(write).await {
            let change = &event.note;
            tracing::warn!(error, change, "failed to store the user of a change; the history will lack it");
        }
    }

    /// The Events of the operator's namespace.
    pub(crate) fn events(&self) -> &Api<Event> {
        &self.events
    }

    /// Deletes `event`, unless it is gone or a later request has replaced it.
    pub(crate) async fn delete(&self, event: &Event) -> kube::Result<()> {
        let same_uid =
            DeleteParams::default().preconditions(Preconditions { uid: event.uid(), resource_version: None });
        match self.events.delete(&event.name_any(), &same_uid).await {
            Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
            result => result.map(drop),
        }
    }

    /// The user who requested `change`, of the resource with this `uid` if that is known.
    pub(crate) async fn user_of(&self, change: &Change, uid: Option<&str>) -> Option<String> {
        let is_failing = self.state().failed_at.is_some_and(|at| at.elapsed() < BACKOFF);
        if is_failing || self.state().key.is_none() {
            return None;
        }
        let event = match within_timeout(self.events.get_opt(&change.event_name())).await {
            Ok(event) => event?,
            Err(error) => {
                self.state().failed_at = Some(Instant::now());
                tracing::warn!(error, "failed to read the user of a change; the history will lack it");
                return None;
            }
        };
        let user = event.annotations().get(USER)?;
        let uid = uid.or(event.related.as_ref()?.uid.as_deref());
        self.has_signed(&json!([change.0, uid, user]), event.annotations().get(SIGNATURE)?).then(|| user.clone())
    }

    pub(super) fn has_signed(&self, value: &Value, signature: &str) -> bool {
        self.sign(value).is_some_and(|expected| is_equal(&expected, signature))
    }

    pub(super) fn sign(&self, value: &Value) -> Option<String> {
        Some(HEXLOWER.encode(hmac::sign(self.state().key.as_ref()?, value.to_string().as_bytes()).as_ref()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn within_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, String> {
    timeout(TIMEOUT, request).await.map_err(|elapsed| elapsed.to_string())?.map_err(|error| error.to_string())
}

fn is_equal(expected: &str, given: &str) -> bool {
    constant_time::verify_slices_are_equal(expected.as_bytes(), given.as_bytes()).is_ok()
}
