//! Filters: what a listener, a rule and a backend reference do to a request and its response.
//!
//! ```text
//! match ─> on_request ─┬─> (on_attempt ─> backend)* ─┬─> on_response
//!                      └─> local response ───────────┘
//! ```
//!
//! Invariants
//! - No filter is skipped: a list with an invalid or unknown filter responds with 500 to every request.
//! - A guard that cannot decide denies.
//! - A mirror never delays or fails the request that it copies.

mod address_list;
mod basic_auth;
mod body_limit;
mod cors;
mod external_auth;
mod headers;
mod jwt;
mod mirror;
mod rate_limit;
mod side_call;
#[cfg(test)]
mod tests;
mod url;

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use lictor_proxy_config::guards::Authorizer;
use lictor_route_table::{Filter, RouteKind};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Resolver, Tasks};
use tokio::time::Instant;

use crate::head::{Head, Headers, Response};
use crate::http::exchange::Exchange;
use crate::http::failure::Failure;
use crate::http::message;
use crate::http::response::{self, ResponseBody};
use crate::http::server::Incoming;
use crate::jwt::{KeyFetcher, ProviderCache};
use address_list::AddressList;
use basic_auth::{BasicAuth, PasswordFiles};
use cors::Cors;
use external_auth::ExternalAuth;
use headers::HeaderEdits;
use jwt::Jwt;
use mirror::{Mirror, MirrorBudget};
use rate_limit::{Buckets, RateLimit};
use url::{MatchedPath, Redirect, Rewrite};

/// For a part of a [`Chain`] that a request does not have.
pub(crate) static NO_FILTERS: Filters = Filters(Vec::new());

/// What filters retain across updates of their routes. Clones share it.
#[derive(Clone)]
pub(crate) struct FilterState(Arc<Shared>);

struct Shared {
    buckets: Buckets,
    mirrors: MirrorBudget,
    providers: ProviderCache,
    passwords: PasswordFiles,
    keys: KeyFetcher,
    tasks: Tasks,
}

/// A compiled list of filters.
#[derive(Default)]
pub(crate) struct Filters(Vec<Step>);

/// The filters of one request.
#[derive(Clone, Copy)]
pub(crate) struct Chain<'a> {
    /// Those of the listener, the rule and the backend reference.
    pub(crate) filters: [&'a Filters; 3],
    /// The route's id.
    pub(crate) route: &'a str,
    /// The length of the part of the path that the rule has matched.
    pub(crate) matched_length: usize,
    /// The port that the client has dialled.
    pub(crate) port: u16,
}

/// Carries the requests that filters make themselves.
pub(crate) trait Backends: Send + Sync {
    /// Sends the request of `exchange` to the backend with this id, without filters or retries. gRPC needs HTTP/2.
    fn call(
        self: Arc<Self>,
        backend: &str,
        exchange: Arc<Exchange>,
        body: Incoming,
        is_grpc: bool,
    ) -> Boxed<'static, Response<ResponseBody>>;
}

/// Large variants are boxed, because a gateway holds thousands of the small ones.
enum Step {
    RequestHeaders(HeaderEdits),
    /// A router's changes, whose values may name the instance that an attempt goes to.
    AttemptHeaders(HeaderEdits),
    ResponseHeaders(HeaderEdits),
    Redirect(Box<Redirect>),
    Rewrite(Box<Rewrite>),
    Mirror(Arc<Mirror>),
    Cors(Box<Cors>),
    AddressList(AddressList),
    RateLimit(Box<RateLimit>),
    MaxRequestBody(u64),
    Jwt(Box<Jwt>),
    BasicAuth(Box<BasicAuth>),
    ExternalAuth(Box<ExternalAuth>),
    Invalid,
}

/// Why a request does not reach its backend.
enum Stop {
    Failure(Failure),
    Response(Box<Response<ResponseBody>>),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

impl FilterState {
    /// `resolver` finds the servers of JWT keys. `tasks` owns their downloads, and mirrored requests.
    pub(crate) fn new(resolver: Resolver, tasks: Tasks) -> Self {
        Self(Arc::new(Shared {
            buckets: Buckets::default(),
            mirrors: MirrorBudget::default(),
            providers: ProviderCache::default(),
            passwords: PasswordFiles::default(),
            keys: KeyFetcher { resolver: Some(resolver), tasks: tasks.clone() },
            tasks,
        }))
    }
}

impl Filters {
    /// Compiles the filters of a route of `kind`. `origin` names them in the log. Only a router has no `state`.
    pub(crate) fn compile(filters: &[Filter], kind: RouteKind, origin: &str, state: Option<&FilterState>) -> Self {
        let steps: Result<Vec<_>, _> = filters.iter().map(|it| Step::compile(it, kind, origin, state)).collect();
        let mut steps = steps.unwrap_or_else(|error| {
            tracing::warn!(origin, error, "invalid filter; responding with 500 to its requests");
            vec![Step::Invalid]
        });
        steps.retain(|step| !step.is_idle());
        steps.shrink_to_fit();
        Self(steps)
    }

    /// The filter for an authorizer of a service's inbound requests.
    pub(crate) fn of_authorizer(authorizer: &Authorizer) -> Result<Self, String> {
        Ok(Self(vec![Step::ExternalAuth(Box::new(ExternalAuth::of_extension(authorizer)?))]))
    }

    /// Checks a TCP or TLS connection from `client`. A guard that needs HTTP denies it.
    pub(crate) fn admit_connection(&self, client: IpAddr) -> Result<(), Failure> {
        self.0.iter().try_for_each(|step| match step {
            Step::AddressList(list) if !list.allows(client) => Err(Failure::AddressDenied),
            Step::RateLimit(limit) => {
                limit.admit("", client, &Headers::default(), Instant::now()).map_err(|_| Failure::RateLimited)
            }
            Step::Jwt(_) | Step::BasicAuth(_) | Step::ExternalAuth(_) | Step::Invalid => Err(Failure::InvalidFilter),
            _ => Ok(()),
        })
    }
}

impl Step {
    fn compile(filter: &Filter, kind: RouteKind, origin: &str, state: Option<&FilterState>) -> Result<Self, String> {
        let state = || state.cloned().ok_or("a router cannot have this filter");
        let is_router = kind == RouteKind::Router;
        Ok(match filter {
            Filter::RequestHeaders(it) if is_router => Self::AttemptHeaders(HeaderEdits::of_router(it, origin)),
            Filter::ResponseHeaders(it) if is_router => Self::ResponseHeaders(HeaderEdits::of_router(it, origin)),
            Filter::RequestHeaders(it) => Self::RequestHeaders(HeaderEdits::literal(it)?),
            Filter::ResponseHeaders(it) => Self::ResponseHeaders(HeaderEdits::literal(it)?),
            Filter::Redirect(it) => Self::Redirect(Box::new(Redirect::compile(it)?)),
            Filter::Rewrite(it) => Self::Rewrite(Box::new(Rewrite::compile(it)?)),
            Filter::Mirror(it) => Self::Mirror(Arc::new(Mirror::compile(it, state()?)?)),
            Filter::Cors(it) => Self::Cors(Box::new(Cors::compile(it)?)),
            Filter::AddressList(it) => Self::AddressList(AddressList::compile(it)?),
            Filter::RateLimit(it) => Self::RateLimit(Box::new(RateLimit::compile(it, state()?)?)),
            Filter::MaxRequestBody { bytes } => Self::MaxRequestBody(*bytes),
            Filter::Jwt(it) => Self::Jwt(Box::new(Jwt::compile(it, state()?)?)),
            Filter::ExternalAuth(it) => Self::ExternalAuth(Box::new(ExternalAuth::compile(it)?)),
            Filter::ForwardAuth(it) => Self::ExternalAuth(Box::new(ExternalAuth::of_login(it)?)),
            Filter::BasicAuth(it) => Self::BasicAuth(Box::new(BasicAuth::compile(it, &state()?.0.passwords)?)),
            Filter::Invalid { reason } => return Err(reason.clone()),
            _ => return Err("the filter needs a later release of the proxy".into()),
        })
    }

    fn is_idle(&self) -> bool {
        matches!(self, Self::RequestHeaders(it) | Self::AttemptHeaders(it) | Self::ResponseHeaders(it) if it.is_empty())
    }
}

impl<'a> Chain<'a> {
    /// Whether the other methods would do nothing.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.filters.iter().all(|it| it.0.is_empty())
    }

    /// Runs the filters once, before the first attempt. The error is the response for the client.
    pub(crate) fn on_request<'b>(
        self,
        exchange: &'b Arc<Exchange>,
        head: &'b mut Cow<'_, Head>,
        body: &'b mut Incoming,
        backends: Arc<dyn Backends>,
    ) -> Boxed<'b, Result<(), Response<ResponseBody>>>
    where
        'a: 'b,
    {
        Box::pin(async move {
            match self.run(exchange, head, body, &backends).await {
                Ok(()) => Ok(()),
                Err(Stop::Failure(failure)) => Err(response::local_reply(Arc::clone(exchange), failure)),
                Err(Stop::Response(response)) => Err(*response),
            }
        })
    }

    /// Changes the request of one attempt, once its instance is chosen.
    pub(crate) fn on_attempt(self, head: &mut Cow<'_, Head>, exchange: &Exchange) {
        for step in self.steps() {
            if let Step::AttemptHeaders(edits) = step {
                edits.apply_to_request(&mut head.to_mut().headers, exchange);
            }
        }
    }

    /// Changes a response, whether the backend or the proxy has made it.
    pub(crate) fn on_response(self, headers: &mut Headers, exchange: &Exchange) {
        for step in self.steps() {
            match step {
                Step::ResponseHeaders(edits) => edits.apply(headers, exchange),
                Step::Cors(cors) => cors.decorate(&exchange.head, headers),
                Step::ExternalAuth(_) => response::apply_edits(headers, exchange),
                _ => {}
            }
        }
    }

    fn steps(self) -> impl Iterator<Item = &'a Step> {
        self.filters.into_iter().flat_map(|filters| &filters.0)
    }

    async fn run(
        self,
        exchange: &Arc<Exchange>,
        head: &mut Cow<'_, Head>,
        body: &mut Incoming,
        backends: &Arc<dyn Backends>,
    ) -> Result<(), Stop> {
        let uri = head.uri.clone();
        let matched = MatchedPath { path: uri.path(), length: self.matched_length };
        let client = message::client_address(&exchange.head, &exchange.client);
        let respond = |response| Stop::Response(Box::new(response::local(Arc::clone(exchange), response)));
        // A browser sends no credentials in a preflight request, and the CORS filter keeps it from the backend.
        let is_preflight = cors::is_preflight(&exchange.head) && self.steps().any(|it| matches!(it, Step::Cors(_)));
        for filters in self.filters {
            for step in &filters.0 {
                match step {
                    Step::Cors(_) if is_preflight => return Err(respond(empty_response(StatusCode::NO_CONTENT))),
                    Step::Jwt(_) | Step::BasicAuth(_) | Step::ExternalAuth(_) | Step::Mirror(_) if is_preflight => {}
                    Step::Cors(_) | Step::AttemptHeaders(_) | Step::ResponseHeaders(_) => {}
                    Step::RequestHeaders(edits) => edits.apply_to_request(&mut head.to_mut().headers, exchange),
                    Step::Redirect(it) => {
                        let port = message::forwarded_port(&exchange.head, &exchange.client).unwrap_or(self.port);
                        return Err(respond(it.response(&exchange.head, head, matched, port)?));
                    }
                    Step::Rewrite(rewrite) => rewrite.apply(head.to_mut(), matched)?,
                    Step::Mirror(mirror) => mirror.copy(head, body, &exchange.client, backends),
                    Step::AddressList(list) if list.allows(client) => {}
                    Step::AddressList(_) => return Err(Failure::AddressDenied.into()),
                    Step::RateLimit(limit) => limit
                        .admit(self.route, client, &head.headers, Instant::now())
                        .map_err(|seconds| too_many_requests(exchange, seconds))?,
                    Step::MaxRequestBody(limit) => body_limit::apply(body, *limit)?,
                    Step::Jwt(jwt) => until_interrupted(exchange, Box::pin(jwt.check(exchange, head))).await?,
                    Step::BasicAuth(it) => until_interrupted(exchange, Box::pin(it.check(exchange, head))).await?,
                    Step::ExternalAuth(it) => {
                        until_interrupted(exchange, Box::pin(it.check(exchange, head, body, backends))).await?;
                    }
                    Step::Invalid => return Err(Failure::InvalidFilter.into()),
                }
            }
        }
        Ok(())
    }
}

async fn until_interrupted(exchange: &Arc<Exchange>, check: Boxed<'_, Result<(), Stop>>) -> Result<(), Stop> {
    let mut interrupt = exchange.interrupt();
    tokio::select! {
        biased;
        result = check => result,
        failure = interrupt.wait() => Err(failure.into()),
    }
}

fn too_many_requests(exchange: &Arc<Exchange>, retry_after_seconds: u64) -> Stop {
    let mut response = response::local_reply(Arc::clone(exchange), Failure::RateLimited);
    response.head.headers.insert(RETRY_AFTER, retry_after_seconds.into());
    Stop::Response(Box::new(response))
}

fn empty_response(status: StatusCode) -> Response<Option<bytes::Bytes>> {
    Response::new(status, None)
}

/// Takes the body, to put a wrapped one in its place.
fn take_body(body: &mut Incoming) -> Incoming {
    std::mem::replace(body, Incoming::Complete(bytes::Bytes::new()))
}
