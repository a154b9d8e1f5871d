//! TLS between peered clusters. A peer's roots are never mixed with ours.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, Error as TlsError};

use super::Tls;
use crate::material::{Roots, provider};

impl Tls {
    /// For gRPC to a peer's servers, whose certificates have the dialled name under `roots`.
    #[doc(hidden)]
    pub fn peering_client(&self, roots: &Roots) -> Result<Arc<ClientConfig>, TlsError> {
        let mut config = ClientConfig::builder_with_details(provider(), self.time())
            .with_protocol_versions(&[&TLS13, &TLS12])?
            .with_root_certificates(roots.store())
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}
