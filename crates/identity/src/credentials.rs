//! A watch channel for the mesh credential of a workload or agent.
//!
//! Invariants
//! - Fails closed: until a credential is published, its users neither accept nor dial connections.
//! - A credential is replaced atomically: chain, key and roots always come from the same update.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use tokio::sync::watch;

use crate::material::{KeyedChain, MaterialError, Roots};
use crate::pki;
use crate::spiffe::SpiffeId;

/// A mesh certificate with its key, and the roots for verifying peers.
#[derive(Clone)]
pub struct Credential {
    id: SpiffeId,
    chain: KeyedChain,
    roots: Roots,
}

impl fmt::Debug for Credential {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Credential")
            .field("id", &self.id.to_string())
            .field("not_after", &self.chain.not_after())
            .finish_non_exhaustive()
    }
}

impl Credential {
    /// Reads a chain, its key and the roots of the mesh, and checks them at `now`.
    ///
    /// # Errors
    /// The PEM is invalid, the key does not match, or the certificate is not valid at `now` or lacks exactly one SPIFFE
    /// ID.
    pub fn from_pem(chain_pem: &str, key_pem: &str, roots_pem: &str, now: SystemTime) -> Result<Self, MaterialError> {
        let chain = KeyedChain::from_pem(chain_pem, key_pem)?;
        chain.check_validity(now)?;
        let id = {
            let first = pki::parse_certificate("own", &chain.certificates()[0])
                .map_err(|error| MaterialError::UnreadableCertificate(error.to_string()))?;
            let uris = pki::uri_names(&first).unwrap_or_default();
            let [uri] = uris.as_slice() else { return Err(MaterialError::UriCount(uris.len())) };
            uri.parse()?
        };
        Ok(Self { id, chain, roots: Roots::from_pem(roots_pem)? })
    }

    /// The same chain and key with other roots, for when only the roots have changed.
    ///
    /// # Errors
    /// The roots are unreadable.
    pub fn with_roots(&self, roots_pem: &str) -> Result<Self, MaterialError> {
        Ok(Self { roots: Roots::from_pem(roots_pem)?, ..self.clone() })
    }

    /// The same service and roots with the chain of a mesh gateway, which has no [`SpiffeId`].
    #[doc(hidden)]
    pub fn with_gateway_chain(&self, chain: KeyedChain) -> Self {
        Self { chain, ..self.clone() }
    }

    /// The certificate's SPIFFE ID.
    pub fn id(&self) -> &SpiffeId {
        &self.id
    }

    /// The chain with its key.
    pub fn chain(&self) -> &KeyedChain {
        &self.chain
    }

    /// The roots of the mesh.
    pub fn roots(&self) -> &Roots {
        &self.roots
    }
}

/// The publishing end. After it is dropped, the last credential stays active until it expires.
#[derive(Debug)]
pub struct CredentialsPublisher(watch::Sender<Option<Arc<Credential>>>);

/// The reading end; clones read the same value.
#[derive(Clone, Debug)]
pub struct Credentials(watch::Receiver<Option<Arc<Credential>>>);

impl Credentials {
    /// Both ends, with no credential yet.
    pub fn closed() -> (CredentialsPublisher, Self) {
        let (sender, receiver) = watch::channel(None);
        (CredentialsPublisher(sender), Self(receiver))
    }

    /// The active credential, if any. Call this for each handshake.
    pub fn current(&self) -> Option<Arc<Credential>> {
        self.0.borrow().clone()
    }

    /// Waits until there is a credential. `None` when the publisher is gone without ever having published one.
    pub async fn ready(&mut self) -> Option<Arc<Credential>> {
        self.0.wait_for(Option::is_some).await.ok().and_then(|current| current.clone())
    }

    /// Waits for the next publication or withdrawal. `false` when there will be none.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}

impl CredentialsPublisher {
    /// Activates a credential for all future handshakes.
    pub fn publish(&self, credential: Credential) {
        self.0.send_replace(Some(Arc::new(credential)));
    }

    /// Withdraws the credential: nothing is accepted or dialled until the next one.
    pub fn withdraw(&self) {
        self.0.send_replace(None);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_runtime::{Bug, SystemRng};

    use super::*;
    use crate::csr::SigningRequest;
    use crate::mesh_ca::{LEAF_LIFETIME, MeshCa};

    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000)
    }

    #[tokio::test]
    async fn credential_is_absent_before_publish_and_after_withdraw() {
        let ca = MeshCa::create("abc.consul".parse().unwrap(), "dc1", now(), &SystemRng).unwrap();
        let id = SpiffeId::service(ca.trust_domain(), "dc1", "web").unwrap();
        let request = SigningRequest::create(&id).unwrap();
        let leaf = ca.sign_leaf(&request.csr_pem, &id, LEAF_LIFETIME, now(), &SystemRng).unwrap();
        let credential = Credential::from_pem(&leaf.chain_pem, &request.key_pem, ca.root_pem(), now()).unwrap();
        assert_eq!(*credential.id(), id);
        assert!(!format!("{credential:?}").contains("PRIVATE"));

        let (publisher, mut credentials) = Credentials::closed();
        assert!(credentials.current().is_none());
        publisher.publish(credential);
        assert_eq!(*credentials.ready().await.unwrap().id(), id);
        publisher.withdraw();
        assert!(credentials.current().is_none());
        drop(publisher);
        assert!(credentials.ready().await.is_none());
    }

    #[test]
    fn invalid_material_is_rejected() {
        let ca = MeshCa::create("abc.consul".parse().unwrap(), "dc1", now(), &SystemRng).unwrap();
        let id = SpiffeId::service(ca.trust_domain(), "dc1", "web").unwrap();
        let request = SigningRequest::create(&id).unwrap();
        let other = SigningRequest::create(&id).unwrap();
        let leaf = ca.sign_leaf(&request.csr_pem, &id, LEAF_LIFETIME, now(), &SystemRng).unwrap();
        let read = |key: &str, roots: &str, at| Credential::from_pem(&leaf.chain_pem, key, roots, at);
        let roots = ca.root_pem();
        assert!(matches!(read(&request.key_pem, roots, leaf.valid_before), Err(MaterialError::Expired(_))));
        assert!(matches!(read(&request.key_pem, roots, SystemTime::UNIX_EPOCH), Err(MaterialError::NotYetValid(_))));
        assert!(matches!(read(&other.key_pem, roots, now()), Err(MaterialError::KeyMismatch)));
        assert!(matches!(read("", roots, now()), Err(MaterialError::NoKey)));
        assert!(matches!(read(&request.key_pem, "", now()), Err(MaterialError::NoCertificate)));
    }

    #[test]
    fn injected_fault_is_detected() {
        let test = invalid_material_is_rejected;
        assert!(Bug::ExpiredCertificateUsed.is_noticed_by(test));
    }
}
