//! The gateway process: Gateway API, ingress, terminating and mesh gateways on the built-in proxy.
//!
//! ```text
//! lictor_sidecar: log in, leaf, probes, drain ─> start ─┬─> api: a scope's rows ─> RouteTable, Edge
//!                                                       └─> classic: a config entry ─> ingress, terminating, mesh
//! ```
//!
//! Invariants
//! - A gateway calls only the servers, never Kubernetes, and keeps its last routes while they are away.
//! - A private key is in plain text only in memory, and never in a log or an error.
//! - A row that cannot be read leaves its last good value in place.

mod api;
mod certificates;
mod classic;
mod ingress;
mod mesh;
mod start;
mod terminating;

pub use classic::ClassicGateway;
pub use start::{GatewaySettings, start};
