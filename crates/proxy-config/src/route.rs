//! A discovery chain's router and splitters, flattened into a list of routes.

use std::time::Duration;

use lictor_types::discovery_chain::{ChainRoute, ChainSplit, ChainStep, CompiledChain};
use lictor_types::policy::{
    self, DecodeError, HashField, LoadBalancer, RouteDestination, ServiceRoute, ServiceSplit, SignedDuration, View,
    positive,
};
use serde::{Deserialize, Serialize};

use crate::definition::{HeaderChanges, Match};

/// Which requests go where, and how.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The conditions.
    pub matches: Match,
    /// Where matching requests go.
    pub destination: Destination,
    /// The inputs of a hash-based load balancer.
    pub hash_policies: Vec<HashPolicy>,
    /// The path rewrite.
    pub rewrite: Option<Rewrite>,
    /// The limit from the request's last byte to the response's last. Zero is none; unset is the proxy's default.
    pub request_timeout: Option<Duration>,
    /// The limit on silence. Zero is none; unset is the proxy's default.
    pub idle_timeout: Option<Duration>,
    /// The retry policy.
    pub retry: Option<Retry>,
    /// Changes to the request, after those of a split.
    pub request_headers: HeaderChanges,
    /// Changes to the response, after those of a split.
    pub response_headers: HeaderChanges,
}

/// A route's destination. A backend is named by the id of its resolver's own target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Destination {
    /// One backend.
    Backend(String),
    /// A weighted draw for each request.
    Splits(Vec<Split>),
}

/// One branch of a splitter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The backend's name.
    pub backend: String,
    /// The split's share, in hundredths of a percent.
    pub weight: u32,
    /// Changes to the request.
    pub request_headers: HeaderChanges,
    /// Changes to the response.
    pub response_headers: HeaderChanges,
}

/// A route's `PrefixRewrite`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rewrite {
    /// Replaces the matched part of the path.
    Prefix(String),
    /// Removes the matched prefix and leaves one slash: `/api/users` becomes `/users`.
    StripPrefix,
}

/// When a request is sent again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    /// Envoy's names for the conditions. Without any, nothing is retried.
    pub conditions: Vec<String>,
    /// The most retries; 1 if unset.
    pub count: Option<u32>,
    /// The codes of the condition `retriable-status-codes`.
    pub status_codes: Vec<u32>,
}

/// One input of the request hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashPolicy {
    /// What is hashed.
    pub input: HashInput,
    /// Whether later policies are skipped once there is a hash.
    pub is_terminal: bool,
}

/// The part of a request that is hashed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HashInput {
    /// The client's IP address.
    SourceIp,
    /// The header of this name.
    Header(String),
    /// The query parameter of this name.
    QueryParameter(String),
    /// A cookie.
    Cookie {
        /// The cookie's name.
        name: String,
        /// If set, the proxy generates a missing cookie. Zero makes it a session cookie.
        ttl: Option<Duration>,
        /// The path of a generated cookie.
        path: String,
    },
}

impl Route {
    /// The route that sends every request to `destination` unchanged.
    pub fn to(destination: Destination) -> Self {
        Self {
            matches: Match::default(),
            destination,
            hash_policies: Vec::new(),
            rewrite: None,
            request_timeout: None,
            idle_timeout: None,
            retry: None,
            request_headers: HeaderChanges::default(),
            response_headers: HeaderChanges::default(),
        }
    }
}

/// The routes of a chain, in order of precedence.
///
/// There are none if a definition cannot be decoded, because its requests would take a route that is not meant for them.
pub fn routes(chain: &CompiledChain) -> Vec<Route> {
    decode_routes(chain).unwrap_or_default()
}

fn decode_routes(chain: &CompiledChain) -> Result<Vec<Route>, DecodeError> {
    let request_timeout = match chain.nodes.get(&chain.start).map(|node| &node.step) {
        Some(ChainStep::Router(routes)) => {
            return routes.iter().filter_map(|next| route(chain, next).transpose()).collect();
        }
        // With a router, each route sets the timeout. A splitter has none.
        Some(ChainStep::Resolver(resolver)) if resolver.request_timeout_nanos > 0 => {
            Some(Duration::from_nanos(resolver.request_timeout_nanos))
        }
        _ => None,
    };

    Ok(Vec::from_iter(catch_all(chain, &chain.start)?.map(|route| Route { request_timeout, ..route })))
}

/// The route of every request to a splitter or resolver node.
fn catch_all(chain: &CompiledChain, name: &str) -> Result<Option<Route>, DecodeError> {
    let Some(node) = chain.nodes.get(name) else { return Ok(None) };
    let destination = match &node.step {
        ChainStep::Splitter(splits) => {
            let splits = splits.iter().filter_map(|next| split(chain, next).transpose());
            Some(Destination::Splits(splits.collect::<Result<_, _>>()?))
        }
        _ => backend(chain, name).map(Destination::Backend),
    };

    let balancer = node.load_balancer.as_ref().map(LoadBalancer::from_opaque).transpose()?.unwrap_or_default();
    let hash_policies = balancer.hash_policies.into_iter().filter_map(hash_policy).collect();

    Ok(destination.map(|destination| Route { hash_policies, ..Route::to(destination) }))
}

/// The backend of a resolver node; `None` for other nodes.
fn backend(chain: &CompiledChain, node: &str) -> Option<String> {
    let ChainStep::Resolver(resolver) = &chain.nodes.get(node)?.step else { return None };
    chain.targets.contains_key(&resolver.target).then(|| resolver.target.clone())
}

fn split(chain: &CompiledChain, split: &ChainSplit) -> Result<Option<Split>, DecodeError> {
    let definition = ServiceSplit::from_opaque(&split.definition)?;

    Ok(backend(chain, &split.next_node).map(|backend| Split {
        backend,
        weight: split.hundredths,
        request_headers: HeaderChanges::from_view(definition.request_headers.as_ref()),
        response_headers: HeaderChanges::from_view(definition.response_headers.as_ref()),
    }))
}

fn route(chain: &CompiledChain, route: &ChainRoute) -> Result<Option<Route>, DecodeError> {
    let ServiceRoute { r#match, destination, .. } = ServiceRoute::from_opaque(&route.definition)?;
    let matches = Match::from_view(&r#match.http);
    let rewrite = match destination.prefix_rewrite.as_str() {
        "" => None,
        "/" if !matches.path_prefix.is_empty() => Some(Rewrite::StripPrefix),
        prefix => Some(Rewrite::Prefix(prefix.into())),
    };

    Ok(catch_all(chain, &route.next_node)?.map(|next| Route {
        matches,
        rewrite,
        request_timeout: timeout(destination.request_timeout),
        idle_timeout: timeout(destination.idle_timeout),
        retry: retry(&destination),
        request_headers: HeaderChanges::from_view(destination.request_headers.as_ref()),
        response_headers: HeaderChanges::from_view(destination.response_headers.as_ref()),
        ..next
    }))
}

/// `None` uses the proxy's default. Zero disables the timeout, and is written as a negative duration.
fn timeout(written: SignedDuration) -> Option<Duration> {
    if written.is_negative() { Some(Duration::ZERO) } else { written.positive() }
}

fn retry(destination: &RouteDestination) -> Option<Retry> {
    const CONNECT_FAILURE: &str = "connect-failure";
    let status_codes = Vec::from_iter(destination.retry_on_status_codes.iter().flat_map(|code| u32::try_from(*code)));

    let mut conditions = destination.retry_on.clone();
    if destination.retry_on_connect_failure && !conditions.iter().any(|condition| condition == CONNECT_FAILURE) {
        conditions.push(CONNECT_FAILURE.into());
    }
    if !status_codes.is_empty() {
        conditions.push("retriable-status-codes".into());
    }

    let count = positive(destination.num_retries);
    if count.is_none() && conditions.is_empty() {
        return None;
    }
    Some(Retry { conditions, count, status_codes })
}

fn hash_policy(hash: policy::HashPolicy) -> Option<HashPolicy> {
    let name = hash.field_value;
    let input = match hash.field {
        _ if hash.source_ip => HashInput::SourceIp,
        HashField::Header => HashInput::Header(name),
        HashField::QueryParameter => HashInput::QueryParameter(name),
        HashField::Cookie => {
            let cookie = hash.cookie_config;
            let of_session = if cookie.session { Some(Duration::ZERO) } else { None };
            HashInput::Cookie { name, ttl: cookie.ttl.positive().or(of_session), path: cookie.path }
        }
        _ => return None,
    };

    Some(HashPolicy { input, is_terminal: hash.terminal })
}
