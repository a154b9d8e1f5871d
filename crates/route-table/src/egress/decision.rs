//! Decides whether a connection may leave the cluster. The sidecar enforces this, and `why` reports it.
//!
//! Policies form two levels: those of the pod's namespace, and those of the admin namespaces. Within a level they add
//! up. A connection must pass each level that has a policy for the pod.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::index::IndexedPolicy;
use super::{Mode, Policy, Rule};

/// Marks a name of the cluster's own domain.
const SERVICE_LABEL: &str = ".svc.";
/// The 32-bit prime of FNV.
const HASH_FACTOR: u32 = 0x0100_0193;

/// The names under which DNS has returned an address: the question, and then the targets of its CNAME records.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lookup {
    names: Arc<str>,
    /// Whether the question is the full name of a Service. Anyone can have a name of that form in another domain.
    pub is_of_service: bool,
}

/// What the client's first bytes show.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Greeting {
    /// Another protocol, TLS without SNI, or nothing yet.
    Nameless,
    /// The SNI or the `Host` header, in lower case.
    Host(String),
    /// A malformed ClientHello, or an HTTP request that names no host or is for a proxy. It may reach any site.
    Invalid,
}

/// What is known about a connection.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Connection<'a> {
    pub address: SocketAddr,
    /// The lookups that have returned the address, newest last.
    pub lookups: &'a [Lookup],
    pub greeting: &'a Greeting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Verdict {
    Allowed,
    /// The greeting's host is allowed, and no lookup has returned the address.
    AllowedAtHost,
    Denied,
}

/// The policies that select one pod.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Selected {
    own: Vec<IndexedPolicy>,
    admin: Vec<IndexedPolicy>,
}

/// The decision of one level.
struct Finding<'a> {
    verdict: Verdict,
    /// The policy and the index of the rule that allows the connection.
    rule: Option<(&'a IndexedPolicy, usize)>,
    /// Whether the greeting's host is allowed, and the address is that of another host.
    is_misdirected: bool,
}

/// Whether a name may allow `address`. Whoever controls the name could otherwise reach the pod's own ports or its node's.
pub fn may_be_named(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };

    !(is_link_local || address.is_loopback() || address.is_unspecified())
}

impl Lookup {
    /// `names` are host names in lower case, separated by spaces.
    pub fn new(names: &str) -> Self {
        Self { names: names.into(), is_of_service: false }
    }

    pub fn as_str(&self) -> &str {
        &self.names
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.names.split(' ')
    }

    /// The name that a user would allow. An ExternalName Service or a search domain may have led to it.
    fn host(&self) -> &str {
        self.names().find(|name| !name.contains(SERVICE_LABEL)).or(self.names().next()).unwrap_or_default()
    }

    /// Whether the question was the Service that a client calls `host`: `db`, `db.shop`, or a longer form.
    fn is_service_named(&self, host: &str) -> bool {
        let question = self.names().next().unwrap_or_default();

        self.is_of_service && question.strip_prefix(host).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}

impl<'a> Connection<'a> {
    pub fn new(address: SocketAddr, lookups: &'a [Lookup], greeting: &'a Greeting) -> Self {
        Self { address, lookups, greeting }
    }

    /// `HOST:PORT`, or `ADDRESS:PORT` if only `networks` can allow the connection.
    pub(super) fn destination(&self) -> String {
        let lookups = self.lookups;
        let host = match self.greeting {
            Greeting::Nameless => lookups.last().map(Lookup::host),
            Greeting::Host(host) => {
                Some(lookups.iter().rfind(|lookup| lookup.is_service_named(host)).map_or(&**host, Lookup::host))
            }
            Greeting::Invalid => None,
        };

        match host.filter(|host| host.contains('.') && may_be_named(self.address.ip())) {
            Some(host) => format!("{host}:{}", self.address.port()),
            None => SocketAddr::new(self.address.ip().to_canonical(), self.address.port()).to_string(),
        }
    }
}

impl Selected {
    /// Retains the policies that select a pod of `namespace` with these mesh services.
    pub fn new([own, admin]: [&[Arc<Policy>]; 2], namespace: &str, services: &[String]) -> Self {
        let selects = |policy: &&Arc<Policy>| services.iter().any(|service| policy.selects(namespace, service));
        let select = |policies: &[Arc<Policy>]| policies.iter().filter(selects).map(IndexedPolicy::new).collect();

        Self { own: select(own), admin: select(admin) }
    }

    pub fn is_empty(&self) -> bool {
        self.own.is_empty() && self.admin.is_empty()
    }

    /// Whether an admin namespace enforces a policy, which alone opens anything under `meshDestinationsOnly`.
    pub fn is_enforced_by_admin(&self) -> bool {
        self.admin.iter().any(|policy| policy.mode == Mode::Enforce)
    }

    /// Whether an enforced policy has domain names, so that connections depend on the pod's lookups.
    pub fn enforces_names(&self) -> bool {
        self.policies().any(|policy| policy.mode == Mode::Enforce && policy.allow.iter().any(Rule::has_names))
    }

    /// A hash of the rules that list a name of `lookup`. `None` if there are none.
    pub fn listing(&self, lookup: &Lookup) -> Option<u32> {
        let mix = |hash: u32, value: u32| hash.wrapping_mul(HASH_FACTOR).wrapping_add(value);
        let rules = self.policies().zip(1..).flat_map(|(policy, number)| {
            policy.rules_listing(lookup.names()).map(move |position| mix(number, position as u32))
        });

        rules.reduce(mix)
    }

    /// `HOST:PORT`, with what a policy would have to list: the stated host, and once that is allowed, the dialled one.
    pub fn destination(&self, connection: Connection<'_>) -> String {
        let mut levels = self.levels(Mode::Audit);

        match levels.any(|level| decide(level, connection).is_misdirected) {
            true => Connection { greeting: &Greeting::Nameless, ..connection }.destination(),
            false => connection.destination(),
        }
    }

    /// The verdict of the enforced policies. With [`Mode::Audit`], the verdict if all were enforced.
    pub fn decide(&self, connection: Connection<'_>, mode: Mode) -> Verdict {
        self.levels(mode).map(|level| decide(level, connection).verdict).max().unwrap_or(Verdict::Allowed)
    }

    /// Names the policies that deny the connection, or else the rules that allow it.
    pub fn explain(&self, connection: Connection<'_>, mode: Mode) -> String {
        let mut allowing = Vec::new();
        for level in self.levels(mode) {
            let finding = decide(level.clone(), connection);
            let Some((policy, index)) = finding.rule else {
                let ids = Vec::from_iter(level.map(|policy| policy.id.as_str())).join(", ");
                let stated = connection.destination();
                let dialled = Connection { greeting: &Greeting::Nameless, ..connection }.destination();

                return match finding.is_misdirected {
                    true => format!("no rule of EgressPolicy {ids} allows {dialled}, which was dialled for {stated}"),
                    false => format!("no rule of EgressPolicy {ids} allows {stated}"),
                };
            };
            allowing.push(format!("spec.allow[{index}] of EgressPolicy {}", policy.id));
        }

        format!("{} is allowed by {}", connection.destination(), allowing.join(" and "))
    }

    fn policies(&self) -> impl Iterator<Item = &IndexedPolicy> {
        self.own.iter().chain(&self.admin)
    }

    /// The levels that have a policy which counts in `mode`.
    fn levels(&self, mode: Mode) -> impl Iterator<Item = impl Iterator<Item = &IndexedPolicy> + Clone> {
        let counts = move |policy: &&IndexedPolicy| mode == Mode::Audit || policy.mode == Mode::Enforce;
        let levels = [&self.admin, &self.own].map(|level| level.iter().filter(counts));

        levels.into_iter().filter(|level| level.clone().next().is_some())
    }
}

fn decide<'a>(level: impl Iterator<Item = &'a IndexedPolicy> + Clone, connection: Connection<'_>) -> Finding<'a> {
    let Connection { address, lookups, greeting } = connection;
    let find = |first_rule: &dyn Fn(&IndexedPolicy) -> Option<usize>| {
        level.clone().find_map(|policy| Some((policy, first_rule(policy)?)))
    };
    // `names` are separated by spaces.
    let rule_listing = |names: &str| {
        find(&|policy| {
            let rules = policy.rules_listing(names.split(' '));
            rules.filter(|position| policy.allow[*position].has_port(address.port())).min()
        })
    };
    let rule_of = |lookup: &Lookup| rule_listing(lookup.as_str());
    let finding = |rule: Option<_>| {
        let verdict = if rule.is_some() { Verdict::Allowed } else { Verdict::Denied };
        Finding { verdict, rule, is_misdirected: false }
    };

    if let Some(rule) = find(&|policy| policy.allow.iter().position(|rule| rule.allows_address(address))) {
        return finding(Some(rule));
    }
    if !may_be_named(address.ip()) {
        return finding(None);
    }

    let host = match greeting {
        Greeting::Host(host) => host,
        Greeting::Nameless => return finding(lookups.iter().find_map(rule_of)),
        Greeting::Invalid => return finding(None),
    };

    // Sites share addresses, so the host that the client names must be allowed too.
    match rule_listing(host) {
        Some(rule) if lookups.iter().any(|lookup| rule_of(lookup).is_some()) => finding(Some(rule)),
        Some(rule) if lookups.is_empty() => Finding { verdict: Verdict::AllowedAtHost, ..finding(Some(rule)) },
        // The client has chosen another host on purpose, so its bytes must not go to the stated one.
        Some(_) => Finding { is_misdirected: true, ..finding(None) },
        None => finding(lookups.iter().filter(|lookup| lookup.is_service_named(host)).find_map(rule_of)),
    }
}
