//! The servers' PersistentVolumeClaims: expands those that are too small, and reports those that are not bound.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::Pass;
use super::conditions::Condition;
use crate::k8s::error::brief;
use crate::k8s::names::FIELD_MANAGER;
use crate::k8s::quantity;

/// Expands the bound claims that request less than the spec. A refusal must not block the reconcile, so it becomes the
/// condition.
pub(super) async fn expand(pass: &Pass<'_>) -> Condition {
    let size = &pass.datacenter.spec.servers.storage.size.0;
    let mut refused = None;
    for claim in pass.observed.claims.iter().filter(|claim| is_bound(claim) && is_smaller(claim, size)) {
        let name = claim.name_any();
        let patch = Patch::Merge(json!({ "spec": { "resources": { "requests": { "storage": size } } } }));
        let params = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        match pass.api::<PersistentVolumeClaim>().patch(&name, &params, &patch).await {
            Ok(_) => pass.normal("ExpandingVolume", &format!("expanding volume {name} to {size}")).await,
            Err(error) => refused = Some(format!("failed to expand volume {name} to {size}: {}", brief(&error))),
        }
    }
    refused.map_or_else(|| condition(pass), |message| Condition::new("StorageReady", false, "GrowthRefused", message))
}

/// `StorageReady`, from the claims alone.
pub(super) fn condition(pass: &Pass<'_>) -> Condition {
    let claims = (0..pass.datacenter.spec.servers.replicas).map(|ordinal| pass.names.claim(ordinal));
    let unbound: Vec<String> = claims.filter(|name| !pass.observed.claim(name).is_some_and(is_bound)).collect();
    if unbound.is_empty() {
        return Condition::new("StorageReady", true, "AsAsked", "");
    }
    Condition::new("StorageReady", false, "ClaimsPending", format!("not bound: {}", unbound.join(", ")))
}

pub(super) fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

fn is_smaller(claim: &PersistentVolumeClaim, size: &str) -> bool {
    let requested = || quantity::parse(&claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?.0);
    // The API server rounds a request up to a whole byte.
    requested().zip(quantity::parse(size)).is_some_and(|(requested, desired)| requested.round() < desired.floor())
}
