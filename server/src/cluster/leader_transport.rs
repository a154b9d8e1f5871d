//! The transport over which a server forwards requests to its leader.
//!
//! A server dials its leader by address, and another cluster's leader may have taken that address: an emptied server
//! with `bootstrap` does. It would acknowledge writes that this cluster never sees.

use std::io;
use std::sync::Arc;

use lictor_rpc::forward::RpcPool;
use lictor_runtime::Stream;
use lictor_runtime::transport::{Accepted, Boxed, SharedTransport, Transport};
use lictor_types::autopilot::PeerStatus;

use crate::raft::ServerId;
use crate::rejoin::fetch_peer_status;

/// Connects only to a server whose Raft configuration has this server's ID.
pub(super) struct LeaderTransport {
    pub(super) own: ServerId,
    pub(super) inner: SharedTransport,
    /// Connections without that check, for the check itself.
    pub(super) peers: Arc<RpcPool>,
}

impl Transport for LeaderTransport {
    fn dial<'a>(&'a self, address: &'a str, protocol: &'static str) -> Boxed<'a, io::Result<Stream>> {
        Box::pin(async move {
            // The dial comes first, so the stream leads to the process that passes the check, or to one that has exited.
            let stream = self.inner.dial(address, protocol).await?;

            match fetch_peer_status(&self.peers, address, &self.own.to_string()).await {
                Ok(PeerStatus::Member) => Ok(stream),
                Ok(PeerStatus::Stranger | PeerStatus::Removed) => Err(io::Error::other(
                    "the server there does not list this one as a member: it belongs to another cluster, or this \
                     server was removed",
                )),
                Err(error) => Err(io::Error::other(error.text)),
            }
        })
    }

    fn accept(&self) -> Boxed<'_, io::Result<Accepted>> {
        self.inner.accept()
    }
}
