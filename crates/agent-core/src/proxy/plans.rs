//! Keeps the built-in proxy's plans current.
//!
//! Each listener has its own watch, so an upstream can be added on demand and a slow one delays no other.
//!
//! Invariants
//! - Losing the servers publishes nothing: the last plan stays in effect.
//! - Intentions that were filtered by ACLs are never published, because the missing entry may be a denial.

mod checks;
mod extension;
mod peers;
mod transparent;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::FuturesUnordered;
use lictor_peering::mesh::PeerTarget;
use lictor_proxy_config::guards::{GuardedPlan, Guards, Traffic, has_short_client_cert};
use lictor_proxy_config::{InboundPlan, UpstreamPlan};
use lictor_rpc::blocking_query::{QueryWatcher, retry_pause};
use lictor_types::discovery_chain::ChainAnswer;
use lictor_types::query::ServiceQuery;
use lictor_types::service::{KIND_CONNECT_PROXY, Upstream};
use lictor_types::{NodeService, Query, Selection, ServiceName};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

#[doc(hidden)]
pub use self::extension::{ExtendedPlan, PlanExtension, defaults_to_round_robin, is_inbound_port_only};
use super::state::{ProxyState, about, of_mesh_entry};
use super::subscription::{Detail, Subscription, WatchSpec, WatchSpecs};
use super::watcher::watch_query;

/// How long a plan waits for the instances of all its targets. A failover datacenter may be unreachable.
const TARGETS_TIMEOUT: Duration = Duration::from_secs(1);
const FILTERED: &str = "upstream instances are filtered by ACLs: the token needs read on the service, on its \
                        NAME-sidecar-proxy and on their nodes, and a login token is valid only in its own datacenter";

/// A minimal registration for the proxy of `service`, for a proxy that has none or is not registered yet.
pub fn registration(service: &ServiceName) -> NodeService {
    // Named like the service, because merging config entries needs read permission on this name.
    let mut proxy = NodeService::new(service.clone());
    proxy.kind = KIND_CONNECT_PROXY.into();
    proxy.proxy.destination_service_name = service.as_str().into();
    proxy
}

/// The query for those mesh instances of `service` that match `filter`, if there is one.
#[doc(hidden)]
pub fn subset_query(service: ServiceName, filter: &str, passing: bool) -> Query {
    let all = Query::HealthService(ServiceQuery { connect: true, passing, ..ServiceQuery::all(service) });
    if filter.is_empty() {
        return all;
    }
    Query::Selected(Box::new(Selection { query: all, filter: filter.to_owned(), near: None, merge: None }))
}

/// The source of one proxy's plans.
#[derive(Clone)]
pub struct PlanWatcher {
    /// Queries the local datacenter.
    pub queries: QueryWatcher,
    /// The local datacenter's name.
    pub datacenter: String,
    /// The decision where no intention matches.
    pub default_allow: bool,
}

impl PlanWatcher {
    /// Publishes the inbound plan of `proxy`, the sidecar of `service`, after every change. Runs until dropped.
    pub async fn inbound(
        &self,
        service: &ServiceName,
        proxy: NodeService,
        publish: &mut (dyn FnMut(InboundPlan) + Send),
    ) {
        self.guarded_inbound(service, proxy, &mut |guarded| publish(guarded.plan)).await;
    }

    /// Like [`Self::inbound`], with the guards.
    #[doc(hidden)]
    pub async fn guarded_inbound(
        &self,
        service: &ServiceName,
        mut proxy: NodeService,
        publish: &mut (dyn FnMut(GuardedPlan) + Send),
    ) {
        proxy.proxy.upstreams.clear();
        let mut specs = about(proxy, service, &self.datacenter);
        // The built-in proxy has its own key.
        specs.remove(&Subscription::Leaf);
        specs.insert(Subscription::Mesh, of_mesh_entry(&self.datacenter));
        let mut changed = |state: &ProxyState| {
            let (Some(proxy), Some(mesh)) = (state.completed(), state.mesh()) else { return };
            match state.intentions(&proxy, &Subscription::Intentions) {
                Ok(Some(intentions)) => {
                    let plan = InboundPlan::of(&proxy, mesh.http.json(), intentions, self.default_allow);
                    let mut plan = GuardedPlan::new(plan, Guards::of(&proxy));
                    plan.has_short_client_cert = has_short_client_cert(&proxy);
                    plan.retains_unchecked_paths = mesh.http.normalization().is_none();
                    publish(plan);
                }
                Ok(None) => {}
                Err(_) => tracing::error!(%service, "intentions are filtered by ACLs; keeping the previous ones"),
            }
        };
        self.follow(service.as_str(), Detail::Full, &|_| specs.clone(), &mut changed).await;
    }

    /// Publishes the plan for an upstream of `proxy` after every change. Runs until dropped.
    pub async fn upstream(
        &self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &mut (dyn FnMut(UpstreamPlan) + Send),
    ) {
        self.peered_upstream(proxy, upstream, &mut |plan, _| publish(plan)).await;
    }

    /// Like [`Self::upstream`], with the plan's extension.
    #[doc(hidden)]
    pub async fn peered_upstream(
        &self,
        mut proxy: NodeService,
        upstream: Upstream,
        publish: &mut (dyn FnMut(UpstreamPlan, PlanExtension) + Send),
    ) {
        let (here, topic) = (self.datacenter.as_str(), Subscription::Chain(0));
        let (name, is_query) = (upstream.destination_name.clone(), upstream.is_query());
        proxy.proxy.upstreams = vec![upstream];
        let read = |query| WatchSpec::Read { datacenter: here.to_owned(), query };
        let mut own = WatchSpecs::from([(Subscription::Completed, read(Query::Completed(Box::new(proxy))))]);
        // A prepared query's server name holds the trust domain.
        own.extend(is_query.then(|| (Subscription::Roots, read(Query::CaRoots))));
        let specs = |state: &ProxyState| {
            let mut specs = own.clone();
            if let Some(upstream) = state.completed().as_ref().and_then(|proxy| proxy.proxy.upstreams.first()) {
                // The local service of that name, and its chain, have nothing to do with a peer's.
                if peers::of_upstream(upstream).is_none() {
                    specs.extend(state.of_upstream(topic.clone(), upstream, here));
                }
                specs.extend(peers::specs(upstream, state.compiled(&topic)));
            }
            specs
        };
        let mut changed = |state: &ProxyState| {
            if let Some(ChainAnswer::Broken(problem)) = state.chain(&topic) {
                tracing::warn!(upstream = name, problem, "invalid discovery chain; keeping the previous routes");
            }
            let is_instances = |it: &Subscription| matches!(it, Subscription::Instances(_));
            let is_filtered = state.reads.iter().any(|(topic, read)| is_instances(topic) && read.filtered_by_acls);
            if is_filtered {
                tracing::warn!(upstream = name, "{FILTERED}");
            }
            let Some(proxy) = state.completed() else { return };
            let trust_domain = state.roots().map(|roots| roots.trust_domain.as_str()).unwrap_or_default();
            let upstream = proxy.proxy.upstreams.first().cloned();
            let of_peer = upstream.as_ref().and_then(|upstream| peers::direct_plan(state, &proxy, upstream));
            let of_chain =
                || Some(peers::chain_plan(state, &proxy, here, state.upstream(&topic, upstream?, here, trust_domain)?));
            if let Some((mut plan, mut extension)) = of_peer.or_else(of_chain) {
                if is_filtered {
                    // The proxy may be another process, and a released plan can gain no field. No target has this key.
                    extension
                        .peers
                        .insert(String::new(), PeerTarget { missing: Some(FILTERED.into()), ..PeerTarget::default() });
                }
                if defaults_to_round_robin(&proxy) {
                    extension.adaptive_backends.clear();
                }
                if let Some(reason) = Guards::of(&proxy).denial(Traffic::Outbound) {
                    tracing::error!(upstream = name, reason, "denying all calls to the upstream");
                    plan.backends
                        .values_mut()
                        .flat_map(|it| &mut it.targets)
                        .for_each(|it| it.endpoints = Some(Vec::new()));
                }
                publish(plan, extension);
            }
        };
        self.follow(&name, Detail::Endpoints, &specs, &mut changed).await;
    }

    /// Runs the subscriptions that `specs` derives from the state. Calls `changed` after every change, once all
    /// subscriptions have a result or [`TARGETS_TIMEOUT`] has passed.
    async fn follow(
        &self,
        subject: &str,
        detail: Detail,
        specs: &(dyn Fn(&ProxyState) -> WatchSpecs + Sync),
        changed: &mut (dyn FnMut(&ProxyState) + Send),
    ) {
        let state = watch::Sender::new(ProxyState::default());
        let mut changes = state.subscribe();
        let mut running = BTreeMap::<Subscription, (WatchSpec, AbortHandle)>::new();
        let mut queries = FuturesUnordered::new();
        let (mut deadline, mut has_news) = (Instant::now(), false);
        loop {
            let desired = specs(&changes.borrow_and_update());
            let before = running.len();
            running.retain(|topic, (spec, handle)| {
                let stays = desired.get(topic) == Some(&*spec);
                if !stays {
                    handle.abort();
                    state.send_modify(|state| state.forget(topic));
                }
                stays
            });
            if running.len() < before {
                // Other subscriptions may have been derived from what was just forgotten.
                continue;
            }
            for (topic, spec) in desired {
                if let Entry::Vacant(vacant) = running.entry(topic) {
                    let (handle, registration) = AbortHandle::new_pair();
                    let query = self.run_subscription(subject, detail, vacant.key().clone(), spec.clone(), &state);
                    queries.push(Abortable::new(Box::pin(query), registration));
                    vacant.insert((spec, handle));
                    deadline = Instant::now() + TARGETS_TIMEOUT;
                }
            }
            let is_complete = running.keys().all(|topic| state.borrow().has(topic));
            if has_news && (is_complete || Instant::now() >= deadline) {
                changed(&state.borrow());
                has_news = false;
            }
            tokio::select! {
                // Cannot fail: `state` is the sender.
                _ = changes.changed() => has_news = true,
                Some(_) = queries.next() => has_news |= changes.has_changed().unwrap_or_default(),
                () = sleep_until(deadline), if has_news => {}
            }
        }
    }

    /// Keeps one subscription's result current.
    async fn run_subscription(
        &self,
        subject: &str,
        detail: Detail,
        topic: Subscription,
        spec: WatchSpec,
        state: &watch::Sender<ProxyState>,
    ) {
        let what = format!("{topic} for {subject}");
        let (datacenter, query) = match spec {
            WatchSpec::Read { datacenter, query } => (datacenter, query),
            WatchSpec::Peer(query) => return Box::pin(peers::follow(&self.queries, &what, query, state)).await,
            // Only Envoy's watcher has these.
            WatchSpec::Leaf(_) | WatchSpec::Datacenters => return,
        };
        let remote = Some(datacenter.as_str()).filter(|it| !it.eq_ignore_ascii_case(&self.datacenter));
        let mut failures = 0;
        let queries = loop {
            match self.queries.of(remote) {
                Ok(queries) => break queries,
                Err(error) if failures == 0 => {
                    tracing::warn!(what, datacenter, %error, "failed to reach remote datacenter; retrying");
                }
                Err(_) => {}
            }
            sleep(retry_pause(failures, &*self.queries.rng)).await;
            failures = failures.saturating_add(1);
        };
        watch_query(&queries, &what, (query, detail), &topic, state).await;
    }
}

#[cfg(test)]
mod tests {
    use lictor_proxy_config::endpoint::{View, endpoints};
    use lictor_rpc::stream::Topic;
    use lictor_rpc::testing::row;
    use lictor_runtime::{Rng, SeededRng};
    use lictor_types::query::ServiceQuery;
    use lictor_types::service::ServiceAddress;
    use lictor_types::{Answer, CheckServiceNode, CheckStatus, Index, Locality};

    use super::*;

    fn any_instance(number: u64, rng: &SeededRng) -> CheckServiceNode {
        let pick = |choices: &[&str]| choices[rng.below(choices.len() as u64) as usize].to_owned();
        let locality = || (rng.below(2) == 0).then(|| Locality { region: pick(&["r", "s"]), zone: pick(&["y", "z"]) });
        let status = [CheckStatus::Passing, CheckStatus::Warning, CheckStatus::Critical][rng.below(3) as usize];
        let mut instance = row(&format!("n{}", number / 2), "10.0.0.1", &pick(&["", "10.0.0.2"]), status);
        (instance.node.locality, instance.service.locality) = (locality(), locality());
        (instance.service.port, instance.service.weights.warning) = (80 + number as u16, rng.below(3) as u32);
        if rng.below(2) == 0 {
            instance.node.tagged_addresses.insert("wan".into(), "192.0.2.1".into());
        }
        if rng.below(2) == 0 {
            let address = ServiceAddress { address: pick(&["", "192.0.2.2"]), port: rng.below(2) as u16 * 443 };
            instance.service.tagged_addresses.insert("wan".into(), address);
        }
        if rng.below(2) == 0 {
            instance.checks.push(lictor_types::HealthCheck::new(
                "serfHealth".parse().unwrap(),
                "",
                CheckStatus::Critical,
                "",
            ));
        }
        instance
    }

    #[test]
    fn streamed_instances_give_the_same_endpoints_as_full_ones() {
        let (rng, near) = (SeededRng::new(1), Locality { region: "r".into(), zone: "z".into() });
        let full: Vec<_> = (0..300).map(|number| any_instance(number, &rng)).collect();
        let topic = Topic::Endpoints(Query::HealthService(ServiceQuery::all("web".parse().unwrap())));
        let read = topic.read(&topic.records(Index(1), Answer::CheckServiceNodes(full.clone().into()), false));
        let Answer::CheckServiceNodes(streamed) = read.unwrap().answer else { panic!("no instances") };
        for (datacenter, only_passing) in [("dc1", false), ("dc1", true), ("dc2", false)] {
            let view = View { datacenter, only_passing, locality: Some(&near) };
            assert_eq!(endpoints(view, streamed.iter()), endpoints(view, &full), "{view:?}");
        }
    }
}
