//! Authorizes access to the agent's local resources by querying the servers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_config::DownPolicy;
use lictor_rpc::datacenter::unexpected_answer;
use lictor_runtime::Bug;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{Access, ApiError, Credential, Requirement, Resource};

use crate::acl::cache::{AclCache, Verdict};
use crate::agent::Agent;

/// Timeout of a server call for which the agent has a fallback.
pub const SERVER_TIMEOUT: Duration = Duration::from_millis(500);

/// Resolves ACL decisions through the servers, with a fallback cache.
pub struct AclResolver {
    agent: Arc<Agent>,
    verdicts: AclCache,
}

impl AclResolver {
    /// Creates a resolver with an empty cache.
    pub fn new(agent: Arc<Agent>) -> Arc<Self> {
        Arc::new(Self { agent, verdicts: AclCache::default() })
    }

    /// Returns the denial, if any, for each requirement in order. The servers decide; while none responds,
    /// `acl.down_policy` does.
    pub async fn denials(
        self: &Arc<Self>,
        credential: &Credential,
        requirements: Vec<Requirement>,
    ) -> Result<Verdict, ApiError> {
        // An unknown token is rejected even if there are no requirements.
        let has_nothing_to_check = requirements.is_empty() && credential.is_anonymous();
        if has_nothing_to_check || !self.agent.identity.acl_enabled {
            return Ok(vec![None; requirements.len()]);
        }
        if self.agent.tokens.is_recovery(credential) {
            return Ok(requirements.iter().map(|need| self.denied_to_recovery(need)).collect());
        }
        let down_policy = self.agent.config.load().acl.down_policy;
        let last = match down_policy {
            DownPolicy::LastWord => self.verdicts.last(credential, &requirements),
            DownPolicy::Deny | DownPolicy::Allow => None,
        };
        let metrics = &self.agent.figures;
        if last.is_some() { &metrics.rights_known } else { &metrics.rights_unknown }.increment();
        let all_allowed = vec![None; requirements.len()];
        let mut call = Box::pin(Arc::clone(self).request_verdict(credential.clone(), requirements));
        let Some(last) = last else {
            return match call.await {
                Err(error) if error.may_retry() && down_policy == DownPolicy::Allow => Ok(all_allowed),
                result => result,
            };
        };
        match tokio::time::timeout(SERVER_TIMEOUT, &mut call).await {
            Ok(Err(error)) if !error.may_retry() => Err(error),
            Ok(Ok(_)) if Bug::TakenRightCounts.is_injected() => Ok(last),
            Ok(Ok(verdict)) => Ok(verdict),
            Ok(Err(_)) => Ok(last),
            Err(_) => {
                // Finish the call in the background, so that a slow server's response is cached for later requests.
                if let Some(permit) = self.verdicts.background_permit() {
                    self.agent.tasks.spawn(async move {
                        let _permit = permit;
                        // Success updates the cache; failure leaves it unchanged.
                        let _ = call.await;
                    });
                }
                Ok(last)
            }
        }
    }

    /// The recovery token has access to this agent's endpoints and read access to nodes. Everything else is denied.
    fn denied_to_recovery(&self, need: &Requirement) -> Option<ApiError> {
        let may = match need.resource {
            Resource::Agent => need.name.eq_ignore_ascii_case(self.agent.identity.node_name.as_str()),
            Resource::Node => need.access == Access::Read,
            _ => false,
        };
        let message =
            || format!("{need} is required, but the agent recovery token is valid only for the agent's own endpoints");
        (!may).then(|| ApiError::permission_denied(message()))
    }

    /// Fails unless `credential` meets the requirement.
    pub async fn require(self: &Arc<Self>, credential: &Credential, requirement: Requirement) -> Result<(), ApiError> {
        self.denials(credential, vec![requirement]).await?.into_iter().flatten().next().map_or(Ok(()), Err)
    }

    /// Has the servers authorize the requirements, and caches the result.
    async fn request_verdict(
        self: Arc<Self>,
        credential: Credential,
        requirements: Vec<Requirement>,
    ) -> Result<Verdict, ApiError> {
        let operation = Operation::Authorize(requirements.clone());
        let begin = Instant::now();
        let result = self.agent.datacenter.operate(&credential, operation).await;
        self.agent.figures.rights.took(begin.elapsed());
        let verdict = match result? {
            Report::Authorized(denials) if denials.len() == requirements.len() => denials,
            _ => return Err(unexpected_answer()),
        };
        self.verdicts.insert(&credential, &requirements, &verdict);
        Ok(verdict)
    }
}
