//! The `log_file` sink, with Consul's rotation scheme: the active file keeps its name, and a rotated file gets a
//! timestamp, as in `consul-1700000000000000000.log`.
//!
//! Invariants
//! - Logging never blocks on disk I/O. A writer thread drains a bounded queue, and overflow is dropped and counted.
//! - Only files that match the rotation naming scheme are ever deleted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lictor_config::LogFile;
use lictor_runtime::{Clock, SystemClock};
use parking_lot::{Condvar, Mutex};

use crate::output::Failure;

/// Capacity of the write queue.
const WAITING_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Group-readable, for log shippers.
const MODE: u32 = 0o640;

/// Handle for queueing lines to the log file.
#[derive(Clone)]
pub(super) struct FileSink(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Signalled when lines are queued or the writer becomes idle.
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: Vec<u8>,
    dropped: u64,
    is_writing: bool,
}

impl FileSink {
    /// Opens the file and starts the writer thread.
    ///
    /// # Errors
    /// The file cannot be opened. The error includes its path.
    pub(super) fn open(settings: &LogFile) -> Result<Self, Failure> {
        let mut file = Rotated::open(settings.clone())
            .map_err(Failure::because(format!("cannot write log_file {}", settings.path.display())))?;
        let shared = Arc::new(Shared::default());
        let outlet = Self(Arc::clone(&shared));
        let thread = std::thread::Builder::new().name("log-file".into()).spawn(move || shared.write_to(&mut file));
        thread.map_err(Failure::because("failed to spawn log writer thread"))?;
        Ok(outlet)
    }

    /// Queues complete lines.
    pub(super) fn take(&self, lines: &[u8]) {
        let mut queue = self.0.queue.lock();
        if queue.lines.len() + lines.len() > WAITING_BYTES_MAX {
            queue.dropped += 1;
            return;
        }
        queue.lines.extend_from_slice(lines);
        self.0.changed.notify_all();
    }

    /// Waits up to `limit` for the queue to be written.
    pub(super) fn settle(&self, limit: Duration) {
        let mut queue = self.0.queue.lock();
        let is_busy = |queue: &mut Queue| queue.is_writing || !queue.lines.is_empty();
        // Lines that are not written in time are lost at exit.
        self.0.changed.wait_while_for(&mut queue, is_busy, limit);
    }
}

impl Shared {
    /// The writer thread's loop. Never returns.
    fn write_to(&self, file: &mut Rotated) {
        let mut is_broken = false;
        loop {
            let (lines, dropped) = {
                let mut queue = self.queue.lock();
                queue.is_writing = false;
                self.changed.notify_all();
                self.changed.wait_while(&mut queue, |queue| queue.lines.is_empty());
                queue.is_writing = true;
                (std::mem::take(&mut queue.lines), std::mem::take(&mut queue.dropped))
            };
            let mut written = Ok(());
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                written = written.and(file.write(line, SystemClock.now()));
            }
            if dropped > 0 {
                tracing::warn!(lines = dropped, "log file writes are too slow; dropped lines");
            }
            // Report once, because this message goes to the same file.
            if let Err(error) = &written
                && !is_broken
            {
                tracing::error!(%error, file = %file.settings.path.display(), "failed to write log file");
            }
            is_broken = written.is_err();
        }
    }
}

/// A log file that rotates by size and age.
struct Rotated {
    settings: LogFile,
    file: File,
    bytes: u64,
    since: SystemTime,
}

impl Rotated {
    fn open(settings: LogFile) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).mode(MODE).open(&settings.path)?;
        let found = file.metadata()?;
        // If the file system has no creation time, the age starts now.
        let since = found.created().unwrap_or_else(|_| SystemClock.now());
        Ok(Self { settings, file, bytes: found.len(), since })
    }

    fn write(&mut self, line: &[u8], now: SystemTime) -> io::Result<()> {
        let is_full = self.settings.rotate_bytes.is_some_and(|most| self.bytes >= most);
        let is_old = now.duration_since(self.since).is_ok_and(|age| age >= self.settings.rotate_after);
        let turned = if is_full || is_old { self.rotate(now) } else { Ok(()) };
        // Write even if rotation failed: the old file is still open.
        self.file.write_all(line)?;
        self.bytes += line.len() as u64;
        turned
    }

    /// Rotates the file and deletes rotated files beyond the retention count.
    fn rotate(&mut self, now: SystemTime) -> io::Result<()> {
        let path = &self.settings.path;
        let nanos = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let (before, after) = parts(path);
        match fs::rename(path, path.with_file_name(format!("{before}{nanos}{after}"))) {
            // Tolerate a file that another process has removed.
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        *self = Self { since: now, ..Self::open(self.settings.clone())? };
        let Some(retained) = self.settings.kept_files else { return Ok(()) };
        let rotated_files = rotated_files(&self.settings.path)?;
        rotated_files.iter().take(rotated_files.len().saturating_sub(retained)).try_for_each(fs::remove_file)
    }
}

/// Returns the prefix and suffix around the timestamp in a rotated file's name.
fn parts(path: &Path) -> (String, String) {
    let part = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let extension = path.extension().map_or_else(|| "log".to_owned(), |extension| part(Some(extension)));
    (format!("{}-", part(path.file_stem())), format!(".{extension}"))
}

/// Lists the rotated files of `path`, oldest first.
fn rotated_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (before, after) = parts(path);
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let time =
            name.to_str().and_then(|name| name.strip_prefix(&before)?.strip_suffix(&after)?.parse::<u128>().ok());
        found.extend(time.map(|time| (time, entry.path())));
    }
    found.sort_unstable();
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(path: PathBuf) -> LogFile {
        LogFile { path, rotate_bytes: Some(6), rotate_after: Duration::from_secs(3600), kept_files: Some(2) }
    }

    fn names(directory: &Path) -> Vec<String> {
        let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    #[test]
    fn file_rotates_by_size_and_age_and_prunes_oldest() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("consul.log");
        fs::write(directory.path().join("consul-audit.log"), "of another process").unwrap();
        let at = |seconds: u64| UNIX_EPOCH + Duration::from_secs(seconds);
        let mut file = Rotated { since: at(10), ..Rotated::open(settings(path.clone())).unwrap() };
        for (line, seconds) in [("one\n", 11), ("two\n", 12), ("three\n", 13), ("four\n", 14), ("five\n", 3614)] {
            file.write(line.as_bytes(), at(seconds)).unwrap();
        }
        assert_eq!(fs::read_to_string(&path).unwrap(), "five\n");
        assert_eq!(
            names(directory.path()),
            ["consul-14000000000.log", "consul-3614000000000.log", "consul-audit.log", "consul.log"]
        );
        assert_eq!(fs::read_to_string(directory.path().join("consul-14000000000.log")).unwrap(), "three\n");
        assert_eq!(fs::read_to_string(directory.path().join("consul-3614000000000.log")).unwrap(), "four\n");
        let mut file = Rotated::open(LogFile { kept_files: Some(0), ..settings(path.clone()) }).unwrap();
        file.write(b"six\n", SystemClock.now()).unwrap();
        file.write(b"seven\n", SystemClock.now()).unwrap();
        assert_eq!(
            names(directory.path()),
            ["consul-audit.log", "consul.log"],
            "existing files count towards retention"
        );
        assert_eq!(parts(Path::new("/x/agent")), ("agent-".into(), ".log".into()));
    }

    #[test]
    fn queued_lines_are_flushed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        let outlet = FileSink::open(&LogFile { rotate_bytes: None, ..settings(path.clone()) }).unwrap();
        (0..100).for_each(|number| outlet.take(format!("{number}\n").as_bytes()));
        outlet.settle(Duration::from_secs(30));
        assert_eq!(fs::read_to_string(&path).unwrap().lines().count(), 100);
        let problem = FileSink::open(&settings("/no/such/directory/a.log".into())).err().unwrap().to_string();
        assert!(problem.contains("log_file /no/such/directory/a.log"), "{problem}");
    }
}
