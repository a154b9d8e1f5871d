//! Finds the names in a resource that no service or JWT provider has, such as a misspelt destination.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_crds::policy::Kind;
use lictor_proxy_config::guards::Guards;
use lictor_types::config_entry::PROXY_DEFAULTS_NAME;
use lictor_types::intention::WILDCARD;
use lictor_types::intention_rule::{self, Rule};
use lictor_types::namespaced::split;
use lictor_types::policy::{Body, Header, KindView, ServiceDefaults};
use lictor_types::{Action, SourceIntention};

use super::names::shown;
use super::normalized::{self, IntentionsBody};
use super::resource::{Problem, Reason, Resource};
use super::stored::Entries;
use super::workloads::Workloads;
use crate::k8s::cache::{CachedNamespace, CachedPod, CachedService};

/// In the order in which a call passes them.
const ROUTING_KINDS: [Kind; 3] = [Kind::ServiceRouter, Kind::ServiceSplitter, Kind::ServiceResolver];

/// A service that a resource needs in order to have its effect.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reference {
    /// In lower case.
    service: String,
    role: Role,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    /// The resource restricts the calls of the service.
    Guarded,
    /// The resource denies some or all calls by the service.
    Caller,
    /// The resource sends calls to the service.
    Target,
    /// The resource, of this kind, leaves some calls to its own service.
    Remainder(Kind),
}

/// The sources of what exists.
pub(super) struct KnownServices<'a> {
    pub workloads: &'a Workloads,
    pub pods: &'a [Arc<CachedPod>],
    pub entries: &'a Entries,
    pub namespaces: &'a BTreeMap<String, Arc<CachedNamespace>>,
    /// The names in the catalog, in lower case.
    pub catalog: &'a BTreeSet<String>,
}

/// The references in the normalized entry `body`. Those to other datacenters and to peers are left out.
pub(super) fn find(kind: Kind, body: &str, is_restricting: bool) -> Vec<Reference> {
    let mut references = Vec::new();
    let mut add = |name: &str, role: Role| {
        if !name.is_empty() && name != WILDCARD {
            references.push(Reference { service: name.to_ascii_lowercase(), role });
        }
    };

    match kind {
        Kind::ServiceDefaults if is_restricting => add(&normalized::view::<Header>(body).name, Role::Guarded),
        Kind::ServiceIntentions => {
            let IntentionsBody { name, sources, .. } = IntentionsBody::parse(body);
            add(&name, Role::Guarded);
            // An allow for a caller that does not run, such as a CronJob between its runs, is usual and opens nothing.
            for source in sources.iter().filter(|source| has_denial(source)) {
                add(&source.name, Role::Caller);
            }
        }
        Kind::ServiceRouter | Kind::ServiceSplitter | Kind::ServiceResolver => {
            let name = normalized::view::<Header>(body).name;
            let view = normalized::any_view(kind, body);
            for target in local_targets(&view) {
                add(target, Role::Target);
            }
            if keeps_calls(&name, &view) {
                add(&name, Role::Remainder(kind));
            }
        }
        _ => {}
    }

    references
}

fn has_denial(source: &SourceIntention) -> bool {
    match source.rule() {
        Rule::Permissions(permissions) => permissions.iter().any(|permission| permission.action == Action::Deny),
        rule => rule.action() == Some(Action::Deny),
    }
}

/// Whether some calls go on to the service `name` of the entry, which is therefore no virtual one.
fn keeps_calls(name: &str, view: &Body) -> bool {
    let is_own = |service: &str| service.is_empty() || service == name;

    match view {
        Body::ServiceRouter(router) => {
            !router.routes.iter().any(|route| route.r#match.http.matches_all())
                || router.routes.iter().any(|route| is_own(&route.destination.service))
        }
        Body::ServiceSplitter(splitter) => {
            splitter.splits.iter().any(|split| is_own(&split.service) && split.weight > 0.0)
        }
        Body::ServiceResolver(resolver) => resolver.redirect.is_none() && resolver.failover.is_none(),
        _ => true,
    }
}

/// The services in this datacenter to which an entry sends calls. An empty name is its own.
fn local_targets(view: &Body) -> Vec<&String> {
    match view {
        Body::ServiceRouter(router) => router.routes.iter().map(|route| &route.destination.service).collect(),
        Body::ServiceSplitter(splitter) => {
            splitter.splits.iter().filter(|split| split.weight > 0.0).map(|split| &split.service).collect()
        }
        Body::ServiceResolver(resolver) => {
            let mut services = Vec::new();
            for failover in resolver.each_failover() {
                services
                    .extend(failover.targets.iter().filter(|target| target.is_local()).map(|target| &target.service));
                if failover.datacenters.is_empty() {
                    services.push(&failover.service);
                }
            }
            services.extend(resolver.redirect.iter().filter(|target| target.is_local()).map(|target| &target.service));
            services
        }
        _ => Vec::new(),
    }
}

/// The first JWT requirement in the normalized intentions `body` of which no provider `exists`, as a problem.
pub(crate) fn check_providers(body: &str, exists: impl Fn(&str) -> bool) -> Result<(), Problem> {
    if !intention_rule::may_require_jwt(body) {
        return Ok(());
    }

    let rules = Vec::from_iter(IntentionsBody::parse(body).sources.iter().map(SourceIntention::rule));

    for requirement in rules.iter().flat_map(Rule::jwts) {
        let names = Vec::from_iter(requirement.providers.iter().map(|provider| provider.name.as_str()));
        if !names.iter().any(|name| exists(&name.to_ascii_lowercase())) {
            let message = format!(
                "all requests that need a JWT of {:?} are denied, because no JWTProvider has that name: create it",
                names.join(" or ")
            );
            return Err(Problem::new(Reason::DeniesAll, message));
        }
    }
    Ok(())
}

impl Reference {
    pub(crate) fn service(&self) -> &str {
        &self.service
    }

    /// The kinds of entry that can send the calls on if no service has the name.
    pub(crate) fn routing_kinds(&self) -> &'static [Kind] {
        match self.role {
            Role::Target => &ROUTING_KINDS,
            Role::Remainder(Kind::ServiceRouter) => &ROUTING_KINDS[1..],
            Role::Remainder(Kind::ServiceSplitter) => &ROUTING_KINDS[2..],
            // Intentions and guards apply to the service at the end of a route, never to a name that only routes have.
            Role::Remainder(_) | Role::Guarded | Role::Caller => &[],
        }
    }
}

impl KnownServices<'_> {
    /// Reports a JWT provider of `resource` that is not stored.
    pub(super) fn check_providers(&self, resource: &Resource) -> Result<(), Problem> {
        let body = resource.body().filter(|_| resource.kind == Kind::ServiceIntentions).unwrap_or_default();
        check_providers(body, |name| {
            self.entries.get(&Kind::JwtProvider).is_some_and(|stored| stored.contains_key(name))
        })
    }

    /// Reports the first reference of `resource` that leads nowhere.
    pub(super) fn check(&self, resource: &Resource) -> Result<(), Problem> {
        let mut references = resource.desired.iter().flat_map(|desired| &desired.references);
        let exists = |reference: &&Reference| {
            self.has(&reference.service)
                || reference.routing_kinds().iter().any(|kind| self.has_entry(*kind, &reference.service))
        };
        let Some(Reference { service, role }) = references.find(|reference| !exists(reference)) else { return Ok(()) };

        let effect = match role {
            Role::Guarded => "this resource restricts no call",
            Role::Caller => "its source denies no call",
            Role::Target => "the calls that are sent there fail",
            Role::Remainder(_) => "the calls that this resource sends to no other service fail",
        };
        let service = self.shown(service);
        let message =
            format!("no mesh service is named {service:?}, so {effect}: correct the name, or deploy the service");
        Err(Problem::new(Reason::UnknownService, message))
    }

    /// `mesh_name` as a message prints it.
    pub(super) fn shown(&self, mesh_name: &str) -> String {
        shown(mesh_name, self.workloads.is_namespaced())
    }

    /// The guards that the stored entries give `service`.
    pub(super) fn guards(&self, service: &str) -> Guards {
        let global = self.stored(Kind::ProxyDefaults, PROXY_DEFAULTS_NAME);

        Guards::from_defaults(service, &global, &self.stored(Kind::ServiceDefaults, service))
    }

    /// The view of a stored entry, or the default without one.
    pub(super) fn stored<V: KindView>(&self, kind: Kind, name: &str) -> V {
        let body = self.entries.get(&kind).and_then(|stored| stored.get(name)?.body.as_deref());

        normalized::view(body.unwrap_or_default())
    }

    /// Whether `name` is a service, or has routes that may lead to one.
    pub(super) fn can_be_called(&self, name: &str) -> bool {
        self.has(name) || ROUTING_KINDS.iter().any(|kind| self.has_entry(*kind, name))
    }

    /// Reports a Service that has a name which `resource` restricts, but leads to pods of another name.
    pub(super) fn check_namesakes(&self, resource: &Resource) -> Result<(), Problem> {
        let references = resource.desired.iter().flat_map(|desired| &desired.references);

        for Reference { service: name, .. } in
            references.filter(|reference| matches!(reference.role, Role::Guarded | Role::Caller))
        {
            let (namespace, short) = match split(name) {
                Some(parts) if self.workloads.is_namespaced() => parts,
                _ if self.workloads.is_namespaced() => continue,
                _ => (self.workloads.namespace_of(name).unwrap_or(&resource.namespace), name.as_str()),
            };
            let Some(service) = self.workloads.services_in(namespace).iter().find(|service| service.name == short)
            else {
                continue;
            };

            let selected = self.pods.iter().filter(|pod| pod.namespace == namespace && service.selects(&pod.labels));
            let strangers = selected.filter(|pod| pod.services.iter().all(|(provided, _)| provided != name));
            if let Some(other) =
                strangers.filter_map(|pod| pod.identity.as_ref()).filter(|identity| *identity != name).min()
            {
                let other = self.shown(other);
                let name = self.shown(name);
                let message = format!(
                    "Service {namespace}/{short} selects pods of the service {other:?}, to which the rules for {name:?} do \
                     not apply: annotate them with lictor.dev/services: {short:?} and recreate them"
                );
                return Err(Problem::new(Reason::Bypassed, message));
            }
        }
        Ok(())
    }

    fn has_entry(&self, kind: Kind, name: &str) -> bool {
        self.entries.get(&kind).is_some_and(|stored| stored.contains_key(name))
    }

    fn has(&self, name: &str) -> bool {
        if let Some((namespace, WILDCARD)) = split(name) {
            let is_in_it = |service: &String| split(service).is_some_and(|(prefix, _)| prefix == namespace);
            return self.namespaces.contains_key(namespace) || self.catalog.iter().any(is_in_it);
        }

        let is_destination = || self.stored::<ServiceDefaults>(Kind::ServiceDefaults, name).destination.is_some();

        self.workloads.has(name) || self.catalog.contains(name) || is_destination() || self.is_scaled_to_zero(name)
    }

    /// Whether a Service has this name and no pod of the mesh. One that has such pods leads to another mesh name.
    fn is_scaled_to_zero(&self, name: &str) -> bool {
        let is_idle = |service: &CachedService| {
            !self.pods.iter().any(|pod| pod.namespace == service.namespace && service.selects(&pod.labels))
        };

        match split(name).filter(|_| self.workloads.is_namespaced()) {
            Some((namespace, name)) => {
                self.workloads.services_in(namespace).iter().any(|service| service.name == name && is_idle(service))
            }
            None if self.workloads.is_namespaced() => false,
            None => self.workloads.services().any(|service| service.name == name && is_idle(service)),
        }
    }
}
