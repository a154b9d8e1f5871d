//! Spreads bulk disk work over time, so that the log's fsync never waits for more than a small piece of it.

use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::fs::File;

/// How much of a snapshot is written between two fsyncs.
pub(super) const WRITTEN_AT_ONCE: u64 = 256 << 10;
/// How much of a removed file is freed at a time. With the `discard` mount option, that occupies the disk too.
const FREED_AT_ONCE: u64 = 1 << 20;
/// The pause after each piece.
const PAUSE: Duration = Duration::from_millis(5);

/// Blocks this thread between two pieces.
pub(super) fn pause() {
    std::thread::sleep(PAUSE);
}

/// Frees the space of removed `files` piece by piece, in a thread that ends with the last of them.
///
/// A file that has another name or another clone of its handle is only closed. The caller must know that this process
/// has not opened it a second time.
pub(super) fn free(mut files: Vec<Arc<dyn File>>) {
    files.retain(|file| Arc::strong_count(file) == 1 && file.is_unlinked());
    if files.is_empty() {
        return;
    }
    let shrink_all = move || files.into_iter().for_each(|file| shrink(&*file));
    if let Err(error) = std::thread::Builder::new().name("raft-free".to_owned()).spawn(shrink_all) {
        tracing::debug!(%error, "failed to start a thread; freed the removed files at once");
    }
}

/// Closing the file frees the rest, also after an error.
fn shrink(file: &dyn File) {
    let mut len = file.len().unwrap_or_default();
    while len > FREED_AT_ONCE && file.set_len(len - FREED_AT_ONCE).is_ok() {
        len -= FREED_AT_ONCE;
        pause();
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;

    use lictor_runtime::fs::{Fs, Open, RealFs};

    use super::*;

    pub(in crate::raft) const LARGE: usize = 4 * FREED_AT_ONCE as usize;

    /// Waits until `file` has been freed down to its last piece.
    pub(in crate::raft) fn assert_freed(file: &dyn File) {
        let is_freed = |_| {
            pause();
            file.len().unwrap() <= FREED_AT_ONCE
        };
        assert!((0..4000).any(is_freed), "{} bytes are left", file.len().unwrap());
    }

    #[test]
    fn frees_only_files_without_another_name_or_user() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let create = |path: &Path| {
            std::fs::write(path, vec![1; LARGE]).unwrap();
            RealFs.open(path, Open::Existing).unwrap()
        };
        let [linked, shared, unused] = ["linked", "shared", "unused"].map(|name| create(&path(name)));
        std::fs::hard_link(path("linked"), path("backup")).unwrap();
        let observer = RealFs.open(&path("unused"), Open::Existing).unwrap();
        ["linked", "shared", "unused"].into_iter().for_each(|name| RealFs.remove(&path(name)).unwrap());
        free(vec![linked, Arc::clone(&shared), unused]);
        // The files are freed in order.
        assert_freed(&*observer);
        assert_eq!(std::fs::read(path("backup")).unwrap().len(), LARGE);
        assert_eq!(shared.len().unwrap(), LARGE as u64);
    }
}
