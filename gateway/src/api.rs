//! A Gateway of Gateway API: follows its scope, and passes the rows to the route table and the listeners.
//!
//! Invariants
//! - The gateway is ready from its first header on, whatever happens later. A listener that fails affects only itself.
//! - A pod whose key opens no certificate never becomes ready, so it replaces no pod that serves them.
//! - The catalog check names a revision only while all of its listeners are open.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::proxy::plans::registration;
use lictor_identity::SealKey;
use lictor_pod::gateway::check_output;
use lictor_proxy::edge::Edge;
use lictor_proxy::outbound::{RouteContext, RouteTable};
use lictor_proxy_config::guards::{Guards, Traffic};
use lictor_route_table::{Filter, Header, Row};
use lictor_rpc::stream::ScopeChanges;
use lictor_sidecar::{GatewayHost, GatewayStatus};
use lictor_types::route_table::Scope;
use lictor_types::{Answer, Consistency, Query, Read};
use tokio::sync::watch;

use crate::certificates::Certificates;

/// How soon a listener that has failed is opened again.
const LISTEN_RETRY: Duration = Duration::from_secs(1);
/// Maximum failed listeners in the output of the catalog check, which has a line for each.
const FAILURES_MAX: usize = 8;

struct Gateway {
    table: Arc<RouteTable>,
    edge: Edge,
    certificates: Certificates,
    /// `None` until one could be read.
    header: Option<Header>,
    /// Why all requests are denied: the defaults of its service have a guard that only Envoy applies.
    denial: Option<String>,
    /// Why a listener of the header is not open.
    failure: Option<String>,
    status: watch::Sender<GatewayStatus>,
}

/// Serves the Gateway whose mesh service is the host's, until dropped.
pub(crate) async fn serve(host: GatewayHost, key: Option<SealKey>, address: Option<IpAddr>) -> Result<(), String> {
    let GatewayHost { service, id, watcher, dialer, metrics, drain, workers, status, .. } = host;
    let scope = Scope::gateway(service.as_str());
    status.send_modify(|status| {
        *status = Err(format!("waiting for the routes of {scope}, which the operator publishes"))
    });
    let mut follower = watcher.follow_scope(scope).ok_or("the gateway's agent has no update stream")?;
    let context = RouteContext::new(dialer.clone(), watcher.clone(), id);
    let table = RouteTable::new(Arc::clone(&context));
    let mut edge = Edge::new(Arc::clone(&table), dialer, metrics.inbound.clone(), drain, workers);
    if let Some(address) = address {
        edge = edge.on_address(address);
    }
    let mut gateway = Gateway {
        table,
        edge,
        certificates: Certificates::new(key),
        header: None,
        denial: None,
        failure: None,
        status,
    };
    let (sender, mut denials) = watch::channel(None);
    let observe = |read: Read| {
        if let Answer::Completed(merged) = read.answer {
            context.apply_defaults(&merged);
            sender.send_replace(Guards::of(&merged).denial(Traffic::Gateway).map(str::to_owned));
        }
    };
    let defaults = Query::Completed(Box::new(registration(&service)));
    let mut following = Box::pin(watcher.follow("the gateway's defaults", defaults, Consistency::Default, observe));
    let mut has_defaults = false;
    loop {
        tokio::select! {
            () = &mut following => return Ok(()),
            Ok(()) = denials.changed() => {
                has_defaults = true;
                gateway.set_denial(denials.borrow_and_update().clone());
            }
            changes = follower.next(), if has_defaults => gateway.apply(changes),
            () = tokio::time::sleep(LISTEN_RETRY), if gateway.failure.is_some() => gateway.listen(),
        }
    }
}

impl Gateway {
    fn set_denial(&mut self, denial: Option<String>) {
        if denial != self.denial {
            self.denial = denial.inspect(|reason| tracing::error!(reason, "denying all requests"));
            let rows = self.header.clone().map(|header| Row::Header(self.guarded(header)));
            self.table.apply(Vec::from_iter(rows.map(|row| (row.name(), Some(row)))));
        }
    }

    fn guarded(&self, mut header: Header) -> Header {
        for listener in &mut header.listeners {
            listener.filters.extend(self.denial.clone().map(|reason| Filter::Invalid { reason }));
        }
        header
    }

    fn apply(&mut self, changes: ScopeChanges) {
        let (mut rows, mut affects_listeners) = (Vec::new(), false);
        for (name, value) in changes.changed {
            match Row::decode(&name, &value) {
                Ok(Row::Certificate(certificate)) => {
                    self.certificates.insert(certificate);
                    affects_listeners = true;
                }
                Ok(mut row) => {
                    self.certificates.open_password_files(&mut row);
                    if let Row::Header(header) = &mut row {
                        self.header = Some(header.clone());
                        *header = self.guarded(header.clone());
                        affects_listeners = true;
                    }
                    rows.push((name, Some(row)));
                }
                Err(error) => tracing::error!(row = name, %error, "failed to read a row; keeping its last value"),
            }
        }
        for name in changes.deleted {
            if let Some(id) = name.strip_prefix(Row::CERTIFICATE_PREFIX) {
                self.certificates.remove(id);
                self.edge.remove_certificate(id);
                affects_listeners = true;
            } else {
                rows.push((name, None));
            }
        }
        if affects_listeners {
            self.load_certificates();
        }
        // Before the listeners, so that a new one has its routes for its first request.
        self.table.apply(rows);
        // Steady changes would otherwise put off the retry for ever.
        if affects_listeners || self.failure.is_some() {
            self.listen();
        }
    }

    fn load_certificates(&mut self) {
        let Some(header) = &self.header else { return };
        let edge = &mut self.edge;
        self.certificates.load(&header.uid, |id, chain, key| edge.set_certificate(id, chain, key));
    }

    /// Opens and closes listeners as the header says, and reports the result.
    fn listen(&mut self) {
        let Some(header) = &self.header else { return };
        let failures = Vec::from_iter(self.edge.apply(header).iter().take(FAILURES_MAX).map(ToString::to_string));
        let failure = (!failures.is_empty()).then(|| failures.join("\n"));
        if let Some(error) = failure.as_ref().filter(|_| failure != self.failure) {
            tracing::warn!(error, "failed to open a listener; retrying");
        }
        self.failure = failure;
        let status = match self.certificates.key_error() {
            Some(error) if self.status.borrow().is_err() => Err(error),
            _ => Ok(self.failure.clone().unwrap_or_else(|| check_output(&header.revision))),
        };
        if *self.status.borrow() != status {
            if status.is_ok() && self.failure.is_none() {
                tracing::info!(revision = header.revision, listeners = header.listeners.len(), "serving");
            }
            self.status.send_modify(|current| *current = status);
        }
    }
}
