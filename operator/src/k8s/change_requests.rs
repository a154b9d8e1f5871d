//! Changes of the Kubernetes objects that decide who may call what, and that the servers do not store.
//!
//! Admission sees the user and both versions, but not whether the API server then stores the change. So the webhook
//! leaves a request in an Event, and the leader confirms it before it reports it.

mod settings;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject};
use lictor_types::history::{ReportedChange, difference};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::authors::Authors;

/// The label of an Event that holds a request.
pub(crate) const LABEL: &str = "lictor.dev/unreported";
const REQUEST: &str = "lictor.dev/request";
const SIGNATURE: &str = "lictor.dev/request-signature";

/// A change that admission has seen.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ChangeRequest {
    /// With the version that the user has replaced.
    pub object: ObjectReference,
    /// The plural name of its kind.
    pub resource: String,
    pub user: String,
    /// The digests of its settings. `None` if it does not exist.
    pub old: Option<String>,
    pub new: Option<String>,
    pub change: ReportedChange,
}

/// Identifies the recorded settings of `object`. It is keyed, because they may include secrets.
pub(crate) fn digest(authors: &Authors, kind: &str, object: Option<&DynamicObject>) -> Option<String> {
    let existing = object.filter(|object| object.metadata.deletion_timestamp.is_none())?;
    authors.sign(&json!(["settings", settings::of_object(kind, existing)]))
}

impl ChangeRequest {
    /// `None` if no recorded setting changes. `versions` are the old and the new object.
    pub(crate) fn new(
        authors: &Authors,
        resource: &str,
        versions: [Option<&DynamicObject>; 2],
        user: &str,
        now_millis: u64,
    ) -> Option<Self> {
        let object = versions[0].or(versions[1])?;
        let types = object.types.as_ref()?;
        let kind = &types.kind;
        let [old, new] = versions.map(|version| digest(authors, kind, version));
        if old == new {
            return None;
        }

        let mut change = ReportedChange::default();
        change.requested_at = now_millis;
        change.name = format!("{kind}/{}", object.name_any());
        change.namespace = if kind == "Namespace" { object.name_any() } else { object.namespace().unwrap_or_default() };
        change.action = match (&old, &new) {
            (None, _) => "create",
            (_, None) => "delete",
            _ => "update",
        }
        .into();
        let fields = versions.map(|version| version.map(|object| settings::fields(&settings::of_object(kind, object))));
        change.differences = difference::between(fields[0].as_ref(), fields[1].as_ref());

        let object = ObjectReference {
            api_version: Some(types.api_version.clone()),
            kind: Some(kind.clone()),
            namespace: object.namespace().filter(|_| kind != "Namespace"),
            name: object.metadata.name.clone(),
            uid: object.uid(),
            resource_version: object.resource_version(),
            ..ObjectReference::default()
        };
        Some(Self { object, resource: resource.to_owned(), user: user.to_owned(), old, new, change })
    }

    /// A repeated request for the same change replaces the earlier one.
    pub(crate) async fn store(&self, authors: &Authors) {
        let request = json!(self).to_string();
        let Some(signature) = authors.sign(&json!(["request", request])) else { return };

        let name = super::digest::digest(&json!([self.object.uid, self.object.resource_version, self.new]));
        let mut event = authors.event(format!("request.{name}"), self.object.clone(), &self.change.action, &self.user);
        event.labels_mut().insert(LABEL.into(), "true".into());
        event.annotations_mut().extend([(REQUEST.into(), request), (SIGNATURE.into(), signature)]);
        authors.store(&event).await;
    }

    /// `None` unless the webhook has signed it. Many controllers may create Events.
    pub(crate) fn from_event(authors: &Authors, event: &Event) -> Option<Self> {
        let request = event.annotations().get(REQUEST)?;
        if !authors.has_signed(&json!(["request", request]), event.annotations().get(SIGNATURE)?) {
            return None;
        }

        serde_json::from_str(request).ok()
    }

    pub(crate) fn api_resource(&self) -> ApiResource {
        let api_version = self.object.api_version.clone().unwrap_or_default();
        let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
        ApiResource {
            group: group.to_owned(),
            version: version.to_owned(),
            kind: self.object.kind.clone().unwrap_or_default(),
            plural: self.resource.clone(),
            api_version,
        }
    }
}
