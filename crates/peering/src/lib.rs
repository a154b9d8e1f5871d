//! Cluster peering without I/O: what is stored about a peer, and Consul's protocol between two peers.
//!
//! This crate is internal: its items may change in any release.
//!
//! ```text
//! catalog ─> export ─> wire ─> framing ═══ gRPC ═══> framing ─> wire ─> import ─> PeeringChange ─> raft log
//! ```
//!
//! Invariants
//! - A peer is not trusted. Nothing that it sends is stored unless [`import`] has validated it.
//! - No list of a peer is decoded before its size is known to be within [`limits`].

pub mod export;
pub mod federation;
pub mod framing;
pub mod import;
mod intentions;
pub mod limits;
pub mod mesh;
pub mod names;
mod record;
mod request;
pub mod token;
pub mod wire;

pub use intentions::*;
pub use record::*;
pub use request::*;
