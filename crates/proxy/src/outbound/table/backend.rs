//! A backend's row, compiled.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_proxy_config::Protocol;
use lictor_route_table::{self as model, AppProtocol, BackendTarget, BackendTls, EndpointGroup};

use super::RouteContext;
use super::chain::ServiceChain;
use crate::http::failure::Failure;
use crate::outbound::access::{Access, MeshAccess, Way};
use crate::outbound::application_tls::{ApplicationTls, ClientCertificate};
use crate::outbound::balance::{Backend, Endpoint, Target};
use crate::outbound::connection::OutboundConnection;
use crate::outbound::port_choice::DirectPort;
use crate::outbound::retry::RetryBudget;

/// The limit for connecting, with all handshakes. It is a resolver's default too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// One backend. With neither endpoints nor a chain it is invalid.
#[derive(Default)]
pub(super) struct TableBackend {
    pub(super) endpoints: Option<Arc<Backend>>,
    chain: Option<Arc<ServiceChain>>,
    tls: Option<Arc<ApplicationTls>>,
    pub(super) app_protocol: Option<AppProtocol>,
    pub(super) retry_budget: RetryBudget,
}

/// What carries a call to a backend.
pub(super) enum Carrier<'a> {
    /// The endpoints in its row, with the protocol of their service.
    Endpoints(&'a Arc<Backend>, Protocol),
    /// The plan of its service.
    Upstream(&'a OutboundConnection),
}

impl TableBackend {
    /// Compiles `row`, and takes over from `before` what has not changed.
    pub(super) fn compile(
        row: model::Backend,
        before: Option<&Self>,
        context: &RouteContext,
        certificate: &ClientCertificate,
    ) -> Self {
        let tls = row.tls.map(|settings| application_tls(settings, before, context, certificate));
        let Ok(tls) = tls.transpose().inspect_err(|error| {
            tracing::error!(backend = row.id, error, "invalid TLS settings of a backend; its requests get 500");
        }) else {
            return Self::default();
        };
        let (groups, follows_chain) = match &row.target {
            BackendTarget::Endpoints(groups) => {
                // A plan knows only the main port of instances that have a sidecar.
                let is_main = |group: &EndpointGroup| group.mesh.as_ref().is_some_and(|it| it.main_port == group.port);
                let is_mixed = groups.iter().any(|group| group.mesh.is_some());
                (Some(groups.iter().map(|it| addresses(it, is_mixed, context)).collect()), groups.iter().all(is_main))
            }
            BackendTarget::External(host) => (Some(vec![(Way::External, vec![host.clone()])]), false),
            BackendTarget::Catalog => (None, true),
            _ => (None, false),
        };
        let service = row.chain.filter(|_| follows_chain && tls.is_none()).and_then(|name| name.parse().ok());
        let chain = service.map(|service| {
            let reach = row.reach.map(Arc::new);
            let unchanged =
                before.and_then(|it| it.chain.clone()).filter(|it| it.service == service && it.reach == reach);
            unchanged.unwrap_or_else(|| Arc::new(ServiceChain::new(service, reach)))
        });
        let earlier = before.and_then(|it| it.endpoints.as_ref()).map(|it| &it.targets[0]);
        let endpoints = groups.map(|groups| {
            let endpoints = endpoints(groups, tls.as_ref(), earlier, context);
            let target = Target::of_endpoints(&name(&row.id), endpoints, Arc::clone(&context.is_round_robin), earlier);
            let limiter = Arc::clone(&context.limiter);
            Arc::new(Backend { targets: vec![target], connect_timeout: CONNECT_TIMEOUT, limiter })
        });
        let retry_budget = before.map(|it| it.retry_budget.clone()).unwrap_or_default();
        Self { endpoints, chain, tls, app_protocol: row.protocol, retry_budget }
    }

    /// Decides between the row's endpoints and the service's plan.
    pub(super) async fn carrier(&self, context: &RouteContext) -> Result<Carrier<'_>, Failure> {
        let chain = match (&self.endpoints, &self.chain) {
            (None, None) => return Err(Failure::InvalidBackend),
            (Some(endpoints), None) => return Ok(Carrier::Endpoints(endpoints, Protocol::Http)),
            (Some(endpoints), Some(chain)) => match chain.summary(context).await {
                summary if summary.has_entries => chain,
                summary => return Ok(Carrier::Endpoints(endpoints, summary.protocol)),
            },
            (None, Some(chain)) => chain,
        };
        chain.upstream(context).await.map(Carrier::Upstream).ok_or(Failure::NoInstance)
    }

    /// Whether the endpoint of `session` may be one of this backend's. A row does not list those of the catalog.
    pub(super) fn may_have(&self, session: u64) -> bool {
        self.endpoints.as_ref().map_or(self.chain.is_some(), |it| it.with_session(session).is_some())
    }
}

fn application_tls(
    settings: BackendTls,
    before: Option<&TableBackend>,
    context: &RouteContext,
    certificate: &ClientCertificate,
) -> Result<Arc<ApplicationTls>, String> {
    if let Some(unchanged) = before.and_then(|it| it.tls.clone()).filter(|it| it.settings == settings) {
        return Ok(unchanged);
    }
    ApplicationTls::new(settings, Arc::clone(certificate), Arc::clone(context.dialer().tls.clock())).map(Arc::new)
}

/// How the endpoints of `group` are reached, and where they are dialled.
fn addresses(group: &EndpointGroup, is_mixed: bool, context: &RouteContext) -> (Way, Vec<String>) {
    let (way, port) = match &group.mesh {
        Some(mesh) => {
            let access = MeshAccess {
                id: context.egress.identity_of(&mesh.service),
                named: Some(group.port).filter(|port| *port != mesh.main_port),
                direct: mesh.is_redirected.then_some(DirectPort::assumed(group.port)),
            };
            (Way::Mesh(access), mesh.inbound_port)
        }
        None => (Way::Plain { is_mixed }, group.port),
    };
    (way, group.addresses.iter().map(|ip| SocketAddr::new(*ip, port).to_string()).collect())
}

/// The endpoints of `groups`. One of `earlier` is reused only if its connections were made in the same way.
fn endpoints(
    groups: Vec<(Way, Vec<String>)>,
    tls: Option<&Arc<ApplicationTls>>,
    earlier: Option<&Target>,
    context: &RouteContext,
) -> Vec<Arc<Endpoint>> {
    let mut endpoints = Vec::new();
    for (way, addresses) in groups {
        let is_same = |it: &Arc<Access>| it.way == way && it.tls.as_ref().map(Arc::as_ptr) == tls.map(Arc::as_ptr);
        let reusable = earlier.into_iter().flat_map(Target::endpoints).filter(|it| it.access().is_some_and(is_same));
        let existing: HashMap<&str, &Arc<Endpoint>> = reusable.map(|it| (it.address(), it)).collect();
        let access = Arc::new(Access::new(way, tls.cloned(), Arc::clone(&context.egress)));
        endpoints.extend(addresses.into_iter().map(|address| match existing.get(address.as_str()) {
            Some(endpoint) => Arc::clone(endpoint),
            None => Arc::new(Endpoint::with_access(address, Arc::clone(&access))),
        }));
    }
    endpoints
}

/// `NAME.NAMESPACE` of a backend's id, for metrics and logs.
fn name(id: &str) -> String {
    match id.split('/').collect::<Vec<_>>()[..] {
        [_kind, namespace, name, ..] => format!("{name}.{namespace}"),
        _ => id.to_owned(),
    }
}
