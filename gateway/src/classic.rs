//! Consul's ingress and terminating gateways, which a config entry of their name configures.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use lictor_identity::{Credentials, SpiffeId};
use lictor_proxy::inbound::Drain;
use lictor_proxy::io::socket::{BindError, BoundPort, bind, bind_each_family};
use lictor_proxy::telemetry::Metrics;
use lictor_proxy::{PlanSource, ProxyDeps, Workers};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use lictor_types::config_entry::ConfigEntryKey;
use lictor_types::gateway::GatewayService;
use lictor_types::{Answer, ConfigEntry, ConfigKind, Consistency, Query, Read, ServiceName};
use tokio::sync::watch;

use crate::{ingress, mesh, terminating};

/// An ingress or terminating gateway that has an ACL token. Its caller registers and drains it.
pub struct ClassicGateway {
    /// The drain that its listeners follow.
    pub drain: Drain,
    /// The threads that carry its connections.
    pub workers: Workers,
    /// Owns its listeners and connections.
    pub tasks: Tasks,
    /// The address to listen on; `None` is every address.
    pub address: Option<IpAddr>,
    pub(crate) service: ServiceName,
    pub(crate) watcher: QueryWatcher,
    pub(crate) plans: Arc<dyn PlanSource>,
    pub(crate) credentials: Credentials,
    pub(crate) deps: ProxyDeps,
    pub(crate) metrics: Metrics,
}

/// A gateway's config entry, and the services that it stands for.
#[derive(Default)]
pub(crate) struct Configuration {
    /// The inner `None` is an entry that does not exist.
    entry: Option<Option<Box<ConfigEntry>>>,
    services: Option<Vec<GatewayService>>,
}

impl ClassicGateway {
    /// The gateway `service`, whose own leaf certificate is `credentials`.
    pub fn new(
        service: ServiceName,
        watcher: QueryWatcher,
        plans: Arc<dyn PlanSource>,
        credentials: Credentials,
        deps: ProxyDeps,
        metrics: Metrics,
    ) -> Self {
        let (drain, workers, tasks) = (Drain::new(), Workers::default(), Tasks::new());
        Self { drain, workers, tasks, address: None, service, watcher, plans, credentials, deps, metrics }
    }

    /// Serves the `ingress-gateway` entry until dropped. `ready` turns true once it has opened the entry's listeners.
    /// A port that cannot be bound is logged and tried again.
    pub fn run_ingress(self, ready: watch::Sender<bool>) -> Boxed<'static, Result<(), BindError>> {
        Box::pin(async move {
            ingress::run(&self, &ready).await;
            Ok(())
        })
    }

    /// Serves the `terminating-gateway` entry on `port` until dropped. `ready` turns true once it listens.
    ///
    /// # Errors
    /// The port cannot be bound.
    pub fn run_terminating(self, port: u16, ready: watch::Sender<bool>) -> Boxed<'static, Result<(), BindError>> {
        Box::pin(async move { terminating::run(Arc::new(self), port, &ready).await })
    }

    /// Serves peers on `port`, and local calls to peers on `egress_port`, until dropped.
    #[doc(hidden)]
    pub fn run_mesh(
        self,
        port: u16,
        egress_port: u16,
        ready: watch::Sender<bool>,
    ) -> Boxed<'static, Result<(), BindError>> {
        Box::pin(async move { mesh::run(&self, port, egress_port, &ready).await })
    }

    /// Binds `port` on the gateway's addresses.
    pub(crate) fn bind(&self, what: &str, port: u16) -> Result<Vec<BoundPort>, BindError> {
        const WILDCARD: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
        match self.address {
            Some(address) => Ok(vec![bind(what, SocketAddr::new(address, port))?]),
            None => bind_each_family(what, WILDCARD, port, BoundPort::bind_one_family),
        }
    }

    /// Waits for the gateway's own certificate. Returns its identity and datacenter.
    pub(crate) async fn identity(&self) -> (SpiffeId, String) {
        match self.credentials.clone().ready().await.as_ref().map(|own| own.id()) {
            Some(id @ SpiffeId::Service { datacenter, .. }) => (id.clone(), datacenter.to_string()),
            // The publisher is gone, so the process is stopping.
            _ => std::future::pending().await,
        }
    }

    /// Obtains and renews a leaf certificate of `service`, for as long as the returned future runs.
    pub(crate) fn leaf(&self, service: &ServiceName, datacenter: &str) -> (Credentials, Boxed<'static, ()>) {
        let ((publisher, credentials), clock) = (Credentials::closed(), Arc::clone(&self.deps.clock));
        let watcher = self.watcher.clone();
        (credentials, lictor_sidecar::renew_leaf(service.clone(), datacenter.to_owned(), watcher, clock, publisher))
    }

    /// Publishes the gateway's entry of this `kind`, and its services, until dropped.
    pub(crate) async fn follow(&self, kind: ConfigKind, configuration: &watch::Sender<Configuration>) {
        let observe = |Read { answer, .. }| {
            configuration.send_if_modified(|current| match answer {
                Answer::ConfigEntry(entry) => replace(&mut current.entry, entry),
                Answer::GatewayServices(mut services) => {
                    // One name can have an entry of each kind.
                    services.retain(|it| it.gateway_kind == kind.as_str());
                    replace(&mut current.services, services)
                }
                _ => {
                    tracing::error!("unexpected response to a query for the gateway's configuration");
                    false
                }
            });
        };
        let entry = Query::ConfigEntry(ConfigEntryKey { kind, name: self.service.to_string() });
        let services = Query::GatewayServices(self.service.clone());
        tokio::join!(
            self.watcher.follow("the gateway's config entry", entry, Consistency::Default, observe),
            self.watcher.follow("the gateway's services", services, Consistency::Default, observe),
        );
    }
}

impl Configuration {
    /// The entry, if there is one, and its services. `None` until both have been read.
    pub(crate) fn get(&self) -> Option<(Option<&ConfigEntry>, &[GatewayService])> {
        Some((self.entry.as_ref()?.as_deref(), self.services.as_deref()?))
    }
}

/// Stores `value`, and returns whether it differs from the previous one.
pub(crate) fn replace<T: PartialEq>(slot: &mut Option<T>, value: T) -> bool {
    let has_changed = slot.as_ref() != Some(&value);
    *slot = Some(value);
    has_changed
}
