//! Attaches a route to one parent: a Gateway, a ListenerSet or a Service.

use lictor_route_table::Attachment;

use crate::spec::ObjectRef;
use crate::spec::gateway::Namespaces;
use crate::spec::route::RouteSpec;
use crate::spec::service::ServiceSpec;
use crate::store::View;
use crate::{CONTROLLER, Kind, ObjectKey, Problem, hostname};

/// What routes see of a Gateway or ListenerSet.
#[derive(PartialEq)]
pub(crate) struct Parent {
    pub(crate) gateway: ObjectKey,
    pub(crate) controller: &'static str,
    pub(crate) context: Context,
    /// Whether the Gateway has a header, without which its scope has no rows.
    pub(crate) has_scope: bool,
    /// Empty for a ListenerSet that the Gateway does not allow.
    pub(crate) sections: Vec<Section>,
}

/// What routes see of a listener. They attach to an invalid listener too.
#[derive(Clone, PartialEq)]
pub(crate) struct Section {
    pub(crate) name: String,
    /// Its name in rows, which is unique among all listeners of the Gateway and its ListenerSets.
    pub(crate) id: String,
    pub(crate) port: u16,
    pub(crate) hostname: String,
    pub(crate) kinds: Vec<Kind>,
    pub(crate) namespaces: Namespaces,
    pub(crate) is_passthrough: bool,
    pub(crate) gateway_policy: Option<ObjectKey>,
}

/// What the translation of rules depends on, other than the route.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Context {
    /// Empty outside member namespaces.
    pub(crate) datacenter: String,
    pub(crate) allows_external_name: bool,
    /// Whether the route only directs callers of its own namespace. It then needs no ReferenceGrant.
    pub(crate) is_consumer: bool,
    /// Whether the parent is a Service, so that sidecars run the route.
    pub(crate) is_in_sidecars: bool,
    /// Whether the parent is a Gateway, and mesh names have namespaces. A sidecar calls under its own intentions, and a
    /// global name needs no grant.
    pub(crate) limits_reach: bool,
    /// Whether the client's TLS reaches the backend.
    pub(crate) is_passthrough: bool,
    /// The GatewayPolicy of the listener.
    pub(crate) gateway_policy: Option<ObjectKey>,
}

/// One `parentRef` that is ours.
pub(crate) struct Binding {
    pub(crate) reference: ObjectRef,
    pub(crate) parent: ObjectKey,
    pub(crate) scope: ObjectKey,
    pub(crate) has_scope: bool,
    pub(crate) controller: &'static str,
    pub(crate) context: Context,
    /// At least one, or why there is none.
    pub(crate) targets: Result<Vec<Target>, Problem>,
}

/// A listener or Service port that admits the route.
pub(crate) struct Target {
    /// The listener's name in its Gateway or ListenerSet.
    pub(crate) section: String,
    pub(crate) attachment: Attachment,
    pub(crate) context: Context,
}

/// Returns `None` for a parent of another controller.
pub(crate) fn bind(view: &View, route: &ObjectKey, spec: &RouteSpec, reference: &ObjectRef) -> Option<Binding> {
    let key = reference.key(Kind::Gateway, &route.namespace)?;
    let reference = reference.clone().with_defaults(Kind::Gateway);
    if key.kind == Kind::Service {
        let datacenter = view.datacenter(&route.namespace).filter(|it| view.datacenter(&key.namespace) == Some(*it))?;
        let context = Context {
            datacenter: datacenter.to_owned(),
            is_in_sidecars: true,
            is_consumer: key.namespace != route.namespace,
            is_passthrough: route.kind == Kind::TlsRoute,
            ..Context::default()
        };
        let targets = service_targets(view, route, &reference, &key, &context);
        let (parent, controller) = (key.clone(), CONTROLLER);
        return Some(Binding { reference, parent, scope: key, has_scope: true, controller, context, targets });
    }
    let parent = view.parent(&key)?;
    Some(Binding {
        targets: listener_targets(view, route, spec, &reference, (&key, parent)),
        reference,
        parent: key,
        scope: parent.gateway.clone(),
        has_scope: parent.has_scope,
        controller: parent.controller,
        context: parent.context.clone(),
    })
}

fn listener_targets(
    view: &View,
    route: &ObjectKey,
    spec: &RouteSpec,
    reference: &ObjectRef,
    (key, parent): (&ObjectKey, &Parent),
) -> Result<Vec<Target>, Problem> {
    let mut sections: Vec<_> = parent.sections.iter().filter(|it| selects(reference, &it.name, it.port)).collect();
    if sections.is_empty() {
        let message = format!("spec.parentRefs: {key} serves no listener with this sectionName and port");
        return Err(Problem::new("NoMatchingParent", message));
    }
    sections.retain(|it| {
        it.kinds.contains(&route.kind) && view.admits(&it.namespaces, "Same", &key.namespace, &route.namespace)
    });
    if sections.is_empty() {
        let (kind, namespace) = (route.kind.name(), &route.namespace);
        let message = format!(
            "spec.parentRefs: no listener of {key} admits kind {kind} from the namespace {namespace}; see the \
             listeners' protocol and allowedRoutes"
        );
        return Err(Problem::new("NotAllowedByListeners", message));
    }
    let target = |section: &Section| {
        let mut attachment = Attachment::default();
        attachment.listener = section.id.clone();
        attachment.hostnames = hostname::intersect(&section.hostname, &spec.hostnames)?;
        let (is_passthrough, gateway_policy) = (section.is_passthrough, section.gateway_policy.clone());
        let context = Context { is_passthrough, gateway_policy, ..parent.context.clone() };
        Some(Target { section: section.name.clone(), attachment, context })
    };
    let targets: Vec<_> = sections.into_iter().filter_map(target).collect();
    if targets.is_empty() {
        let message = format!("spec.hostnames: none matches the hostname of a listener of {key}");
        return Err(Problem::new("NoMatchingListenerHostname", message));
    }
    Ok(targets)
}

/// A sidecar chooses routes by the address that was dialled, so hostnames do not count.
fn service_targets(
    view: &View,
    route: &ObjectKey,
    reference: &ObjectRef,
    key: &ObjectKey,
    context: &Context,
) -> Result<Vec<Target>, Problem> {
    let missing = |cause: String| Problem::new("NoMatchingParent", format!("spec.parentRefs: {cause}"));
    let service = view.require::<ServiceSpec>(key).map_err(missing)?;
    if !service.has_cluster_ip() {
        let message = format!("spec.parentRefs: {key} has no ClusterIP, by which sidecars choose routes");
        return Err(Problem::new("UnsupportedValue", message));
    }
    let ports = service.tcp_ports().filter(|port| selects(reference, &port.name, port.port));
    let targets: Vec<_> = ports
        .map(|port| {
            let mut attachment = Attachment::default();
            attachment.listener =
                if context.is_consumer { format!("{}/{}", port.port, route.namespace) } else { port.port.to_string() };
            Target { section: port.name.clone(), attachment, context: context.clone() }
        })
        .collect();
    if targets.is_empty() {
        return Err(missing(format!("{key} has no TCP port with this sectionName and port")));
    }
    Ok(targets)
}

fn selects(reference: &ObjectRef, name: &str, port: u16) -> bool {
    reference.section_name.as_ref().is_none_or(|it| it == name) && reference.port.is_none_or(|it| it == port)
}
