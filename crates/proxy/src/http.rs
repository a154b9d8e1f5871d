//! The HTTP engine: HTTP/1.1 on a codec of its own, HTTP/2 and gRPC on hyper and h2.
//!
//! ```text
//! outbound   detect ─> server ─> message ─> route ─> split ─> retry ─> balance ─> pool ═══ mTLS ═══╗
//! inbound    application <─ pool <─ authorize <─ normalize <─ message <─ server <─ detect <════════╝
//! ```
//!
//! A listener implements [`server::Handler`]. The engine imports no listener.
//!
//! Invariants
//! - Intentions see exactly the path and headers that the application receives.
//! - A body that breaks off never looks complete.
//! - A connection whose exchange is unfinished is never reused, and upgraded bytes flow only after the 101.
//! - A request is sent twice only if a retry policy says so, or if it provably was not processed.

pub(crate) mod alias;
mod batch;
pub(crate) mod detect;
pub(crate) mod exchange;
pub(crate) mod failure;
mod frame_headers;
pub(crate) mod hand_back;
mod http1;
mod http2_body;
pub(crate) mod matcher;
pub(crate) mod message;
pub(crate) mod pool;
pub(crate) mod request_body;
pub(crate) mod response;
mod send_backlog;
pub(crate) mod server;
pub(crate) mod target;
pub(crate) mod window;
