//! Server-side ACL handling: parses rules, seals secrets and stamps times before a write enters the Raft log, and
//! issues tokens for login and bootstrap.
//!
//! Invariants
//! - Fields that only a server can compute are never taken from the caller.

mod jwt;
mod kubernetes;
mod login;
pub(crate) mod oidc;
pub(crate) mod rules;
mod viewer;

use std::sync::Arc;
use std::time::Duration;

use lictor_identity::SealKey;
use lictor_runtime::{Clock, Rng};
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::published::Published;
use lictor_types::acl::templates::Template;
use lictor_types::acl::{
    AclBootstrap, AclDelete, AclKind, AclQuery, AclRow, AclSet, AclWhich, AuthMethod, BindingRule, GLOBAL_MANAGEMENT,
    Link, TemplatedPolicy,
};
use lictor_types::token::{ANONYMOUS_ACCESSOR, HIDDEN_SECRET};
use lictor_types::{Answer, ApiError, Command, Credential, Index, Query, Report, Timestamp, Token, duration};

use crate::audit_log::AuditLog;
use crate::cluster::Cluster;
use crate::datacenter::ServerSettings;
use crate::datacenter::writer::RaftWriter;
use crate::login::LoginMethods;
use crate::permissions::Permissions;
use crate::shared::Shared;

pub(crate) use login::KeySets;
pub use rules::warnings as acl_rule_warnings;

/// Seal context for token secrets.
const SEAL_CONTEXT_TOKEN: &[u8] = b"acl-token";
/// Seal context for auth method configurations.
const SEAL_CONTEXT_METHOD: &[u8] = b"acl-auth-method";
/// The id prefix reserved for built-in objects.
pub(crate) const RESERVED: &str = "00000000-0000-0000-0000-0000000000";
/// The maximum TTL of a token. Consul has none; this one keeps the time arithmetic from overflowing.
const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// The minimum and maximum TTL of an expiring token.
const LIFETIMES: std::ops::RangeInclusive<Duration> = Duration::from_secs(60)..=TOKEN_LIFETIME_MAX;

fn invalid_token(text: &str) -> ApiError {
    ApiError::failed(format!("Invalid Token: {text}"))
}

/// Returns whether `text` has the form of a UUID, ignoring case.
fn is_uuid(text: &str) -> bool {
    text.len() == 36
        && text.bytes().enumerate().all(|(at, byte)| match at {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        })
}

/// Prepares ACL rows for the log, and issues the tokens of bootstraps and logins.
pub(crate) struct Acls {
    cluster: Arc<Cluster>,
    permissions: Arc<Permissions>,
    writer: Arc<RaftWriter>,
    audit_log: Arc<AuditLog>,
    published: Arc<Published>,
    seal: Arc<SealKey>,
    logins: Arc<LoginMethods>,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    settings: Arc<ServerSettings>,
}

impl Acls {
    pub(crate) fn new(
        shared: &Shared,
        cluster: &Arc<Cluster>,
        permissions: &Arc<Permissions>,
        writer: &Arc<RaftWriter>,
        audit_log: &Arc<AuditLog>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            permissions: Arc::clone(permissions),
            writer: Arc::clone(writer),
            audit_log: Arc::clone(audit_log),
            published: Arc::clone(&shared.published),
            seal: Arc::clone(&shared.seal),
            logins: Arc::clone(&shared.logins),
            clock: Arc::clone(&shared.clock),
            rng: Arc::clone(&shared.rng),
            settings: Arc::clone(&shared.settings),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from(self.clock.now())
    }

    /// Validates an ACL write and prepares it for the Raft log.
    pub(crate) fn prepared_acl(&self, mut set: AclSet) -> Result<AclSet, ApiError> {
        let lifetime = set.lifetime_nanos.take().map(Duration::from_nanos);
        read_row(&self.seal, &mut set.row)?;
        match &mut set.row {
            AclRow::Token(token) => self.prepare_token(token, set.create, lifetime)?,
            AclRow::BindingRule(rule) => {
                check_binding(&self.published.load(), rule)?;
                // The state store rejects an unknown method.
                if let Ok(method) = self.unsealed_method(&rule.auth_method) {
                    let invalid = |cause| format!("Invalid Binding Rule: Selector is invalid: {cause}");
                    login::check_mapped(&method, &rule.selector).map_err(|cause| ApiError::failed(invalid(cause)))?;
                }
            }
            AclRow::Policy(policy) => {
                if let Some(first) = rules::warnings(&policy.rules).map_err(ApiError::failed)?.first() {
                    tracing::warn!(policy = %policy.name, first, "ACL policy has words without effect");
                }
            }
            AclRow::Role(_) | AclRow::AuthMethod(_) => {}
        }
        Ok(set)
    }

    fn prepare_token(&self, token: &mut Token, create: bool, lifetime: Option<Duration>) -> Result<(), ApiError> {
        let mut secret = std::mem::take(&mut token.secret);
        if !is_uuid(&token.accessor_id) {
            return Err(invalid_token("AccessorID is not a valid UUID"));
        }
        if create {
            if secret.is_empty() {
                secret = self.rng.uuid();
            }
            if !is_uuid(&secret) {
                return Err(invalid_token("SecretID is not a valid UUID"));
            }
            if [&token.accessor_id, &secret].iter().any(|id| id.starts_with(RESERVED)) {
                return Err(invalid_token(&format!("UUIDs with the prefix {RESERVED:?} are reserved")));
            }
        }
        // A redacted secret that a client writes back leaves the secret unchanged.
        let keeps_secret = secret.is_empty() || secret == HIDDEN_SECRET;
        (token.lookup, token.sealed_secret) = if keeps_secret {
            ([0; 32], Vec::new())
        } else {
            (self.seal.token_lookup(&secret), seal_secret(&self.seal, &secret)?)
        };
        (token.login_node, token.login_node_id) = (None, None);
        let now = self.now();
        if create {
            if !token.auth_method.is_empty() {
                return Err(ApiError::failed("AuthMethod field is disallowed outside of login"));
            }
            let until = |time: Timestamp| Duration::from_millis(time.0.saturating_sub(now.0));
            check_lifetime(lifetime.or_else(|| token.expiration_time.map(until)))?;
        }
        if let Some(lifetime) = lifetime {
            token.expiration_time = Some(truncate_to_seconds(now.after(lifetime)));
        }
        Ok(())
    }

    /// Unseals the secrets in `rows`. The state store leaves in only those that the caller may read.
    pub(crate) fn unseal_acl(&self, rows: &mut [AclRow]) -> Result<(), ApiError> {
        for row in rows {
            match row {
                AclRow::Token(token) if !token.sealed_secret.is_empty() => {
                    let sealed = std::mem::take(&mut token.sealed_secret);
                    let secret = self.seal.unseal(&sealed, SEAL_CONTEXT_TOKEN);
                    let secret = secret.map_err(|error| ApiError::failed(error.to_string()))?;
                    token.secret = String::from_utf8_lossy(&secret).into_owned();
                }
                AclRow::AuthMethod(method) if !method.sealed_config.is_empty() => unseal_method(&self.seal, method)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Creates the initial management token. Leader only. A reset file in the data directory allows another bootstrap.
    pub(crate) async fn bootstrap_acl(&self, secret: &Credential) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        if let Some(primary) = &self.settings.primary {
            return Err(ApiError::permission_denied(format!(
                "ACL bootstrap must run in the primary datacenter {primary:?}, whose tokens are also valid here"
            )));
        }
        let mut token = Token {
            accessor_id: self.rng.uuid(),
            secret: secret.secret.clone(),
            description: "Bootstrap Token (Global Management)".into(),
            policies: vec![Link::to(GLOBAL_MANAGEMENT)],
            ..Token::default()
        };
        self.prepare_token(&mut token, true, None)?;
        let file = self.settings.acl_reset_file.as_deref();
        let reset =
            file.and_then(|file| lictor_runtime::text::read(file).ok()).and_then(|text| text.trim().parse().ok());
        let accessor_id = token.accessor_id.clone();
        let bootstrap = AclBootstrap { token, reset: reset.map(Index) };
        self.writer.carry_out(LeaderTask::Login, Command::AclBootstrap(Box::new(bootstrap))).await?;
        if let Some(file) = file.filter(|_| reset.is_some())
            && let Err(error) = std::fs::remove_file(file)
        {
            tracing::warn!(file = %file.display(), %error, "failed to remove the ACL bootstrap reset file");
        }
        self.token_with_secret(&accessor_id)
    }

    /// Deletes the caller's token, which must come from a login. Leader only.
    pub(crate) async fn log_out(&self, credential: &Credential) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        let rules = self.permissions.rules(credential)?;
        let accessor_id = rules.accessor_id().unwrap_or(ANONYMOUS_ACCESSOR);
        let made_by_login = self.published.load().token_of(accessor_id).is_some_and(|it| !it.auth_method.is_empty());
        if !made_by_login {
            return Err(ApiError::permission_denied(format!(
                "token with AccessorID '{accessor_id}' was not created by a login and cannot be logged out"
            )));
        }
        self.writer
            .carry_out(
                LeaderTask::Login,
                Command::AclDelete(AclDelete { kind: AclKind::Token, id: accessor_id.to_owned() }),
            )
            .await?;
        Ok(Report::Done)
    }

    /// Reads back a newly created token, with its secret, for the caller that created it.
    fn token_with_secret(&self, accessor_id: &str) -> Result<Report, ApiError> {
        let query = AclQuery { kind: AclKind::Token, which: AclWhich::Id(accessor_id.to_owned()) };
        let query = Authorized::system(LeaderTask::Login, Query::Acl(query));
        let store = self.published.load();
        let Answer::Acl(mut rows) = self.published.answer(&store, &query).answer else {
            return Err(ApiError::failed("unexpected response to a token query"));
        };
        self.unseal_acl(&mut rows)?;
        match rows.pop() {
            Some(AclRow::Token(token)) => Ok(Report::Token(token)),
            _ => Err(ApiError::failed("the token was deleted before it could be returned")),
        }
    }
}

/// Unseals an auth method's configuration in place.
pub(crate) fn unseal_method(seal: &SealKey, method: &mut AuthMethod) -> Result<(), ApiError> {
    let sealed = std::mem::take(&mut method.sealed_config);
    let text = seal.unseal(&sealed, SEAL_CONTEXT_METHOD);
    let text = text.map_err(|error| ApiError::failed(error.to_string()))?;
    method.config = serde_json::from_slice(&text).map_err(|error| ApiError::failed(error.to_string()))?;
    Ok(())
}

/// Seals a token's secret for the state store.
pub(crate) fn seal_secret(seal: &SealKey, secret: &str) -> Result<Vec<u8>, ApiError> {
    seal.seal(secret.as_bytes(), SEAL_CONTEXT_TOKEN)
        .map_err(|error| ApiError::failed(format!("cannot seal a token: {error}")))
}

/// Parses the rules in a row so that the state store does not have to, and seals an auth method's configuration.
pub(crate) fn read_row(seal: &SealKey, row: &mut AclRow) -> Result<(), ApiError> {
    match row {
        AclRow::Policy(policy) => policy.access = rules::parse(&policy.rules).map_err(ApiError::failed)?,
        AclRow::Role(role) => role.templated_policies.iter_mut().try_for_each(read_template)?,
        AclRow::Token(token) => token.templated_policies.iter_mut().try_for_each(read_template)?,
        AclRow::AuthMethod(method) => {
            login::check_method(method)?;
            let config = std::mem::take(&mut method.config);
            let text = serde_json::to_vec(&config).map_err(|error| ApiError::failed(error.to_string()))?;
            method.sealed_config =
                seal.seal(&text, SEAL_CONTEXT_METHOD).map_err(|error| ApiError::failed(error.to_string()))?;
        }
        AclRow::BindingRule(_) => {}
    }
    Ok(())
}

/// Checks that a binding rule uses only fields that its auth method verifies. The state store rejects an unknown
/// method.
pub(crate) fn check_binding(store: &Store, rule: &BindingRule) -> Result<(), ApiError> {
    store.auth_method(&rule.auth_method).map_or(Ok(()), |method| login::check_rule(&method.kind, rule))
}

/// Checks the TTL of a new token.
fn check_lifetime(lifetime: Option<Duration>) -> Result<(), ApiError> {
    let Some(lifetime) = lifetime else { return Ok(()) };
    if lifetime.is_zero() {
        return Err(ApiError::failed("ExpirationTime cannot be before CreateTime"));
    }
    let (than, bound) = match lifetime {
        it if it < *LIFETIMES.start() => ("less", LIFETIMES.start()),
        it if it > *LIFETIMES.end() => ("more", LIFETIMES.end()),
        _ => return Ok(()),
    };
    Err(ApiError::failed(format!(
        "ExpirationTime cannot be {than} than {} in the future (was {})",
        duration::format(*bound),
        duration::format(lifetime)
    )))
}

/// Rounds up to a whole second, so that the time survives a round trip through clients.
fn truncate_to_seconds(time: Timestamp) -> Timestamp {
    Timestamp(time.0.div_ceil(1000) * 1000)
}

/// Renders a templated policy with its variables and parses the resulting rules.
fn read_template(policy: &mut TemplatedPolicy) -> Result<(), ApiError> {
    let Some(template) = Template::named(&policy.template_name) else {
        return Err(ApiError::failed(format!("No such ACL templated policy with Name {:?}", policy.template_name)));
    };
    let name = policy.template_variables.as_ref().map_or("", |variables| &variables.name);
    let text = template.rendered(name).map_err(ApiError::failed)?;
    policy.access = rules::parse(&text).map_err(ApiError::failed)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use lictor_types::acl::templates::TEMPLATES;

    use super::*;

    #[test]
    fn builtin_templates_parse() {
        for template in &TEMPLATES {
            assert!(!rules::parse(&template.rendered("web").unwrap()).unwrap().is_empty(), "{}", template.name);
            assert_eq!(template.wants_name(), template.rendered("").is_err(), "{}", template.name);
        }
    }

    #[test]
    fn ids_are_uuids() {
        assert!(is_uuid("1fa57fd1-a8b6-b062-c85c-7773b09ddba7") && is_uuid("1FA57FD1-A8B6-B062-C85C-7773B09DDBA7"));
        for text in ["", "xyz", "1fa57fd1-a8b6-b062-c85c-7773b09ddbag", "1fa57fd1xa8b6-b062-c85c-7773b09ddba7"] {
            assert!(!is_uuid(text), "{text}");
        }
    }
}
