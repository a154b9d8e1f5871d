//! Plain HTTP listeners that config entries add: `Expose.Paths`, `Expose.Checks` and `envoy_prometheus_bind_addr`.
//!
//! Invariants
//! - Each listener serves exactly one path.
//! - A check's listener admits only the agent that runs the check, and the proxy's own host.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::pending;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use lictor_proxy_config::{ChecksPlan, ExposedPath, Protocol};
use lictor_runtime::{AcceptFailures, Tasks};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tracing::Instrument;

use super::application::Application;
use super::client_cert;
use super::intention::{Intentions, Rules};
use super::listener::Inbound;
use crate::head::{Head, Response};
use crate::http::exchange::{Client, Exchange, RequestPolicy};
use crate::http::failure::Failure;
use crate::http::message::Refused;
use crate::http::server::{HEAD_MAX, Handler, Incoming, Responding, Server};
use crate::http::{message, response};
use crate::io::connections::Connections;
use crate::io::memory;
use crate::io::socket::{self, BoundPort};
use crate::io::stream::Stream;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::span::connection_span;

/// Maximum connections per listener. Its callers are not authenticated, so they do not share the mesh's limit.
const MAX_CONNECTIONS: usize = 128;
/// The backoff before a port is bound again.
const BIND_RETRY: Duration = Duration::from_secs(1);

/// A listener that the plans declare.
#[derive(Clone, PartialEq)]
enum Exposed {
    Path(ExposedPath),
    /// With the agent's address.
    Check(ExposedPath, Option<IpAddr>),
    Metrics(SocketAddr),
}

impl Exposed {
    /// Whether `caller` may connect to this listener at the address `local`.
    fn admits(&self, caller: IpAddr, local: IpAddr) -> bool {
        let Self::Check(_, agent) = self else { return true };
        let caller = caller.to_canonical();
        caller.is_loopback() || caller == local.to_canonical() || Some(caller) == *agent
    }
}

/// Serves one path from the application.
struct PathHandler {
    path: String,
    protocol: Protocol,
    application: Arc<Application>,
    intentions: Intentions,
}

/// Keeps the listeners of `inbound`'s service open on `host`, until cancelled. Serves `metrics` if there are any.
pub(crate) async fn run(
    mut inbound: Inbound,
    host: IpAddr,
    metrics: Option<Metrics>,
    mut checks: watch::Receiver<ChecksPlan>,
) {
    let mut open: Vec<(Exposed, Tasks)> = Vec::new();
    let mut rules = inbound.intentions.current().unwrap_or_default();
    loop {
        let desired = desired(&rules, &checks.borrow_and_update(), metrics.is_some());
        open.extract_if(.., |(it, _)| !desired.contains(it)).for_each(|(_, tasks)| tasks.cancel());
        for listener in desired {
            if open.iter().any(|(it, _)| *it == listener) {
                continue;
            }
            let tasks = inbound.tasks.child();
            let (address, handler): (_, Arc<dyn Handler>) = match (&listener, &metrics) {
                (Exposed::Metrics(address), Some(metrics)) => (*address, Arc::new(metrics.clone())),
                (Exposed::Metrics(_), None) => continue,
                (Exposed::Path(exposed) | Exposed::Check(exposed, _), _) => {
                    let ExposedPath { listener_port, path, protocol, other_port } = exposed;
                    let handler = PathHandler {
                        path: path.clone(),
                        protocol: Protocol::named(protocol),
                        application: Application::at(&inbound, other_port.unwrap_or(inbound.main_port), &tasks),
                        intentions: inbound.intentions.clone(),
                    };
                    (SocketAddr::new(host, *listener_port), Arc::new(handler))
                }
            };
            tasks.spawn(serve(listener.clone(), address, handler, Inbound { tasks: tasks.clone(), ..inbound.clone() }));
            open.push((listener, tasks));
        }
        tokio::select! {
            next = inbound.intentions.next() => rules = next,
            Ok(()) = checks.changed() => {}
        }
    }
}

/// Whether `rules` declare a listener on `port`.
pub(super) fn has_port(rules: &Rules, port: u16) -> bool {
    let metrics_port = rules.metrics_address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    metrics_port == Some(port) || rules.exposed.iter().any(|exposed| exposed.listener_port == port)
}

fn desired(rules: &Rules, checks: &ChecksPlan, has_metrics: bool) -> Vec<Exposed> {
    let metrics = Some(&rules.metrics_address).filter(|it| has_metrics && !it.is_empty()).and_then(|address| {
        let parsed = if address.starts_with(':') { format!("0.0.0.0{address}").parse() } else { address.parse() };
        parsed.inspect_err(|_| tracing::warn!(address, "ignoring envoy_prometheus_bind_addr: expected IP:PORT")).ok()
    });
    let with_ports = checks.paths.iter().filter(|it| it.listener_port != 0);
    let checks = with_ports.map(|path| Exposed::Check(path.clone(), checks.agent));
    rules.exposed.iter().cloned().map(Exposed::Path).chain(checks).chain(metrics.map(Exposed::Metrics)).collect()
}

async fn serve(exposed: Exposed, address: SocketAddr, handler: Arc<dyn Handler>, inbound: Inbound) {
    let listener = listen(address).await;
    let connections = Connections::limited_to(MAX_CONNECTIONS);
    let mut failures = AcceptFailures::new(format!("a connection on {address}"));
    loop {
        // Further connections wait in the backlog.
        let permit = connections.acquire().await;
        let (stream, caller) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                failures.rest(&error).await;
                continue;
            }
        };
        if !stream.local_addr().is_ok_and(|local| exposed.admits(caller.ip(), local.ip())) {
            socket::reset_on_drop(&stream);
            tracing::debug!(%caller, %address, "rejected connection to an exposed check: not from the agent or this host");
            continue;
        }
        if !memory::has_room() {
            continue;
        }
        // Keepalive is best-effort.
        let _ = socket::prepare(&stream);
        let stream = Stream::from(stream);
        let server = Server {
            handler: Arc::clone(&handler),
            client: Arc::new(Client::of(&stream, caller, inbound.tls.clock(), &inbound.rng)),
            // These bytes are not mesh traffic.
            counters: Arc::default(),
            tasks: inbound.tasks.clone(),
            head_max: HEAD_MAX,
        };
        let task = async move {
            server.serve(stream, Box::pin(pending())).await;
            drop(permit);
        };
        inbound.tasks.spawn(task.instrument(connection_span("exposed", caller)));
    }
}

/// Retries until the port is free: a listener that was just replaced may still hold it.
async fn listen(address: SocketAddr) -> TcpListener {
    let mut failures = 0_u64;
    loop {
        match BoundPort::bind(address).and_then(BoundPort::listen) {
            Ok(listener) => return listener,
            Err(error) if failures == 1 => {
                tracing::warn!(%address, %error, "failed to listen for an exposed path or metrics; retrying");
            }
            Err(_) => {}
        }
        failures += 1;
        tokio::time::sleep(BIND_RETRY).await;
    }
}

impl Handler for PathHandler {
    fn handle(self: Arc<Self>, mut head: Head, body: Incoming, client: Arc<Client>) -> Responding {
        let rules = self.intentions.clone().current().unwrap_or_default();
        let accepted = message::accept(&mut head, &client).and_then(|()| message::restrict(&mut head, &[]));
        let accepted = accepted.and(if head.uri.path() == self.path { Ok(()) } else { Err(Failure::NoRoute) });
        client_cert::forward(&mut head.headers, None);
        let exchange =
            Exchange::begin(head, client, RequestPolicy { log: rules.access_log.clone(), ..RequestPolicy::default() });
        Box::pin(async move {
            Ok(match accepted {
                Ok(()) => {
                    self.application.respond(exchange, None, body, self.protocol, rules.settings.connect_timeout).await
                }
                Err(failure) => response::local_reply(exchange, failure),
            })
        })
    }
}

impl Handler for Metrics {
    fn handle(self: Arc<Self>, head: Head, _: Incoming, client: Arc<Client>) -> Responding {
        let exchange = Exchange::begin(head, client, RequestPolicy::default());
        let response = if let Some(Refused(failure)) = exchange.head.extensions.get().copied() {
            response::local_reply(exchange, failure)
        } else if exchange.head.uri.path() == "/metrics" {
            let mut response = Response::new(StatusCode::OK, Some(self.render().into()));
            response.head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
            response::local(exchange, response)
        } else {
            response::local_reply(exchange, Failure::NoRoute)
        };
        Box::pin(std::future::ready(Ok(response)))
    }
}
