//! Features whose log entries an earlier release would apply differently. Their first use waits for every server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_config::Extensions;
use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome};
use lictor_rpc::forward::RpcPool;
use lictor_state::published::Published;
use lictor_types::error::ErrorKind;
use lictor_types::prepared_query::PreparedService;
use lictor_types::{
    ApiError, ConfigEntry, Credential, RequestId, ServiceIntentions, issuer, namespace_wildcard, permissive,
};
use parking_lot::RwLock;

use crate::leader::ca::written_config;
use crate::raft::Consensus;
use crate::shared::Shared;

/// Servers that apply an extended write once per request ID.
const EXTENDED_REQUEST_IDS: &str = "extended-request-ids";
/// Servers that count a reaped tombstone only for its own prefixes, from the first log entry with this name on.
pub(crate) const REAPED_PREFIXES: &str = "reaped-prefixes";

/// The largest write that a leader of 0.5.0 or older proposes.
pub(crate) const RELEASED_WRITE_BYTES: usize = 1_048_572;

/// Timeout of the request for another server's features.
const REQUEST_LIMIT: Duration = Duration::from_secs(1);

/// Finds out which features every server of the datacenter has.
pub(crate) struct Features {
    consensus: Consensus,
    published: Arc<Published>,
    peers: Arc<RpcPool>,
    extensions: Arc<RwLock<Extensions>>,
}

impl Features {
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            consensus: shared.consensus.clone(),
            published: Arc::clone(&shared.published),
            peers: Arc::clone(&shared.peers),
            extensions: Arc::clone(&shared.options.extensions),
        }
    }

    /// The features of this server.
    pub(crate) fn own(&self) -> BTreeSet<String> {
        let mut features = vec![
            namespace_wildcard::FEATURE,
            issuer::FEATURE,
            crate::acl::oidc::KIND,
            written_config::FEATURE,
            EXTENDED_REQUEST_IDS,
            REAPED_PREFIXES,
            permissive::FEATURE,
        ];

        let extensions = self.extensions.read();
        if extensions.peering_enabled {
            features.push(lictor_peering::FEATURE);
        }
        if extensions.change_history_enabled {
            features.push(lictor_types::history::FEATURE);
        }

        features.into_iter().map(str::to_owned).collect()
    }

    /// The request ID of the current extended write, if it has one and every server supports that.
    pub(crate) async fn request_id(&self) -> Option<RequestId> {
        let request_id = *lictor_rpc::origin::current().request_id?;
        let is_supported = self.published.look(|store| store.has_extended_replies())
            || self.common().await.contains(EXTENDED_REQUEST_IDS);

        is_supported.then_some(request_id)
    }

    /// Rejects a write over [`RELEASED_WRITE_BYTES`] until every server gives its entry the time that a slow link needs.
    pub(crate) async fn admit_large_write(&self, bytes: usize) -> Result<(), ApiError> {
        // Both came with one release. The state remembers it, so a server that is down later blocks no write.
        if self.published.look(|store| store.has_reaped_prefixes()) || self.common().await.contains(REAPED_PREFIXES) {
            return Ok(());
        }

        let message = format!(
            "the write takes {bytes} bytes; at most {RELEASED_WRITE_BYTES} are allowed while a server is unreachable or \
             runs a release before 0.6.0: bring it back or finish the upgrade, then try again"
        );
        Err(ApiError::new(ErrorKind::TooLarge, message))
    }

    /// Rejects the first use of peering unless every server can take part.
    pub(crate) async fn admit_peering(&self) -> Result<(), ApiError> {
        if !self.extensions.read().peering_enabled {
            return Err(ApiError::bad_request(
                "peering must be enabled to use this endpoint: set peering.enabled on the servers",
            ));
        }
        if self.published.look(|store| store.has_peered()) || self.common().await.contains(lictor_peering::FEATURE) {
            return Ok(());
        }
        Err(ApiError::failed(
            "peering cannot be used while a server is unreachable, runs a release before 0.4.0 or lacks peering.enabled: \
             bring it back, finish the upgrade or set the key, then try again",
        ))
    }

    /// An earlier release would return local instances for a query of a peer's.
    pub(crate) async fn admit_prepared_query(&self, service: &PreparedService) -> Result<(), ApiError> {
        if service.peer.is_empty() && service.failover.targets.iter().all(|target| target.peer.is_empty()) {
            return Ok(());
        }
        self.admit_peering().await
    }

    /// A server that does not respond counts as having none.
    pub(crate) async fn common(&self) -> BTreeSet<String> {
        let members = self.consensus.membership();
        let others = members.voters.iter().chain(&members.learners).filter(|member| member.id != self.consensus.id());
        let request = (Credential::anonymous(), ExtendedCommand::OwnFeatures);
        let calls = others.map(|member| self.peers.execute(&member.server.address, request.clone(), REQUEST_LIMIT));
        let mut common = self.own();
        for response in join_all(calls).await {
            common.retain(|name| matches!(&response, Ok(ExtendedOutcome::Features(theirs)) if theirs.contains(name)));
        }
        common
    }

    /// Rejects the first entry with namespace wildcards unless every server can apply it.
    pub(crate) async fn admit_intentions(&self, entry: &ServiceIntentions) -> Result<(), ApiError> {
        let key = namespace_wildcard::ENABLING_META;
        if !entry.meta.contains_key(key) || self.published.load().has_namespace_wildcards() {
            return Ok(());
        }
        self.require(namespace_wildcard::FEATURE, &format!("the meta key {key}")).await
    }

    /// Rejects the first entry that is permissive without the `mesh` entry's leave, unless every server can apply it.
    pub(crate) async fn admit_config_entry(&self, entry: &ConfigEntry) -> Result<(), ApiError> {
        if !permissive::is_exempt(entry)
            || self.published.look(|store| store.has_exempt_permissive_entry())
            || self.common().await.contains(permissive::FEATURE)
        {
            return Ok(());
        }

        Err(ApiError::failed(format!(
            "the meta key {} cannot be used while a server is unreachable or runs a release before 0.7.0: bring it back \
             or finish the upgrade, then try again",
            permissive::ENABLING_META
        )))
    }

    /// Fails unless every server has `feature`, which the error calls `name`.
    pub(crate) async fn require(&self, feature: &str, name: &str) -> Result<(), ApiError> {
        if self.common().await.contains(feature) {
            return Ok(());
        }
        Err(ApiError::failed(format!(
            "{name} cannot be used while a server is unreachable or runs a release before 0.4.0: bring it back or \
             finish the upgrade, then try again"
        )))
    }
}
