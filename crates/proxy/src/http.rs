//! The HTTP engine: HTTP/1.1, HTTP/2 and gRPC on hyper's connection builders.
//!
//! ```text
//! outbound   detect ─> server ─> message ─> route ─> split ─> retry ─> balance ─> pool ═══ mTLS ═══╗
//! inbound    application <─ pool <─ authorize <─ normalize <─ message <─ server <─ detect <════════╝
//! ```
//!
//! Invariants
//! - Intentions see exactly the path and headers that the application receives.
//! - A body that breaks off never looks complete.
//! - A connection whose exchange is unfinished is never reused, and upgraded bytes flow only after the 101.
//! - A request is sent twice only if a retry policy says so, or if it provably was not processed.

mod client_cert;
pub(crate) mod detect;
pub(crate) mod exchange;
pub(crate) mod exposed;
pub(crate) mod failure;
mod hash;
pub(crate) mod inbound;
pub(crate) mod matcher;
pub(crate) mod message;
mod normalize;
pub(crate) mod outbound;
pub(crate) mod pool;
mod request_body;
mod response;
pub(crate) mod retry;
pub(crate) mod route;
pub(crate) mod server;
