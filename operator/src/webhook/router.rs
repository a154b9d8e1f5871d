//! The webhook's handlers: they gather what the decision depends on, and translate it into an AdmissionReview.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use k8s_openapi::api::core::v1::{Namespace, ResourceQuota, Service};
use kube::api::{DynamicObject, ListParams};
use kube::core::admission::{AdmissionRequest, AdmissionResponse, AdmissionReview};
use kube::{Api, Client, Resource};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout, timeout_at};

use super::injector::annotations::INJECT;
use super::injector::resources::depends_on_quota;
use super::injector::{AdmissionContext, Decision, Observed, Review, Submission, Verdict};
use super::warnings;
use crate::controllers::lookup::{Lookup, Subject};
use crate::k8s::authors::Authors;
use crate::k8s::cache::{CachedNamespace, Caches};
use crate::metrics::METRICS;

/// How long admission waits for a Service, which one `kubectl apply` may create after the Deployment.
const SERVICE_WAIT: Duration = Duration::from_secs(2);
/// Timeout of a read from the API server. With [`SERVICE_WAIT`] and a lookup, it fits into the webhook's 5 s.
const READ_LIMIT: Duration = Duration::from_secs(1);

/// What the handlers share.
pub(crate) struct Webhook {
    pub client: Client,
    pub lookup: Lookup,
    pub caches: Caches,
    pub policy: crate::controllers::policy::Watches,
    pub authors: Authors,
    /// The sidecar's image, unless a datacenter names one.
    pub image: String,
    /// Whether the chart installs the CNI plugin.
    pub has_cni: bool,
    /// Whether Multus calls the CNI plugin.
    pub uses_multus: bool,
}

/// Why the pod's namespace could not be read from the API server.
#[derive(Debug, thiserror::Error)]
enum NamespaceError {
    #[error(transparent)]
    TimedOut(#[from] Elapsed),
    #[error(transparent)]
    Api(#[from] kube::Error),
}

/// The routes for pods that have an inject annotation, for pods of labelled namespaces, and for validation.
pub(super) fn router(webhook: Webhook) -> Router {
    Router::new()
        .route("/validate", crate::webhook::policy_admission::route(webhook.client.clone(), webhook.policy.clone()))
        .route("/inject", post(inject_annotated))
        .route("/inject/namespace", post(inject_labelled))
        .route("/record/{secret}", super::authors::route(webhook.authors.clone()))
        .route("/validate/service", post(validate_service))
        .route("/validate/datacenter", post(validate_datacenter))
        .with_state(Arc::new(webhook))
}

async fn inject_annotated(
    State(webhook): State<Arc<Webhook>>,
    Json(body): Json<AdmissionReview<DynamicObject>>,
) -> Response {
    webhook.admit(body, false).await
}

async fn inject_labelled(
    State(webhook): State<Arc<Webhook>>,
    Json(body): Json<AdmissionReview<DynamicObject>>,
) -> Response {
    webhook.admit(body, true).await
}

async fn validate_service(State(webhook): State<Arc<Webhook>>, Json(body): Json<AdmissionReview<Service>>) -> Response {
    let started = Instant::now();
    match body.try_into() {
        Ok(request) => allow(&request, started, warnings::service(&webhook, &request).await),
        Err(error) => invalid(error),
    }
}

async fn validate_datacenter(Json(body): Json<AdmissionReview<DynamicObject>>) -> Response {
    match body.try_into() {
        Ok(request) => allow(&request, Instant::now(), warnings::datacenter(&request)),
        Err(error) => invalid(error),
    }
}

fn allow<T: Resource>(request: &AdmissionRequest<T>, started: Instant, warnings: Vec<String>) -> Response {
    let mut response = AdmissionResponse::from(request);
    if !warnings.is_empty() {
        response.warnings = Some(warnings);
    }

    METRICS.admitted("validate", started, &response);
    Json(response.into_review()).into_response()
}

pub(super) fn invalid(error: impl std::fmt::Display) -> Response {
    let review = AdmissionResponse::invalid(format!("invalid AdmissionReview: {error}")).into_review();
    (StatusCode::BAD_REQUEST, Json(review)).into_response()
}

impl Webhook {
    /// `is_labelled` means that the API server found the inject label on the pod's namespace.
    async fn admit(&self, body: AdmissionReview<DynamicObject>, is_labelled: bool) -> Response {
        let request: AdmissionRequest<DynamicObject> = match body.try_into() {
            Ok(request) => request,
            Err(error) => return invalid(error),
        };

        let started = Instant::now();
        let mut response = AdmissionResponse::from(&request);
        if let Some(pod) = &request.object {
            let submission = match Submission::new(serde_json::json!(pod)) {
                Ok(submission) => submission,
                Err(error) => return invalid(error),
            };

            let namespace = request.namespace.as_deref().unwrap_or_default();
            response = match self.namespace(namespace, is_labelled).await {
                Ok(namespace) => respond(response, &namespace.name, self.review(&submission, &namespace).await),
                Err(error) => response.deny(format!("failed to read namespace {namespace:?}; try again: {error}")),
            };
        }

        METRICS.admitted("inject", started, &response);
        Json(response.into_review()).into_response()
    }

    /// The namespace from the cache, or from the API server if the cache is behind.
    async fn namespace(&self, name: &str, is_labelled: bool) -> Result<Arc<CachedNamespace>, NamespaceError> {
        if let Some(cached) = self.caches.namespaces.get("", name) {
            // A copy without the label that the API server has just seen would leave the pod without its sidecar.
            let has_label = cached.labels.get(INJECT).is_some_and(|value| value == "enabled");
            if has_label || !is_labelled {
                return Ok(cached);
            }
        }

        let live = timeout(READ_LIMIT, Api::<Namespace>::all(self.client.clone()).get(name)).await??;
        Ok(Arc::new((&live).into()))
    }

    /// Decides on the pod, after waiting up to [`SERVICE_WAIT`] for a Service that would change the result.
    async fn review(&self, submission: &Submission, namespace: &CachedNamespace) -> Review {
        let datacenters = self.caches.datacenters.all();
        let deadline = Instant::now() + SERVICE_WAIT;
        let has_cpu_quota =
            submission.pod.spec.as_ref().is_some_and(depends_on_quota) && self.has_cpu_quota(&namespace.name).await;
        let limit_ranges = self.caches.limit_ranges.in_namespace(&namespace.name);
        let limit_ranges: Vec<_> = limit_ranges.iter().flat_map(|items| items.iter().cloned()).collect();

        let mut changes = self.caches.services.changes();
        loop {
            let services = self.caches.with_plain_callers(self.caches.services.in_namespace(&namespace.name));
            let context = AdmissionContext {
                has_cni: self.has_cni,
                uses_multus: self.uses_multus,
                has_cpu_quota,
                limit_ranges: &limit_ranges,
                ..AdmissionContext::new(&datacenters, namespace, &services, &self.image)
            };
            let mut observed = Observed::default();
            let mut decision = submission.decide(&context, &observed);

            let may_wait = decision.review.awaits_service && Instant::now() < deadline;
            if may_wait && timeout_at(deadline, changes.next()).await.is_ok() {
                continue;
            }

            if let (Some(datacenter), Some(name)) = (decision.datacenter, &decision.stage_name) {
                observed.stage_name = self.lookup.usage(datacenter, name).await;
                decision = submission.decide(&context, &observed);
            }

            // That decision names the services to look up. The last takes the servers' response into account.
            return match self.observe(&decision, &namespace.name).await {
                Some(stored) => {
                    submission.decide(&context, &Observed { stage_name: observed.stage_name, ..stored }).review
                }
                None => decision.review,
            };
        }
    }

    /// What the servers store about the services that `decision` gives a pod.
    async fn observe(&self, decision: &Decision<'_>, namespace: &str) -> Option<Observed> {
        let Verdict::Inject { services, .. } = &decision.review.verdict else { return None };

        let subject = Subject { namespace, services, needs_mode: decision.is_exposed };
        let mut observed = self.lookup.observe(decision.datacenter?, subject).await;

        // The leader is about to release the names of a deleted namespace.
        observed.claims.retain(|_, owner| owner == namespace || self.caches.namespaces.get("", owner).is_some());
        Some(observed)
    }

    /// Whether a quota requires CPU limits. Assumes so after an error, because a limit never gets a pod rejected.
    async fn has_cpu_quota(&self, namespace: &str) -> bool {
        let quotas = Api::<ResourceQuota>::namespaced(self.client.clone(), namespace);
        let Ok(Ok(quotas)) = timeout(READ_LIMIT, quotas.list(&ListParams::default())).await else {
            tracing::warn!(namespace, "failed to list ResourceQuotas; giving the sidecar a CPU limit");
            return true;
        };

        quotas.iter().filter_map(|quota| quota.spec.as_ref()?.hard.as_ref()).any(|hard| hard.contains_key("limits.cpu"))
    }
}

/// Completes `response` with the warnings, and with the rejection or the patch.
fn respond(mut response: AdmissionResponse, namespace: &str, review: Review) -> AdmissionResponse {
    if !review.warnings.is_empty() {
        response.warnings = Some(review.warnings);
    }

    if let Verdict::Refuse(error) = review.verdict {
        tracing::info!(namespace, %error, "rejected pod");
        let mut response = response.deny(error);
        response.result.code = StatusCode::FORBIDDEN.as_u16();
        return response;
    }

    if review.patch.0.is_empty() {
        return response;
    }
    match response.clone().with_patch(review.patch) {
        Ok(patched) => patched,
        Err(error) => response.deny(format!("failed to serialize the sidecar patch: {error}")),
    }
}

#[cfg(test)]
mod tests;
