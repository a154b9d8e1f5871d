//! Appends lines to the audit log's file.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

/// A larger file becomes `FILE.1`.
const FILE_BYTES_MAX: u64 = 100 * 1024 * 1024;
/// Group-readable, for log shippers.
const MODE: u32 = 0o640;
const STANDARD_OUTPUT: &str = "-";

/// Opens the file each time, so that another program can rotate it. On success, the lines are durable.
pub(super) fn append(path: &str, lines: &str) -> io::Result<()> {
    if path == STANDARD_OUTPUT {
        return io::stdout().lock().write_all(lines.as_bytes());
    }
    if std::fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > FILE_BYTES_MAX) {
        std::fs::rename(path, format!("{path}.1"))?;
    }

    let mut file = OpenOptions::new().append(true).create(true).mode(MODE).open(path)?;
    let before = file.metadata()?;
    // A pipe or a device can be neither synced nor truncated.
    if !before.is_file() || lines.is_empty() {
        return file.write_all(lines.as_bytes());
    }

    // A full disk or a crash may have cut the last line, which must not swallow the next.
    let separator = if ends_within_a_line(path, before.len()) { "\n" } else { "" };
    file.write_all([separator, lines].concat().as_bytes())?;
    file.sync_data()
}

/// A file that we may only write counts as complete.
fn ends_within_a_line(path: &str, length: u64) -> bool {
    let mut last = [0];
    length > 0 && File::open(path).and_then(|file| file.read_exact_at(&mut last, length - 1)).is_ok() && last != *b"\n"
}
