//! The login of an agent that has lost only its certificate, for example to a long weekend (decision 0116).
//!
//! Invariants
//! - The agent shows the key of an earlier certificate of its node, and a token that could renew that certificate.
//!   Neither is enough alone, so deleting the token keeps the agent out.
//! - The login creates no token, so it grants nothing that the shown token does not.

use std::time::Duration;

use lictor_identity::earlier_key::{EarlierCertificate, ReturnCredential};
use lictor_identity::{Roots, SpiffeId};
use lictor_state::Store;
use lictor_state::access::{LeaderTask, RESTRICTED_LOGIN};
use lictor_types::address_table::POD_UID_META;
use lictor_types::command::{LoginRenewal, NameRight};
use lictor_types::rpc::{Credential, Login};
use lictor_types::{ApiError, Command, NodeName, Requirement, Resource, Timestamp, Token};

use super::{Grant, TokenGrant, reject_live_name};
use crate::datacenter::ServerDatacenter;
use crate::leader::catalog;
use crate::namespaces::namespace_of_token;

const DAY_SECONDS: u64 = 24 * 3600;
/// How long after its certificate's expiry an agent may return without a token, where ACLs allow that. Nothing could
/// revoke the key on a discarded disk otherwise.
const ANONYMOUS_DAYS_MAX: u64 = 30;
/// The lifetime of the login token of a sidecar on a machine, which is that of the longest join token.
const SIDECAR_TOKEN_LIFETIME: Duration = Duration::from_secs(365 * DAY_SECONDS);

/// Verifies the credential of a returning agent.
pub(super) async fn authorize(
    datacenter: &ServerDatacenter,
    request: &Login,
    credential: &ReturnCredential,
) -> Result<Grant, ApiError> {
    datacenter.cluster.fresh().await?;
    let store = datacenter.published.load();
    let now = datacenter.now();

    let earlier = verify_key(datacenter, &store, request, credential)?;
    let expired_for = now.since(Timestamp::from(earlier.not_after));

    let token = Credential::new(credential.token.as_str());
    let lookup = datacenter.seal.token_lookup(&token.secret);
    let is_shown = |login: &&Token| login.lookup == lookup && login.expiration_time.is_none_or(|end| end > now);
    let previous = store.login_token(&request.node).filter(is_shown);
    match previous {
        Some(login) => require_services(&store, request, login)?,
        None => require_node_write(datacenter, request, &token, expired_for)?,
    }

    // An unexpired certificate is the live agent's own, which the servers reject after their clocks were set back.
    if !expired_for.is_zero() {
        reject_live_name(datacenter, &request.node)?;
    }

    let token = if previous.is_some() { TokenGrant::Previous(token) } else { TokenGrant::Anonymous };
    Ok(Grant { right: NameRight::FirstCome, join_token: None, role: None, is_restricted: false, token })
}

/// Checks that the mesh CA has issued the earlier certificate to this node.
fn verify_key(
    datacenter: &ServerDatacenter,
    store: &Store,
    request: &Login,
    credential: &ReturnCredential,
) -> Result<EarlierCertificate, ApiError> {
    let ca = store.authority().ok_or_else(|| ApiError::failed("the mesh CA does not exist yet"))?;
    let roots = Roots::from_pem(&ca.roots().pem()).map_err(|error| ApiError::failed(error.to_string()))?;

    let earlier = credential.verify(&roots, &request.csr).map_err(|error| {
        ApiError::permission_denied(format!(
            "the agent's earlier certificate is not from a current root of the mesh CA, so it needs a new join token: \
             {error}"
        ))
    })?;

    match &earlier.id {
        SpiffeId::Client { datacenter: issued_in, node, .. }
            if issued_in.as_str() == datacenter.settings.datacenter && node.as_str() == request.node.as_str() =>
        {
            Ok(earlier)
        }
        other => Err(ApiError::permission_denied(format!(
            "the agent's earlier certificate is for {other}, and not for the node {:?} of this datacenter",
            request.node.as_str()
        ))),
    }
}

/// Checks the request of a sidecar, which shows the token of its previous login.
fn require_services(store: &Store, request: &Login, login: &Token) -> Result<(), ApiError> {
    // Kubernetes decides whether a pod may still log in.
    if is_of_pod(store, &request.node, login) {
        return Err(ApiError::permission_denied("a pod logs in only with its ServiceAccount token"));
    }

    let had = |name: &str| login.service_identities.iter().any(|identity| identity.service_name == name);
    match request.services.iter().find(|service| !had(service.as_str())) {
        Some(service) => {
            Err(ApiError::permission_denied(format!("the previous login did not grant the service {service:?}")))
        }
        None => Ok(()),
    }
}

/// Checks the request of a client agent, which shows its agent token.
fn require_node_write(
    datacenter: &ServerDatacenter,
    request: &Login,
    token: &Credential,
    expired_for: Duration,
) -> Result<(), ApiError> {
    if !request.services.is_empty() {
        return Err(ApiError::permission_denied("the token of the previous login has expired or was deleted"));
    }

    let rules = datacenter.permissions.rules(token)?;
    rules.require(&Requirement::write(Resource::Node, request.node.as_str()))?;

    if rules.accessor_id().is_none() && expired_for.as_secs() > ANONYMOUS_DAYS_MAX * DAY_SECONDS {
        return Err(ApiError::permission_denied(format!(
            "without an ACL token, an agent returns only within {ANONYMOUS_DAYS_MAX} days of its certificate's expiry"
        )));
    }

    Ok(())
}

/// A claim can be released, and a pod is not in the catalog at once, so any one sign is enough.
fn is_of_pod(store: &Store, node: &NodeName, login: &Token) -> bool {
    login.auth_method == RESTRICTED_LOGIN
        || namespace_of_token(store, login).is_some()
        || catalog::member(store, node).is_some_and(|member| member.meta.contains_key(POD_UID_META))
}

/// Whether `login` is the token of a sidecar on a machine, and its node is in the catalog.
///
/// Such a sidecar has no other lasting credential. Its token therefore outlasts its certificate, so that it is still
/// valid after an outage, or in an old backup. The removal of the node deletes it.
fn outlasts_certificate(store: &Store, node: &NodeName, login: &Token) -> bool {
    !login.service_identities.is_empty() && !is_of_pod(store, node, login) && catalog::of_node(store, node).is_some()
}

/// When `login`, the token of `node`, expires if its certificate is valid `until` then.
pub(super) fn token_expiry(
    datacenter: &ServerDatacenter,
    node: &NodeName,
    login: &Token,
    until: Timestamp,
) -> Timestamp {
    if outlasts_certificate(&datacenter.published.load(), node, login) {
        datacenter.now().after(SIDECAR_TOKEN_LIFETIME)
    } else {
        until
    }
}

/// Extends the login token of a sidecar that has just joined from a machine. Leader only.
///
/// Its login does not, because the token of a sidecar that never joins would reserve the node's name for a year.
pub(crate) async fn extend_sidecar_token(datacenter: &ServerDatacenter, node: &NodeName) -> Result<(), ApiError> {
    let now = datacenter.now();
    let is_due = datacenter.published.look(|store| {
        let Some(login) = store.login_token(node) else { return false };
        let is_short = login.expiration_time.is_some_and(|end| end.since(now) < SIDECAR_TOKEN_LIFETIME / 2);
        is_short && outlasts_certificate(store, node, login)
    });
    if !is_due {
        return Ok(());
    }

    let renewal = LoginRenewal { node: node.clone(), expiration_time: now.after(SIDECAR_TOKEN_LIFETIME) };
    datacenter.writer.carry_out(LeaderTask::Login, Command::LoginRenew(renewal)).await
}
