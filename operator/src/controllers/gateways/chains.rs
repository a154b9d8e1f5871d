//! The services that routers, splitters and resolvers lead to. Only the status of routes depends on it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::servers::{ServerError, Servers};

/// The most targets of one service that are followed. A long row of redirects would otherwise cost its length squared.
const TARGETS_MAX: usize = 128;

/// By service. All names are in lower case.
pub(super) type Targets = BTreeMap<String, BTreeSet<String>>;

pub(super) async fn read(servers: &Servers) -> Result<Targets, ServerError> {
    let mut all = Targets::new();
    let mut onward = Targets::new();
    for kind in ["service-router", "service-splitter", "service-resolver"] {
        for entry in servers.get::<Vec<Value>>(&format!("/v1/config/{kind}"), &[]).await? {
            let name = entry["Name"].as_str().unwrap_or_default().to_ascii_lowercase();
            // A router applies only at the start of a chain.
            if kind != "service-router" {
                onward.entry(name.clone()).or_default().extend(named_in(&entry));
            }
            all.entry(name).or_default().extend(named_in(&entry));
        }
    }
    for targets in all.values_mut() {
        let mut pending = Vec::from_iter(targets.iter().cloned());
        while let Some(target) = pending.pop().filter(|_| targets.len() < TARGETS_MAX) {
            let next = onward.get(&target).into_iter().flatten().take(TARGETS_MAX);
            pending.extend(next.filter(|it| targets.insert((*it).clone())).cloned());
        }
    }
    Ok(all)
}

fn named_in(entry: &Value) -> impl Iterator<Item = String> {
    fn items(list: &Value) -> impl Iterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }
    let routes = items(&entry["Routes"]).map(|route| &route["Destination"]);
    let failovers = entry["Failover"].as_object().into_iter().flat_map(|by_subset| by_subset.values());
    let failovers = failovers.flat_map(|failover| items(&failover["Targets"]).chain([failover]));
    let targets = routes.chain(items(&entry["Splits"])).chain([&entry["Redirect"]]).chain(failovers);
    targets.filter_map(|it| it["Service"].as_str()).map(str::to_ascii_lowercase)
}
