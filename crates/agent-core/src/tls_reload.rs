//! Reloads certificates and CAs when their files change, for example in a Secret that the operator renews.
//!
//! Invariants
//! - An unusable file changes nothing: the active material stays, and the error is logged once.
//! - Files are read only after one poll without changes, so a key and a certificate from different renewals are never
//!   paired.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use lictor_config::TlsFiles;
use lictor_identity::files::{FileError, authority_files, read_keyed_chain, read_roots};
use lictor_identity::{KeyedChain, Roots};
use lictor_runtime::Clock;

/// Poll interval for the files. A Secret takes a minute or two to reach a pod, and certificates are renewed months
/// early.
pub const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// The files of one `tls` section in the active configuration.
pub type FilesInForce = ArcSwap<TlsFiles>;

/// Passes the certificate to `apply` whenever its files or their configured paths change. Runs until dropped.
pub async fn follow_certificate(
    files: Arc<FilesInForce>,
    what: &'static str,
    clock: Arc<dyn Clock>,
    interval: Duration,
    apply: impl Fn(KeyedChain) + Send,
) {
    let named = || {
        let files = files.load();
        files.cert_file.clone().zip(files.key_file.clone())
    };
    let both = || named().map_or_else(Vec::new, |(certificate, key)| vec![certificate, key]);
    follow(both, interval, || {
        let Some((certificate, key)) = named() else { return };
        match read_keyed_chain(&certificate, &key, clock.now()) {
            Ok(chain) => {
                tracing::info!(what, file = %certificate.display(), "reloaded TLS certificate");
                apply(chain);
            }
            Err(error) => log_reload_failure(what, &error),
        }
    })
    .await;
}

/// Passes the CAs in a file or directory to `apply` whenever they change. Runs until dropped.
pub async fn follow_authorities(
    files: Arc<FilesInForce>,
    what: &'static str,
    interval: Duration,
    apply: impl Fn(Roots) + Send,
) {
    let named = || files.load().ca.clone();
    // Watch each file of a directory, or the path itself if it is unreadable.
    let all = || named().map_or_else(Vec::new, |ca| authority_files(&ca).unwrap_or_else(|_| vec![ca]));
    follow(all, interval, || {
        let Some(ca) = named() else { return };
        match read_roots(&ca) {
            Ok(roots) => {
                tracing::info!(what, file = %ca.display(), "reloaded CA certificates");
                apply(roots);
            }
            Err(error) => log_reload_failure(what, &error),
        }
    })
    .await;
}

fn log_reload_failure(what: &'static str, error: &FileError) {
    tracing::error!(what, %error, "failed to reload TLS file; keeping the current one until it changes again");
}

/// Identifies a version of a file. It includes the inode, because a mounted Secret is updated by swapping a symlink.
pub type Stamp = Option<(u64, u64, i64, i64)>;

/// Returns the current stamps of `files`.
pub fn stamps(files: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let metadata = fs::metadata(path).ok()?;
        Some((metadata.ino(), metadata.size(), metadata.mtime(), metadata.mtime_nsec()))
    };
    files.iter().map(stamp).collect()
}

/// A polled value with debounced change detection, typically the [`stamps`] of files.
pub struct Followed<F, S> {
    look: F,
    applied: S,
    seen: S,
}

impl<S: Clone + PartialEq, F: Fn() -> S> Followed<F, S> {
    /// Starts polling `look`, with its current value as the baseline.
    pub fn new(look: F) -> Self {
        let applied = look();
        Self { look, seen: applied.clone(), applied }
    }

    /// Returns once the value has changed and stayed stable for one interval. Cancel safe.
    pub async fn changed(&mut self, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            let now = (self.look)();
            let settled = now == self.seen;
            self.seen.clone_from(&now);
            if now != self.applied && settled {
                self.applied = now;
                return;
            }
        }
    }
}

/// Calls `changed` whenever the files have changed and settled. The file list is re-evaluated on every poll.
async fn follow(files: impl Fn() -> Vec<PathBuf>, interval: Duration, changed: impl Fn()) {
    let mut followed = Followed::new(|| stamps(&files()));
    loop {
        followed.changed(interval).await;
        changed();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use lictor_eventually::{eventually, holds};
    use lictor_identity::{ServerCa, ServerCertificateRequest};
    use lictor_runtime::{SystemClock, Tasks};
    use parking_lot::Mutex;

    use super::*;

    const LOOK: Duration = Duration::from_millis(20);

    /// Writes a new pair atomically, through temporary files and renames.
    fn write(files: &TlsFiles, chain_pem: &str, key_pem: &str) {
        for (path, text) in [(&files.cert_file, chain_pem), (&files.key_file, key_pem)] {
            let path = path.as_ref().unwrap();
            let beside = path.with_extension("new");
            fs::write(&beside, text).unwrap();
            fs::rename(&beside, path).unwrap();
        }
    }

    fn authorities_in(path: PathBuf) -> Arc<FilesInForce> {
        Arc::new(FilesInForce::from_pointee(TlsFiles { ca: Some(path), ..TlsFiles::default() }))
    }

    #[tokio::test(start_paused = true)]
    async fn new_ca_is_loaded_and_broken_file_keeps_old_one() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("ca.pem");
        let ca = || ServerCa::create("dc1", "consul", SystemClock.now()).unwrap();
        fs::write(&file, ca().certificate_pem()).unwrap();
        let put = Arc::new(AtomicUsize::new(0));
        let (seen, tasks) = (Arc::clone(&put), Tasks::new());
        tasks.spawn(follow_authorities(authorities_in(file.clone()), "test", LOOK, move |_| {
            seen.fetch_add(1, Ordering::SeqCst);
        }));
        tokio::time::sleep(LOOK * 3).await;
        fs::write(&file, "no authority").unwrap();
        tokio::time::sleep(LOOK * 6).await;
        assert_eq!(put.load(Ordering::SeqCst), 0, "a file without a CA was loaded");
        fs::write(&file, ca().certificate_pem()).unwrap();
        tokio::time::sleep(LOOK * 6).await;
        assert_eq!(put.load(Ordering::SeqCst), 1);
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn ca_directory_is_watched_per_file() {
        let directory = tempfile::tempdir().unwrap();
        let (one, two) = (directory.path().join("one.pem"), directory.path().join("two.pem"));
        let ca = || ServerCa::create("dc1", "consul", SystemClock.now()).unwrap();
        fs::write(&one, ca().certificate_pem()).unwrap();
        let put = Arc::new(AtomicUsize::new(0));
        let (seen, tasks) = (Arc::clone(&put), Tasks::new());
        tasks.spawn(follow_authorities(authorities_in(directory.path().to_owned()), "test", LOOK, move |_| {
            seen.fetch_add(1, Ordering::SeqCst);
        }));
        tokio::time::sleep(LOOK * 3).await;
        fs::write(&two, ca().certificate_pem()).unwrap();
        tokio::time::sleep(LOOK * 6).await;
        assert_eq!(put.load(Ordering::SeqCst), 1, "a file was added");
        fs::write(&one, format!("{}\n", ca().certificate_pem())).unwrap();
        tokio::time::sleep(LOOK * 6).await;
        assert_eq!(put.load(Ordering::SeqCst), 2, "a file was rewritten in place");
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn new_key_pair_is_loaded_and_broken_one_keeps_old_one() {
        let directory = tempfile::tempdir().unwrap();
        let named = |name: &str| {
            let at = |kind: &str| Some(directory.path().join(name).with_extension(kind));
            TlsFiles { cert_file: at("crt"), key_file: at("key"), ..TlsFiles::default() }
        };
        let files = named("tls");
        let now = SystemClock.now();
        let ca = ServerCa::create("dc1", "consul", now).unwrap();
        let issue = || ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), now).unwrap();
        let (first, second) = (issue(), issue());
        write(&files, &first.chain_pem, &first.key_pem);
        let put = Arc::new((Mutex::new(None), AtomicUsize::new(0)));
        let tasks = Tasks::new();
        let seen = Arc::clone(&put);
        let active = Arc::new(FilesInForce::from_pointee(files.clone()));
        tasks.spawn(follow_certificate(Arc::clone(&active), "test", Arc::new(SystemClock), LOOK, move |chain| {
            *seen.0.lock() = Some(chain.certificates()[0].clone());
            seen.1.fetch_add(1, Ordering::SeqCst);
        }));
        let has_loaded = |count: usize| holds(put.1.load(Ordering::SeqCst) >= count);
        tokio::time::sleep(LOOK * 3).await;
        // First a certificate with a mismatched key, then the right key.
        write(&files, &second.chain_pem, &first.key_pem);
        tokio::time::sleep(LOOK * 6).await;
        assert_eq!(put.1.load(Ordering::SeqCst), 0, "a mismatched pair was loaded");
        write(&files, &second.chain_pem, &second.key_pem);
        eventually("the new pair is loaded", Duration::from_secs(20), || has_loaded(1)).await;
        let expected = KeyedChain::from_pem(&second.chain_pem, &second.key_pem).unwrap();
        assert_eq!(put.0.lock().clone().unwrap(), expected.certificates()[0]);
        // A reload may change the paths.
        let others = named("other");
        write(&others, &first.chain_pem, &first.key_pem);
        active.store(Arc::new(others));
        eventually("the pair at the new paths is loaded", Duration::from_secs(20), || has_loaded(2)).await;
        let expected = KeyedChain::from_pem(&first.chain_pem, &first.key_pem).unwrap();
        assert_eq!(put.0.lock().clone().unwrap(), expected.certificates()[0]);
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
