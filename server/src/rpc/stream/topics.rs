//! What a server knows about each kind of topic: the permission that it needs, its urgency and its value.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use lictor_rpc::stream::patch::{History, Patch};
use lictor_rpc::stream::{Records, Topic};
use lictor_state::access::{Audience, Authorized};
use lictor_state::published::Published;
use lictor_state::watches::Watch;
use lictor_types::Query;
use lictor_types::route_table::Scope;

use super::routes::ScopeHistory;

/// What a subscriber of a topic was authorized to read.
#[allow(clippy::large_enum_variant, reason = "a feed has one, and most feeds have a query")]
pub(super) enum Access {
    /// The topic's [`guard`].
    Query(Authorized<Query>),
    Scope(Authorized<Scope>),
}

impl Access {
    pub(super) fn priority(&self) -> Priority {
        match self {
            Self::Query(query) => Priority::of(query.get()),
            Self::Scope(_) => Priority::Normal,
        }
    }

    /// Whether the topic waits for the operator after a restore.
    pub(super) fn is_policy(&self) -> bool {
        match self {
            Self::Query(query) => crate::policy_hold::covers(query.get()),
            Self::Scope(_) => true,
        }
    }

    /// The subscribers that share this one's value, if any do.
    pub(super) fn audience(&self) -> Option<Audience> {
        match self {
            Self::Query(query) => query.audience(),
            Self::Scope(_) => Some(Audience::All),
        }
    }
}

/// A topic's value, with the deltas that led to it.
#[derive(Clone)]
pub(super) enum Versions {
    Records(Arc<History>),
    Scope(Arc<ScopeHistory>),
}

impl Versions {
    pub(super) fn version(&self) -> u64 {
        match self {
            Self::Records(history) => history.version(),
            Self::Scope(history) => history.version(),
        }
    }

    /// The patches that a subscriber with `version` needs.
    pub(super) fn since(&self, version: Option<u64>) -> Vec<Patch> {
        match self {
            Self::Records(history) => history.since(version),
            Self::Scope(history) => history.since(version),
        }
    }
}

/// Each priority has its own task, so a feed never waits for one of a lower priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// Intentions and roots, which are never paced.
    Security,
    Normal,
    /// Filters with regular expressions, which run off the workers.
    Expensive,
}

impl Priority {
    pub(super) const ALL: [Self; 3] = [Self::Security, Self::Normal, Self::Expensive];

    pub(super) fn of(query: &Query) -> Self {
        match query {
            Query::CaRoots | Query::IntentionMatch(_) => Self::Security,
            Query::Selected(selection) if lictor_filter::may_be_slow(&selection.filter) => Self::Expensive,
            _ => Self::Normal,
        }
    }
}

/// The query whose authorization a subscriber of `topic` must pass. `None` for a scope, which has no query, and if
/// the stream does not serve the topic.
pub(super) fn guard(topic: &Topic) -> Option<Query> {
    match topic {
        Topic::Query(query) if configures_proxies(query) => Some(query.clone()),
        Topic::Intentions(query @ Query::IntentionMatch(_)) => Some(query.clone()),
        Topic::Endpoints(query) if topic.service().is_some() => Some(query.clone()),
        Topic::AddressHeader | Topic::Address(_) | Topic::AddressPrefetch(_) => Some(Query::AddressTable(None)),
        _ => None,
    }
}

/// Whether sidecars or gateways follow this query. None of these has secrets to unseal, or runs with another token.
fn configures_proxies(query: &Query) -> bool {
    match query {
        Query::Selected(selection) => configures_proxies(&selection.query),
        Query::CaRoots
        | Query::IntentionMatch(_)
        | Query::ConfigEntry(_)
        | Query::ConfigEntries(_)
        | Query::Completed(_)
        | Query::DiscoveryChain(_)
        | Query::GatewayServices(_)
        | Query::HealthService(_)
        | Query::Services(_)
        | Query::NodeServices(_)
        | Query::VirtualAddress(_)
        | Query::VirtualAddresses => true,
        _ => false,
    }
}

/// Computes the value of `topic`, and adds what it depends on to `watch`. `before` is its last value.
pub(super) fn evaluate(
    published: &Published,
    (topic, access): (&Topic, &Access),
    before: Option<&Versions>,
    watch: &mut Watch,
) -> Versions {
    let query = match (access, before) {
        (Access::Scope(scope), Some(Versions::Scope(before))) => {
            return Versions::Scope(Arc::new(before.advanced(published.scope(scope, watch))));
        }
        (Access::Scope(scope), _) => {
            return Versions::Scope(Arc::new(ScopeHistory::default().advanced(published.scope(scope, watch))));
        }
        (Access::Query(query), _) => query,
    };
    let records = records(published, topic, query, watch);
    Versions::Records(match before {
        Some(Versions::Records(before)) => before.advanced(&records, version).map_or(Arc::clone(before), Arc::new),
        _ => Arc::new(History::new(&records, version)),
    })
}

fn records(published: &Published, topic: &Topic, query: &Authorized<Query>, watch: &mut Watch) -> Records {
    if topic.query().is_none() {
        return super::addresses::evaluate(published, topic, query, watch);
    }
    published.extend_watch(watch, query.get());
    let result = match topic {
        Topic::Intentions(_) => published.load().intention_patterns(query),
        _ => published.answer(&published.load(), query),
    };
    topic.records(result.index, result.answer, result.filtered)
}

/// A cryptographic digest, because a tenant must not be able to hide a change behind an equal version.
fn version(snapshot: &[u8]) -> u64 {
    digest(&SHA256, snapshot).as_ref().iter().take(8).fold(0, |version, byte| version << 8 | u64::from(*byte))
}
