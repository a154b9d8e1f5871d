//! The data directory of a server: its lock, its identity, and where the log and the snapshots are.
//!
//! Invariants
//! - One process uses the directory at a time.
//! - The identity is made once, with the directory, and never changes. An emptied directory is a new server.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lictor_runtime::Rng;
use lictor_runtime::fs::{Fs, Open, read_all, write_whole};
use parking_lot::Mutex;
use thiserror::Error;

use super::log::REMEDY;
use super::types::ServerId;

const LOCK: &str = "server.lock";
const META: &str = "server.meta";
/// Marks a directory whose log is readable but must not be used. It holds the reason.
const DAMAGED: &str = "server.damaged";
const FIRST_LINE: &str = "lictor-server 1";

/// Why a data directory cannot be used.
#[derive(Debug, Error)]
pub enum DataDirectoryError {
    /// An I/O operation failed.
    #[error(
        "cannot {what} {path}; data_dir must be a writable directory with free space: {source}",
        path = .path.display()
    )]
    Io {
        /// The operation.
        what: &'static str,
        /// Its path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// Another process uses it.
    #[error(
        "the data directory {path} is used by another process: give each server one of its own",
        path = .path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The directory belongs to a different server id than the configured one.
    #[error(
        "node_id says {wanted}, but the data directory {path} belongs to the server {held}: remove node_id to keep \
         that identity, or use an empty data directory",
        path = .path.display()
    )]
    AnotherServer {
        /// The directory.
        path: PathBuf,
        /// The id in the directory.
        held: ServerId,
        /// The configured id.
        wanted: ServerId,
    },
    /// The identity cannot be read, or the log lost acknowledged entries.
    #[error(
        "{path} is damaged: {why}. {REMEDY}",
        path = .path.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
}

/// A data directory that this process holds.
pub struct DataDirectory {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    server_id: ServerId,
    cluster_id: Mutex<Option<String>>,
    _lock: Box<dyn Send + Sync>,
}

impl DataDirectory {
    /// Locks the directory `path`, creating it and a server id if needed.
    ///
    /// # Errors
    /// Another process holds it, it cannot be read or written, or the identity in it is damaged.
    pub fn open(fs: Arc<dyn Fs>, path: &Path, rng: &dyn Rng) -> Result<Self, DataDirectoryError> {
        Self::open_as(fs, path, None, rng)
    }

    /// Like `open`, with a configured id. A new directory adopts the id, and an existing one must match it.
    ///
    /// # Errors
    /// As [`DataDirectory::open`], and when the directory is another server's.
    pub fn open_as(
        fs: Arc<dyn Fs>,
        path: &Path,
        requested: Option<ServerId>,
        rng: &dyn Rng,
    ) -> Result<Self, DataDirectoryError> {
        let failed = |what, path: &Path| {
            let path = path.to_path_buf();
            move |source| DataDirectoryError::Io { what, path, source }
        };
        fs.create_dir_all(path).map_err(failed("create", path))?;
        let lock = fs.lock(&path.join(LOCK)).map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => DataDirectoryError::InUse { path: path.to_path_buf() },
            _ => DataDirectoryError::Io { what: "lock", path: path.join(LOCK), source },
        })?;
        if let Ok(mark) = fs.open(&path.join(DAMAGED), Open::Existing) {
            let why = read_all(&*mark).map_err(failed("read", &path.join(DAMAGED)))?;
            let why = String::from_utf8_lossy(&why).into_owned();
            return Err(DataDirectoryError::Damaged { path: path.to_path_buf(), why });
        }
        for name in ["log", "snapshots"] {
            fs.create_dir_all(&path.join(name)).map_err(failed("create", &path.join(name)))?;
        }
        let meta = path.join(META);
        let found = match fs.open(&meta, Open::Existing).and_then(|file| read_all(&*file)) {
            Ok(bytes) => Some(parse(&bytes).map_err(|why| DataDirectoryError::Damaged { path: meta.clone(), why })?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) => return Err(DataDirectoryError::Io { what: "read", path: meta, source }),
        };
        let (server_id, cluster_id) = match &found {
            Some((held, cluster_id)) => match requested.filter(|requested| requested != held) {
                Some(requested) => {
                    return Err(DataDirectoryError::AnotherServer {
                        path: path.to_path_buf(),
                        held: *held,
                        wanted: requested,
                    });
                }
                None => (*held, cluster_id.clone()),
            },
            None => {
                let log = path.join("log");
                if !fs.list(&log).map_err(failed("list", &log))?.is_empty() {
                    let why = "it is missing, but there is a log".to_owned();
                    return Err(DataDirectoryError::Damaged { path: meta, why });
                }
                let mut bytes = [0; 16];
                rng.fill(&mut bytes);
                bytes[6] = (bytes[6] & 0x0f) | 0x40;
                bytes[8] = (bytes[8] & 0x3f) | 0x80;
                (requested.unwrap_or(ServerId(bytes)), None)
            }
        };
        let directory =
            Self { fs, path: path.to_path_buf(), server_id, cluster_id: Mutex::new(cluster_id), _lock: lock };
        if found.is_none() {
            directory.save(None)?;
        }
        Ok(directory)
    }

    fn save(&self, cluster_id: Option<&str>) -> Result<(), DataDirectoryError> {
        let (meta, text) = (self.path.join(META), render(self.server_id, cluster_id));
        write_whole(&*self.fs, &meta, text.as_bytes()).map_err(|source| DataDirectoryError::Io {
            what: "write",
            path: meta,
            source,
        })
    }

    /// The identity of the server.
    pub fn server_id(&self) -> ServerId {
        self.server_id
    }

    /// The cluster that the server belongs to, once it is known.
    pub fn cluster_id(&self) -> Option<String> {
        self.cluster_id.lock().clone()
    }

    /// Durably records the server's cluster id. Connections from servers of other clusters are rejected from then on.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn set_cluster_id(&self, cluster_id: &str) -> Result<(), DataDirectoryError> {
        let mut known = self.cluster_id.lock();
        if known.as_deref() != Some(cluster_id) {
            self.save(Some(cluster_id))?;
            *known = Some(cluster_id.to_owned());
        }
        Ok(())
    }

    /// Like [`Self::set_cluster_id`], but an id that is already recorded stays.
    pub(crate) fn adopt_cluster_id(&self, cluster_id: &str) -> Result<(), DataDirectoryError> {
        let mut recorded = self.cluster_id.lock();
        if recorded.is_none() {
            self.save(Some(cluster_id))?;
            *recorded = Some(cluster_id.to_owned());
        }
        Ok(())
    }

    /// Makes every later [`DataDirectory::open`] fail as damaged, for this reason.
    pub(super) fn mark_damaged(&self, why: &str) -> io::Result<()> {
        write_whole(&*self.fs, &self.path.join(DAMAGED), why.as_bytes())
    }

    pub(crate) fn fs(&self) -> Arc<dyn Fs> {
        self.fs.clone()
    }

    pub(super) fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    pub(crate) fn snapshots(&self) -> PathBuf {
        self.path.join("snapshots")
    }
}

fn render(server_id: ServerId, cluster_id: Option<&str>) -> String {
    let body = format!("{FIRST_LINE}\nid {server_id}\ncluster {}\n", cluster_id.unwrap_or("-"));
    format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes()))
}

fn parse(bytes: &[u8]) -> Result<(ServerId, Option<String>), String> {
    let text = std::str::from_utf8(bytes).map_err(|_| "it is not text".to_owned())?;
    let mut lines = text.lines();
    if lines.next() != Some(FIRST_LINE) {
        return Err(format!("it does not begin with {FIRST_LINE:?}"));
    }
    let mut field = |name: &str| {
        let line = lines.next().unwrap_or_default();
        line.strip_prefix(name)
            .map(|value| value.trim().to_owned())
            .ok_or_else(|| format!("the line {name:?} is missing"))
    };
    let id: ServerId = field("id ")?.parse().map_err(|error| format!("{error}"))?;
    let cluster = Some(field("cluster ")?).filter(|cluster| cluster != "-");
    field("checksum ")?;
    if render(id, cluster.as_deref()).as_bytes() != bytes {
        return Err("its checksum does not match".to_owned());
    }
    Ok((id, cluster))
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SeededRng;
    use lictor_runtime::fs::{Crash, MemoryFs};

    use super::*;

    fn open(fs: &MemoryFs, seed: u64) -> Result<DataDirectory, DataDirectoryError> {
        DataDirectory::open(Arc::new(fs.clone()), Path::new("/data"), &SeededRng::new(seed))
    }

    #[test]
    fn the_identity_is_made_once_and_survives_a_crash() {
        let fs = MemoryFs::new();
        let directory = open(&fs, 1).unwrap();
        let id = directory.server_id();
        directory.set_cluster_id("c1").unwrap();
        fs.crash(Crash::DropUnsynced);
        drop(directory);
        let directory = open(&fs, 2).unwrap();
        assert_eq!((directory.server_id(), directory.cluster_id()), (id, Some("c1".to_owned())));
    }

    #[test]
    fn configured_id_is_persisted_and_mismatch_is_rejected() {
        let fs = MemoryFs::new();
        let as_server =
            |requested| DataDirectory::open_as(Arc::new(fs.clone()), Path::new("/data"), requested, &SeededRng::new(1));
        let (id, other) = (ServerId([7; 16]), ServerId([8; 16]));
        assert_eq!(as_server(Some(id)).unwrap().server_id(), id);
        assert_eq!(as_server(None).unwrap().server_id(), id);
        let error = as_server(Some(other)).err().unwrap().to_string();
        assert!(error.contains(&format!("belongs to the server {id}")), "{error}");
    }

    #[test]
    fn one_process_holds_it_at_a_time() {
        let fs = MemoryFs::new();
        let held = open(&fs, 1).unwrap();
        assert!(matches!(open(&fs, 2), Err(DataDirectoryError::InUse { .. })));
        drop(held);
        open(&fs, 3).unwrap();
    }

    #[test]
    fn corrupt_identity_file_is_detected() {
        let fs = MemoryFs::new();
        drop(open(&fs, 1).unwrap());
        let path = Path::new("/data").join(META);
        let len = fs.open(&path, Open::Existing).unwrap().len().unwrap();
        for at in 0..len {
            let fs = fs.copy();
            fs.flip(&path, at, 0x01);
            assert!(matches!(open(&fs, 2), Err(DataDirectoryError::Damaged { .. })), "byte {at}");
        }
    }
}
