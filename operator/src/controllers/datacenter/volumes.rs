//! The servers' PersistentVolumeClaims: expands those that are too small, and reports those that are not bound.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::conditions::Row;
use super::{Pass, brief};
use crate::k8s::names::FIELD_MANAGER;

/// Expands the bound claims that request less than the spec. A refusal must not block the reconcile, so it becomes the
/// condition.
pub(super) async fn expand(pass: &Pass<'_>) -> Row {
    let size = &pass.datacenter.spec.servers.storage.size.0;
    let mut refused = None;
    for claim in pass.found.claims.iter().filter(|claim| is_bound(claim) && is_smaller(claim, size)) {
        let name = claim.name_any();
        let patch = Patch::Merge(json!({ "spec": { "resources": { "requests": { "storage": size } } } }));
        let params = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        match pass.api::<PersistentVolumeClaim>().patch(&name, &params, &patch).await {
            Ok(_) => pass.normal("ExpandingVolume", &format!("expanding volume {name} to {size}")).await,
            Err(error) => refused = Some(format!("failed to expand volume {name} to {size}: {}", brief(&error))),
        }
    }
    refused.map_or_else(|| condition(pass), |message| Row::new("StorageReady", false, "GrowthRefused", message))
}

/// `StorageReady`, from the claims alone.
pub(super) fn condition(pass: &Pass<'_>) -> Row {
    let claims = (0..pass.datacenter.spec.servers.replicas).map(|ordinal| pass.names.claim(ordinal));
    let unbound: Vec<String> = claims.filter(|name| !pass.found.claim(name).is_some_and(is_bound)).collect();
    if unbound.is_empty() {
        return Row::new("StorageReady", true, "AsAsked", "");
    }
    Row::new("StorageReady", false, "ClaimsPending", format!("not bound: {}", unbound.join(", ")))
}

pub(super) fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

fn is_smaller(claim: &PersistentVolumeClaim, size: &str) -> bool {
    let requested = || bytes(&claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?.0);
    // The API server rounds a request up to a whole byte.
    requested().zip(bytes(size)).is_some_and(|(requested, wanted)| requested.round() < wanted.floor())
}

/// Parses a Kubernetes quantity. `f64` is exact for whole bytes up to 8 PiB.
fn bytes(quantity: &str) -> Option<f64> {
    if let Ok(number) = quantity.parse() {
        return Some(number);
    }
    let (number, suffix) = quantity.split_at(quantity.find(|letter: char| letter.is_ascii_alphabetic())?);
    let power = |suffixes: [&str; 6]| (1..).zip(suffixes).find(|(_, known)| *known == suffix).map(|(power, _)| power);
    let binary = power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]).map(|power| 1024_f64.powi(power));
    let decimal = power(["k", "M", "G", "T", "P", "E"]).map(|power| 1000_f64.powi(power));
    Some(number.parse::<f64>().ok()? * binary.or(decimal).or((suffix == "m").then_some(0.001))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_compare_by_value() {
        assert_eq!(bytes("1Gi"), bytes("1024Mi"));
        assert_eq!(bytes("1.5G"), bytes("15e8"));
        assert_eq!(bytes("2000m"), Some(2.0));
        assert!(bytes("10G") < bytes("10Gi") && bytes("999Gi") < bytes("1Ti"));
        assert_eq!(bytes("1Gb"), None);
    }
}
