//! The leaves of servers and mesh gateways for peering. They have no identity on the RPC port.

use std::time::{Duration, SystemTime};

use lictor_runtime::Rng;
use zeroize::Zeroizing;

use super::{LEAF_LIFETIME, LeafChain, LeafNames, MeshCa, SignError};
use crate::spiffe::{Segment, SpiffeId};
use crate::{csr, pki};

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
        let names = LeafNames { common_name: requester.common_name(), uri, hosts: Vec::new() };
        self.issue(&csr::verified_key(csr_pem, requester)?, names, lifetime, now, rng)
    }

    /// Makes the certificate that a server presents to peers under `server_name`, and its key as PEM. It takes no
    /// request, so only a holder of the CA can get one.
    #[doc(hidden)]
    pub fn issue_for_peering(
        &self,
        datacenter: Segment,
        server_name: &str,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<(LeafChain, Zeroizing<String>), SignError> {
        let id = SpiffeId::Server { trust_domain: self.trust_domain.clone(), datacenter };
        let names =
            LeafNames { common_name: id.common_name(), uri: id.to_string(), hosts: vec![server_name.to_owned()] };
        let key = pki::new_key()?;
        Ok((self.issue(&key, names, LEAF_LIFETIME, now, rng)?, pki::key_to_pem(&key)))
    }
}
