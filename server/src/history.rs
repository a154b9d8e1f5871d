//! Stamps log entries with their author, so that the state records their changes.
//!
//! Invariant: recording begins once every server has supported it. A server that is down later does not end it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_rpc::origin;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::{Author, Recorded};
use lictor_types::history::FEATURE;
use lictor_types::{Command, Credential};

use crate::datacenter::ServerDatacenter;

/// Interval between the requests for the other servers' features, during an upgrade.
const SUPPORT_INTERVAL: Duration = Duration::from_secs(2);

tokio::task_local! {
    static AUTHOR: Author;
}

/// Whether this server has seen that all servers support the history.
#[derive(Default)]
pub(crate) struct Support(AtomicBool);

/// Runs `request`, whose writes the servers make on their own authority, in the name of `author`.
pub(crate) fn acting_for<F: Future>(author: Author, request: F) -> impl Future<Output = F::Output> {
    AUTHOR.scope(author, Box::pin(request))
}

/// A leader task, which ends once recording has begun.
pub(crate) async fn begin(datacenter: &ServerDatacenter) {
    loop {
        tokio::time::sleep(SUPPORT_INTERVAL).await;
        if datacenter.published.look(|store| store.has_history()) {
            return;
        }
        // Any stamped entry will do, and this one changes nothing.
        if datacenter.check_history_support().await
            && let Err(error) = datacenter.carry_out(LeaderTask::Initialize, Command::SessionsExpire(Vec::new())).await
        {
            tracing::debug!(%error, "failed to begin the history of changes; retrying");
        }
    }
}

impl ServerDatacenter {
    pub(crate) fn is_history_enabled(&self) -> bool {
        self.options.extensions.read().change_history_enabled
    }

    pub(crate) async fn check_history_support(&self) -> bool {
        let is_supported = self.is_history_enabled() && self.common_features().await.contains(FEATURE);
        self.history_support.0.store(is_supported, Ordering::Relaxed);
        is_supported
    }

    /// The caller of the current request. An unknown token has only its origin.
    pub(crate) fn caller(&self, credential: &Credential) -> Author {
        match self.resolve(credential) {
            Ok(rules) => self.published.look(|store| store.author(&rules, origin::current())),
            Err(_) => Author::at(origin::current()),
        }
    }

    /// The author with which to stamp the entry of `change`, if it needs a stamp.
    pub(crate) fn author_of(&self, change: &Authorized<impl Recorded>) -> Option<Author> {
        if !self.is_history_enabled() {
            return None;
        }
        self.published.look(|store| {
            let is_stamped = match store.has_history() {
                true => change.get().is_recorded(),
                false => self.history_support.0.load(Ordering::Relaxed),
            };
            is_stamped.then(|| match change.task() {
                None => store.author(change.rules(), origin::current()),
                Some(task) => AUTHOR.try_with(Author::clone).unwrap_or_else(|_| Author::of_task(task)),
            })
        })
    }
}
