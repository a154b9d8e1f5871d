//! Applies the limits and passive health checks of an ingress gateway's entry to the upstreams that it calls.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_agent_core::proxy::plans::PlanExtension;
use lictor_proxy::PlanSource;
use lictor_proxy_config::guards::GuardedPlan;
use lictor_proxy_config::{ChecksPlan, InboundPlan, TransparentPlan, UpstreamPlan};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::transport::Boxed;
use lictor_types::json::Opaque;
use lictor_types::service::Upstream;
use lictor_types::{NodeService, ServiceName};
use tokio::sync::watch;

/// The `Config` of upstreams, by lower-case service name.
pub(super) type UpstreamConfigs = BTreeMap<String, Opaque>;

/// Requests each upstream's plan with its current entry of `configs`.
pub(super) struct ConfiguredPlans {
    pub(super) plans: Arc<dyn PlanSource>,
    pub(super) configs: watch::Receiver<UpstreamConfigs>,
}

#[warn(clippy::missing_trait_methods)]
impl PlanSource for ConfiguredPlans {
    fn inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(InboundPlan) + Send),
    ) -> Boxed<'a, ()> {
        self.plans.inbound(service, proxy, publish)
    }

    fn guarded_inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(GuardedPlan) + Send),
    ) -> Boxed<'a, ()> {
        PlanSource::guarded_inbound(&*self.plans, service, proxy, publish)
    }

    fn queries(&self) -> Option<&QueryWatcher> {
        PlanSource::queries(&*self.plans)
    }

    fn checks<'a>(&'a self, publish: &'a mut (dyn FnMut(ChecksPlan) + Send)) -> Boxed<'a, ()> {
        PlanSource::checks(&*self.plans, publish)
    }

    fn transparent<'a>(&'a self, publish: &'a mut (dyn FnMut(Option<TransparentPlan>) + Send)) -> Boxed<'a, ()> {
        PlanSource::transparent(&*self.plans, publish)
    }

    fn jwt_provider<'a>(
        &'a self,
        name: &'a str,
        publish: &'a mut (dyn FnMut(Option<serde_json::Value>) + Send),
    ) -> Boxed<'a, ()> {
        PlanSource::jwt_provider(&*self.plans, name, publish)
    }

    fn upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(async move { self.peered_upstream(proxy, upstream, &mut |plan, _| publish(plan)).await })
    }

    fn peered_upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan, PlanExtension) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            let (mut configs, name) = (self.configs.clone(), upstream.destination_name.to_ascii_lowercase());
            loop {
                let config = configs.borrow_and_update().get(&name).cloned();
                let configured = Upstream { config: config.clone().unwrap_or_default(), ..upstream.clone() };
                let changed = async { configs.wait_for(|it| it.get(&name) != config.as_ref()).await.is_ok() };
                tokio::select! {
                    () = self.plans.peered_upstream(proxy.clone(), configured, &mut *publish) => return,
                    true = changed => {}
                }
            }
        })
    }
}
