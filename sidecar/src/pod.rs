//! The sidecar's life in its pod: startup, certificates, registration, probes and shutdown. `startup` has the order.

mod admin;
mod callers;
pub(crate) mod certificate;
mod client_agent;
mod default_intention;
mod drain;
mod handover;
mod listeners;
mod port_health;
mod probe;
mod readiness;
mod register;
mod restart;
pub(crate) mod settings;
mod shutdown_switches;
pub(crate) mod startup;
mod telemetry;
mod ttl_checks;
