//! Follows the servers' decision for calls that match no intention.

use std::sync::Arc;

use lictor_agent_core::Agent;
use lictor_agent_core::proxy::plans::{PlanExtension, PlanWatcher};
use lictor_config::Config;
use lictor_proxy::PlanSource;
use lictor_proxy_config::guards::GuardedPlan;
use lictor_proxy_config::{ChecksPlan, InboundPlan, TransparentPlan, UpstreamPlan};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::transport::Boxed;
use lictor_types::service::Upstream;
use lictor_types::{NodeService, ServiceName};
use tokio::sync::watch;

use crate::saved_state::SavedState;

/// Plans whose default follows the servers.
pub(crate) struct Plans {
    /// Its default is the login's, which holds until a keepalive reports one.
    pub(crate) watcher: PlanWatcher,
    pub(crate) reported: watch::Receiver<Option<bool>>,
}

/// Passes on the default that the servers have `reported`, once `state` has it. Runs until dropped.
pub(crate) async fn save_first(
    state: Arc<SavedState>,
    mut reported: watch::Receiver<Option<bool>>,
    saved: watch::Sender<Option<bool>>,
) {
    loop {
        let current = *reported.borrow_and_update();
        if let Some(allow) = current {
            state.save_default_intention(allow);
            saved.send_replace(current);
        }

        if reported.changed().await.is_err() {
            return;
        }
    }
}

impl Plans {
    /// Applies the default to the agent's HTTP API, which authorizes calls too. Runs until dropped.
    pub(crate) async fn configure(self: Arc<Self>, agent: Arc<Agent>) {
        let mut reported = self.reported.clone();
        loop {
            let default_intention_allow = reported.borrow_and_update().unwrap_or(self.watcher.default_allow);
            if agent.config.load().default_intention_allow != default_intention_allow {
                tracing::info!(allow = default_intention_allow, "applying the servers' default intention policy");
                agent.config.rcu(|config| Config { default_intention_allow, ..Config::clone(config) });
            }
            if reported.changed().await.is_err() {
                return;
            }
        }
    }
}

#[warn(clippy::missing_trait_methods)]
impl PlanSource for Plans {
    fn inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(InboundPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(async move { self.guarded_inbound(service, proxy, &mut |guarded| publish(guarded.plan)).await })
    }

    fn guarded_inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(GuardedPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            let (latest, mut plans) = watch::channel(None);
            let mut store = |plan: GuardedPlan| drop(latest.send_replace(Some(plan)));
            let mut watching = std::pin::pin!(self.watcher.guarded_inbound(service, proxy, &mut store));
            let mut reported = self.reported.clone();
            loop {
                tokio::select! {
                    () = &mut watching => return,
                    Ok(()) = plans.changed() => {}
                    Ok(()) = reported.changed() => {}
                }
                let Some(mut guarded) = plans.borrow_and_update().clone() else { continue };
                guarded.plan.default_allow = reported.borrow_and_update().unwrap_or(guarded.plan.default_allow);
                publish(guarded);
            }
        })
    }

    fn upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(self.watcher.upstream(proxy, upstream, publish))
    }

    fn peered_upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan, PlanExtension) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(self.watcher.peered_upstream(proxy, upstream, publish))
    }

    fn checks<'a>(&'a self, publish: &'a mut (dyn FnMut(ChecksPlan) + Send)) -> Boxed<'a, ()> {
        PlanSource::checks(&self.watcher, publish)
    }

    fn transparent<'a>(&'a self, publish: &'a mut (dyn FnMut(Option<TransparentPlan>) + Send)) -> Boxed<'a, ()> {
        PlanSource::transparent(&self.watcher, publish)
    }

    fn queries(&self) -> Option<&QueryWatcher> {
        Some(&self.watcher.queries)
    }

    fn jwt_provider<'a>(
        &'a self,
        name: &'a str,
        publish: &'a mut (dyn FnMut(Option<serde_json::Value>) + Send),
    ) -> Boxed<'a, ()> {
        PlanSource::jwt_provider(&self.watcher, name, publish)
    }
}
