//! Resolves references to backends, and builds their rows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lictor_route_table::{AppProtocol, Backend, BackendTarget, EndpointGroup, Row};
use lictor_types::namespaced;

use crate::parent::Context;
use crate::spec::ObjectRef;
use crate::spec::policy::TlsPolicySpec;
use crate::spec::service::{MeshServiceSpec, ServiceSpec};
use crate::store::View;
use crate::{Endpoints, Kind, ObjectKey, Problem, reach, tls};

/// The most addresses of one backend, which keeps its row below the size limit.
const ADDRESSES_MAX: usize = 10_000;

/// A port of a Service, or a MeshService with port 0.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackendKey {
    pub(crate) object: ObjectKey,
    port: u16,
    /// Whether the Service's BackendTLSPolicies are left out, because the client's own TLS passes through.
    skips_tls_policy: bool,
    /// Set if grants limit its [reach](crate::reach).
    pub(crate) referrer: Option<Referrer>,
}

/// What refers to a backend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Referrer {
    pub(crate) kind: Kind,
    pub(crate) namespace: String,
    /// That of the Gateway.
    pub(crate) datacenter: String,
}

impl BackendKey {
    pub(crate) fn id(&self) -> String {
        let tls = if self.skips_tls_policy { "/passthrough" } else { "" };
        let referrer = match &self.referrer {
            Some(Referrer { kind, namespace, .. })
                if *kind != Kind::HttpRoute || *namespace != self.object.namespace =>
            {
                format!("/from/{}/{namespace}", kind.name())
            }
            // Session cookies hold the id, so the usual referrer leaves it as earlier releases wrote it.
            _ => String::new(),
        };
        format!("{}/{}{tls}{referrer}", self.object.id(), self.port)
    }

    pub(crate) fn row_name(&self) -> String {
        format!("{}{}", Row::BACKEND_PREFIX, self.id())
    }
}

/// Checks a reference from a route or policy.
pub(crate) fn resolve(
    view: &View,
    context: &Context,
    from: &ObjectKey,
    reference: &ObjectRef,
    field: &str,
) -> Result<BackendKey, Problem> {
    let problem = |reason: &'static str, cause: String| Problem::new(reason, format!("{field}: {cause}"));
    let object = reference.key(Kind::Service, &from.namespace);
    let object = object.filter(|key| matches!(key.kind, Kind::Service | Kind::MeshService)).ok_or_else(|| {
        problem("InvalidKind", format!("{} is not supported; use a Service or MeshService", reference.kind_name()))
    })?;
    if !context.is_consumer {
        view.check_grant(from, &object, field)?;
    }
    let referrer = context.limits_reach.then(|| Referrer {
        kind: from.kind,
        namespace: from.namespace.clone(),
        datacenter: context.datacenter.clone(),
    });
    if object.kind == Kind::MeshService {
        let spec = view.require::<MeshServiceSpec>(&object).map_err(|cause| problem("BackendNotFound", cause))?;
        check_mesh_service(view, context, &object, spec)
            .map_err(|it| problem(it.reason, format!("{object}: {}", it.message)))?;
        return Ok(BackendKey { object, port: 0, skips_tls_policy: false, referrer });
    }
    let service = view.require::<ServiceSpec>(&object).map_err(|cause| problem("BackendNotFound", cause))?;
    let port = reference.port.ok_or_else(|| problem("UnsupportedValue", "a Service needs a port".to_owned()))?;
    if service.external_name().is_some() {
        if !context.allows_external_name {
            let fix = "an administrator can set allowExternalName in the GatewayParameters of a Gateway's class";
            return Err(problem("UnsupportedValue", format!("{object} is an ExternalName; {fix}")));
        }
    } else if !service.ports.iter().any(|it| it.port == port) {
        return Err(problem("BackendNotFound", format!("{object} has no port {port}")));
    } else if !service.tcp_ports().any(|it| it.port == port) {
        return Err(problem("UnsupportedProtocol", format!("port {port} of {object} is not TCP")));
    }
    let skips_tls_policy =
        context.is_passthrough && !view.attached::<TlsPolicySpec>(Kind::BackendTlsPolicy, &object).is_empty();
    Ok(BackendKey { object, port, skips_tls_policy, referrer })
}

fn check_mesh_service(view: &View, context: &Context, key: &ObjectKey, spec: &MeshServiceSpec) -> Result<(), Problem> {
    if spec.name.is_empty() {
        return Err(Problem::new("BackendNotFound", "spec.name is empty; name a service of the catalog"));
    }
    if !spec.peer.is_empty() {
        return Err(Problem::new(
            "UnsupportedValue",
            "spec.peer: not supported; name a service whose ServiceResolver redirects to the peer",
        ));
    }
    // Otherwise a MeshService would reach another namespace without its ReferenceGrant.
    let has_namespaces =
        context.limits_reach || view.namespace(&key.namespace).is_some_and(|it| it.has_namespaced_names);
    let is_confined = has_namespaces && !view.is_admin(&key.namespace, &context.datacenter);
    match namespaced::split(&spec.name) {
        Some((owner, _)) if is_confined && owner != key.namespace => Err(Problem::new(
            "RefNotPermitted",
            format!("spec.name belongs to the namespace {owner}; create the MeshService there, with a ReferenceGrant"),
        )),
        _ => Ok(()),
    }
}

/// The row of a backend that [`resolve`] returned.
pub(crate) fn translate(view: &View, key: &BackendKey) -> Backend {
    build(view, key, || view.endpoints(&key.object))
}

/// The part of the row that no change of endpoints affects.
pub(crate) fn without_endpoints(view: &View, key: &BackendKey) -> Backend {
    build(view, key, || None)
}

/// The addresses of the largest port, rounded up so that few changes of endpoints change a route's cost.
pub(crate) fn endpoint_count(endpoints: Option<&Endpoints>) -> usize {
    let ports = endpoints.into_iter().flat_map(|it| it.ports.values());
    let largest = ports.map(|groups| groups.iter().map(|it| it.addresses.len()).sum::<usize>()).max();
    largest.unwrap_or(0).next_power_of_two().clamp(4, ADDRESSES_MAX)
}

fn build<'a>(view: &View, key: &BackendKey, endpoints: impl FnOnce() -> Option<&'a Endpoints>) -> Backend {
    let mut backend = Backend::default();
    backend.id = key.id();
    backend.reach = reach::of(view, key);
    if let Some((_, spec)) = view.get::<MeshServiceSpec>(&key.object) {
        backend.target = BackendTarget::Catalog;
        backend.chain = Some(spec.name.clone());
    }
    let Some((_, service)) = view.get::<ServiceSpec>(&key.object) else { return backend };
    let port = service.tcp_ports().find(|port| port.port == key.port);
    let port_name = port.map_or("", |port| &port.name);
    backend.protocol = port.and_then(|port| app_protocol(&port.app_protocol));
    let policy = tls::policy_of(view, &key.object, Some(port_name)).or_else(|| tls::policy_of(view, &key.object, None));
    if let Some((meta, spec)) = policy.filter(|_| !key.skips_tls_policy) {
        // Under an invalid policy the target stays invalid: traffic must not go in plain text.
        let Ok(tls) = tls::backend_tls(view, meta, spec).0 else { return backend };
        backend.tls = Some(tls);
    }
    if let Some(host) = service.external_name() {
        backend.target = BackendTarget::External(format!("{host}:{}", key.port));
        return backend;
    }
    let groups = endpoints().and_then(|it| it.ports.get(port_name)).map_or(&[][..], Vec::as_slice);
    backend.chain = chain(view, &key.object, groups);
    backend.target = BackendTarget::Endpoints(normalize(groups));
    backend
}

/// The mesh services whose intentions decide the calls to a backend.
pub(crate) fn destinations(backend: &Backend) -> BTreeSet<String> {
    match &backend.target {
        BackendTarget::Endpoints(groups) => {
            groups.iter().filter_map(|it| Some(it.mesh.as_ref()?.service.clone())).collect()
        }
        _ => backend.chain.iter().cloned().collect(),
    }
}

fn app_protocol(name: &str) -> Option<AppProtocol> {
    match name.to_ascii_lowercase().as_str() {
        "http" | "kubernetes.io/ws" | "kubernetes.io/wss" => Some(AppProtocol::Http1),
        "http2" | "h2c" | "grpc" | "kubernetes.io/h2c" => Some(AppProtocol::Http2),
        _ => None,
    }
}

/// The mesh service of a Service's pods, if the Service is named like it.
fn chain(view: &View, service: &ObjectKey, groups: &[EndpointGroup]) -> Option<String> {
    let is_namespaced = view.namespace(&service.namespace).is_some_and(|it| it.has_namespaced_names);
    let name = if is_namespaced { namespaced::join(&service.namespace, &service.name) } else { service.name.clone() };
    // Without pods, a name without a namespace might belong to another namespace.
    let is_known = is_namespaced || !groups.is_empty();
    (is_known && groups.iter().all(|it| it.mesh.as_ref().is_some_and(|mesh| mesh.service == name))).then_some(name)
}

/// Merges and sorts groups, so that the order of EndpointSlices does not change the row.
fn normalize(groups: &[EndpointGroup]) -> Vec<EndpointGroup> {
    let mut merged = BTreeMap::<_, BTreeSet<IpAddr>>::new();
    for group in groups {
        let addresses = group.addresses.iter().map(IpAddr::to_canonical).filter(is_remote);
        merged.entry((group.port, group.mesh.clone())).or_default().extend(addresses);
    }
    let mut budget = ADDRESSES_MAX;
    let groups = merged.into_iter().map(|((port, mesh), addresses)| {
        let mut group = EndpointGroup::default();
        group.port = port;
        group.mesh = mesh;
        group.addresses = addresses.into_iter().take(budget).collect();
        budget -= group.addresses.len();
        group
    });
    groups.filter(|group| !group.addresses.is_empty()).collect()
}

/// A hand-written EndpointSlice must not reach the proxy's own ports or a service of its node.
fn is_remote(address: &IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}
