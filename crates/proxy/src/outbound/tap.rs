//! The client side of a tap session on a proxy's mTLS port.

use std::io;
use std::time::Duration;

use lictor_identity::{Credential, SpiffeId, Tls, mesh_server_name};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Resolver, Stream};
use tokio_rustls::TlsConnector;

use crate::io::socket;
use crate::telemetry::tap;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const UNSUPPORTED: &str = "the proxy has no tap: it is Envoy, or of a release before 0.3.0";

/// Connects to the proxy of `service` at `address`, with the certificate of [`tap::identity_for`] that service.
pub fn dial_tap<'a>(
    address: &'a str,
    service: &'a str,
    credential: &'a Credential,
    (tls, resolver): (&'a Tls, &'a Resolver),
) -> Boxed<'a, io::Result<Stream>> {
    Box::pin(async move {
        let SpiffeId::Service { trust_domain, datacenter, .. } = credential.id() else {
            return Err(io::Error::other("the certificate is not a service's"));
        };
        let expected = SpiffeId::service(trust_domain, datacenter.as_str(), service).map_err(io::Error::other)?;
        let mut config = tls.mesh_client(credential, &expected).map_err(io::Error::other)?;
        std::sync::Arc::make_mut(&mut config).alpn_protocols = vec![tap::ALPN.to_vec()];
        let name = mesh_server_name(&expected).map_err(io::Error::other)?;
        let socket = socket::dial_any(&resolver.resolve(address).await?, CONNECT_TIMEOUT).await?;
        let stream = TlsConnector::from(config).connect(name, socket).await?;
        // Otherwise the filter would reach the application.
        if stream.get_ref().1.alpn_protocol() != Some(tap::ALPN) {
            return Err(io::Error::other(UNSUPPORTED));
        }
        Ok(Box::new(stream) as Stream)
    })
}
