//! Features whose log entries an earlier release would apply differently. Their first use waits for every server.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome};
use lictor_types::{ApiError, Credential, ServiceIntentions, namespace_wildcard};

use super::ServerDatacenter;

/// Timeout of the request for another server's features.
const REQUEST_LIMIT: Duration = Duration::from_secs(1);

pub(super) fn own() -> BTreeSet<String> {
    [namespace_wildcard::FEATURE.to_owned()].into()
}

impl ServerDatacenter {
    /// A server that does not respond counts as having none.
    pub(super) async fn common_features(&self) -> BTreeSet<String> {
        let members = self.consensus.membership();
        let others = members.voters.iter().chain(&members.learners).filter(|member| member.id != self.consensus.id());
        let request = (Credential::anonymous(), ExtendedCommand::OwnFeatures);
        let calls = others.map(|member| self.peers.execute(&member.server.address, request.clone(), REQUEST_LIMIT));
        let mut common = own();
        for response in join_all(calls).await {
            common.retain(|it| matches!(&response, Ok(ExtendedOutcome::Features(features)) if features.contains(it)));
        }
        common
    }

    /// Rejects the first entry with namespace wildcards unless every server can apply it.
    pub(super) async fn admit_intentions(&self, entry: &ServiceIntentions) -> Result<(), ApiError> {
        let key = namespace_wildcard::ENABLING_META;
        if !entry.meta.contains_key(key)
            || self.published.load().has_namespace_wildcards()
            || self.common_features().await.contains(namespace_wildcard::FEATURE)
        {
            return Ok(());
        }
        Err(ApiError::failed(format!(
            "the meta key {key} cannot be used while a server is unreachable or runs a release before 0.4.0: bring it \
             back or finish the upgrade, then try again"
        )))
    }
}
