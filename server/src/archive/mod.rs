//! User snapshots: saved as one archive file, verified, and restored through Raft.
//!
//! ```text
//! save     Store ─> state.bin ─> tar ─> gzip ─> pieces ─> SnapshotRead, SnapshotRead, ... ─> a file
//! restore  a file ─> RestoreWrite, RestoreWrite, ... ─> spool ─> verify all of it ─> parts ─> raft ─> one commit
//!                                     from Consul: spool ─> Store ─> converted spool ─┘
//! ```
//!
//! Invariants
//! - A snapshot is streamed: neither the encoded state nor the archive is ever fully in memory.
//! - A restore writes nothing to the log until the entire archive is verified, and nothing is visible before its
//!   commit.
//! - Saves and uploads are bounded in number and in idle time.

pub mod consul;
pub mod container;
pub(crate) mod restore;
pub(crate) mod save;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::fs::Fs;
use lictor_types::archive::TransferId;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{ApiError, Credential, Requirement, Resource};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use crate::datacenter::ServerDatacenter;
use crate::raft::DataDirectory;
use restore::{Job, Upload};
use save::Save;

/// The maximum number of concurrent saves on one server.
const SAVES_MAX: usize = 4;
/// An idle save or upload is aborted after this long.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Interval between sweeps for idle transfers.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);

/// This server's snapshot saves and uploads in progress.
pub struct Archives {
    saves: Mutex<BTreeMap<TransferId, Arc<tokio::sync::Mutex<Save>>>>,
    upload: Mutex<Option<Upload>>,
    jobs: mpsc::Sender<Job>,
    fs: Arc<dyn Fs>,
    spool: PathBuf,
    /// The spool file for a converted Consul snapshot.
    carried: PathBuf,
    /// Notified when a restore has, or may have, replaced the state.
    pub(crate) restored: Notify,
}

impl Archives {
    /// Creates an empty set of transfers and the receiver of restore jobs.
    pub(crate) fn new(directory: &DataDirectory) -> (Self, mpsc::Receiver<Job>) {
        let (jobs, waiting) = mpsc::channel(1);
        // Spool next to the Raft snapshots, where leftover `.new` files are removed at startup.
        let [spool, carried] = ["restore.new", "carried.new"].map(|name| directory.snapshots().join(name));
        let (saves, upload) = (Mutex::default(), Mutex::default());
        (Self { saves, upload, jobs, fs: directory.fs(), spool, carried, restored: Notify::new() }, waiting)
    }
}

fn too_many(text: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::TooMany, text)
}

impl ServerDatacenter {
    /// Runs a snapshot save or restore operation. All of them require a management token.
    pub(crate) async fn archive_operation(
        &self,
        credential: &Credential,
        operation: Operation,
    ) -> Result<Report, ApiError> {
        let stale = matches!(&operation, Operation::SnapshotOpen(open) if open.stale);
        match operation {
            // Opening a transfer needs fresh state. The later steps are authorized against the local state.
            Operation::SnapshotOpen(_) if !stale => self.barrier(lictor_types::Consistency::Consistent).await?,
            Operation::RestoreOpen(_) => self.fresh().await?,
            _ => {}
        }
        self.require(credential, &[Requirement::write(Resource::Acl, "")])?;
        match operation {
            Operation::SnapshotOpen(open) => self.open_save(open.id).map(Report::SnapshotOpened),
            Operation::SnapshotRead(read) => self.read_save(&read).await.map(Report::SnapshotPiece),
            Operation::RestoreOpen(id) => self.open_restore(id).map(|()| Report::Done),
            Operation::RestoreWrite(write) => self.write_restore(write).await.map(|()| Report::Done),
            Operation::RestoreFinish(id) => self.finish_restore(id, self.caller(credential)).await,
            _ => Err(ApiError::failed("not a snapshot operation")),
        }
    }
}

/// Aborts idle transfers.
pub(crate) async fn sweep(datacenter: Arc<ServerDatacenter>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let now = Instant::now();
        let archives = &datacenter.archives;
        // A locked save is being read right now.
        archives.saves.lock().retain(|_, save| save.try_lock().map_or(true, |save| now - save.used < IDLE_MAX));
        drop(archives.upload.lock().take_if(|upload| upload.is_idle(now)));
    }
}
