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
#[doc(hidden)]
pub mod listing;
pub(crate) mod restore;
pub(crate) mod save;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::SealKey;
use lictor_runtime::Clock;
use lictor_runtime::fs::Fs;
use lictor_state::published::Published;
use lictor_types::archive::TransferId;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{ApiError, Credential, Requirement, Resource, Timestamp};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::datacenter::ServerSettings;
use crate::datacenter::writer::RaftWriter;
use crate::history::History;
use crate::permissions::Permissions;
use crate::raft::{Consensus, DataDirectory};
use crate::shared::Shared;
use restore::{Job, Upload};
use save::Save;

/// The maximum number of concurrent saves on one server.
const SAVES_MAX: usize = 4;
/// An idle save or upload is aborted after this long.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Interval between sweeps for idle transfers.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);

fn too_many(text: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::TooMany, text)
}

/// This server's snapshot saves and uploads in progress.
pub struct Archives {
    saves: Mutex<BTreeMap<TransferId, Arc<tokio::sync::Mutex<Save>>>>,
    upload: Mutex<Option<Upload>>,
    jobs: mpsc::Sender<Job>,
    fs: Arc<dyn Fs>,
    spool: PathBuf,
    /// The spool file for a converted Consul snapshot.
    carried: PathBuf,
    cluster: Arc<Cluster>,
    permissions: Arc<Permissions>,
    writer: Arc<RaftWriter>,
    history: Arc<History>,
    consensus: Consensus,
    published: Arc<Published>,
    seal: Arc<SealKey>,
    clock: Arc<dyn Clock>,
    settings: Arc<ServerSettings>,
}

impl Archives {
    pub(crate) fn new(
        shared: &Shared,
        cluster: &Arc<Cluster>,
        permissions: &Arc<Permissions>,
        writer: &Arc<RaftWriter>,
        history: &Arc<History>,
        directory: &DataDirectory,
        jobs: mpsc::Sender<Job>,
    ) -> Self {
        // Spool next to the Raft snapshots, where leftover `.new` files are removed at startup.
        let [spool, carried] = ["restore.new", "carried.new"].map(|name| directory.snapshots().join(name));

        Self {
            saves: Mutex::default(),
            upload: Mutex::default(),
            jobs,
            fs: directory.fs(),
            spool,
            carried,
            cluster: Arc::clone(cluster),
            permissions: Arc::clone(permissions),
            writer: Arc::clone(writer),
            history: Arc::clone(history),
            consensus: shared.consensus.clone(),
            published: Arc::clone(&shared.published),
            seal: Arc::clone(&shared.seal),
            clock: Arc::clone(&shared.clock),
            settings: Arc::clone(&shared.settings),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from(self.clock.now())
    }

    /// Runs a snapshot save or restore operation. All of them require a management token.
    pub(crate) async fn operate(&self, credential: &Credential, operation: Operation) -> Result<Report, ApiError> {
        let stale = matches!(&operation, Operation::SnapshotOpen(open) if open.stale);
        match operation {
            // Opening a transfer needs fresh state. The later steps are authorized against the local state.
            Operation::SnapshotOpen(_) if !stale => self.cluster.barrier(lictor_types::Consistency::Consistent).await?,
            Operation::RestoreOpen(_) => self.cluster.fresh().await?,
            _ => {}
        }
        self.permissions.require(credential, &[Requirement::write(Resource::Acl, "")])?;
        match operation {
            Operation::SnapshotOpen(open) => self.open_save(open.id).map(Report::SnapshotOpened),
            Operation::SnapshotRead(read) => self.read_save(&read).await.map(Report::SnapshotPiece),
            Operation::RestoreOpen(id) => self.open_restore(id).map(|()| Report::Done),
            Operation::RestoreWrite(write) => self.write_restore(write).await.map(|()| Report::Done),
            Operation::RestoreFinish(id) => self.finish_restore(id, self.history.caller(credential)).await,
            _ => Err(ApiError::failed("not a snapshot operation")),
        }
    }
}

/// Aborts idle transfers.
pub(crate) async fn sweep(archives: Arc<Archives>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let now = Instant::now();
        // A locked save is being read right now.
        archives.saves.lock().retain(|_, save| save.try_lock().map_or(true, |save| now - save.used < IDLE_MAX));
        drop(archives.upload.lock().take_if(|upload| upload.is_idle(now)));
    }
}
