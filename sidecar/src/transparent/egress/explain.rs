//! Decides about a host without a connection, for `kubectl lictor why`.

use std::net::{IpAddr, SocketAddr};

use lictor_pod::egress::{Case, Decision, Decisions};
use lictor_route_table::egress::{Connection, Greeting, Lookup, Mode, Selected, Verdict};
use lictor_runtime::Resolver;

use super::Egress;
use crate::transparent::dns;

/// The most addresses of a host that are examined.
const ADDRESSES_MAX: usize = 8;

impl Egress {
    /// What would happen if the application looked `host` up now, and dialled it. It records nothing.
    pub(crate) async fn explain(&self, host: &str, port: u16) -> Decisions {
        let policies = self.guard.policies();
        let mut decisions = Decisions::default();
        if policies.is_empty() {
            return decisions;
        }

        let mut addresses = self.look_up(host).await;
        let has_resolved = !addresses.is_empty();
        // A connection to loopback passes no sidecar.
        addresses.retain(|(address, _)| !address.is_loopback() && self.governs(SocketAddr::new(*address, port)));
        decisions.is_governed = !addresses.is_empty() || !has_resolved;
        decisions.is_enforced_by_admin = policies.is_enforced_by_admin();

        // An HTTP request has the address as its host.
        let stated = if host.parse::<IpAddr>().is_ok() { Greeting::Invalid } else { Greeting::Host(host.to_owned()) };
        for (address, lookup) in addresses.into_iter().take(ADDRESSES_MAX) {
            let mut lookups = self.guard.lookups_at(address);
            lookups.extend(lookup);

            for greeting in [&Greeting::Nameless, &stated] {
                let (decision, reason) = decide(&policies, Connection::new((address, port).into(), &lookups, greeting));
                decisions.cases.push(Case::new(address, *greeting == stated, decision, reason));
            }
        }
        decisions
    }

    /// The addresses of `host`, each with the lookup that the DNS relay would record.
    async fn look_up(&self, host: &str) -> Vec<(IpAddr, Option<Lookup>)> {
        // This also reads /etc/hosts, which the application consults without a query.
        let name = if host.parse::<IpAddr>().is_ok() { host.to_owned() } else { format!("{host}.") };
        let addresses = Resolver::from_system().resolve_host(&name).await.unwrap_or_default();

        let is_relayed = self.origin.redirects_dns && name != host && !is_in_hosts_file(host);
        let recorded = if is_relayed { dns::look_up(self, &name).await } else { None };
        match recorded {
            Some(answers) => {
                answers.addresses.into_iter().map(|(address, _)| (address, Some(answers.lookup.clone()))).collect()
            }
            None => addresses.into_iter().map(|address| (address, None)).collect(),
        }
    }
}

fn is_in_hosts_file(host: &str) -> bool {
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let entries = hosts.lines().filter_map(|line| line.split('#').next());

    entries.flat_map(|entry| entry.split_whitespace().skip(1)).any(|name| name.eq_ignore_ascii_case(host))
}

fn decide(policies: &Selected, connection: Connection<'_>) -> (Decision, String) {
    let denies = |mode| policies.decide(connection, mode) == Verdict::Denied;

    if denies(Mode::Enforce) {
        (Decision::Denied, policies.explain(connection, Mode::Enforce))
    } else if denies(Mode::Audit) {
        (Decision::Audited, policies.explain(connection, Mode::Audit))
    } else {
        (Decision::Allowed, policies.explain(connection, Mode::Audit))
    }
}
