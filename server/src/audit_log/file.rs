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

    let longest = lines.lines().map(str::len).max().unwrap_or_default();
    let cut = cut_line(path, before.len(), longest);
    file.write_all(&continuation(&cut, lines))?;
    file.sync_data()
}

/// What follows the file's last newline, if a full disk or a crash has cut its last line. Of a line that is longer
/// than `longest`, only the end is read. A file that we may only write counts as complete.
fn cut_line(path: &str, length: u64, longest: usize) -> Vec<u8> {
    let start = length.saturating_sub(longest as u64 + 1);
    let mut end = vec![0; (length - start) as usize];
    if File::open(path).and_then(|file| file.read_exact_at(&mut end, start)).is_err() {
        return Vec::new();
    }

    end.rsplit(|byte| *byte == b'\n').next().unwrap_or_default().to_vec()
}

/// The bytes that append `lines` to a file that ends with `cut`.
fn continuation(cut: &[u8], lines: &str) -> Vec<u8> {
    if cut.is_empty() {
        return lines.into();
    }

    // A failed write is repeated, so the cut line is among `lines`.
    let mut lines: Vec<&[u8]> = lines.split_inclusive('\n').map(str::as_bytes).collect();
    let rest = match lines.iter().position(|line| line.starts_with(cut)) {
        Some(position) => &lines.remove(position)[cut.len()..],
        // Its record was lost in a crash. The remnant must not swallow the next line.
        None => b"\n",
    };
    [rest, &lines.concat()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_write_completes_the_line_that_was_cut() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit").display().to_string();
        let lines = "{\"Name\":\"größe\"}\n{\"Name\":\"b\"}\n{\"Index\":3}\n";

        for written in 0..lines.len() {
            std::fs::write(&path, [b"{}\n", &lines.as_bytes()[..written]].concat()).unwrap();
            append(&path, lines).unwrap();

            let stored = std::fs::read_to_string(&path).unwrap();
            assert!(stored.lines().all(|line| line.parse::<serde_json::Value>().is_ok()), "{written}: {stored}");
            assert!(lines.lines().all(|line| stored.lines().any(|other| other == line)), "{written}: {stored}");
        }
    }
}
