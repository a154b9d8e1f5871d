//! The servers' PersistentVolumeClaims: expands those that are too small, and reports those that are full or not bound.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::Pass;
use super::conditions::{self, Condition};
use super::observation::{Disk, ServerState};
use crate::k8s::error::brief;
use crate::k8s::names::FIELD_MANAGER;
use crate::k8s::quantity;

/// A server accepts no write while it cannot allocate the next segment of its log.
const SEGMENT_BYTES: u64 = 64 << 20;
/// A volume is almost full with less than this share of its size free, or less than two segments.
const FREE_SHARE_MIN: f64 = 0.15;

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

/// What to do, if full volumes are why the datacenter accepts no write.
pub(super) fn blocks_writes(pass: &Pass<'_>) -> Option<String> {
    let is_leader_full = pass.observation.leader().is_none_or(|leader| {
        pass.observation.servers.iter().any(|server| server.name == leader && server.disk.is_some_and(is_full))
    });

    let servers = &pass.observation.servers;
    let with_space = servers.iter().filter(|server| !server.disk.is_some_and(is_full)).count();
    let is_blocked = is_leader_full || with_space <= servers.len() / 2;

    usage(pass).filter(|condition| condition.reason == "VolumeFull" && is_blocked).map(|condition| condition.message)
}

/// `StorageReady`, if a volume is full or almost full.
fn usage(pass: &Pass<'_>) -> Option<Condition> {
    let (servers, size) = (&pass.observation.servers, &pass.datacenter.spec.servers.storage.size.0);
    let is_almost_full = |disk: Disk| {
        // A local volume shares its node's file system.
        let capacity = quantity::parse(size).unwrap_or(f64::MAX).min(disk.total as f64);
        disk.free < 2 * SEGMENT_BYTES || (disk.free as f64) < capacity * FREE_SHARE_MIN
    };
    let report = |reason, state: &str, applies: &dyn Fn(Disk) -> bool| {
        let affected = (0..).zip(servers).filter(|(_, server)| server.disk.is_some_and(applies));
        let claims = affected.map(|(ordinal, _)| pass.names.claim(ordinal)).collect::<Vec<_>>().join(", ");
        let message = format!("{state}: {claims}; raise spec.servers.storage.size above {size}");
        (!claims.is_empty()).then(|| Condition::new("StorageReady", false, reason, message))
    };
    let is_silent = |server: &ServerState| server.disk.is_none();
    // Without a leader the servers may be unable to authorize the request, and nothing has freed their volumes.
    let last_known = || {
        let before = conditions::previous(pass.datacenter, "StorageReady")?;
        let reason = ["VolumeFull", "VolumeAlmostFull"].into_iter().find(|reason| before.reason == *reason)?;
        let is_unreadable = pass.observation.has_data() && servers.iter().all(is_silent);
        is_unreadable.then(|| Condition::new("StorageReady", false, reason, &before.message))
    };
    report("VolumeFull", "full, and no data is lost", &is_full)
        .or_else(|| report("VolumeAlmostFull", "almost full", &is_almost_full))
        .or_else(last_known)
}

fn is_full(disk: Disk) -> bool {
    disk.free < SEGMENT_BYTES
}

/// `StorageReady`, from the servers and the claims.
pub(super) fn condition(pass: &Pass<'_>) -> Condition {
    if let Some(usage) = usage(pass) {
        return usage;
    }
    let claims = (0..pass.datacenter.spec.servers.replicas).map(|ordinal| pass.names.claim(ordinal));
    let unbound: Vec<String> = claims.filter(|name| !pass.observed.claim(name).is_some_and(is_bound)).collect();
    if !unbound.is_empty() {
        return Condition::new("StorageReady", false, "ClaimsPending", format!("not bound: {}", unbound.join(", ")));
    }

    // A rollback of the chart brings the earlier size back, and must not fail for it.
    let size = &pass.datacenter.spec.servers.storage.size.0;
    let is_larger = |claim: &&PersistentVolumeClaim| {
        requested(claim)
            .zip(quantity::parse(size))
            .is_some_and(|(requested, desired)| requested.round() > desired.ceil())
    };
    let larger: Vec<_> = pass.observed.claims.iter().filter(is_larger).map(ResourceExt::name_any).collect();
    if !larger.is_empty() {
        let message = format!("volumes cannot shrink, so these stay larger than {size}: {}", larger.join(", "));
        return Condition::new("StorageReady", true, "VolumesLarger", message);
    }

    Condition::new("StorageReady", true, "AsAsked", "")
}

pub(super) fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

/// The bytes that `claim` requests.
fn requested(claim: &PersistentVolumeClaim) -> Option<f64> {
    quantity::parse(&claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?.0)
}

fn is_smaller(claim: &PersistentVolumeClaim, size: &str) -> bool {
    // The API server rounds a request up to a whole byte.
    requested(claim).zip(quantity::parse(size)).is_some_and(|(requested, desired)| requested.round() < desired.floor())
}
