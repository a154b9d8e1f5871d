//! Inbound requests: normalize, authorize, and send to the application.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use hyper::header::{CONNECTION, HeaderValue, LOCATION};
use hyper::{StatusCode, Version};
use lictor_identity::SpiffeId;
use lictor_proxy_config::{InboundSettings, Protocol};
use lictor_types::policy::proxy_config::LOCAL_REQUEST_TIMEOUT_MS;
use lictor_types::traffic::CalledPort;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use super::application::Application;
use super::client_cert;
use super::drain::{Drain, Phase};
use super::failures::edge_of;
use super::guard::Guarding;
use super::intention::{Access, Intentions, PeerCall, Rules};
use super::normalize::{self, Verdict};
use crate::head::{Head, Response};
use crate::http::exchange::{Client, Exchange, Reauthorize, RequestPolicy, Timeouts};
use crate::http::failure::Failure;
use crate::http::hand_back;
use crate::http::message::{self, Hop, Principal};
use crate::http::response::{self, ResponseBody};
use crate::http::server::{Handler, Incoming, Responding};
use crate::http::target::Original;
use crate::io::memory;
use crate::jwt::KeyFetcher;
use crate::telemetry::otlp::OpenSpan;
use crate::telemetry::{EdgeMetrics, FailureCause};

/// Serves the requests of one mTLS connection.
pub(crate) struct Authorizer {
    application: Arc<Application>,
    port: CalledPort,
    intentions: Intentions,
    drain: Drain,
    edge: Arc<EdgeMetrics>,
    /// The caller's element of `x-forwarded-client-cert`.
    certificate: Option<HeaderValue>,
    /// Its short form, once the rules have needed it.
    short_certificate: OnceLock<Option<HeaderValue>>,
    /// With it, a request that cannot reach the application is handed back to the caller.
    session_secret: Option<Arc<str>>,
}

/// What happens to a request.
#[derive(Clone, Copy, PartialEq)]
enum Decision {
    Forward(Access),
    /// To its normalized path.
    Redirect,
    Reject(Failure),
}

/// A normalized request, with the rules that decide on it.
struct Received {
    head: Head,
    client: Arc<Client>,
    rules: Arc<Rules>,
    updates: watch::Receiver<Arc<dyn Reauthorize>>,
    span: Option<Box<OpenSpan>>,
}

impl Authorizer {
    /// For a connection from `caller`, who presented `chain` to `own`.
    pub(crate) fn new(
        application: Arc<Application>,
        port: CalledPort,
        intentions: Intentions,
        drain: Drain,
        edge: Arc<EdgeMetrics>,
        (own, caller, chain): (&SpiffeId, &SpiffeId, &[CertificateDer<'_>]),
        session_secret: Option<Arc<str>>,
    ) -> Self {
        let certificate = client_cert::element(own, caller, chain);
        let short_certificate = OnceLock::new();

        Self { application, port, intentions, drain, edge, certificate, short_certificate, session_secret }
    }

    /// What the application speaks. At any port but the main one, a request retains its version.
    fn protocol(&self, rules: &Rules) -> Protocol {
        if self.port.is_main { rules.settings.protocol } else { Protocol::Tcp }
    }

    /// The element of this connection's caller, in the form that `rules` select.
    fn own_element(&self, rules: &Rules) -> Option<&HeaderValue> {
        let complete = self.certificate.as_ref()?;
        if !rules.has_short_client_cert {
            return Some(complete);
        }

        self.short_certificate.get_or_init(|| client_cert::shortened(complete)).as_ref()
    }

    /// Records who calls, and passes that on to the application.
    fn identify(&self, head: &mut Head, client: &Client, rules: &Rules) -> Result<(), Failure> {
        let mut element = self.own_element(rules);
        let of_gateway;

        if let Some(peer) = &self.intentions.peer {
            let caller = match &client.identity {
                Some(caller @ SpiffeId::Service { .. }) => Some(caller.clone()),
                // Our mesh gateway, which has verified the caller and replaced the header.
                _ => {
                    of_gateway = match head.headers.take(&message::CLIENT_CERT) {
                        Some(complete) if rules.has_short_client_cert => client_cert::shortened(&complete),
                        complete => complete,
                    };
                    element = of_gateway.as_ref();
                    element.and_then(|element| rules.trust.as_ref()?.service(client_cert::first_uri(element)?))
                }
            };
            head.extensions.insert(PeerCall { peer: Arc::clone(peer), caller: caller.ok_or(Failure::Denied)? });
        }

        // As at a main port with gRPC, where the header would use up much of the limit for metadata.
        let is_other_grpc = !self.port.is_main && crate::request_field::is_grpc(&head.headers);
        let is_forwarded = rules.settings.forwards_client_cert && !is_other_grpc;
        client_cert::forward(&mut head.headers, element.filter(|_| is_forwarded));
        Ok(())
    }

    /// Whose intentions decide on a request.
    #[inline]
    fn caller<'a>(&self, head: &'a Head, client: &'a Client) -> Option<&'a SpiffeId> {
        match self.intentions.peer {
            None => client.identity.as_ref(),
            Some(_) => head.extensions.get::<PeerCall>().map(|call| &call.caller),
        }
    }

    /// Normalizes an accepted request.
    fn normalize(&self, head: &mut Head, client: &Client, rules: &Rules) -> Result<Verdict, Failure> {
        let settings = &rules.settings;
        if rules.needs_http(self.port) {
            message::restrict(head, &[])?;
        }

        if Hop::of(self.protocol(rules), head) == Hop::Http2 {
            // Intentions must see the encoded target, as the application will.
            head.extensions.remove::<Original>();
        }

        if rules.normalizes(self.port) && normalize::request(head, settings.normalization)? == Verdict::Redirect {
            // gRPC clients do not follow redirects, and `//` would redirect to another host.
            if message::is_grpc(&head.headers) || head.uri.path().starts_with("//") {
                return Err(Failure::BadRequest("the path has escaped slashes"));
            }
            return Ok(Verdict::Redirect);
        }

        self.identify(head, client, rules)?;
        Ok(Verdict::Forward)
    }

    async fn authenticate(&self, head: &mut Head, client: &Client, rules: &Rules) -> Result<(), Failure> {
        let Some(caller) = &self.caller(head, client).cloned() else { return Err(Failure::Denied) };
        let fetcher = KeyFetcher { resolver: None, tasks: self.application.tasks.clone() };

        let result = rules.authenticate(caller, self.port, head, client.clock.now(), &fetcher).await;
        if let Err(failure) = &result {
            self.application.call(client).record(FailureCause::Denied, failure);
        }
        result
    }

    /// Applies the intentions, and then the memory guard.
    #[inline]
    fn authorize(&self, head: &Head, client: &Client, rules: &Rules) -> Result<Access, Failure> {
        let Some(access) =
            self.caller(head, client).and_then(|caller| rules.authorize_request(caller, self.port, head))
        else {
            tracing::debug!(service = rules.destination, caller = %client.remote, method = %head.method, "inbound request denied");
            let error = format_args!("intentions deny the {} request", head.method);
            self.application.call(client).record(FailureCause::Denied, &error);
            return Err(Failure::Denied);
        };

        if memory::has_room() { Ok(access) } else { Err(Failure::Overloaded) }
    }
}

impl Handler for Authorizer {
    fn handle(self: Arc<Self>, mut head: Head, body: Incoming, client: Arc<Client>) -> Responding {
        let (rules, updates) = self.intentions.for_request();

        let accepted = message::accept(&mut head, &client);
        // First, because intentions must see the headers that the application receives.
        let span = self.application.counters.tracer.start(&mut head.headers, &*client.clock, &*client.rng);
        let normalized = accepted.and_then(|()| self.normalize(&mut head, &client, &rules));
        let mut request = Received { head, client, rules, updates, span };

        // Verifying a JWT may wait for keys. All other requests are decided without a future of their own.
        if request.rules.needs_jwt() && normalized == Ok(Verdict::Forward) {
            return Box::pin(async move {
                let authenticated = self.authenticate(&mut request.head, &request.client, &request.rules).await;
                self.respond(request, body, authenticated.map(|()| Verdict::Forward)).await
            });
        }

        self.respond(request, body, normalized)
    }
}

impl Authorizer {
    /// Authorizes a request that has `passed` the earlier steps, and responds to it.
    #[inline(always)]
    fn respond(self: Arc<Self>, request: Received, body: Incoming, passed: Result<Verdict, Failure>) -> Responding {
        let decision = match passed {
            Ok(Verdict::Forward) => match self.authorize(&request.head, &request.client, &request.rules) {
                Ok(access) => Decision::Forward(access),
                Err(failure) => Decision::Reject(failure),
            },
            Ok(Verdict::Redirect) => Decision::Redirect,
            Err(failure) => Decision::Reject(failure),
        };

        let protocol = self.protocol(&request.rules);
        let connect_timeout = request.rules.settings.connect_timeout;
        // At any other port, the guards have applied to the connection.
        let is_guarded = !matches!(request.rules.guarding, Guarding::None) && self.port.is_main;
        let guarded_by = is_guarded.then(|| Arc::clone(&request.rules));
        let is_http1 = request.head.version != Version::HTTP_2;
        let exchange = self.begin(request);
        if decision == Decision::Forward(Access::Audited) {
            exchange.outcome().is_audited = true;
        }

        Box::pin(async move {
            let mut response = match (decision, guarded_by) {
                (Decision::Forward(_), None) => {
                    self.application.respond(exchange, None, body, protocol, connect_timeout).await
                }
                (Decision::Forward(_), Some(rules)) => Box::pin(self.respond_guarded(exchange, body, rules)).await,
                (Decision::Redirect, _) => redirect(exchange),
                (Decision::Reject(failure), _) => response::local_reply(exchange, failure),
            };

            if let Some(secret) = &self.session_secret
                && response::is_unreached(&response)
            {
                hand_back::mark(&mut response.head.headers, Failure::Connect, secret);
            }
            if is_http1 && self.drain.phase() >= Phase::Leaving {
                // The caller moves on before the connection closes under its next request.
                response.head.headers.insert_default(CONNECTION, || HeaderValue::from_static("close"));
            }
            response::or_refuse(response)
        })
    }

    /// Begins the exchange, which times, counts and logs the request, whatever the decision.
    #[inline(always)]
    fn begin(&self, request: Received) -> Arc<Exchange> {
        let Received { mut head, client, rules, updates, span } = request;
        if let Some(external) = &self.application.external {
            external.rewrite_host(&mut head);
        }

        // An external authorizer gets the caller's identity.
        if !matches!(rules.guarding, Guarding::None)
            && let Some(caller) = self.caller(&head, &client)
        {
            let principal = Principal(caller.to_string().into());
            head.extensions.insert(principal);
        }

        // They are meant for the main port's requests.
        let timeouts = Timeouts::new(
            (rules.settings.request_timeout.filter(|_| self.port.is_main), LOCAL_REQUEST_TIMEOUT_MS),
            (rules.settings.idle_timeout.filter(|_| self.port.is_main), "local_idle_timeout_ms"),
        );
        let policy =
            RequestPolicy { timeouts, rule_updates: Some((updates, self.port)), log: rules.access_log.clone() };
        let exchange = Exchange::begin(head, client, policy);

        // The connection of a mesh gateway has the requests of many callers.
        if self.intentions.peer.is_some()
            && let Some(PeerCall { peer, caller }) = exchange.head.extensions.get()
        {
            exchange.count_for(&edge_of(
                &self.application.counters,
                &rules.destination,
                Some(self.port),
                caller,
                Some(peer),
            ));
        } else {
            exchange.count_for(&self.edge);
        }

        if span.is_some() {
            exchange.outcome().span = span;
        }
        exchange
    }

    /// Runs the service's rate limits and authorizers, and sends the request on if they allow it.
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
        response::apply_edits(&mut response.head.headers, &exchange);
        response
    }
}

/// Redirects the client to the normalized path.
fn redirect(exchange: Arc<Exchange>) -> Response<ResponseBody> {
    let mut response = Response::new(StatusCode::TEMPORARY_REDIRECT, None);
    if let Ok(path) = HeaderValue::try_from(exchange.head.uri.to_string()) {
        response.head.headers.insert(LOCATION, path);
    }

    response::local(exchange, response)
}
