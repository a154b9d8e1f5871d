//! What a proxy must do, as typed values: the one place where config entries and registrations are interpreted.
//!
//! ```text
//! ProxySnapshot ─> routes, backends, endpoints, inbound settings ─┬─> lictor_envoy: protobuf
//!                                                                 └─> InboundPlan, UpstreamPlan: the built-in proxy
//! ```
//!
//! Invariants
//! - Pure: no I/O, clock or randomness.
//! - A plan holds no private key, so it may be sent to a proxy and logged.
//! - A setting is `None` only where the two proxies have different defaults, or where Envoy must be left to its own.

mod access_log;
mod backend;
mod checks;
mod definition;
pub mod endpoint;
mod exposed_path;
#[doc(hidden)]
pub mod guards;
mod inbound;
#[doc(hidden)]
pub mod intentions;
mod protocol;
mod route;
mod settings;
mod snapshot;
mod tracing;
mod transparent;
mod upstream;

pub use access_log::{AccessLog, DEFAULT_LOG_FIELDS, LogFormat, LogSink};
pub use backend::{Backend, Balancing, Limits, OutlierDetection, Resolver, Target, resolvers};
pub use checks::ChecksPlan;
pub use definition::{HeaderChanges, Match, Parameter};
pub use endpoint::Endpoint;
pub use exposed_path::ExposedPath;
pub use inbound::{EscapedSlashes, InboundPlan, InboundSettings, Normalization, Underscores};
pub use protocol::Protocol;
pub use route::{Destination, HashInput, HashPolicy, Retry, Rewrite, Route, Split, routes};
pub use settings::Settings;
pub use snapshot::{Leaf, LinkedServiceSnapshot, PassthroughSnapshot, ProxySnapshot, UpstreamSnapshot};
pub use tracing::Tracing;
pub use transparent::TransparentPlan;
pub use upstream::{UpstreamPlan, UpstreamSettings};
