//! The gossip key that a primary shares with its secondaries.
//!
//! A rotated key is on the servers' volumes, and in no snapshot. Servers that start with empty volumes fall back to the
//! key that they derive from the seal key, which the secondaries have dropped.
//!
//! Invariant: the derived key never replaces another one in [`State`].

use http::Method;
use lictor_identity::SealKey;
use serde_json::Value;

use super::primary::exported_gossip_key;
use super::state::State;
use super::{Problem, stored_state};
use crate::controllers::datacenter::Pass;
use crate::k8s::error::ApiError;

/// The keys of the LAN pool. Both pools have the same, and only this one can be listed while a secondary is down.
struct Keyring {
    keys: Vec<String>,
    /// The key that encrypts, if all members agree on one.
    primary: Option<String>,
}

/// Updates the stored key from the servers, or reports that they have lost it.
pub(super) async fn record(pass: &Pass<'_>, state: &mut State) -> Result<Option<Problem>, ApiError> {
    let derived = derived(pass);
    // A saved copy of the state may be older than the last rotation, while a secondary's Secret has survived.
    if !pass.has_its_state() || state.gossip_key.is_none() || state.gossip_key == derived {
        let exported = exported_gossip_key(pass).await?.filter(|key| Some(key) != derived.as_ref());
        state.gossip_key = exported.or(state.gossip_key.take());
    }
    let Some(live) = keyring(pass).await.and_then(|keyring| keyring.primary) else { return Ok(None) };
    if Some(&live) == derived.as_ref() && state.gossip_key.as_ref().is_some_and(|stored| *stored != live) {
        let message = "the servers started without the federation's gossip key; installing it once all are healthy";
        return Ok(Some(("InstallingGossipKey", message.to_owned())));
    }
    state.gossip_key = Some(live);
    Ok(None)
}

/// The stored key, if it is not the one that new servers start with.
pub(in crate::controllers::datacenter) fn rotated_gossip_key(pass: &Pass<'_>) -> Option<String> {
    let derived = derived(pass)?;
    stored_state(pass)?.gossip_key.filter(|stored| *stored != derived)
}

/// The stored key, while the servers have yet to replace the derived one with it. A rotation that `is_pending` removes
/// an unused key itself.
pub(in crate::controllers::datacenter) async fn lost_gossip_key(pass: &Pass<'_>, is_pending: bool) -> Option<String> {
    let (stored, derived) = (rotated_gossip_key(pass)?, derived(pass)?);
    let Keyring { keys, primary } = keyring(pass).await?;
    let is_unfinished = match primary {
        Some(primary) => primary == derived || primary == stored && !is_pending,
        None => true,
    };
    (keys.contains(&derived) && is_unfinished).then_some(stored)
}

fn derived(pass: &Pass<'_>) -> Option<String> {
    let seal_key = SealKey::from_bytes(pass.observed.keys.seal_key.as_ref()?.data.get("seal.key")?).ok()?;
    Some(seal_key.gossip_key().to_string())
}

async fn keyring(pass: &Pass<'_>) -> Option<Keyring> {
    let (servers, leader) = pass.leader()?;
    let listed = servers.at(leader).query(Method::GET, "/v1/operator/keyring", &[("local-only", "true")]).await;
    let pools = listed.inspect_err(|error| tracing::warn!(%error, "failed to list the gossip keys")).ok()?;
    let names =
        |keys: &Value| -> Vec<String> { keys.as_object().into_iter().flat_map(|it| it.keys()).cloned().collect() };
    let primary = <[String; 1]>::try_from(names(&pools[0]["PrimaryKeys"])).ok().map(|[key]| key);
    Some(Keyring { keys: names(&pools[0]["Keys"]), primary })
}
