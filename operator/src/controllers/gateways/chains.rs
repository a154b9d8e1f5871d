//! The services that routers, splitters and resolvers lead to. Only the status of routes depends on it.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::policy::{Header, ServiceResolver, ServiceRouter, ServiceSplitter};

use crate::servers::{ServerError, Servers};

/// The most targets of one service that are followed. A long row of redirects would otherwise cost its length squared.
const TARGETS_MAX: usize = 128;

/// By service. All names are in lower case.
pub(super) type Targets = BTreeMap<String, BTreeSet<String>>;

pub(super) async fn read(servers: &Servers) -> Result<Targets, ServerError> {
    let mut onward = Targets::new();
    for splitter in servers.config_entries::<ServiceSplitter>().await? {
        add(&mut onward, &splitter.header, splitter.splits.iter().map(|split| &split.service));
    }
    for resolver in servers.config_entries::<ServiceResolver>().await? {
        add(&mut onward, &resolver.header, resolver.each_target().map(|target| &target.service));
        add(&mut onward, &resolver.header, resolver.each_failover().map(|failover| &failover.service));
    }

    // A router applies only at the start of a chain.
    let mut all = onward.clone();
    for router in servers.config_entries::<ServiceRouter>().await? {
        add(&mut all, &router.header, router.routes.iter().map(|route| &route.destination.service));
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

fn add<'a>(targets: &mut Targets, entry: &Header, services: impl Iterator<Item = &'a String>) {
    let named = services.filter(|service| !service.is_empty()).map(|service| service.to_ascii_lowercase());

    targets.entry(entry.name.to_ascii_lowercase()).or_default().extend(named);
}
