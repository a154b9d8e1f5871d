//! Generates Envoy's xDS resources from a [`ProxySnapshot`].
//!
//! What a config entry means is decided in `lictor_proxy_config`, which the built-in proxy reads too.
//!
//! ```text
//! ProxySnapshot ─> clusters, endpoints, secrets, listeners, routes ─> Resources ─> DeltaStream ─> ordered updates
//! ```
//!
//! Invariants
//! - The same snapshot yields the same bytes. Protobuf maps are encoded in arbitrary order, so a map with more than one
//!   entry must be written with `protobuf::object`.
//! - Inbound mesh traffic always requires mTLS and passes intentions.
//! - Certificates are delivered over SDS, so renewing one closes no connection.

mod access_logs;
mod clusters;
mod compat;
mod delta;
mod endpoints;
mod escape_hatch;
mod exposed;
mod extensions;
mod guards;
mod listeners;
mod matchers;
mod names;
mod protobuf;
mod rbac;
mod resources;
mod routes;
#[cfg(test)]
mod testing;
mod tls;
mod transparent;

pub use delta::{DeltaStream, Refused};
pub use lictor_proxy_config::{Leaf, LinkedServiceSnapshot, PassthroughSnapshot, ProxySnapshot, UpstreamSnapshot};
#[doc(hidden)]
pub use resources::applicable_resources;
pub use resources::{Kind, Resources, resources};

#[doc(hidden)]
pub use compat::*;
