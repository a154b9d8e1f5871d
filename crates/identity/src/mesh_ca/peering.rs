//! The leaves that only peered clusters accept. They have no identity on the RPC port.

use std::time::SystemTime;

use lictor_runtime::Rng;
use zeroize::Zeroizing;

use super::{LEAF_LIFETIME, LeafChain, LeafNames, MeshCa, SignError};
use crate::pki;
use crate::spiffe::{Segment, SpiffeId};

impl MeshCa {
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
