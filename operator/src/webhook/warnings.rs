//! The validating webhooks that only warn: about Services and datacenters. They have `failurePolicy: Ignore`.

use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use kube::api::DynamicObject;
use kube::core::admission::AdmissionRequest;
use serde_json::Value;
use tokio::time::timeout;

use super::router::Webhook;
use crate::controllers::service_events::problems;
use crate::k8s::cache::CachedService;

/// Timeout for checking a Service, below the webhook's 3 s. The leader reports the same as Events.
const SERVICE_LIMIT: Duration = Duration::from_secs(2);
const NO_PROFILE: &str = "without a profile, calls to Kubernetes Services bypass mTLS and intentions by default, \
                          and all namespaces share one set of service names: write apiVersion: lictor.dev/v1 for a \
                          new datacenter, or profile: ConsulK8s for manifests of consul-k8s";

/// The warnings about the pods that a Service selects.
pub(super) async fn service(webhook: &Webhook, request: &AdmissionRequest<Service>) -> Vec<String> {
    let Some(service) = request.object.as_ref().filter(|it| it.metadata.deletion_timestamp.is_none()) else {
        return Vec::new();
    };
    let mut service = CachedService::from(service);
    service.namespace = request.namespace.clone().unwrap_or_default();
    let checking = problems(&webhook.client, &webhook.lookup, &webhook.caches, &service);
    let error = match timeout(SERVICE_LIMIT, checking).await {
        Ok(Ok(problems)) => return problems.into_iter().map(|(_, note)| note).collect(),
        Ok(Err(error)) => crate::k8s::error::chain(&error),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(namespace = service.namespace, service = service.name, error, "failed to check a Service");
    Vec::new()
}

/// The warnings about a new or changed spec. The API server has already filled in the profile.
pub(super) fn datacenter(request: &AdmissionRequest<DynamicObject>) -> Vec<String> {
    let Some(spec) = request.object.as_ref().map(|object| &object.data["spec"]) else { return Vec::new() };
    let old_spec = request.old_object.as_ref().map(|object| &object.data["spec"]);
    let profile_of = |spec: &Value| spec["profile"].as_str().unwrap_or("Lictor").to_owned();
    let profile = profile_of(spec);
    let mut warnings = Vec::new();

    // The default differs between the API versions, so a write can change the profile without naming one.
    if let Some(old) = old_spec.map(profile_of).filter(|old| *old != profile) {
        warnings.push(format!(
            "spec.profile changes from {old} to {profile}, which can rename services and interrupt their calls at \
             once: if that is not intended, set spec.profile: {old} now"
        ));
    }

    if profile == "Lictor" && Some(spec) != old_spec {
        warnings.push(NO_PROFILE.to_owned());
    }
    warnings
}
