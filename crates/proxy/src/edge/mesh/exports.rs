//! Keeps the instances behind a mesh gateway's routes current, and ready for their first call.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use lictor_agent_core::proxy::plans::subset_query;
use lictor_identity::SpiffeId;
use lictor_peering::mesh::Subset;
use lictor_peering::names;
use lictor_proxy_config::{Destination, HeaderChanges, UpstreamPlan};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_types::{Answer, Read};
use tokio::time::{Instant, timeout, timeout_at};

use crate::http::message::CLIENT_CERT;
use crate::outbound::{CompiledPlan, Dialer, Upstream};

/// How often sidecars are greeted again. One may restart without a change in the catalog.
const GREETING_INTERVAL: Duration = Duration::from_secs(60);
const GREETINGS_AT_ONCE: usize = 8;
const GREETING_LIMIT: Duration = Duration::from_secs(5);

const MAY_BE_HIDDEN: &str = "no instance is visible: if there are some, the gateway's token needs read on the service, \
                             on its NAME-sidecar-proxy and on their nodes";

pub(super) async fn follow_subset(queries: QueryWatcher, subset: Subset, upstream: Arc<Upstream>) {
    let query = subset_query(upstream.service().clone(), &subset.filter, subset.only_passing);
    let apply = |read: Read| {
        let Answer::CheckServiceNodes(instances) = read.answer else { return };
        upstream.apply(UpstreamPlan::direct(&subset.service, "", &instances));

        // Through an agent, every result counts as filtered.
        if read.filtered_by_acls && instances.is_empty() {
            upstream.set_missing(Some(MAY_BE_HIDDEN.to_owned()));
        }
    };
    queries.follow_endpoints(&format!("instances of {}", subset.service), query, apply).await;
}

/// Sends each sidecar a ClientHello in the peer's name. A sidecar loads its peers' roots and intentions at the first
/// one, which must not be a failover's, when the servers may be gone too.
pub(super) async fn greet_sidecars(dialer: Dialer, upstream: Arc<Upstream>) {
    let addresses = |plan: &CompiledPlan| {
        let endpoints = plan.targets().flat_map(|target| target.endpoints());
        BTreeSet::from_iter(endpoints.map(|endpoint| Arc::clone(endpoint.shared_address())))
    };

    let mut greeted = BTreeSet::new();
    let mut next_round = Instant::now() + GREETING_INTERVAL;
    loop {
        let plan = upstream.plan();
        let mut greetings = Vec::new();
        for target in plan.targets() {
            for endpoint in target.endpoints().filter(|endpoint| !greeted.contains(endpoint.shared_address())) {
                let Ok(hello) = dialer.hello_to(&target.id, None, None) else { continue };
                let greeting = dialer.probe(endpoint.address(), hello, GREETING_LIMIT);
                // The timeout must not run while the greeting waits for its turn. The next round repeats a failed one.
                greetings.push(async move { drop(timeout(GREETING_LIMIT, greeting).await) });
            }
        }
        stream::iter(greetings).buffer_unordered(GREETINGS_AT_ONCE).count().await;
        greeted = addresses(&plan);

        if timeout_at(next_round, upstream.until(|plan| addresses(plan) != greeted)).await.is_err() {
            greeted.clear();
            next_round = Instant::now() + GREETING_INTERVAL;
        }
    }
}

/// The plan of an exported service for the calls of `peer`.
pub(super) fn for_peer(mut plan: UpstreamPlan, peer: &str, own: &SpiffeId) -> UpstreamPlan {
    let is_local = |name: &str| matches!(own, SpiffeId::Service { datacenter, .. } if datacenter.as_str().eq_ignore_ascii_case(name));
    for backend in plan.backends.values_mut() {
        // Otherwise two sides that fail over to each other would pass a call back and forth.
        backend.targets.retain(|target| is_local(&target.datacenter));
        for target in &mut backend.targets {
            // The name lets the sidecar apply that peer's intentions.
            target.sni = names::exported_name(&target.service, peer, own.trust_domain().as_str());
        }
    }
    // The author of a router must not name the caller to another team's service.
    let protect = |changes: &mut HeaderChanges| {
        [&mut changes.add, &mut changes.set]
            .into_iter()
            .for_each(|it| it.retain(|name, _| CLIENT_CERT != name.as_str()));
        changes.remove.retain(|name| CLIENT_CERT != name.as_str());
    };
    for route in &mut plan.routes {
        protect(&mut route.request_headers);
        if let Destination::Splits(splits) = &mut route.destination {
            splits.iter_mut().for_each(|split| protect(&mut split.request_headers));
        }
    }
    plan
}
