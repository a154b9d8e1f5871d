//! Auto-generated TLS material for agents that bind to loopback without certificates. The first agent creates it.
//!
//! Each user has one directory (mode 0700, files 0600). It holds one server CA for all datacenters on the host, and
//! per datacenter a server certificate, a seal key and a join token. Unmodified single-host Consul configurations,
//! even with several members or datacenters, therefore run with mTLS.
//!
//! Invariants
//! - Nothing is read from a directory that other users can access.
//! - Files are written atomically (temporary file, then rename) under an exclusive lock.
//! - The seal key and the join token are never replaced: one encrypts existing state, and members hold the other.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use lictor_runtime::Rng;
use lictor_runtime::fs::{RealFs, write_whole};
use zeroize::Zeroizing;

use crate::ca_error::CaError;
use crate::files::{self, FileError};
use crate::material::{KeyedChain, MaterialError, Roots};
use crate::seal::{SealError, SealKey};
use crate::server_ca::{ServerCa, ServerCertificateRequest};

/// Timeout for acquiring the lock while another process generates the material.
pub const LOCK_LIMIT: Duration = Duration::from_secs(10);
/// Lock polling interval.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A server certificate or CA that expires within this time is regenerated.
const RENEW_BEFORE: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Random bytes in a join token.
const TOKEN_BYTES: usize = 32;

/// The shared material could not be loaded or generated.
#[derive(Debug, thiserror::Error)]
pub enum LoopbackError {
    /// The directory or a file cannot be used.
    #[error("cannot use {}: {source}; XDG_STATE_HOME selects another directory", path.display())]
    Path {
        /// The directory or file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The directory is accessible to other users.
    #[error("{} contains private keys, so it must be owned by you and have mode 0700 (chmod 700)", path.display())]
    Open {
        /// The directory.
        path: PathBuf,
    },
    /// Another process holds the lock.
    #[error("another process has held {} for more than {} s; stop that process and try again",
            path.display(), LOCK_LIMIT.as_secs())]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// The datacenter name is not safe as a directory name.
    #[error("{0:?} cannot be a datacenter's name: letters, digits, hyphens and underscores are allowed")]
    Datacenter(String),
    /// A file is corrupt.
    #[error("{0}; remove the directory to regenerate its contents")]
    File(#[from] FileError),
    /// Certificate generation failed.
    #[error(transparent)]
    Authority(#[from] CaError),
    /// The generated material is invalid.
    #[error(transparent)]
    Material(#[from] MaterialError),
    /// Seal key generation failed.
    #[error(transparent)]
    Seal(#[from] SealError),
}

/// The material shared by one user's agents of a datacenter on this host.
pub struct LoopbackMaterial {
    /// The directory that holds everything except the server CA.
    pub directory: PathBuf,
    /// The server CA's certificate, as PEM text.
    pub server_ca_pem: String,
    /// The server CA's roots, parsed for verification.
    pub server_roots: Roots,
    /// The server certificate with its key.
    pub server: KeyedChain,
    /// The seal key.
    pub seal_key: SealKey,
    /// The secret with which members on this host log in.
    pub join_token: Zeroizing<String>,
}

impl fmt::Debug for LoopbackMaterial {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LoopbackMaterial").field("directory", &self.directory).finish_non_exhaustive()
    }
}

/// The base directory: `$XDG_STATE_HOME`, else `$HOME/.local/state`. Takes the variables' raw values.
pub fn state_base(xdg_state_home: Option<&str>, home: Option<&str>) -> Option<PathBuf> {
    let absolute = |text: &str| Some(PathBuf::from(text)).filter(|path| path.is_absolute());
    xdg_state_home.and_then(absolute).or_else(|| Some(home.and_then(absolute)?.join(".local/state")))
}

impl LoopbackMaterial {
    /// Loads the material of `datacenter` under `base`, first generating whatever is missing or about to expire.
    ///
    /// Blocks for [`LOCK_LIMIT`] at most: call it before the runtime serves, or on a thread for blocking work.
    ///
    /// # Errors
    /// The directory is unusable or accessible to other users, the lock timed out, or a file is corrupt.
    pub fn open(
        base: &Path,
        datacenter: &str,
        domain: &str,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<Self, LoopbackError> {
        let safe = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        if datacenter.is_empty() || datacenter.len() > 63 || !datacenter.bytes().all(safe) {
            return Err(LoopbackError::Datacenter(datacenter.to_owned()));
        }
        let shared = base.join("lictor").join("loopback");
        let directory = shared.join(datacenter);
        make_private_directory(&shared)?;
        make_private_directory(&directory)?;
        // Cannot collide with a datacenter's directory: those names have no dot.
        let _lock = lock(&shared.join("ca.lock"))?;
        let maker = Maker { shared: &shared, directory: &directory, datacenter, domain, now, rng };
        let (server_ca_pem, server) = maker.certificates()?;
        Ok(Self {
            server_roots: Roots::from_pem(&server_ca_pem)?,
            server_ca_pem,
            server,
            seal_key: maker.seal_key()?,
            join_token: maker.join_token()?,
            directory,
        })
    }

    /// Generates material that is stored nowhere, so no other agent can share it. Its `directory` is empty.
    ///
    /// # Errors
    /// The datacenter or domain is not valid in a certificate.
    #[doc(hidden)]
    pub fn in_memory(datacenter: &str, domain: &str, now: SystemTime, rng: &dyn Rng) -> Result<Self, LoopbackError> {
        let ca = ServerCa::create(datacenter, domain, now)?;
        let issued = ca.sign_server(&server_request(datacenter, domain), now)?;

        Ok(Self {
            directory: PathBuf::new(),
            server_ca_pem: ca.certificate_pem().to_owned(),
            server_roots: Roots::from_pem(ca.certificate_pem())?,
            server: KeyedChain::from_pem(&issued.chain_pem, &issued.key_pem)?,
            seal_key: SealKey::generate(rng)?,
            join_token: new_join_token(rng),
        })
    }
}

/// The request for the certificate of a server that clients reach on loopback.
pub(crate) fn server_request(datacenter: &str, domain: &str) -> ServerCertificateRequest {
    ServerCertificateRequest {
        dns_names: vec!["localhost".into()],
        ip_addresses: vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        ..ServerCertificateRequest::new(datacenter, domain)
    }
}

fn new_join_token(rng: &dyn Rng) -> Zeroizing<String> {
    let mut bytes = Zeroizing::new([0; TOKEN_BYTES]);
    rng.fill(bytes.as_mut_slice());
    Zeroizing::new(crate::pki::hex(bytes.as_slice()))
}

struct Maker<'a> {
    shared: &'a Path,
    directory: &'a Path,
    datacenter: &'a str,
    domain: &'a str,
    now: SystemTime,
    rng: &'a dyn Rng,
}

impl Maker<'_> {
    /// Server CA files are shared by all datacenters.
    fn path(&self, name: &str) -> PathBuf {
        if name.starts_with("ca.") { self.shared.join(name) } else { self.directory.join(name) }
    }

    /// The content of a file, `None` when there is none.
    fn read(&self, name: &str) -> Result<Option<Zeroizing<String>>, LoopbackError> {
        match files::read_text(&self.path(name)) {
            Ok(text) => Ok(Some(text)),
            Err(FileError::Unreadable { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(other) => Err(other.into()),
        }
    }

    fn write(&self, name: &str, content: &str) -> Result<(), LoopbackError> {
        let path = self.path(name);
        write_whole(&RealFs, &path, content.as_bytes()).map_err(|source| LoopbackError::Path { path, source })
    }

    fn lasts(&self, until: SystemTime) -> bool {
        self.now + RENEW_BEFORE < until
    }

    fn certificates(&self) -> Result<(String, KeyedChain), LoopbackError> {
        let stored = match (self.read("ca.crt")?, self.read("ca.key")?) {
            (Some(certificate), Some(key)) => Some(ServerCa::from_pem(&certificate, &key)?),
            _ => None,
        };
        let (ca, is_new) = match stored {
            Some(ca) if self.lasts(ca.not_after()) => (ca, false),
            _ => {
                let ca = ServerCa::create(self.datacenter, self.domain, self.now)?;
                // Write the key first: if only the certificate existed, the next process would regenerate both.
                self.write("ca.key", ca.key_pem())?;
                self.write("ca.crt", ca.certificate_pem())?;
                (ca, true)
            }
        };
        if !is_new
            && let (Some(chain), Some(key)) = (self.read("server.crt")?, self.read("server.key")?)
            && let Ok(server) = KeyedChain::from_pem(&chain, &key)
            && self.lasts(server.not_after())
            && self.is_ours(&ca, &server)?
        {
            return Ok((ca.certificate_pem().to_owned(), server));
        }
        let issued = ca.sign_server(&server_request(self.datacenter, self.domain), self.now)?;
        self.write("server.key", &issued.key_pem)?;
        self.write("server.crt", &issued.chain_pem)?;
        let server = KeyedChain::from_pem(&issued.chain_pem, &issued.key_pem)?;
        Ok((ca.certificate_pem().to_owned(), server))
    }

    /// Whether the stored server certificate is of this CA and for this datacenter and domain.
    fn is_ours(&self, ca: &ServerCa, server: &KeyedChain) -> Result<bool, LoopbackError> {
        let roots = Roots::from_pem(ca.certificate_pem())?;
        let chain = server.certificates();
        let chained = roots.verify_server(&chain[0], &chain[1..], crate::peers::unix_time(self.now)).is_ok();
        let role = crate::server_ca::server_name(self.datacenter, self.domain);
        Ok(chained && crate::peers::has_dns_name(&chain[0], &role).unwrap_or(false))
    }

    fn seal_key(&self) -> Result<SealKey, LoopbackError> {
        if self.read("seal.key")?.is_none() {
            self.write("seal.key", &SealKey::generate(self.rng)?.to_base64())?;
        }
        Ok(files::read_seal_key(&self.path("seal.key"))?)
    }

    fn join_token(&self) -> Result<Zeroizing<String>, LoopbackError> {
        if let Some(token) = self.read("join.token")? {
            return Ok(Zeroizing::new(token.trim().to_owned()));
        }
        let token = new_join_token(self.rng);
        self.write("join.token", &token)?;
        Ok(token)
    }
}

/// Creates the directory with mode 0700, or checks that we own it and other users have no access.
fn make_private_directory(directory: &Path) -> Result<(), LoopbackError> {
    let failed = |source| LoopbackError::Path { path: directory.to_owned(), source };
    DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(failed)?;
    let metadata = fs::symlink_metadata(directory).map_err(failed)?;
    let ours = metadata.uid() == rustix::process::geteuid().as_raw();
    if metadata.is_dir() && ours && metadata.mode() & 0o077 == 0 {
        Ok(())
    } else {
        Err(LoopbackError::Open { path: directory.to_owned() })
    }
}

/// Acquires the lock. It is released when the file is dropped or the process exits.
fn lock(path: &Path) -> Result<File, LoopbackError> {
    let failed = |source| LoopbackError::Path { path: path.to_owned(), source };
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path).map_err(failed)?;
    let started = std::time::Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if started.elapsed() < LOCK_LIMIT => std::thread::sleep(LOCK_RETRY_INTERVAL),
            Err(TryLockError::WouldBlock) => return Err(LoopbackError::Locked { path: path.to_owned() }),
            Err(TryLockError::Error(source)) => return Err(failed(source)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use lictor_runtime::SystemRng;

    use super::*;

    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000)
    }

    fn open(base: &Path, at: SystemTime) -> Result<LoopbackMaterial, LoopbackError> {
        LoopbackMaterial::open(base, "dc1", "consul", at, &SystemRng)
    }

    #[test]
    fn concurrent_opens_get_same_material() {
        let base = tempfile::tempdir().unwrap();
        let opened: Vec<LoopbackMaterial> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(|| open(base.path(), now()).unwrap())).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        for other in &opened[1..] {
            assert_eq!(other.server_ca_pem, opened[0].server_ca_pem);
            assert_eq!(other.server.certificates(), opened[0].server.certificates());
            assert_eq!(other.seal_key.id(), opened[0].seal_key.id());
            assert_eq!(*other.join_token, *opened[0].join_token);
        }
        assert!(opened[0].join_token.len() == 2 * TOKEN_BYTES);
        assert!(!format!("{:?}", opened[0]).contains(opened[0].join_token.as_str()));
    }

    #[test]
    fn datacenters_share_only_the_ca() {
        let base = tempfile::tempdir().unwrap();
        let first = open(base.path(), now()).unwrap();
        let second = LoopbackMaterial::open(base.path(), "dc2", "consul", now(), &SystemRng).unwrap();
        assert_eq!(second.server_ca_pem, first.server_ca_pem);
        assert_ne!(second.server.certificates(), first.server.certificates());
        assert_ne!(second.seal_key.id(), first.seal_key.id());
        assert_ne!(*second.join_token, *first.join_token);
    }

    #[test]
    fn files_are_private_and_open_directory_is_rejected() {
        let base = tempfile::tempdir().unwrap();
        let material = open(base.path(), now()).unwrap();
        for entry in fs::read_dir(&material.directory).unwrap() {
            let entry = entry.unwrap();
            assert_eq!(entry.metadata().unwrap().mode() & 0o777, 0o600, "{:?}", entry.file_name());
        }
        fs::set_permissions(&material.directory, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(matches!(open(base.path(), now()), Err(LoopbackError::Open { .. })));
    }

    #[test]
    fn expiring_certificates_are_regenerated_but_seal_key_and_token_are_not() {
        let base = tempfile::tempdir().unwrap();
        let first = open(base.path(), now()).unwrap();
        let soon = open(base.path(), now() + Duration::from_secs(710 * 24 * 3600)).unwrap();
        assert_eq!(soon.server_ca_pem, first.server_ca_pem);
        assert_ne!(soon.server.certificates(), first.server.certificates());
        let late = open(base.path(), now() + Duration::from_secs(5 * 365 * 24 * 3600)).unwrap();
        assert_ne!(late.server_ca_pem, first.server_ca_pem);
        assert_eq!(late.seal_key.id(), first.seal_key.id());
        assert_eq!(*late.join_token, *first.join_token);
    }

    #[test]
    fn corrupt_seal_key_is_reported_and_not_replaced() {
        let base = tempfile::tempdir().unwrap();
        let material = open(base.path(), now()).unwrap();
        fs::write(material.directory.join("seal.key"), "damaged").unwrap();
        let error = open(base.path(), now()).unwrap_err().to_string();
        assert!(error.contains("seal.key"), "{error}");
        assert_eq!(fs::read_to_string(material.directory.join("seal.key")).unwrap(), "damaged");
    }

    #[test]
    fn datacenter_name_cannot_escape_directory() {
        let base = tempfile::tempdir().unwrap();
        for name in ["", "..", "a/b", "../../x"] {
            let opened = LoopbackMaterial::open(base.path(), name, "consul", now(), &SystemRng);
            assert!(matches!(opened, Err(LoopbackError::Datacenter(_))), "{name:?}");
        }
    }

    #[test]
    fn base_directory_follows_environment() {
        assert_eq!(state_base(Some("/s"), Some("/h")), Some("/s".into()));
        assert_eq!(state_base(None, Some("/h")), Some("/h/.local/state".into()));
        assert_eq!(state_base(Some("relative"), Some("/h")), Some("/h/.local/state".into()));
        assert_eq!(state_base(None, None), None);
    }
}
