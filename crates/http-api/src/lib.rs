//! The Consul-compatible HTTP API.
//!
//! A handler parses its request, calls the `Datacenter` trait and writes the response. Tokens, consistency modes,
//! blocking and index rules are handled in `extract`. `routes` lists every route.
//!
//! Invariants
//! - State changes only through the `Datacenter` trait, so no handler can bypass authorization.
//! - Agent-local endpoints authorize their own requests with `Operation::Authorize`.
//! - Every body, header block, connection and wait is bounded (`limits`, `server`), and so is the total memory of all
//!   request and response bodies ([`lictor_rpc::limits::fair_queue`]).

mod body;
mod cache;
mod central_config;
mod dispatch;
mod endpoints;
mod error;
mod extract;
mod filter_params;
mod guard;
mod imports;
mod json;
mod limits;
mod params;
mod query_meta;
mod revocation;
mod routes;
mod server;
mod shared_bodies;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

pub use dispatch::api;
pub use endpoints::ui::web_ui;
pub use server::unix::{UnixHttpListener, serve_unix};
pub use server::{ActiveLimits, Answers, ConnectionLimits, HttpListener, serve, serve_within};

use lictor_agent_core::Agent;
use lictor_agent_core::acl::resolver::AclResolver;
use lictor_agent_core::leaf_certs::LeafCerts;
use lictor_config::DownPolicy;
use lictor_rpc::limits::blocking_limit::BlockingLimit;

/// Maximum concurrent blocking queries on agent-local state. Each holds a connection or an HTTP/2 stream.
const BLOCKING_QUERIES_MAX: usize = 4096;

/// State shared by all handlers.
struct HttpState {
    agent: Arc<Agent>,
    cache: Arc<cache::Cache>,
    leaves: LeafCerts,
    bodies: shared_bodies::SharedBodies,
    merged_proxies: central_config::MergedProxies,
    deregistrations: endpoints::deregistered::Deregistrations,
    acl: Arc<AclResolver>,
    /// Limits blocking queries that the agent serves without a server.
    blocking: BlockingLimit,
}

impl HttpState {
    fn new(agent: Arc<Agent>) -> Self {
        let exceeded = agent.figures.metrics.counter("rpc.rate_limit.exceeded", &[("limit_type", "parked")]);
        let blocking = BlockingLimit::new(BLOCKING_QUERIES_MAX, exceeded);
        Self {
            acl: AclResolver::new(Arc::clone(&agent)),
            bodies: shared_bodies::SharedBodies::new(&agent.tasks),
            agent,
            cache: Arc::default(),
            leaves: LeafCerts::default(),
            merged_proxies: central_config::MergedProxies::default(),
            deregistrations: endpoints::deregistered::Deregistrations::default(),
            blocking,
        }
    }

    /// The current limits. A reload changes them.
    fn limits(&self) -> limits::HttpLimits {
        (&self.agent.config.load().limits).into()
    }

    /// Whether `?cached` is enabled. It is off with `down_policy = "deny"`, where a server must verify every token.
    fn has_cache(&self) -> bool {
        let config = self.agent.config.load();
        config.http.use_cache && !(self.agent.identity.acl_enabled && config.acl.down_policy == DownPolicy::Deny)
    }

    /// The default `max_stale` for this path. `None` means that the leader responds.
    fn discovery_max_stale(&self, path: &str) -> Option<Duration> {
        let is_discovery = path.starts_with("/v1/catalog/") || path.starts_with("/v1/health/");
        let limit = self.agent.config.load().limits.discovery_max_stale;
        (is_discovery && !limit.is_zero()).then_some(limit)
    }
}
