//! What all controllers share: one task per datacenter, and the span, metrics, backoff and logging of a reconcile.
//!
//! Invariants
//! - A slow or unreachable datacenter delays no other.
//! - The tasks are futures of their caller, so none outlives the leader's tenure.
//! - A failure that persists is logged as a warning, at most once per [`WARN_INTERVAL`].

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::abortable;
use futures_util::stream::FuturesUnordered;
use kube::ResourceExt;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::Backoff;
use tokio::time::{Instant, sleep};
use tracing::{Instrument, Span};

use crate::k8s::cache::{Cache, Restores};
use crate::k8s::error::chain;
use crate::k8s::names::Names;
use crate::metrics::METRICS;

/// How long reconciles must fail before the first warning. A shorter failure is usually a server that restarts.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// Minimum interval between the warnings of one controller about one object.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// The datacenter of one task, as the cache has it.
#[derive(Clone)]
pub(crate) struct Watched {
    cache: Cache<ConsulDatacenter>,
    names: Names,
    uid: Option<String>,
}

/// Records the reconciles of one controller for one datacenter, one namespace or the cluster.
pub(crate) struct Reconciles {
    /// The value of the label `controller`.
    controller: &'static str,
    backoff: Backoff,
    span: Span,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When the current reconcile began.
    started: Option<Instant>,
    /// Failures since the last success.
    failures: u32,
    failing_since: Option<Instant>,
    warned_at: Option<Instant>,
}

/// Runs one task for each datacenter, and drops it when the datacenter is deleted. Never returns.
pub(crate) async fn per_datacenter<Task: Future<Output = ()>>(
    datacenters: &Cache<ConsulDatacenter>,
    start: impl Fn(Watched) -> Task,
) {
    let (mut changes, mut running, mut tasks) = (datacenters.changes(), BTreeMap::new(), FuturesUnordered::new());
    loop {
        let mut deleted = std::mem::take(&mut running);
        for datacenter in datacenters.all().iter().filter(|it| it.metadata.deletion_timestamp.is_none()) {
            let handle = deleted.remove(&datacenter.uid()).unwrap_or_else(|| {
                let watched =
                    Watched { cache: datacenters.clone(), names: Names::new(datacenter), uid: datacenter.uid() };
                let (task, handle) = abortable(Box::pin(start(watched)));
                tasks.push(task);
                handle
            });
            running.insert(datacenter.uid(), handle);
        }
        deleted.values().for_each(|handle| handle.abort());
        tokio::select! {
            biased;
            () = changes.next() => {}
            Some(_) = tasks.next() => {}
        }
    }
}

/// Like [`per_datacenter`], for tasks that remember what the servers store. A task starts again after a restore, and when
/// the datacenter loses or regains its state.
pub(crate) async fn per_state<Task: Future<Output = ()>>(
    datacenters: &Cache<ConsulDatacenter>,
    restores: &Restores,
    start: impl Fn(Watched) -> Task,
) {
    let start = &start;
    let restarting = |watched: Watched| async move {
        loop {
            let had_state = watched.wait_for(|_| true).await.has_its_state();
            tokio::select! {
                biased;
                _ = watched.wait_for(|it| it.has_its_state() != had_state) => {}
                () = restores.next(watched.names()) => {}
                () = Box::pin(start(watched.clone())) => return,
            }
        }
    };
    per_datacenter(datacenters, restarting).await;
}

impl Watched {
    pub(crate) fn names(&self) -> &Names {
        &self.names
    }

    /// The datacenter, unless it was deleted.
    pub(crate) fn current(&self) -> Option<Arc<ConsulDatacenter>> {
        self.cache.get(&self.names.namespace, &self.names.name).filter(|it| it.metadata.uid == self.uid)
    }

    /// Waits until the datacenter meets `condition`, and returns it.
    pub(crate) async fn wait_for(&self, condition: impl Fn(&ConsulDatacenter) -> bool) -> Arc<ConsulDatacenter> {
        let mut changes = self.cache.changes();
        loop {
            if let Some(datacenter) = self.current().filter(|it| condition(it)) {
                return datacenter;
            }
            changes.next().await;
        }
    }
}

impl Reconciles {
    pub(crate) fn of_cluster(controller: &'static str, backoff: Backoff) -> Self {
        Self::new(controller, backoff, None, None)
    }

    pub(crate) fn of_namespace(controller: &'static str, backoff: Backoff, namespace: &str) -> Self {
        Self::new(controller, backoff, Some(namespace), None)
    }

    pub(crate) fn of_datacenter(controller: &'static str, backoff: Backoff, names: &Names) -> Self {
        Self::new(controller, backoff, Some(&names.namespace), Some(&names.name))
    }

    /// Runs one reconcile in the span, and records its result.
    pub(crate) async fn run<T, E: Error + 'static>(
        &self,
        reconcile: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.begin();
        let result = reconcile.instrument(self.span()).await;
        match &result {
            Ok(_) => self.succeeded(),
            Err(error) => self.failed(&chain(error)),
        }
        result
    }

    /// Runs a reconcile at each `interval`, and after the backoff while it fails. Never returns.
    pub(crate) async fn repeat<E: Error + 'static, Reconcile: Future<Output = Result<(), E>>>(
        &self,
        interval: Duration,
        reconcile: impl Fn() -> Reconcile,
    ) {
        loop {
            let is_success = self.run(reconcile()).await.is_ok();
            sleep(if is_success { interval } else { self.backoff() }).await;
        }
    }

    /// The span, for a controller whose reconciles are the iterations of a longer future.
    pub(crate) fn span(&self) -> Span {
        self.span.clone()
    }

    /// Starts to time a reconcile, which [`Self::succeeded`] or [`Self::failed`] completes.
    pub(crate) fn begin(&self) {
        self.state().started = Some(Instant::now());
    }

    pub(crate) fn succeeded(&self) {
        let State { started, failures, warned_at, .. } = std::mem::take(&mut *self.state());
        METRICS.reconciled(self.controller, started.unwrap_or_else(Instant::now), true);
        if warned_at.is_some() {
            self.span.in_scope(|| tracing::info!(failures, "reconcile succeeded again"));
        }
    }

    pub(crate) fn failed(&self, error: &str) {
        let (mut state, now) = (self.state(), Instant::now());
        METRICS.reconciled(self.controller, state.started.take().unwrap_or(now), false);
        state.failures = state.failures.saturating_add(1);
        let (failures, duration) = (state.failures, now - *state.failing_since.get_or_insert(now));
        let _entered = self.span.enter();
        if duration >= WARN_AFTER && state.warned_at.is_none_or(|at| now - at >= WARN_INTERVAL) {
            state.warned_at = Some(now);
            tracing::warn!(error, failures, seconds = duration.as_secs(), "reconcile keeps failing; retrying");
        } else {
            tracing::debug!(error, failures, "reconcile failed; retrying");
        }
    }

    /// The delay before a failed reconcile is retried. It doubles with each failure in a row.
    pub(crate) fn backoff(&self) -> Duration {
        self.backoff.delay(self.state().failures.saturating_sub(1))
    }

    fn new(controller: &'static str, backoff: Backoff, namespace: Option<&str>, datacenter: Option<&str>) -> Self {
        // At this level, a warning still names its controller when info lines are filtered out.
        let span = tracing::warn_span!(parent: None, "reconcile", controller, namespace, datacenter);
        Self { controller, backoff, span, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
