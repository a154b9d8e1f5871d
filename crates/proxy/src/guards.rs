//! Applies a service's rate limits and authorizers to its inbound traffic, with the filters of gateways. Internal.

use std::borrow::Cow;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::proxy::plans::registration;
use lictor_proxy_config::Match;
use lictor_proxy_config::guards::{AuthorizerTarget, Guards, RateLimit};
use lictor_route_table::{Filter, RouteKind};
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use lictor_types::{ServiceName, service};
use tokio::sync::SetOnce;

use crate::head::{Head, Response};
use crate::http::exchange::Exchange;
use crate::http::failure::Failure;
use crate::http::matcher::Matcher;
use crate::http::message::Hop;
use crate::http::pool::{APPLICATION_IDLE, Pool};
use crate::http::response::ResponseBody;
use crate::http::server::Incoming;
use crate::inbound::Intentions;
use crate::inbound::guard::Guard;
use crate::io::socket;
use crate::outbound::filter::{Backends, Chain, FilterState, Filters, NO_FILTERS};
use crate::outbound::{Dialer, NoBackends, OutboundConnection, Upstream};
use crate::plans::PlanSource;

/// Whose loopback addresses the proxy has.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Host {
    /// The service's own.
    Service,
    /// A gateway's, which the service's owner must not reach.
    Gateway,
}

/// Like [`Intentions::watch`], with the guards. `dialer` calls authorizers as `service`.
pub fn watch(
    source: Arc<dyn PlanSource>,
    service: &ServiceName,
    dialer: Dialer,
    host: Host,
    tasks: &Tasks,
) -> Intentions {
    let (publisher, intentions) = Intentions::closed();
    let state = FilterState::new(dialer.resolver.clone(), tasks.clone());
    let compiler = Compiler { source: Arc::clone(&source), service: service.clone(), dialer, host, state };
    tasks.spawn(publisher.follow(source, service.clone(), Some(Box::new(move |guards| compiler.compile(guards)))));
    intentions
}

struct Compiler {
    source: Arc<dyn PlanSource>,
    service: ServiceName,
    dialer: Dialer,
    host: Host,
    /// Has the buckets, which a change of the guards must not refill.
    state: FilterState,
}

struct Compiled {
    /// Without a matcher for all requests.
    limits: Vec<(Option<Matcher>, Filters)>,
    authorizers: Vec<(Filters, Arc<dyn Backends>)>,
    tasks: Tasks,
}

impl Compiler {
    fn compile(&self, guards: &Guards) -> Result<Arc<dyn Guard>, String> {
        let limits = guards.rate_limits.iter().map(|it| self.limit(it)).collect::<Result<_, _>>()?;
        let mut compiled = Compiled { limits, authorizers: Vec::new(), tasks: self.dialer.tasks.child() };
        for authorizer in &guards.authorizers {
            let tasks = compiled.tasks.clone();
            let backend: Arc<dyn Backends> = match &authorizer.target {
                AuthorizerTarget::Service(name) => self.in_mesh(name, tasks)?,
                AuthorizerTarget::Loopback(address) if self.host == Host::Service => Arc::new(Loopback {
                    address: *address,
                    timeout: authorizer.timeout,
                    pool: Pool::new(APPLICATION_IDLE),
                    tasks,
                }),
                _ => return Err("behind a gateway, an authorizer must be a mesh service".into()),
            };
            compiled.authorizers.push((Filters::of_authorizer(authorizer)?, backend));
        }
        Ok(Arc::new(compiled))
    }

    fn limit(
        &self,
        RateLimit { paths, per_second, burst, .. }: &RateLimit,
    ) -> Result<(Option<Matcher>, Filters), String> {
        let mut limit = lictor_route_table::RateLimit::default();
        limit.id = format!("{paths:?}");
        limit.requests = *per_second;
        limit.per = Duration::from_secs(1);
        limit.burst = *burst;
        let matcher = (*paths != Match::default()).then(|| Matcher::of_route(paths)).transpose();
        let filters =
            Filters::compile(&[Filter::RateLimit(limit)], RouteKind::Http, self.service.as_str(), Some(&self.state));
        Ok((matcher.map_err(|error| format!("the path of a rate limit is invalid: {error}"))?, filters))
    }

    fn in_mesh(&self, name: &str, tasks: Tasks) -> Result<Arc<InMesh>, String> {
        let authorizer: ServiceName =
            name.parse().map_err(|error| format!("the authorizer's name is invalid: {error}"))?;
        let backend = Arc::new(InMesh(SetOnce::new()));
        let shared = Arc::clone(&backend);
        let dialer = Dialer { tasks: tasks.clone(), ..self.dialer.clone() };
        let source = Arc::clone(&self.source);
        let proxy = registration(&self.service);
        let declared = service::Upstream::new(name.to_owned());
        tasks.spawn(async move {
            let Some(own) = dialer.credentials.clone().ready().await else { return };
            let upstream = Arc::new(Upstream::new(authorizer, own.id().clone()));
            // Only this task sets it.
            let _ = shared.0.set(Arc::new(OutboundConnection::explicit(Arc::clone(&upstream), dialer)));
            upstream.follow(source, proxy, declared).await;
        });
        Ok(backend)
    }
}

impl Drop for Compiled {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

impl Guard for Compiled {
    fn has_authorizer(&self) -> bool {
        !self.authorizers.is_empty()
    }

    fn admits_connection(&self) -> bool {
        let general = self.limits.iter().find(|(paths, _)| paths.is_none());
        general.is_none_or(|(_, limit)| limit.admit_connection(Ipv4Addr::UNSPECIFIED.into()).is_ok())
    }

    fn on_request<'a>(
        &'a self,
        exchange: &'a Arc<Exchange>,
        head: &'a mut Cow<'_, Head>,
        body: &'a mut Incoming,
    ) -> Boxed<'a, Result<(), Response<ResponseBody>>> {
        let chain =
            |filters| Chain { filters: [filters, &NO_FILTERS, &NO_FILTERS], route: "", matched_length: 0, port: 0 };
        Box::pin(async move {
            // First, so that the limit also protects the authorizer.
            if let Some((_, limit)) =
                self.limits.iter().find(|(paths, _)| paths.as_ref().is_none_or(|it| it.matches(head)))
            {
                chain(limit).on_request(exchange, head, body, Arc::new(NoBackends)).await?;
            }
            for (authorizer, backend) in &self.authorizers {
                chain(authorizer).on_request(exchange, head, body, Arc::clone(backend)).await?;
            }
            Ok(())
        })
    }
}

/// An authorizer in the mesh. Its upstream needs the certificate, which may come after the plan.
struct InMesh(SetOnce<Arc<OutboundConnection>>);

impl Backends for InMesh {
    fn call(
        self: Arc<Self>,
        _: &str,
        exchange: Arc<Exchange>,
        body: Incoming,
        is_grpc: bool,
    ) -> Boxed<'static, Response<ResponseBody>> {
        Box::pin(async move { Arc::clone(self.0.wait().await).call("", exchange, body, is_grpc).await })
    }
}

struct Loopback {
    address: SocketAddr,
    timeout: Duration,
    pool: Arc<Pool>,
    tasks: Tasks,
}

impl Backends for Loopback {
    fn call(
        self: Arc<Self>,
        _: &str,
        exchange: Arc<Exchange>,
        body: Incoming,
        is_grpc: bool,
    ) -> Boxed<'static, Response<ResponseBody>> {
        let hop = if is_grpc { Hop::Http2 } else { Hop::Http1 };
        Box::pin(async move {
            let Self { address, timeout, pool, tasks } = &*self;
            let client = &Arc::clone(&exchange.client);
            let connect = |pool: Arc<Pool>| {
                let dial = Box::pin(async { socket::dial(*address, *timeout).await.map(Into::into) });
                Box::pin(async move { pool.connect(hop, client, dial, tasks).await.map_err(|_| Failure::Connect) }) as _
            };
            pool.respond(exchange, None, body, hop, false, &connect).await
        })
    }
}
