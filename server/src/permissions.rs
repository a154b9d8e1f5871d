//! Resolves tokens to their permissions.

use std::sync::Arc;

use lictor_identity::seal::SealKey;
use lictor_runtime::Clock;
use lictor_state::access::{Authorizer, Rules};
use lictor_state::published::Published;
use lictor_types::{ApiError, Credential, Requirement, Timestamp};
use tokio::time::Instant;

use crate::metrics::ServerMetrics;
use crate::options::ServerOptions;
use crate::shared::Shared;

/// Looks up what a token may do, in this server's latest state.
pub(crate) struct Permissions {
    authorizer: Authorizer,
    published: Arc<Published>,
    seal: Arc<SealKey>,
    clock: Arc<dyn Clock>,
    options: Arc<ServerOptions>,
    server_metrics: Arc<ServerMetrics>,
}

impl Permissions {
    pub(crate) fn new(shared: &Shared, authorizer: Authorizer) -> Self {
        Self {
            authorizer,
            published: Arc::clone(&shared.published),
            seal: Arc::clone(&shared.seal),
            clock: Arc::clone(&shared.clock),
            options: Arc::clone(&shared.options),
            server_metrics: Arc::clone(&shared.server_metrics),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from(self.clock.now())
    }

    /// Resolves `credential` to its permissions, using this server's latest state.
    pub(crate) fn rules(&self, credential: &Credential) -> Result<Rules, ApiError> {
        if !self.authorizer.acl_enabled {
            return self.resolve(credential);
        }

        let begin = Instant::now();
        let rules = self.resolve(credential);
        self.server_metrics.resolved.took(begin.elapsed());
        rules
    }

    /// Like `rules`, without recording the metric, for an agent that records it itself.
    pub(crate) fn resolve(&self, credential: &Credential) -> Result<Rules, ApiError> {
        let lookup = (!credential.is_anonymous()).then(|| self.seal.token_lookup(&credential.secret));
        let resolve = |lookup| self.published.look(|store| self.authorizer.resolve(store, lookup, self.now()));

        match resolve(lookup) {
            // The caller would get the same by sending no token.
            Err(_) if self.authorizer.default_allow && self.options.extensions.read().ignores_unknown_tokens => {
                resolve(None)
            }
            rules => rules,
        }
    }

    /// Fails unless `credential` meets every requirement.
    pub(crate) fn require(&self, credential: &Credential, requirements: &[Requirement]) -> Result<(), ApiError> {
        let rules = self.rules(credential)?;
        requirements.iter().try_for_each(|requirement| rules.require(requirement))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn unknown_token_is_anonymous_only_on_request_and_under_default_allow() {
        for (default_allow, is_requested, is_ignored) in
            [(true, true, true), (true, false, false), (false, true, false)]
        {
            let server =
                testing::guarded(Authorizer { acl_enabled: true, default_allow, ..Authorizer::default() }).await;
            server.datacenter.options.extensions.write().ignores_unknown_tokens = is_requested;

            let permissions = &server.datacenter.permissions;
            let expected =
                if is_ignored { permissions.resolve(&Credential::anonymous()) } else { Err(ApiError::acl_not_found()) };
            assert_eq!(permissions.resolve(&Credential::new("leftover")), expected);
        }
    }
}
