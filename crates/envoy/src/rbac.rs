//! Converts intentions to Envoy RBAC rules.
//!
//! Envoy only checks whether a policy matches, so the policy lists the exceptions to the default: what is allowed under
//! default deny, and what is denied under default allow. Permissions cannot depend on the caller, and a second policy
//! would make the encoding nondeterministic, so all conditions are principals of one policy.
//!
//! For TCP services, denied callers already fail the mTLS handshake. Envoy evaluates RBAC only once the client sends
//! data, and until then would forward the greeting of a server-first protocol, as databases use.
//!
//! Invariants
//! - A caller that is not a mesh service is denied, whatever the default.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use envoy_types::pb::envoy::config::rbac::v3::principal::{Authenticated, Identifier, Set};
use envoy_types::pb::envoy::config::rbac::v3::{Permission, Policy, Principal, Rbac, permission, rbac};
use envoy_types::pb::envoy::r#type::matcher::v3::string_matcher::MatchPattern;
use envoy_types::pb::envoy::r#type::matcher::v3::{PathMatcher, path_matcher};
use lictor_types::Action;
use lictor_types::intention::{HttpPermission, SourceIntention, WILDCARD, decide};

use crate::{ProxySnapshot, listeners, matchers};

const ANY_NAME: &str = "[^/]+";
/// Matches a character that no certificate contains.
const NO_NAME: &str = r"[^\x00-\xff]";

/// A regular expression for the SPIFFE IDs that may connect. For HTTP protocols any service may, because authorization
/// is per request.
pub(crate) fn callers(snapshot: &ProxySnapshot) -> String {
    let ProxySnapshot { intentions, trust_domain, default_allow, .. } = snapshot;
    if listeners::is_http(&snapshot.protocol()) {
        return id(trust_domain, ANY_NAME);
    }
    let may_call = |source: &str| {
        // L7 intentions cannot be evaluated here, so they deny.
        let allows = |it: &SourceIntention| it.permissions.is_empty() && it.action == Action::Allow;
        let destination = &snapshot.proxy.proxy.destination_service_name;
        decide(intentions, source, destination).map_or(*default_allow, |it| allows(&it.source))
    };
    let named = named(snapshot);
    let allowed = named.iter().filter(|name| may_call(name)).map(|name| matchers::literal(name));
    // No name is empty.
    let others = may_call(WILDCARD).then(|| any_but(&named.iter().map(String::as_str).chain([""]).collect::<Vec<_>>()));
    let names = [NO_NAME.to_owned()].into_iter().chain(allowed).chain(others).collect::<Vec<_>>().join("|");
    id(trust_domain, &names)
}

/// The RBAC rules for the proxy's service.
pub(crate) fn rules(snapshot: &ProxySnapshot) -> Rbac {
    let ProxySnapshot { intentions, trust_domain, default_allow, .. } = snapshot;
    if !listeners::is_http(&snapshot.protocol()) {
        return only(Action::Allow, vec![caller(&callers(snapshot))]);
    }
    let destination = &snapshot.proxy.proxy.destination_service_name;
    let default = if *default_allow { Action::Allow } else { Action::Deny };
    let decided_otherwise = |source: &str| {
        let intention = decide(intentions, source, destination);
        intention.map(|it| exceptions(&it.source, default)).unwrap_or_default()
    };

    let any_service = caller(&id(trust_domain, ANY_NAME));
    let mut principals = Vec::new();
    let mut others = vec![any_service.clone()];
    for name in named(snapshot) {
        let caller = caller(&id(trust_domain, &matchers::literal(&name)));
        principals.extend(decided_otherwise(&name).into_iter().map(|when| all([vec![caller.clone()], when].concat())));
        others.push(not(caller));
    }
    principals.extend(decided_otherwise(WILDCARD).into_iter().map(|when| all([others.clone(), when].concat())));
    if *default_allow {
        principals.push(not(any_service));
        return only(Action::Deny, principals);
    }
    only(Action::Allow, principals)
}

/// The sources named in intentions, lowercased because service names are case-insensitive. Names with a slash cannot
/// occur in a certificate.
fn named(snapshot: &ProxySnapshot) -> BTreeSet<String> {
    let names = snapshot.intentions.iter().map(|it| it.source.name.to_ascii_lowercase());
    names.filter(|name| name != WILDCARD && !name.contains('/')).collect()
}

/// A regular expression that matches anything but `names`. RE2 has no negative lookahead.
fn any_but(names: &[&str]) -> String {
    let mut longer: BTreeMap<char, Vec<&str>> = BTreeMap::new();
    for name in names {
        let mut letters = name.chars();
        if let Some(first) = letters.next() {
            longer.entry(first).or_default().push(letters.as_str());
        }
    }
    let of = |letter: &char| matchers::literal(&letter.to_string());
    let other = format!("[^/{}][^/]*", longer.keys().map(of).collect::<String>());
    let alike = longer.iter().map(|(first, rests)| of(first) + &any_but(rests));
    let ways = [other].into_iter().chain(alike).collect::<Vec<_>>().join("|");
    // It may end here if none of the names does.
    format!("(?:{ways}){}", if names.contains(&"") { "" } else { "?" })
}

/// Rules with a single policy.
fn only(action: Action, principals: Vec<Principal>) -> Rbac {
    let anything = Permission { rule: Some(permission::Rule::Any(true)) };
    let policy = Policy { permissions: vec![anything], principals, ..Policy::default() };
    // Envoy rejects a policy without principals. Omitting it is equivalent: no caller is allowed.
    let policies = Some(policy).filter(|it| !it.principals.is_empty());
    let action = match action {
        Action::Allow => rbac::Action::Allow,
        Action::Deny => rbac::Action::Deny,
    };
    Rbac {
        action: action.into(),
        policies: policies.map(|it| ("consul-intentions".to_owned(), it)).into_iter().collect::<HashMap<_, _>>(),
        audit_logging_options: None,
    }
}

/// A source's exceptions to the default. A request is one if it matches every principal in one of the lists.
fn exceptions(source: &SourceIntention, default: Action) -> Vec<Vec<Principal>> {
    if source.permissions.is_empty() {
        return if source.action == default { Vec::new() } else { vec![Vec::new()] };
    }
    let (mut exceptions, mut decided_before) = (Vec::new(), Vec::new());
    for permission in &source.permissions {
        let fits = all(conditions(&permission.http));
        if permission.action == default {
            decided_before.push(not(fits));
        } else {
            exceptions.push([vec![fits], decided_before.clone()].concat());
        }
    }
    exceptions
}

fn conditions(http: &HttpPermission) -> Vec<Principal> {
    let HttpPermission { path_exact, path_prefix, path_regex, header, methods } = http;
    let paths = [
        (!path_exact.is_empty()).then(|| MatchPattern::Exact(path_exact.clone())),
        (!path_prefix.is_empty()).then(|| MatchPattern::Prefix(path_prefix.clone())),
        (!path_regex.is_empty()).then(|| MatchPattern::SafeRegex(matchers::regex(path_regex))),
    ];
    let path =
        |pattern| Identifier::UrlPath(PathMatcher { rule: Some(path_matcher::Rule::Path(matchers::text(pattern))) });
    let headers = header.iter().map(matchers::header).chain(matchers::methods(methods));
    paths.into_iter().flatten().map(path).chain(headers.map(Identifier::Header)).map(principal).collect()
}

/// A regular expression for a service's SPIFFE ID in any datacenter. `name` is a case-insensitive pattern.
fn id(trust_domain: &str, name: &str) -> String {
    format!("spiffe://{}(/ap/default)?/ns/default/dc/[^/]+/svc/(?i:{name})", matchers::literal(trust_domain))
}

fn caller(id: &str) -> Principal {
    let id = matchers::text(MatchPattern::SafeRegex(matchers::regex(id)));
    principal(Identifier::Authenticated(Authenticated { principal_name: Some(id) }))
}

fn principal(identifier: Identifier) -> Principal {
    Principal { identifier: Some(identifier) }
}

fn not(it: Principal) -> Principal {
    principal(Identifier::NotId(Box::new(it)))
}

fn all(mut conditions: Vec<Principal>) -> Principal {
    match conditions.len() {
        0 => principal(Identifier::Any(true)),
        1 => conditions.remove(0),
        _ => principal(Identifier::AndIds(Set { ids: conditions })),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use envoy_types::pb::envoy::config::route::v3::HeaderMatcher;
    use envoy_types::pb::envoy::config::route::v3::header_matcher::HeaderMatchSpecifier;
    use envoy_types::pb::envoy::r#type::matcher::v3::StringMatcher;
    use lictor_types::intention::{HeaderPermission, IntentionPermission, precedence};
    use lictor_types::{Index, Intention};
    use regex::Regex;
    use serde_json::json;

    use super::*;
    use crate::testing::{TRUST_DOMAIN, settings, snapshot};

    struct Request<'a> {
        /// What the caller's certificate says.
        id: String,
        /// The service that it is, if it is one of the mesh.
        service: Option<&'a str>,
        path: &'a str,
        method: &'a str,
        /// What the header `x-role` says.
        role: Option<&'a str>,
    }

    /// A model of Envoy's RBAC evaluation, for the subset of rules used here.
    #[derive(Default)]
    struct Envoy(RefCell<HashMap<String, Regex>>);

    impl Envoy {
        fn lets_in(&self, rules: &Rbac, request: &Request<'_>) -> bool {
            let fits = rules.policies.values().any(|policy| {
                assert_eq!(policy.permissions, [Permission { rule: Some(permission::Rule::Any(true)) }]);
                policy.principals.iter().any(|it| self.is(it, request))
            });
            fits == (rules.action == i32::from(rbac::Action::Allow))
        }

        fn is(&self, principal: &Principal, request: &Request<'_>) -> bool {
            match principal.identifier.as_ref().unwrap() {
                Identifier::Any(any) => *any,
                Identifier::AndIds(Set { ids }) => ids.iter().all(|it| self.is(it, request)),
                Identifier::NotId(it) => !self.is(it, request),
                Identifier::Authenticated(it) => self.says(it.principal_name.as_ref().unwrap(), &request.id),
                Identifier::UrlPath(PathMatcher { rule: Some(path_matcher::Rule::Path(it)) }) => {
                    self.says(it, request.path)
                }
                Identifier::Header(it) => self.has(it, request),
                other => panic!("the evaluator does not support {other:?}"),
            }
        }

        fn has(&self, header: &HeaderMatcher, request: &Request<'_>) -> bool {
            let value = if header.name == ":method" { Some(request.method) } else { request.role };
            match (header.header_match_specifier.as_ref().unwrap(), value) {
                (HeaderMatchSpecifier::PresentMatch(true), value) => value.is_some() != header.invert_match,
                (HeaderMatchSpecifier::StringMatch(_), None) => false,
                (HeaderMatchSpecifier::StringMatch(it), Some(value)) => self.says(it, value) != header.invert_match,
                (other, _) => panic!("the evaluator does not support {other:?}"),
            }
        }

        fn says(&self, matcher: &StringMatcher, text: &str) -> bool {
            let lower = |text: &str| if matcher.ignore_case { text.to_ascii_lowercase() } else { text.to_owned() };
            let text = lower(text);
            match matcher.match_pattern.as_ref().unwrap() {
                MatchPattern::Exact(it) => text == lower(it),
                MatchPattern::Prefix(it) => text.starts_with(&lower(it)),
                MatchPattern::Suffix(it) => text.ends_with(&lower(it)),
                MatchPattern::Contains(it) => text.contains(&lower(it)),
                MatchPattern::SafeRegex(it) => self.fits(&it.regex, &text),
                MatchPattern::Custom(_) => panic!("the evaluator does not support extensions"),
            }
        }

        fn fits(&self, regex: &str, text: &str) -> bool {
            let mut cache = self.0.borrow_mut();
            let compiled = || Regex::new(&format!("^(?:{regex})$")).unwrap();
            cache.entry(regex.to_owned()).or_insert_with(compiled).is_match(text)
        }
    }

    /// A naive reference evaluation of the intentions.
    fn is_allowed(snapshot: &ProxySnapshot, sees_requests: bool, request: &Request<'_>) -> bool {
        let Some(service) = request.service else { return false };
        let of = |source: &str, destination: &str| {
            let names = |it: &Intention| [it.source.name.to_lowercase(), it.destination.to_lowercase()];
            snapshot.intentions.iter().find(|it| names(it) == [source, destination])
        };
        let of = [of(service, "web"), of("*", "web"), of(service, "*"), of("*", "*")];
        match of.into_iter().flatten().next().map(|it| &it.source) {
            None => snapshot.default_allow,
            Some(source) if source.permissions.is_empty() => source.action == Action::Allow,
            Some(_) if !sees_requests => false,
            Some(source) => {
                let first = source.permissions.iter().find(|it| is_meant(&it.http, request));
                first.map_or(snapshot.default_allow, |it| it.action == Action::Allow)
            }
        }
    }

    fn is_meant(http: &HttpPermission, request: &Request<'_>) -> bool {
        let path = match http {
            HttpPermission { path_regex, .. } if path_regex == "/[ab]" => ["/a", "/b"].contains(&request.path),
            HttpPermission { path_exact, path_prefix, .. } => {
                (path_exact.is_empty() || path_exact == request.path) && request.path.starts_with(path_prefix)
            }
        };
        let says = |header: &HeaderPermission| {
            let Some(role) = request.role else { return header.present && header.invert };
            let role = if header.ignore_case { role.to_lowercase() } else { role.to_owned() };
            let matches = header.present
                || role == header.exact
                || (!header.prefix.is_empty() && role.starts_with(&header.prefix))
                || (!header.suffix.is_empty() && role.ends_with(&header.suffix))
                || (!header.contains.is_empty() && role.contains(&header.contains))
                || (header.regex == "ad.*" && role.starts_with("ad"));
            matches != header.invert
        };
        let method = http.methods.is_empty() || http.methods.iter().any(|it| it == request.method);
        path && method && http.header.iter().all(says)
    }

    /// Choices that are the same in every run (Knuth's linear congruential generator).
    struct Choices(u64);

    impl Choices {
        fn below(&mut self, end: usize) -> usize {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) as usize % end
        }

        fn action(&mut self) -> Action {
            [Action::Allow, Action::Deny][self.below(2)]
        }

        fn http(&mut self) -> HttpPermission {
            let mut http = HttpPermission::default();
            match self.below(4) {
                0 => http.path_exact = "/a".into(),
                1 => http.path_prefix = "/a".into(),
                2 => http.path_regex = "/[ab]".into(),
                _ => {}
            }
            if self.below(3) == 0 {
                http.methods = vec!["GET".into(), "PUT".into()];
            }
            for _ in 0..self.below(3) {
                let mut header = HeaderPermission { name: "x-role".into(), ..HeaderPermission::default() };
                header.invert = self.below(3) == 0;
                match self.below(6) {
                    0 => header.present = true,
                    1 => header.exact = "admin".into(),
                    2 => header.prefix = "ad".into(),
                    3 => header.suffix = "min".into(),
                    4 => header.contains = "dmi".into(),
                    _ => header.regex = "ad.*".into(),
                }
                header.ignore_case = !header.present && header.regex.is_empty() && self.below(2) == 0;
                http.header.push(header);
            }
            http
        }

        fn intentions(&mut self) -> Vec<Intention> {
            let mut intentions = Vec::new();
            for destination in ["Web", "*", "db"] {
                for source in ["api", "A.i", "*"] {
                    if self.below(2) == 0 {
                        continue;
                    }
                    let permissions = if self.below(2) == 0 { 0 } else { 1 + self.below(4) };
                    let permission = |_| IntentionPermission { action: self.action(), http: self.http() };
                    let permissions = (0..permissions).map(permission).collect();
                    intentions.push(intention(source, destination, self.action(), permissions));
                }
            }
            intentions
        }
    }

    fn intention(source: &str, destination: &str, action: Action, permissions: Vec<IntentionPermission>) -> Intention {
        Intention {
            destination: destination.into(),
            source: SourceIntention {
                precedence: precedence(source, destination),
                permissions,
                ..SourceIntention::new(source, action)
            },
            create_index: Index(1),
            modify_index: Index(1),
            meta: std::collections::BTreeMap::new(),
        }
    }

    fn with_requests(mut snapshot: ProxySnapshot) -> ProxySnapshot {
        snapshot.proxy.proxy.config = settings(&json!({"protocol": "http"}));
        snapshot
    }

    /// Test callers: services, one of them in another datacenter, and IDs from outside the mesh.
    fn callers() -> Vec<(String, Option<&'static str>)> {
        let id = |domain: &str, datacenter: &str, service: &str| {
            format!("spiffe://{domain}/ns/default/dc/{datacenter}/svc/{service}")
        };
        vec![
            (id(TRUST_DOMAIN, "dc1", "api"), Some("api")),
            (id(TRUST_DOMAIN, "dc2", "api"), Some("api")),
            (id(&format!("{TRUST_DOMAIN}/ap/default"), "dc1", "api"), Some("api")),
            (id(TRUST_DOMAIN, "dc1", "API"), Some("api")),
            (id(TRUST_DOMAIN, "dc1", "a.i"), Some("a.i")),
            (id(TRUST_DOMAIN, "dc1", "ap"), Some("ap")),
            (id(TRUST_DOMAIN, "dc1", "apis"), Some("apis")),
            (id("elsewhere.consul", "dc1", "api"), None),
            (id(TRUST_DOMAIN, "dc1", ""), None),
            (format!("spiffe://{TRUST_DOMAIN}/agent/client/dc/dc1/id/api"), None),
            (String::new(), None),
        ]
    }

    #[test]
    fn rbac_agrees_with_intentions() {
        let (envoy, callers, mut choices) = (Envoy::default(), callers(), Choices(1));
        let (mut let_in, mut refused) = (0, 0);
        for case in 0..1_500 {
            let snapshot =
                ProxySnapshot { intentions: choices.intentions(), default_allow: case % 2 == 0, ..snapshot() };
            for sees_requests in [false, true] {
                let snapshot = if sees_requests { with_requests(snapshot.clone()) } else { snapshot.clone() };
                let (rules, may_connect) = (rules(&snapshot), super::callers(&snapshot));
                assert!(rules.policies.len() < 2, "the order of bytes is random");
                for (id, service) in &callers {
                    for _ in 0..4 {
                        let request = Request {
                            id: id.clone(),
                            service: *service,
                            path: ["/a", "/ab", "/b", "/c"][choices.below(4)],
                            method: ["GET", "POST"][choices.below(2)],
                            role: [None, Some("admin"), Some("ADMIN"), Some("guest")][choices.below(4)],
                        };
                        let expected = is_allowed(&snapshot, sees_requests, &request);
                        *(if expected { &mut let_in } else { &mut refused }) += 1;
                        let connects = if sees_requests { service.is_some() } else { expected };
                        assert_eq!(envoy.fits(&may_connect, id), connects, "case {case}: {id}, {may_connect}");
                        let Request { path, method, role, .. } = request;
                        assert_eq!(
                            envoy.lets_in(&rules, &request),
                            expected,
                            "case {case}: {id} asks {method} {path} as {role:?}; {:#?}",
                            snapshot.intentions
                        );
                    }
                }
            }
        }
        assert!(let_in > 10_000 && refused > 10_000, "{let_in} were let in, {refused} refused");
    }

    #[test]
    fn default_policy_applies_only_to_mesh_services() {
        let envoy = Envoy::default();
        for default_allow in [false, true] {
            let rules = rules(&with_requests(ProxySnapshot { default_allow, ..snapshot() }));
            for (id, service) in callers() {
                let request = Request { id, service, path: "/", method: "GET", role: None };
                assert_eq!(envoy.lets_in(&rules, &request), default_allow && service.is_some(), "{}", request.id);
            }
        }
    }
}
