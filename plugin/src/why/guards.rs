//! The step `guards`: a service's rate limits, authorizers and extensions. The call to an authorizer in the mesh is
//! followed like any other, under the step `authorizer`.

use std::net::SocketAddr;

use http::Method;
use lictor_client::encode_path;
use lictor_proxy_config::guards::{Authorizer, AuthorizerTarget, Guards, RateLimit, Traffic};
use lictor_proxy_config::{Match, Protocol};
use lictor_types::policy::{Listed, ProxyDefaults, ServiceDefaults};
use serde_json::json;

use super::instances::Backend;
use super::observed::Observed;
use super::request::Payload;
use super::route::Call;
use super::{Step, Stop, Trace};
use crate::Result;
use crate::checks::{Check, Outcome};
use crate::naming::Scope;

const STEP: &str = "guards";
const AUTHORIZER_STEP: &str = "authorizer";
const GRPC_PATH: &str = "/envoy.service.auth.v3.Authorization/Check";
const READ_CONDITIONS: &str = "read the conditions of its ServiceDefaults, and of the ProxyDefaults";

impl Trace<'_> {
    /// An extension that only Envoy can apply to the caller's own calls denies them all.
    pub(super) async fn check_own_guards(&mut self) -> Step<()> {
        let (guards, _) = self.guards(self.source, &self.datacenter.spec.datacenter).await?;
        let Some(reason) = guards.denial(Traffic::Outbound) else { return Ok(()) };

        let message = format!("the sidecar of {} denies all its calls: {reason}", self.scope.short(self.source));
        Err(Check::failed(STEP, message, READ_CONDITIONS).into())
    }

    /// Records nothing for a service without guards.
    pub(super) async fn check_guards(
        &mut self,
        call: &Call,
        backend: &Backend,
        receivers: &[(Observed, u16)],
    ) -> Step<()> {
        let (guards, protocol) = self.guards(&backend.service, &backend.datacenter).await?;
        let service = self.scope.short(&backend.service);
        if let Some(reason) = guards.inbound_denial(protocol) {
            return Err(Check::failed(STEP, format!("{service} denies all calls: {reason}"), READ_CONDITIONS).into());
        }
        if guards.rate_limits.is_empty() && guards.authorizers.is_empty() {
            return Ok(());
        }

        if let Some(port) = call.extra_port.filter(|_| !guards.authorizers.is_empty()) {
            let message = format!("{service} has an authorizer, which denies port {port}: it reads only the main port");
            return Err(Check::failed(STEP, message, "make the port a service of its own").into());
        }
        if call.extra_port.is_none() && protocol.is_http() && matches!(backend.payload, Payload::Tls) {
            let message = format!("{service} has guards, which deny a connection that is not HTTP");
            return Err(Check::failed(STEP, message, "dial http:// instead; the sidecars encrypt the call").into());
        }

        // At any other port, a rate limit counts connections.
        let protocol = if call.extra_port.is_none() { protocol } else { Protocol::Tcp };
        for limit in &guards.rate_limits {
            let message = format!("each instance of {service} admits {}", describe(limit, protocol));
            self.record(Check::warning(STEP, message, "if calls exceed it, raise rateLimits in the ServiceDefaults"))?;
        }
        for authorizer in &guards.authorizers {
            self.check_authorizer(authorizer, backend, receivers).await?;
        }
        Ok(())
    }

    /// The guards and the protocol that the config entries give `service`.
    pub(super) async fn guards(&self, service: &str, datacenter: &str) -> Result<(Guards, Protocol)> {
        let query = [("dc", datacenter)];
        let path = format!("/v1/config/service-defaults/{}", encode_path(service));
        let (own, global) = tokio::try_join!(
            self.servers.find::<Listed<ServiceDefaults>>(&path, &query),
            self.servers.find::<Listed<ProxyDefaults>>("/v1/config/proxy-defaults/global", &query),
        )?;
        let (own, global) = (own.unwrap_or_default(), global.unwrap_or_default());

        let protocol = Protocol::named(&own.protocol_or(&global).unwrap_or_default());
        Ok((Guards::from_defaults(service, &global, &own), protocol))
    }

    async fn check_authorizer(
        &mut self,
        authorizer: &Authorizer,
        backend: &Backend,
        receivers: &[(Observed, u16)],
    ) -> Step<()> {
        let service = self.scope.short(&backend.service);
        let decides = |name: &str| {
            let message = format!("the authorizer {name} decides on each request to {service}");
            Check::warning(STEP, message, "if the request is denied, read the authorizer's log")
        };

        match &authorizer.target {
            AuthorizerTarget::Loopback(address) if is_closed(*address, receivers) => {
                let message = format!("{service} denies all calls: its authorizer does not listen at {address}");
                Err(Check::failed(STEP, message, "run the authorizer in its pods, or correct externalAuth.localPort")
                    .into())
            }
            AuthorizerTarget::Loopback(address) => self.record(decides(&address.to_string())),
            AuthorizerTarget::Service(name) => {
                self.record(decides(&self.scope.short(name)))?;
                self.follow_to_authorizer(name, request_for(authorizer, &backend.payload), backend, receivers).await
            }
            _ => self.record(decides("of a kind that is newer than this plugin")),
        }
    }

    /// Follows the call that a sidecar of `backend` makes.
    async fn follow_to_authorizer(
        &mut self,
        name: &str,
        payload: Payload,
        backend: &Backend,
        receivers: &[(Observed, u16)],
    ) -> Step<()> {
        let service = self.scope.short(&backend.service);
        if self.guarded.contains(&backend.service) {
            let message = format!("the call to the authorizer of {service} leads back to {service}, so it never ends");
            return Err(
                Check::failed(STEP, message, "remove externalAuth from the authorizer's ServiceDefaults").into()
            );
        }
        let Some((observed, _)) = receivers.first() else {
            let message = format!("no pod of {service} can be read from here, so its call is not followed");
            return self.record(Check::new(AUTHORIZER_STEP, Outcome::Skipped, message));
        };

        let mut checks = Vec::new();
        let mut trace = Trace {
            caller: &observed.sidecar,
            source: &backend.service,
            guarded: [&self.guarded[..], std::slice::from_ref(&backend.service)].concat(),
            scope: Scope::new(self.datacenter, observed.sidecar.namespace()),
            observed,
            payload,
            checks: &mut checks,
            ..*self
        };
        let result = Box::pin(trace.follow(vec![Call::to(name)])).await;

        let nested = |check: Check| Check {
            name: AUTHORIZER_STEP,
            message: format!("{}: {}", check.name, check.message),
            ..check
        };
        self.checks.extend(checks.into_iter().map(nested));
        match result {
            // It has left the datacenter, and is not followed further.
            Err(Stop::Blocked(check)) => self.record(nested(*check)),
            result => result,
        }
    }
}

/// What the authorizer receives for `payload`.
fn request_for(authorizer: &Authorizer, payload: &Payload) -> Payload {
    let Payload::Http(head) = payload else { return Payload::Unknown };
    let mut head = head.clone();
    let path = if authorizer.is_grpc {
        head.method = Method::POST;
        GRPC_PATH.to_owned()
    } else {
        format!("{}{}", authorizer.path_prefix.trim_end_matches('/'), head.uri.path())
    };

    let Ok(uri) = path.parse() else { return Payload::Unknown };
    head.uri = uri;
    Payload::Http(head)
}

/// Whether every pod is known to have no listener for `address`.
fn is_closed(address: SocketAddr, receivers: &[(Observed, u16)]) -> bool {
    let lacks_it = |(observed, _): &(Observed, u16)| {
        observed
            .listeners
            .as_ref()
            .is_ok_and(|all| all.iter().all(|listener| listener.address.port() != address.port()))
    };

    !receivers.is_empty() && receivers.iter().all(lacks_it)
}

fn describe(limit: &RateLimit, protocol: Protocol) -> String {
    let RateLimit { paths, per_second, .. } = limit;
    let burst = if limit.burst == 0 { *per_second } else { limit.burst };
    let selection = if *paths == Match::default() { String::new() } else { format!(" for {}", paths_of(paths)) };
    let (unit, excess) = if protocol.is_http() { ("requests", "get 429") } else { ("connections", "are closed") };

    format!("{per_second} {unit} per second{selection}, in bursts of {burst}; more {excess}")
}

fn paths_of(paths: &Match) -> String {
    let kinds = [("path", &paths.path_exact), ("prefix", &paths.path_prefix), ("expression", &paths.path_regex)];
    let described = kinds.into_iter().find(|(_, value)| !value.is_empty());
    described.map(|(kind, value)| format!("the {kind} {}", json!(value))).unwrap_or_default()
}
