//! The data directory: persistent if given with `-data-dir`, otherwise temporary.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use lictor_runtime::Rng;
use zeroize::Zeroizing;

use crate::key_file::{Secrecy, create_all};
use crate::output::{Failure, Output};

/// Holds the management token as plain text, usable as `CONSUL_HTTP_TOKEN_FILE`.
const TOKEN_FILE: &str = "management-token";
/// Holds the port offset, which must not change because the servers persist each other's addresses.
const OFFSET_FILE: &str = "port-offset";

/// The data directory.
#[derive(Debug)]
pub(super) struct DataDir {
    path: PathBuf,
    temporary: bool,
    token: Zeroizing<String>,
}

impl DataDir {
    /// Creates the directory, or opens an existing one that has the same port offset.
    ///
    /// # Errors
    /// The directory is unusable, or was created with another port offset.
    pub(super) fn open(given: Option<PathBuf>, port_offset: u16, rng: &dyn Rng) -> Result<Self, Failure> {
        let temporary = given.is_none();
        let path = match given {
            Some(path) => std::path::absolute(&path).map_err(cannot_use(&path))?,
            None => std::env::temp_dir().join(format!("lictor-dev-{}", rng.uuid())),
        };
        // A temporary directory has an unguessable name, and creation fails if it exists, so it is never shared.
        let made = DirBuilder::new().recursive(!temporary).mode(0o700).create(&path);
        made.map_err(cannot_use(&path))?;
        let home = Self { token: Zeroizing::default(), path, temporary };
        match home.fill(port_offset, rng) {
            Ok(token) => Ok(Self { token, ..home }),
            Err(failure) => {
                // Best-effort cleanup. The original error is the one to report.
                let _ = home.leave();
                Err(failure)
            }
        }
    }

    fn fill(&self, port_offset: u16, rng: &dyn Rng) -> Result<Zeroizing<String>, Failure> {
        let offset_file = self.path.join(OFFSET_FILE);
        match read(&offset_file)? {
            Some(before) if *before != port_offset.to_string() => {
                return Err(Failure::new(format!(
                    "{} was created with -port-offset {}, and its servers have stored those ports: use the same \
                     offset or another -data-dir",
                    self.path.display(),
                    *before
                )));
            }
            Some(_) => {}
            None => create_all(&[(&offset_file, &port_offset.to_string(), Secrecy::Public)])?,
        }
        self.persistent_uuid(TOKEN_FILE, rng)
    }

    /// Returns the UUID stored in the named file, generating it on first use.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub(super) fn persistent_uuid(&self, name: &str, rng: &dyn Rng) -> Result<Zeroizing<String>, Failure> {
        let file = self.path.join(name);
        if let Some(persisted) = read(&file)? {
            return Ok(persisted);
        }
        let made = Zeroizing::new(rng.uuid());
        create_all(&[(&file, &made, Secrecy::Secret)])?;
        Ok(made)
    }

    /// The directory.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the directory is removed on exit.
    pub(super) fn is_temporary(&self) -> bool {
        self.temporary
    }

    /// The management token.
    pub(super) fn token(&self) -> &str {
        &self.token
    }

    /// Directory of the certificates that the agents share.
    pub(super) fn certificates(&self) -> PathBuf {
        self.path.join("certificates")
    }

    /// Data directory of the named agent.
    pub(super) fn of_agent(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Removes the directory if it is a temporary one.
    ///
    /// # Errors
    /// It cannot be removed.
    pub(super) fn leave(self) -> Result<Output, Failure> {
        if self.temporary {
            let failed = |error| Failure::new(format!("cannot remove {}: {error}", self.path.display()));
            fs::remove_dir_all(&self.path).map_err(failed)?;
        }
        Ok(Output::default())
    }
}

fn cannot_use(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    Failure::because(format!("cannot use the data directory {}", path.display()))
}

/// Reads and trims a file. Returns `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Zeroizing<String>>, Failure> {
    match fs::read_to_string(path) {
        Ok(text) if text.trim().is_empty() => {
            Err(Failure::new(format!("{} is empty: remove its directory or use another -data-dir", path.display())))
        }
        Ok(text) => Ok(Some(Zeroizing::new(Zeroizing::new(text).trim().to_owned()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::new(format!("cannot read {}: {error}", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use lictor_runtime::SystemRng;

    use super::*;

    #[test]
    fn temporary_directory_is_private_and_removed() {
        let home = DataDir::open(None, 0, &SystemRng).unwrap();
        let path = home.path().to_owned();
        assert!(home.is_temporary() && home.token().len() == 36);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o700);
        assert_eq!(fs::metadata(home.path().join(TOKEN_FILE)).unwrap().mode() & 0o777, 0o600);
        home.leave().unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn persistent_directory_keeps_token_and_requires_same_offset() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/dev");
        let token = {
            let home = DataDir::open(Some(path.clone()), 7, &SystemRng).unwrap();
            let token = home.token().to_owned();
            home.leave().unwrap();
            token
        };
        assert_eq!(DataDir::open(Some(path.clone()), 7, &SystemRng).unwrap().token(), token);
        let error = DataDir::open(Some(path.clone()), 8, &SystemRng).unwrap_err().to_string();
        assert!(error.contains("-port-offset 7"), "{error}");
        assert!(path.exists());
    }

    #[test]
    fn data_dir_that_is_a_file_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = DataDir::open(Some(file.path().to_owned()), 0, &SystemRng).unwrap_err().to_string();
        assert!(error.contains(&file.path().display().to_string()), "{error}");
    }
}
