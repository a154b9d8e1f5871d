//! Translates the listeners of a Gateway and its ListenerSets, in order of precedence.
//!
//! Invariant: a listener that cannot open retains its hostname.

pub(crate) mod overlap;

use std::collections::{BTreeMap, BTreeSet};

use lictor_route_table::{ClientValidation, Listener, ListenerProtocol, Row};

use crate::backend::BackendKey;
use crate::filter::Translator;
use crate::parent::{Context, Section};
use crate::spec::gateway::{FrontendTls, ListenerSpec};
use crate::store::View;
use crate::tls::{self, KeyPair};
use crate::{Kind, ObjectKey, Problem, policy};

/// The most certificates of one Gateway.
const CERTIFICATES_MAX: usize = 5_000;
/// What listeners may take of the header. The rest is for its other fields.
const LISTENERS_BYTES_MAX: usize = Row::BYTES_MAX - 32 * 1024;
/// What closed listeners may take beyond that.
const CLOSED_BYTES_SPARE: usize = 16 * 1024;
/// The option with which consul-k8s sets a listener's lowest TLS version.
const CONSUL_MIN_TLS_VERSION: &str = "api-gateway.consul.hashicorp.com/tls_min_version";

#[derive(PartialEq)]
pub(crate) struct ListenerState {
    pub(crate) section: Section,
    /// Why the listener is not accepted.
    pub(crate) rejection: Option<Problem>,
    pub(crate) unresolved: Option<Problem>,
    /// What has no effect.
    pub(crate) warning: Option<String>,
    pub(crate) is_open: bool,
    has_tls: bool,
    /// Whether another TLS listener of its port accepts some of its names.
    pub(crate) overlaps: bool,
}

impl ListenerState {
    pub(crate) fn conflict(&self) -> Option<&Problem> {
        self.rejection.as_ref().filter(|problem| problem.reason.ends_with("Conflict"))
    }
}

/// The protocols that can share a port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Transport {
    Http,
    Tls,
    Tcp,
}

/// The listeners of one Gateway so far.
pub(crate) struct Listeners<'a> {
    view: &'a View<'a>,
    gateway: &'a ObjectKey,
    context: &'a Context,
    frontend: &'a FrontendTls,
    requires_tls13: bool,
    /// The transport and hostnames of each port that an accepted listener has.
    ports: BTreeMap<u16, (Transport, BTreeSet<String>)>,
    bytes: usize,
    /// The bytes and certificates of each namespace.
    shares: BTreeMap<String, (usize, usize)>,
    open: Vec<Listener>,
    /// By port and hostname.
    closed: BTreeMap<(u16, String), Listener>,
    pub(crate) certificates: BTreeMap<String, &'a KeyPair>,
    pub(crate) backends: BTreeSet<BackendKey>,
}

/// A listener before conflicts and limits are checked.
struct Candidate<'a> {
    state: ListenerState,
    listener: Listener,
    certificates: Vec<(String, &'a KeyPair)>,
    backends: BTreeSet<BackendKey>,
}

impl<'a> Listeners<'a> {
    pub(crate) fn new(
        view: &'a View<'a>,
        gateway: &'a ObjectKey,
        context: &'a Context,
        frontend: &'a FrontendTls,
        requires_tls13: bool,
    ) -> Self {
        let (ports, open, certificates, backends) = Default::default();
        Self {
            view,
            gateway,
            context,
            frontend,
            requires_tls13,
            ports,
            bytes: 0,
            shares: BTreeMap::new(),
            open,
            closed: BTreeMap::new(),
            certificates,
            backends,
        }
    }

    pub(crate) fn ports(&self) -> Vec<u16> {
        self.ports.keys().copied().collect()
    }

    pub(crate) fn take_for_header(&mut self) -> Vec<Listener> {
        let mut listeners = std::mem::take(&mut self.open);
        listeners.extend(overlap::covered(std::mem::take(&mut self.closed).into_values(), &listeners));
        listeners
    }

    /// Adds the listeners of the Gateway or of a ListenerSet. Those added earlier win a conflict. Among the listeners
    /// of one owner, none wins.
    pub(crate) fn add(&mut self, owner: &ObjectKey, specs: &[ListenerSpec]) -> Vec<ListenerState> {
        let candidates = specs.iter().enumerate().map(|(index, spec)| self.candidate(owner, spec, index));
        let mut candidates: Vec<_> = candidates.collect();
        for Candidate { state, listener, .. } in candidates.iter_mut().filter(|it| it.state.rejection.is_none()) {
            let taken = self.ports.get(&listener.port);
            state.rejection =
                taken.and_then(|(other, names)| conflict(listener, *other, names.contains(&listener.hostname)));
            if state.rejection.is_none() && self.closed.contains_key(&(listener.port, listener.hostname.clone())) {
                state.rejection = conflict(listener, transport(listener.protocol), true);
            }
        }
        let contenders =
            || candidates.iter().map(|it| (&it.listener, &it.state)).filter(|(_, it)| it.rejection.is_none());
        let conflicts = candidates.iter().map(|Candidate { listener, .. }| {
            let mut others = contenders().filter(|(it, _)| it.port == listener.port && it.name != listener.name);
            others.find_map(|(it, _)| conflict(listener, transport(it.protocol), it.hostname == listener.hostname))
        });
        let conflicts: Vec<_> = conflicts.collect();
        candidates
            .into_iter()
            .zip(conflicts)
            .map(|(candidate, conflict)| self.admit(&owner.namespace, candidate, conflict))
            .collect()
    }

    fn admit(&mut self, namespace: &str, candidate: Candidate<'a>, conflict: Option<Problem>) -> ListenerState {
        let Candidate { mut state, listener, certificates, backends } = candidate;
        let bytes = encoded_size(&listener);
        let added = certificates.iter().filter(|(id, _)| !self.certificates.contains_key(id)).count();
        let is_full = self.bytes + bytes > LISTENERS_BYTES_MAX || self.certificates.len() + added > CERTIFICATES_MAX;
        let full = || Problem::new("TooManyListeners", format!("{} has no room for more listeners", self.gateway));
        let share = self.shares.get(namespace).map_or((bytes, added), |used| (used.0 + bytes, used.1 + added));
        state.rejection =
            state.rejection.or(conflict).or_else(|| self.excess(namespace, share)).or_else(|| is_full.then(full));
        state.is_open &= state.rejection.is_none();
        if state.rejection.is_none() {
            let (_, names) = self.ports.entry(listener.port).or_insert((transport(listener.protocol), BTreeSet::new()));
            names.insert(listener.hostname.clone());
        }
        if state.is_open {
            self.bytes += bytes;
            self.shares.insert(namespace.to_owned(), share);
            self.open.push(listener);
            self.certificates.extend(certificates);
            self.backends.extend(backends);
        } else if !listener.hostname.is_empty() {
            self.withhold(namespace, &mut state);
        }
        state
    }

    /// Reserves the hostname of a listener that cannot open. For that, a namespace may exceed its budget by a quarter.
    fn withhold(&mut self, namespace: &str, state: &mut ListenerState) {
        let listener = overlap::closed(state);
        let bytes = encoded_size(&listener);
        let share = self.shares.get(namespace).map_or(0, |used| used.0) + bytes;
        if self.bytes + bytes > LISTENERS_BYTES_MAX + CLOSED_BYTES_SPARE
            || self.excess(namespace, (share / 5 * 4, 0)).is_some()
        {
            state.rejection.iter_mut().for_each(|it| it.message.push_str("; another listener may serve its hostname"));
            return;
        }
        self.bytes += bytes;
        self.shares.entry(namespace.to_owned()).or_default().0 = share;
        self.closed.entry((listener.port, listener.hostname.clone())).or_insert(listener);
    }

    /// Why `namespace` may not have this much of another namespace's Gateway.
    fn excess(&self, namespace: &str, (bytes, certificates): (usize, usize)) -> Option<Problem> {
        let budgets =
            self.view.budgets(namespace, &self.context.datacenter).filter(|_| namespace != self.gateway.namespace)?;
        let percent = usize::from(budgets.listener_percent);
        (bytes * 100 > LISTENERS_BYTES_MAX * percent || certificates * 100 > CERTIFICATES_MAX * percent).then(|| {
            let fix = "use fewer, or raise the chart value namespaceBudgets.listenerPercent";
            let message = format!("the namespace has {percent}% of the room for listeners in {}; {fix}", self.gateway);
            Problem::new("BudgetExceeded", message)
        })
    }

    fn candidate(&self, owner: &ObjectKey, spec: &ListenerSpec, index: usize) -> Candidate<'a> {
        let field = format!("spec.listeners[{index}]");
        let protocol = protocol(spec, &field);
        let (kinds, unresolved) = match &protocol {
            Ok(protocol) => route_kinds(spec, *protocol, &field),
            Err(_) => (Vec::new(), None),
        };
        let is_own = owner == self.gateway;
        let mut listener = Listener::default();
        listener.name =
            if is_own { spec.name.clone() } else { format!("{}/{}/{}", owner.namespace, owner.name, spec.name) };
        listener.port = spec.port;
        listener.protocol = *protocol.as_ref().unwrap_or(&ListenerProtocol::Unknown);
        if listener.protocol != ListenerProtocol::Tcp {
            listener.hostname = spec.hostname.to_ascii_lowercase();
        }
        let is_http = matches!(listener.protocol, ListenerProtocol::Http | ListenerProtocol::Https);
        let own_section = is_own.then_some(spec.name.as_str());
        let gateway_policy = |section| policy::gateway_policy(self.view, self.gateway, section);
        let section = Section {
            name: spec.name.clone(),
            id: listener.name.clone(),
            port: spec.port,
            hostname: listener.hostname.clone(),
            kinds,
            namespaces: spec.allowed_routes.namespaces.clone(),
            is_passthrough: listener.protocol == ListenerProtocol::TlsPassthrough,
            gateway_policy: gateway_policy(own_section).or_else(|| gateway_policy(None)).filter(|_| is_http),
        };
        let is_open = !section.kinds.is_empty();
        let has_tls = transport(listener.protocol) == Transport::Tls;
        let state = ListenerState {
            section,
            rejection: protocol.err(),
            unresolved,
            warning: None,
            is_open,
            has_tls,
            overlaps: false,
        };
        let mut candidate = Candidate { state, listener, certificates: Vec::new(), backends: BTreeSet::new() };
        if matches!(candidate.listener.protocol, ListenerProtocol::Https | ListenerProtocol::TlsTerminate) {
            self.add_certificates(&mut candidate, owner, spec, &field);
        }
        if candidate.listener.protocol == ListenerProtocol::Https {
            self.add_client_validation(&mut candidate);
        }
        let mut translator = Translator::new(self.view, self.context, owner);
        let mut filters = policy::traffic_filters(&mut translator, self.gateway, own_section);
        if !is_own {
            filters.extend(policy::traffic_filters(&mut translator, owner, Some(&spec.name)));
        }
        candidate.listener.filters = filters;
        candidate.backends = translator.findings.backends;
        candidate.state.unresolved = candidate.state.unresolved.or(translator.findings.unresolved);
        candidate
    }

    fn add_certificates(&self, candidate: &mut Candidate<'a>, owner: &ObjectKey, spec: &ListenerSpec, field: &str) {
        const REASON: &str = "InvalidCertificateRef";
        let state = &mut candidate.state;
        for (index, reference) in spec.tls.certificate_refs.iter().enumerate() {
            let field = format!("{field}.tls.certificateRefs[{index}]");
            let certificate = tls::certificate(self.view, owner, reference, &field, REASON);
            candidate.certificates.extend(certificate.value);
            state.unresolved = state.unresolved.take().or(certificate.problem);
        }
        candidate.listener.certificates = candidate.certificates.iter().map(|(id, _)| id.clone()).collect();
        if candidate.certificates.is_empty() {
            let message = format!("{field}.tls.certificateRefs is empty; name a Secret with a certificate");
            state.unresolved.get_or_insert_with(|| Problem::new(REASON, message));
            state.is_open = false;
        }
        if !spec.tls.options.is_empty() {
            state.warning = Some(format!("{field}.tls.options have no effect"));
        }
        if spec.tls.options.get(CONSUL_MIN_TLS_VERSION).is_some_and(|it| it == "TLSv1_3") && !self.requires_tls13 {
            let message =
                format!("{field}.tls.options cannot require TLS 1.3; set minTLSVersion in a GatewayParameters");
            state.rejection.get_or_insert_with(|| Problem::new("UnsupportedValue", message));
        }
    }

    fn add_client_validation(&self, candidate: &mut Candidate) {
        let per_port = self.frontend.per_port.iter().enumerate().find(|(_, it)| it.port == candidate.listener.port);
        let (field, settings) = match per_port {
            Some((index, it)) => (format!("perPort[{index}].tls"), &it.tls),
            None => ("default".to_owned(), &self.frontend.default),
        };
        let Some(spec) = &settings.validation else { return };
        let field = format!("the Gateway's spec.tls.frontend.{field}.validation.caCertificateRefs");
        let roots = tls::roots(self.view, self.gateway, &spec.ca_certificate_refs, &field, "InvalidCACertificateKind");
        let state = &mut candidate.state;
        state.unresolved = state.unresolved.take().or(roots.problem);
        let Some(roots) = roots.value else {
            state
                .rejection
                .get_or_insert_with(|| Problem::new("NoValidCACertificate", format!("{field}: none is valid")));
            return;
        };
        let mut validation = ClientValidation::default();
        validation.roots = roots;
        validation.is_optional = spec.is_optional();
        candidate.listener.client_validation = Some(validation);
    }
}

fn encoded_size(listener: &Listener) -> usize {
    serde_json::to_vec(listener).expect("every map in a listener has string keys").len() + 1
}

fn protocol(spec: &ListenerSpec, field: &str) -> Result<ListenerProtocol, Problem> {
    if [0, lictor_pod::gateway::HEALTH_PORT].contains(&spec.port) {
        let message = format!("{field}.port: {} is reserved; choose another port", spec.port);
        return Err(Problem::new("PortUnavailable", message));
    }
    match (spec.protocol.as_str(), spec.tls.mode.as_deref().unwrap_or("Terminate")) {
        ("HTTP", _) => Ok(ListenerProtocol::Http),
        ("TCP", _) => Ok(ListenerProtocol::Tcp),
        ("HTTPS", "Terminate") => Ok(ListenerProtocol::Https),
        ("TLS", "Terminate") => Ok(ListenerProtocol::TlsTerminate),
        ("TLS", "Passthrough") => Ok(ListenerProtocol::TlsPassthrough),
        (protocol @ ("HTTPS" | "TLS"), mode) => {
            Err(Problem::new("UnsupportedValue", format!("{field}.tls.mode: {mode} is not supported with {protocol}")))
        }
        (other, _) => Err(Problem::new(
            "UnsupportedProtocol",
            format!("{field}.protocol: {other} is not supported; use HTTP, HTTPS, TLS or TCP"),
        )),
    }
}

/// The kinds that the listener admits, and the first entry of `allowedRoutes.kinds` that it cannot.
fn route_kinds(spec: &ListenerSpec, protocol: ListenerProtocol, field: &str) -> (Vec<Kind>, Option<Problem>) {
    let supported: &[Kind] = match protocol {
        ListenerProtocol::Http | ListenerProtocol::Https => &[Kind::HttpRoute, Kind::GrpcRoute],
        ListenerProtocol::Tcp => &[Kind::TcpRoute],
        _ => &[Kind::TlsRoute],
    };
    let listed = &spec.allowed_routes.kinds;
    let kinds: Vec<_> = listed.iter().map(|it| it.key(Kind::HttpRoute, "").map(|key| key.kind)).collect();
    let invalid = kinds.iter().position(|kind| !kind.is_some_and(|kind| supported.contains(&kind))).map(|index| {
        let (kind, protocol) = (listed[index].kind_name(), &spec.protocol);
        let message = format!("{field}.allowedRoutes.kinds[{index}]: {kind} is not supported with {protocol}");
        Problem::new("InvalidRouteKinds", message)
    });
    (supported.iter().copied().filter(|kind| kinds.is_empty() || kinds.contains(&Some(*kind))).collect(), invalid)
}

fn transport(protocol: ListenerProtocol) -> Transport {
    match protocol {
        ListenerProtocol::Http => Transport::Http,
        ListenerProtocol::Tcp => Transport::Tcp,
        _ => Transport::Tls,
    }
}

/// The conflict of a listener with others on its port.
fn conflict(listener: &Listener, other: Transport, has_same_hostname: bool) -> Option<Problem> {
    let port = listener.port;
    if transport(listener.protocol) != other || other == Transport::Tcp {
        let message = format!("another listener has port {port} with a protocol that cannot share it");
        return Some(Problem::new("ProtocolConflict", message));
    }
    let message = || format!("another listener has port {port} and the hostname {:?}", listener.hostname);
    has_same_hostname.then(|| Problem::new("HostnameConflict", message()))
}
