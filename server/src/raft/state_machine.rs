//! The adapter between Raft and the state: applies committed entries, and takes and restores snapshots.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{RaftSnapshotBuilder, Snapshot};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::batch;
use super::history::History;
use super::lineage::Lineage;
use super::settings::Drive;
use super::snapshot::{SnapshotFile, SnapshotStore};
use super::types::{LogId, Outcomes, Payload, SnapshotMeta, StoredMembership, Types};

/// Interval between attempts to write a snapshot to a full disk.
const FULL_DISK_BACKOFF: Duration = Duration::from_secs(5);

/// The replicated state, as consensus needs it.
///
/// Calls to `apply`, `snapshot` and `restore` never overlap.
pub trait StateMachine: Send + Sync + 'static {
    /// Applies the envelopes of one entry, in order, and returns one outcome for each, in the same order.
    ///
    /// It must be a function of the state and the envelopes alone: every server calls it with the same ones.
    fn apply(&self, envelopes: &[&[u8]]) -> Vec<Vec<u8>>;

    /// A view of the present state that later changes do not touch. Making it should be cheap; writing it need not be.
    fn snapshot(&self) -> Box<dyn SnapshotView>;

    /// Replaces the whole state by what a [`SnapshotView`] wrote.
    ///
    /// # Errors
    /// The content cannot be read or is not a state; then the state must be as before.
    fn restore(&self, from: &mut dyn Read) -> io::Result<()>;

    /// Whether the last call of `apply` replaced the entire state. A snapshot then saves each start from replaying that.
    #[doc(hidden)]
    fn has_replaced_state(&self) -> bool {
        false
    }
}

/// A frozen view of the state.
pub trait SnapshotView: Send + 'static {
    /// Writes the state. The same state must give the same bytes on every server.
    ///
    /// # Errors
    /// Writing to `to` failed.
    fn write(&self, to: &mut dyn Write) -> io::Result<()>;
}

/// Runs blocking work inline or on the blocking pool, according to `drive`.
pub(super) async fn blocking<T: Send + 'static>(
    drive: Drive,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match drive {
        Drive::Tasks => work(),
        Drive::Threads => tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?,
    }
}

/// Implements openraft's state machine trait.
pub(super) struct Applier {
    machine: Arc<dyn StateMachine>,
    snapshots: SnapshotStore,
    lineage: Arc<Lineage>,
    drive: Drive,
    applied: Option<LogId>,
    membership: StoredMembership,
    progress: watch::Sender<Option<LogId>>,
}

impl Applier {
    pub(super) fn new(
        machine: Arc<dyn StateMachine>,
        snapshots: SnapshotStore,
        lineage: Arc<Lineage>,
        drive: Drive,
        progress: watch::Sender<Option<LogId>>,
    ) -> Self {
        Self { machine, snapshots, lineage, drive, applied: None, membership: StoredMembership::default(), progress }
    }
}

impl RaftStateMachine<Types> for Applier {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + Send,
    {
        let mut is_first = true;
        while let Some(next) = entries.next().await {
            // Heartbeats run on this thread too, and a backlog can take seconds.
            if !is_first {
                tokio::task::yield_now().await;
            }
            is_first = false;

            let (entry, responder) = next?;
            let outcomes = match &entry.payload {
                Payload::Blank => Vec::new(),
                Payload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                    Vec::new()
                }
                Payload::Normal(proposals) => {
                    let Some(envelopes) = batch::split(&proposals.0) else {
                        let message = format!("the entry {} does not hold envelopes", entry.log_id);
                        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
                    };

                    let outcomes = self.machine.apply(&envelopes);
                    if self.machine.has_replaced_state() {
                        self.snapshots.gauges.replaced_before.store(entry.log_id.index() + 1, Ordering::Relaxed);
                    }
                    outcomes
                }
            };

            self.applied = Some(entry.log_id);
            // Publish progress before responding, because the caller may then check the applied index.
            self.progress.send_replace(self.applied);

            // Only the server that proposed the entry has one.
            if let Some(responder) = responder {
                responder.send(Outcomes(outcomes));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        let mut history = self.lineage.history();
        history.truncate(self.applied.map_or(0, |applied| applied.index + 1));

        Builder {
            history,
            meta: SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() },
            view: Mutex::new(Some(self.machine.snapshot())),
            snapshots: self.snapshots.clone(),
            drive: self.drive,
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let machine = self.machine.clone();
        let snapshots = self.snapshots.clone();
        let installed = meta.clone();
        let history = snapshot.history.clone();
        blocking(self.drive, move || {
            snapshots.install(&installed, &snapshot)?;
            let mut reader = snapshot.reader();
            machine.restore(&mut reader)
        })
        .await?;

        if let Some(last) = meta.last_log_id {
            self.lineage.install(&history, last);
        }
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.progress.send_replace(self.applied);
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<openraft::type_config::alias::SnapshotOf<Types, SnapshotFile>>, io::Error> {
        let snapshots = self.snapshots.clone();
        let latest = blocking(self.drive, move || snapshots.latest()).await?;
        Ok(latest.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Writes one snapshot.
pub(super) struct Builder {
    meta: SnapshotMeta,
    history: History,
    view: Mutex<Option<Box<dyn SnapshotView>>>,
    snapshots: SnapshotStore,
    drive: Drive,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(
        &mut self,
    ) -> Result<openraft::type_config::alias::SnapshotOf<Types, SnapshotFile>, io::Error> {
        let Some(view) = self.view.lock().take() else {
            return Err(io::Error::other("a builder of a snapshot was used twice"));
        };

        // The view is dropped there too, which frees every row that has changed since it was taken.
        let snapshots = self.snapshots.clone();
        let meta = self.meta.clone();
        let history = Some(self.history.clone());
        let built = blocking(self.drive, move || snapshots.build(&meta, history, |to| view.write(to))).await;

        match built {
            Ok(snapshot) => Ok(Snapshot { meta: self.meta.clone(), snapshot }),
            // Returning an error would stop Raft, and a full disk may be temporary.
            Err(error) if is_full_disk(&error) => {
                tracing::error!(%error, "failed to write a Raft snapshot because the disk is full; retrying");
                tokio::time::sleep(FULL_DISK_BACKOFF).await;

                // Raft ignores a snapshot of no entry. Compaction requests another, of a state that may be smaller.
                Ok(Snapshot { meta: SnapshotMeta::default(), snapshot: SnapshotFile::empty()? })
            }
            Err(error) => Err(error),
        }
    }
}

fn is_full_disk(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
