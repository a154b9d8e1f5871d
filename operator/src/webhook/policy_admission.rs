//! The validating webhook: rejects early what would be `Invalid`, `Unsupported`, `NotPermitted` or `Conflict`.
//!
//! It is a convenience with `failurePolicy: Ignore`. The controller applies the same rules to whatever gets past it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use kube::Client;
use kube::api::DynamicObject;
use kube::core::admission::{AdmissionRequest, AdmissionResponse, AdmissionReview};
use lictor_crds::policy::{CONSUL_GROUP, Kind};

use crate::controllers::ReconcileError;
use crate::controllers::policy::authorize::{Owners, authorize, depends_on_owner};
use crate::controllers::policy::enforcement::not_implemented;
use crate::controllers::policy::outdated_crd::DROPS_PORTS;
use crate::controllers::policy::owners::OwnerLookup;
use crate::controllers::policy::resource::{DATACENTER, Problem, Reason, Resource, SERVICE_NAMESPACE};
use crate::controllers::policy::snapshot::{Snapshot, full_name};
use crate::controllers::policy::watches::Watches;
use crate::metrics::METRICS;
use crate::servers::{Https, Pool, RequestPolicy, is_bootstrapped};

/// Timeout for looking up a service's owner. Without the result, the controller decides later.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the caches get to catch up before a rejection: one `kubectl apply` may have just created the namespace,
/// changed the datacenter, or deleted a conflicting resource.
const CACHE_GRACE: Duration = Duration::from_millis(300);

/// The handler of the webhook's route.
pub(crate) fn route<S>(client: Client, watches: Watches) -> MethodRouter<S> {
    post(validate).with_state((client, watches))
}

/// Decides on a resource that is created or updated. Returns a warning, or why it is rejected. Pure.
pub(crate) fn review(mut snapshot: Snapshot, resource: Resource, owners: &Owners) -> Result<Option<String>, Problem> {
    let kinds = [resource.kind];
    let resource = Arc::new(resource);
    // Whether two resources conflict depends on the naming of the datacenter.
    let assigned = snapshot.datacenter_for(&resource).ok().cloned();
    let target = |it: &Arc<Resource>| assigned.as_ref().map(|assigned| it.in_datacenter(assigned).target.clone());
    let Some(listed) = snapshot.kinds.get_mut(&resource.kind) else { return Ok(None) };
    let (is_ours, own_target) = (listed.is_ours, target(&resource));
    listed.resources.retain(|other| target(other) == own_target && other.id() != resource.id());
    listed.resources.push(resource.clone());
    let datacenter = match snapshot.datacenter_for(&resource) {
        Ok(datacenter) => datacenter,
        Err(_) if !is_ours && resource.kind.group() == CONSUL_GROUP => return Ok(None),
        Err(problem) => return resource.invalid_everywhere().map_or(Ok(Some(problem.message)), Err),
    };
    if !snapshot.manages(datacenter, resource.kind) {
        let fix = format!("set spec.config.mode: Manage in ConsulDatacenter {}", full_name(datacenter));
        let is_implicit = datacenter.spec.config.mode.is_none();
        return Ok(is_implicit.then(|| format!("Lictor ignores this resource, because its CRD is consul-k8s': {fix}")));
    }
    let resource = resource.in_datacenter(datacenter);
    let holds = |it: &Resource| it.status.was_stored_in(datacenter);
    let decisions = authorize(&snapshot, datacenter, &kinds, owners, &holds);
    decisions.into_iter().filter(|it| Arc::ptr_eq(it.resource, resource)).try_for_each(|it| it.verdict)?;

    // The field is gone before admission, so any resource may have had it.
    let may_have_lost_ports = snapshot.prunes_ports && resource.kind == Kind::ServiceIntentions;
    let warning = not_implemented(resource).map(|problem| problem.message);
    Ok(warning.or_else(|| may_have_lost_ports.then(|| DROPS_PORTS.to_owned())))
}

async fn validate(
    State((client, watches)): State<(Client, Watches)>,
    Json(body): Json<AdmissionReview<DynamicObject>>,
) -> Response {
    let request: AdmissionRequest<DynamicObject> = match body.try_into() {
        Ok(request) => request,
        Err(error) => {
            let review = AdmissionResponse::invalid(format!("invalid AdmissionReview: {error}")).into_review();
            return (StatusCode::BAD_REQUEST, Json(review)).into_response();
        }
    };
    let (started, mut response) = (tokio::time::Instant::now(), AdmissionResponse::from(&request));
    if let Some(resource) = changed(&request) {
        watches.synced().await;
        let owners = match tokio::time::timeout(LOOKUP_TIMEOUT, owners(&client, &watches.snapshot(), &resource)).await {
            Ok(Ok(owners)) => owners,
            Ok(Err(_)) | Err(_) => Owners::new(),
        };
        let mut verdict = review(watches.snapshot(), resource.clone(), &owners);
        // `Invalid` depends on the datacenter too: only `Namespaced` naming accepts a `namespace`.
        if verdict.as_ref().is_err_and(|problem| problem.reason != Reason::Unsupported) {
            tokio::time::sleep(CACHE_GRACE).await;
            verdict = review(watches.snapshot(), resource, &owners);
        }
        match verdict {
            Ok(warning) => response.warnings = warning.map(|warning| vec![warning]),
            Err(Problem { reason, message }) => response = response.deny(format!("{reason:?}: {message}")),
        }
    }
    METRICS.admitted("validate", started, &response);
    Json(response.into_review()).into_response()
}

/// The resource to review. Other updates, such as the removal of a finalizer, must pass even if the spec is bad.
fn changed(request: &AdmissionRequest<DynamicObject>) -> Option<Resource> {
    let new = request.object.as_ref()?;
    let annotations = |it: &DynamicObject| {
        [DATACENTER, SERVICE_NAMESPACE]
            .map(|key| it.metadata.annotations.as_ref().and_then(|all| all.get(key).cloned()))
    };
    let is_same = |old: &DynamicObject| old.data["spec"] == new.data["spec"] && annotations(old) == annotations(new);
    if request.old_object.as_ref().is_some_and(is_same) {
        return None;
    }
    Resource::parse(new).filter(|resource| !resource.is_deleting)
}

async fn owners(client: &Client, snapshot: &Snapshot, resource: &Resource) -> Result<Owners, ReconcileError> {
    let datacenter = snapshot
        .datacenter_for(resource)
        .ok()
        .filter(|it| is_bootstrapped(it) && it.has_its_state() && depends_on_owner(it, resource));
    let Some(datacenter) = datacenter else { return Ok(Owners::new()) };
    let mut pool = Pool::new(client.clone(), Arc::new(Https), RequestPolicy::DEFAULT);
    let servers = pool.servers(datacenter).await?;
    let resource = Arc::new(resource.clone());
    let names = BTreeSet::from([resource.in_datacenter(datacenter).target.as_str()]);
    Ok(OwnerLookup::default().owners(datacenter, servers, names).await?)
}
