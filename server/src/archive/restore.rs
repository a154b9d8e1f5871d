//! Snapshot restore: spools the archive, verifies all of it, then writes it through Raft in parts with one final
//! commit.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::agent::LICTOR_VERSION;
use lictor_runtime::fs::{File, Fs, Open};
use lictor_state::access::LeaderTask;
use lictor_state::{Author, Store};
use lictor_types::archive::{RestoreCommit, RestorePart, RestoreWrite, TransferId};
use lictor_types::command::Effect;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Command, Index, Report};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::consul::{self, Carried, Tally};
use super::container::{self, ArchiveError, Meta, Origin};
use super::{Archives, IDLE_MAX, too_many};
use crate::leader::RETRY_INTERVAL;

/// Bytes of the largest archive.
const ARCHIVE_BYTES_MAX: u64 = 16 * 1024 * 1024 * 1024;
/// The size of a part in the Raft log. An entry can hold twice as much.
const LOG_PART_BYTES: usize = 512 * 1024;
/// Parts that are read ahead of the log.
const PREFETCHED_PARTS: usize = 2;
/// How long a finish request waits before the client has to poll again.
const FINISH_WAIT: Duration = Duration::from_secs(2);
/// The error suffix for a restore that failed before its commit.
const UNCHANGED: &str = "nothing was changed";

/// A completed restore.
#[derive(Clone, Debug)]
pub(crate) struct Restored {
    index: Index,
    /// The import report of a Consul snapshot; empty for a Lictor snapshot.
    notes: Vec<String>,
}

type Progress = watch::Receiver<Option<Result<Restored, ApiError>>>;

/// An archive that is being uploaded.
pub(crate) struct Upload {
    id: TransferId,
    spool: Spool,
    next: u64,
    used: Instant,
    progress: Option<Progress>,
}

impl Upload {
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        // A running restore ends by itself. Its outcome is retained for the client's next poll.
        let at_work = self.progress.as_ref().is_some_and(|progress| progress.borrow().is_none());
        !at_work && now - self.used >= IDLE_MAX
    }

    /// Records that a piece is spooled up to `end`. A retried piece may be rewritten after later ones.
    fn wrote(&mut self, piece: u64, end: u64) {
        if piece == self.next {
            self.spool.bytes = end;
            self.next += 1;
        }
    }
}

/// The temporary file that holds an upload. Removed on drop.
struct Spool {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    file: Arc<dyn File>,
    bytes: u64,
}

impl Drop for Spool {
    fn drop(&mut self) {
        // On failure, the next startup removes it.
        let _ = self.fs.remove(&self.path);
    }
}

/// Reads a spooled archive from its beginning, or writes one.
struct Spooled {
    file: Arc<dyn File>,
    at: u64,
}

impl Write for Spooled {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_all_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Spooled {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(to, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

/// A fully uploaded archive to restore.
pub(crate) struct Job {
    id: TransferId,
    author: Author,
    file: Arc<dyn File>,
    done: watch::Sender<Option<Result<Restored, ApiError>>>,
}

fn no_such() -> ApiError {
    ApiError::failed(format!(
        "the leader does not know of this restore: the leader changed, or nothing was sent for {IDLE_MAX:?}; \
         {UNCHANGED}, restore it again"
    ))
}

/// The error for an unknown restore after the upload completed. The previous leader may have committed it.
fn lost() -> ApiError {
    ApiError::failed(
        "the leader does not know of this restore: the leader changed while it was running; the restore may or may \
         not have taken effect, but never in part: check the state, and restore again if needed",
    )
}

impl Archives {
    pub(super) fn open_restore(&self, id: TransferId) -> Result<(), ApiError> {
        self.cluster.require_leader()?;
        let mut upload = self.upload.lock();
        let now = Instant::now();
        let over = |upload: &Upload| upload.progress.as_ref().is_some_and(|it| it.borrow().is_some());
        match &*upload {
            Some(open) if open.id == id => return Ok(()),
            Some(open) if !over(open) && !open.is_idle(now) => {
                return Err(too_many("another snapshot is being restored; wait until it is done"));
            }
            _ => {}
        }
        // Drop the previous upload first, because that removes the spool file.
        *upload = None;
        let file = self.fs.open(&self.spool, Open::Empty);
        let file = file.map_err(|error| ApiError::failed(format!("cannot spool the snapshot: {error}")))?;
        let spool = Spool { fs: Arc::clone(&self.fs), path: self.spool.clone(), file, bytes: 0 };
        *upload = Some(Upload { id, spool, next: 0, used: now, progress: None });
        Ok(())
    }

    pub(super) async fn write_restore(&self, write: RestoreWrite) -> Result<(), ApiError> {
        let (file, at) = {
            let mut upload = self.upload.lock();
            let upload = upload.as_mut().filter(|upload| upload.id == write.id && upload.progress.is_none());
            let upload = upload.ok_or_else(no_such)?;
            upload.used = Instant::now();
            if write.piece + 1 == upload.next {
                return Ok(());
            }
            if write.piece != upload.next {
                let text = format!("piece {} of a snapshot came after {}; {UNCHANGED}", write.piece, upload.next);
                return Err(ApiError::failed(text));
            }
            (Arc::clone(&upload.spool.file), upload.spool.bytes)
        };
        let bytes = write.bytes.len() as u64;
        if at + bytes > ARCHIVE_BYTES_MAX {
            let text = format!("the snapshot exceeds the limit of {ARCHIVE_BYTES_MAX} bytes; {UNCHANGED}");
            return Err(ApiError::new(ErrorKind::TooLarge, text));
        }
        let written = tokio::task::spawn_blocking(move || file.write_all_at(&write.bytes, at)).await;
        written
            .map_err(io::Error::other)
            .and_then(|written| written)
            .map_err(|error| ApiError::failed(format!("cannot spool the snapshot: {error}; {UNCHANGED}")))?;
        if let Some(upload) = self.upload.lock().as_mut().filter(|upload| upload.id == write.id) {
            upload.wrote(write.piece, at + bytes);
        }
        Ok(())
    }

    pub(super) async fn finish_restore(&self, id: TransferId, author: Author) -> Result<Report, ApiError> {
        let mut progress = {
            let mut upload = self.upload.lock();
            let upload = upload.as_mut().filter(|upload| upload.id == id).ok_or_else(lost)?;
            upload.used = Instant::now();
            match &upload.progress {
                Some(progress) => progress.clone(),
                None => {
                    let (done, progress) = watch::channel(None);
                    let job = Job { id, author, file: Arc::clone(&upload.spool.file), done };
                    self.jobs.try_send(job).map_err(|_| too_many("another snapshot is being restored"))?;
                    upload.progress.insert(progress).clone()
                }
            }
        };
        match timeout(FINISH_WAIT, progress.wait_for(Option::is_some)).await {
            Err(_) => Ok(Report::Restored(None, None)),
            Ok(Err(_)) => Err(ApiError::failed("this server stopped while it restored a snapshot")),
            Ok(Ok(done)) => {
                let done = done.clone().transpose()?;
                let notes = done.as_ref().map(|it| it.notes.join("\n")).filter(|text| !text.is_empty());
                Ok(Report::Restored(done.map(|it| it.index), notes))
            }
        }
    }

    /// Verifies an entire archive without writing to the Raft log.
    async fn verify(&self, file: &Arc<dyn File>) -> Result<(), ArchiveError> {
        let (file, own_key) = (Arc::clone(file), self.seal.id().to_string());
        let verified = tokio::task::spawn_blocking(move || {
            container::read(Spooled { file, at: 0 }, |_, part| {
                let mut store = Store::new();
                store.read_part(&part)?;
                match store.cluster() {
                    Some(cluster) if cluster.seal_key_id != own_key => Err(ArchiveError::Refused(format!(
                        "the secrets in this snapshot are sealed with the key {}, but these servers have the key {own_key}: \
                         start the servers with the seal_key_file of the cluster that the snapshot was taken of, then \
                         restore it",
                        cluster.seal_key_id
                    ))),
                    _ => Ok(()),
                }
            })
        });
        verified.await.map_err(io::Error::other)?.map(|_| ())
    }

    /// Converts a Consul snapshot to a Lictor archive. The resulting state is held in memory once.
    async fn carry_over(&self, job: &Job) -> Result<(Spool, Tally), ArchiveError> {
        let (from, seal) = (Spooled { file: Arc::clone(&job.file), at: 0 }, Arc::clone(&self.seal));
        let (fs, path) = (Arc::clone(&self.fs), self.carried.clone());
        let (published, datacenter) = (Arc::clone(&self.published), self.settings.datacenter.clone());
        let carried = tokio::task::spawn_blocking(move || {
            let Carried { contents, store, tally } = consul::read(from, published.load().for_import(), &seal)?;
            if !tally.obstacles().is_empty() {
                return Err(ArchiveError::Refused(format!(
                    "this Consul snapshot has rows that cannot be imported, and skipping them would allow access \
                     that Consul denied; change them in Consul and save again: {}",
                    tally.obstacles().join("; ")
                )));
            }
            let file = fs.open(&path, Open::Empty)?;
            let spool = Spool { fs, path, file: Arc::clone(&file), bytes: 0 };
            let cluster_id = store.cluster().map(|it| it.cluster_id.clone()).unwrap_or_default();
            let origin =
                Origin { release: LICTOR_VERSION.into(), datacenter, cluster_id, seal_key_id: seal.id().into() };
            container::write(&store, Meta { lictor: Some(origin), ..contents.meta }, Spooled { file, at: 0 })?;
            Ok((spool, tally))
        });
        carried.await.map_err(io::Error::other)?
    }

    /// Verifies the archive and writes its parts. Returns their commit, and the notes for the user.
    async fn stage(&self, job: &Job) -> Result<(RestoreCommit, Vec<String>), ApiError> {
        let refused = |error: ArchiveError| ApiError::failed(error.to_string());
        let carried = match self.verify(&job.file).await {
            Err(ArchiveError::OfConsul) => Some(self.carry_over(job).await.map_err(refused)?),
            verified => verified.map(|()| None).map_err(refused)?,
        };
        let mut notes = Vec::new();
        let mut file = &job.file;
        if let Some((spool, tally)) = &carried {
            self.verify(&spool.file).await.map_err(refused)?;
            (file, notes) = (&spool.file, tally.lines());
        }
        Ok((self.write_parts(job.id, Arc::clone(file)).await?, notes))
    }

    /// Writes a verified Lictor archive through the Raft log.
    async fn write_parts(&self, id: TransferId, file: Arc<dyn File>) -> Result<RestoreCommit, ApiError> {
        let (to, mut parts) = mpsc::channel(PREFETCHED_PARTS);
        let reading = tokio::task::spawn_blocking(move || {
            container::read(Spooled { file, at: 0 }, |_, part| {
                to.blocking_send(part).map_err(|_| ArchiveError::Refused("the restore has ended".into()))
            })
        });
        let mut sequence = 0;
        while let Some(part) = parts.recv().await {
            let mut pieces = part.chunks(LOG_PART_BYTES).peekable();
            while let Some(bytes) = pieces.next() {
                let (bytes, continues) = (bytes.to_vec(), pieces.peek().is_some());
                let part = RestorePart { id, sequence, bytes, continues };
                // Make the error non-retryable, so that a retry cannot resume midway.
                let written = self.writer.carry_out(LeaderTask::Restore, Command::RestorePart(part)).await;
                written.map_err(|error| ApiError::failed(format!("{error}; {UNCHANGED}")))?;
                sequence += 1;
            }
        }
        // Do not commit if the file changed after it was verified.
        match reading.await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return Err(ApiError::failed(error.to_string())),
            Err(error) => return Err(ApiError::failed(format!("the snapshot could not be read: {error}"))),
        }

        Ok(RestoreCommit { id, parts: sequence })
    }

    /// Replaces the state with the staged parts. The epoch must have ended.
    async fn commit(&self, commit: RestoreCommit) -> Result<Index, ApiError> {
        let commit = Command::RestoreCommit(commit);
        let outcome = self.writer.write_as(LeaderTask::Restore, commit).await.map_err(|error| {
            let unknown = error.kind == ErrorKind::Uncertain;
            let what = if unknown { "it may or may not have taken effect, but never in part" } else { UNCHANGED };
            ApiError::failed(format!("{error}; {what}"))
        })?;
        match outcome.effect {
            Effect::Refused(error) => Err(ApiError::failed(format!("{error}; {UNCHANGED}"))),
            _ => Ok(outcome.index),
        }
    }

    /// Runs a job, and reports its result.
    async fn restore(&self, job: &Job) {
        let (commit, notes) = match self.stage(job).await {
            Ok(staged) => staged,
            Err(error) => {
                // Staged parts use memory on every server. If the abort finds no leader, they expire by age.
                self.abort(job.id).await;
                return job.report(Err(error));
            }
        };

        let interlude = self.writer.epochs.end();
        let error = match self.commit(commit).await {
            Ok(index) => {
                drop(interlude);
                return job.report(Ok(Restored { index, notes }));
            }
            Err(error) => error,
        };
        job.report(Err(error));

        // A commit that timed out can be applied until its abort is. The next leader applies either before its tasks start.
        while !self.abort(job.id).await && self.consensus.is_leader() {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Discards the staged parts. Returns whether that was applied.
    async fn abort(&self, id: TransferId) -> bool {
        let aborted = self.writer.write_as(LeaderTask::Restore, Command::RestoreAbort(id)).await;

        if let Err(error) = &aborted {
            tracing::debug!(%error, "failed to abort the restore");
        }
        aborted.is_ok()
    }
}

impl Job {
    fn report(&self, result: Result<Restored, ApiError>) {
        match &result {
            Ok(Restored { index, notes }) => {
                tracing::info!(%index, "a snapshot was restored");
                for line in notes {
                    tracing::info!("{line}");
                }
            }
            Err(error) => tracing::warn!(%error, "snapshot restore failed"),
        }

        self.done.send_replace(Some(result));
    }
}

/// Runs restore jobs one at a time.
pub(crate) async fn run(archives: Arc<Archives>, mut jobs: mpsc::Receiver<Job>) {
    while let Some(job) = jobs.recv().await {
        crate::history::acting_for(job.author.clone(), archives.restore(&job)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use lictor_runtime::fs::MemoryFs;

    use lictor_types::check::SERF_HEALTH;
    use lictor_types::{Credential, NodeName};
    use serde_json::{from_value, json};

    use super::*;
    use crate::leader::catalog;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn member_that_leaves_during_a_restore_stays_in_the_restored_catalog() {
        let server = testing::server().await;
        let datacenter = &server.datacenter;
        let nodes: Vec<NodeName> = Vec::from_iter((0..200).map(|number| format!("n{number}").parse().unwrap()));
        for node in &nodes {
            let check = json!({"CheckID": SERF_HEALTH, "Name": "Serf Health Status", "Status": "critical"});
            let registration = from_value(json!({"Node": node, "Address": "10.0.0.9", "Check": check})).unwrap();
            datacenter.writer.carry_out(LeaderTask::Reconcile, Command::Register(registration)).await.unwrap();
        }

        let file = datacenter.archives.fs.open(&datacenter.archives.spool, Open::Empty).unwrap();
        let meta = Meta { version: 1, lictor: Some(Origin::default()), ..Meta::default() };
        container::write(&datacenter.published.load().for_archive(), meta, Spooled { file: Arc::clone(&file), at: 0 })
            .unwrap();

        for round in 0..20 {
            let before = datacenter.published.load();
            let leave = async {
                // Once a part is in the log, the commit is near.
                while datacenter.published.load().index() == before.index() {
                    tokio::time::advance(Duration::from_micros(10)).await;
                }

                for node in
                    nodes.iter().take_while(|_| datacenter.published.load().restored_at() == before.restored_at())
                {
                    datacenter.members.left(node);
                    tokio::time::advance(Duration::from_millis(10)).await;
                }
                std::future::pending::<Infallible>().await
            };
            let (done, progress) = watch::channel(None);
            let author = datacenter.history.caller(&Credential::anonymous());
            let job = Job { id: [round; 16], author, file: Arc::clone(&file), done };
            tokio::select! {
                () = datacenter.archives.restore(&job) => {}
                never = leave => match never {},
            };
            progress.borrow().clone().expect("a result").unwrap();

            tokio::time::sleep(Duration::from_secs(1)).await;
            let store = datacenter.published.load();
            let missing = Vec::from_iter(nodes.iter().filter(|node| catalog::of_node(&store, node).is_none()));
            assert!(missing.is_empty(), "round {round} lacks {missing:?}");
        }
    }

    #[test]
    fn late_duplicate_piece_does_not_rewind_upload() {
        let (fs, path) = (Arc::new(MemoryFs::new()), PathBuf::from("/spool"));
        fs.create_dir_all(std::path::Path::new("/")).unwrap();
        let file = fs.open(&path, Open::Empty).unwrap();
        let spool = Spool { fs, path, file, bytes: 0 };
        let mut upload = Upload { id: [1; 16], spool, next: 0, used: Instant::now(), progress: None };
        for (piece, end) in [(0, 10), (1, 15), (0, 10)] {
            upload.wrote(piece, end);
        }
        assert_eq!((upload.next, upload.spool.bytes), (2, 15));
    }
}
