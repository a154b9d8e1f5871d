//! Append-only journal that persists API-registered services and checks across restarts.
//!
//! Each line records one upsert or deletion: a hexadecimal checksum, a space, and JSON. The last line for an id wins. A
//! batch of changes costs one write and one fsync. When most lines are obsolete, the journal is compacted into a new
//! file that replaces it atomically.
//!
//! Invariants
//! - Once [`JournalStore::append`] succeeds, its records survive any crash.
//! - A corrupt line is logged and skipped, so that it cannot take down all services.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lictor_config::{CheckDefinition, ServiceDefinition};
use lictor_runtime::fs::{self, File, Fs, Open, write_whole};
use lictor_types::{CheckId, CheckStatus};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::consul_import;

/// The journal's name in the data directory.
const JOURNAL: &str = "registrations.journal";
/// The file that records when the agent last stopped.
const STOPPED: &str = "last-alive";
/// Name prefix of the in-memory heartbeat; the node id follows.
const ALIVE: &str = "lictor-alive-";
/// The file with the agent's own tokens.
const TOKENS: &str = "acl-tokens.json";
/// Maximum journal size: many times the largest possible set of services and checks.
const JOURNAL_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// A journal below this size is never compacted.
const REWRITE_BYTES_MIN: u64 = 1024 * 1024;
/// The journal is compacted when it reaches this multiple of its size after the last compaction.
const REWRITE_FACTOR: u64 = 4;
/// Digits of the checksum that a line begins with.
const CHECKSUM_DIGITS: usize = 8;

/// A service on disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PersistedService {
    pub(super) definition: ServiceDefinition,
}

/// A check on disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PersistedCheck {
    pub(super) definition: CheckDefinition,
    pub(super) status: CheckStatus,
    pub(super) output: String,
}

/// The status of a check that is defined in a configuration file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PersistedStatus {
    pub(super) check: String,
    pub(super) status: CheckStatus,
    pub(super) output: String,
}

/// One line of the journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Record {
    /// Adds or replaces a service.
    Service(Box<PersistedService>),
    /// Adds or replaces a check.
    Check(Box<PersistedCheck>),
    /// Sets the status of a check from a file.
    Status(PersistedStatus),
    /// Replaces all port assignments of exposed checks.
    Exposed(BTreeMap<CheckId, u16>),
    /// Deletes a service.
    ServiceGone(String),
    /// Deletes a check and its status.
    CheckGone(String),
    /// Deletes a check's status.
    StatusGone(String),
}

/// The kind of entry that a record refers to. Services sort first, so that they are loaded before their checks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecordKind {
    Service,
    Check,
    Status,
    Exposed,
}

impl Record {
    fn key(&self) -> (RecordKind, &str) {
        match self {
            Self::Service(service) => (RecordKind::Service, service.definition.id_text()),
            Self::Check(check) => (RecordKind::Check, check.definition.id_text()),
            Self::Status(status) => (RecordKind::Status, &status.check),
            Self::Exposed(_) => (RecordKind::Exposed, ""),
            Self::ServiceGone(id) => (RecordKind::Service, id),
            Self::CheckGone(id) => (RecordKind::Check, id),
            Self::StatusGone(id) => (RecordKind::Status, id),
        }
    }

    pub(super) fn is_retained(&self) -> bool {
        matches!(self, Self::Service(_) | Self::Check(_) | Self::Status(_) | Self::Exposed(_))
    }

    fn write(&self, out: &mut Vec<u8>) -> io::Result<()> {
        let json = serde_json::to_vec(self).map_err(io::Error::other)?;
        out.extend_from_slice(format!("{:08x} ", crc32fast::hash(&json)).as_bytes());
        out.extend_from_slice(&json);
        out.push(b'\n');
        Ok(())
    }

    /// Checks that a restart could read this record back. The parser limits nesting, and a record nests deeper than the
    /// request that it came from.
    pub(super) fn check_readable(&self) -> Result<(), String> {
        if !matches!(self, Self::Service(_) | Self::Check(_)) {
            return Ok(());
        }
        let read = serde_json::to_vec(self).and_then(|json| serde_json::from_slice::<Self>(&json));
        read.map(drop).map_err(|error| error.to_string())
    }

    /// Parses a line without its newline.
    fn read(line: &[u8]) -> Result<Self, String> {
        let (checksum, json) = line.split_at_checked(CHECKSUM_DIGITS).ok_or("line is too short")?;
        let checksum = std::str::from_utf8(checksum).ok().and_then(|text| u32::from_str_radix(text, 16).ok());
        let json = json.strip_prefix(b" ").ok_or("line does not begin with a checksum and a space")?;
        if checksum != Some(crc32fast::hash(json)) {
            return Err("checksum mismatch".into());
        }
        serde_json::from_slice(json).map_err(|error| error.to_string())
    }
}

/// All persisted state.
#[derive(Default)]
pub(super) struct PersistedState {
    pub(super) services: Vec<PersistedService>,
    pub(super) checks: Vec<PersistedCheck>,
    pub(super) statuses: Vec<PersistedStatus>,
    /// The proxy ports of exposed checks.
    pub(super) exposed: BTreeMap<CheckId, u16>,
    /// When the agent last ran, in milliseconds since the epoch; `None` if unknown.
    pub(super) alive: Option<u64>,
}

/// An agent's files in the data directory.
#[derive(Clone)]
pub(super) struct JournalStore {
    fs: Arc<dyn Fs>,
    directory: PathBuf,
    /// The name of the heartbeat.
    note: Arc<str>,
    journal: Arc<Mutex<Journal>>,
    /// Whether the journal lacks a change of a check's status.
    has_lost_status: Arc<AtomicBool>,
}

/// The write state of the journal.
#[derive(Default)]
struct Journal {
    /// `None` before the first append and after an error. The journal is then compacted before the next append.
    file: Option<Arc<dyn File>>,
    /// Length of the valid prefix, in bytes.
    length: u64,
    /// Length after the last compaction.
    rewritten: u64,
    /// Removals that have taken effect without being persisted. The next append begins with them.
    unwritten: Vec<Record>,
}

impl JournalStore {
    /// Opens the store in `directory` for the agent with this node id.
    pub(super) fn open(fs: Arc<dyn Fs>, directory: &Path, node_id: &str) -> io::Result<Self> {
        fs.create_dir_all(directory)?;
        let note = format!("{ALIVE}{node_id}").into();
        Ok(Self { fs, directory: directory.into(), note, journal: Arc::default(), has_lost_status: Arc::default() })
    }

    fn path(&self) -> PathBuf {
        self.directory.join(JOURNAL)
    }

    /// Appends `records` with one write and one fsync.
    ///
    /// # Errors
    /// An I/O error. None of the records then takes effect, unless the machine crashes before the next append.
    pub(super) fn append(&self, records: &[Record]) -> io::Result<()> {
        let mut journal = self.journal.lock();
        let mut bytes = Vec::new();
        journal.unwritten.iter().chain(records).try_for_each(|record| record.write(&mut bytes))?;
        if bytes.is_empty() {
            return Ok(());
        }
        let too_long = journal.length > REWRITE_BYTES_MIN.max(journal.rewritten * REWRITE_FACTOR);
        let file = match journal.file.take() {
            Some(file) if !too_long => file,
            _ => self.rewrite(&mut journal)?,
        };
        if let Err(error) = file.write_all_at(&bytes, journal.length).and_then(|()| file.sync_data()) {
            // Best effort: if truncation fails, the next append compacts the records away.
            let _ = file.set_len(journal.length);
            return Err(error);
        }
        journal.length += bytes.len() as u64;
        journal.file = Some(file);
        journal.unwritten.clear();
        Ok(())
    }

    /// Has the effect of appending `removals`, but needs no free space. After an error, the next append includes them.
    pub(super) fn erase(&self, removals: &[Record]) -> io::Result<()> {
        let mut journal = self.journal.lock();
        let result = self.blank_lines(removals);

        if result.is_err() {
            journal.unwritten.extend_from_slice(removals);
            self.distrust_statuses();
        }
        result
    }

    /// Turns the lines that `removals` revoke into empty ones, which every release skips.
    fn blank_lines(&self, removals: &[Record]) -> io::Result<()> {
        let mut keys: BTreeSet<_> = removals.iter().map(Record::key).collect();
        for removal in removals {
            if let Record::CheckGone(id) = removal {
                keys.insert((RecordKind::Status, id));
            }
        }

        let file = match self.fs.open(&self.path(), Open::Existing) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };

        let mut offset = 0;
        let mut revoked = Vec::new();
        for line in fs::read_all(&*file)?.split(|byte| *byte == b'\n') {
            if let Ok(record) = Record::read(line)
                && record.is_retained()
                && keys.contains(&record.key())
            {
                revoked.push((record.key().0, offset, line.len()));
            }
            offset += line.len() as u64 + 1;
        }

        // Services first: one that a crash left without its checks would pass.
        revoked.sort_unstable();
        for of_one_kind in revoked.chunk_by(|one, other| one.0 == other.0) {
            for (_, offset, length) in of_one_kind {
                file.write_all_at(&vec![b'\n'; *length], *offset)?;
            }
            file.sync_data()?;
        }
        Ok(())
    }

    /// Makes the next start treat every persisted status as expired, because one of them is outdated.
    pub(super) fn distrust_statuses(&self) {
        self.has_lost_status.store(true, Ordering::Relaxed);

        // Either may not exist.
        let _ = self.fs.note(&self.note, None);
        let _ = self.fs.open(&self.directory.join(STOPPED), Open::Existing).and_then(|file| file.set_len(0));
    }

    /// Ends [`Self::distrust_statuses`], unless a removal is still unwritten. If it returns true, the caller must persist
    /// every status before the next heartbeat.
    pub(super) fn take_lost_status(&self) -> bool {
        if !self.has_lost_status.load(Ordering::Relaxed) {
            return false;
        }

        let Some(journal) = self.journal.try_lock() else { return false };
        journal.unwritten.is_empty() && self.has_lost_status.swap(false, Ordering::Relaxed)
    }

    /// Compacts the journal.
    fn rewrite(&self, journal: &mut Journal) -> io::Result<Arc<dyn File>> {
        let mut bytes = Vec::new();
        self.lines(journal.length)?.values().try_for_each(|record| record.write(&mut bytes))?;
        let path = self.path();
        write_whole(&*self.fs, &path, &bytes)?;
        (journal.length, journal.rewritten) = (bytes.len() as u64, bytes.len() as u64);
        self.fs.open(&path, Open::Existing)
    }

    /// Replays the first `length` bytes of the journal and returns the live records by key.
    fn lines(&self, length: u64) -> io::Result<BTreeMap<(RecordKind, String), Record>> {
        let mut retained = BTreeMap::new();
        let path = self.path();
        let file = match self.fs.open(&path, Open::Existing) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(retained),
            Err(error) => return Err(error),
        };
        let there = file.len()?;
        if there > JOURNAL_BYTES_MAX {
            let text = format!("{} has {there} bytes, which exceeds the limit of {JOURNAL_BYTES_MAX}", path.display());
            return Err(io::Error::other(text));
        }
        let mut bytes = fs::read_all(&*file)?;
        bytes.truncate(usize::try_from(length).unwrap_or(usize::MAX));
        let lines: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').collect();
        for (number, line) in lines.iter().enumerate().filter(|(_, line)| !line.is_empty()) {
            match Record::read(line) {
                Ok(record) => {
                    let (kind, id) = record.key();
                    let key = (kind, id.to_owned());
                    if let Record::CheckGone(id) = &record {
                        retained.remove(&(RecordKind::Status, id.clone()));
                    }
                    if record.is_retained() {
                        retained.insert(key, record);
                    } else {
                        retained.remove(&key);
                    }
                }
                // A torn write from a crash. It was never acknowledged.
                Err(_) if number + 1 == lines.len() => {}
                Err(problem) => {
                    tracing::error!(path = %path.display(), line = number + 1, problem, "skipping corrupt record");
                }
            }
        }
        Ok(retained)
    }

    /// Imports a Consul agent's registrations from the same directory, unless a journal already exists.
    ///
    /// # Errors
    /// An I/O error.
    pub(super) fn inherit(&self, unix_millis: u64) -> io::Result<()> {
        match self.fs.open(&self.path(), Open::Existing) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => return other.map(drop),
        }
        let records = consul_import::read(&*self.fs, &self.directory, unix_millis / 1000)?;
        if records.is_empty() {
            return Ok(());
        }
        self.append(&records)?;
        tracing::info!(records = records.len(), "imported services and checks from Consul's data directory");
        // The imported check statuses are valid as of now.
        self.mark_stopped(unix_millis)
    }

    /// Loads all persisted state. Called once, before any append.
    ///
    /// # Errors
    /// An I/O error.
    pub(super) fn load(&self) -> io::Result<PersistedState> {
        let mut persisted = PersistedState { alive: self.last_alive()?, ..PersistedState::default() };
        for record in self.lines(u64::MAX)?.into_values() {
            match record {
                Record::Service(service) => persisted.services.push(*service),
                Record::Check(check) => persisted.checks.push(*check),
                Record::Status(status) => persisted.statuses.push(status),
                Record::Exposed(ports) => persisted.exposed = ports,
                Record::ServiceGone(_) | Record::CheckGone(_) | Record::StatusGone(_) => {}
            }
        }
        self.journal.lock().length = u64::MAX;
        Ok(persisted)
    }

    /// Records a heartbeat in the host's memory, without touching the disk.
    ///
    /// # Errors
    /// The host has no such memory-backed storage.
    pub(super) fn note_alive(&self, unix_millis: u64) -> io::Result<()> {
        if self.has_lost_status.load(Ordering::Relaxed) {
            return Ok(());
        }

        self.fs.note(&self.note, Some(&unix_millis.to_be_bytes()))
    }

    /// Persists the time at which the agent stops.
    ///
    /// # Errors
    /// An I/O error.
    pub(super) fn mark_stopped(&self, unix_millis: u64) -> io::Result<()> {
        if self.has_lost_status.load(Ordering::Relaxed) {
            return Ok(());
        }

        let file = self.fs.open(&self.directory.join(STOPPED), Open::OrCreate)?;
        file.write_all_at(&unix_millis.to_be_bytes(), 0)?;
        // The heartbeat is obsolete now, and may not exist.
        let _ = self.fs.note(&self.note, None);
        Ok(())
    }

    /// Returns the last known time at which the agent ran.
    fn last_alive(&self) -> io::Result<Option<u64>> {
        let stopped = match self.fs.open(&self.directory.join(STOPPED), Open::Existing) {
            Ok(file) => Some(fs::read_all(&*file)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        // There is no heartbeat after a reboot, or on a host that cannot store one.
        let marks = [stopped, self.fs.noted(&self.note).ok()].into_iter().flatten();
        Ok(marks.filter_map(|mark| mark.try_into().ok().map(u64::from_be_bytes)).max())
    }

    /// Persists the agent's own tokens, by kind.
    pub(super) fn keep_tokens(&self, tokens: &BTreeMap<String, String>) -> io::Result<()> {
        let bytes = serde_json::to_vec(tokens).map_err(io::Error::other)?;
        write_whole(&*self.fs, &self.directory.join(TOKENS), &bytes)
    }

    /// Loads the agent's persisted tokens, by kind.
    pub(super) fn load_tokens(&self) -> io::Result<BTreeMap<String, String>> {
        match self.fs.open(&self.directory.join(TOKENS), Open::Existing) {
            Ok(file) => serde_json::from_slice(&fs::read_all(&*file)?).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_runtime::fs::{Crash, Fault, MemoryFs};

    use super::*;

    fn check(name: &str, output: &str) -> Record {
        let definition = CheckDefinition { name: name.into(), ..CheckDefinition::default() };
        Record::Check(Box::new(PersistedCheck { definition, status: CheckStatus::Passing, output: output.into() }))
    }

    fn open(fs: &MemoryFs) -> (JournalStore, PersistedState) {
        let store = JournalStore::open(Arc::new(fs.clone()), Path::new("/data"), "id").unwrap();
        let persisted = store.load().unwrap();
        (store, persisted)
    }

    fn outputs(persisted: &PersistedState) -> Vec<&str> {
        persisted.checks.iter().map(|check| check.output.as_str()).collect()
    }

    #[test]
    fn upserts_and_deletions_survive_crash() {
        let fs = MemoryFs::new();
        let (store, _) = open(&fs);
        store.append(&[check("a", "one"), check("b", "other")]).unwrap();
        store.append(&[check("a", "two"), Record::CheckGone("b".into())]).unwrap();
        fs.crash(Crash::DropUnsynced);
        let (store, persisted) = open(&fs);
        assert_eq!(outputs(&persisted), ["two"]);
        store.append(&[check("c", "three")]).unwrap();
        fs.crash(Crash::DropUnsynced);
        assert_eq!(outputs(&open(&fs).1), ["two", "three"]);
    }

    #[test]
    fn corrupt_and_torn_lines_are_skipped() {
        let fs = MemoryFs::new();
        let (store, _) = open(&fs);
        for name in ["a", "b", "c"] {
            store.append(&[check(name, name)]).unwrap();
        }
        let path = Path::new("/data/registrations.journal");
        let file = fs.open(path, Open::Existing).unwrap();
        let line = file.len().unwrap() / 3;
        fs.flip(path, line + 30, 1);
        file.write_all_at(b"0123", line * 3).unwrap();
        let (store, persisted) = open(&fs);
        assert_eq!(outputs(&persisted), ["a", "c"]);
        store.append(&[check("d", "d")]).unwrap();
        assert_eq!(outputs(&open(&fs).1), ["a", "c", "d"]);
    }

    #[test]
    fn failed_append_is_discarded_and_earlier_records_survive() {
        let fs = MemoryFs::new();
        let (store, _) = open(&fs);
        let mut written = Vec::new();
        for step in 0..12 {
            let name = format!("{step:02}");
            fs.fail_from(step, Fault::Device);
            if store.append(&[check(&name, &name)]).is_ok() {
                written.push(name);
            }
            fs.heal();
        }
        assert!(!written.is_empty() && written.len() < 12, "{written:?}");
        store.append(&[check("last", "last")]).unwrap();
        written.push("last".into());
        fs.crash(Crash::DropUnsynced);
        assert_eq!(outputs(&open(&fs).1), written);
    }

    #[test]
    fn mostly_obsolete_journal_is_compacted() {
        let fs = MemoryFs::new();
        let (store, _) = open(&fs);
        let long = "x".repeat(4000);
        for _ in 0..1000 {
            store.append(&[check("a", &long)]).unwrap();
        }
        let length = fs.open(Path::new("/data/registrations.journal"), Open::Existing).unwrap().len().unwrap();
        assert!(length < 2 * REWRITE_BYTES_MIN, "{length}");
        assert_eq!(outputs(&open(&fs).1), [long.as_str()]);
    }
}
