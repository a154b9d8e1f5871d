//! Watches the state that configures a proxy: its registration, config entries, intentions and instances.
//!
//! ```text
//! subscriptions ─> ProxyState ─┬─> ProxyWatcher ─> ProxySnapshot, for Envoy
//!                              └─> plans ────────> InboundPlan and UpstreamPlan, for the built-in proxy
//! ```

mod ingress;
mod mesh_gateway;
pub mod plans;
mod prepared_query;
mod state;
mod subscription;
mod terminating_gateway;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod transparent;
mod watcher;

pub use ingress::upstreams as ingress_upstreams;
pub use watcher::{ProxyWatcher, WatchContext, WatchRequest};
