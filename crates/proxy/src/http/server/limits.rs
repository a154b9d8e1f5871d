//! What the server allows one connection: much in the mesh, where callers are known, and little at a gateway.

use std::time::Duration;

/// The limits of one connection.
pub(crate) struct ClientLimits {
    /// The most concurrent HTTP/2 streams.
    pub(super) streams: u32,
    /// h2's own limit on a request head, unless the proxy's is larger. Its refusal names no cause, and a head far
    /// beyond it ends the connection with all its streams.
    pub(super) header_list: usize,
    /// The most streams that were reset before they were accepted: a limit against the rapid reset attack.
    pub(super) pending_resets: usize,
    /// The most streams that h2 resets for a client's errors, in the connection's lifetime.
    pub(super) provoked_resets: Option<usize>,
    /// Set if the client is not trusted to make progress.
    pub(crate) timeouts: Option<ClientTimeouts>,
}

/// How long a client may hold resources without using them.
#[derive(Clone, Copy)]
pub(crate) struct ClientTimeouts {
    /// For a request body that does not arrive, and a response that is not read.
    pub(crate) stall: Duration,
    /// For an open gRPC stream without a message in either direction, which is normal for much longer.
    pub(crate) grpc_silence: Duration,
}

impl ClientLimits {
    /// For the local application and for other proxies.
    pub(crate) const MESH: Self = Self {
        streams: 1024,
        header_list: 256 * 1024,
        // One pooled connection carries the cancellations of many clients.
        pending_resets: 16 * 1024,
        // Frames in flight after a cancellation cause them.
        provoked_resets: None,
        timeouts: None,
    };

    /// For the clients of a gateway.
    pub(crate) const EDGE: Self = Self {
        streams: 128,
        header_list: 64 * 1024,
        // A browser that leaves a page cancels all its streams at once.
        pending_resets: 256,
        provoked_resets: Some(1024),
        timeouts: Some(ClientTimeouts { stall: Duration::from_secs(60), grpc_silence: Duration::from_secs(3600) }),
    };
}
