//! A connection that begins before its upstream's first plan, and goes to the selected instances until that arrives.
//!
//! Invariants
//! - HTTP is forwarded by request, so the first request after the plan's arrival follows it and no call is cut.
//! - Another protocol is closed only if the plan would not have sent it to its instance, and then between calls as far
//!   as bytes can show that.

use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{CONNECTION, HeaderValue};
use hyper::{StatusCode, Version};
use lictor_agent_core::proxy::plans::PlanExtension;
use lictor_proxy_config::UpstreamPlan;
use lictor_types::direct_ports::DirectPorts;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::balance::{Endpoint, Target};
use super::connection::{Caller, OutboundConnection};
use super::connector::Connected;
use super::upstream::Upstream;
use crate::head::Head;
use crate::http::detect::{Detected, detect, is_tunnel};
use crate::http::exchange::Client;
use crate::http::server::{Handler, Incoming, Responding};
use crate::io::idle::Turn;
use crate::io::stream::Stream;

/// How long the client may be silent before the server gets the chance to speak first. The protocol is unknown, so this
/// is much shorter than for an HTTP service.
const CLIENT_FIRST: Duration = Duration::from_millis(50);
/// Silence after the server's bytes that counts as the end of a call.
const QUIET: Duration = Duration::from_millis(500);
/// How long a misrouted connection may stay busy before it is closed regardless.
const BUSY_LIMIT: Duration = Duration::from_secs(30);

/// The two ways of one connection.
pub(crate) struct Provisional {
    /// Follows the upstream's plan.
    routed: Arc<OutboundConnection>,
    /// Goes to the ready instances of the selection.
    direct: Arc<OutboundConnection>,
}

impl Provisional {
    /// `routed` has a selection and no plan yet. `direct` is an unused upstream for the same service.
    pub(crate) fn new(routed: OutboundConnection, direct: Upstream) -> Self {
        let direct = OutboundConnection {
            port: routed.port,
            is_http_port: routed.is_http_port,
            dialled: routed.dialled,
            affinity: routed.affinity.clone(),
            instance_wait: routed.instance_wait,
            ..OutboundConnection::explicit(Arc::new(direct), routed.dialer.clone())
        };
        let provisional = Self { routed: Arc::new(routed), direct: Arc::new(direct) };
        provisional.follow_selection();
        provisional
    }

    /// Proxies a connection that the dialer has admitted, until it ends or the proxy stops.
    pub(crate) async fn proxy(self, application: TcpStream, address: SocketAddr) {
        let this = Arc::new(self);
        let dialer = &this.routed.dialer;
        let mut caller = Caller::new(application, address, dialer);

        let detected = tokio::select! {
            biased;
            () = dialer.tasks.stopping() => return,
            detected = Box::pin(this.detect(&mut caller.stream, address)) => detected,
        };

        match detected {
            Detected::Bytes(Some((instance, connected))) => {
                let turn = Turn::default();
                let endpoint = Arc::clone(connected.load.endpoint());
                let mut cut = Box::pin(this.until_misrouted(&endpoint, &turn));
                Box::pin(this.routed.relay(&mut caller, (instance, connected), Some(&turn), cut.as_mut())).await;
            }
            Detected::Bytes(None) => {}
            Detected::Http => Box::pin(this.routed.serve_http(Arc::clone(&this) as _, caller)).await,
        }
    }

    async fn detect(&self, application: &mut Stream, caller: SocketAddr) -> Detected<Connected> {
        let connect = Box::pin(self.direct.connect_bytes(caller));
        if self.routed.port.is_some() && !self.routed.is_http_port {
            return Detected::Bytes(connect.await);
        }
        if timeout(CLIENT_FIRST, application.peek_more()).await.is_ok() {
            return if is_tunnel(application) {
                Detected::Bytes(connect.await)
            } else {
                detect(application, connect).await
            };
        }
        let Some((mut instance, connected)) = connect.await else { return Detected::Bytes(None) };
        let is_client_first = tokio::select! {
            _ = application.peek_more() => true,
            _ = instance.peek_more() => false,
        };
        if is_client_first && !is_tunnel(application) {
            return detect(application, Box::pin(ready(Some((instance, connected))))).await;
        }
        Detected::Bytes(Some((instance, connected)))
    }

    /// Completes between two calls, once the plan rules out bytes to `endpoint`.
    async fn until_misrouted(&self, endpoint: &Endpoint, turn: &Turn) {
        let upstream = &self.routed.upstream;
        upstream.loaded().await;
        let plan = upstream.plan();
        // Endpoints in failover targets count too: the balancer may choose them.
        let is_planned =
            plan.is_direct || plan.targets().flat_map(Target::endpoints).any(|it| it.address() == endpoint.address());
        drop(plan);
        if is_planned {
            upstream.until(|plan| plan.needs_http && self.routed.port.is_none()).await;
        }
        let quiet = async {
            loop {
                let before = turn.after_response();
                sleep(QUIET).await;
                if before.is_some() && before == turn.after_response() {
                    return;
                }
            }
        };
        let is_between_calls = timeout(BUSY_LIMIT, quiet).await.is_ok();
        tracing::info!(service = %upstream.service(), is_between_calls, "closed TCP connection: it began without its routes");
    }

    /// Points `direct` at the instances that are ready now.
    fn follow_selection(&self) {
        let Some(selection) = &self.routed.selection else { return };
        let endpoint = |address: &SocketAddr| lictor_proxy_config::Endpoint {
            host: address.ip().to_string(),
            port: address.port(),
            is_healthy: true,
            weight: 1,
            priority: 0,
        };
        let ready = selection.lock().ready();
        let mut plan = UpstreamPlan::direct(self.direct.upstream.service().as_str(), "", &[]);
        for target in plan.backends.values_mut().flat_map(|backend| &mut backend.targets) {
            target.endpoints = Some(ready.iter().map(endpoint).collect());
        }

        let mut extension = PlanExtension::default();
        extension.assumes_direct_ports = true;
        if let Some(port) = selection.lock().direct_port() {
            let ports = |address: &SocketAddr| (address.to_string(), DirectPorts::new(port, Vec::new()));
            extension.direct_ports = ready.iter().map(ports).collect();
        }
        self.direct.upstream.apply_extended(plan, &extension);
    }
}

impl Handler for Provisional {
    fn handle(self: Arc<Self>, head: Head, body: Incoming, client: Arc<Client>) -> Responding {
        if !self.routed.upstream.is_loaded() {
            if self.routed.selection.as_ref().is_some_and(|it| it.lock().refresh()) {
                self.follow_selection();
            }
            return Arc::clone(&self.direct).handle(head, body, client);
        }
        // A TCP service gets its bytes unchanged from the client's next connection on.
        let is_last = !self.routed.is_http(&self.routed.upstream.plan()) && head.version != Version::HTTP_2;
        let responding = Arc::clone(&self.routed).handle(head, body, client);
        if !is_last {
            return responding;
        }
        Box::pin(async move {
            let mut response = responding.await?;
            if response.head.status != StatusCode::SWITCHING_PROTOCOLS {
                response.head.headers.insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok(response)
        })
    }
}
