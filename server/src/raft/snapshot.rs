//! Snapshot files.
//!
//! Layout, little endian: magic, version `u32`, metadata length `u32`, checksum of the preceding fields and the
//! metadata `u32`, the metadata, the content, and a trailer: content length `u64`, content checksum `u32`, magic. A
//! file is renamed into place only after it is fsynced.
//!
//! Invariants
//! - At most one snapshot is in place, except between renaming a new one and removing the old.
//! - A snapshot is used only after its checksums are verified.
//! - The snapshot with the highest index is retained, whichever finishes last, because the log before it is purged.

#[cfg(test)]
mod crashes;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use lictor_runtime::fs::{File, Fs, MemoryFs, Open, read_exact_at};
use parking_lot::Mutex;

use super::codec::{self, SnapshotForm};
use super::disk_pacing::{self, WRITTEN_AT_ONCE};
use super::history::History;
use super::types::SnapshotMeta;

/// The chunk size for reading and sending.
pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// The write buffer. It is smaller than a paced piece, so that encoding is paced too.
const BUFFER_BYTES: usize = 64 << 10;
/// The maximum metadata size. It holds only a membership and a history.
const META_LIMIT: u32 = 1 << 20;

const MAGIC: [u8; 8] = *b"lictor-s";
const VERSION: u32 = 1;
const HEAD: u64 = 20;
const TAIL: u64 = 20;
const SUFFIX: &str = ".snapshot";
const TEMPORARY: &str = ".new";

/// A snapshot on disk whose checksums match.
#[derive(Clone)]
pub(super) struct SnapshotFile {
    file: Arc<dyn File>,
    path: PathBuf,
    len: u64,
    content: std::ops::Range<u64>,
    /// The history of the log that it replaces.
    pub history: Arc<History>,
}

impl SnapshotFile {
    /// Stands in for a snapshot that could not be written. It is not on the disk, and is never sent.
    pub(super) fn empty() -> io::Result<Self> {
        let fs = MemoryFs::new();
        fs.create_dir_all(Path::new("/"))?;

        let path = PathBuf::from("/empty");
        Ok(Self { file: fs.open(&path, Open::Empty)?, path, len: 0, content: 0..0, history: Arc::default() })
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Part of the whole file, as it is sent.
    pub(super) fn chunk(&self, offset: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (self.len - offset).min(CHUNK_BYTES as u64) as usize];
        read_exact_at(&*self.file, &mut bytes, offset)?;
        Ok(bytes)
    }

    /// The content.
    pub(super) fn reader(&self) -> impl Read + '_ {
        io::BufReader::with_capacity(
            CHUNK_BYTES,
            Section { file: &*self.file, at: self.content.start, end: self.content.end },
        )
    }
}

struct Section<'a> {
    file: &'a dyn File,
    at: u64,
    end: u64,
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len().min((self.end - self.at) as usize);
        let read = self.file.read_at(&mut buffer[..wanted], self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

/// Writes sequentially to a file, in paced pieces, and checksums the bytes.
struct Sink<'a> {
    file: &'a dyn File,
    at: u64,
    sum: u32,
    written: &'a AtomicU64,
}

impl Write for Sink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min((WRITTEN_AT_ONCE - self.at % WRITTEN_AT_ONCE) as usize)];
        self.file.write_all_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        self.written.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.sum = crc32c::crc32c_append(self.sum, bytes);
        if self.at.is_multiple_of(WRITTEN_AT_ONCE) {
            self.file.sync_data()?;
            disk_pacing::pause();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The snapshots of a server.
#[derive(Clone)]
pub(super) struct SnapshotStore {
    fs: Arc<dyn Fs>,
    directory: PathBuf,
    /// Guards listing and renaming files: a later snapshot may be received while one is being written.
    names: Arc<Mutex<()>>,
    /// The file of each [`SnapshotFile`].
    opened: Arc<Mutex<Vec<Weak<dyn File>>>>,
    pub gauges: Arc<SnapshotGauges>,
}

/// What compaction needs to know of the snapshots.
#[derive(Default)]
pub(super) struct SnapshotGauges {
    /// The size of the snapshot that was installed last.
    pub latest_bytes: AtomicU64,
    /// How much was written since compaction last reset this.
    pub written_bytes: AtomicU64,
    /// Whether the last attempt to write one has failed.
    pub has_failed: AtomicBool,
    /// The index after the last entry that replaced the entire state.
    pub replaced_before: AtomicU64,
}

fn damaged(path: &Path, why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot {} is damaged: {why}", path.display()))
}

impl SnapshotStore {
    /// Opens the snapshots in `directory`, which must exist, and removes unfinished files.
    pub(super) fn open(fs: Arc<dyn Fs>, directory: PathBuf) -> io::Result<Self> {
        for name in fs.list(&directory)? {
            if name.ends_with(TEMPORARY) {
                fs.remove(&directory.join(name))?;
            }
        }
        Ok(Self { fs, directory, names: Arc::default(), opened: Arc::default(), gauges: Arc::default() })
    }

    /// The latest snapshot; a damaged one is an error, since the log before it is gone.
    pub(super) fn latest(&self) -> io::Result<Option<(SnapshotMeta, SnapshotFile)>> {
        let _held = self.names.lock();
        let names = self.fs.list(&self.directory)?;
        match names.iter().rev().find(|name| name.ends_with(SUFFIX)) {
            Some(name) => self.verify(self.directory.join(name)).map(Some),
            None => Ok(None),
        }
    }

    fn path_of(&self, meta: &SnapshotMeta) -> PathBuf {
        // Sorted by name is sorted by position.
        let index = meta.last_log_id.map_or(0, |last| last.index());
        self.directory.join(format!("{index:016x}{SUFFIX}"))
    }

    /// Builds and installs a snapshot with the content from `write`. A later snapshot installed meanwhile takes
    /// precedence.
    pub(super) fn build(
        &self,
        meta: &SnapshotMeta,
        history: Option<History>,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<SnapshotFile> {
        let path = self.path_of(meta);
        let temporary = path.with_extension("building.new");
        let mut form = SnapshotForm::from(meta);
        form.history = history;

        let built = self.write(&temporary, &form, write).and_then(|()| self.verify(temporary.clone()));
        self.gauges.has_failed.store(built.is_err(), Ordering::Relaxed);
        if built.is_err() {
            // Free the space, since the disk is most likely full.
            let _ = self.fs.remove(&temporary);
        }
        let (_, snapshot) = built?;
        self.install(meta, &snapshot)?;
        Ok(SnapshotFile { path, ..snapshot })
    }

    fn write(
        &self,
        path: &Path,
        form: &SnapshotForm,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let file = self.fs.open(path, Open::Empty)?;
        let description = codec::encode(form);
        let mut head = Vec::with_capacity(HEAD as usize + description.len());
        head.extend_from_slice(&MAGIC);
        head.extend_from_slice(&VERSION.to_le_bytes());
        head.extend_from_slice(&(description.len() as u32).to_le_bytes());
        let sum = crc32c::crc32c_append(crc32c::crc32c(&head), &description);
        head.extend_from_slice(&sum.to_le_bytes());
        head.extend_from_slice(&description);
        file.write_all_at(&head, 0)?;
        let start = head.len() as u64;
        let sink = Sink { file: &*file, at: start, sum: 0, written: &self.gauges.written_bytes };
        let mut sink = io::BufWriter::with_capacity(BUFFER_BYTES, sink);
        write(&mut sink)?;
        let sink = sink.into_inner().map_err(io::IntoInnerError::into_error)?;
        let mut tail = Vec::with_capacity(TAIL as usize);
        tail.extend_from_slice(&(sink.at - start).to_le_bytes());
        tail.extend_from_slice(&sink.sum.to_le_bytes());
        tail.extend_from_slice(&MAGIC);
        file.write_all_at(&tail, sink.at)?;
        file.sync_data()
    }

    /// A file for a snapshot that is being received.
    pub(super) fn incoming(&self, serial: u64) -> io::Result<Incoming> {
        let path = self.directory.join(format!("incoming-{serial:016x}{TEMPORARY}"));
        let file = self.fs.open(&path, Open::Empty)?;
        Ok(Incoming { store: self.clone(), path, file, at: 0, finished: false })
    }

    /// Renames a snapshot into place if needed, and removes all but the latest.
    pub(super) fn install(&self, meta: &SnapshotMeta, snapshot: &SnapshotFile) -> io::Result<()> {
        let path = self.path_of(meta);
        let _held = self.names.lock();
        if snapshot.path != path {
            self.fs.rename(&snapshot.path, &path)?;
            self.fs.sync_dir(&self.directory)?;
        }
        let names = self.fs.list(&self.directory)?;
        let mut removed = Vec::new();
        for older in names.iter().rev().filter(|name| name.ends_with(SUFFIX)).skip(1) {
            let older = self.directory.join(older);
            // Without a handle, removing the file frees it at once.
            if older != path && self.is_only_open(snapshot) {
                removed.extend(self.fs.open(&older, Open::Existing).ok());
            }
            self.fs.remove(&older)?;
        }
        self.fs.sync_dir(&self.directory)?;
        disk_pacing::free(removed);
        self.gauges.latest_bytes.store(snapshot.len, Ordering::Relaxed);
        Ok(())
    }

    /// Removes a received snapshot unless it was installed. Raft ignores one that is outdated when it arrives.
    pub(super) fn discard_if_unused(&self, received: &SnapshotFile) {
        // An installed one has another name by now.
        let _ = self.fs.remove(&received.path);
    }

    /// The space that is left for snapshots and the log, if that is known.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        self.fs.free_bytes(&self.directory)
    }

    /// Whether no other snapshot is open. One that is on its way to a follower must stay readable after its removal.
    fn is_only_open(&self, snapshot: &SnapshotFile) -> bool {
        let own = Arc::downgrade(&snapshot.file);
        self.opened.lock().iter().all(|file| file.strong_count() == 0 || file.ptr_eq(&own))
    }

    fn verify(&self, path: PathBuf) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        let file = self.fs.open(&path, Open::Existing)?;
        let len = file.len()?;
        if len < HEAD + TAIL {
            return Err(damaged(&path, "it is too short"));
        }
        let mut head = [0; HEAD as usize];
        read_exact_at(&*file, &mut head, 0)?;
        let number = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        if head[..8] != MAGIC || number(8) != VERSION {
            return Err(damaged(&path, "it does not begin like a snapshot that this version knows"));
        }
        let start = HEAD + u64::from(number(12));
        if number(12) > META_LIMIT || start + TAIL > len {
            return Err(damaged(&path, "its description is longer than the file"));
        }
        let mut description = vec![0; number(12) as usize];
        read_exact_at(&*file, &mut description, HEAD)?;
        if crc32c::crc32c_append(crc32c::crc32c(&head[..16]), &description) != number(16) {
            return Err(damaged(&path, "the checksum of its description does not match"));
        }
        let mut tail = [0; TAIL as usize];
        read_exact_at(&*file, &mut tail, len - TAIL)?;
        let mut content = [0; 8];
        content.copy_from_slice(&tail[..8]);
        if tail[12..] != MAGIC || u64::from_le_bytes(content) != len - TAIL - start {
            return Err(damaged(&path, "its end is not that of a whole snapshot"));
        }
        let mut sum = 0;
        let mut at = start;
        let mut buffer = vec![0; CHUNK_BYTES];
        while at < len - TAIL {
            let part = ((len - TAIL - at) as usize).min(CHUNK_BYTES);
            read_exact_at(&*file, &mut buffer[..part], at)?;
            sum = crc32c::crc32c_append(sum, &buffer[..part]);
            at += part as u64;
        }
        if tail[8..12] != sum.to_le_bytes() {
            return Err(damaged(&path, "the checksum of its content does not match"));
        }
        let mut form: SnapshotForm = codec::decode("description of a snapshot", &description)?;
        let history = Arc::new(form.history.take().unwrap_or_default());
        let mut opened = self.opened.lock();
        opened.retain(|file| file.strong_count() > 0);
        opened.push(Arc::downgrade(&file));
        Ok((form.try_into()?, SnapshotFile { file, path, len, content: start..len - TAIL, history }))
    }
}

/// A snapshot that is being received. Dropped before it is finished, it removes its file.
pub(super) struct Incoming {
    store: SnapshotStore,
    path: PathBuf,
    file: Arc<dyn File>,
    at: u64,
    finished: bool,
}

impl Incoming {
    /// How much was received.
    pub(super) fn received(&self) -> u64 {
        self.at
    }

    pub(super) fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(())
    }

    /// Fsyncs and verifies the file.
    pub(super) fn finish(mut self) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        self.file.sync_data()?;
        let verified = self.store.verify(self.path.clone())?;
        self.finished = true;
        Ok(verified)
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.finished {
            // On failure, the next startup removes it.
            let _ = self.store.fs.remove(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_runtime::fs::{Crash, RealFs};
    use openraft::vote::leader_id_adv::LeaderId;

    use super::*;
    use crate::raft::disk_pacing::tests::{LARGE, assert_freed};
    use crate::raft::types::{LogId, ServerId};

    fn store(fs: &MemoryFs) -> SnapshotStore {
        fs.create_dir_all(Path::new("/s")).unwrap();
        SnapshotStore::open(Arc::new(fs.clone()), PathBuf::from("/s")).unwrap()
    }

    pub(super) fn meta(index: u64) -> SnapshotMeta {
        let leader = LeaderId { term: 1, node_id: ServerId([1; 16]) };
        SnapshotMeta { last_log_id: Some(LogId::new(leader, index)), ..SnapshotMeta::default() }
    }

    fn build(store: &SnapshotStore, index: u64, content: &[u8]) -> io::Result<SnapshotFile> {
        store.build(&meta(index), None, |to| to.write_all(content))
    }

    pub(super) fn content(snapshot: &SnapshotFile) -> Vec<u8> {
        let mut bytes = Vec::new();
        snapshot.reader().read_to_end(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn replaced_snapshot_is_freed_gradually_unless_it_is_being_read() {
        let directory = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(Arc::new(RealFs), directory.path().to_owned()).unwrap();
        let large = vec![1; LARGE];
        build(&store, 1, &large).unwrap();
        let (_, being_sent) = store.latest().unwrap().unwrap();
        build(&store, 2, &large).unwrap();
        // Writing another snapshot takes longer than freeing would.
        let other_store = self::store(&MemoryFs::new());
        build(&other_store, 1, &large).unwrap();
        assert!(content(&being_sent) == large);
        drop(being_sent);
        // A snapshot that finishes after a later one is removed by its own installation.
        let late = build(&store, 1, &large).unwrap();
        build(&other_store, 2, &large).unwrap();
        assert!(content(&late) == large);
        drop(late);
        let observer = RealFs.open(&store.path_of(&meta(2)), Open::Existing).unwrap();
        build(&store, 3, b"small").unwrap();
        assert_freed(&*observer);
    }

    #[test]
    fn a_snapshot_survives_a_crash_and_replaces_the_one_before() {
        let fs = MemoryFs::new();
        build(&store(&fs), 5, b"five").unwrap();
        build(&store(&fs), 300, b"three hundred").unwrap();
        fs.crash(Crash::DropUnsynced);
        let (found, file) = store(&fs).latest().unwrap().unwrap();
        assert_eq!((found, content(&file)), (meta(300), b"three hundred".to_vec()));
        assert_eq!(fs.list(Path::new("/s")).unwrap().len(), 1);
    }

    /// A follower may receive the leader's snapshot while it is still writing an earlier one of its own.
    #[test]
    fn slow_snapshot_does_not_replace_a_later_one() {
        let (from, fs) = (MemoryFs::new(), MemoryFs::new());
        let sent = build(&store(&from), 300, b"later").unwrap();
        let target = store(&fs);
        let written = target.build(&meta(5), None, |to| {
            let mut incoming = target.incoming(1)?;
            incoming.push(&sent.chunk(0)?)?;
            let (received, snapshot) = incoming.finish()?;
            target.install(&received, &snapshot)?;
            to.write_all(b"earlier")
        });
        assert_eq!(content(&written.unwrap()), b"earlier");
        fs.crash(Crash::DropUnsynced);
        let (found, file) = store(&fs).latest().unwrap().unwrap();
        assert_eq!((found, content(&file)), (meta(300), b"later".to_vec()));
        assert_eq!(fs.list(Path::new("/s")).unwrap().len(), 1);
    }

    #[test]
    fn every_flipped_byte_is_detected() {
        let fs = MemoryFs::new();
        let built = build(&store(&fs), 5, b"some content").unwrap();
        for at in 0..built.len() {
            let fs = fs.copy();
            fs.flip(&built.path, at, 0x20);
            assert!(store(&fs).latest().is_err(), "byte {at}");
        }
    }

    #[test]
    fn failed_or_unfinished_snapshot_leaves_previous_one() {
        let fs = MemoryFs::new();
        let old = build(&store(&fs), 5, b"old").unwrap();
        fs.set_capacity(Some(old.len() + 20));
        assert!(build(&store(&fs), 9, b"new").is_err());
        fs.set_capacity(None);
        let mut incoming = store(&fs).incoming(1).unwrap();
        incoming.push(b"part").unwrap();
        fs.crash(Crash::KeepUnsynced);
        assert_eq!(store(&fs).latest().unwrap().unwrap().0, meta(5));
        assert_eq!(fs.list(Path::new("/s")).unwrap().len(), 1);
    }

    #[test]
    fn chunked_transfer_reproduces_snapshot() {
        let (from, to) = (MemoryFs::new(), MemoryFs::new());
        let content_sent: Vec<u8> = (0..CHUNK_BYTES * 2 + 17).map(|at| at as u8).collect();
        let sent = build(&store(&from), 7, &content_sent).unwrap();
        let target = store(&to);
        let mut incoming = target.incoming(1).unwrap();
        while incoming.received() < sent.len() {
            incoming.push(&sent.chunk(incoming.received()).unwrap()).unwrap();
        }
        let (found, file) = incoming.finish().unwrap();
        target.install(&found, &file).unwrap();
        to.crash(Crash::DropUnsynced);
        let (found, file) = store(&to).latest().unwrap().unwrap();
        assert_eq!(found, meta(7));
        assert!(content(&file) == content_sent);
    }
}
