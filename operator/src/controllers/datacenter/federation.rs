//! `spec.federation`: joins datacenters into one WAN pool.
//!
//! ```text
//! primary ─issues─> Secret NAME-federation-DC ─(copied between clusters)─> secondary ─joins─> WAN pool
//!    ^──── queries through its servers, with ?dc=: reachable? all servers up? new CA loaded? ─────┘
//! ```
//!
//! A secondary keeps its own server CA. The primary gives it an intermediate that cross-signs that CA, so its servers
//! present one chain that its sidecars and all other datacenters accept.
//!
//! Invariants
//! - The key of a datacenter's server CA never leaves that datacenter.
//! - A secondary needs neither the primary nor its Secret once it has joined: it keeps a copy, and a local token.
//! - Credentials are stored in [`State`] before the servers or another datacenter get them.
//! - A primary that lacks its state is not in the WAN pool, and issues and revokes nothing.

mod credentials;
mod gossip_key;
mod health;
mod load_balancers;
mod primary;
mod secondary;
mod state;

pub(super) use self::gossip_key::{lost_gossip_key, rotated_gossip_key};
pub(super) use self::primary::{gossip_blocker, lagging_secondaries};
pub(crate) use self::secondary::read_replication_token;
pub(super) use self::secondary::{is_joining, replication_token};
pub(super) use self::state::State;
use super::conditions::Condition;
use super::flow::Flow;
use super::keys::{Keys, KeysError};
use super::server_ca::CaState;
use super::status::{Blocker, Outcome};
use super::{Error, Pass};

/// The type of the condition.
const FEDERATED: &str = "Federated";

/// The reason and message of a `Federated` condition that is false.
pub(super) type Problem = (&'static str, String);

/// Adds what federation needs to `keys`, and returns the problems that it met. Stops if the servers must not
/// start, because a new secondary has no credentials yet.
pub(super) async fn prepare(
    pass: &Pass<'_>,
    ca_state: &CaState,
    keys: &mut Keys,
    outcome: &mut Outcome,
) -> Result<Flow<Vec<Problem>>, Error> {
    let (spec, stored) = (&pass.datacenter.spec.federation, pass.observed.keys.wan_state.as_ref());
    let state = stored.map(|secret| State::read(&secret.data)).transpose();
    let state = state.map_err(|key| KeysError::Incomplete { secret: pass.names.wan_state(), key })?;
    let mut problems = Vec::new();
    let mut state = state.unwrap_or_default();
    problems.extend(load_balancers::find(pass, &mut state.addresses).await?);
    problems.extend(load_balancers::find_gateway(pass, &mut state.gateway).await?);
    if let Some(primary) = &spec.primary {
        let unusable = secondary::adopt_credentials(pass, primary, &mut state).err();
        let Some(credentials) = &state.credentials else {
            outcome
                .conditions
                .extend(unusable.iter().map(|(reason, message)| Condition::new(FEDERATED, false, reason, message)));
            outcome.blocker = unusable.map(|(reason, message)| Blocker { reason, message });
            return Ok(Flow::Stop { reason: "the secondary has no credentials" });
        };
        problems.extend(unusable);
        secondary::extend_certificate(pass, ca_state, credentials, &mut keys.server_tls)
            .map_err(|source| KeysError::Ca { secret: primary.secret_name.clone(), source })?;
        if let Err((reason, message)) = secondary::join(pass, &mut state).await {
            outcome.blocker = Some(Blocker { reason, message });
        }
    } else {
        (state.credentials, state.joined_with) = (None, None);
        if spec.secondaries.is_empty() {
            state.gossip_key = None;
        } else {
            problems.extend(gossip_key::record(pass, &mut state).await?);
        }
        if pass.has_its_state() {
            problems.extend(primary::issue(pass, ca_state, &mut state).await?);
        }
    }
    keys.federation = state;
    Ok(Flow::Continue(problems))
}

/// Does the work that needs `state` to be stored, and reports on the other datacenters.
pub(super) async fn step(
    pass: &Pass<'_>,
    ca_state: &CaState,
    state: &State,
    mut problems: Vec<Problem>,
    outcome: &mut Outcome,
) -> Flow {
    if !pass.datacenter.spec.federation.is_enabled() && problems.is_empty() {
        outcome.status.federation.clear();
        outcome.status.conditions.retain(|condition| condition.type_ != FEDERATED);
        return Flow::Continue(());
    }
    if pass.has_its_state() {
        problems.extend(primary::publish(pass, ca_state, state).await);
    } else if state.credentials.is_none() {
        let message = "this primary serves no secondary until it has its state; see the condition Ready";
        problems.insert(0, ("AwaitingRestore", message.to_owned()));
    }
    let report = health::check(pass).await;
    if let Some(credentials) = &state.credentials {
        problems.extend(secondary::follow(pass, credentials, &report).await);
    }
    outcome.conditions.push(report.condition(pass.datacenter, problems));
    outcome.status.federation = report.datacenters();
    Flow::Continue(())
}

/// The state as this reconcile read it, if it is valid.
fn stored_state(pass: &Pass<'_>) -> Option<State> {
    State::read(&pass.observed.keys.wan_state.as_ref()?.data).ok()
}
