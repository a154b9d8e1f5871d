//! The sources of intentions that have a `peer`. Pure.
//!
//! Invariant: in a normalized entry they have a key of their own, so nothing that reads `Sources` takes them for local.

use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_peering::PeerSources;
use lictor_types::SourceIntention;
use serde::Deserialize;
use serde_json::{Value, json};

use super::entry::{intentions_json, sources_json};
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

/// Removes the `Peer` of a source.
pub(super) fn take_peer(source: &mut Value) -> Option<String> {
    source.as_object_mut()?.remove("Peer")?.as_str().filter(|peer| !peer.is_empty()).map(str::to_owned)
}

/// Splits the `Sources` of the HTTP API into the local ones and the others.
pub(super) fn split(sources: &Value) -> Option<(Vec<SourceIntention>, PeerSources)> {
    let mut local = Vec::new();
    let mut peers = PeerSources::new();
    for mut source in sources.as_array()?.iter().cloned() {
        let list = take_peer(&mut source).map_or(&mut local, |peer| peers.entry(peer).or_default());
        list.push(SourceIntention::deserialize(&source).ok()?);
    }
    Some((local, peers))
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
    let entry = entry.filter(|it| it.contains(KEY)).and_then(|it| it.parse::<Value>().ok()).unwrap_or_default();
    PeerSources::deserialize(&entry[KEY]).unwrap_or_default()
}

/// Moves those of a normalized entry to its `Sources`, as the HTTP API has them.
pub(super) fn flatten(entry: &mut Value) {
    let Some(Value::Object(peers)) = entry.as_object_mut().and_then(|fields| fields.remove(KEY)) else { return };
    let Some(all) = entry["Sources"].as_array_mut() else { return };
    for (peer, mut sources) in peers {
        for source in sources.as_array_mut().into_iter().flatten() {
            source["Peer"] = json!(peer);
            all.push(source.take());
        }
    }
}
