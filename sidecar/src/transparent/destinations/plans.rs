//! The plans of a destination's service, with the SNI from which the gateway learns the address.

use lictor_agent_core::proxy::plans::{PlanExtension, PlanWatcher};
use lictor_identity::{SpiffeId, mesh_server_name};
use lictor_proxy::PlanSource;
use lictor_proxy::inbound::destination_prefix;
use lictor_proxy_config::guards::GuardedPlan;
use lictor_proxy_config::{ChecksPlan, InboundPlan, TransparentPlan, UpstreamPlan};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::transport::Boxed;
use lictor_types::service::Upstream;
use lictor_types::{NodeService, ServiceName};

/// The plans for one address.
pub(super) struct DestinationPlans {
    plans: PlanWatcher,
    own: SpiffeId,
    prefix: String,
    peer: Option<String>,
}

impl DestinationPlans {
    /// `own` is the application's identity.
    pub(super) fn new(queries: QueryWatcher, own: SpiffeId, address: &str, peer: Option<String>) -> Self {
        let datacenter = match &own {
            SpiffeId::Service { datacenter, .. } => datacenter.to_string(),
            _ => String::new(),
        };
        // Only inbound plans have a default policy.
        let plans = PlanWatcher { queries, datacenter, default_allow: false };
        Self { plans, own, prefix: destination_prefix(address), peer }
    }
}

#[warn(clippy::missing_trait_methods)]
impl PlanSource for DestinationPlans {
    fn inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(InboundPlan) + Send),
    ) -> Boxed<'a, ()> {
        PlanSource::inbound(&self.plans, service, proxy, publish)
    }

    fn peered_upstream<'a>(
        &'a self,
        proxy: NodeService,
        mut upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan, PlanExtension) + Send),
    ) -> Boxed<'a, ()> {
        let Some(peer) = self.peer.as_deref() else {
            return Box::pin(async move {
                self.upstream(proxy, upstream, &mut |plan| publish(plan, PlanExtension::default())).await
            });
        };
        upstream.destination_peer = Some(peer.into());
        PlanSource::peered_upstream(&self.plans, proxy, upstream, publish)
    }

    fn guarded_inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(GuardedPlan) + Send),
    ) -> Boxed<'a, ()> {
        PlanSource::guarded_inbound(&self.plans, service, proxy, publish)
    }

    fn queries(&self) -> Option<&QueryWatcher> {
        PlanSource::queries(&self.plans)
    }

    fn checks<'a>(&'a self, publish: &'a mut (dyn FnMut(ChecksPlan) + Send)) -> Boxed<'a, ()> {
        PlanSource::checks(&self.plans, publish)
    }

    fn transparent<'a>(&'a self, publish: &'a mut (dyn FnMut(Option<TransparentPlan>) + Send)) -> Boxed<'a, ()> {
        PlanSource::transparent(&self.plans, publish)
    }

    fn jwt_provider<'a>(
        &'a self,
        name: &'a str,
        publish: &'a mut (dyn FnMut(Option<serde_json::Value>) + Send),
    ) -> Boxed<'a, ()> {
        PlanSource::jwt_provider(&self.plans, name, publish)
    }

    fn upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            let service = upstream.destination_name.clone();
            let mut with_address = |mut plan: UpstreamPlan| {
                // A router or a resolver may lead to other services, which have no such address.
                let targets = plan.backends.values_mut().flat_map(|backend| &mut backend.targets);
                for target in targets.filter(|it| it.service.eq_ignore_ascii_case(&service)) {
                    let id = SpiffeId::service(self.own.trust_domain(), &target.datacenter, &target.service);
                    if let Some(name) = id.ok().and_then(|id| mesh_server_name(&id).ok()) {
                        target.sni = format!("{}{}", self.prefix, name.to_str());
                    }
                }
                publish(plan);
            };
            self.plans.upstream(proxy, upstream, &mut with_address).await;
        })
    }
}
