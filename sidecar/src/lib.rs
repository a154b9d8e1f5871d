//! The sidecar: a per-pod client agent and an mTLS proxy.
//!
//! Invariants
//! - Fails closed: no mesh connection is accepted without a certificate and intentions.
//! - A server outage does not affect configured traffic: the last known intentions, endpoints and certificates stay
//!   active until they are replaced or expire.
//! - Private keys are generated locally and never leave the process.
//! - Outside the pod, the sidecar dials only the servers' RPC port and other sidecars' inbound ports. In transparent
//!   mode it also dials what the application dialled.

mod access_log;
mod admin;
mod balance;
mod buffer;
mod call;
mod certificate;
mod client_agent;
mod connections;
mod copy;
mod drain;
mod handover;
mod http;
mod inbound;
mod intention;
mod limits;
mod memory;
mod mesh_ports;
mod metrics;
mod on_demand;
mod outbound;
mod plans;
mod pod;
mod probe;
mod proxy;
mod race;
mod readiness;
mod register;
mod settings;
mod sidecar;
mod socket;
mod stream;
#[cfg(test)]
mod tests;
mod transparent;
mod upstream;
mod wake_filter;
mod workers;

#[cfg(test)]
mod testing;

pub use plans::{PlanSource, TcpPlans};
pub use pod::PodSettings;
pub use proxy::{Proxy, ProxyGroup, ProxySettings};
pub use settings::{DEFAULT_DRAIN_LIMIT, ServiceCheck, ServiceSpec, SettingsError, SidecarSettings, UpstreamSpec};
pub use sidecar::{Sidecar, SidecarAddresses, StartError};
pub use workers::Workers;
