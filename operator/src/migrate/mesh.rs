//! What the servers of one datacenter would store once the manifests are applied. Pure.

use std::collections::{BTreeMap, BTreeSet};

use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::{ConsulDatacenter, Decision, Naming, Profile};
use lictor_peering::mesh::{target_datacenter, target_peer};
use lictor_proxy_config::guards::{AUTHORIZER_NEEDS_HTTP, Authorizer, AuthorizerTarget, Guards};
use lictor_types::config_entry::{MESH_NAME, PROXY_DEFAULTS_NAME};
use lictor_types::intention::WILDCARD;
use lictor_types::intention_rule::Rule;
use lictor_types::namespaced::{dotted, split};
use lictor_types::policy::{
    self, Body, KindView, MutualTlsMode, ProxyDefaults, ResolverTarget, ServiceDefaults, ServiceResolver,
    TerminatingGateway,
};
use lictor_types::{Action, SourceIntention};

use super::input::Input;
use super::{Finding, Outcome, egress};
use crate::controllers::policy::normalized::{self, IntentionsBody};
use crate::controllers::policy::references::{self, Reference};
use crate::controllers::policy::resource::Resource;
use crate::controllers::policy::{guards, protocols, wildcards};
use crate::webhook::injector::Observed;

pub(super) const ALLOW_FIX: &str =
    "add a ServiceIntentions, or set spec.acl.defaultIntention: allow in the ConsulDatacenter";

/// The claims and config entries of a datacenter. All names are mesh names.
pub(super) struct Mesh<'a> {
    pub datacenter: &'a ConsulDatacenter,
    pub observed: Observed,
    /// The bodies of the accepted resources, by target.
    entries: BTreeMap<(Kind, String), Body>,
    /// The local sources of the accepted intentions, by destination.
    sources: BTreeMap<String, Vec<SourceIntention>>,
}

impl<'a> Mesh<'a> {
    pub(super) fn new(datacenter: &'a ConsulDatacenter) -> Self {
        Self { datacenter, observed: Observed::default(), entries: BTreeMap::new(), sources: BTreeMap::new() }
    }

    pub(super) fn is_of(&self, datacenter: &ConsulDatacenter) -> bool {
        std::ptr::eq(self.datacenter, datacenter)
    }

    /// `mesh_name` as a finding prints it.
    pub(super) fn shown(&self, mesh_name: &str) -> String {
        if self.datacenter.spec.naming() == Naming::Namespaced { dotted(mesh_name) } else { mesh_name.to_owned() }
    }

    /// Records an accepted resource.
    pub(super) fn store(&mut self, resource: &Resource) {
        let Some(body) = resource.body() else { return };

        self.entries.insert((resource.kind, resource.target.clone()), normalized::any_view(resource.kind, body));
        if resource.kind == Kind::ServiceIntentions {
            self.sources.insert(resource.target.clone(), IntentionsBody::parse(body).sources);
        }
    }

    /// What has no effect in an accepted resource.
    pub(super) fn warnings(&self, resource: &Resource, input: &Input) -> Vec<String> {
        let mut warnings = self.denied_by_gateway(resource);
        if let Some(body) = self.entries.get(&(resource.kind, resource.target.clone())) {
            warnings.extend(self.denied_authorizers(resource, body, input));
            warnings.extend(egress::warnings(self, resource, body));
        }
        if let Some(body) = resource.body().filter(|_| resource.kind == Kind::ServiceIntentions) {
            let exists = |name: &str| self.entries.contains_key(&(Kind::JwtProvider, name.to_owned()));
            warnings.extend(references::check_providers(body, exists).err().map(|problem| problem.message));
        }

        let service = &resource.target;
        let field = resource.desired.as_ref().ok().and_then(|desired| desired.http_field.as_ref());
        if let Some(field) = field.filter(|_| resource.kind != Kind::ServiceResolver && !self.is_http(resource, input))
        {
            let service = self.shown(service);
            warnings.push(format!("{field}: needs a ServiceDefaults that gives {service:?} an HTTP protocol"));
        }
        if self.mode(resource.kind, service) == Some(&MutualTlsMode::Permissive) && !self.allows_permissive() {
            let fix = "needs a Mesh resource that sets allowEnablingPermissiveMutualTLS";
            warnings.push(format!("spec.mutualTLSMode: {fix}; the servers reject the entry without it"));
        }
        warnings
    }

    /// A sidecar calls an authorizer in the mesh as its own service.
    fn denied_authorizers(&self, resource: &Resource, body: &Body, input: &Input) -> Vec<String> {
        let service = &resource.target;
        let guards = guards::of(service, body);
        if resource.kind == Kind::ServiceDefaults && !guards.authorizers.is_empty() && !self.is_http(resource, input) {
            return vec![format!("all calls are denied: {AUTHORIZER_NEEDS_HTTP}: set spec.protocol")];
        }

        let warning = |authorizer: &Authorizer| {
            let AuthorizerTarget::Service(name) = &authorizer.target else { return None };
            let is_denied = match resource.kind {
                Kind::ServiceDefaults => self.denies(service, name),
                _ => self.denies_all_by_default(name),
            };
            is_denied.then(|| {
                let name = self.shown(name);
                format!(
                    "no intention allows the calls to the authorizer {name:?}, so all requests are denied: {ALLOW_FIX}"
                )
            })
        };
        guards.authorizers.iter().filter_map(warning).collect()
    }

    /// Whether no request of `caller` passes.
    fn denies(&self, caller: &str, service: &str) -> bool {
        let default_allow = !self.is_default_deny();
        let callers = wildcards::patterns(caller);
        // The most specific destination that has a source for the caller decides.
        for destination in wildcards::patterns(service) {
            let Some(sources) = self.sources.get(&destination) else { continue };
            let named = |name: &String| sources.iter().find(|source| source.name == *name);
            if let Some(source) = callers.iter().find_map(named) {
                let some_pass = allows(source) || is_l7(source) && default_allow;
                return !some_pass;
            }
        }
        !default_allow
    }

    /// A line for each service that `resource` needs and that the input lacks, for each authorizer whose call is
    /// not followed, and for its ports.
    pub(super) fn unread_services(&self, resource: &Resource) -> Vec<String> {
        let Ok(desired) = &resource.desired else { return Vec::new() };
        let authorizers = desired.authorizers.iter().filter_map(|target| match target {
            AuthorizerTarget::Service(name) => Some(name.as_str()),
            _ => None,
        });
        let has_routes = |name: &str| {
            let kinds = [Kind::ServiceRouter, Kind::ServiceSplitter, Kind::ServiceResolver];
            kinds.into_iter().any(|kind| self.entries.contains_key(&(kind, name.to_owned())))
        };

        let has_guards = |name: &str| {
            let defaults = self.entries.get(&(Kind::ServiceDefaults, name.to_owned()));
            defaults.is_some_and(|body| guards::of(name, body) != Guards::default())
        };
        let owner = format!("{} {}", resource.kind.name(), resource.id());

        let mut lines = Vec::new();
        let is_routed = |reference: &&Reference| {
            reference
                .routing_kinds()
                .iter()
                .any(|kind| self.entries.contains_key(&(*kind, reference.service().to_owned())))
        };
        let referenced = desired.references.iter().filter(|reference| !is_routed(reference)).map(Reference::service);
        for name in referenced.chain(authorizers.clone().filter(|name| !has_routes(name))) {
            if !name.ends_with(WILDCARD) && !self.observed.claims.contains_key(name) {
                let name = self.shown(name);
                lines.push(format!("whether {name:?} of {owner} exists: its workload is not in the input"));
            }
        }
        for name in authorizers {
            let cause = if has_routes(name) || has_guards(name) {
                "it has routes or guards"
            } else if self.sources_of(name).any(|source| matches!(source.rule(), Rule::Ports { .. })) {
                "its intentions have ports"
            } else {
                continue;
            };
            let name = self.shown(name);
            lines.push(format!("whether the authorizer {name:?} of {owner} accepts calls: {cause}"));
        }

        if !desired.port_rules.is_empty() {
            lines.push(format!("whether the ports of {owner} open anything: that depends on the running pods"));
        }
        lines
    }

    /// The accepted terminating gateways.
    pub(super) fn terminating_gateways(&self) -> impl Iterator<Item = &TerminatingGateway> {
        self.entries.values().filter_map(TerminatingGateway::within)
    }

    /// The services of an ingress or terminating gateway to which no intention opens the way.
    fn denied_by_gateway(&self, resource: &Resource) -> Vec<String> {
        let gateway = &resource.target;
        let services: BTreeSet<&str> = match self.entries.get(&(resource.kind, gateway.clone())) {
            Some(Body::IngressGateway(gateway)) => gateway.names().collect(),
            Some(Body::TerminatingGateway(gateway)) => gateway.names().collect(),
            _ => return Vec::new(),
        };

        let warning = |service: &str| {
            let caller = match resource.kind {
                Kind::IngressGateway if service == WILDCARD && self.mentions(gateway) => return None,
                Kind::IngressGateway if self.denies_by_default(gateway, service) => {
                    format!("{:?}", self.shown(gateway))
                }
                Kind::TerminatingGateway if service != WILDCARD && self.denies_all_by_default(service) => {
                    "anyone".to_owned()
                }
                _ => return None,
            };
            let service = self.shown(service);
            Some(format!("no intention allows {caller} to call {service:?}, so the calls are denied: {ALLOW_FIX}"))
        };
        services.into_iter().filter_map(warning).collect()
    }

    /// The datacenters to which a resolver sends calls, with a peer as its [`target_datacenter`].
    pub(super) fn remote_targets(&self, resource: &Resource) -> BTreeSet<String> {
        let Some(resolver) = self.view::<ServiceResolver>(resource.kind, &resource.target) else {
            return BTreeSet::new();
        };
        let datacenter = |ResolverTarget { peer, datacenter, .. }: &ResolverTarget| {
            if peer.is_empty() { datacenter.clone() } else { target_datacenter(peer) }
        };

        let listed = resolver.each_failover().flat_map(|failover| failover.datacenters.clone());
        resolver.each_target().map(|target| datacenter(target)).chain(listed).filter(|name| !name.is_empty()).collect()
    }

    /// Notes what the calls of `subject` to another datacenter, or to a peer, need.
    pub(super) fn review_remote(&self, subject: &str, datacenter: &str, input: &Input, finding: &mut Finding) {
        let spec = &self.datacenter.spec;
        if let Some(peer) = target_peer(datacenter) {
            let mut peerings =
                input.objects.values().filter(|it| matches!(&*it.kind, "PeeringAcceptor" | "PeeringDialer"));
            let (result, fix) = match peerings.any(|it| it.name == peer) {
                true => (
                    Outcome::Warning,
                    "establish the peering again with a new token, since Consul's does not carry over",
                ),
                false => {
                    (Outcome::Unsupported, "the calls fail without a PeeringAcceptor or PeeringDialer of that name")
                }
            };
            return finding.note(result, format!("{subject} leads to the peer {peer:?}: {fix}"));
        }
        // A secondary does not list the other secondaries.
        let is_federated = spec.federation.primary.is_some()
            || spec.federation.secondaries.iter().any(|it| it.datacenter == datacenter);
        if datacenter != spec.datacenter && !is_federated {
            let message = format!(
                "{subject} leads to the datacenter {datacenter:?}, which must run Lictor and be in spec.federation; set \
                 spec.gateways.mesh.federation unless its pods are routable"
            );
            finding.note(Outcome::Warning, message);
        }
    }

    /// Whether the service accepts connections without mTLS.
    pub(super) fn is_permissive(&self, service: &str) -> bool {
        let mode = self.mode(Kind::ServiceDefaults, service).or(self.mode(Kind::ProxyDefaults, PROXY_DEFAULTS_NAME));

        mode == Some(&MutualTlsMode::Permissive) && self.allows_permissive()
    }

    /// Whether a resource is about the service, or an intention names it as a source.
    pub(super) fn mentions(&self, service: &str) -> bool {
        let is_of_service = |kind: &Kind| kind.entry_kind().is_some_and(|kind| kind.starts_with("service-"));

        self.entries.keys().any(|(kind, target)| is_of_service(kind) && target == service)
            || self.sources.values().flatten().any(|source| source.name == service)
    }

    /// Whether the call is denied only because no intention decides it. Without ACLs, Consul allows it.
    pub(super) fn denies_by_default(&self, caller: &str, service: &str) -> bool {
        let callers = wildcards::patterns(caller);
        let matches = |source: &SourceIntention| callers.iter().any(|caller| source.name.eq_ignore_ascii_case(caller));
        self.is_default_deny() && !self.sources_of(service).any(|it| matches(it) && (allows(it) || !is_l7(it)))
    }

    /// Whether no caller is allowed, although no intention says so.
    pub(super) fn denies_all_by_default(&self, service: &str) -> bool {
        !self.sources_of(service).any(allows) && self.denies_by_default(WILDCARD, service)
    }

    /// The intentions of a secondary are those of its primary, which may be in another cluster.
    fn is_default_deny(&self) -> bool {
        let spec = &self.datacenter.spec;
        spec.acl.default_intention == Decision::Deny && spec.federation.primary.is_none()
    }

    fn sources_of(&self, service: &str) -> impl Iterator<Item = &SourceIntention> {
        wildcards::patterns(service).into_iter().filter_map(|destination| self.sources.get(&destination)).flatten()
    }

    fn allows_permissive(&self) -> bool {
        self.view::<policy::Mesh>(Kind::Mesh, MESH_NAME).is_some_and(|mesh| mesh.allow_enabling_permissive_mutual_tls)
    }

    /// Whether the protocol of the resource's service is based on HTTP.
    fn is_http(&self, resource: &Resource, input: &Input) -> bool {
        let of_port = || {
            let (namespace, name) = split(&resource.target).unwrap_or((&resource.namespace, &resource.target));
            let service = input.services_in(namespace).iter().find(|service| service.name == name)?;
            protocols::of_port(service, service.ports.first()?)
        };
        let own = self.view::<ServiceDefaults>(Kind::ServiceDefaults, &resource.target).map(|own| own.protocol.clone());

        own.filter(|protocol| !protocol.is_empty())
            .or_else(|| of_port().filter(|_| self.datacenter.spec.profile == Profile::Kubernetes).map(str::to_owned))
            .or_else(|| self.view::<ProxyDefaults>(Kind::ProxyDefaults, PROXY_DEFAULTS_NAME)?.protocol())
            .is_some_and(|protocol| !protocol.is_empty() && protocol != "tcp")
    }

    /// The mTLS mode of an entry, if it sets one.
    fn mode(&self, kind: Kind, target: &str) -> Option<&MutualTlsMode> {
        let mode = match self.entries.get(&(kind, target.to_owned()))? {
            Body::ServiceDefaults(own) => &own.mutual_tls_mode,
            Body::ProxyDefaults(global) => &global.mutual_tls_mode,
            _ => return None,
        };

        Some(mode).filter(|mode| mode.is_set())
    }

    fn view<V: KindView>(&self, kind: Kind, target: &str) -> Option<&V> {
        V::within(self.entries.get(&(kind, target.to_owned()))?)
    }
}

/// A request that matches none of an L7 source's permissions gets the default.
fn is_l7(source: &SourceIntention) -> bool {
    matches!(source.rule(), Rule::Permissions(_))
}

fn allows(source: &SourceIntention) -> bool {
    match source.rule() {
        Rule::Permissions(permissions) => permissions.iter().any(|permission| permission.action == Action::Allow),
        rule => rule.action() != Some(Action::Deny),
    }
}
