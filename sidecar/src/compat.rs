//! Public paths of releases 0.1.0 and 0.2.0 that have since moved to `lictor_proxy`. Only for outside users.

#![allow(missing_docs, reason = "each item is documented under its current name")]

use std::sync::Arc;
use std::time::Duration;

use lictor_agent::client::ClientDeps;
use lictor_identity::Credentials;
pub use lictor_proxy::{PlanSource, ProxySettings, TcpPlans};
use lictor_proxy::{ProxyDeps, Workers};
use lictor_rpc::SharedDatacenter;
use lictor_runtime::transport::Boxed;

use crate::StartError;

pub struct Proxy(lictor_proxy::Proxy);

#[derive(Clone)]
pub struct ProxyGroup(lictor_proxy::ProxyGroup);

impl Proxy {
    pub fn start(
        settings: ProxySettings,
        datacenter: SharedDatacenter,
        credentials: Credentials,
        deps: ClientDeps,
    ) -> Boxed<'static, Result<Self, StartError>> {
        ProxyGroup::new(Arc::new(TcpPlans::new(datacenter, Arc::clone(&deps.rng)))).start(settings, credentials, deps)
    }

    pub async fn stop(self, limit: Duration) {
        self.0.stop(limit).await;
    }
}

impl ProxyGroup {
    pub fn new(plans: Arc<dyn PlanSource>) -> Self {
        Self(lictor_proxy::ProxyGroup::new(plans))
    }

    #[must_use]
    pub fn on(self, workers: Workers) -> Self {
        Self(self.0.on(workers))
    }

    pub fn start(
        &self,
        settings: ProxySettings,
        credentials: Credentials,
        deps: ClientDeps,
    ) -> Boxed<'static, Result<Proxy, StartError>> {
        let starting = self.0.start(settings, credentials, ProxyDeps::new(deps.clock, deps.rng, deps.resolver));
        Box::pin(async move {
            starting.await.map(Proxy).map_err(|error| match error {
                lictor_proxy::StartError::Datacenter(error) => error.into(),
                lictor_proxy::StartError::Bind(error) => error.into(),
                other => StartError::Agent(other.to_string()),
            })
        })
    }
}
