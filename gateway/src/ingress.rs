//! An ingress gateway: its config entry becomes the rows of a route table, which the edge serves.
//!
//! Invariants
//! - A listener that needs TLS stays closed without a certificate. It never falls back to plain text.
//! - A port that cannot be bound affects no other listener.

mod plans;
mod rows;

use std::sync::Arc;
use std::time::Duration;

use lictor_identity::{Credentials, Tls};
use lictor_proxy::edge::Edge;
use lictor_proxy::outbound::{Dialer, OnDemand, RouteContext, RouteTable};
use lictor_route_table::Header;
use lictor_runtime::transport::Boxed;
use lictor_types::{ConfigKind, Index};
use tokio::sync::watch;

use crate::classic::{ClassicGateway, Configuration};
use plans::{ConfiguredPlans, UpstreamConfigs};
use rows::{CERTIFICATE, Translation};

/// Backoff before a port is bound again.
const BIND_BACKOFF: Duration = Duration::from_secs(1);

struct Ingress<'a> {
    gateway: &'a ClassicGateway,
    datacenter: String,
    table: Arc<RouteTable>,
    edge: Edge,
    configs: watch::Sender<UpstreamConfigs>,
    /// `None` until the entry has been read.
    header: Option<Header>,
    certificate: Option<ListenerCertificate>,
    has_certificate: bool,
    /// What has been logged about the entry, and about its listeners.
    warnings: Vec<String>,
    failures: Vec<String>,
}

/// The leaf certificate of the TLS listeners. The CA takes its DNS names from the entry, so each version needs another.
struct ListenerCertificate {
    entry_index: Index,
    credentials: Credentials,
    renewal: Boxed<'static, ()>,
}

/// Serves the gateway's entry. Never returns.
pub(crate) async fn run(gateway: &ClassicGateway, ready: &watch::Sender<bool>) {
    let (own, datacenter) = gateway.identity().await;
    let ClassicGateway { deps, metrics, credentials, tasks, .. } = gateway;
    let dialer = Dialer::new(Tls::new(Arc::clone(&deps.clock)), credentials.clone(), deps, metrics, tasks.clone());
    let configs = watch::Sender::<UpstreamConfigs>::default();
    let plans = ConfiguredPlans { plans: Arc::clone(&gateway.plans), configs: configs.subscribe() };
    let on_demand = Arc::new(OnDemand::with_plans(dialer.clone(), Arc::new(plans), own));
    let table =
        RouteTable::new(RouteContext::with(Arc::clone(&on_demand), gateway.watcher.clone(), Box::new(|| false)));
    let (drain, workers) = (gateway.drain.clone(), gateway.workers.clone());
    let mut edge = Edge::new(Arc::clone(&table), dialer, metrics.inbound.clone(), drain, workers);
    if let Some(address) = gateway.address {
        edge = edge.on_address(address);
    }
    let ingress = Ingress {
        gateway,
        datacenter,
        table,
        edge,
        configs,
        header: None,
        certificate: None,
        has_certificate: false,
        warnings: Vec::new(),
        failures: Vec::new(),
    };
    let configuration = watch::Sender::default();
    tokio::join!(
        ingress.serve(configuration.subscribe(), ready),
        gateway.follow(ConfigKind::IngressGateway, &configuration),
        on_demand.drop_idle(),
    );
}

impl Ingress<'_> {
    async fn serve(mut self, mut configuration: watch::Receiver<Configuration>, ready: &watch::Sender<bool>) {
        loop {
            tokio::select! {
                Ok(()) = configuration.changed() => self.configure(&configuration.borrow_and_update()),
                () = renewed(self.certificate.as_mut()) => self.install_certificate(),
                () = tokio::time::sleep(BIND_BACKOFF), if !self.failures.is_empty() => {}
            }
            // Once ready, the gateway stays so: a bad update would otherwise take every replica out of service at once.
            if self.open_listeners() && !*ready.borrow() {
                ready.send_replace(true);
            }
        }
    }

    fn configure(&mut self, configuration: &Configuration) {
        let Some((entry, services)) = configuration.get() else { return };
        let Translation { header, rows, configs, warnings } =
            entry.map(|entry| rows::translate(entry, services)).unwrap_or_default();
        for warning in warnings.iter().filter(|it| !self.warnings.contains(it)) {
            tracing::warn!(warning, "a setting of the ingress gateway is not enforced");
        }
        let needs_certificate = header.listeners.iter().any(|listener| !listener.certificates.is_empty());
        let entry_index = entry.filter(|_| needs_certificate).map(|entry| entry.modify_index);
        if entry_index != self.certificate.as_ref().map(|it| it.entry_index) {
            self.certificate = entry_index.map(|entry_index| {
                let (credentials, renewal) = self.gateway.leaf(&self.gateway.service, &self.datacenter);
                ListenerCertificate { entry_index, credentials, renewal }
            });
        }
        self.configs.send_replace(configs);
        self.table.replace(rows);
        (self.header, self.warnings) = (Some(header), warnings);
    }

    fn install_certificate(&mut self) {
        if let Some(credential) = self.certificate.as_ref().and_then(|it| it.credentials.current()) {
            self.edge.set_keyed_certificate(CERTIFICATE, credential.chain());
            self.has_certificate = true;
        }
    }

    /// Returns whether the entry has been read, and all its listeners have their certificate and have been tried.
    fn open_listeners(&mut self) -> bool {
        let Some(mut header) = self.header.clone() else { return false };
        let desired = header.listeners.len();
        header.listeners.retain(|listener| self.has_certificate || listener.certificates.is_empty());
        let failures: Vec<String> = self.edge.apply(&header).iter().map(ToString::to_string).collect();
        for error in failures.iter().filter(|it| !self.failures.contains(it)) {
            tracing::error!(error, "failed to open a listener; retrying");
        }
        self.failures = failures;
        header.listeners.len() == desired
    }
}

/// Drives the renewal of `certificate` until there is a new one. Cancel-safe.
async fn renewed(certificate: Option<&mut ListenerCertificate>) {
    let Some(ListenerCertificate { credentials, renewal, .. }) = certificate else {
        return std::future::pending().await;
    };
    tokio::select! {
        true = credentials.changed() => {}
        // The renewal follows the CA's roots, which never ends.
        () = renewal => {}
    }
}
