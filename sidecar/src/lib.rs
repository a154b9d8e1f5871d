//! The sidecar: a per-pod client agent that runs the proxy of `lictor_proxy`.
//!
//! `pod` has the lifecycle, from login to drain. `transparent` has the listeners for redirected traffic. `saved_state`
//! has what a restarted sidecar begins with.
//!
//! Invariants
//! - Fails closed: no mesh connection is accepted without a certificate and intentions.
//! - A server outage does not affect configured traffic: the last known intentions, endpoints and certificates stay
//!   active until they are replaced or expire.
//! - Private keys are generated locally and never leave the pod. Outside the process they are sealed.
//! - Outside the pod, the sidecar dials only the servers' RPC port and other sidecars' inbound ports. In transparent
//!   mode it also dials what the application dialled.

mod compat;
mod pod;
mod saved_state;
mod settings;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod transparent;

#[doc(hidden)]
pub use compat::*;
pub use lictor_proxy::{SettingsError, UpstreamSpec, Workers};
#[doc(hidden)]
pub use pod::certificate::renew_leaf;
pub use pod::settings::PodSettings;
#[doc(hidden)]
pub use pod::startup::gateway::{GatewayHost, GatewayRole, GatewayStatus, ServeGateway};
#[doc(hidden)]
pub use pod::startup::simulated::SimulatedSidecar;
pub use pod::startup::{Sidecar, SidecarAddresses, StartError};
pub use settings::{DEFAULT_DRAIN_LIMIT, ServiceCheck, ServiceSpec, SidecarSettings};
