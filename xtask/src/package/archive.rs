//! Reproducible tar archives: sorted entries with a fixed timestamp, owned by root unless stated otherwise.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;

use anyhow::Result;
use flate2::Compression;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

/// 2000-01-01. GNU tar warns about a timestamp of zero.
const MTIME: u64 = 946_684_800;

/// The contents of an archive, by relative path. Parent directories are added implicitly.
#[derive(Default)]
pub(super) struct Archive(BTreeMap<String, Entry>);

enum Entry {
    Directory { mode: u32, owner: u64 },
    File { mode: u32, bytes: Vec<u8> },
    Symlink { target: String },
}

impl Archive {
    pub(super) fn file(&mut self, path: &str, bytes: Vec<u8>) {
        self.insert(path, Entry::File { mode: 0o644, bytes });
    }

    pub(super) fn executable(&mut self, path: &str, bytes: Vec<u8>) {
        self.insert(path, Entry::File { mode: 0o755, bytes });
    }

    /// `owner` is the ID of both its user and its group.
    pub(super) fn directory(&mut self, path: &str, mode: u32, owner: u64) {
        self.insert(path, Entry::Directory { mode, owner });
    }

    pub(super) fn symlink(&mut self, path: &str, target: &str) {
        self.insert(path, Entry::Symlink { target: target.to_owned() });
    }

    /// Adds the files below `directory` at `path`, recursively.
    pub(super) fn tree(&mut self, path: &str, directory: &Path) -> Result<()> {
        for source in super::list(directory)? {
            let path = format!("{path}/{}", source.file_name().unwrap_or_default().display());
            if source.is_dir() {
                self.tree(&path, &source)?;
            } else {
                self.file(&path, super::read(&source)?);
            }
        }
        Ok(())
    }

    /// Moves everything into one top-level directory.
    pub(super) fn below(self, directory: &str) -> Self {
        let mut moved = Self::default();
        self.0.into_iter().for_each(|(path, entry)| moved.insert(&format!("{directory}/{path}"), entry));
        moved
    }

    pub(super) fn to_tar(&self) -> Result<Vec<u8>> {
        let mut builder = Builder::new(Vec::new());
        for (path, entry) in &self.0 {
            let (kind, mode, bytes) = match entry {
                Entry::Directory { mode, .. } => (EntryType::Directory, *mode, [].as_slice()),
                Entry::File { mode, bytes } => (EntryType::Regular, *mode, bytes.as_slice()),
                Entry::Symlink { .. } => (EntryType::Symlink, 0o777, [].as_slice()),
            };
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(mode);
            header.set_size(bytes.len() as u64);
            header.set_mtime(MTIME);
            let owner = if let Entry::Directory { owner, .. } = entry { *owner } else { 0 };
            header.set_uid(owner);
            header.set_gid(owner);
            if let Entry::Symlink { target } = entry {
                header.set_link_name(target)?;
            }
            builder.append_data(&mut header, path, bytes)?;
        }
        Ok(builder.into_inner()?)
    }

    pub(super) fn to_tar_gz(&self) -> Result<Vec<u8>> {
        gzip(&self.to_tar()?)
    }

    fn insert(&mut self, path: &str, entry: Entry) {
        for (end, _) in path.match_indices('/') {
            self.0.entry(path[..end].to_owned()).or_insert(Entry::Directory { mode: 0o755, owner: 0 });
        }
        self.0.insert(path.to_owned(), entry);
    }
}

/// Compresses with a header that has neither a timestamp nor a file name.
pub(super) fn gzip(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes)?;
    Ok(encoder.finish()?)
}

/// Returns the SHA-256 digest in hexadecimal.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use std::io::Read as _;

    use super::*;

    pub(in crate::package) fn gunzip(bytes: &[u8]) -> Vec<u8> {
        let mut plain = Vec::new();
        flate2::read::GzDecoder::new(bytes).read_to_end(&mut plain).unwrap();
        plain
    }

    /// Returns the path, mode, and content or link target of each entry.
    pub(in crate::package) fn entries(tar: &[u8]) -> Vec<(String, u32, Vec<u8>)> {
        let mut listed = Vec::new();
        for entry in tar::Archive::new(tar).entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut bytes = entry.link_name_bytes().unwrap_or_default().into_owned();
            entry.read_to_end(&mut bytes).unwrap();
            listed.push((entry.path().unwrap().display().to_string(), entry.header().mode().unwrap(), bytes));
        }
        listed
    }

    #[test]
    fn archive_has_parent_directories_modes_and_links() {
        let mut archive = Archive::default();
        archive.executable("bin/lictor", b"ELF".into());
        archive.symlink("bin/kubectl-lictor", "lictor");
        let expected = [
            ("top", 0o755, ""),
            ("top/bin", 0o755, ""),
            ("top/bin/kubectl-lictor", 0o777, "lictor"),
            ("top/bin/lictor", 0o755, "ELF"),
        ];
        let listed = entries(&gunzip(&archive.below("top").to_tar_gz().unwrap()));
        assert_eq!(listed, expected.map(|(path, mode, content)| (path.into(), mode, content.into())));
    }

    #[test]
    fn insertion_order_does_not_change_the_bytes() {
        let long = format!("b/{}", "x".repeat(120));
        let build = |paths: [&str; 2]| {
            let mut archive = Archive::default();
            paths.iter().for_each(|path| archive.file(path, path.as_bytes().into()));
            archive.to_tar_gz().unwrap()
        };
        assert_eq!(build(["a", &long]), build([&long, "a"]));
    }
}
