//! Resolves tokens to their permissions.

use std::sync::Arc;

use lictor_identity::seal::SealKey;
use lictor_runtime::Clock;
use lictor_state::access::{Authorizer, Rules};
use lictor_state::published::Published;
use lictor_types::{ApiError, Credential, Requirement, Timestamp};
use tokio::time::Instant;

use crate::metrics::ServerMetrics;
use crate::shared::Shared;

/// Looks up what a token may do, in this server's latest state.
pub(crate) struct Permissions {
    authorizer: Authorizer,
    published: Arc<Published>,
    seal: Arc<SealKey>,
    clock: Arc<dyn Clock>,
    server_metrics: Arc<ServerMetrics>,
}

impl Permissions {
    pub(crate) fn new(shared: &Shared, authorizer: Authorizer) -> Self {
        Self {
            authorizer,
            published: Arc::clone(&shared.published),
            seal: Arc::clone(&shared.seal),
            clock: Arc::clone(&shared.clock),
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
        self.published.look(|store| self.authorizer.resolve(store, lookup, self.now()))
    }

    /// Fails unless `credential` meets every requirement.
    pub(crate) fn require(&self, credential: &Credential, requirements: &[Requirement]) -> Result<(), ApiError> {
        let rules = self.rules(credential)?;
        requirements.iter().try_for_each(|requirement| rules.require(requirement))
    }
}
