//! A discovery chain's router and splitters, flattened into a list of routes.

use std::time::Duration;

use lictor_types::discovery_chain::{ChainRoute, ChainSplit, ChainStep, CompiledChain};
use lictor_types::json::Opaque;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::definition::{self, Balancer, Hash, HeaderChanges, Match, RouteDefinition, SplitDefinition};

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
pub fn routes(chain: &CompiledChain) -> Vec<Route> {
    match chain.nodes.get(&chain.start).map(|node| &node.step) {
        Some(ChainStep::Router(routes)) => routes.iter().filter_map(|it| route(chain, it)).collect(),
        Some(ChainStep::Resolver(resolver)) => {
            // With a router, each route sets the timeout. A splitter has none.
            let request_timeout = Some(Duration::from_nanos(resolver.request_timeout_nanos)).filter(|it| !it.is_zero());
            catch_all(chain, &chain.start).map(|it| Route { request_timeout, ..it }).into_iter().collect()
        }
        _ => catch_all(chain, &chain.start).into_iter().collect(),
    }
}

/// The route of every request to a splitter or resolver node.
fn catch_all(chain: &CompiledChain, node: &str) -> Option<Route> {
    let found = chain.nodes.get(node)?;
    let destination = match &found.step {
        ChainStep::Splitter(splits) => Destination::Splits(splits.iter().filter_map(|it| split(chain, it)).collect()),
        _ => Destination::Backend(backend(chain, node)?),
    };
    let balancer: Balancer = found.load_balancer.as_ref().and_then(read).unwrap_or_default();
    let hash_policies = balancer.hash_policies.into_iter().filter_map(hash_policy).collect();
    Some(Route { hash_policies, ..Route::to(destination) })
}

/// The backend of a resolver node; `None` for other nodes.
fn backend(chain: &CompiledChain, node: &str) -> Option<String> {
    let ChainStep::Resolver(resolver) = &chain.nodes.get(node)?.step else { return None };
    chain.targets.contains_key(&resolver.target).then(|| resolver.target.clone())
}

/// Decodes a definition. Stored definitions are always valid.
fn read<T: DeserializeOwned>(definition: &Opaque) -> Option<T> {
    serde_json::from_value(definition.to_map().into()).ok()
}

fn split(chain: &CompiledChain, split: &ChainSplit) -> Option<Split> {
    let SplitDefinition { request_headers, response_headers } = read(&split.definition)?;
    Some(Split {
        backend: backend(chain, &split.next_node)?,
        weight: split.hundredths,
        request_headers,
        response_headers,
    })
}

fn route(chain: &CompiledChain, route: &ChainRoute) -> Option<Route> {
    let RouteDefinition { r#match, destination } = read(&route.definition)?;
    let matches = r#match.http;
    let rewrite = match destination.prefix_rewrite.as_str() {
        "" => None,
        "/" if !matches.path_prefix.is_empty() => Some(Rewrite::StripPrefix),
        prefix => Some(Rewrite::Prefix(prefix.into())),
    };
    Some(Route {
        matches,
        rewrite,
        request_timeout: definition::timeout(&destination.request_timeout),
        idle_timeout: definition::timeout(&destination.idle_timeout),
        retry: retry(&destination),
        request_headers: destination.request_headers,
        response_headers: destination.response_headers,
        ..catch_all(chain, &route.next_node)?
    })
}

fn retry(destination: &definition::Destination) -> Option<Retry> {
    const CONNECT_FAILURE: &str = "connect-failure";
    let mut conditions = destination.retry_on.clone();
    if destination.retry_on_connect_failure && !conditions.iter().any(|it| it == CONNECT_FAILURE) {
        conditions.push(CONNECT_FAILURE.into());
    }
    if !destination.retry_on_status_codes.is_empty() {
        conditions.push("retriable-status-codes".into());
    }
    let count = Some(destination.num_retries).filter(|count| *count > 0);
    (count.is_some() || !conditions.is_empty()).then(|| Retry {
        conditions,
        count,
        status_codes: destination.retry_on_status_codes.clone(),
    })
}

fn hash_policy(hash: Hash) -> Option<HashPolicy> {
    let name = hash.field_value;
    let input = match hash.field.as_str() {
        _ if hash.source_ip => HashInput::SourceIp,
        "header" => HashInput::Header(name),
        "query_parameter" => HashInput::QueryParameter(name),
        "cookie" => {
            let cookie = hash.cookie_config;
            let ttl = (cookie.session || cookie.ttl != 0).then(|| Duration::from_nanos(cookie.ttl));
            HashInput::Cookie { name, ttl, path: cookie.path }
        }
        _ => return None,
    };
    Some(HashPolicy { input, is_terminal: hash.terminal })
}
