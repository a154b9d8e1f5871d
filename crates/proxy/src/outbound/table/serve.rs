//! Serves requests and byte streams from a route table.

use std::borrow::Cow;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;

use lictor_proxy_config::Protocol;
use lictor_route_table::{AppProtocol, RouteKind};
use lictor_runtime::transport::Boxed;
use tokio::time::Instant;

use super::backend::{Carrier, TableBackend};
use super::hosts::Hosts;
use super::session::{self, Token};
use super::{Active, RouteTable};
use crate::head::{Head, Response};
use crate::http::exchange::{Client, Exchange, Outcome, RequestPolicy};
use crate::http::failure::Failure;
use crate::http::response::{self, ResponseBody};
use crate::http::server::{Incoming, Responding};
use crate::io::stream::Stream;
use crate::outbound::connector::{Connected, Connector, Destination};
use crate::outbound::dialer::ConnectError;
use crate::outbound::filter::{Backends, Chain, Filters, NO_FILTERS};
use crate::outbound::forward::{Next, Request};
use crate::outbound::route::{Candidate, Rule, Split, is_stream};
use crate::telemetry::access_log::AccessLog;
use crate::telemetry::count;

/// What one lookup has found for a request or connection.
#[derive(Default)]
struct Routing {
    /// The listener's.
    filters: Option<Arc<Filters>>,
    port: Option<u16>,
    matched: Option<Candidate>,
    /// An offset in the rule's splits.
    split: Option<usize>,
    backend: Option<Arc<TableBackend>>,
    /// Set if the request continues a session.
    session: Option<Token>,
}

impl RouteTable {
    /// Responds to a request for `listener`. It is in the shared form, and its listener has admitted it.
    pub(crate) fn respond(
        self: &Arc<Self>,
        listener: &str,
        head: Head,
        body: Incoming,
        client: Arc<Client>,
        log: Option<Arc<AccessLog>>,
    ) -> Responding {
        let routing = self.route(listener, Some(&head), &client, |hosts| hosts.for_request(&head));
        let timeouts = routing.matched.as_ref().map(|it| it.rule().timeouts(None)).unwrap_or_default();
        let exchange = self.dialer().begin(head, client, RequestPolicy { timeouts, rule_updates: None, log });
        if let Some(matched) = &routing.matched {
            exchange.outcome().route = Some(Arc::clone(&matched.route.label));
        }
        let table = Arc::clone(self);
        Box::pin(async move { response::or_refuse(table.filter(&routing, &exchange, body).await) })
    }

    /// Proxies a connection to `listener` as bytes, until it ends. It is reset if it has no backend.
    pub(crate) fn relay<'a>(
        &'a self,
        listener: &'a str,
        mut stream: Stream,
        client: Client,
        log: Option<Arc<AccessLog>>,
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            let (began, server_name) = (Instant::now(), client.server_name.as_deref());
            let routing = self.route(listener, None, &client, |hosts| hosts.for_connection(server_name));
            let mut outcome = match self.connect(&routing, &client).await {
                Ok((mut remote, Connected { load, permit: _permit, target, edge, port })) => {
                    let counters = &self.dialer().counters;
                    count(if load.endpoint().is_in_mesh() { &counters.carried } else { &counters.plaintext });
                    let (is_clean, (received, sent)) =
                        self.dialer().relay(&mut stream, &mut remote, edge, None, pin!(pending())).await;
                    if is_clean {
                        self.dialer().recycle(remote, received, load.endpoint(), port);
                    }
                    Outcome::of_bytes(received, sent, (target, Arc::clone(load.endpoint().shared_address())))
                }
                Err(failure) => {
                    let mut outcome = Outcome::default();
                    outcome.failure = Some(failure);
                    outcome
                }
            };
            if let Some(log) = log {
                outcome.route = routing.matched.map(|it| Arc::clone(&it.route.label));
                log.write(&outcome.record(&client, None, began.elapsed()));
            }
        })
    }

    /// Responds with `failure`, without a backend.
    pub(super) fn refuse(&self, exchange: &Arc<Exchange>, failure: Failure) -> Response<ResponseBody> {
        exchange.count_for(self.context.local_edge());
        response::local_reply(Arc::clone(exchange), failure)
    }

    /// Finds the rule and draws its backend, in one version of the table.
    fn route(
        &self,
        listener: &str,
        head: Option<&Head>,
        client: &Client,
        search: impl for<'h> FnOnce(&'h Hosts) -> Option<&'h Candidate>,
    ) -> Routing {
        let active = self.active.read();
        let Some(listener) = active.listeners.get(listener) else { return Routing::default() };
        let (filters, port, matched) = (listener.filters.clone(), listener.port, search(&listener.hosts));
        let Some(rule) = matched.map(Candidate::rule) else { return Routing { filters, port, ..Routing::default() } };
        let token =
            rule.session.as_deref().zip(head).and_then(|(it, head)| Token::of(it, head, client.clock.unix_millis()));
        let resumed = token.and_then(|token| active.split_of(rule, token));
        let split = resumed.or_else(|| rule.draw(&*client.rng));
        let backend = split.and_then(|at| active.backend_of(&rule.splits[at])).cloned();
        Routing { filters, port, matched: matched.cloned(), split, backend, session: resumed.and(token) }
    }

    /// Runs the filters around the backend's response. They come first: a redirect needs no backend, and a client that
    /// the listener denies learns nothing about its routes.
    async fn filter(
        self: &Arc<Self>,
        routing: &Routing,
        exchange: &Arc<Exchange>,
        mut body: Incoming,
    ) -> Response<ResponseBody> {
        let filters = routing.chain(exchange);
        let (mut head, mut filtered) = (Cow::Borrowed(&exchange.head), Ok(()));
        if let Some(filters) = filters {
            exchange.count_for(self.context.local_edge());
            filtered = filters.on_request(exchange, &mut head, &mut body, Arc::clone(self) as Arc<dyn Backends>).await;
        }
        let mut response = match (filtered, routing.target()) {
            (Err(response), _) => response,
            (Ok(()), Err(failure)) => self.refuse(exchange, failure),
            (Ok(()), Ok((matched, backend))) => {
                let rule = matched.rule();
                let request = Request {
                    head: &head,
                    retry: rule.retry.as_deref(),
                    hash_policies: &rule.hash_policies,
                    session: routing.session.map(|it| it.endpoint),
                    filters: [filters.as_ref(), None],
                    ..Request::new(exchange, Protocol::Http)
                };
                self.send(backend, request, body, Some(rule), matched.route.kind == RouteKind::Grpc).await
            }
        };
        let settings = routing.matched.as_ref().and_then(|it| it.rule().session.as_deref());
        if let Some((settings, backend)) = settings.and_then(|it| Some((it, routing.split()?.backend.as_deref()?))) {
            session::issue(settings, routing.session, backend, exchange, &mut response.head.headers);
        }
        if let Some(filters) = filters {
            filters.on_response(&mut response.head.headers, exchange);
        }
        response
    }

    /// Sends `request` of `rule` to the endpoints of `backend`, or through the router of its service.
    async fn send(
        &self,
        backend: &TableBackend,
        request: Request<'_>,
        body: Incoming,
        rule: Option<&Rule>,
        is_grpc: bool,
    ) -> Response<ResponseBody> {
        let exchange = request.exchange;
        let speaking = |of_service: Protocol| {
            let is_http2 = backend.app_protocol.map_or(is_grpc || of_service.is_http2(), |it| it == AppProtocol::Http2);
            Request { protocol: if is_http2 { Protocol::Http2 } else { Protocol::Http }, ..request }
        };
        match backend.carrier(&self.context).await {
            Ok(Carrier::Endpoints(endpoints, protocol)) => {
                exchange.count_for(Connector::new(self.dialer()).edge(&endpoints.targets[0]));
                speaking(protocol).forward(Next::Endpoints(self.dialer(), endpoints, &backend.retry_budget), body).await
            }
            Ok(Carrier::Upstream(outbound)) => {
                let plan = outbound.upstream.plan();
                let Some(at) = plan.router.find(request.head) else {
                    return outbound.refuse(exchange, Failure::NoRoute);
                };
                let matched = &plan.router.candidates()[at];
                // A filter's own request has no rule, and keeps its timeouts.
                if rule.is_some() {
                    exchange.set_timeouts(matched.rule().timeouts(rule));
                }
                Box::pin(outbound.respond(speaking(plan.protocol), body, &plan, matched)).await
            }
            Err(failure) => self.refuse(exchange, failure),
        }
    }

    /// Connects to the backend of a byte stream. Counts and logs a failure.
    async fn connect(&self, routing: &Routing, client: &Client) -> Result<(Stream, Connected), Failure> {
        let dialer = self.dialer();
        let carrier = async {
            let matched = routing.matched.as_ref().ok_or(Failure::NoRoute)?;
            let chain = matched.filters(routing.filters.as_deref().unwrap_or(&NO_FILTERS), routing.split(), None, 0);
            chain.iter().flat_map(|it| it.filters).try_for_each(|it| it.admit_connection(client.remote.ip()))?;
            let backend = routing.backend.as_ref().filter(|_| is_stream(matched.route.kind));
            backend.ok_or(Failure::InvalidBackend)?.carrier(&self.context).await
        };
        match carrier.await {
            Ok(Carrier::Upstream(outbound)) => outbound.connect_bytes(client.remote).await.ok_or(Failure::Connect),
            Ok(Carrier::Endpoints(endpoints, _)) => {
                let destination = Destination::any_of(Arc::clone(endpoints));
                Connector::new(dialer).connect_bytes(&destination).await.map_err(|error| {
                    let service = endpoints.targets[0].name.parse().ok();
                    dialer.report(client.remote, service.as_ref(), None, &error);
                    if matches!(error, ConnectError::NoInstance) { Failure::NoInstance } else { Failure::Connect }
                })
            }
            Err(failure) => {
                count(&dialer.counters.denied);
                // Any client can cause this.
                if let Some(suppressed) = failure.take_turn() {
                    tracing::warn!(client = %client.remote, cause = %failure, suppressed, "rejected connection");
                }
                Err(failure)
            }
        }
    }
}

impl Backends for RouteTable {
    fn call(
        self: Arc<Self>,
        backend: &str,
        exchange: Arc<Exchange>,
        body: Incoming,
        is_grpc: bool,
    ) -> Boxed<'static, Response<ResponseBody>> {
        let backend = self.active.read().backends.get(backend).cloned();
        Box::pin(async move {
            match backend {
                Some(backend) => {
                    self.send(&backend, Request::new(&exchange, Protocol::Http), body, None, is_grpc).await
                }
                None => self.refuse(&exchange, Failure::InvalidBackend),
            }
        })
    }
}

impl Active {
    fn backend_of(&self, split: &Split) -> Option<&Arc<TableBackend>> {
        self.backends.get(split.backend.as_deref()?)
    }

    /// The split that still has the endpoint of a session, whatever its weight.
    fn split_of(&self, rule: &Rule, token: Token) -> Option<usize> {
        rule.splits.iter().position(|split| {
            split.backend.as_deref().is_some_and(|id| token.is_for(id))
                && self.backend_of(split).is_some_and(|backend| backend.may_have(token.endpoint))
        })
    }
}

impl Routing {
    fn split(&self) -> Option<&Split> {
        Some(&self.matched.as_ref()?.rule().splits[self.split?])
    }

    /// The filters of a request, if there are any.
    fn chain(&self, exchange: &Exchange) -> Option<Chain<'_>> {
        let port = self.port.unwrap_or(exchange.client.local.port());
        match self.matched.as_ref().filter(|it| !it.rule().is_invalid) {
            Some(it) => {
                it.filters(self.filters.as_deref().unwrap_or(&NO_FILTERS), self.split(), Some(&exchange.head), port)
            }
            None => {
                let filters = [self.filters.as_deref()?, &NO_FILTERS, &NO_FILTERS];
                Some(Chain { filters, route: "", matched_length: 0, port })
            }
        }
    }

    /// The rule and the backend of a request.
    fn target(&self) -> Result<(&Candidate, &TableBackend), Failure> {
        let matched = self.matched.as_ref().ok_or(Failure::NoRoute)?;
        if matched.rule().is_invalid || is_stream(matched.route.kind) {
            return Err(Failure::InvalidRoute);
        }
        Ok((matched, self.backend.as_deref().ok_or(Failure::InvalidBackend)?))
    }
}
