//! Persistence of the Serf snapshot and the keyring file.
//!
//! Snapshot appends are small and go to the page cache; only a leave, a shutdown and a compaction fsync. Losing the
//! snapshot only loses the addresses to rejoin.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::fs::{File, Fs, Open, read_all, write_whole};

use crate::event::Event;
use crate::snapshot::Snapshot;
use crate::wire::serf::Clocks;

/// Minimum interval between snapshot flushes.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// A larger snapshot is not read.
const MAX_SNAPSHOT: u64 = 64 * 1024 * 1024;
/// Minimum interval between warnings about failed writes.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// The files of a member.
pub(super) struct Files {
    fs: Arc<dyn Fs>,
    snapshot: Option<SnapshotFile>,
    keyring: Option<PathBuf>,
}

struct SnapshotFile {
    path: PathBuf,
    file: Arc<dyn File>,
    length: u64,
    content: Snapshot,
    next_flush: Duration,
    warned_at: Option<Duration>,
}

impl Files {
    /// Opens the files and returns the snapshot's contents.
    pub(super) fn open(
        fs: Arc<dyn Fs>,
        snapshot: Option<PathBuf>,
        rejoin_after_leave: bool,
        keyring: Option<PathBuf>,
    ) -> io::Result<(Self, Snapshot)> {
        let Some(path) = snapshot else {
            return Ok((Self { fs, snapshot: None, keyring }, Snapshot::new(rejoin_after_leave)));
        };
        if let Some(directory) = path.parent() {
            fs.create_dir_all(directory)?;
        }
        let file = fs.open(&path, Open::OrCreate)?;
        let mut length = file.len()?;
        let mut content = Snapshot::new(rejoin_after_leave);
        if length <= MAX_SNAPSHOT {
            let bytes = read_all(&*file)?;
            content.replay(&String::from_utf8_lossy(&bytes));
            // Truncate a torn last line, or the next line (such as `leave`) would be appended to it.
            length = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end as u64 + 1);
            if length < bytes.len() as u64 {
                file.set_len(length)?;
            }
        } else {
            tracing::warn!(path = %path.display(), length, "gossip snapshot is too large; ignoring its contents");
        }
        let remembered = content.clone();
        let next_flush = Duration::ZERO;
        let snapshot = SnapshotFile { path, file, length, content, next_flush, warned_at: None };
        Ok((Self { fs, snapshot: Some(snapshot), keyring }, remembered))
    }

    pub(super) fn note(&mut self, event: &Event) {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.content.note(event);
        }
    }

    /// Persists the keys if a keyring file is configured.
    ///
    /// # Errors
    /// The write failed. The message is returned to the client that changed the keys.
    pub(super) fn persist_keys(&self, keys: &[String]) -> Result<(), String> {
        let Some(path) = &self.keyring else { return Ok(()) };
        let text = serde_json::to_vec_pretty(keys).map_err(io::Error::from);
        text.and_then(|text| write_whole(&*self.fs, path, &text)).map_err(|error| {
            tracing::error!(path = %path.display(), %error, "failed to write keyring file; a restart will use the old keys");
            format!("failed to write keyring file: {error}")
        })
    }

    /// When buffered snapshot lines are due to be flushed.
    pub(super) fn next_flush(&self, now: Duration) -> Duration {
        match &self.snapshot {
            Some(snapshot) if snapshot.content.has_lines() => snapshot.next_flush.max(now),
            _ => Duration::MAX,
        }
    }

    pub(super) fn flush_if_due(&mut self, now: Duration, clocks: Clocks) {
        let fs = self.fs.clone();
        let Some(snapshot) = &mut self.snapshot else { return };
        snapshot.content.note_clocks(clocks);
        if !snapshot.content.has_lines() || now < snapshot.next_flush {
            return;
        }
        snapshot.next_flush = now + FLUSH_INTERVAL;
        if let Err(error) = snapshot.flush(&*fs)
            && snapshot.warned_at.is_none_or(|last| now > last + WARN_INTERVAL)
        {
            snapshot.warned_at = Some(now);
            tracing::warn!(path = %snapshot.path.display(), %error, "failed to write gossip snapshot");
        }
    }

    pub(super) fn left(&mut self) {
        let fs = self.fs.clone();
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.content.leave();
            snapshot.finish(&*fs);
        }
    }

    pub(super) fn close(&mut self, clocks: Clocks) {
        let fs = self.fs.clone();
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.content.note_clocks(clocks);
            snapshot.finish(&*fs);
        }
    }
}

impl SnapshotFile {
    fn flush(&mut self, fs: &dyn Fs) -> io::Result<()> {
        let lines = self.content.take_lines();
        self.file.write_all_at(lines.as_bytes(), self.length)?;
        self.length += lines.len() as u64;
        if self.length > self.content.largest_file() {
            let compact = self.content.compacted();
            write_whole(fs, &self.path, compact.as_bytes())?;
            self.file = fs.open(&self.path, Open::Existing)?;
            self.length = compact.len() as u64;
        }
        Ok(())
    }

    fn finish(&mut self, fs: &dyn Fs) {
        if let Err(error) = self.flush(fs).and_then(|()| self.file.sync_data()) {
            tracing::warn!(path = %self.path.display(), %error, "failed to write gossip snapshot");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use lictor_runtime::fs::MemoryFs;

    use super::*;

    #[test]
    fn leave_after_torn_line_is_replayed() {
        let (fs, path) = (Arc::new(MemoryFs::new()), Path::new("/serf/local.snapshot"));
        let open = || Files::open(fs.clone(), Some(path.to_owned()), false, None).unwrap();
        open();
        let file = fs.open(path, Open::Existing).unwrap();
        file.write_all_at(b"alive: a 10.0.0.1:8301\nalive: b 10.0", 0).unwrap();
        let (mut files, remembered) = open();
        assert_eq!(remembered.alive.len(), 1);
        files.left();
        assert_eq!(read_all(&*file).unwrap(), b"alive: a 10.0.0.1:8301\nleave\n");
        assert!(open().1.alive.is_empty(), "a member that left must not rejoin");
    }
}
