//! Traffic from the application or a gateway's clients to backends: routes it, picks an endpoint, and originates mTLS.
//!
//! ```text
//! gateway, ServiceRoutes ─> table ─> index ─> filter ─┬───────────────────────┐
//!                                                     v                       v
//! listener, on_demand ─────────────────> connection ─> index ─> filter ─> forward ─> balance ─> pool ─> connector
//! ```
//!
//! A byte stream goes from its rule straight to the connector.

mod access;
mod affinity;
mod application_tls;
mod balance;
mod catalog;
mod connection;
mod connector;
mod dialer;
mod dials;
#[doc(hidden)]
pub mod egress;
mod fallback_log;
pub(crate) mod filter;
mod forward;
mod handshake;
mod hash;
mod hedge;
mod http;
mod index;
mod limits;
mod listener;
mod on_demand;
mod port_choice;
mod probe;
mod provisional;
mod recent;
mod rejections;
mod retry;
mod reuse;
mod route;
mod selection;
mod table;
mod tap;
mod transport;
mod upstream;

pub use affinity::Affinity;
pub use balance::Endpoint;
pub use catalog::{Catalog, Evidence, Registered};
pub(crate) use connection::{Caller, OutboundConnection, Transit};
#[doc(hidden)]
pub use dialer::Callee;
pub use dialer::{ConnectError, Dialer, MAX_CONNECTIONS, Remote};
#[doc(hidden)]
pub use fallback_log::FallbackLog;
pub use hedge::{Attempt, Pacing, TRY_LIMIT, race};
pub(crate) use http::NoBackends;
pub use listener::Outbound;
pub use on_demand::{OnDemand, ServiceCall};
pub use recent::Recent;
pub use selection::{Dialled, Reselect, Selected};
pub use table::{RouteContext, RouteTable, RoutedPort, ServiceRoutes, dry_run};
pub use tap::dial_tap;
#[doc(hidden)]
pub use transport::{AddressFacts, Transport};
pub(crate) use upstream::CompiledPlan;
pub use upstream::Upstream;
#[cfg(test)]
pub(crate) use {provisional::Provisional, selection::Selection, table::testing};
