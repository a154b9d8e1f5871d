//! Applies the limits and passive health checks of an ingress gateway's entry to the upstreams that it calls.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_peering::mesh::PeerTargets;
use lictor_proxy::PlanSource;
use lictor_proxy_config::{InboundPlan, UpstreamPlan};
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

impl PlanSource for ConfiguredPlans {
    fn inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(InboundPlan) + Send),
    ) -> Boxed<'a, ()> {
        self.plans.inbound(service, proxy, publish)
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
        publish: &'a mut (dyn FnMut(UpstreamPlan, PeerTargets) + Send),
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
