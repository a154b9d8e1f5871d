//! Opens a TCP connection on an idle mTLS connection to its instance, and makes that idle again afterwards.
//!
//! Invariants
//! - No byte of the application is sent before the instance has accepted the connection.
//! - Whatever goes wrong until then, a handshake with the same instance follows, and only its result counts.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::SpiffeId;
use rustls::AlertDescription;
use tokio::time::timeout;

use super::balance::{Endpoint, TargetId};
use super::connector::Dial;
use super::dialer::{ConnectError, Dialer};
use crate::io::frames::Signal;
use crate::io::stream::Stream;

/// After more bytes than this, the instance may still be passing them to a slow application, and the next connection
/// would wait for that. These fit into any socket's buffers.
const SENT_MAX: u64 = 64 * 1024;
/// How long an idle connection may be silent before it counts as lost, such as by a firewall.
const OPEN_LIMIT: Duration = Duration::from_secs(1);

impl Dialer {
    /// Whether its endpoints are the instances themselves. A mesh gateway chooses one for each handshake.
    pub(super) fn is_in_own_datacenter(&self, target: &TargetId) -> bool {
        let Some(own) = self.credentials.current() else { return false };
        let SpiffeId::Service { datacenter, .. } = own.id() else { return false };

        target.peer.is_none() && datacenter.as_str() == target.datacenter
    }

    /// One attempt to reach `port` of `endpoint`, which is one of `target`.
    pub(super) fn reuse_or_dial<'a>(
        &'a self,
        target: &'a TargetId,
        endpoint: Arc<Endpoint>,
        port: Option<u16>,
        limit: Duration,
    ) -> Result<Dial<'a, Stream>, ConnectError> {
        let now = self.tls.clock().now();
        let Some(mut idle) = endpoint.pool().take_tcp(port, |stream| stream.is_reusable(&self.credentials, now)) else {
            return self.dial_with_offer(target, endpoint, port, limit);
        };

        Ok(Box::pin(async move {
            match timeout(OPEN_LIMIT.min(limit / 2), open(&mut idle)).await {
                Ok(Ok(())) => return Ok(idle),
                Ok(Err(error)) => tracing::debug!(address = endpoint.address(), %error, "idle connection was closed"),
                // The others have taken the same path.
                Err(_) => endpoint.pool().clear_tcp(),
            }

            drop(idle);
            self.dial_with_offer(target, endpoint, port, limit).map_err(io::Error::other)?.await
        }))
    }

    /// Pools `stream`, whose connection has ended cleanly after `sent` bytes of the application, if it can take another.
    pub(super) fn recycle(&self, mut stream: Stream, sent: u64, endpoint: &Endpoint, port: Option<u16>) {
        if sent <= SENT_MAX
            && stream.become_idle()
            && let Some(slot) = self.idle.enter()
        {
            endpoint.pool().put_tcp(port, stream, slot, &self.tasks);
        }
    }

    fn dial_with_offer<'a>(
        &'a self,
        target: &'a TargetId,
        endpoint: Arc<Endpoint>,
        port: Option<u16>,
        limit: Duration,
    ) -> Result<Dial<'a, Stream>, ConnectError> {
        let hello = self.hello_to(target, port, None)?.offering_reuse().or_at(endpoint.direct_port(port));

        Ok(Box::pin(async move {
            match self.dial(endpoint.address(), hello, limit).await {
                // Go's TLS, as in Consul's own proxy and in Connect-native services, rejects an offer that it cannot meet.
                Err(error) if port.is_none() && has_no_common_protocol(&error) => endpoint.stop_offering_reuse(),
                dialled => return dialled,
            }

            let hello = self.hello_to(target, None, None).map_err(io::Error::other)?;
            self.dial(endpoint.address(), hello, limit).await
        }))
    }
}

async fn open(stream: &mut Stream) -> io::Result<()> {
    stream.send(Signal::Open).await?;
    stream.receive(Signal::Accepted).await?;

    // It leaves only once this attempt has won, and together with the application's first bytes.
    stream.queue(Signal::Start)
}

fn has_no_common_protocol(error: &io::Error) -> bool {
    let source = error.get_ref().and_then(|source| source.downcast_ref());
    source == Some(&rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol))
}
