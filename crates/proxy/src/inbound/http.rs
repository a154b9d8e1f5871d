//! Inbound requests: normalize, authorize, and send to the application.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{CONNECTION, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode, Version};
use lictor_identity::SpiffeId;
use lictor_proxy_config::{InboundSettings, Protocol};
use lictor_runtime::Tasks;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::time::timeout;

use super::addresses::{ApplicationAddresses, Reach};
use super::client_cert;
use super::drain::{Drain, Phase};
use super::failures::{InboundCall, edge_of};
use super::guard::Guarding;
use super::intention::{Access, Intentions, PeerCall, Rules};
use super::listener::Inbound;
use super::normalize::{self, Verdict};
use super::terminating::External;
use crate::http::exchange::{Client, Exchange, Reauthorize, RequestPolicy, Timeouts};
use crate::http::failure::Failure;
use crate::http::message::{self, Hop, Principal};
use crate::http::pool::{APPLICATION_IDLE, Connection, Pool};
use crate::http::response::{self, ResponseBody};
use crate::http::server::{Handler, Incoming, Responding};
use crate::http::target::Original;
use crate::io::memory;
use crate::jwt::KeyFetcher;
use crate::telemetry::otlp::OpenSpan;
use crate::telemetry::{Counters, EdgeMetrics, FailureCause};

/// One port of the local application, with its pooled connections.
pub(crate) struct Application {
    addresses: ApplicationAddresses,
    /// Replaces `addresses` in a terminating gateway.
    external: Option<Arc<External>>,
    port: u16,
    counters: Arc<Counters>,
    names: (Arc<str>, Arc<str>),
    pool: Arc<Pool>,
    tasks: Tasks,
}

/// Serves the requests of one mTLS connection.
pub(crate) struct Authorizer {
    application: Arc<Application>,
    intentions: Intentions,
    drain: Drain,
    edge: Arc<EdgeMetrics>,
    /// The caller's element of `x-forwarded-client-cert`.
    certificate: Option<HeaderValue>,
}

/// A normalized request, with the rules that decide on it.
struct Received {
    head: Parts,
    body: Incoming,
    client: Arc<Client>,
    rules: Arc<Rules>,
    updates: watch::Receiver<Arc<dyn Reauthorize>>,
    span: Option<Box<OpenSpan>>,
}

impl Authorizer {
    /// For a connection from `caller`, who presented `chain` to `own`.
    pub(crate) fn new(
        application: Arc<Application>,
        intentions: Intentions,
        drain: Drain,
        edge: Arc<EdgeMetrics>,
        (own, caller, chain): (&SpiffeId, &SpiffeId, &[CertificateDer<'_>]),
    ) -> Self {
        Self { application, intentions, drain, edge, certificate: client_cert::element(own, caller, chain) }
    }

    /// Records who calls, and passes that on to the application.
    fn identify(&self, head: &mut Parts, client: &Client, rules: &Rules) -> Result<(), Failure> {
        let mut element = self.certificate.as_ref();
        let of_gateway;
        if let Some(peer) = &self.intentions.peer {
            let caller = match &client.identity {
                Some(caller @ SpiffeId::Service { .. }) => Some(caller.clone()),
                // Our mesh gateway, which has verified the caller and replaced the header.
                _ => {
                    of_gateway = head.headers.remove(message::CLIENT_CERT);
                    element = of_gateway.as_ref();
                    element.and_then(|element| rules.trust.as_ref()?.service(client_cert::first_uri(element)?))
                }
            };
            head.extensions.insert(PeerCall { peer: Arc::clone(peer), caller: caller.ok_or(Failure::Denied)? });
        }
        client_cert::forward(&mut head.headers, element.filter(|_| rules.settings.forwards_client_cert));
        Ok(())
    }

    /// Whose intentions decide on a request.
    #[inline]
    fn caller<'a>(&self, head: &'a Parts, client: &'a Client) -> Option<&'a SpiffeId> {
        match self.intentions.peer {
            None => client.identity.as_ref(),
            Some(_) => head.extensions.get::<PeerCall>().map(|call| &call.caller),
        }
    }

    /// Normalizes an accepted request.
    fn normalize(&self, head: &mut Parts, client: &Client, rules: &Rules) -> Result<Verdict, Failure> {
        let settings = &rules.settings;
        if rules.needs_http {
            message::restrict(head, &[])?;
        }
        if Hop::of(settings.protocol, head) == Hop::Http2 {
            // Intentions must see the encoded target, as the application will.
            head.extensions.remove::<Original>();
        }
        if normalize::request(head, settings.normalization)? == Verdict::Redirect {
            // gRPC clients do not follow redirects, and `//` would redirect to another host.
            let can_redirect = !message::is_grpc(&head.headers) && !head.uri.path().starts_with("//");
            return if can_redirect {
                Ok(Verdict::Redirect)
            } else {
                Err(Failure::BadRequest("the path has escaped slashes"))
            };
        }
        self.identify(head, client, rules)?;
        Ok(Verdict::Forward)
    }

    async fn authenticate(&self, head: &mut Parts, client: &Client, rules: &Rules) -> Result<(), Failure> {
        let Some(caller) = &self.caller(head, client).cloned() else { return Err(Failure::Denied) };
        let fetcher = KeyFetcher { resolver: None, tasks: self.application.tasks.clone() };
        let result = rules.authenticate(caller, head, client.clock.now(), &fetcher).await;
        result.inspect_err(|failure| self.application.call(client).record(FailureCause::Denied, failure))
    }

    #[inline]
    fn authorize(&self, head: &Parts, client: &Client, rules: &Rules) -> Result<Option<Access>, Failure> {
        let access = self.caller(head, client).and_then(|caller| rules.authorize_request(caller, head));
        if access.is_none() {
            tracing::debug!(service = rules.destination, caller = %client.remote, method = %head.method, "inbound request denied");
            let error = format_args!("intentions deny the {} request", head.method);
            self.application.call(client).record(FailureCause::Denied, &error);
            return Err(Failure::Denied);
        }
        if memory::has_room() { Ok(access) } else { Err(Failure::Overloaded) }
    }
}

impl Handler for Authorizer {
    fn handle(self: Arc<Self>, mut head: Parts, body: Incoming, client: Arc<Client>) -> Responding {
        let (rules, updates) = self.intentions.for_request();
        let accepted = message::accept(&mut head, &client);
        // First, because intentions must see the headers that the application receives.
        let span = self.application.counters.tracer.start(&mut head.headers, &*client.clock, &*client.rng);
        let normalized = accepted.and_then(|()| self.normalize(&mut head, &client, &rules));
        let mut request = Received { head, body, client, rules, updates, span };
        if request.rules.needs_jwt() && normalized == Ok(Verdict::Forward) {
            return Box::pin(async move {
                let authenticated = self.authenticate(&mut request.head, &request.client, &request.rules).await;
                self.respond(request, authenticated.map(|()| Verdict::Forward)).await
            });
        }
        self.respond(request, normalized)
    }
}

impl Authorizer {
    /// Authorizes a request that has `passed` the earlier steps, and responds to it.
    #[inline(always)]
    fn respond(self: Arc<Self>, request: Received, passed: Result<Verdict, Failure>) -> Responding {
        let Received { mut head, body, client, rules, updates, span } = request;
        let verdict = match passed {
            Ok(Verdict::Redirect) => Ok(None),
            passed => passed.and_then(|_| self.authorize(&head, &client, &rules)),
        };
        if let Some(external) = &self.application.external {
            external.rewrite_host(&mut head);
        }
        let guarded = (!matches!(rules.guarding, Guarding::None)).then(|| Arc::clone(&rules));
        if let Some(caller) = guarded.as_ref().and_then(|_| self.caller(&head, &client)) {
            let principal = Principal(caller.to_string().into());
            head.extensions.insert(principal);
        }
        let settings = rules.settings;
        let timeouts = Timeouts::new(
            (settings.request_timeout, "local_request_timeout_ms"),
            (settings.idle_timeout, "local_idle_timeout_ms"),
        );
        let is_http1 = head.version != Version::HTTP_2;
        let exchange = Exchange::begin(
            head,
            client,
            RequestPolicy { timeouts, rule_updates: Some(updates), log: rules.access_log.clone() },
        );
        // The connection of a mesh gateway has the requests of many callers.
        match self.intentions.peer.as_ref().and_then(|_| exchange.head.extensions.get::<PeerCall>()) {
            Some(call) => exchange.count_for(&edge_of(
                &self.application.counters,
                &rules.destination,
                &call.caller,
                Some(&call.peer),
            )),
            None => exchange.count_for(&self.edge),
        }
        if verdict == Ok(Some(Access::Audited)) {
            exchange.outcome().is_audited = true;
        }
        if span.is_some() {
            exchange.outcome().span = span;
        }
        Box::pin(async move {
            let mut response = match verdict {
                Ok(Some(_)) => match guarded {
                    Some(rules) => Box::pin(self.respond_guarded(exchange, body, rules)).await,
                    None => {
                        self.application
                            .respond(exchange, None, body, settings.protocol, settings.connect_timeout)
                            .await
                    }
                },
                Ok(None) => redirect(exchange),
                Err(failure) => response::local_reply(exchange, failure),
            };
            if is_http1 && self.drain.phase() >= Phase::Leaving {
                // The caller moves on before the connection closes under its next request.
                response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
            }
            response::or_refuse(response)
        })
    }

    async fn respond_guarded(
        &self,
        exchange: Arc<Exchange>,
        mut body: Incoming,
        rules: Arc<Rules>,
    ) -> Response<ResponseBody> {
        let mut head = Cow::Borrowed(&exchange.head);
        let checked = match &rules.guarding {
            Guarding::None => Ok(()),
            Guarding::By(guard) => guard.on_request(&exchange, &mut head, &mut body).await,
            Guarding::Denied(reason) => {
                self.application.call(&exchange.client).record(FailureCause::Denied, reason);
                Err(response::local_reply(Arc::clone(&exchange), Failure::InvalidFilter))
            }
        };
        if let Err(response) = checked {
            return response;
        }
        // The caller may have passed an intention with a header that an authorizer has just replaced.
        if let Err(failure) = self.authorize(&head, &exchange.client, &rules) {
            return response::local_reply(Arc::clone(&exchange), failure);
        }
        let InboundSettings { protocol, connect_timeout, .. } = rules.settings;
        let mut response =
            self.application.respond(Arc::clone(&exchange), Some(&head), body, protocol, connect_timeout).await;
        response::apply_edits(response.headers_mut(), &exchange);
        response
    }
}

/// Redirects the client to the normalized path.
fn redirect(exchange: Arc<Exchange>) -> Response<ResponseBody> {
    let mut response = Response::new(None);
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().extend(HeaderValue::try_from(exchange.head.uri.to_string()).map(|path| (LOCATION, path)));
    response::local(exchange, response)
}

impl Application {
    /// The `port` of the application behind `inbound`. `tasks` owns the pool's HTTP/2 connections.
    pub(crate) fn at(inbound: &Inbound, port: u16, tasks: &Tasks) -> Arc<Self> {
        Arc::new(Self {
            addresses: inbound.application.clone(),
            external: inbound.external.clone(),
            port,
            counters: Arc::clone(&inbound.counters),
            names: Self::names(inbound.application_name(port)),
            pool: Pool::new(APPLICATION_IDLE),
            tasks: tasks.clone(),
        })
    }

    /// Envoy's cluster name and the address, for access logs.
    pub(crate) fn names(address: String) -> (Arc<str>, Arc<str>) {
        ("local_app".into(), address.into())
    }

    /// Sends an admitted request to the application, with the head `edited` if there is one.
    pub(super) async fn respond(
        &self,
        exchange: Arc<Exchange>,
        edited: Option<&Parts>,
        body: Incoming,
        protocol: Protocol,
        connect_timeout: Duration,
    ) -> Response<ResponseBody> {
        let external = self.external.as_ref().map(|it| (Self::names(it.name()), it.pool()));
        let (names, pool) = external.as_ref().map_or((&self.names, &self.pool), |(names, pool)| (names, pool));
        exchange.outcome().upstream = Some(names.clone());
        let hop = Hop::of(protocol, &exchange.head);
        let client = Arc::clone(&exchange.client);
        let connect = |pool| Box::pin(self.connect(pool, &client, hop, connect_timeout)) as _;
        pool.respond(exchange, edited, body, hop, self.external.as_ref().is_some_and(|it| it.has_tls()), &connect).await
    }

    async fn connect(
        &self,
        pool: Arc<Pool>,
        client: &Client,
        hop: Hop,
        limit: Duration,
    ) -> Result<Connection, Failure> {
        let dial = Box::pin(async {
            match &self.external {
                Some(external) => external.dial(Some(hop), limit).await,
                None => self.addresses.dial(self.port, Reach::All, limit).await.map(Into::into),
            }
        });
        let connected = timeout(limit, pool.connect(hop, dial, &self.tasks)).await;
        connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())).map_err(|error| {
            self.call(client).report_unreachable(&error);
            Failure::Connect
        })
    }

    fn call<'a>(&'a self, client: &'a Client) -> InboundCall<'a> {
        let (caller, identity) = (client.remote, client.identity.as_ref());
        InboundCall { counters: &self.counters, caller, identity, port: self.port }
    }
}
