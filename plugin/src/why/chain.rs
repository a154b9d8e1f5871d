//! Walks a compiled discovery chain to the resolvers that a call can reach. Pure.

use std::collections::BTreeSet;

use serde_json::Value;

use super::request::Payload;

/// A resolver that gets the call.
pub(super) struct Resolver<'a> {
    /// The IDs of its own target, and then of its failover targets.
    pub targets: Vec<&'a str>,
    /// The call after its route and split.
    pub payload: Payload,
}

/// A request takes the first route that matches it. Any other call is followed along all routes.
pub(super) fn resolvers<'a>(chain: &'a Value, payload: &Payload) -> Vec<Resolver<'a>> {
    let start = node(chain, &chain["StartNode"]);
    let routes: Vec<(&Value, &Value, Payload)> = match start["Routes"].as_array() {
        Some(routes) => {
            let matching = routes.iter().filter_map(|route| {
                let definition = &route["Definition"];
                let headers = &definition["Destination"]["RequestHeaders"];
                Some((node(chain, &route["NextNode"]), headers, payload.through_route(definition)?))
            });
            matching.take(if matches!(payload, Payload::Http(_)) { 1 } else { routes.len() }).collect()
        }
        None => vec![(start, &Value::Null, payload.clone())],
    };

    resolvers_after(chain, routes)
}

/// At another port than the main one, every call takes the default route, and arrives unchanged.
pub(super) fn default_resolvers<'a>(chain: &'a Value, payload: &Payload) -> Vec<Resolver<'a>> {
    let start = node(chain, &chain["StartNode"]);
    let default_route = start["Routes"].as_array().and_then(|routes| routes.last());
    let next = default_route.map_or(start, |route| node(chain, &route["NextNode"]));

    let resolvers = resolvers_after(chain, vec![(next, &Value::Null, Payload::Unknown)]).into_iter();
    resolvers.map(|resolver| Resolver { payload: payload.clone(), ..resolver }).collect()
}

fn node<'a>(chain: &'a Value, name: &Value) -> &'a Value {
    &chain["Nodes"][name.as_str().unwrap_or_default()]
}

/// Each of the `routes` is its next node, its changes of the headers, and the call after it.
fn resolvers_after<'a>(chain: &'a Value, routes: Vec<(&'a Value, &'a Value, Payload)>) -> Vec<Resolver<'a>> {
    let (mut resolvers, mut seen) = (Vec::new(), BTreeSet::new());
    for (next, route_headers, payload) in routes {
        // The compiler flattens nested splitters.
        let splits: Vec<(&Value, &Value)> = match next["Splits"].as_array() {
            Some(splits) => {
                let used = splits.iter().filter(|split| split["Weight"].as_f64() > Some(0.0));
                used.map(|split| (node(chain, &split["NextNode"]), &split["Definition"]["RequestHeaders"])).collect()
            }
            None => vec![(next, &Value::Null)],
        };
        for (last, split_headers) in splits {
            let Some(target) = last["Resolver"]["Target"].as_str().filter(|it| seen.insert(*it)) else { continue };
            let failover = last["Resolver"]["Failover"]["Targets"].as_array().into_iter().flatten();
            let mut payload = payload.clone();
            payload.edit_headers(split_headers);
            payload.edit_headers(route_headers);
            let targets = [target].into_iter().chain(failover.filter_map(Value::as_str)).collect();
            resolvers.push(Resolver { targets, payload });
        }
    }
    resolvers
}
