//! A terminating gateway: for each service that its config entry links, a leaf certificate, intentions and addresses.
//!
//! Invariants
//! - It dials only the healthy instances of linked services, and the addresses of their destinations.
//! - A service whose TLS files cannot be loaded is not dialled in plain text.
//! - A service that lacks its certificate or intentions affects no other.

mod link;
mod tls_files;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::Tls;
use lictor_proxy::inbound::{Acceptor, Terminating};
use lictor_proxy::io::socket::{BindError, BoundPort};
use lictor_runtime::Tasks;
use lictor_types::{ConfigKind, ServiceName};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::classic::{ClassicGateway, Configuration};
use link::{Link, LinkSettings};

const WHAT: &str = "the terminating gateway";
/// How long the start waits for the linked services. The token may lack the permission for one.
const FIRST_LINKS: Duration = Duration::from_secs(10);

/// The linked services.
struct Links {
    gateway: Arc<ClassicGateway>,
    datacenter: String,
    listener: Arc<Terminating>,
    running: BTreeMap<ServiceName, RunningLink>,
}

/// The tasks of one linked service. Dropping it unlinks the service.
struct RunningLink {
    settings: watch::Sender<LinkSettings>,
    is_ready: watch::Receiver<bool>,
    tasks: Tasks,
}

/// Serves the gateway's entry on `port`. Returns only if that cannot be bound.
pub(crate) async fn run(gateway: Arc<ClassicGateway>, port: u16, ready: &watch::Sender<bool>) -> Result<(), BindError> {
    let ports = gateway.bind(WHAT, port)?;
    let (_, datacenter) = gateway.identity().await;
    let ClassicGateway { deps, metrics, drain, tasks, .. } = &*gateway;
    let acceptor = Acceptor::new(Tls::new(Arc::clone(&deps.clock)), deps, metrics, drain.clone(), tasks.clone());
    let listener = Terminating::new(acceptor, deps.resolver.clone());
    let links = Links { gateway: Arc::clone(&gateway), datacenter, listener, running: BTreeMap::new() };
    let configuration = watch::Sender::default();
    tokio::select! {
        result = links.serve(ports, configuration.subscribe(), ready) => result,
        () = gateway.follow(ConfigKind::TerminatingGateway, &configuration) => Ok(()),
    }
}

impl Links {
    async fn serve(
        mut self,
        ports: Vec<BoundPort>,
        mut configuration: watch::Receiver<Configuration>,
        ready: &watch::Sender<bool>,
    ) -> Result<(), BindError> {
        // Cannot fail: the caller owns the sender.
        let _ = configuration.wait_for(|it| it.get().is_some()).await;
        self.configure(&configuration.borrow_and_update());
        let deadline = Instant::now() + FIRST_LINKS;
        for (service, link) in &mut self.running {
            if timeout_at(deadline, link.is_ready.wait_for(|is_ready| *is_ready)).await.is_err() {
                tracing::warn!(%service, "timed out waiting for a linked service; the token needs service:write on it");
            }
        }
        for port in ports {
            let (address, listener) = (port.address(), Arc::clone(&self.listener));
            port.serve_on(&self.gateway.workers, &self.gateway.tasks, |socket| listener.serve(socket))
                .map_err(|source| BindError { what: WHAT.into(), address, source })?;
        }
        ready.send_replace(true);
        while configuration.changed().await.is_ok() {
            self.configure(&configuration.borrow_and_update());
        }
        Ok(())
    }

    fn configure(&mut self, configuration: &Configuration) {
        let Some((entry, services)) = configuration.get() else { return };
        let mut before = std::mem::take(&mut self.running);
        for linked in services {
            let Ok(service) = linked.service.parse::<ServiceName>() else {
                tracing::warn!(service = linked.service, "a linked service has an invalid name");
                continue;
            };
            let settings = LinkSettings::of(entry, linked);
            let running = before.remove(&service).unwrap_or_else(|| self.start(&service, settings.clone()));
            running.settings.send_replace(settings);
            self.running.insert(service, running);
        }
    }

    fn start(&self, service: &ServiceName, settings: LinkSettings) -> RunningLink {
        let ((settings, current), (ready, is_ready)) = (watch::channel(settings), watch::channel(false));
        let tasks = self.gateway.tasks.child();
        let link = Link { service: service.clone(), datacenter: self.datacenter.clone(), settings: current, ready };
        link.start(&self.gateway, &self.listener, &tasks);
        RunningLink { settings, is_ready, tasks }
    }
}

impl Drop for RunningLink {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}
