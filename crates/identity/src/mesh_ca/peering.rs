//! The leaves of servers and mesh gateways for peering. They have no identity on the RPC port.

use std::time::{Duration, SystemTime};

use lictor_runtime::Rng;
use rcgen::KeyPair;
use zeroize::Zeroizing;

use super::leaf::LeafNames;
use super::{LEAF_LIFETIME, LeafChain, MeshCa, SignError};
use crate::ca_error::CaError;
use crate::seal::SealKey;
use crate::spiffe::{Segment, SpiffeId};
use crate::{csr, pki};

/// PKCS #8 of a P-256 key, up to its 32 secret bytes. No library here makes a key from a seed.
const P256_PREFIX: &[u8] = b"\x30\x41\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\
      \x3d\x03\x01\x07\x04\x27\x30\x25\x02\x01\x01\x04\x20";

impl SealKey {
    /// The public key, as PEM, in the certificates that servers present to peers. It outlives every root, so a dialer
    /// that has missed rotations still recognizes the servers.
    #[doc(hidden)]
    pub fn peering_public_key(&self) -> Result<String, CaError> {
        Ok(self.peering_key()?.public_key_pem())
    }

    fn peering_key(&self) -> Result<KeyPair, CaError> {
        let mut der = Zeroizing::new([P256_PREFIX, self.peering.as_slice()].concat());
        // The scalar must be below the curve's order.
        der[P256_PREFIX.len()] &= 0x7f;

        Ok(KeyPair::try_from(der.as_slice())?)
    }
}

impl MeshCa {
    /// Signs the key of a request by the service `requester` for the identity of its datacenter's mesh gateways.
    #[doc(hidden)]
    pub fn sign_mesh_gateway(
        &self,
        csr_pem: &str,
        requester: &SpiffeId,
        lifetime: Duration,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<LeafChain, SignError> {
        let not_ours = || SignError::NotOurs { trust_domain: self.trust_domain.to_string(), id: requester.to_string() };
        let uri =
            requester.mesh_gateway().filter(|_| *requester.trust_domain() == self.trust_domain).ok_or_else(not_ours)?;
        let names =
            LeafNames { common_name: requester.common_name(), uri, hosts: Vec::new(), has_loopback_names: false };
        self.issue(&csr::verified_key(csr_pem, requester)?, names, lifetime, now, rng)
    }

    /// Makes the certificate that a server presents to peers under `server_name`, and its key as PEM. It takes no
    /// request, so only a holder of the CA can get one.
    #[doc(hidden)]
    pub fn issue_for_peering(
        &self,
        datacenter: Segment,
        server_name: &str,
        seal: &SealKey,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<(LeafChain, Zeroizing<String>), SignError> {
        let id = SpiffeId::Server { trust_domain: self.trust_domain.clone(), datacenter };
        let names = LeafNames {
            common_name: id.common_name(),
            uri: id.to_string(),
            hosts: vec![server_name.to_owned()],
            has_loopback_names: false,
        };
        let key = seal.peering_key()?;
        Ok((self.issue(&key, names, LEAF_LIFETIME, now, rng)?, pki::key_to_pem(&key)))
    }
}
