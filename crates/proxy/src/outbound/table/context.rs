//! What the route tables of one process share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use lictor_agent_core::proxy::plans::{defaults_to_round_robin, is_inbound_port_only, registration};
use lictor_identity::SpiffeId;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::transport::Boxed;
use lictor_types::{Answer, Consistency, NodeService, Query, Read};
use tokio::sync::Semaphore;

use super::chain::SUBSCRIPTIONS_MAX;
use crate::outbound::access::Egress;
use crate::outbound::catalog::Catalog;
use crate::outbound::dialer::Dialer;
use crate::outbound::fallback_log::FallbackLog;
use crate::outbound::filter::FilterState;
use crate::outbound::limits::Limiter;
use crate::outbound::on_demand::OnDemand;
use crate::telemetry::EdgeMetrics;
use crate::telemetry::access_log::AccessLog;

/// The `peer` label of the calls that go to no backend.
const NO_PEER: &str = "none";

/// The means by which route tables reach the servers and their backends.
pub struct RouteContext {
    pub(super) on_demand: Arc<OnDemand>,
    pub(super) watcher: QueryWatcher,
    pub(super) egress: Arc<Egress>,
    pub(super) filters: FilterState,
    /// It has no limits.
    pub(super) limiter: Arc<Limiter>,
    /// One permit for each discovery chain that has a subscription.
    pub(super) subscriptions: Arc<Semaphore>,
    /// A sidecar's access log. A gateway's listeners bring their own.
    pub(super) access_log: ArcSwapOption<AccessLog>,
    /// Whether round robin replaces the default balancer.
    pub(super) is_round_robin: Arc<AtomicBool>,
    local_edge: OnceLock<Arc<EdgeMetrics>>,
}

impl RouteContext {
    /// The context of a gateway with the identity `own`. Its upkeep runs in the dialer's tasks.
    pub fn new(dialer: Dialer, watcher: QueryWatcher, own: SpiffeId) -> Arc<Self> {
        let on_demand = Arc::new(OnDemand::new(dialer, watcher.clone(), own));
        let upkeep = Arc::clone(&on_demand);
        on_demand.dialer.tasks.spawn(async move { upkeep.drop_idle().await });
        Self::with(on_demand, watcher, Box::new(|| true))
    }

    /// A context that shares the upstreams of `on_demand`, whose owner drops the idle ones. `allows_plain` decides on
    /// each connection that would leave the mesh.
    pub fn with(
        on_demand: Arc<OnDemand>,
        watcher: QueryWatcher,
        allows_plain: Box<dyn Fn() -> bool + Send + Sync>,
    ) -> Arc<Self> {
        let (dialer, datacenter) = (&on_demand.dialer, on_demand.own_names().1.to_owned());
        Arc::new(Self {
            egress: Arc::new(Egress {
                catalog: Catalog::new(watcher.clone()),
                fallbacks: FallbackLog::default(),
                datacenter,
                allows_plain,
            }),
            filters: FilterState::new(dialer.resolver.clone(), dialer.tasks.clone()),
            on_demand,
            watcher,
            limiter: Arc::default(),
            subscriptions: Arc::new(Semaphore::new(SUBSCRIPTIONS_MAX)),
            access_log: ArcSwapOption::empty(),
            is_round_robin: Arc::default(),
            local_edge: OnceLock::new(),
        })
    }

    /// Applies the default balancer and the choice of ports of `proxy`, a registration merged with `proxy-defaults`.
    #[doc(hidden)]
    pub fn apply_defaults(&self, proxy: &NodeService) {
        self.dialer().set_inbound_port_only(is_inbound_port_only(proxy));
        self.is_round_robin.store(defaults_to_round_robin(proxy), Ordering::Relaxed);
    }

    /// Follows the access log and the balancer that `proxy-defaults` sets, for the routes of Services. Runs until dropped.
    pub fn follow_access_log(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            let Ok(own) = self.on_demand.own_names().0.parse() else { return };
            let observe = |read: Read| match read.answer {
                Answer::Completed(proxy) => {
                    self.apply_defaults(&proxy);
                    let settings = lictor_proxy_config::AccessLog::of(&proxy);
                    self.access_log.store(AccessLog::of(settings, self.access_log.load_full().as_ref()));
                }
                _ => tracing::error!("unexpected response to registration query"),
            };
            let query = Query::Completed(Box::new(registration(&own)));
            self.watcher.follow("access log of routes", query, Consistency::Default, observe).await;
        })
    }

    pub(super) fn dialer(&self) -> &Dialer {
        &self.on_demand.dialer
    }

    /// The metrics of the calls that go to no backend.
    pub(super) fn local_edge(&self) -> &Arc<EdgeMetrics> {
        self.local_edge.get_or_init(|| self.dialer().edge("", NO_PEER, false))
    }
}
