//! Messages of the relay through another datacenter, and the marker that a response was relayed.
//!
//! ```text
//!  cut-off server ── Hop::Outbound ──> server of another datacenter ── Hop::Home ──> home server ──> leader
//! ```
//!
//! The relay has its own gRPC method, which a server of release 0.1.0 rejects as unimplemented.
//!
//! Invariant
//! - A message makes at most two hops: only [`Hop::Outbound`] is forwarded, and it becomes [`Hop::Home`].

use std::cell::Cell;
use std::sync::Arc;

use futures_util::FutureExt;
use lictor_types::{ApiError, RequestId};
use minicbor::{Decode, Encode};

/// Path of the relay's gRPC method.
pub const METHOD: &str = "/lictor.Rpc/Relay";
/// The response header that names the datacenter through which a request was relayed, in RPC and in the HTTP API.
pub const HEADER: &str = "x-lictor-relayed-via";

tokio::task_local! {
    static VIA: Cell<Option<Arc<str>>>;
}

/// A request that only the servers of its sender's datacenter can decrypt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct RelayRequest {
    /// Random for each attempt. The key of the request and of its response derives from it.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub salt: RequestId,
    /// The encrypted request.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub sealed: Vec<u8>,
    /// What the receiver does with it.
    #[n(2)]
    pub hop: Hop,
}

/// The position of a message on its route.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Hop {
    /// The receiver forwards the message to the sender's datacenter.
    #[n(0)]
    Outbound {
        /// The home server's `host:port`. `None` offers the message to several servers, which only a probe may do.
        #[n(0)]
        home: Option<String>,
        /// How long the sender waits for the response.
        #[n(1)]
        timeout_millis: u64,
    },
    /// The receiver serves or rejects the message.
    #[n(1)]
    Home,
}

/// A home server's encrypted response.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Delivered {
    /// The address at which the forwarding server reached the home server. Empty on the second hop.
    #[n(0)]
    pub home: String,
    /// The encrypted response.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub sealed: Vec<u8>,
}

/// The response to a [`RelayRequest`]. An error is not authenticated, so it never proves that a write was not applied.
pub type RelayResponse = Result<Delivered, ApiError>;

/// Runs `request`, and also returns the datacenter through which any part of it was relayed.
pub fn observe<F: Future>(request: F) -> impl Future<Output = (F::Output, Option<Arc<str>>)> {
    VIA.scope(Cell::new(None), request.map(|output| (output, VIA.with(Cell::take))))
}

/// Records that the current request was relayed through `datacenter`.
pub fn mark(datacenter: Arc<str>) {
    // Background tasks have no observer.
    let _ = VIA.try_with(|via| via.set(Some(datacenter)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn marker_belongs_to_one_request() {
        mark("unobserved".into());
        let relayed = observe(async {
            mark("dc2".into());
            tokio::task::yield_now().await;
        });
        let (((), first), ((), second)) = tokio::join!(relayed, observe(async {}));
        assert_eq!((first.as_deref(), second), (Some("dc2"), None));
    }
}
