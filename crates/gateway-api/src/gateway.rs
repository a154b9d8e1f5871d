//! Translates a Gateway with its ListenerSets into a header, certificates and a workload.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lictor_route_table::{Header, Row};
use sha2::{Digest, Sha256};

use crate::listener::{ListenerState, Listeners, overlap};
use crate::object::Meta;
use crate::output::Contribution;
use crate::parent::{Context, Parent};
use crate::spec::ObjectRef;
use crate::spec::gateway::{ClassSpec, GatewaySpec, ListenerSetSpec, ProxyParameters};
use crate::store::View;
use crate::{
    CONSUL_CONTROLLER, CONTROLLER, Kind, ObjectKey, PlainCertificate, Problem, RowChange, Workload, class, tls,
};

/// The annotation of a Gateway that names its Deployment, Service and ServiceAccount.
const NAME_ANNOTATION: &str = "lictor.dev/name";
/// The longest name of a Service, and the longest label value.
const NAME_BYTES_MAX: usize = 63;

#[derive(PartialEq)]
pub(crate) struct GatewayState {
    /// Why the Gateway is not accepted, other than for its listeners.
    pub(crate) rejection: Option<Problem>,
    /// The latest valid settings. An error in them must not cost a running Gateway its pods and its address.
    pub(crate) settings: Option<Settings>,
    /// The listeners of the Gateway and of each ListenerSet, or why a ListenerSet is not accepted.
    pub(crate) owners: BTreeMap<ObjectKey, Result<Vec<ListenerState>, Problem>>,
    /// Why `tls.backend.clientCertificateRef` does not resolve.
    pub(crate) unresolved: Option<Problem>,
    pub(crate) revision: String,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Settings {
    workload: Workload,
    proxy: ProxyParameters,
}

impl Settings {
    /// Those that `header` shows. The workload has no parameters: the operator reads them from its objects.
    pub(crate) fn recovered(view: &View, key: &ObjectKey, name: &str, header: &Header) -> Option<Self> {
        let class = view.get::<GatewaySpec>(key)?.1.gateway_class_name.clone();
        // It matters only while the class is missing, for the controller's name in a status.
        let is_consul_class = class == "consul" && view.namespace(&key.namespace)?.serves_consul_class;
        let proxy = ProxyParameters {
            proxy_protocol: header.proxy_protocol,
            trusted_proxies: header.trusted_proxies.clone(),
            min_tls_version: header.requires_tls13.then(|| "1.3".to_owned()),
            access_log: header.access_log,
            allow_external_name: header.allows_external_name,
            proxy_protocol_optional: header.is_proxy_header_optional,
            upgrades: header.upgrades.clone(),
            idle_timeout: header.idle_timeout,
        };
        let workload =
            Workload { name: name.to_owned(), uid: header.uid.clone(), class, is_consul_class, ..Workload::default() };
        Some(Self { workload, proxy })
    }
}

impl GatewayState {
    pub(crate) fn workload(&self) -> Option<&Workload> {
        self.settings.as_ref().map(|settings| &settings.workload)
    }
}

pub(crate) struct TranslatedGateway {
    pub(crate) state: GatewayState,
    pub(crate) parents: BTreeMap<ObjectKey, Parent>,
    pub(crate) contribution: Contribution,
}

/// Returns `None` for a Gateway of another controller.
pub(crate) fn translate(view: &View, key: &ObjectKey, previous: Option<Settings>) -> Option<TranslatedGateway> {
    let (meta, spec) = view.get::<GatewaySpec>(key)?;
    let previous = previous.filter(|it| it.workload.uid == meta.uid);
    let (controller, settings) = controller_and_settings(view, meta, spec, previous.as_ref())?;
    let rejection = settings.as_ref().err().cloned();
    let mut settings = settings.ok().or(previous);
    let proxy = settings.as_ref().map(|it| it.proxy.clone()).unwrap_or_default();
    let context = Context {
        datacenter: view.datacenter(&key.namespace).unwrap_or("").to_owned(),
        allows_external_name: proxy.allow_external_name,
        limits_reach: view.namespace(&key.namespace).is_some_and(|it| it.has_namespaced_names),
        ..Context::default()
    };
    let requires_tls13 = proxy.min_tls_version.as_deref() == Some("1.3");
    let mut listeners = Listeners::new(view, key, &context, &spec.tls.frontend, requires_tls13);
    let owners = owners(view, key, spec, &mut listeners);
    let (field, reason) = ("spec.tls.backend.clientCertificateRef", "InvalidClientCertificateRef");
    let client =
        spec.tls.backend.client_certificate_ref.as_ref().map(|it| tls::certificate(view, key, it, field, reason));
    let (client, unresolved) = client.map_or((None, None), |it| (it.value, it.problem));

    let mut header = Header::default();
    header.uid = meta.uid.clone();
    header.listeners = listeners.take_for_header();
    header.proxy_protocol = proxy.proxy_protocol;
    header.trusted_proxies = proxy.trusted_proxies;
    header.is_proxy_header_optional = proxy.proxy_protocol_optional;
    header.upgrades = proxy.upgrades;
    header.idle_timeout = proxy.idle_timeout;
    header.allows_external_name = proxy.allow_external_name;
    header.requires_tls13 = requires_tls13;
    header.access_log = proxy.access_log;
    header.backend_certificate = client.as_ref().map(|(id, _)| id.clone());
    let revision = digest(&Row::Header(header.clone()).encode());
    header.revision = revision.clone();

    let mut contribution = Contribution::default();
    if let Some(settings) = &mut settings {
        settings.workload.ports = listeners.ports();
        contribution.add(key, RowChange::Put(Row::Header(header)), &listeners.backends);
        for (id, pair) in listeners.certificates.into_iter().chain(client) {
            let (gateway_uid, chain) = (meta.uid.clone(), pair.chain.clone());
            let certificate = PlainCertificate { id, gateway_uid, chain, key: pair.key.clone() };
            contribution.add(key, RowChange::PutCertificate(certificate), &BTreeSet::new());
        }
    }
    let parent = |listeners: &Result<Vec<ListenerState>, Problem>| Parent {
        gateway: key.clone(),
        controller,
        context: context.clone(),
        has_scope: settings.is_some(),
        sections: listeners.iter().flatten().map(|it| it.section.clone()).collect(),
    };
    let parents = owners.iter().map(|(owner, listeners)| (owner.clone(), parent(listeners))).collect();
    let state = GatewayState { rejection, settings, owners, unresolved, revision };
    Some(TranslatedGateway { state, parents, contribution })
}

/// A running Gateway outlives its class, which a chart upgrade may delete and create again.
fn controller_and_settings(
    view: &View,
    meta: &Meta,
    spec: &GatewaySpec,
    previous: Option<&Settings>,
) -> Option<(&'static str, Result<Settings, Problem>)> {
    let key = ObjectKey::new(Kind::GatewayClass, "", &spec.gateway_class_name);
    let Some(class) = view.get::<ClassSpec>(&key) else {
        let workload = &previous.filter(|it| it.workload.class == key.name)?.workload;
        let problem = Problem::new("Invalid", format!("spec.gatewayClassName: {key} does not exist"));
        return Some((if workload.is_consul_class { CONSUL_CONTROLLER } else { CONTROLLER }, Err(problem)));
    };
    let controller = match class.1.controller_name.as_str() {
        CONTROLLER => CONTROLLER,
        CONSUL_CONTROLLER if view.namespace(&meta.key.namespace)?.serves_consul_class => CONSUL_CONTROLLER,
        _ => return None,
    };
    Some((controller, settings(view, meta, spec, class)))
}

fn owners(
    view: &View,
    key: &ObjectKey,
    spec: &GatewaySpec,
    listeners: &mut Listeners,
) -> BTreeMap<ObjectKey, Result<Vec<ListenerState>, Problem>> {
    let mut owners = BTreeMap::from([(key.clone(), Ok(listeners.add(key, &spec.listeners)))]);
    for (meta, set) in view.attached::<ListenerSetSpec>(Kind::ListenerSet, key) {
        let namespace = &meta.key.namespace;
        let states = if !view.admits(&spec.allowed_listeners.namespaces, "None", &key.namespace, namespace) {
            let message = format!("spec.allowedListeners of {key} does not admit the namespace {namespace}");
            Err(Problem::new("NotAllowed", message))
        } else if let Some(error) = &meta.error {
            // They have no protocol, so they only withhold their hostnames.
            listeners.add(&meta.key, &set.listeners);
            Err(Problem::new("Invalid", error))
        } else {
            Ok(listeners.add(&meta.key, &set.listeners))
        };
        owners.insert(meta.key.clone(), states);
    }
    overlap::mark(owners.values_mut().flatten().flatten().collect());
    owners
}

/// All that does not depend on the listeners.
fn settings(
    view: &View,
    meta: &Meta,
    spec: &GatewaySpec,
    (class_meta, class): (&Meta, &ClassSpec),
) -> Result<Settings, Problem> {
    let invalid = |message: String| Problem::new("InvalidParameters", message);
    if let Some(error) = &meta.error {
        return Err(Problem::new("Invalid", error));
    }
    let parameters = class::parameters(view, class_meta, class, &meta.annotations);
    let mut parameters = parameters.map_err(|cause| invalid(format!("{}: {cause}", class_meta.key)))?;
    if let Some(reference) = &spec.infrastructure.parameters_ref {
        let local = ObjectRef { namespace: None, ..reference.clone() };
        let own = class::referenced_parameters(view, &local, &meta.key.namespace);
        class::merge(&mut parameters, own.map_err(|it| invalid(format!("spec.infrastructure.parametersRef: {it}")))?);
    }
    let proxy = class::proxy_parameters(&parameters).map_err(invalid)?;
    let is_consul_class = class.controller_name == CONSUL_CONTROLLER;
    let name = match meta.annotations.get(NAME_ANNOTATION) {
        Some(name) if dns_label(name) == *name => name.clone(),
        Some(name) => {
            let rule = "at most 63 lower-case letters, digits and dashes, beginning with a letter";
            return Err(invalid(format!("the annotation {NAME_ANNOTATION} is {name:?}; it must be {rule}")));
        }
        // consul-k8s' names keep its intentions and load balancers.
        None if is_consul_class || spec.gateway_class_name == "consul" => dns_label(&meta.key.name),
        None => dns_label(&format!("{}-{}", meta.key.name, spec.gateway_class_name)),
    };
    let mut labels = spec.infrastructure.labels.clone();
    for (label, value) in [("gateway-name", &meta.key.name), ("gateway-class-name", &spec.gateway_class_name)] {
        let value = if value.len() <= NAME_BYTES_MAX { value.clone() } else { dns_label(value) };
        labels.insert(format!("gateway.networking.k8s.io/{label}"), value);
    }
    let workload = Workload {
        name,
        uid: meta.uid.clone(),
        class: spec.gateway_class_name.clone(),
        is_consul_class,
        ports: Vec::new(),
        addresses: addresses(spec)?,
        labels,
        annotations: spec.infrastructure.annotations.clone(),
        parameters: parameters.into(),
    };
    Ok(Settings { workload, proxy })
}

/// The requested addresses. An entry without a value requests any.
fn addresses(spec: &GatewaySpec) -> Result<Vec<String>, Problem> {
    let mut addresses = Vec::new();
    for (index, address) in spec.addresses.iter().enumerate() {
        match (address.r#type.as_deref().unwrap_or("IPAddress"), address.value.parse::<IpAddr>()) {
            ("IPAddress", Ok(ip)) => addresses.push(ip.to_string()),
            ("IPAddress" | "Hostname", _) if address.value.is_empty() => {}
            (kind, _) => {
                let message =
                    format!("spec.addresses[{index}]: {kind} {:?} is not supported; use an IP address", address.value);
                return Err(Problem::new("UnsupportedAddress", message));
            }
        }
    }
    Ok(addresses)
}

/// Makes a valid Service name. One that had to change ends in a hash, so that different names stay different.
fn dns_label(name: &str) -> String {
    let is_allowed = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '-';
    let begins_with_letter = name.starts_with(|it: char| it.is_ascii_lowercase());
    if begins_with_letter && name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed) && !name.ends_with('-') {
        return name.to_owned();
    }
    let prefix = if begins_with_letter { "" } else { "gateway-" };
    let characters = prefix.chars().chain(name.chars()).map(|it| if is_allowed(it) { it } else { '-' });
    let stem: String = characters.take(NAME_BYTES_MAX - 9).collect();
    format!("{}-{}", stem.trim_end_matches('-'), &digest(name.as_bytes())[..8])
}

/// A hash in 16 hexadecimal digits.
pub(crate) fn digest(bytes: &[u8]) -> String {
    Sha256::digest(bytes)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}
