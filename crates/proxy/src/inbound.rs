//! Traffic from the mesh to the application: terminates mTLS, and authorizes each connection or request.
//!
//! ```text
//! listener ─> handshake ─> detect ─┬─> intention ─> copy ──────────────> application
//!                                  └─> normalize ─> intention ─> pool ─> application
//! ```

mod addresses;
pub(crate) mod client_cert;
mod drain;
pub mod dry_run;
mod exposed;
mod failures;
pub(crate) mod guard;
mod http;
pub(crate) mod intention;
mod listener;
mod mesh_ports;
pub(crate) mod normalize;
mod opening;
mod screen;
mod tap;
mod terminating;

pub use addresses::{ApplicationAddresses, MESH_SOURCE, Reach, SourceError};
pub use drain::{Drain, Phase};
pub use intention::Intentions;
pub use listener::{Acceptor, Inbound, MAX_CONNECTIONS};
pub(crate) use listener::{HANDSHAKE_LIMIT, MAX_UNAUTHENTICATED, http_protocol};
pub use mesh_ports::{MeshPorts, PortHealth, PublishedPorts};
pub use terminating::{ExternalPlan, LinkedService, Origination, Terminating, destination_prefix};
