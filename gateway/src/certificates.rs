//! The certificates of a Gateway, whose private keys arrive encrypted, as its password files do.
//!
//! A key is bound to the UID in the header, which can arrive later than its row. So a row that does not open is tried
//! again with every header.

use std::collections::{BTreeMap, BTreeSet};

use lictor_identity::{MaterialError, SealError, SealKey};
use lictor_route_table::{BasicAuth, Certificate, Row};

/// Why a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
enum CertificateError {
    #[error("this gateway has no key to decrypt it with: set -key-file")]
    NoKey,
    #[error("the key in -key-file does not decrypt it: {0}")]
    Sealed(#[from] SealError),
    #[error("its private key is not PEM")]
    NotPem,
    #[error(transparent)]
    Invalid(#[from] MaterialError),
}

/// The certificate rows of a scope.
pub(crate) struct Certificates {
    key: Option<SealKey>,
    rows: BTreeMap<String, Certificate>,
    /// The rows whose current value has not been loaded.
    pending: BTreeSet<String>,
    /// Why no row opens, if that is so.
    key_error: Option<String>,
}

impl Certificates {
    pub(crate) fn new(key: Option<SealKey>) -> Self {
        Self { key, rows: BTreeMap::new(), pending: BTreeSet::new(), key_error: None }
    }

    pub(crate) fn insert(&mut self, certificate: Certificate) {
        self.pending.insert(certificate.id.clone());
        self.rows.insert(certificate.id.clone(), certificate);
    }

    pub(crate) fn remove(&mut self, id: &str) {
        self.pending.remove(id);
        self.rows.remove(id);
    }

    /// Passes the id, the chain and the key of each new or changed certificate to `set`.
    pub(crate) fn load(&mut self, uid: &str, mut set: impl FnMut(&str, &str, &str) -> Result<(), MaterialError>) {
        let mut key_error = None;
        for id in std::mem::take(&mut self.pending) {
            let Some(certificate) = self.rows.get(&id) else { continue };
            let Err(error) = self.open(certificate, uid, |key| set(&id, &certificate.chain, key)) else { continue };
            tracing::error!(certificate = id, %error, "failed to load a certificate; keeping its last value");
            if matches!(error, CertificateError::NoKey | CertificateError::Sealed(_)) {
                key_error = Some(format!("cannot load the certificate {id}: {error}"));
                self.pending.insert(id);
            }
        }
        self.key_error = key_error.filter(|_| self.pending.len() == self.rows.len());
    }

    /// The error of the last [`Self::load`], if the key has opened none of the certificates.
    pub(crate) fn key_error(&self) -> Option<String> {
        self.key_error.clone()
    }

    /// A file that does not open stays empty, so its requests get 500.
    pub(crate) fn open_password_files(&self, row: &mut Row) {
        for file in row.password_files() {
            let open = |key: &SealKey| {
                Ok(key.unseal_private_key(&file.sealed_users, &file.namespace, BasicAuth::SEALED_AS)?)
            };
            match self.key.as_ref().ok_or(CertificateError::NoKey).and_then(open) {
                Ok(users) => file.users = String::from_utf8_lossy(&users).into_owned(),
                Err(error) => tracing::error!(namespace = file.namespace, %error, "failed to load a password file"),
            }
        }
    }

    /// Calls `parse` with the private key, which is erased afterwards.
    fn open(
        &self,
        certificate: &Certificate,
        uid: &str,
        parse: impl FnOnce(&str) -> Result<(), MaterialError>,
    ) -> Result<(), CertificateError> {
        let key = self.key.as_ref().ok_or(CertificateError::NoKey)?;
        let pem = key.unseal_private_key(&certificate.sealed_key, uid, &certificate.id)?;
        Ok(parse(str::from_utf8(&pem).map_err(|_| CertificateError::NotPem)?)?)
    }
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SeededRng;

    use super::*;

    fn key(seed: u64) -> SealKey {
        SealKey::generate(&SeededRng::new(seed)).unwrap()
    }

    fn certificate(id: &str, seed: u64, uid: &str) -> Certificate {
        let mut certificate = Certificate::default();
        certificate.id = id.into();
        certificate.sealed_key = key(seed).seal_private_key(format!("key of {id}").as_bytes(), uid, id).unwrap();
        certificate
    }

    fn load(certificates: &mut Certificates, uid: &str) -> Vec<String> {
        let mut keys = Vec::new();
        certificates.load(uid, |_, _, key| {
            keys.push(key.to_owned());
            Ok(())
        });
        keys
    }

    #[test]
    fn certificate_loads_once_and_as_soon_as_the_header_has_its_uid() {
        let mut certificates = Certificates::new(Some(key(1)));
        certificates.insert(certificate("shop/a", 1, "old"));
        certificates.insert(certificate("shop/b", 1, "new"));
        assert_eq!(load(&mut certificates, "old"), ["key of shop/a"]);
        assert_eq!(certificates.key_error(), None, "one bad row affects only itself");
        assert_eq!(load(&mut certificates, "new"), ["key of shop/b"]);
        assert!(load(&mut certificates, "new").is_empty());
    }

    #[test]
    fn wrong_or_missing_key_is_reported_until_a_row_opens() {
        for (own, expected) in [(None, "set -key-file"), (Some(key(2)), "does not decrypt it")] {
            let mut certificates = Certificates::new(own);
            certificates.insert(certificate("shop/a", 1, "uid"));
            assert!(load(&mut certificates, "uid").is_empty());
            let error = certificates.key_error().unwrap();
            assert!(error.contains("shop/a") && error.contains(expected), "{error}");
            certificates.insert(certificate("shop/a", 2, "uid"));
            let has_loaded = !load(&mut certificates, "uid").is_empty();
            assert_eq!((has_loaded, certificates.key_error().is_none()), (certificates.key.is_some(), has_loaded));
        }
    }
}
