//! Traffic from the mesh to the application: terminates mTLS, and authorizes each connection or request.
//!
//! ```text
//! listener ─> handshake ─> connection ─┬─> intention ─> copy ──────────────> application
//!                                      └─> normalize ─> intention ─> pool ─> application
//! ```

mod addresses;
mod application;
pub(crate) mod client_cert;
mod connection;
mod direct;
mod drain;
pub mod dry_run;
mod exposed;
mod failures;
pub(crate) mod guard;
mod handshake;
mod http;
pub(crate) mod intention;
mod listener;
mod mesh_ports;
pub(crate) mod normalize;
mod opening;
mod reuse;
mod screen;
mod tap;
mod terminating;

pub use addresses::{ApplicationAddresses, MESH_SOURCE, Reach, SourceError};
#[doc(hidden)]
pub use direct::{Entrance, FirstBytes, Unauthenticated, first_bytes};
pub use drain::{Drain, Phase};
pub(crate) use handshake::{HANDSHAKE_LIMIT, http_protocol};
pub use intention::Intentions;
pub(crate) use listener::MAX_UNAUTHENTICATED;
pub use listener::{Acceptor, Inbound, MAX_CONNECTIONS};
pub use mesh_ports::{MeshPorts, PortHealth, PublishedPorts};
pub use terminating::{ExternalPlan, LinkedService, Origination, Terminating, destination_prefix};
