//! The sources of intentions that have a `peer`. Pure.
//!
//! Invariant: in a normalized entry they have a key of their own, so nothing that reads `Sources` takes them for local.

use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_peering::PeerSources;
use serde_json::Value;

use super::entry::{intentions_json, sources_json};
use super::normalized::IntentionsBody;
use super::resource::{Problem, Reason, Resource};

const KEY: &str = "PeerSources";

/// Those to store for `resource`. Without a mesh gateway no peer can call, and storing them would prevent a rollback.
pub(super) fn desired(datacenter: &ConsulDatacenter, resource: &Resource) -> PeerSources {
    let desired = resource.desired.as_ref().ok().filter(|_| datacenter.spec.gateways.mesh.is_some());
    desired.map(|it| it.peer_sources.clone()).unwrap_or_default()
}

/// The `Enforced` condition of a resource whose sources are left out for that reason.
pub(super) fn check(datacenter: &ConsulDatacenter, resource: &Resource) -> Result<(), Problem> {
    if datacenter.spec.gateways.mesh.is_none()
        && resource.desired.as_ref().is_ok_and(|it| !it.peer_sources.is_empty() || it.peer_problem.is_some())
    {
        let message = "the sources with a peer are left out: set spec.gateways.mesh of the ConsulDatacenter";
        return Err(Problem::new(Reason::NoGateway, message));
    }
    Ok(())
}

/// Adds `peers` to the normalized entry `local`.
pub(super) fn add(destination: &str, local: Option<String>, peers: &PeerSources) -> Option<String> {
    if peers.is_empty() {
        return local;
    }
    let mut entry: Value = local.unwrap_or_else(|| intentions_json(destination, "[]")).parse().ok()?;
    for (peer, sources) in peers {
        entry[KEY][peer] = sources_json(destination, sources.clone()).parse().ok()?;
    }
    Some(entry.to_string())
}

/// Those of a normalized entry.
pub(super) fn of(entry: Option<&str>) -> PeerSources {
    // The usual case needs no parsing.
    entry.filter(|entry| entry.contains(KEY)).map(|entry| IntentionsBody::parse(entry).peer_sources).unwrap_or_default()
}
