//! Group commit for local registrations: changes are batched, but each behaves as if it ran alone.
//!
//! ```text
//! register, deregister, ... ──> queue ──> batch of non-conflicting changes
//!                                           plan ──> write, one fsync ──> apply in order ──> reply
//! ```
//!
//! Invariants
//! - A change is planned against the result of all earlier changes; those in its own batch touch other entries.
//! - An applied change is on disk. A change that could not be written is not applied, except a removal: no dead
//!   instance stays in the catalog because of the disk.
//! - A change runs to completion even if its caller goes away.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, CheckId};
use tokio::sync::{mpsc, oneshot};

use super::Local;
use super::journal::Record;

/// Maximum queued changes.
pub(super) const WAITING_MAX: usize = 1024;
/// Maximum changes per batch.
const BATCH_MAX: usize = 256;

/// The state that a change touches, for conflict detection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Concern {
    /// An instance and all its checks.
    Service(String),
    /// A check, and the instance that owns it when the change runs.
    Check(String),
    /// The allocation of proxy ports.
    ProxyPorts,
    /// All local state.
    Everything,
}

/// Services and checks that the current batch has planned but not yet applied.
#[derive(Default)]
pub(super) struct Added {
    pub(super) services: usize,
    pub(super) checks: usize,
}

/// Applies a change in memory.
type Apply = Box<dyn FnOnce(&Arc<Local>) -> Result<(), ApiError> + Send>;
/// Plans a change once it reaches the front of the queue.
type Planner = Box<dyn FnOnce(&Arc<Local>) -> Result<Plan, ApiError> + Send>;

/// A planned change.
pub(super) struct Plan {
    /// The journal records, which are written first.
    pub(super) records: Vec<Record>,
    /// Applies the change after the records are durable.
    pub(super) apply: Apply,
}

impl Plan {
    pub(super) fn new(
        records: Vec<Record>,
        apply: impl FnOnce(&Arc<Local>) -> Result<(), ApiError> + Send + 'static,
    ) -> Self {
        Self { records, apply: Box::new(apply) }
    }

    /// Combines plans, to be applied in order.
    pub(super) fn of_all(plans: Vec<Self>) -> Self {
        let (records, applies): (Vec<_>, Vec<_>) = plans.into_iter().map(|plan| (plan.records, plan.apply)).unzip();
        let records = records.into_iter().flatten().collect();
        Self::new(records, |local| applies.into_iter().try_for_each(|apply| apply(local)))
    }

    fn only_removes(&self) -> bool {
        !self.records.iter().any(Record::is_retained)
    }

    /// Rejects a change that would be lost at the next restart.
    fn checked(self) -> Result<Self, ApiError> {
        self.records.iter().try_for_each(Record::check_readable).map_err(|error| {
            ApiError::bad_request(format!(
                "the definition could not be read back after a restart ({error}): nest Proxy.Config and similar \
                 objects less deeply"
            ))
        })?;
        Ok(self)
    }

    /// Returns a no-op plan.
    pub(super) fn nothing() -> Self {
        Self::new(Vec::new(), |_| Ok(()))
    }
}

/// A queued change.
pub(super) struct Change {
    concerns: BTreeSet<Concern>,
    plan: Planner,
    done: oneshot::Sender<Result<(), ApiError>>,
}

impl Local {
    /// Plans and applies a change that touches `concerns`. Returns once it is durable and applied.
    ///
    /// # Errors
    /// Planning or persisting failed; nothing has changed.
    pub(super) async fn change(
        &self,
        concerns: impl IntoIterator<Item = Concern>,
        plan: impl FnOnce(&Arc<Self>) -> Result<Plan, ApiError> + Send + 'static,
    ) -> Result<(), ApiError> {
        let (done, result) = oneshot::channel();
        let change = Change { concerns: concerns.into_iter().collect(), plan: Box::new(plan), done };
        let stopping = || ApiError::new(ErrorKind::Unavailable, "the agent is stopping");
        self.changes.send(change).await.map_err(|_| stopping())?;
        result.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Adds the instance that currently owns each check in `concerns`.
    fn concerned(&self, concerns: &BTreeSet<Concern>) -> BTreeSet<Concern> {
        let state = self.state.lock();
        let owner = |concern: &Concern| match concern {
            Concern::Check(id) => {
                let entry = state.checks.get(&id.parse::<CheckId>().ok()?)?;
                (!entry.check.service_id.is_empty()).then(|| Concern::Service(entry.check.service_id.clone()))
            }
            Concern::Service(_) | Concern::ProxyPorts | Concern::Everything => None,
        };
        let owners: Vec<Concern> = concerns.iter().filter_map(owner).collect();
        concerns.iter().cloned().chain(owners).collect()
    }

    async fn carry_out(self: &Arc<Self>, batch: Vec<Change>) {
        *self.added.lock() = Added::default();
        let mut records = Vec::new();
        let mut planned = Vec::new();
        for change in batch {
            match (change.plan)(self).and_then(Plan::checked) {
                Ok(plan) => {
                    let removals = plan.only_removes().then(|| plan.records.clone());
                    records.extend(plan.records);
                    planned.push((plan.apply, removals, change.done));
                }
                // The caller may be gone.
                Err(error) => drop(change.done.send(Err(error))),
            }
        }
        let written = self.write_down(records).await;
        for (apply, removals, done) in planned {
            let result = match (&written, removals) {
                (Ok(()), _) => apply(self),
                (Err(_), Some(removals)) => {
                    let erased = self.erase(removals).await;
                    apply(self).and(erased)
                }
                (Err(error), None) => Err(error.clone()),
            };
            // The caller may be gone.
            let _ = done.send(result);
        }
    }

    /// Persists `removals` that could not be appended.
    async fn erase(&self, removals: Vec<Record>) -> Result<(), ApiError> {
        let Some(store) = self.store.clone() else { return Ok(()) };
        let erased = tokio::task::spawn_blocking(move || store.erase(&removals)).await;

        erased.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(|error| {
            ApiError::failed(format!(
                "the removal has taken effect, but a restart can undo it, because the data directory cannot be written: {error}"
            ))
        })
    }

    /// Appends to the journal on the blocking pool, so that fsync does not stall other tasks.
    async fn write_down(&self, records: Vec<Record>) -> Result<(), ApiError> {
        let Some(store) = self.store.clone().filter(|_| !records.is_empty()) else { return Ok(()) };
        let written = tokio::task::spawn_blocking(move || store.append(&records)).await;
        persist_result(written.unwrap_or_else(|error| Err(io::Error::other(error))))
    }
}

/// Converts a failed write to the data directory into an API error.
pub(super) fn persist_result(written: io::Result<()>) -> Result<(), ApiError> {
    written.map_err(|error| ApiError::failed(format!("failed to persist the change in the data directory: {error}")))
}

/// Processes the queue for the agent's lifetime.
pub(super) async fn carry_out_all(local: Arc<Local>, mut queue: mpsc::Receiver<Change>) {
    let mut waiting = VecDeque::new();
    loop {
        if waiting.is_empty() {
            let Some(change) = queue.recv().await else { return };
            waiting.push_back(change);
        }
        while waiting.len() < BATCH_MAX
            && let Ok(change) = queue.try_recv()
        {
            waiting.push_back(change);
        }
        let together = together(waiting.iter().map(|change| local.concerned(&change.concerns)));
        local.carry_out(waiting.drain(..together).collect()).await;
    }
}

/// Returns the length of the longest conflict-free prefix, which is at least one unless there are no changes.
fn together(changes: impl Iterator<Item = BTreeSet<Concern>>) -> usize {
    let mut concerned = BTreeSet::new();
    let mut count = 0;
    for concerns in changes {
        let is_alone = concerns.contains(&Concern::Everything) || concerned.contains(&Concern::Everything);
        if count > 0 && (is_alone || concerns.iter().any(|concern| concerned.contains(concern))) {
            break;
        }
        concerned.extend(concerns);
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_changes_are_not_batched() {
        let service = |id: &str| Concern::Service(id.into());
        let check = |id: &str| Concern::Check(id.into());
        let together = |changes: &[&[Concern]]| super::together(changes.iter().map(|it| it.iter().cloned().collect()));
        assert_eq!(together(&[]), 0);
        assert_eq!(together(&[&[service("a")], &[service("b")], &[check("a")], &[service("a")]]), 3);
        assert_eq!(together(&[&[service("a"), check("x")], &[service("b"), check("x")]]), 1);
        assert_eq!(together(&[&[Concern::Everything], &[service("b")]]), 1);
        assert_eq!(together(&[&[service("b")], &[Concern::Everything]]), 1);
    }
}
