//! Traffic from the mesh to the application: terminates mTLS, and authorizes each connection or request.
//!
//! ```text
//! listener ─> handshake ─> detect ─┬─> intention ─> copy ──────────────> application
//!                                  └─> normalize ─> intention ─> pool ─> application
//! ```

mod client_cert;
mod drain;
mod exposed;
mod http;
pub(crate) mod intention;
mod listener;
mod mesh_ports;
mod normalize;

pub use drain::{Drain, Phase};
pub use intention::Intentions;
pub use listener::{Acceptor, Inbound, MAX_CONNECTIONS};
pub use mesh_ports::{MeshPorts, PublishedPorts};
