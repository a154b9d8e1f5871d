//! The sidecar: a per-pod client agent and an mTLS proxy.
//!
//! Invariants
//! - Fails closed: no mesh connection is accepted without a certificate and intentions.
//! - A server outage does not affect configured traffic: the last known intentions, endpoints and certificates stay
//!   active until they are replaced or expire.
//! - Private keys are generated locally and never leave the process.
//! - Outside the pod, the sidecar dials only the servers' RPC port and other sidecars' inbound ports. In transparent
//!   mode it also dials what the application dialled.

mod admin;
mod balance;
mod certificate;
mod client_agent;
mod connections;
mod copy;
mod drain;
mod handover;
mod inbound;
mod intention;
mod mesh_ports;
mod metrics;
mod on_demand;
mod outbound;
mod pod;
mod probe;
mod proxy;
mod race;
mod readiness;
mod register;
mod settings;
mod sidecar;
mod socket;
#[cfg(test)]
mod tests;
mod transparent;
mod upstream;

#[cfg(test)]
mod testing;

pub use pod::PodSettings;
pub use proxy::{Proxy, ProxySettings};
pub use settings::{DEFAULT_DRAIN_LIMIT, ServiceCheck, ServiceSpec, SettingsError, SidecarSettings, UpstreamSpec};
pub use sidecar::{Sidecar, SidecarAddresses, StartError};
