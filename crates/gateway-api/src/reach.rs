//! Where the config entries of a Gateway's backend may lead: where a direct reference could.
//!
//! Invariants
//! - The reach follows from the grants alone, and the gateway enforces it. So a new router is confined from its first request.
//! - Both the route's namespace and the one that writes the entries need the grant. Otherwise a team could use the grants
//!   of a namespace that holds the routes of all teams.

use lictor_route_table::Reach;
use lictor_types::intention::WILDCARD;
use lictor_types::namespaced::{join, split};

use crate::backend::{BackendKey, Referrer};
use crate::object::grants_for;
use crate::route::ParentState;
use crate::spec::policy::{GrantEnd, GrantSpec};
use crate::spec::service::MeshServiceSpec;
use crate::store::View;
use crate::{Kind, ObjectKey, Problem};

/// `None` for a backend that may lead anywhere.
pub(crate) fn of(view: &View, backend: &BackendKey) -> Option<Reach> {
    let Referrer { kind, namespace: referrer, datacenter } = backend.referrer.as_ref()?;
    let service = mesh_name(view, &backend.object)?;
    let author = split(&service).map(|(namespace, _)| namespace).filter(|it| view.namespace(it).is_some());
    // A MeshService of an admin namespace may name any service.
    let is_confined = |namespace: &&str| !view.is_admin(namespace, datacenter);
    let confined = author.into_iter().chain([referrer.as_str()]).filter(is_confined);
    Some(confined.map(|namespace| granted(view, *kind, namespace)).reduce(Reach::intersection)?.with(&service))
}

/// The first backend of a route whose config entries lead beyond its reach.
pub(crate) fn violation(view: &View, parent: &ParentState) -> Option<Problem> {
    parent.backends.iter().find_map(|backend| {
        let Referrer { kind, namespace: referrer, datacenter } = backend.referrer.as_ref()?;
        let service = mesh_name(view, &backend.object)?;
        let targets = view.chain_targets(datacenter, &service)?;
        let reach = of(view, backend)?;
        let (namespace, name) = split(targets.iter().find(|target| !reach.permits(target))?)?;
        let author = split(&service).map(|(author, _)| author).filter(|it| it != referrer && *it != namespace);
        let senders: Vec<_> = [referrer.as_str()].into_iter().filter(|it| *it != namespace).chain(author).collect();
        let message = format!(
            "{}: its router, splitter or resolver leads to Service {namespace}/{name}, so those requests get 500; create \
             a ReferenceGrant there from kind {} in {}",
            backend.object,
            kind.name(),
            senders.join(" and ")
        );
        Some(Problem::new("RefNotPermitted", message))
    })
}

fn mesh_name(view: &View, object: &ObjectKey) -> Option<String> {
    match object.kind {
        Kind::MeshService => Some(view.get::<MeshServiceSpec>(object)?.1.name.to_ascii_lowercase()),
        _ => Some(join(&object.namespace, &object.name)),
    }
}

/// The services that an object of this kind in `namespace` may refer to.
fn granted(view: &View, kind: Kind, namespace: &str) -> Reach {
    let kind_of = |end: &GrantEnd| Kind::of(&end.group, &end.kind);
    let mut patterns = vec![join(namespace, WILDCARD)];
    for (meta, grant) in view.attached::<GrantSpec>(Kind::ReferenceGrant, &grants_for(namespace)) {
        let owner = &meta.key.namespace;
        let pattern = |end: &GrantEnd| match (kind_of(end)?, end.name.as_deref()) {
            (Kind::Service, name) => Some(join(owner, name.unwrap_or(WILDCARD))),
            (Kind::MeshService, Some(name)) => mesh_name(view, &ObjectKey::new(Kind::MeshService, owner, name)),
            _ => None,
        };
        if grant.from.iter().any(|end| kind_of(end) == Some(kind) && end.namespace == namespace) {
            // A MeshService can name any service, but a namespace grants only its own.
            let is_own = |pattern: &String| split(pattern).is_some_and(|(of, _)| of == owner);
            patterns.extend(grant.to.iter().filter_map(pattern).filter(is_own));
        }
    }
    patterns.into_iter().collect()
}
