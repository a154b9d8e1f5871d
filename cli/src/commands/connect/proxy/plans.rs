//! Fetches the proxy's plans from its agent. Beside an agent that has none, such as Consul's, the proxy carries TCP.

use lictor_agent_core::proxy::plans::{ExtendedPlan, PlanExtension};
use lictor_client::{Client, ClientError, encode_path};
use lictor_identity::{Credentials, SpiffeId};
use lictor_proxy::{PlanSource, TcpPlans};
use lictor_proxy_config::guards::GuardedPlan;
use lictor_proxy_config::{ChecksPlan, InboundPlan, Settings, TransparentPlan, UpstreamPlan};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::SystemRng;
use lictor_runtime::transport::Boxed;
use lictor_types::service::Upstream;
use lictor_types::{NodeService, ServiceName};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{POLL_INTERVAL, RETRY, WAIT};

/// Long-polls the agent for each listener's plan.
pub(super) struct AgentPlans {
    pub(super) agent: Client,
    /// The proxy's current registration; `None` if flags configure it.
    pub(super) registration: watch::Receiver<Option<NodeService>>,
    pub(super) fallback: TcpPlans,
    pub(super) credentials: Credentials,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Response<T> {
    hash: String,
    plan: T,
}

impl AgentPlans {
    /// Publishes the plans of `part` for the registration that `request` derives from the current one. Returns only if
    /// the agent does not serve plans.
    async fn poll<T: DeserializeOwned>(
        &self,
        part: &str,
        request: &(dyn Fn(Option<&NodeService>) -> NodeService + Sync),
        publish: &mut (dyn FnMut(T) + Send),
    ) {
        let path = format!("/v1/internal/proxy-plan/{part}");
        let (mut registration, mut hash, mut failures) = (self.registration.clone(), String::new(), 0_u32);
        loop {
            let proxy = request(registration.borrow_and_update().as_ref());
            let query = [("hash", hash.as_str()), WAIT];
            let fetched = tokio::select! {
                fetched = self.agent.post_json(&path, &query, &proxy) => fetched,
                Ok(()) = registration.changed() => continue,
            };
            let decode =
                |bytes: bytes::Bytes| serde_json::from_slice::<Response<T>>(&bytes).map_err(|it| it.to_string());
            let problem = match fetched.map(decode) {
                Ok(Ok(response)) => {
                    if response.hash != hash {
                        publish(response.plan);
                    }
                    (hash, failures) = (response.hash, 0);
                    continue;
                }
                // Once there has been a plan, dropping to TCP would drop its routes.
                Err(ClientError::Status { status: 404 | 405, .. }) if hash.is_empty() => return,
                Err(error) => error.to_string(),
                Ok(Err(problem)) => problem,
            };
            if failures == 0 {
                tracing::warn!(part, error = problem, "failed to fetch proxy plan; keeping the last one and retrying");
            }
            sleep(RETRY.after(failures, &SystemRng)).await;
            failures = failures.saturating_add(1);
        }
    }

    /// Publishes the plans of `part`, which only a registered proxy has. If the agent does not serve them, warns once
    /// the registration has `setting`.
    async fn poll_registered<T: DeserializeOwned>(
        &self,
        part: &str,
        (setting, is_set): (&str, fn(&NodeService) -> bool),
        publish: &mut (dyn FnMut(T) + Send),
    ) {
        let Some(first) = self.registration.borrow().clone() else { return };
        self.poll(part, &|registered| registered.unwrap_or(&first).clone(), publish).await;
        if self.registration.clone().wait_for(|it| it.as_ref().is_some_and(is_set)).await.is_ok() {
            tracing::warn!(
                setting,
                "the agent cannot configure this setting for the built-in proxy; upgrade the agent and restart the \
                 proxy, or run `lictor connect envoy`"
            );
        }
    }

    /// Whether `declared`, an upstream of the registration, has the settings for `upstream`.
    fn configures(&self, declared: &Upstream, upstream: &Upstream) -> bool {
        if declared.destination_name != upstream.destination_name {
            return false;
        }
        if upstream.local_bind_port != 0 || upstream.local_bind_socket_path.is_some() {
            return declared.local_bind_port == upstream.local_bind_port
                && declared.local_bind_socket_path == upstream.local_bind_socket_path;
        }
        // A virtual IP was dialed, which stands for the service in this datacenter.
        let is_here = |id: &SpiffeId| matches!(id, SpiffeId::Service { datacenter, .. } if datacenter.as_str() == declared.datacenter);
        let is_local = declared.datacenter.is_empty() || self.credentials.current().is_some_and(|it| is_here(it.id()));
        is_local && !declared.is_query() && declared.destination_peer.as_ref().is_none_or(|peer| peer.is_empty())
    }
}

fn log_fallback(part: &str) {
    tracing::info!(part, "the agent serves no proxy plans; carrying TCP without config entries");
}

#[warn(clippy::missing_trait_methods)]
impl PlanSource for AgentPlans {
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
            self.poll("inbound", &|registered| registered.unwrap_or(&proxy).clone(), publish).await;
            log_fallback("inbound");
            self.fallback.guarded_inbound(service, proxy, publish).await;
        })
    }

    fn upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(async move { self.peered_upstream(proxy, upstream, &mut |plan, _| publish(plan)).await })
    }

    fn queries(&self) -> Option<&QueryWatcher> {
        self.fallback.queries()
    }

    fn peered_upstream<'a>(
        &'a self,
        proxy: NodeService,
        upstream: Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan, PlanExtension) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            // The registration has what a listener's settings lack: the upstream's type, config and mesh gateway mode.
            let declared = |registered: Option<&NodeService>| {
                let is_it = |it: &&Upstream| self.configures(it, &upstream);
                registered.and_then(|proxy| proxy.proxy.upstreams.iter().find(is_it)).unwrap_or(&upstream).clone()
            };
            let request = |registered: Option<&NodeService>| {
                let mut request = registered.unwrap_or(&proxy).clone();
                request.proxy.upstreams = vec![declared(registered)];
                request
            };
            self.poll("upstream", &request, &mut |ExtendedPlan { plan, extension, .. }| publish(plan, extension)).await;
            log_fallback("upstream");
            let upstream = declared(self.registration.borrow().as_ref());
            self.fallback.peered_upstream(proxy, upstream, publish).await;
        })
    }

    fn jwt_provider<'a>(&'a self, name: &'a str, publish: &'a mut (dyn FnMut(Option<Value>) + Send)) -> Boxed<'a, ()> {
        Box::pin(async move {
            let path = format!("/v1/config/jwt-provider/{}", encode_path(name));
            let (mut seen, mut failures) = (0, 0_u32);
            loop {
                let index = seen.to_string();
                match self.agent.find_json(&path, &[("index", index.as_str()), WAIT]).await {
                    Ok((entry, meta)) => {
                        publish(entry);
                        // A query without an index does not block.
                        if meta.index == 0 {
                            sleep(POLL_INTERVAL).await;
                        }
                        (seen, failures) = (meta.index, 0);
                    }
                    Err(error) => {
                        if failures == 0 {
                            tracing::warn!(provider = name, %error, "failed to fetch JWT provider; keeping the last one and retrying");
                        }
                        sleep(RETRY.after(failures, &SystemRng)).await;
                        (seen, failures) = (0, failures.saturating_add(1));
                    }
                }
            }
        })
    }

    fn checks<'a>(&'a self, publish: &'a mut (dyn FnMut(ChecksPlan) + Send)) -> Boxed<'a, ()> {
        let is_set = |it: &NodeService| Settings::of(&it.proxy.expose).truth("checks");
        Box::pin(self.poll_registered("checks", ("Expose.Checks", is_set), publish))
    }

    fn transparent<'a>(&'a self, publish: &'a mut (dyn FnMut(Option<TransparentPlan>) + Send)) -> Boxed<'a, ()> {
        Box::pin(self.poll_registered("transparent", ("Mode=transparent", NodeService::is_transparent), publish))
    }
}
