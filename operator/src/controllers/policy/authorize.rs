//! Decides which resources may write their targets: the trust rules, and conflicts between resources. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::{ConsulDatacenter, Naming, Trust};
use lictor_types::intention::WILDCARD;
use lictor_types::namespace_wildcard::NAMESPACE_META;
use lictor_types::namespaced::{dotted, split};
use lictor_types::policy::{ExportedServices, TerminatingGateway};

use super::enforcement::is_gateway;
use super::names::shown;
use super::normalized::view;
use super::resource::{Problem, Reason, Resource};
use super::snapshot::{Snapshot, full_name, is_admin};
use crate::k8s::advice::how_to_join;

/// Who a service name belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The namespace whose pod first logged in as the service.
    Namespace(String),
    /// The service is registered, but not by a pod.
    Outside,
}

/// The owners of service names, by lower-case name.
pub(crate) type Owners = BTreeMap<String, Owner>;

/// The decision on one resource.
pub(crate) struct Decision<'a> {
    pub resource: &'a Arc<Resource>,
    /// `Ok` if the resource is valid, permitted, and the winner for its target.
    pub verdict: Result<(), Problem>,
    /// Whether its target belongs to someone else, so that what it wrote earlier must be withdrawn.
    pub is_foreign_target: bool,
}

/// Decides on the resources of these kinds that `datacenter` syncs. `holds` tests whether a resource wrote what the servers
/// have for its target: such a resource keeps the target through a bad update.
pub(crate) fn authorize<'a>(
    snapshot: &'a Snapshot,
    datacenter: &'a ConsulDatacenter,
    kinds: &'a [Kind],
    owners: &Owners,
    holds: &dyn Fn(&Resource) -> bool,
) -> Vec<Decision<'a>> {
    let mut decisions = Vec::new();
    let mut winners: BTreeMap<(Kind, &str), &Resource> = BTreeMap::new();
    for resource in snapshot.resources_of(datacenter, kinds) {
        let trespass = check_owner(datacenter, resource, owners);
        let is_foreign_target = trespass.is_err();
        let permitted = check_namespace(snapshot, datacenter, resource).and(trespass);
        let may_hold = permitted.is_ok();
        let verdict = permitted.and_then(|()| check_spec(datacenter, resource));
        if verdict.is_ok() || may_hold && holds(resource) {
            // Timestamps have whole seconds. In a tie the holder stays, and else the first by name.
            let rank = |it: &Resource| (it.created_at, !holds(it));
            let winner = winners.entry((resource.kind, &resource.target)).or_insert(resource);
            if rank(resource) < rank(winner) {
                *winner = resource;
            }
        }
        decisions.push(Decision { resource, verdict, is_foreign_target });
    }
    for Decision { resource, verdict, .. } in decisions.iter_mut().filter(|it| it.verdict.is_ok()) {
        let winner = winners[&(resource.kind, resource.target.as_str())];
        if (&winner.namespace, &winner.name) != (&resource.namespace, &resource.name) {
            let (kind, id) = (winner.kind.name(), winner.id());
            let is_service = is_of_services(winner) || is_gateway(winner);
            let target = shown(&winner.target, is_service && datacenter.spec.naming() == Naming::Namespaced);
            let message = format!("the older {kind} {id} already defines {target:?}: merge the two, or delete one");
            *verdict = Err(Problem::new(Reason::Conflict, message));
        }
    }
    decisions
}

/// Whether the verdict on `resource` depends on who owns its target.
pub(crate) fn depends_on_owner(datacenter: &ConsulDatacenter, resource: &Resource) -> bool {
    let is_confined = match datacenter.spec.naming() {
        Naming::Namespaced => !is_admin(datacenter, &resource.namespace) && !resource.target.ends_with(WILDCARD),
        _ => is_restricted(datacenter, resource),
    };
    is_confined && is_of_one_service(resource)
}

/// Whether a machine has the service `name`.
pub(super) fn is_outside(owners: &Owners, name: &str) -> bool {
    owners.get(name) == Some(&Owner::Outside)
}

fn is_restricted(datacenter: &ConsulDatacenter, resource: &Resource) -> bool {
    datacenter.spec.trust() == Trust::Owner && !is_admin(datacenter, &resource.namespace)
}

fn is_of_services(resource: &Resource) -> bool {
    resource.kind.entry_kind().is_some_and(|kind| kind.starts_with("service-"))
}

/// Whether it is about one service, or about those of one namespace.
fn is_of_one_service(resource: &Resource) -> bool {
    is_of_services(resource) && resource.target != WILDCARD
}

fn check_namespace(snapshot: &Snapshot, datacenter: &ConsulDatacenter, resource: &Resource) -> Result<(), Problem> {
    let Resource { kind, namespace, .. } = resource;
    if !kind.is_namespaced() || is_admin(datacenter, namespace) {
        return Ok(());
    }
    let is_privileged = matches!(kind, Kind::AclPolicy | Kind::AclToken) || kind.is_peering();
    if !is_privileged && !snapshot.is_member(datacenter, resource) {
        let fix = how_to_join(&datacenter.spec);
        let datacenter = full_name(datacenter);
        let message = format!("namespace {namespace:?} is not a member of ConsulDatacenter {datacenter}: {fix}");
        return Err(Problem::new(Reason::NotPermitted, message));
    }
    if *kind == Kind::EgressPolicy {
        return check_egress_services(datacenter, resource);
    }
    if is_privileged || is_restricted(datacenter, resource) && !is_of_one_service(resource) {
        let what = if resource.target == WILDCARD { "the destination \"*\"" } else { kind.name() };
        return Err(admin_only(datacenter, what));
    }
    Ok(())
}

/// A team's policy selects only its own pods, also under `trust: Any`.
fn check_egress_services(datacenter: &ConsulDatacenter, resource: &Resource) -> Result<(), Problem> {
    let Some(spec) = resource.desired.as_ref().ok().and_then(|desired| desired.egress.as_ref()) else { return Ok(()) };
    let policy = spec.policy(&resource.namespace, &resource.name, false);

    match policy.services.iter().find(|selector| selector.namespace != resource.namespace) {
        Some(foreign) => Err(admin_only(datacenter, &format!("selecting the namespace {:?}", foreign.namespace))),
        None => Ok(()),
    }
}

fn check_owner(datacenter: &ConsulDatacenter, resource: &Resource, owners: &Owners) -> Result<(), Problem> {
    if datacenter.spec.naming() == Naming::Namespaced {
        check_scope(datacenter, resource)?;
        if !depends_on_owner(datacenter, resource) || !is_outside(owners, &resource.target) {
            return Ok(());
        }
        let Resource { target, namespace, .. } = resource;
        let what = format!("service {target:?}, which has an instance without the meta {NAMESPACE_META}={namespace},");
        return Err(admin_only(datacenter, &what));
    }
    let service = &resource.target;
    match owners.get(service).filter(|_| depends_on_owner(datacenter, resource)) {
        Some(Owner::Namespace(owner)) if *owner != resource.namespace => {
            let message = format!("service {service:?} belongs to namespace {owner:?}: create this resource there");
            Err(Problem::new(Reason::NotPermitted, message))
        }
        Some(Owner::Outside) => {
            Err(admin_only(datacenter, &format!("service {service:?}, which is registered outside Kubernetes,")))
        }
        _ => Ok(()),
    }
}

/// A namespaced name says who owns it. `trust: Any` does not apply: one namespace decides nothing for another.
pub(super) fn check_scope(datacenter: &ConsulDatacenter, resource: &Resource) -> Result<(), Problem> {
    let what = match split(&resource.target) {
        _ if resource.kind == Kind::ExportedServices => {
            match foreign_link(resource).filter(|_| !is_admin(datacenter, &resource.namespace)) {
                Some(service) => format!("an export of {:?}, which is not of this namespace,", dotted(&service)),
                None => return Ok(()),
            }
        }
        _ if !is_of_services(resource) && !is_gateway(resource) => return Ok(()),
        _ if is_admin(datacenter, &resource.namespace) => return Ok(()),
        Some((namespace, _)) if namespace == resource.namespace => match foreign_link(resource) {
            Some(service) => format!("a link to {:?}, which is not of this namespace,", dotted(&service)),
            None => return Ok(()),
        },
        Some((namespace, name)) => format!("the destination {name:?} of namespace {namespace:?}"),
        None if resource.desired.is_err() => return Ok(()),
        None if resource.target == WILDCARD => "the destination \"*\" of all namespaces".to_owned(),
        None => format!("service {:?}, which has no namespace,", resource.target),
    };
    Err(admin_only(datacenter, &what))
}

/// A service of another namespace that is exported, or is behind a TerminatingGateway, which would receive its calls.
fn foreign_link(resource: &Resource) -> Option<String> {
    let body = resource.body()?;
    let names: Vec<String> = match resource.kind {
        Kind::TerminatingGateway => view::<TerminatingGateway>(body).names().map(str::to_owned).collect(),
        Kind::ExportedServices => {
            view::<ExportedServices>(body).services.iter().map(|export| export.name.clone()).collect()
        }
        _ => return None,
    };

    names.into_iter().find(|name| split(name).is_none_or(|(namespace, _)| namespace != resource.namespace))
}

fn check_spec(datacenter: &ConsulDatacenter, resource: &Resource) -> Result<(), Problem> {
    let desired = resource.desired.as_ref().map_err(Problem::clone)?;
    if let Some(problem) = desired.peer_problem.as_ref().filter(|_| datacenter.spec.gateways.mesh.is_some()) {
        return Err(problem.clone());
    }
    match &desired.admin_field {
        Some(field) if is_restricted(datacenter, resource) => Err(admin_only(datacenter, field)),
        _ => Ok(()),
    }
}

fn admin_only(datacenter: &ConsulDatacenter, what: &str) -> Problem {
    let (namespace, datacenter) = (datacenter.metadata.namespace.as_deref().unwrap_or_default(), full_name(datacenter));
    let message = format!(
        "{what} is reserved for admin namespaces: create this resource in {namespace:?}, or add its namespace to \
         spec.config.adminNamespaces of ConsulDatacenter {datacenter}"
    );
    Problem::new(Reason::NotPermitted, message)
}
