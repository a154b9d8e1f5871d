//! Abstractions over the environment: time, randomness, tasks, files, name resolution and connections.
//!
//! All other crates take these as values, so tests and simulations can substitute fakes. [`Bug`] is here because
//! almost every crate depends on this one.
//!
//! Invariants
//! - This crate depends on no other Lictor crate.
//! - Every task has an owner that stops it. No task is detached.

pub mod backoff;
pub mod cidr;
pub mod clock;
mod compat;
pub mod conn_limit;
pub mod error_chain;
pub mod fault_injection;
pub mod fs;
#[doc(hidden)]
pub mod handshake_queue;
pub mod listen;
pub mod log_stream;
pub mod memory_limit;
pub mod metrics;
pub mod random;
pub mod resolver;
pub mod tasks;
pub mod text;
pub mod transport;

pub use backoff::Backoff;
pub use cidr::Cidr;
pub use clock::{Clock, SystemClock};
pub use conn_limit::{ConnLimit, ConnPermit};
pub use fault_injection::Bug;
pub use listen::{AcceptFailures, listen};
pub use random::{Rng, SeededRng, SystemRng, shuffle};
pub use resolver::Resolver;
pub use tasks::{Tasks, TasksExecutor};
pub use transport::{PeerIdentity, Stream, Transport, Within};

#[doc(hidden)]
pub use compat::*;

/// The error of a `feature` that other systems lack. Only the clients run there: the CLI and the kubectl plugin.
#[cfg(not(target_os = "linux"))]
#[doc(hidden)]
pub fn needs_linux(feature: &str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::Unsupported, format!("{feature} needs Linux"))
}
