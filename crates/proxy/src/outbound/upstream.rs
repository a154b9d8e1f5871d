//! One upstream: its current plan, compiled.
//!
//! Invariants
//! - While the servers are unreachable, the last plan stays in use.
//! - An endpoint keeps its load, health and connections across updates.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use lictor_agent_core::proxy::plans::PlanExtension;
use lictor_identity::SpiffeId;
use lictor_peering::mesh::target_key;
use lictor_proxy_config::{self as plan, Protocol, UpstreamPlan};
use lictor_runtime::transport::Boxed;
use lictor_types::traffic::{Counts, Edge};
use lictor_types::{NodeService, ServiceName, service};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::balance::{Backend, OutlierPolicy, Target, TargetId};
use super::dialer::ConnectError;
use super::index::Index;
use super::limits::Limiter;
use super::retry::RetryBudget;
use super::route::Route;
use super::selection::Selected;
use crate::plans::PlanSource;
use crate::telemetry::access_log::AccessLog;
use crate::telemetry::metrics::targets::{ReportTargets, TargetGauges};

/// A service or prepared query that the application calls.
pub struct Upstream {
    service: ServiceName,
    /// The datacenter of the service, unless a resolver says otherwise.
    datacenter: String,
    plan: ArcSwap<CompiledPlan>,
    /// The number of endpoints; `None` until the first plan.
    instances: watch::Sender<Option<usize>>,
    /// Why targets have no endpoints, if more is known than that no instance is healthy.
    missing: Mutex<Option<String>>,
    pub(crate) retry_budget: RetryBudget,
}

/// A compiled plan. A request keeps the plan that it began with.
#[derive(Default)]
pub(crate) struct CompiledPlan {
    pub(crate) protocol: Protocol,
    /// Whether a router or splitter applies, so that only HTTP can be carried.
    pub(crate) needs_http: bool,
    /// Whether all traffic goes to all instances of the service itself.
    pub(crate) is_direct: bool,
    /// Whether the servers have listed the instances of every target.
    is_complete: bool,
    /// Whether TCP connections [reuse](super::reuse) mTLS connections.
    pub(super) reuses_connections: bool,
    /// Its last rule matches every request.
    pub(super) router: Arc<Index>,
    pub(crate) backends: BTreeMap<String, Arc<Backend>>,
    pub(crate) access_log: Option<Arc<AccessLog>>,
    /// What `router` was compiled from. Most updates change only endpoints.
    planned_routes: Vec<plan::Route>,
}

impl Upstream {
    /// Creates an upstream with no endpoints, for the service with the identity `expected`.
    pub fn new(service: ServiceName, expected: SpiffeId) -> Self {
        let datacenter = match expected {
            SpiffeId::Service { datacenter, .. } => datacenter.to_string(),
            // No instance is in this datacenter, so every connection fails.
            _ => String::new(),
        };
        let (plan, instances) = (ArcSwap::default(), watch::Sender::new(None));
        Self { service, datacenter, plan, instances, missing: Mutex::default(), retry_budget: RetryBudget::default() }
    }

    /// The service.
    pub fn service(&self) -> &ServiceName {
        &self.service
    }

    /// The current plan.
    pub(crate) fn plan(&self) -> Arc<CompiledPlan> {
        self.plan.load_full()
    }

    /// Whether the first plan has arrived.
    #[doc(hidden)]
    pub fn is_loaded(&self) -> bool {
        self.instances.borrow().is_some()
    }

    /// Waits for the first plan.
    pub async fn loaded(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.instances.subscribe().wait_for(Option::is_some).await;
    }

    /// Whether the plan shows that nothing could serve a call to the `selected` instances, or else to any. A route, a
    /// failover or a missing result leaves that open.
    #[doc(hidden)]
    pub fn is_vacant(&self, selected: Option<&Selected>) -> bool {
        let plan = self.plan();
        if !plan.is_complete || !plan.is_direct || self.missing.lock().is_some() {
            return false;
        }

        let within = selected.filter(|selected| !selected.is_all).map(|selected| {
            let mut addresses = [&selected.ready[..], &selected.unready].concat();
            addresses.sort_unstable();
            addresses
        });
        plan.backends.values().all(|backend| !backend.has_endpoint(within.as_deref()))
    }

    /// Waits until there is an instance to call.
    pub async fn reachable(&self) {
        // As above.
        let _ = self.instances.subscribe().wait_for(|instances| instances.is_some_and(|count| count > 0)).await;
    }

    /// Waits until the addresses of the healthy endpoints meet a condition.
    pub async fn until_endpoints(&self, is_met: impl Fn(&[&str]) -> bool) {
        self.until(|plan| {
            is_met(&plan.targets().flat_map(Target::endpoints).map(|it| it.address()).collect::<Vec<_>>())
        })
        .await;
    }

    /// Waits until the plan meets a condition.
    pub(crate) async fn until(&self, is_met: impl Fn(&CompiledPlan) -> bool) {
        // As above.
        let _ = self.instances.subscribe().wait_for(|_| is_met(&self.plan.load())).await;
    }

    /// Activates `plan`.
    pub(crate) fn apply(&self, plan: UpstreamPlan) {
        self.apply_extended(plan, &PlanExtension::default());
    }

    /// Activates `plan` with its `extension`.
    pub(crate) fn apply_extended(&self, mut plan: UpstreamPlan, extension: &PlanExtension) {
        let targets = plan.backends.values_mut().flat_map(|backend| &mut backend.targets);
        targets.filter(|it| it.datacenter.is_empty()).for_each(|it| it.datacenter.clone_from(&self.datacenter));
        let compiled = CompiledPlan::of(plan, extension, &self.plan(), (self.service.as_str(), &self.datacenter));
        let instances = compiled.targets().map(Target::size).sum();
        self.plan.store(Arc::new(compiled));

        // A failover target that is not needed may well be missing.
        let missing = Vec::from_iter(extension.peers.values().filter_map(|peer| peer.missing.as_deref()));
        let has_empty_backend = self.plan().backends.values().any(|backend| !backend.has_endpoint(None));
        self.set_missing(Some(missing.join("; ")).filter(|reasons| has_empty_backend && !reasons.is_empty()));

        match (self.instances.send_replace(Some(instances)).unwrap_or(0), instances) {
            (0, 1..) => tracing::info!(service = %self.service, instances, "upstream has instances"),
            (1.., 0) => tracing::warn!(service = %self.service, "upstream has no healthy instances"),
            _ => tracing::debug!(service = %self.service, instances, "updated upstream instances"),
        }
    }

    /// Sets why calls find no instance, until the next plan. Logs a new reason.
    pub(crate) fn set_missing(&self, reason: Option<String>) {
        let mut missing = self.missing.lock();
        if let Some(reason) = reason.as_ref().filter(|reason| missing.as_ref() != Some(reason)) {
            tracing::warn!(service = %self.service, reason, "upstream cannot be called");
        }
        *missing = reason;
    }

    /// The error of a call that finds no instance.
    pub(crate) fn no_instance(&self) -> ConnectError {
        self.missing.lock().clone().map_or(ConnectError::NoInstance, ConnectError::Missing)
    }

    /// Proxies TCP to `instances`.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn update(&self, instances: &[lictor_types::CheckServiceNode]) {
        let mut extension = PlanExtension::default();
        extension.reuses_connections = true;
        self.apply_extended(UpstreamPlan::direct(self.service.as_str(), &self.datacenter, instances), &extension);
    }

    /// Applies the plans for `upstream` of `proxy` until cancelled.
    pub fn follow(
        self: Arc<Self>,
        source: Arc<dyn PlanSource>,
        proxy: NodeService,
        upstream: service::Upstream,
    ) -> Boxed<'static, ()> {
        Box::pin(async move {
            source.peered_upstream(proxy, upstream, &mut |plan, extension| self.apply_extended(plan, &extension)).await
        })
    }
}

impl ReportTargets for Upstream {
    fn report(&self, gauges: &mut TargetGauges) {
        let now = Instant::now();
        self.plan().targets().for_each(|target| target.report(gauges, now));
    }

    fn report_avoided(&self, summary: &mut BTreeMap<Edge, Counts>) {
        for backend in self.plan().backends.values() {
            backend.report_avoided(summary);
        }
    }
}

impl Backend {
    /// Adds its avoided instances to the edges that have had calls.
    pub(super) fn report_avoided(&self, summary: &mut BTreeMap<Edge, Counts>) {
        let now = Instant::now();
        // Without an alternative, they still get the calls.
        if self.targets.iter().all(|target| target.avoided(now).count() == target.size()) {
            return;
        }

        for target in &self.targets {
            for (endpoint, reason) in target.avoided(now) {
                let own_edge = endpoint.access().filter(|_| target.is_mixed).and_then(|access| access.used_edge());
                if let Some(edge) = own_edge.or(target.edge.get()) {
                    edge.report_avoided(endpoint.address(), reason, summary);
                }
            }
        }
    }
}

impl Target {
    /// Adds its instances and pools to `gauges`.
    pub(super) fn report(&self, gauges: &mut TargetGauges, now: Instant) {
        let ejected = self.ejected(now);
        let avoided = self.avoided_count(now);
        // The states may change between the two counts.
        let healthy = self.size().saturating_sub(ejected + avoided);

        let pools = self.pools().map(|pool| (Arc::as_ptr(&pool).addr(), pool.counts()));
        gauges.add(&self.name, &self.id.datacenter, [healthy, avoided, ejected, self.unhealthy], pools);
    }
}

impl CompiledPlan {
    /// Compiles the plan for a service in a datacenter.
    fn of(plan: UpstreamPlan, extension: &PlanExtension, before: &Self, (service, datacenter): (&str, &str)) -> Self {
        let UpstreamPlan { protocol, needs_http, routes, backends: planned, settings, access_log } = plan;
        let is_complete =
            planned.values().flat_map(|backend| &backend.targets).all(|target| target.endpoints.is_some());
        let mut backends = BTreeMap::<String, Arc<Backend>>::new();
        // Backends that have a target in common share its endpoints. Each entry is a backend and an offset in it.
        let mut holders = BTreeMap::<TargetId, (Arc<Backend>, usize)>::new();
        let hold = |holders: &mut BTreeMap<_, _>, backend: &Arc<Backend>| {
            let targets = backend.targets.iter().enumerate();
            holders.extend(targets.map(|(at, target)| (target.id.clone(), (Arc::clone(backend), at))));
        };
        before.backends.values().for_each(|backend| hold(&mut holders, backend));
        for (name, backend) in planned.into_iter().filter(|(_, backend)| !backend.targets.is_empty()) {
            let balancing = (!extension.adaptive_backends.contains(&name)).then_some(backend.balancing);
            let earlier = |id: &TargetId| holders.get(id).map(|(backend, at)| &backend.targets[*at]);
            let target = |(at, target): (usize, &plan::Target)| {
                let peer = extension.peers.get(&target_key(&target.service, &target.datacenter));
                let mut outliers = settings.outliers;
                // A peer reports only the health of its gateways, so a failover needs all of them ejected.
                if peer.is_some() && at + 1 < backend.targets.len() {
                    outliers.max_ejection_percent.get_or_insert(100);
                }
                let compiled = Target::of(target, peer, balancing, OutlierPolicy::of(outliers), earlier);

                // A target without a result retains its endpoints as they are.
                if target.endpoints.is_some() {
                    for endpoint in compiled.endpoints() {
                        let ports = extension.direct_ports.get(endpoint.address());
                        endpoint.set_direct_ports(ports, !extension.assumes_direct_ports);
                    }
                }
                compiled
            };
            let compiled = Arc::new(Backend {
                targets: backend.targets.iter().enumerate().map(target).collect(),
                connect_timeout: backend.connect_timeout,
                limiter: Limiter::of(
                    settings.limits.unwrap_or_default(),
                    before.backends.get(&name).map(|it| &it.limiter),
                ),
            });
            hold(&mut holders, &compiled);
            backends.insert(name, compiled);
        }
        let is_own = |Target { id, .. }: &Target| {
            id.service.eq_ignore_ascii_case(service) && id.subset.is_empty() && id.datacenter == datacenter
        };
        Self {
            protocol,
            needs_http,
            is_direct: !needs_http && backends.values().flat_map(|it| &it.targets).all(is_own),
            is_complete,
            reuses_connections: extension.reuses_connections,
            router: if routes == before.planned_routes {
                Arc::clone(&before.router)
            } else {
                let route = Route::compile(&lictor_route_table::Route::of_router(service, &routes), None, None);
                let candidates = route.candidates().collect();
                Arc::new(Index::of(candidates))
            },
            backends,
            access_log: AccessLog::of(access_log, before.access_log.as_ref()),
            planned_routes: routes,
        }
    }

    /// Whether the target of this name is at a peer whose peering was deleted.
    pub(super) fn has_lost_peer(&self, name: &str) -> bool {
        self.targets()
            .any(|it| it.id.peer.as_ref().is_some_and(|peer| peer.bundle.roots.is_empty()) && *it.name == *name)
    }

    /// Whether any target has a healthy endpoint.
    pub(crate) fn has_endpoints(&self) -> bool {
        self.targets().any(|target| target.size() > 0)
    }

    /// The targets of all backends.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &Target> {
        self.backends.values().flat_map(|backend| &backend.targets)
    }
}
