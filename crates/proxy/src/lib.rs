//! The built-in mTLS proxy for TCP, HTTP/1.1, HTTP/2 and gRPC. The sidecar and `lictor connect proxy` run it.
//!
//! ```text
//! standalone, edge ─┬─> inbound ──┬─> http ─> telemetry ─> io
//!                   └─> outbound ─┘
//! ```
//!
//! Imports follow the arrows, so another kind of listener can sit beside `inbound` and `outbound` and reuse `http`.
//!
//! Invariants
//! - Fails closed: no mesh connection is accepted without a certificate and intentions.
//! - A server outage does not affect configured traffic: the last plans stay active until they are replaced.
//! - Nothing here depends on running in a pod.
//! - A public function that runs the data path returns a boxed future. Rust compiles an `async fn` in the crate that
//!   awaits it, where the small functions of this crate would not be inlined.

pub mod edge;
#[doc(hidden)]
pub mod guards;
mod head;
mod http;
pub mod inbound;
pub mod io;
mod jwt;
pub mod outbound;
mod plans;
mod request_field;
mod settings;
mod standalone;
pub mod telemetry;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use http::window::configure_windows;
pub use io::workers::Workers;
pub use plans::{PlanSource, TcpPlans};
pub use settings::{ProxyDeps, ProxySettings, SettingsError, UnixSockets, UpstreamSpec, name_and_port};
pub use standalone::{Proxy, ProxyGroup, StartError};
