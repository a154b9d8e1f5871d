//! The webhook that stores who changes a resource that decides who may call what. It rejects nothing.

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::ResourceExt;
use kube::api::DynamicObject;
use kube::core::admission::{AdmissionRequest, AdmissionResponse, AdmissionReview};
use lictor_crds::policy::Kind;
use lictor_runtime::{Clock, SystemClock};
use lictor_types::Timestamp;
use tokio::time::Instant;

use crate::controllers::policy::resource::Resource;
use crate::k8s::authors::{Authors, Change};
use crate::k8s::change_requests::ChangeRequest;
use crate::metrics::METRICS;

/// The name of this webhook in the chart.
pub(super) const NAME: &str = "history.lictor.dev";

/// The handler of the webhook's route.
pub(super) fn route<S>(authors: Authors) -> MethodRouter<S> {
    post(admit).with_state(authors)
}

async fn admit(State(authors): State<Authors>, uri: Uri, Json(body): Json<AdmissionReview<DynamicObject>>) -> Response {
    if !authors.is_webhook_path(uri.path()) {
        return StatusCode::NOT_FOUND.into_response();
    }
    let request: AdmissionRequest<DynamicObject> = match body.try_into() {
        Ok(request) => request,
        Err(error) => return super::router::invalid(error),
    };
    let started = Instant::now();
    if let Some(user) = request.user_info.username.as_deref().filter(|_| !request.dry_run) {
        let versions @ [old, new] = [request.old_object.as_ref(), request.object.as_ref()];
        tokio::join!(
            record(&authors, old, new, user),
            request_report(&authors, &request.resource.resource, versions, user)
        );
    }
    let response = AdmissionResponse::from(&request);
    METRICS.admitted("record", started, &response);
    Json(response.into_review()).into_response()
}

/// The policy resource in `object`, if the servers record the write that it causes. They record no row of a table.
fn recorded_by_servers(object: &DynamicObject) -> Option<Resource> {
    Resource::parse(object).filter(|resource| resource.kind != Kind::EgressPolicy)
}

/// Has the leader report a change that the servers do not record by themselves.
async fn request_report(authors: &Authors, resource: &str, versions: [Option<&DynamicObject>; 2], user: &str) {
    if versions.into_iter().flatten().any(|object| recorded_by_servers(object).is_some()) {
        return;
    }

    let now = Timestamp::from(SystemClock.now());
    if let Some(request) = ChangeRequest::new(authors, resource, versions, user, now.0) {
        request.store(authors).await;
    }
}

/// Stores that `user` replaces `old` with `new`, unless the operator would not notice a difference.
pub(crate) async fn record(authors: &Authors, old: Option<&DynamicObject>, new: Option<&DynamicObject>, user: &str) {
    let Some(object) = new.or(old) else { return };
    // It counts as deleted since the first request.
    if old.is_some_and(|old| old.metadata.deletion_timestamp.is_some()) {
        return;
    }

    let is_datacenter = object.types.as_ref().is_some_and(|types| types.kind == "ConsulDatacenter");
    let (verb, change) = match (recorded_by_servers(object), old, new) {
        (Some(resource), _, None) => ("delete", Change::deleted(resource.kind, &resource.id())),
        (Some(resource), None, _) => ("create", resource.change),
        (Some(resource), Some(old), _) if Change::applied(old) != resource.change => ("update", resource.change),
        (None, Some(old), Some(new)) if is_datacenter && old.metadata.generation != new.metadata.generation => {
            ("update", Change::of_datacenter(new))
        }
        _ => return,
    };
    let reference = ObjectReference {
        api_version: object.types.as_ref().map(|types| types.api_version.clone()),
        kind: object.types.as_ref().map(|types| types.kind.clone()),
        namespace: object.namespace(),
        name: object.metadata.name.clone(),
        uid: object.uid(),
        ..ObjectReference::default()
    };
    authors.record(&change, reference, verb, user).await;
}
