//! Walks a compiled discovery chain to the resolvers that a call can reach. Pure.

use std::collections::{BTreeMap, BTreeSet};

use lictor_proxy_config::HeaderChanges;
use lictor_types::policy::{ServiceRoute, ServiceSplit, Subset, embedded};
use serde::Deserialize;

use super::request::Payload;

/// The response of `/v1/discovery-chain`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ChainResponse {
    pub chain: Chain,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Chain {
    /// Whether no config entry shapes it.
    #[serde(rename = "Default")]
    pub is_default: bool,
    start_node: String,
    nodes: BTreeMap<String, Node>,
    targets: BTreeMap<String, ChainTarget>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ChainTarget {
    pub service: String,
    pub service_subset: String,
    pub datacenter: String,
    pub peer: String,
    #[serde(deserialize_with = "embedded")]
    pub subset: Subset,
}

/// A router, a splitter or a resolver.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Node {
    routes: Option<Vec<Route>>,
    splits: Option<Vec<Split>>,
    resolver: ResolverNode,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Route {
    #[serde(deserialize_with = "embedded")]
    definition: ServiceRoute,
    next_node: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Split {
    #[serde(deserialize_with = "embedded")]
    definition: ServiceSplit,
    weight: f64,
    next_node: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ResolverNode {
    target: String,
    failover: Failover,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Failover {
    targets: Vec<String>,
}

/// A resolver that gets the call.
pub(super) struct Resolver<'a> {
    /// Its own target, and then its failover targets.
    pub targets: Vec<&'a ChainTarget>,
    /// The call after its route and split.
    pub payload: Payload,
}

/// A request takes the first route that matches it. Any other call is followed along all routes.
pub(super) fn resolvers<'a>(chain: &'a Chain, payload: &Payload) -> Vec<Resolver<'a>> {
    let routes = match chain.routes() {
        Some(routes) => {
            let matching = routes.iter().filter_map(|route| {
                let headers = HeaderChanges::from_view(route.definition.destination.request_headers.as_ref());
                Some((&route.next_node, headers, payload.through_route(&route.definition)?))
            });
            matching.take(if matches!(payload, Payload::Http(_)) { 1 } else { routes.len() }).collect()
        }
        None => vec![(&chain.start_node, HeaderChanges::default(), payload.clone())],
    };

    resolvers_after(chain, routes)
}

/// At another port than the main one, every call takes the default route, and arrives unchanged.
pub(super) fn default_resolvers<'a>(chain: &'a Chain, payload: &Payload) -> Vec<Resolver<'a>> {
    let next = chain.routes().and_then(<[Route]>::last).map_or(&chain.start_node, |route| &route.next_node);

    let resolvers = resolvers_after(chain, vec![(next, HeaderChanges::default(), Payload::Unknown)]).into_iter();
    resolvers.map(|resolver| Resolver { payload: payload.clone(), ..resolver }).collect()
}

/// Each of the `routes` is its next node, its changes of the headers, and the call after it.
fn resolvers_after<'a>(chain: &'a Chain, routes: Vec<(&'a String, HeaderChanges, Payload)>) -> Vec<Resolver<'a>> {
    let mut resolvers = Vec::new();
    let mut seen = BTreeSet::new();

    for (next, route_headers, payload) in routes {
        // The compiler flattens nested splitters.
        let splits = match chain.nodes.get(next).and_then(|node| node.splits.as_ref()) {
            Some(splits) => {
                let used = splits.iter().filter(|split| split.weight > 0.0);
                used.map(|split| (&split.next_node, split.definition.request_headers.as_ref())).collect()
            }
            None => vec![(next, None)],
        };

        for (last, split_headers) in splits {
            let Some(Node { resolver, .. }) = chain.nodes.get(last) else { continue };
            if !seen.insert(&resolver.target) {
                continue;
            }

            let mut payload = payload.clone();
            payload.edit_headers(HeaderChanges::from_view(split_headers));
            payload.edit_headers(route_headers.clone());
            let ids = [&resolver.target].into_iter().chain(&resolver.failover.targets);
            resolvers.push(Resolver { targets: ids.filter_map(|id| chain.targets.get(id)).collect(), payload });
        }
    }
    resolvers
}

impl Chain {
    /// `None` without a router.
    fn routes(&self) -> Option<&[Route]> {
        self.nodes.get(&self.start_node)?.routes.as_deref()
    }
}
