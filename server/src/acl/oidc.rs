//! The `oidc` auth method: the authorization code flow, with PKCE, state and nonce. It runs on the leader.
//!
//! Invariants
//! - Anyone may begin a login, so that stores nothing. A new leader can finish it.
//! - A login's token has an accessor that follows from its state, so a state has one token at a time.

mod provider;
mod response;
mod state;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::SealKey;
use lictor_rpc::extension::{self, ExtendedOutcome, ExtendedResponse, OidcCommand};
use lictor_runtime::{Clock, Rng};
use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::published::Published;
use lictor_types::acl::{AclKind, AclQuery, AclRow, AclWhich, AuthMethod};
use lictor_types::error::ErrorKind;
use lictor_types::{Answer, ApiError, Credential, Query, Report, Timestamp};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::login::Outsider;
use crate::acl::Acls;
use crate::audit_log::AuditLog;
use crate::cluster::Cluster;
use crate::features::Features;
use crate::login::LoginMethods;
use crate::shared::Shared;
use provider::Provider;
pub(super) use provider::check;
use state::State;

/// The auth method's `Type`, and the feature of servers that know it.
pub(crate) const KIND: &str = "oidc";
/// The default of `MaxTokenTTL`. Nothing else ends the access of a user who has left.
pub(super) const TOKEN_TTL: &str = "8h";
/// Timeout of one step. It is below the time that a follower waits for the leader.
const STEP_LIMIT: Duration = Duration::from_secs(6);
const EXCHANGES_MAX: usize = 64;

/// Runs the logins through OpenID providers.
pub(crate) struct Oidc {
    /// Bounds the connections to providers.
    exchanges: Semaphore,
    cluster: Arc<Cluster>,
    features: Arc<Features>,
    audit_log: Arc<AuditLog>,
    acls: Arc<Acls>,
    published: Arc<Published>,
    seal: Arc<SealKey>,
    logins: Arc<LoginMethods>,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
}

impl Oidc {
    pub(crate) fn new(
        shared: &Shared,
        cluster: &Arc<Cluster>,
        features: &Arc<Features>,
        audit_log: &Arc<AuditLog>,
        acls: &Arc<Acls>,
    ) -> Self {
        Self {
            exchanges: Semaphore::new(EXCHANGES_MAX),
            cluster: Arc::clone(cluster),
            features: Arc::clone(features),
            audit_log: Arc::clone(audit_log),
            acls: Arc::clone(acls),
            published: Arc::clone(&shared.published),
            seal: Arc::clone(&shared.seal),
            logins: Arc::clone(&shared.logins),
            clock: Arc::clone(&shared.clock),
            rng: Arc::clone(&shared.rng),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from(self.clock.now())
    }

    /// A leader of an earlier release would accept the provider's tokens as a method `jwt` does.
    pub(crate) async fn admit_method(&self, row: &AclRow) -> Result<(), ApiError> {
        match row {
            AclRow::AuthMethod(method) if method.kind == KIND && self.methods().is_empty() => {
                self.features.require(KIND, "the auth method oidc").await
            }
            _ => Ok(()),
        }
    }

    pub(crate) async fn execute(&self, command: OidcCommand) -> ExtendedResponse {
        self.cluster.fresh().await?;
        match command {
            OidcCommand::Methods => Ok(ExtendedOutcome::AuthMethods(self.methods())),
            OidcCommand::AuthUrl { method, client_nonce, redirect_uri, meta } => {
                let method = self.method(&method)?;
                let state = State::new(self.rng.uuid(), redirect_uri, meta, self.now())?;
                let signed = state.sign(&self.seal, &method.name, &client_nonce);
                let url = timeout(STEP_LIMIT, Provider::of(self, &method, &state)?.auth_url(&signed)).await;
                Ok(ExtendedOutcome::Secret(Credential::new(url.map_err(late)??)))
            }
            OidcCommand::Callback { method, client_nonce, state, code } => {
                let verified = self.verify_callback(&method, &client_nonce, &state, &code).await;
                let (method, state, outsider) =
                    verified.inspect_err(|error| self.audit_log.log_denied_login(None, error))?;

                let mut token = self.acls.token_for(&method, &outsider)?;
                token.accessor_id = state.accessor_id(&self.seal);
                token.description = format!("{} via OIDC login", outsider.name);
                if !state.meta.is_empty() {
                    token.description += &format!(": {}", json!(state.meta));
                }

                let Report::Token(token) = self.acls.store_login(&method, &outsider, token).await? else {
                    return Err(lictor_rpc::datacenter::unexpected_answer());
                };
                let Outsider { name: user, subject, .. } = outsider;
                let accessor_id = &token.accessor_id;
                tracing::info!(method = method.name, user, subject, accessor_id, "a user has logged in");
                Ok(ExtendedOutcome::Token(token))
            }
            _ => Err(extension::unsupported()),
        }
    }

    async fn verify_callback(
        &self,
        method: &str,
        client_nonce: &Credential,
        state: &Credential,
        code: &Credential,
    ) -> Result<(AuthMethod, State, Outsider), ApiError> {
        let method = self.method(method)?;
        let state = State::verify(&state.secret, &self.seal, &method.name, client_nonce, self.now())?;
        if self.published.load().token_of(&state.accessor_id(&self.seal)).is_some() {
            return Err(ApiError::permission_denied("this login is already complete: begin another"));
        }

        let busy = |_| ApiError::new(ErrorKind::TooMany, "too many logins are in progress: try again");
        let _permit = self.exchanges.try_acquire().map_err(busy)?;
        let outsider = timeout(STEP_LIMIT, Provider::of(self, &method, &state)?.identify(&code.secret)).await;
        Ok((method, state, outsider.map_err(late)??))
    }

    fn method(&self, name: &str) -> Result<AuthMethod, ApiError> {
        let method = self.acls.unsealed_method(name)?;
        if method.kind != KIND {
            return Err(ApiError::bad_request(format!("the auth method {name:?} is not of the type oidc")));
        }

        Ok(method)
    }

    fn methods(&self) -> BTreeMap<String, String> {
        let query = Query::Acl(AclQuery { kind: AclKind::AuthMethod, which: AclWhich::All });
        let Answer::Acl(rows) = self.published.load().answer(&Authorized::system(LeaderTask::Login, query)).answer
        else {
            return BTreeMap::new();
        };
        let methods = rows.into_iter().filter_map(|row| match row {
            AclRow::AuthMethod(method) if method.kind == KIND => Some((method.name, method.display_name)),
            _ => None,
        });
        methods.collect()
    }
}

fn late(_: Elapsed) -> ApiError {
    ApiError::failed(format!("the OIDC provider did not respond in {STEP_LIMIT:?}"))
}
