//! Rotates the gossip key: installs a new key on every member, makes it the primary, and removes the others.
//!
//! The new key is stored before any member gets it. Each later step follows from the members' keyrings, so none is
//! taken before every member has completed the previous one. The same steps give a restored primary the key
//! that its secondaries still use.

use std::collections::BTreeMap;
use std::time::SystemTime;

use http::Method;
use k8s_openapi::jiff::Timestamp;
use lictor_crds::v1alpha1::{GossipPhase, GossipStatus};
use serde::Deserialize;
use serde_json::json;

use super::build::{Object, owned_secret};
use super::conditions::Condition;
use super::flow::Flow;
use super::keys::{self, string};
use super::status::Outcome;
use super::{Pass, apply, federation};
use crate::k8s::error::ApiError;
use crate::k8s::time::whole_second;
use crate::servers::{ServerError, Servers};

const KEYRING: &str = "/v1/operator/keyring";

/// The content of the Secret `NAME-gossip`.
#[derive(Clone, Default, PartialEq, Eq)]
struct State {
    /// The last value of `spec.gossip.rotation` that was acted on.
    rotation: i32,
    rotated_at: Option<String>,
    /// The new key, during a rotation.
    key: Option<String>,
}

/// The keyrings of one gossip pool: how many members hold each key.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pool {
    keys: BTreeMap<String, u32>,
    primary_keys: BTreeMap<String, u32>,
    num_nodes: u32,
}

/// Takes one step of a rotation that is due or in progress. `is_stable` says that no server is about to stop.
pub(super) async fn step(pass: &Pass<'_>, outcome: &mut Outcome, is_stable: bool) -> Result<Flow, ApiError> {
    let stored = pass.observed.keys.gossip.as_ref().map_or_else(State::default, |secret| State {
        rotation: string(&secret.data, "rotation").and_then(|number| number.parse().ok()).unwrap_or_default(),
        rotated_at: string(&secret.data, "rotated-at"),
        key: string(&secret.data, "next.key"),
    });
    let mut state = stored.clone();
    // The first reconcile has yet to store a key that it found in a secondary's Secret.
    if state.key.is_none() && pass.observed.stateful_set.is_some() {
        state.key =
            (is_due(pass, &stored) && !is_inherited(pass)).then(|| keys::random_key(pass.context.random.as_ref()));
        state.rotation = pass.datacenter.spec.gossip.rotation;
    }
    let previous = outcome.status.gossip.as_ref().map(|status| status.phase);
    let mut phase = previous.filter(|phase| *phase != GossipPhase::Stable).unwrap_or(GossipPhase::Install);
    let waiting = if stored.key.is_some() { "waiting for all servers to be healthy" } else { "generated a new key" };
    let mut message = waiting.to_owned();
    let leader = pass.leader().filter(|_| is_stable && pass.observation.all_vote());
    let lost = federation::lost_gossip_key(pass, stored.key.is_some()).await;
    if let Some(key) = &lost {
        message = "installing the federation's gossip key, which the servers lost with their volumes".to_owned();
        // Every server must be in the WAN pool first, or only the LAN pool would get the key.
        if let Some((servers, leader)) = leader.filter(|_| pass.has_its_state() && outcome.is_rolled_out())
            && let Err(error) = rotate(servers, leader, key).await
        {
            message = format!("{message}: {error}");
        }
    } else if let (Some(key), Some((servers, leader))) = (&stored.key, leader) {
        let rotated = match federation::gossip_blocker(pass, servers, leader).await {
            Some(why) => Err(why),
            None => rotate(servers, leader, key)
                .await
                .map_err(|error| format!("not every member has completed the step: {error}")),
        };
        match rotated {
            Ok(GossipPhase::Stable) => (state.key, state.rotated_at) = (None, Some(whole_second(pass.now).to_string())),
            Ok(reached) => (phase, message) = (reached, format!("the gossip key rotation is in phase {reached:?}")),
            Err(why) => message = why,
        }
    }
    if state != stored {
        store(pass, &state).await?;
    }
    outcome.conditions.push(match state.key.as_ref().or(lost.as_ref()) {
        Some(_) => Condition::new("GossipConverged", false, "Rotating", message),
        None if pass.datacenter.spec.gossip.rotation > state.rotation && pass.observed.stateful_set.is_some() => {
            Condition::new("GossipConverged", false, "Rotating", "the next rotation is about to start")
        }
        None => Condition::new("GossipConverged", true, "Stable", "no gossip key rotation is in progress"),
    });
    let phase = if state.key.is_some() { phase } else { GossipPhase::Stable };
    let is_used = state.key.is_some() || state.rotated_at.is_some();
    outcome.status.gossip = is_used.then_some(GossipStatus { phase, rotated_at: state.rotated_at });
    Ok(Flow::Continue(()))
}

/// Whether a new resource takes over a rotated key. Another rotation would outdate the Secrets that it was restored from.
fn is_inherited(pass: &Pass<'_>) -> bool {
    let is_new = pass.datacenter.status.as_ref().is_none_or(|status| !status.bootstrapped);
    is_new && pass.observed.keys.gossip.is_none() && federation::rotated_gossip_key(pass).is_some()
}

fn is_due(pass: &Pass<'_>, state: &State) -> bool {
    let spec = &pass.datacenter.spec.gossip;
    let is_old = || {
        let interval = lictor_types::duration::parse(spec.rotate_every.as_deref()?).ok()?;
        let rotated = state.rotated_at.as_ref().and_then(|time| time.parse::<Timestamp>().ok());
        let since = rotated.or(pass.datacenter.metadata.creation_timestamp.as_ref().map(|time| time.0))?;
        Some(SystemTime::from(since) + interval <= pass.now)
    };
    spec.rotation > state.rotation || is_old() == Some(true)
}

/// Sends the request that brings the members closer to holding only `key`, and returns its phase.
async fn rotate(servers: &Servers, leader: i32, key: &str) -> Result<GossipPhase, ServerError> {
    let pools: Vec<Pool> = serde_json::from_value(servers.at(leader).get(KEYRING).await?).map_err(|_| {
        // The decoder's message could quote a key.
        ServerError::Decode { path: KEYRING.to_owned(), reason: "not a list of keyrings".to_owned() }
    })?;
    let old = pools.iter().flat_map(|pool| pool.keys.keys()).find(|other| *other != key);
    let (phase, method, key) = if pools.iter().any(|pool| pool.keys.get(key) != Some(&pool.num_nodes)) {
        (GossipPhase::Install, Method::POST, key)
    } else if pools.iter().any(|pool| pool.primary_keys.get(key) != Some(&pool.num_nodes)) {
        (GossipPhase::Use, Method::PUT, key)
    } else if let Some(old) = old {
        (GossipPhase::Remove, Method::DELETE, old.as_str())
    } else {
        return Ok(GossipPhase::Stable);
    };
    servers.at(leader).send(method, KEYRING, json!({ "Key": key })).await?;
    Ok(phase)
}

async fn store(pass: &Pass<'_>, State { rotation, rotated_at, key }: &State) -> Result<(), ApiError> {
    let mut data = keys::secret([("rotation", &rotation.to_string())]);
    for (name, value) in [("rotated-at", rotated_at), ("next.key", key)] {
        data.extend(value.iter().map(|value| (name.to_owned(), value.clone().into_bytes())));
    }
    apply::put(pass, &Object::of(&owned_secret(pass.datacenter, pass.names.gossip(), &data))).await.map(drop)
}
