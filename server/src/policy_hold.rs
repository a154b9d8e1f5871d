//! Withholds a restored state's policy from proxies until the operator has synced it (design/decisions/0122).
//!
//! Invariants
//! - The hold follows from the replicated state and the operator's file, so a restart or a new leader changes nothing.
//! - No result that was computed during a hold is sent, not even after the hold.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::extension::ExtendedQuery;
use lictor_rpc::origin;
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::published::Published;
use lictor_types::{Answer, ApiError, Credential, Index, Query, Requirement, Resource};
use tokio::time::{Instant, sleep};

use crate::permissions::Permissions;

/// The KV entry with the index from which on the operator has synced. Only `operator:write` may change its folder.
pub(crate) const SYNCED_KEY: &str = "lictor/federation/policy-synced";
/// The file beside the login rules by which an operator declares that it writes [`SYNCED_KEY`].
const MARKER_FILE: &str = "hold-policy";
/// Interval at which a hold is examined again, because the removal of the file wakes no watch.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the warning during a hold.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Decides whether policy may be served. The default never holds it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PolicyHold {
    marker: Option<PathBuf>,
}

/// Shows that no hold was active when a read began.
#[derive(Clone, Copy)]
pub(crate) struct Admitted {
    restored_at: Index,
}

/// Policy must not be served now.
#[derive(Debug, thiserror::Error)]
#[error(
    "a snapshot was restored, and proxies retain their last policy until the operator has synced. To apply the restored \
     policy without the operator, run: lictor kv put {SYNCED_KEY} {restored_at}"
)]
pub(crate) struct Held {
    restored_at: Index,
}

impl From<Held> for ApiError {
    fn from(held: Held) -> Self {
        Self::failed(held.to_string())
    }
}

impl PolicyHold {
    pub(crate) fn new(login_file: Option<&Path>) -> Self {
        Self { marker: login_file.map(|file| file.with_file_name(MARKER_FILE)) }
    }

    /// Whether this server can ever hold policy.
    pub(crate) fn is_possible(&self) -> bool {
        self.marker.is_some()
    }

    /// Begins a read of policy. Its result is valid only if [`Self::confirm`] succeeds afterwards.
    pub(crate) fn admit(&self, published: &Published) -> Result<Admitted, Held> {
        let (restored_at, is_synced) = published.look(|store| (store.restored_at(), is_synced(store)));

        if !is_synced && self.is_managed() { Err(Held { restored_at }) } else { Ok(Admitted { restored_at }) }
    }

    /// Like [`Self::admit`], for a request. `None` if no hold applies to its caller.
    pub(crate) fn admit_read(
        &self,
        published: &Published,
        permissions: &Permissions,
        credential: &Credential,
    ) -> Result<Option<Admitted>, Held> {
        if !self.is_possible() {
            return Ok(None);
        }

        // The operator must read the restored policy to correct it. Its token does not suffice, because a proxy, an
        // application or a secondary datacenter can have such a token too.
        let management = Requirement::write(Resource::Acl, "");
        if origin::current().reads_unsynced_policy
            && permissions.resolve(credential).is_ok_and(|rules| rules.allows(&management))
        {
            return Ok(None);
        }

        self.admit(published).map(Some)
    }

    /// Fails if a hold has begun during a read, even one that is over by now.
    pub(crate) fn confirm(&self, published: &Published, admitted: Admitted) -> Result<(), Held> {
        let restored_at = published.look(Store::restored_at);

        if restored_at != admitted.restored_at && self.is_managed() { Err(Held { restored_at }) } else { Ok(()) }
    }

    /// A file that cannot be examined counts as present.
    fn is_managed(&self) -> bool {
        self.marker.as_ref().is_some_and(|marker| marker.try_exists().unwrap_or(true))
    }

    /// Logs each hold until it is over. Never returns.
    pub(crate) async fn report(self, published: Arc<Published>) {
        let mut warned_at: Option<Instant> = None;

        loop {
            match self.admit(&published) {
                Ok(_) => {
                    if warned_at.take().is_some() {
                        tracing::info!("proxies follow the servers' policy again");
                    }
                }
                Err(held) => {
                    if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                        warned_at = Some(Instant::now());
                        tracing::warn!("{held}");
                    }
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Whether a proxy, or a datacenter that replicates this one, takes policy from `query`.
pub(crate) fn covers(query: &Query) -> bool {
    match query {
        Query::Selected(selection) => selection.merge.is_some() || covers(&selection.query),
        Query::Intentions
        | Query::IntentionExact(_)
        | Query::IntentionMatch(_)
        | Query::IntentionCheck(_)
        | Query::ServiceIntentions(_)
        | Query::ServiceIntentionsList
        | Query::ConfigEntry(_)
        | Query::ConfigEntries(_)
        | Query::Completed(_)
        | Query::DiscoveryChain(_)
        | Query::GatewayServices(_)
        // Its header lists the namespaces that have an egress policy.
        | Query::AddressTable(_) => true,
        _ => false,
    }
}

/// Like [`covers`], for an extended query.
pub(crate) fn covers_extended(query: &ExtendedQuery) -> bool {
    matches!(
        query,
        ExtendedQuery::PeeredIntentions(_)
            | ExtendedQuery::PeerCallers(_)
            | ExtendedQuery::PeerService(_)
            | ExtendedQuery::GatewayRoutes
            | ExtendedQuery::HasFailover(_)
    )
}

fn is_synced(store: &Store) -> bool {
    if store.restored_at() == Index(0) {
        return true;
    }

    let query = Authorized::system(LeaderTask::Restore, Query::KvGet(SYNCED_KEY.to_owned()));
    let Answer::KvEntry(Some(entry)) = store.answer(&query).answer else { return false };

    // The operator writes the index at which its sync began, which a restore during the sync exceeds. No value, however
    // high, vouches for a restore after its write.
    let begun_at = String::from_utf8_lossy(&entry.value).trim().parse().map(Index);
    begun_at.is_ok_and(|index| index.min(entry.modify_index) >= store.restored_at())
}
