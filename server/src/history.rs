//! Stamps log entries with their author, so that the state records their changes.
//!
//! Invariant: recording begins once every server has supported it. A server that is down later does not end it.

mod views;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_config::Extensions;
use lictor_identity::SealKey;
use lictor_rpc::origin;
use lictor_runtime::Clock;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::published::Published;
use lictor_state::{Author, Recorded};
use lictor_types::history::{FEATURE, ReportedChange};
use lictor_types::{ApiError, Command, Credential, Requirement, Resource, Timestamp, encoding};
use parking_lot::RwLock;

use crate::cluster::Cluster;
use crate::datacenter::writer::RaftWriter;
use crate::features::Features;
use crate::permissions::Permissions;
use crate::shared::Shared;

/// Interval between the requests for the other servers' features, during an upgrade.
const SUPPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The most bytes of a reported change. The operator limits its differences as the state does.
const REPORT_BYTES_MAX: usize = 256 * 1024;
/// How far the time of a reported change may lie behind and ahead.
const REPORT_AGE_MAX_MILLIS: u64 = 24 * 60 * 60 * 1000;
const REPORT_SKEW_MILLIS: u64 = 5 * 60 * 1000;

tokio::task_local! {
    static AUTHOR: Author;
}

/// Runs `request`, whose writes the servers make on their own authority, in the name of `author`.
pub(crate) fn acting_for<F: Future>(author: Author, request: F) -> impl Future<Output = F::Output> {
    AUTHOR.scope(author, Box::pin(request))
}

/// The server's part of the history of changes. The records themselves are in the replicated state.
pub(crate) struct History {
    /// Whether this server has seen that all servers support the history.
    is_supported: AtomicBool,
    cluster: Arc<Cluster>,
    permissions: Arc<Permissions>,
    features: Arc<Features>,
    published: Arc<Published>,
    seal: Arc<SealKey>,
    clock: Arc<dyn Clock>,
    extensions: Arc<RwLock<Extensions>>,
}

impl History {
    pub(crate) fn new(
        shared: &Shared,
        cluster: &Arc<Cluster>,
        permissions: &Arc<Permissions>,
        features: &Arc<Features>,
    ) -> Self {
        Self {
            is_supported: AtomicBool::new(false),
            cluster: Arc::clone(cluster),
            permissions: Arc::clone(permissions),
            features: Arc::clone(features),
            published: Arc::clone(&shared.published),
            seal: Arc::clone(&shared.seal),
            clock: Arc::clone(&shared.clock),
            extensions: Arc::clone(&shared.options.extensions),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from(self.clock.now())
    }

    /// A leader task, which ends once recording has begun.
    pub(crate) async fn begin(&self, writer: &RaftWriter) {
        loop {
            tokio::time::sleep(SUPPORT_INTERVAL).await;
            if self.published.look(|store| store.has_history()) {
                return;
            }
            // Any stamped entry will do, and this one changes nothing.
            if self.check_support().await
                && let Err(error) = writer.carry_out(LeaderTask::Initialize, Command::SessionsExpire(Vec::new())).await
            {
                tracing::debug!(%error, "failed to begin the history of changes; retrying");
            }
        }
    }

    /// Records a change of a Kubernetes object, in the name of the caller. Leader only.
    pub(crate) async fn record_reported(
        &self,
        writer: &RaftWriter,
        credential: &Credential,
        mut change: ReportedChange,
    ) -> Result<(), ApiError> {
        self.cluster.fresh().await?;
        self.permissions.require(credential, &[Requirement::write(Resource::Operator, "")])?;
        let is_valid = change.name.contains('/') && ["create", "update", "delete"].contains(&&*change.action);
        if !is_valid || change.requested_at == 0 || encoding::encode(&change).len() > REPORT_BYTES_MAX {
            return Err(ApiError::bad_request(format!(
                "a change needs a Name such as HTTPRoute/web, the Action create, update or delete, RequestedAt, and at \
                 most {REPORT_BYTES_MAX} bytes"
            )));
        }
        if !self.is_enabled() || !self.published.look(|store| store.has_history()) {
            return Err(ApiError::bad_request(
                "changes are not being recorded: check enable_change_history on every server",
            ));
        }

        // A time of the caller's choice could hide the record in the past, or beyond what a date can be.
        let now = self.now().0;
        change.requested_at =
            change.requested_at.clamp(now.saturating_sub(REPORT_AGE_MAX_MILLIS), now + REPORT_SKEW_MILLIS);

        // Every release applies this entry, which changes nothing but the history.
        let mut author = self.caller(credential);
        author.report(change);
        acting_for(author, writer.carry_out(LeaderTask::Initialize, Command::SessionsExpire(Vec::new()))).await
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.extensions.read().change_history_enabled
    }

    pub(crate) async fn check_support(&self) -> bool {
        let is_supported = self.is_enabled() && self.features.common().await.contains(FEATURE);
        self.is_supported.store(is_supported, Ordering::Relaxed);
        is_supported
    }

    /// The caller of the current request. An unknown token has only its origin.
    pub(crate) fn caller(&self, credential: &Credential) -> Author {
        match self.permissions.resolve(credential) {
            Ok(rules) => self.published.look(|store| store.author(&rules, origin::current())),
            Err(_) => Author::at(origin::current()),
        }
    }

    /// The author with which to stamp the entry of `change`, if it needs a stamp.
    pub(crate) fn author_of(&self, change: &Authorized<impl Recorded>) -> Option<Author> {
        if !self.is_enabled() {
            return None;
        }

        let acting = change.task().and_then(|_| AUTHOR.try_with(Author::clone).ok());
        self.published.look(|store| {
            let is_stamped = match store.has_history() {
                true => change.get().is_recorded() || acting.as_ref().is_some_and(Author::has_report),
                false => self.is_supported.load(Ordering::Relaxed),
            };
            if !is_stamped {
                return None;
            }

            let mut author = match change.task() {
                None => store.author(change.rules(), origin::current()),
                Some(task) => acting.unwrap_or_else(|| Author::of_task(task)),
            };
            for view in change.get().unreadable(store).into_iter().filter_map(|value| views::view(&self.seal, value)) {
                author.add_view(view);
            }
            Some(author)
        })
    }
}
