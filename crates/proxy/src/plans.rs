//! Where a proxy's plans come from.

use std::sync::Arc;

use arc_swap::ArcSwap;
use lictor_agent_core::proxy::plans::{PlanExtension, PlanWatcher};
use lictor_proxy_config::guards::{GuardedPlan, Guards};
use lictor_proxy_config::{ChecksPlan, InboundPlan, TransparentPlan, UpstreamPlan};
use lictor_rpc::SharedDatacenter;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::Rng;
use lictor_runtime::transport::Boxed;
use lictor_types::config_entry::ConfigEntryKey;
use lictor_types::query::{IntentionMatch, ServiceQuery};
use lictor_types::service::Upstream;
use lictor_types::{Answer, ConfigKind, Consistency, Credential, NodeService, Query, Read, ServiceName};
use serde_json::Value;

/// Delivers plans. Each method publishes the current plan and every later one, until its future is dropped.
pub trait PlanSource: Send + Sync {
    /// Watches the inbound plan of `proxy`, the sidecar of `service`.
    fn inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(InboundPlan) + Send),
    ) -> Boxed<'a, ()>;

    /// Like [`Self::inbound`], with the guards. By default there are none.
    #[doc(hidden)]
    fn guarded_inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(GuardedPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            self.inbound(service, proxy, &mut |plan| publish(GuardedPlan::new(plan, Guards::default()))).await
        })
    }

    /// Watches the plan for one upstream of `proxy`.
    fn upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan) + Send),
    ) -> Boxed<'a, ()>;

    /// Like [`Self::upstream`], with the plan's extension. Without it, calls to peers fail.
    #[doc(hidden)]
    fn peered_upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan, PlanExtension) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(
            async move { self.upstream(proxy, upstream, &mut |plan| publish(plan, PlanExtension::default())).await },
        )
    }

    /// Where the proxy learns which peers may call it. By default none may.
    #[doc(hidden)]
    fn queries(&self) -> Option<&QueryWatcher> {
        None
    }

    /// Watches the checks that the agent runs through the proxy. By default there are none.
    fn checks<'a>(&'a self, _publish: &'a mut (dyn FnMut(ChecksPlan) + Send)) -> Boxed<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Watches the plan for redirected connections: `None` while the proxy is not transparent, which is the default.
    fn transparent<'a>(&'a self, _publish: &'a mut (dyn FnMut(Option<TransparentPlan>) + Send)) -> Boxed<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Watches the `jwt-provider` config entry `name`, in Consul's JSON: `None` while there is none, which is the default.
    fn jwt_provider<'a>(&'a self, _name: &'a str, publish: &'a mut (dyn FnMut(Option<Value>) + Send)) -> Boxed<'a, ()> {
        Box::pin(async move { publish(None) })
    }
}

impl PlanSource for PlanWatcher {
    fn guarded_inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(GuardedPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(PlanWatcher::guarded_inbound(self, service, proxy, publish))
    }

    fn queries(&self) -> Option<&QueryWatcher> {
        Some(&self.queries)
    }

    fn peered_upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan, PlanExtension) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(PlanWatcher::peered_upstream(self, proxy, upstream, publish))
    }

    fn jwt_provider<'a>(&'a self, name: &'a str, publish: &'a mut (dyn FnMut(Option<Value>) + Send)) -> Boxed<'a, ()> {
        let query = Query::ConfigEntry(ConfigEntryKey { kind: ConfigKind::JwtProvider, name: name.to_owned() });
        let observe = move |Read { answer, .. }| match answer {
            Answer::ConfigEntry(entry) => publish(entry.map(|entry| serde_json::json!(entry))),
            _ => tracing::error!(provider = name, "unexpected response to JWT provider query"),
        };
        Box::pin(async move {
            self.queries.follow(&format!("JWT provider {name}"), query, Consistency::Default, observe).await;
        })
    }

    fn inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        proxy: NodeService,
        publish: &'a mut (dyn FnMut(InboundPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(PlanWatcher::inbound(self, service, proxy, publish))
    }

    fn upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(PlanWatcher::upstream(self, proxy, upstream, publish))
    }
}

/// Plans for TCP from nothing but intentions and healthy instances, which every Consul agent can report.
///
/// Callers that match no intention are denied, so the datacenter must report its default policy as a wildcard
/// intention.
pub struct TcpPlans(QueryWatcher);

impl TcpPlans {
    /// Queries `datacenter`, which supplies its own token.
    pub fn new(datacenter: SharedDatacenter, rng: Arc<dyn Rng>) -> Self {
        Self(QueryWatcher { datacenter, token: Arc::new(ArcSwap::from_pointee(Credential::anonymous())), rng })
    }
}

impl PlanSource for TcpPlans {
    fn queries(&self) -> Option<&QueryWatcher> {
        Some(&self.0)
    }

    fn inbound<'a>(
        &'a self,
        service: &'a ServiceName,
        _: NodeService,
        publish: &'a mut (dyn FnMut(InboundPlan) + Send),
    ) -> Boxed<'a, ()> {
        let query = Query::IntentionMatch(IntentionMatch { by_source: false, name: service.to_string() });
        let observe = move |Read { answer, filtered_by_acls, .. }| match answer {
            // The missing entry may be a denial.
            Answer::Intentions(_) if filtered_by_acls => {
                tracing::error!(%service, "intentions are filtered by ACLs; keeping the previous ones");
            }
            Answer::Intentions(intentions) => {
                publish(InboundPlan { service: service.to_string(), intentions, ..InboundPlan::default() });
            }
            _ => tracing::error!(%service, "unexpected response to intentions query"),
        };
        // No stale reads: a lagging server must not revert a denial that another server has returned.
        Box::pin(async move {
            self.0.follow(&format!("intentions of {service}"), query, Consistency::Default, observe).await
        })
    }

    fn upstream<'a>(
        &'a self,
        _: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            let Upstream { destination_name: service, datacenter, .. } = &upstream;
            let Some(name) =
                service.parse().ok().filter(|_| !upstream.is_query() && upstream.destination_peer.is_none())
            else {
                return tracing::error!(
                    service,
                    "prepared query and peer upstreams need a Lictor agent; every call will fail"
                );
            };
            let watcher = match self.0.of(Some(datacenter.as_str()).filter(|it| !it.is_empty())) {
                Ok(watcher) => watcher,
                Err(error) => return tracing::error!(service, %error, "failed to query remote datacenter"),
            };
            let query = Query::HealthService(ServiceQuery { passing: true, connect: true, ..ServiceQuery::all(name) });
            let mut has_warned = false;
            let observe = |Read { answer, filtered_by_acls, .. }| match answer {
                Answer::CheckServiceNodes(instances) => {
                    let may_be_hidden = filtered_by_acls && instances.is_empty();
                    if may_be_hidden && !has_warned {
                        tracing::warn!(service, "the upstream has no healthy instance that the ACL token can read");
                    }
                    has_warned = may_be_hidden;
                    publish(UpstreamPlan::direct(service, datacenter, &instances));
                }
                _ => tracing::error!(service, "unexpected response to service health query"),
            };
            watcher.follow(&format!("instances of {service}"), query, Consistency::Default, observe).await;
        })
    }
}
