//! One direction of one datacenter's sync, for as long as its settings stay the same.

use std::sync::Arc;
use std::time::Duration;

use kube::Resource;
use lictor_crds::v1alpha1::{ConsulDatacenter, SyncProgress};
use lictor_runtime::Backoff;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::report::{Outcome, Report};
use super::{Context, SPEC_INTERVAL};
use crate::k8s::cache::slices::CachedSlice;
use crate::k8s::cache::{Cache, CachedService};
use crate::k8s::error::chain;
use crate::k8s::names::Names;
use crate::servers::{Failover, Pool, RequestPolicy, ServerError, Servers, is_writable};
use crate::supervisor::Reconciles;

/// A response can have megabytes. After a failed write the node must be read again, and its creation cannot be repeated.
const REQUESTS: RequestPolicy = RequestPolicy { timeout: Duration::from_secs(10), failover: Failover::NextRequest };
/// How long a job waits for the first list of a kind before it reports an error.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// Failures in a row that the status does not report. They are usually a server that restarts.
const QUIET_FAILURES: u32 = 6;
/// Between failed attempts. The quiet ones take 3 s.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_millis(50), longest: Duration::from_secs(5) };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    ToCatalog,
    ToKubernetes,
}

/// Why a job is not syncing.
#[derive(Debug, thiserror::Error)]
pub(super) enum SyncError {
    #[error("waiting for the servers to elect a leader")]
    NoLeader,
    #[error("waiting for the datacenter's state to be restored")]
    NoState,
    #[error("a request to the Kubernetes API failed")]
    Kubernetes(#[from] kube::Error),
    #[error("a request to the servers failed")]
    Servers(#[source] ServerError),
    #[error("a request to the servers timed out")]
    TimedOut,
    #[error("failed to decode the catalog")]
    Decode(#[from] serde_json::Error),
    #[error("the catalog lists no service, not even consul, so the list may be incomplete")]
    EmptyCatalog,
    #[error("failed to list {0} within {LIST_TIMEOUT:?}: the operator's ClusterRole must allow list and watch on them")]
    NotListed(&'static str),
    #[error("spec.sync.toCatalog.namespaceSelector is invalid: {0}")]
    Selector(String),
    #[error("the catalog node {0:?} belongs to an agent: set another spec.sync.toCatalog.nodeName")]
    NodeTaken(String),
    #[error("the namespace {0:?} does not exist: create it, or set another spec.sync.toKubernetes.namespace")]
    NoNamespace(String),
    #[error(
        "the older ConsulDatacenter {0} syncs the same names: set another spec.sync.toKubernetes.namespace or prefix"
    )]
    NamespaceTaken(String),
}

impl From<ServerError> for SyncError {
    fn from(error: ServerError) -> Self {
        if matches!(error, ServerError::TimedOut(_)) { Self::TimedOut } else { Self::Servers(error) }
    }
}

pub(super) struct Job<'a> {
    pub context: &'a Context,
    /// The resource as it was when the job started.
    pub datacenter: Arc<ConsulDatacenter>,
    pub direction: Direction,
    pub report: watch::Sender<Report>,
    pub reconciles: Reconciles,
}

/// The Kubernetes objects that a pass reads.
#[derive(Debug)]
pub(super) struct Objects {
    pub services: Vec<Arc<CachedService>>,
    pub slices: Vec<Arc<CachedSlice>>,
}

impl Objects {
    /// Most changes in a cluster concern other objects, and need no pass. An unchanged object keeps its `Arc`.
    pub(super) fn is_same_as(&self, other: Option<&Self>) -> bool {
        fn same<T>(one: &[Arc<T>], other: &[Arc<T>]) -> bool {
            one.iter().map(Arc::as_ptr).eq(other.iter().map(Arc::as_ptr))
        }
        other.is_some_and(|other| same(&self.services, &other.services) && same(&self.slices, &other.slices))
    }
}

impl Direction {
    /// Its key in `spec.sync` and `status.sync`.
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::ToCatalog => "toCatalog",
            Self::ToKubernetes => "toKubernetes",
        }
    }

    pub(super) fn is_enabled(self, datacenter: &ConsulDatacenter) -> bool {
        match self {
            Self::ToCatalog => datacenter.spec.sync_to_catalog().is_some(),
            Self::ToKubernetes => datacenter.spec.sync_to_kubernetes().is_some(),
        }
    }

    pub(super) fn progress(self, datacenter: &ConsulDatacenter) -> Option<&SyncProgress> {
        let status = datacenter.status.as_ref()?.sync.as_ref()?;
        match self {
            Self::ToCatalog => status.to_catalog.as_ref(),
            Self::ToKubernetes => status.to_kubernetes.as_ref(),
        }
    }

    /// Whether there is something to sync or to clean up.
    pub(super) fn has_work(self, datacenter: &ConsulDatacenter) -> bool {
        let is_managed = !datacenter.spec.paused && datacenter.metadata.deletion_timestamp.is_none();
        is_managed && (self.is_enabled(datacenter) || self.progress(datacenter).is_some())
    }
}

impl<'a> Job<'a> {
    pub(super) fn new(context: &'a Context, datacenter: Arc<ConsulDatacenter>, direction: Direction) -> Self {
        let progress = direction.progress(&datacenter).cloned().unwrap_or_default();
        let controller = match direction {
            Direction::ToCatalog => "sync to catalog",
            Direction::ToKubernetes => "sync to Kubernetes",
        };
        let reconciles = Reconciles::of_datacenter(controller, BACKOFF, &Names::new(&datacenter));
        Self { context, datacenter, direction, reconciles, report: watch::Sender::new(Report::new(progress)) }
    }

    /// The resource as it is now, unless that calls for another job.
    pub(super) fn current(&self) -> Option<Arc<ConsulDatacenter>> {
        let Names { namespace, name } = Names::new(&self.datacenter);
        let (old, new) = (&self.datacenter, self.context.caches.datacenters.get(&namespace, &name)?);
        let is_same = match self.direction {
            Direction::ToCatalog => old.spec.sync_to_catalog() == new.spec.sync_to_catalog(),
            Direction::ToKubernetes => {
                old.spec.sync_to_kubernetes() == new.spec.sync_to_kubernetes()
                    && old.spec.sync_tag() == new.spec.sync_tag()
                    && old.spec.deletion_policy == new.spec.deletion_policy
            }
        };
        let is_same = is_same && old.spec.naming() == new.spec.naming();
        (is_same && old.meta().uid == new.meta().uid && self.direction.has_work(&new)).then_some(new)
    }

    pub(super) fn is_current(&self) -> bool {
        self.current().is_some()
    }

    /// The connections for all attempts of this job.
    pub(super) fn pool(&self) -> Pool {
        Pool::new(self.context.client.clone(), self.context.connector.clone(), REQUESTS)
    }

    /// The servers, once they have a leader and the datacenter's state.
    pub(super) async fn connect<'p>(&self, pool: &'p mut Pool) -> Result<&'p Servers, SyncError> {
        let datacenter = self.current().unwrap_or_else(|| self.datacenter.clone());
        if !datacenter.has_its_state() {
            return Err(SyncError::NoState);
        }
        if !is_writable(&datacenter) {
            return Err(SyncError::NoLeader);
        }
        Ok(pool.servers(&datacenter).await?)
    }

    /// Reports a completed pass.
    pub(super) fn succeeded(&self, outcome: Outcome) {
        self.reconciles.succeeded();
        self.report.send_modify(|report| report.succeed(outcome));
    }

    /// Reports an error that persists, and waits before the next attempt.
    pub(super) async fn failed(&self, error: SyncError) {
        self.report.send_modify(|report| report.failures = report.failures.saturating_add(1));
        let is_persistent = self.report.borrow().failures > QUIET_FAILURES;
        let is_waiting = matches!(error, SyncError::NoLeader | SyncError::NoState);
        let message = chain(&error);
        if !is_waiting {
            self.reconciles.failed(&message);
        }
        // The message names a server and a port, so only another kind of error replaces it.
        if is_persistent && self.report.borrow().error_kind != Some(std::mem::discriminant(&error)) {
            self.report.send_modify(|report| report.fail(&error, message.clone()));
            if !is_waiting {
                let direction = self.direction.key();
                let note = format!("spec.sync.{direction}: {message}");
                self.context.events.warning(&self.datacenter.object_ref(&()), "SyncFailed", &note).await;
            }
        }
        sleep(if is_waiting { SPEC_INTERVAL } else { self.reconciles.backoff() }).await;
    }
}

/// The complete list of `cache`, which holds objects of `kind`.
pub(super) async fn listed<T: PartialEq>(cache: &Cache<T>, kind: &'static str) -> Result<Vec<Arc<T>>, SyncError> {
    timeout(LIST_TIMEOUT, cache.synced()).await.ok().and_then(|()| cache.listed()).ok_or(SyncError::NotListed(kind))
}
