//! The status that each object should have.

mod gateway;
mod patch;
mod policy;

use std::collections::BTreeSet;

use serde_json::Value;

pub(crate) use self::patch::Observed;
use crate::route::ParentState;
use crate::spec::ObjectRef;
use crate::store::View;
use crate::{Call, Kind, ObjectKey, Problem, reach};

#[derive(PartialEq)]
pub(crate) enum Status {
    /// The status of an object that one controller serves.
    Own { conditions: Vec<Condition>, listeners: Option<Vec<ListenerStatus>>, fields: Vec<(&'static str, Value)> },
    /// Our entries of a route's `parents`.
    Parents(Vec<Entry>),
    /// Our entries of a policy's `ancestors`.
    Ancestors(Vec<Entry>),
}

#[derive(PartialEq)]
pub(crate) struct ListenerStatus {
    name: String,
    kinds: Vec<Kind>,
    attached_routes: usize,
    conditions: Vec<Condition>,
}

#[derive(PartialEq)]
pub(crate) struct Entry {
    reference: ObjectRef,
    controller: &'static str,
    conditions: Vec<Condition>,
}

#[derive(PartialEq)]
pub(crate) struct Condition {
    name: &'static str,
    is_true: bool,
    reason: &'static str,
    message: String,
}

impl Condition {
    fn new(name: &'static str, is_true: bool, problem: &Problem) -> Self {
        Self { name, is_true, reason: problem.reason, message: problem.message.clone() }
    }

    /// A condition that is true, with its name as the reason, unless there is a problem.
    fn unless(name: &'static str, problem: Option<&Problem>) -> Self {
        let fine = Self { name, is_true: true, reason: name, message: String::new() };
        problem.map_or(fine, |problem| Self::new(name, false, problem))
    }

    /// Gives a true condition a message.
    fn with_note(mut self, note: Option<String>) -> Self {
        if let Some(note) = note.filter(|_| self.is_true) {
            self.message = note;
        }
        self
    }
}

/// Whether the model writes the status of this kind.
pub(crate) fn exists_for(kind: Kind) -> bool {
    use Kind::{
        BackendTlsPolicy, Gateway, GatewayClass, GatewayPolicy, GatewayTrafficPolicy, ListenerSet, RouteAuthFilter,
    };
    kind.is_route()
        || matches!(kind, GatewayClass | Gateway | ListenerSet)
        || matches!(kind, BackendTlsPolicy | GatewayTrafficPolicy | GatewayPolicy | RouteAuthFilter)
}

/// Returns `None` for an object that another controller serves.
pub(crate) fn desired(view: &View, key: &ObjectKey) -> Option<Status> {
    match key.kind {
        Kind::GatewayClass => gateway::class(view, key),
        Kind::Gateway => gateway::gateway(view, key),
        Kind::ListenerSet => gateway::listener_set(view, key),
        Kind::BackendTlsPolicy => policy::backend_tls(view, key),
        Kind::GatewayTrafficPolicy => policy::traffic(view, key),
        Kind::GatewayPolicy | Kind::RouteAuthFilter => policy::consul(view, key),
        _ => {
            let parents = view.route(key).into_iter().flat_map(|route| &route.parents);
            Some(Status::Parents(parents.map(|parent| route_entry(view, parent)).collect()))
        }
    }
}

fn route_entry(view: &View, parent: &ParentState) -> Entry {
    let unresolved = parent.unresolved.clone().or_else(|| reach::violation(view, parent));
    let ignored = Vec::from_iter(parent.ignored_headers.iter().copied()).join(", ");
    let note =
        (!ignored.is_empty()).then(|| format!("changes of {ignored} have no effect: the proxy sets these headers"));
    let mut conditions = vec![
        Condition::unless("Accepted", parent.rejection.as_ref()).with_note(note),
        Condition::unless("ResolvedRefs", unresolved.as_ref()),
    ];
    conditions.extend(parent.invalid_rule.as_ref().map(|it| Condition::new("PartiallyInvalid", true, it)));
    if parent.scope.kind == Kind::Gateway {
        conditions.extend(denial(view, parent).map(|it| Condition::new("lictor.dev/Authorized", false, &it)));
    } else if parent.rejection.is_none() && view.has_old_sidecars(&parent.context.datacenter) {
        let message = "sidecars of an earlier release ignore routes on Services; restart the pods that have them";
        conditions.push(Condition::new("lictor.dev/Enforced", false, &Problem::new("OldSidecar", message)));
    }
    Entry { reference: parent.reference.clone(), controller: parent.controller, conditions }
}

/// Names the backends that intentions do not let the gateway call.
fn denial(view: &View, parent: &ParentState) -> Option<Problem> {
    let destinations: BTreeSet<_> = parent.backends.iter().filter_map(|it| view.destinations(it)).flatten().collect();
    if destinations.is_empty() {
        return None;
    }
    let source = view.mesh_name(&parent.scope)?;
    let is_denied = |destination: &&str| {
        let (datacenter, destination) = (parent.context.datacenter.clone(), (*destination).to_owned());
        view.is_denied(&Call { datacenter, source: source.to_owned(), destination })
    };
    let denied: Vec<_> = destinations.into_iter().map(String::as_str).filter(is_denied).collect();
    let message = format!("intentions deny the gateway: add the source {source} to the ServiceIntentions of ");
    (!denied.is_empty()).then(|| Problem::new("DeniedByIntentions", message + &denied.join(", ")))
}
