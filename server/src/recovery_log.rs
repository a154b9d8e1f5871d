//! The audit log of quorum recoveries, as JSON lines in the data directory.
//!
//! Invariants
//! - The entry that announces a recovery is fsynced before the recovery starts.

use std::io;
use std::path::Path;

use lictor_runtime::Clock;
use lictor_runtime::fs::{Fs, Open, read_all};
use lictor_types::Timestamp;
use serde::{Deserialize, Serialize};

use crate::raft::{Holding, Server, ServerId};

/// The file, in the data directory.
pub const RECORD: &str = "recoveries.jsonl";

/// One entry of the recovery log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// When, as RFC 3339.
    pub time: String,
    /// Who did it.
    pub by: String,
    /// `begun`, `done`, or `failed: ` followed by the error.
    pub state: String,
    /// The release that did it.
    pub release: String,
    /// The server whose directory it is.
    pub server: String,
    /// Its cluster, if it knew it.
    pub cluster: Option<String>,
    /// Term and index of the last entry it held.
    pub last: (u64, u64),
    /// The voters after the recovery: id, name and address.
    pub voters: Vec<(String, String, String)>,
    /// The servers that were removed permanently.
    pub removed: Vec<String>,
}

impl Recovery {
    /// Creates the entry for a recovery that is about to start.
    pub(crate) fn begun<'a>(
        by: &str,
        holding: &Holding,
        voters: impl Iterator<Item = (&'a ServerId, &'a Server)>,
        removed: &[ServerId],
        clock: &dyn Clock,
    ) -> Self {
        Self {
            time: Timestamp::from(clock.now()).to_rfc3339(),
            by: by.to_owned(),
            state: "begun".to_owned(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            server: holding.id.to_string(),
            cluster: holding.cluster_id.clone(),
            last: holding.last,
            voters: voters.map(|(id, it)| (id.to_string(), it.name.clone(), it.address.clone())).collect(),
            removed: removed.iter().map(ToString::to_string).collect(),
        }
    }

    /// Appends this entry to the log in `data_dir` and fsyncs it.
    pub(crate) fn write(&self, fs: &dyn Fs, data_dir: &Path) -> io::Result<()> {
        let file = fs.open(&data_dir.join(RECORD), Open::OrCreate)?;
        let mut line = serde_json::to_vec(self)?;
        line.push(b'\n');
        file.write_all_at(&line, file.len()?)?;
        file.sync_data()?;
        fs.sync_dir(data_dir)
    }

    /// Runs `recover` between its start and end entries.
    pub(crate) fn around<E: std::fmt::Display>(
        &self,
        fs: &dyn Fs,
        data_dir: &Path,
        recover: impl FnOnce() -> Result<(), E>,
    ) -> io::Result<Result<(), E>> {
        self.write(fs, data_dir)?;
        let recovered = recover();
        let state = match &recovered {
            Ok(()) => "done".to_owned(),
            Err(error) => format!("failed: {error}"),
        };
        let written = Self { state, ..self.clone() }.write(fs, data_dir);
        // The recovery has already happened, so failing to log its end is not an error.
        if let Err(error) = written {
            tracing::warn!(%error, "failed to write the final recovery log entry");
        }
        Ok(recovered)
    }
}

/// Returns the last readable entry of the log in `data_dir`.
pub fn last(fs: &dyn Fs, data_dir: &Path) -> Option<Recovery> {
    let bytes = fs.open(&data_dir.join(RECORD), Open::Existing).and_then(|file| read_all(&*file)).ok()?;
    bytes.split(|byte| *byte == b'\n').rev().find_map(|line| serde_json::from_slice(line).ok())
}

#[cfg(test)]
mod tests {
    use lictor_runtime::fs::MemoryFs;

    use super::*;

    fn recovery() -> Recovery {
        Recovery {
            time: "2026-11-22T17:05:00Z".into(),
            by: "ann (uid 7)".into(),
            state: "begun".into(),
            release: "0.1.0".into(),
            server: "a".into(),
            cluster: None,
            last: (3, 70),
            voters: vec![("a".into(), "s1".into(), "10.0.0.1:8300".into())],
            removed: vec!["b".into()],
        }
    }

    #[test]
    fn recovery_is_logged_before_and_after() {
        let (fs, directory) = (MemoryFs::new(), Path::new("/data"));
        fs.create_dir_all(directory).unwrap();
        assert_eq!(last(&fs, directory), None);
        let done = recovery().around(&fs, directory, || {
            assert_eq!(last(&fs, directory), Some(recovery()));
            Ok::<_, String>(())
        });
        assert_eq!(done.unwrap(), Ok(()));
        assert_eq!(last(&fs, directory).unwrap().state, "done");
        let failed = recovery().around(&fs, directory, || Err("the disk is full"));
        assert_eq!(failed.unwrap(), Err("the disk is full"));
        assert_eq!(last(&fs, directory).unwrap().state, "failed: the disk is full");
        let file = fs.open(&directory.join(RECORD), Open::Existing).unwrap();
        assert_eq!(read_all(&*file).unwrap().iter().filter(|byte| **byte == b'\n').count(), 4);
    }

    #[test]
    fn recovery_does_not_run_if_it_cannot_be_logged() {
        let recovered = recovery().around(&MemoryFs::new(), Path::new("/nowhere"), || -> Result<(), String> {
            panic!("it was done");
        });
        assert!(recovered.is_err());
    }
}
