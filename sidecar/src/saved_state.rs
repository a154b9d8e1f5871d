//! What a sidecar saves for its next process: one sealed file per record, in memory that outlasts the container.
//!
//! ```text
//! key-N             the records' key, sealed by the content of key file N
//! started           exists from the end of a start until the leave
//! login, leaf-*     credentials
//! topic-*, table    the last configuration
//! hosts-*           the addresses of the names that egress policies list
//! agent-*           the agent's journal, with the application's registrations
//! ```
//!
//! Invariants
//! - Other containers may see the directory, but cannot read or forge a record without a key file.
//! - A record is saved before its content takes effect. If that fails, the whole state is deleted, so a restart never
//!   brings back an older value.
//! - No failure here stops the sidecar. A missing or unreadable record is fetched from the servers.

mod agent_files;
mod records;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::SealKey;
use lictor_pod::restart::{STATE_VERSION, StateConfig};
use lictor_runtime::Rng;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

pub(crate) use agent_files::AgentFiles;
pub(crate) use records::{SavedLeaf, SavedTable};

/// The most memory that the files take. The application shares the file system, which usually has 64 MiB.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// The unit in which a file takes memory.
const PAGE_BYTES: usize = 4096;
/// Interval at which the key files are read again. The kubelet replaces one at a time, so the others cover the gap.
const KEY_INTERVAL: Duration = Duration::from_secs(10);

const KEY_PREFIX: &str = "key-";
const STARTED: &str = "started";
/// The file in which a record is written before it replaces the old one.
const TEMPORARY: &str = "new";

/// The saved state of one sidecar.
pub(crate) struct SavedState {
    config: StateConfig,
    key: SealKey,
    has_resumed: bool,
    files: Mutex<Files>,
}

#[derive(Default)]
struct Files {
    /// The memory of each record, by name.
    sizes: BTreeMap<String, usize>,
    /// The fingerprint of the key that seals each `key-N`.
    sealed_by: BTreeMap<usize, String>,
    /// Why nothing is saved any more.
    failure: Option<String>,
    /// Whether the process is about to exit, which must delete no record.
    is_exiting: bool,
}

impl SavedState {
    /// Opens the previous process' state, or else begins an empty one.
    pub(crate) fn open(config: StateConfig, rng: &dyn Rng) -> io::Result<Arc<Self>> {
        DirBuilder::new().recursive(true).mode(0o700).create(&config.directory)?;

        let previous_key = read_key(&config);
        let is_readable = previous_key.is_some();
        if !is_readable && config.directory.join(STARTED).exists() {
            tracing::warn!(
                "cannot open the saved state, because both tokens or its format have changed; starting without it"
            );
        }

        let key = previous_key.map_or_else(|| SealKey::generate(rng), Ok).map_err(io::Error::other)?;
        let mut state = Self { config, key, has_resumed: false, files: Mutex::default() };
        state.has_resumed = state.read(STARTED).is_some() && state.login().is_some();

        for file in fs::read_dir(&state.config.directory)? {
            let file = file?;
            let name = file.file_name().to_string_lossy().into_owned();

            // The application's registrations hold for any login.
            let is_independent = name.starts_with(KEY_PREFIX) || name.starts_with(agent_files::PREFIX);
            if state.has_resumed || (is_readable && is_independent) {
                state.files.get_mut().sizes.insert(name, in_pages(file.metadata()?.len() as usize));
            } else {
                fs::remove_file(file.path())?;
            }
        }

        state.seal_key();
        Ok(Arc::new(state))
    }

    /// Whether the previous process had started, and has not left the datacenter.
    pub(crate) fn has_resumed(&self) -> bool {
        self.has_resumed
    }

    /// Why the next process would not resume.
    pub(crate) fn obstacle(&self) -> Option<String> {
        self.seal_key();
        if let Some(failure) = &self.files.lock().failure {
            return Some(format!("its state is not saved: {failure}"));
        }

        let is_complete = read_key(&self.config).is_some() && self.read(STARTED).is_some() && self.login().is_some();
        (!is_complete).then(|| format!("its state in {} is incomplete", self.config.directory.display()))
    }

    /// Lets the next process resume.
    pub(crate) fn mark_started(&self) {
        self.write(STARTED, &[]);
    }

    /// Makes the next process log in, because this one's login ends.
    pub(crate) fn mark_left(&self) {
        self.remove(STARTED);
    }

    /// Retains the records whose users are dropped from now on.
    pub(crate) fn prepare_exit(&self) {
        self.seal_key();
        self.files.lock().is_exiting = true;
    }

    /// Follows the rotation of the key files until cancelled.
    pub(crate) async fn follow_key_files(self: Arc<Self>) {
        loop {
            tokio::time::sleep(KEY_INTERVAL).await;
            self.seal_key();
        }
    }

    /// Seals the records' key by each key file that has changed.
    fn seal_key(&self) {
        for (position, sealing) in sealing_keys(&self.config) {
            let previous = self.files.lock().sealed_by.insert(position, sealing.id().to_owned());
            if previous.as_deref() != Some(sealing.id()) {
                self.write_sealed(&format!("{KEY_PREFIX}{position}"), self.key.to_base64().as_bytes(), &sealing);
            }
        }
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        read_sealed(&self.config, name, &self.key)
    }

    fn write(&self, name: &str, value: &[u8]) {
        self.write_sealed(name, value, &self.key);
    }

    fn write_sealed(&self, name: &str, value: &[u8], key: &SealKey) {
        let mut files = self.files.lock();
        if files.failure.is_some() {
            return;
        }

        let mut write = || {
            let sealed = key.seal(value, &context(name)).map_err(io::Error::other)?;
            files.sizes.insert(name.to_owned(), in_pages(sealed.len()));
            if files.sizes.values().sum::<usize>() > BYTES_MAX {
                return Err(io::Error::other(format!("it exceeds {} MiB", BYTES_MAX >> 20)));
            }

            let temporary = self.config.directory.join(TEMPORARY);
            fs::write(&temporary, sealed)?;
            fs::rename(temporary, self.config.directory.join(name))
        };
        if let Err(error) = write() {
            self.abandon(&mut files, &error);
        }
    }

    fn remove(&self, name: &str) {
        let mut files = self.files.lock();
        if files.is_exiting || files.sizes.remove(name).is_none() {
            return;
        }

        if let Err(error) = fs::remove_file(self.config.directory.join(name))
            && error.kind() != io::ErrorKind::NotFound
        {
            self.abandon(&mut files, &error);
        }
    }

    fn names(&self, prefix: &str) -> Vec<String> {
        self.files.lock().sizes.keys().filter(|name| name.starts_with(prefix)).cloned().collect()
    }

    /// Deletes the state, which would be outdated from now on.
    fn abandon(&self, files: &mut Files, cause: &io::Error) {
        let directory = &self.config.directory;
        tracing::warn!(directory = %directory.display(), error = %cause,
            "failed to save the sidecar's state; a restart will need the servers, and lose the application's registrations");
        files.failure = Some(format!("{}: {cause}", directory.display()));
        files.sizes.clear();

        // The mark goes first, because the process may be killed at any file.
        let _may_be_absent = fs::remove_file(directory.join(STARTED));
        if let Err(error) = fs::remove_dir_all(directory)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(directory = %directory.display(), %error, "failed to delete the sidecar's outdated state");
        }
    }
}

/// A key from the content of each readable key file, with the file's position.
fn sealing_keys(config: &StateConfig) -> impl Iterator<Item = (usize, SealKey)> {
    config.key_files.iter().enumerate().filter_map(|(position, path)| {
        let content = fs::read(path).ok().filter(|content| !content.is_empty())?;
        Some((position, SealKey::from_bytes(&Sha256::digest(content)).ok()?))
    })
}

fn read_key(config: &StateConfig) -> Option<SealKey> {
    sealing_keys(config).find_map(|(position, sealing)| {
        SealKey::from_bytes(&read_sealed(config, &format!("{KEY_PREFIX}{position}"), &sealing)?).ok()
    })
}

fn read_sealed(config: &StateConfig, name: &str, key: &SealKey) -> Option<Vec<u8>> {
    let path = config.directory.join(name);
    // Another container may have put anything there.
    fs::symlink_metadata(&path).ok().filter(|file| file.is_file() && file.len() <= BYTES_MAX as u64)?;

    Some(key.unseal(&fs::read(path).ok()?, &context(name)).ok()?.to_vec())
}

/// Binds a record to its name and to the format version.
fn context(name: &str) -> Vec<u8> {
    format!("lictor sidecar state {STATE_VERSION} {name}").into_bytes()
}

fn in_pages(bytes: usize) -> usize {
    bytes.next_multiple_of(PAGE_BYTES)
}
