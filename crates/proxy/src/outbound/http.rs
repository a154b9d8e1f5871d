//! Requests to an upstream: its router chooses a rule, and its splitter a backend.

use std::borrow::Cow;
use std::future::ready;
use std::sync::Arc;

use lictor_proxy_config::Protocol;
use lictor_runtime::transport::Boxed;

use super::connection::{OutboundConnection, Transit};
use super::filter::{Backends, NO_FILTERS};
use super::forward::{Next, Request};
use super::route::Candidate;
use super::upstream::CompiledPlan;
use crate::head::{Head, Response};
use crate::http::exchange::{Client, Exchange, RequestPolicy};
use crate::http::failure::Failure;
use crate::http::message::{self, CLIENT_CERT};
use crate::http::response::{self, ResponseBody};
use crate::http::server::{Handler, Incoming, Responding};
use crate::io::memory;

/// What a router's filters may call. None of them makes a request of its own.
pub(crate) struct NoBackends;

/// Validates a request of the application, and brings it into the shared form.
pub(super) fn admit(head: &mut Head, client: &Client) -> Result<(), Failure> {
    message::accept(head, client)?;

    // Only a receiving proxy may state a caller's identity.
    head.headers.remove(CLIENT_CERT);

    if memory::has_room() { Ok(()) } else { Err(Failure::Overloaded) }
}

impl Handler for OutboundConnection {
    fn handle(self: Arc<Self>, mut head: Head, body: Incoming, client: Arc<Client>) -> Responding {
        if self.port.is_some() {
            return self.handle_at_other_port(head, body, client);
        }

        let plan = self.upstream.plan();
        let routed = admit(&mut head, &client).and_then(|()| plan.router.find(&head).ok_or(Failure::NoRoute));
        // A mesh gateway is the receiving proxy of the caller's TLS session.
        if let Some(Transit::Terminated { caller, .. }) = &self.transit {
            head.headers.insert(CLIENT_CERT, caller.clone());
        }

        // A rejected request gets an exchange too, so that it is logged and counted.
        let timeouts = routed.map(|route| plan.router.candidates()[route].rule().timeouts(None)).unwrap_or_default();
        let policy = RequestPolicy { timeouts, rule_updates: None, log: plan.access_log.clone() };
        let exchange = self.dialer.begin(head, client, policy);

        Box::pin(async move {
            let response = match routed {
                Ok(route) => {
                    let request = Request::new(&exchange, plan.protocol);
                    self.respond(request, body, &plan, &plan.router.candidates()[route]).await
                }
                Err(failure) => self.refuse(&exchange, failure),
            };
            response::or_refuse(response)
        })
    }
}

impl OutboundConnection {
    /// Routes describe the main port. At any other, a request goes where a TCP connection would, in its own version.
    fn handle_at_other_port(self: Arc<Self>, mut head: Head, body: Incoming, client: Arc<Client>) -> Responding {
        let plan = self.upstream.plan();
        let admitted = admit(&mut head, &client);
        let policy = RequestPolicy { log: plan.access_log.clone(), ..RequestPolicy::default() };
        let exchange = self.dialer.begin(head, client, policy);

        Box::pin(async move {
            let response = match admitted.and_then(|()| self.default_backend(&plan).ok_or(Failure::NoInstance)) {
                Ok(name) => {
                    self.count_for_backend(&exchange, &plan, name);
                    Request::new(&exchange, Protocol::Tcp).forward(Next::Upstream(&self, &plan, name), body).await
                }
                Err(failure) => self.refuse(&exchange, failure),
            };
            response::or_refuse(response)
        })
    }

    #[inline]
    fn count_for_backend(&self, exchange: &Exchange, plan: &CompiledPlan, name: &str) {
        match plan.backends.get(name) {
            Some(backend) => exchange.count_for(self.connector().edge(&backend.targets[0])),
            // Forwarding then waits for the backend, or reports that it has no instance.
            None => exchange.count_for(&self.upstream_edge()),
        }
    }

    /// Sends `request` as the rule of `plan` says that it has `matched`. What an earlier stage has set in it stays.
    pub(super) async fn respond(
        &self,
        request: Request<'_>,
        mut body: Incoming,
        plan: &CompiledPlan,
        matched: &Candidate,
    ) -> Response<ResponseBody> {
        let exchange = request.exchange;
        let rule = matched.rule();
        if rule.is_invalid {
            return self.refuse(exchange, Failure::InvalidRoute);
        }

        let split = rule.draw(&*self.dialer.rng).map(|drawn| &rule.splits[drawn]);
        let Some(name) = split.and_then(|split| split.backend.as_deref()) else {
            return self.refuse(exchange, Failure::InvalidBackend);
        };
        if self.reach.is_some() && plan.backends.get(name).is_some_and(|backend| !self.may_reach(backend)) {
            return self.refuse(exchange, Failure::InvalidBackend);
        }
        self.count_for_backend(exchange, plan, name);

        let filters = matched.filters(&NO_FILTERS, split, Some(request.head), exchange.client.local.port());
        // Boxed, so that a request without filters has a smaller future.
        let mut filtered = None;
        if let Some(filters) = filters {
            let head = filtered.insert(Box::new(Cow::Borrowed(request.head)));
            if let Err(response) = filters.on_request(exchange, head, &mut body, Arc::new(NoBackends)).await {
                return response;
            }
        }

        let request = Request {
            head: filtered.as_deref().map_or(request.head, |head| &**head),
            retry: request.retry.or(rule.retry.as_deref()),
            hash_policies: if request.hash_policies.is_empty() { &rule.hash_policies } else { request.hash_policies },
            filters: [request.filters[0], filters.as_ref()],
            ..request
        };
        let mut response = request.forward(Next::Upstream(self, plan, name), body).await;

        if let Some(filters) = filters {
            filters.on_response(&mut response.head.headers, exchange);
        }
        response
    }

    /// Responds to a request that has no backend.
    pub(super) fn refuse(&self, exchange: &Arc<Exchange>, failure: Failure) -> Response<ResponseBody> {
        exchange.count_for(&self.upstream_edge());
        response::local_reply(Arc::clone(exchange), failure)
    }
}

/// For a filter whose one backend is this upstream.
impl Backends for OutboundConnection {
    fn call(
        self: Arc<Self>,
        _: &str,
        exchange: Arc<Exchange>,
        body: Incoming,
        is_grpc: bool,
    ) -> Boxed<'static, Response<ResponseBody>> {
        Box::pin(async move {
            self.upstream.loaded().await;
            let plan = self.upstream.plan();
            let Some(route) = plan.router.find(&exchange.head) else { return self.refuse(&exchange, Failure::NoRoute) };

            // The service need not have a protocol in its defaults.
            let protocol = match plan.protocol {
                _ if is_grpc => Protocol::Grpc,
                Protocol::Tcp => Protocol::Http,
                protocol => protocol,
            };

            self.respond(Request::new(&exchange, protocol), body, &plan, &plan.router.candidates()[route]).await
        })
    }
}

impl Backends for NoBackends {
    fn call(
        self: Arc<Self>,
        _: &str,
        exchange: Arc<Exchange>,
        _: Incoming,
        _: bool,
    ) -> Boxed<'static, Response<ResponseBody>> {
        Box::pin(ready(response::local_reply(exchange, Failure::InvalidBackend)))
    }
}
