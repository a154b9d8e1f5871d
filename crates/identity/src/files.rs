//! Reading certificates, keys and roots from files, with errors that name the file and what is wrong with it.
//!
//! These read synchronously: they run at start and on reload, on files of a few kilobytes.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use lictor_runtime::text;
use zeroize::Zeroizing;

use crate::material::{KeyedChain, MaterialError, Roots};
use crate::pki::MAX_PEM_BYTES;
use crate::seal::{SealError, SealKey};

/// Maximum files in a CA directory.
const CA_FILES_MAX: usize = 256;

/// A certificate or key file could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file is missing or unreadable.
    #[error("cannot read {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is too large or not UTF-8.
    #[error("{} is not a PEM file: {reason}", path.display())]
    NotPem {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: &'static str,
    },
    /// The file's certificate or key is invalid.
    #[error("{}: {source}", path.display())]
    Material {
        /// The file.
        path: PathBuf,
        /// What is wrong with the file's content.
        source: MaterialError,
    },
    /// The file is not a valid seal key.
    #[error("{}: {source}", path.display())]
    SealKey {
        /// The file.
        path: PathBuf,
        /// What is wrong with the file's content.
        source: SealError,
    },
}

/// Reads a certificate chain and its key, valid at `now`.
///
/// # Errors
/// Names the file that is missing, unreadable, empty of what is needed, mismatched or expired.
pub fn read_keyed_chain(certificate: &Path, key: &Path, now: SystemTime) -> Result<KeyedChain, FileError> {
    let chain = read_any_keyed_chain(certificate, key)?;

    chain.check_validity(now).map_err(|source| FileError::Material { path: certificate.to_owned(), source })?;
    Ok(chain)
}

/// Like [`read_keyed_chain`], but accepts a certificate that has expired or is not valid yet.
#[doc(hidden)]
pub fn read_any_keyed_chain(certificate: &Path, key: &Path) -> Result<KeyedChain, FileError> {
    let chain_pem = read_text(certificate)?;
    let key_pem = read_text(key)?;

    KeyedChain::from_pem(&chain_pem, &key_pem).map_err(|source| {
        let of_the_key =
            matches!(source, MaterialError::NoKey | MaterialError::UnreadableKey(_) | MaterialError::KeyMismatch);
        FileError::Material { path: if of_the_key { key } else { certificate }.to_owned(), source }
    })
}

/// Lists the CA files at `path`: the file itself, or the directory's files, non-recursively.
///
/// # Errors
/// It cannot be read, or the directory holds none or too many.
pub fn authority_files(path: &Path) -> Result<Vec<PathBuf>, FileError> {
    let unreadable = |source| FileError::Unreadable { path: path.to_owned(), source };
    if !fs::metadata(path).map_err(unreadable)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path).map_err(unreadable)? {
        let file = entry.map_err(unreadable)?.path();
        // Follows symlinks, which mounted Secrets use.
        if file.is_file() {
            files.push(file);
        }
    }
    if files.is_empty() || files.len() > CA_FILES_MAX {
        let found = files.len();
        let reason = format!("it holds {found} files of CAs; from 1 to {CA_FILES_MAX} are read");
        return Err(unreadable(io::Error::other(reason)));
    }
    files.sort();
    Ok(files)
}

/// Reads every root in a file, or in the files of a directory.
///
/// # Errors
/// A file is missing, unreadable or holds no certificate.
pub fn read_roots(path: &Path) -> Result<Roots, FileError> {
    let of = |path: &Path| {
        let path = path.to_owned();
        |source| FileError::Material { path, source }
    };
    let mut texts = Vec::new();
    for file in authority_files(path)? {
        let text = read_text(&file)?;
        // Parse each file separately so that an error names it.
        Roots::from_pem(&text).map_err(of(&file))?;
        texts.push(text.to_string());
    }
    Roots::from_pem(&texts.join("\n")).map_err(of(path))
}

/// Reads the datacenter's seal key: 32 bytes, raw or as base64 text.
///
/// # Errors
/// The file is missing, unreadable or holds something else.
pub fn read_seal_key(path: &Path) -> Result<SealKey, FileError> {
    let content = read(path)?;
    // Raw bytes come first, because decoding would change them.
    let key = SealKey::from_bytes(&content).or_else(|error| match text::decode(&content).map(Zeroizing::new) {
        Ok(text) => SealKey::from_bytes(text.as_bytes()),
        Err(_) => Err(error),
    });
    key.map_err(|source| FileError::SealKey { path: path.to_owned(), source })
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, FileError> {
    let unreadable = |source| FileError::Unreadable { path: path.to_owned(), source };
    let mut content = Zeroizing::new(Vec::new());
    let limit = u64::try_from(MAX_PEM_BYTES).unwrap_or(u64::MAX) + 1;
    File::open(path).map_err(unreadable)?.take(limit).read_to_end(&mut content).map_err(unreadable)?;
    if content.len() > MAX_PEM_BYTES {
        return Err(FileError::NotPem { path: path.to_owned(), reason: "it is longer than 64 KiB" });
    }
    Ok(content)
}

/// The text of a small file, wiped when dropped.
pub(crate) fn read_text(path: &Path) -> Result<Zeroizing<String>, FileError> {
    let text = text::decode(&read(path)?).map(Zeroizing::new);
    text.map_err(|_| FileError::NotPem { path: path.to_owned(), reason: "it is not text" })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::server_ca::{ServerCa, ServerCertificateRequest};

    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000)
    }

    #[test]
    fn errors_name_file_and_cause() {
        let directory = tempfile::tempdir().unwrap();
        let ca = ServerCa::create("dc1", "consul", now()).unwrap();
        let issue = || ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), now()).unwrap();
        let (issued, other) = (issue(), issue());
        let file = |name: &str, content: &[u8]| {
            let path = directory.path().join(name);
            std::fs::write(&path, content).unwrap();
            path
        };
        let certificate = file("tls.crt", issued.chain_pem.as_bytes());
        let key = file("tls.key", issued.key_pem.as_bytes());
        let other_key = file("other.key", other.key_pem.as_bytes());
        let empty = file("empty", b"");
        let binary = file("binary", &[0xff, 0xfe, 0]);
        let missing = directory.path().join("missing");
        let later = now() + Duration::from_secs(3 * 365 * 24 * 3600);

        assert!(read_keyed_chain(&certificate, &key, now()).is_ok());
        for (certificate, key, at, culprit, message) in [
            (&missing, &key, now(), "missing", "No such file"),
            (&certificate, &missing, now(), "missing", "No such file"),
            (&empty, &key, now(), "empty", "no certificate"),
            (&certificate, &empty, now(), "empty", "no private key"),
            (&binary, &key, now(), "binary", "not text"),
            (&certificate, &other_key, now(), "other.key", "does not match"),
            (&certificate, &key, later, "tls.crt", "expired"),
        ] {
            let error = read_keyed_chain(certificate, key, at).unwrap_err().to_string();
            assert!(error.contains(culprit) && error.contains(message), "{error}");
        }
        let error = read_roots(&key).unwrap_err().to_string();
        assert!(error.contains("tls.key") && error.contains("no certificate"), "{error}");
        let authorities = directory.path().join("authorities");
        fs::create_dir(&authorities).unwrap();
        let error = read_roots(&authorities).unwrap_err().to_string();
        assert!(error.contains("authorities") && error.contains("0 files"), "{error}");
        file("authorities/a.pem", ca.certificate_pem().as_bytes());
        assert!(read_roots(&authorities).is_ok());
        file("authorities/b.pem", b"a note");
        let error = read_roots(&authorities).unwrap_err().to_string();
        assert!(error.contains("b.pem") && error.contains("no certificate"), "{error}");
        let error = read_seal_key(&certificate).unwrap_err().to_string();
        assert!(error.contains("tls.crt") && error.contains("32 bytes"), "{error}");
    }

    #[test]
    fn files_saved_as_utf_16_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = directory.path().join(name);
            let bytes: Vec<u8> = format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
            fs::write(&path, bytes).unwrap();
            path
        };
        let ca = ServerCa::create("dc1", "consul", now()).unwrap();
        let chain = read_keyed_chain(&file("crt", ca.certificate_pem()), &file("key", ca.key_pem()), now());
        assert_eq!(chain.unwrap().not_after(), ca.not_after());
        let seal = SealKey::from_bytes(&[7; 32]).unwrap();
        assert_eq!(read_seal_key(&file("seal", &seal.to_base64())).unwrap().id(), seal.id());
    }
}
