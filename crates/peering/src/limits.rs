//! What one peer may send and store.

/// Peerings of one datacenter.
pub const PEERS_MAX: usize = 256;
/// Bytes of a token.
pub const TOKEN_BYTES_MAX: usize = 64 * 1024;
/// Bytes of a message before the peer has authenticated.
pub const OPENING_BYTES_MAX: usize = 4 * 1024;
/// Bytes of any later message.
pub const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Bytes of one instance, a trust bundle or a list of addresses.
pub const ITEM_BYTES_MAX: usize = 64 * 1024;
/// Imported services. A service and its `-sidecar-proxy` count as one.
pub const SERVICES_MAX: usize = 10_000;
/// Imported instances.
pub const INSTANCES_MAX: usize = 100_000;
/// Estimated memory of the imported instances.
pub const IMPORTED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Root certificates.
pub const ROOTS_MAX: usize = 16;
/// Server addresses.
pub const ADDRESSES_MAX: usize = 32;
