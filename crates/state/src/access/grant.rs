//! Evaluates a token's combined rules from all its policies, roles and identities.
//!
//! An exact match overrides a prefix match, and the longest prefix wins. Among equally specific rules, deny wins, then
//! the higher access level. It does not matter which policy a rule comes from.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_types::access::{Level, Rule};
use lictor_types::acl::{GLOBAL_MANAGEMENT, Link, NodeIdentity, Policy, Role, ServiceIdentity, TemplatedPolicy};
use lictor_types::config_entry::ConfigKind;
use lictor_types::intention::WILDCARD;
use lictor_types::namespace_wildcard::namespace_of;
use lictor_types::{Access, Resource, Token};

use super::viewer::Viewer;
use crate::store::Store;

/// What follows a service's name in the name of its sidecar proxy.
pub(super) const SIDECAR_SUFFIX: &str = "-sidecar-proxy";

/// A token's permissions at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Grant {
    /// Unrestricted access.
    Everything,
    /// Access as determined by rules.
    Rules(Arc<RuleBook>),
}

/// The sources of a token's rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RuleBook {
    sources: Vec<Source>,
    /// The local datacenter, for identities that are scoped to datacenters.
    here: Arc<str>,
    /// Allows whatever no rule matches, except access to the ACL tables.
    default_allow: bool,
    limits: Limits,
    viewer: Option<Arc<Viewer>>,
}

/// The rules of the token's own identities that do not count for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Limits {
    /// Write on its services and their sidecar proxies.
    pub(super) no_service_writes: bool,
    /// Read on all services and nodes.
    pub(super) no_catalog_reads: bool,
}

impl Limits {
    fn exclude(self, rule: &RuleRef<'_>) -> bool {
        self.no_service_writes && rule.resource == Resource::Service && rule.level == Level::Write
            || self.no_catalog_reads && rule.is_prefix
    }
}

/// A row that contributes rules.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    Policy(Arc<Policy>),
    /// A role's identities and templated policies.
    Role(Arc<Role>),
    /// A token's identities and templated policies.
    Token(Arc<Token>),
}

/// A borrowed rule from any source.
#[derive(Clone, Copy, Debug)]
struct RuleRef<'a> {
    resource: Resource,
    name: &'a str,
    /// A suffix appended to the name. Exact rules only.
    suffix: &'static str,
    is_prefix: bool,
    level: Level,
}

impl<'a> From<&'a Rule> for RuleRef<'a> {
    fn from(rule: &'a Rule) -> Self {
        let Rule { resource, name, is_prefix, level } = rule;
        Self { resource: *resource, name, suffix: "", is_prefix: *is_prefix, level: *level }
    }
}

/// Whether names of this resource are case-insensitive.
fn ignores_case(resource: Resource) -> bool {
    matches!(resource, Resource::Agent | Resource::Node | Resource::Session | Resource::Service | Resource::Intention)
}

/// Whether `text` starts with `start`, optionally ignoring case.
fn begins(text: &str, start: &str, ignores_case: bool) -> bool {
    match text.as_bytes().get(..start.len()) {
        Some(head) if ignores_case => head.eq_ignore_ascii_case(start.as_bytes()),
        Some(head) => head == start.as_bytes(),
        None => false,
    }
}

impl RuleRef<'_> {
    fn covers(&self, name: &str) -> bool {
        let ignores_case = ignores_case(self.resource);
        if self.is_prefix {
            return begins(name, self.name, ignores_case);
        }
        name.len() == self.name.len() + self.suffix.len()
            && begins(name, self.name, ignores_case)
            && begins(&name[self.name.len()..], self.suffix, ignores_case)
    }

    /// The rule's precedence. The highest matching rule wins.
    fn rank(&self) -> (bool, usize, Level) {
        (!self.is_prefix, self.name.len() + self.suffix.len(), self.level)
    }
}

/// The rules of a service identity, as in Consul: write on the service and its sidecar proxy, read on potential
/// upstreams.
fn of_service(identity: &ServiceIdentity) -> impl Iterator<Item = RuleRef<'_>> {
    let name = identity.service_name.as_str();
    let exact = |resource, suffix, level| RuleRef { resource, name, suffix, is_prefix: false, level };
    let all = |resource| RuleRef { resource, name: "", suffix: "", is_prefix: true, level: Level::Read };
    [
        exact(Resource::Service, "", Level::Write),
        exact(Resource::Service, SIDECAR_SUFFIX, Level::Write),
        exact(Resource::Intention, "", Level::Read),
        all(Resource::Service),
        all(Resource::Node),
    ]
    .into_iter()
}

/// The rules of a node identity, as in Consul.
fn of_node(identity: &NodeIdentity) -> impl Iterator<Item = RuleRef<'_>> {
    let services = RuleRef { resource: Resource::Service, name: "", suffix: "", is_prefix: true, level: Level::Read };
    [writes_own(Resource::Node, &identity.node_name), services].into_iter()
}

fn writes_own(resource: Resource, name: &str) -> RuleRef<'_> {
    RuleRef { resource, name, suffix: "", is_prefix: false, level: Level::Write }
}

/// Whether something scoped to `datacenters` applies in `here`.
fn counts_in(datacenters: &[String], here: &str) -> bool {
    datacenters.is_empty() || datacenters.iter().any(|it| it.eq_ignore_ascii_case(here))
}

impl Source {
    /// Calls `with` for each rule that applies in the datacenter `here`.
    fn each<'a>(&'a self, here: &str, limits: Limits, with: &mut dyn FnMut(RuleRef<'a>)) {
        let (services, nodes, templated): (&[ServiceIdentity], &[NodeIdentity], &[TemplatedPolicy]) = match self {
            Self::Policy(policy) => return policy.access.iter().map(RuleRef::from).for_each(with),
            Self::Role(it) => (&it.service_identities, &it.node_identities, &it.templated_policies),
            Self::Token(it) => (&it.service_identities, &it.node_identities, &it.templated_policies),
        };
        let services = services.iter().filter(|it| counts_in(&it.datacenters, here)).flat_map(of_service);
        let is_here = |it: &&NodeIdentity| it.datacenter.is_empty() || it.datacenter.eq_ignore_ascii_case(here);
        let counts = |rule: &RuleRef<'_>| !(matches!(self, Self::Token(_)) && limits.exclude(rule));
        services.chain(nodes.iter().filter(is_here).flat_map(of_node)).filter(counts).for_each(&mut *with);
        let templated = templated.iter().filter(|it| counts_in(&it.datacenters, here));
        templated.flat_map(|it| &it.access).map(RuleRef::from).for_each(&mut *with);
        // A login token also grants write on its node's agent.
        if let Self::Token(token) = self
            && let Some(node) = &token.login_node
        {
            with(writes_own(Resource::Agent, node));
        }
    }
}

impl Grant {
    /// The permissions of `token` in the datacenter `here`. Without a token, only the default policy applies.
    pub(crate) fn of(store: &Store, token: Option<&Arc<Token>>, here: &Arc<str>, default_allow: bool) -> Self {
        let mut sources = Vec::new();
        let limits = Limits::default();
        let viewer = token.and_then(|token| Viewer::of(store, token)).map(Arc::new);
        let book = |sources| {
            Self::Rules(Arc::new(RuleBook { sources, here: Arc::clone(here), default_allow, limits, viewer }))
        };
        let Some(token) = token else { return book(sources) };
        let roles: Vec<&Arc<Role>> = token.roles.iter().filter_map(|link| store.roles.get(&link.id)).collect();
        let links = token.policies.iter().chain(roles.iter().flat_map(|role| &role.policies));
        for Link { id, .. } in links {
            if id == GLOBAL_MANAGEMENT {
                return Self::Everything;
            }
            let policy = store.policy(id).filter(|policy| counts_in(&policy.datacenters, here));
            sources.extend(policy.cloned().map(Source::Policy));
        }
        sources.extend(roles.into_iter().map(|role| Source::Role(Arc::clone(role))));
        sources.push(Source::Token(Arc::clone(token)));
        book(sources)
    }

    /// The token, if a node's login created it and its access is not unrestricted.
    pub(super) fn login_token(&self) -> Option<&Token> {
        let Self::Rules(book) = self else { return None };
        match book.sources.last() {
            Some(Source::Token(token)) if token.login_node.is_some() => Some(token),
            _ => None,
        }
    }

    pub(super) fn viewer(&self) -> Option<&Viewer> {
        let Self::Rules(book) = self else { return None };
        book.viewer.as_deref()
    }

    /// These permissions under other limits. `None` if that changes nothing.
    pub(super) fn with_limits(&self, limits: Limits) -> Option<Self> {
        let Self::Rules(book) = self else { return None };
        (book.limits != limits).then(|| Self::Rules(Arc::new(RuleBook { limits, ..RuleBook::clone(book) })))
    }

    /// Whether `access` to the named resource is granted.
    pub(crate) fn permits(&self, resource: Resource, name: &str, access: Access) -> bool {
        match self {
            Self::Everything => true,
            Self::Rules(book) => book.permits(resource, name, access),
        }
    }

    pub(super) fn writes_any_service(&self) -> bool {
        let Self::Rules(book) = self else { return true };
        book.permits_any(Resource::Service, Access::Write)
    }

    /// The policies that apply. Unrestricted access has none.
    pub(super) fn policies(&self) -> impl Iterator<Item = &Policy> {
        let sources = if let Self::Rules(book) = self { &book.sources[..] } else { &[] };
        sources.iter().filter_map(|source| if let Source::Policy(policy) = source { Some(&**policy) } else { None })
    }

    /// Whether `access` to everything of this kind is granted.
    pub(crate) fn permits_all(&self, resource: Resource, access: Access) -> bool {
        match self {
            Self::Everything => true,
            Self::Rules(book) => book.permits_under(resource, "", access),
        }
    }
}

impl RuleBook {
    fn permits(&self, resource: Resource, name: &str, access: Access) -> bool {
        match (resource, access) {
            _ if self.viewer.as_ref().is_some_and(|it| it.permits(resource, name, access, self.limits)) => true,
            (Resource::Acl, _) => self.level(resource, name).is_some_and(|level| level.grants(access)),
            (Resource::KeyPrefix, _) => self.permits_under(Resource::Key, name, access),
            // Wildcard intentions affect every service: writing needs access to all, reading to any.
            (Resource::Intention, Access::Write) if name == WILDCARD || namespace_of(name).is_some() => {
                self.permits_under(resource, name.trim_end_matches(WILDCARD), access)
            }
            (Resource::Intention, _) if name == WILDCARD => self.default_allow || self.permits_any(resource, access),
            // Any service must be able to read the JWT providers that authenticate its callers.
            (Resource::Mesh, Access::Read)
                if name == ConfigKind::JwtProvider.as_str() && self.permits_any(Resource::Service, Access::Write) =>
            {
                true
            }
            (Resource::Mesh, _) => {
                let level = self.level(resource, "").or_else(|| self.level(Resource::Operator, ""));
                level.map_or(self.default_allow, |level| level.grants(access))
            }
            _ => self.level(resource, name).map_or(self.default_allow, |level| level.grants(access)),
        }
    }

    fn each<'a>(&'a self, resource: Resource, with: &mut dyn FnMut(RuleRef<'a>)) {
        for source in &self.sources {
            source.each(&self.here, self.limits, &mut |rule| {
                if rule.resource == resource {
                    with(rule);
                }
            });
        }
    }

    /// The level of the most specific rule that matches `name`, if any.
    fn level(&self, resource: Resource, name: &str) -> Option<Level> {
        let mut closest: Option<RuleRef<'_>> = None;
        self.each(resource, &mut |rule| {
            if rule.covers(name) && closest.is_none_or(|it| rule.rank() > it.rank()) {
                closest = Some(rule);
            }
        });
        closest.map(|rule| rule.level)
    }

    fn permits_any(&self, resource: Resource, access: Access) -> bool {
        let mut found = false;
        self.each(resource, &mut |rule| found |= rule.level.grants(access));
        found
    }

    /// Whether `access` is granted for every possible name with the prefix `start`. Both the rule covering the prefix
    /// and all rules beneath it must grant it.
    fn permits_under(&self, resource: Resource, start: &str, access: Access) -> bool {
        let mut above: Option<RuleRef<'_>> = None;
        let mut under: BTreeMap<(&str, &str, bool), Level> = BTreeMap::new();
        self.each(resource, &mut |rule| {
            if rule.is_prefix && rule.covers(start) && above.is_none_or(|it| rule.rank() > it.rank()) {
                above = Some(rule);
            }
            if begins(rule.name, start, ignores_case(resource)) {
                let level = under.entry((rule.name, rule.suffix, rule.is_prefix)).or_insert(rule.level);
                *level = rule.level.max(*level);
            }
        });
        above.map_or(self.default_allow, |rule| rule.level.grants(access))
            && under.values().all(|level| level.grants(access))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn book(default_allow: bool, policies: &[&[Rule]]) -> RuleBook {
        let source = |rules: &&[Rule]| Source::Policy(Arc::new(Policy { access: rules.to_vec(), ..Policy::default() }));
        RuleBook { sources: policies.iter().map(source).collect(), default_allow, ..RuleBook::default() }
    }

    fn key(name: &str, level: Level) -> Rule {
        Rule::exact(Resource::Key, name, level)
    }

    fn keys(start: &str, level: Level) -> Rule {
        Rule::prefix(Resource::Key, start, level)
    }

    #[test]
    fn most_specific_rule_wins_across_policies() {
        let rules = [keys("", Level::Read), keys("app/", Level::Write), key("app/secret", Level::Deny)];
        for policies in [vec![&rules[..]], rules.chunks(1).collect(), rules.chunks(1).rev().collect()] {
            let book = book(false, &policies);
            let permits = |name: &str, access| book.permits(Resource::Key, name, access);
            assert!(permits("other", Access::Read) && !permits("other", Access::Write));
            assert!(permits("app/x", Access::Write) && permits("app/secret2", Access::Write));
            assert!(!permits("app/secret", Access::Read) && !permits("app/secret", Access::Write));
        }
    }

    #[test]
    fn equal_rules_prefer_deny_then_higher_level() {
        let one = |level| [key("a", level)];
        let (deny, read, write) = (one(Level::Deny), one(Level::Read), one(Level::Write));
        assert!(!book(true, &[&write, &deny]).permits(Resource::Key, "a", Access::Read));
        assert!(book(false, &[&write, &read]).permits(Resource::Key, "a", Access::Write));
        assert!(book(false, &[&read, &write]).permits(Resource::Key, "a", Access::Write));
    }

    #[test]
    fn tree_write_requires_write_on_every_possible_key() {
        let tree = |book: &RuleBook, start: &str| book.permits(Resource::KeyPrefix, start, Access::Write);
        let mixed = book(false, &[&[keys("a/", Level::Write), key("a/b/c", Level::Read)]]);
        assert!(tree(&mixed, "a/x") && !tree(&mixed, "a/") && !tree(&mixed, "a/b") && !tree(&mixed, ""));
        let overruled =
            book(false, &[&[keys("a/", Level::Write), keys("a/b", Level::Read)], &[keys("a/b", Level::Write)]]);
        assert!(tree(&overruled, "a/"));
        assert!(!tree(&book(false, &[&[key("a", Level::Write)]]), "a"), "an exact rule does not match by prefix");
        assert!(tree(&book(true, &[]), "") && !tree(&book(true, &[&[key("x", Level::Deny)]]), ""));
    }

    #[test]
    fn denial_cannot_be_bypassed_by_case() {
        let rules =
            [Rule::prefix(Resource::Service, "", Level::Write), Rule::exact(Resource::Service, "db", Level::Deny)];
        let book = book(true, &[&rules]);
        assert!(book.permits(Resource::Service, "web", Access::Write));
        assert!(!book.permits(Resource::Service, "DB", Access::Read));
        assert!(!book.permits_under(Resource::Service, "", Access::Read));
    }

    #[test]
    fn mesh_falls_back_to_operator_and_acl_has_no_fallback() {
        let operator = book(false, &[&[Rule::exact(Resource::Operator, "", Level::Write)]]);
        assert!(operator.permits(Resource::Mesh, "", Access::Write));
        assert!(!operator.permits(Resource::Keyring, "", Access::Read));
        let both = [Rule::exact(Resource::Operator, "", Level::Write), Rule::exact(Resource::Mesh, "", Level::Read)];
        assert!(!book(false, &[&both]).permits(Resource::Mesh, "", Access::Write));
        assert!(!book(true, &[]).permits(Resource::Acl, "", Access::Read));
        assert!(book(true, &[]).permits(Resource::Keyring, "", Access::Write));
    }
}
