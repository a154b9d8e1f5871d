//! Decides from one round of probes which servers bootstrap a cluster, and which of them initializes it. Does no I/O.
//!
//! As in Consul, a server without `bootstrap_expect` counts toward the number that another expects, and so does any
//! number of extra servers. Unlike in Consul, servers with different numbers do not block each other: the smallest
//! number that is reached applies.
//!
//! Invariants
//! - Servers that see the same servers choose the same founders and the same initializer.
//! - A server that must not be counted leaves itself out of the `found` of its probe.

use std::collections::BTreeMap;

use lictor_types::rpc::{Probe, ServerAddress};

/// This server, and each other one that has responded.
pub(super) struct Servers<'a> {
    own: &'a Probe,
    /// By ID, including this server. One server can respond at a name and at an IP address.
    all: BTreeMap<&'a str, &'a Probe>,
}

impl<'a> Servers<'a> {
    pub(super) fn new(own: &'a Probe, probes: &'a [(String, Probe)]) -> Self {
        let others = probes.iter().map(|(_, probe)| probe);
        let all = others.chain([own]).map(|probe| (probe.server.id.as_str(), probe)).collect();

        Self { own, all }
    }

    /// The IDs of all of them, sorted.
    pub(super) fn ids(&self) -> Vec<String> {
        self.all.keys().map(|id| (*id).to_owned()).collect()
    }

    /// The voters of a new cluster, sorted by ID. This server reports them as its `found`.
    pub(super) fn founders(&self) -> Vec<ServerAddress> {
        // Released servers count only those with `bootstrap_expect`, and must arrive at the same set where that suffices.
        let needs_all =
            self.reached_expectation().is_none_or(|expect| self.expecting(expect).count() < expect as usize);
        let is_founder = |probe: &Probe| {
            let is_counted = may_count(probe) && (needs_all || probe.server.id == self.own.server.id);
            // A member of a cluster makes the set differ from that of a server which has not seen the cluster yet.
            probe.bootstrap_expect > 0 || probe.initialized || is_counted
        };

        self.all.values().filter(|probe| is_founder(probe)).map(|probe| probe.server.clone()).collect()
    }

    /// Whether this server is the one to initialize the cluster, and all other founders report the same set.
    pub(super) fn should_initialize(&self) -> bool {
        let initializer = self.reached_expectation().and_then(|expect| self.expecting(expect).next());
        if initializer.is_none_or(|probe| probe.server.id != self.own.server.id) {
            return false;
        }

        let founders = self.founders();
        let mut others = founders.iter().filter(|founder| founder.id != self.own.server.id);
        others.all(|founder| self.all[founder.id.as_str()].found == founders)
    }

    /// Whether one of them is no founder. It need not agree, although it may know of servers that this one does not.
    pub(super) fn has_bystander(&self) -> bool {
        self.founders().len() < self.all.len()
    }

    /// The smallest `bootstrap_expect` that the servers with that value, or with none, reach.
    pub(super) fn reached_expectation(&self) -> Option<u32> {
        let without = self.expecting(0).filter(|probe| may_count(probe)).count();
        let expectations = self.all.values().map(|probe| probe.bootstrap_expect);

        expectations.filter(|expect| *expect > 0 && self.expecting(*expect).count() + without >= *expect as usize).min()
    }

    /// Whether they have more than one value of `bootstrap_expect`.
    pub(super) fn have_different_expectations(&self) -> bool {
        let mut expectations = self.all.values().map(|probe| probe.bootstrap_expect).filter(|expect| *expect > 0);
        let first = expectations.next();

        expectations.any(|expect| Some(expect) != first)
    }

    fn expecting(&self, expect: u32) -> impl Iterator<Item = &Probe> {
        self.all.values().copied().filter(move |probe| probe.bootstrap_expect == expect)
    }
}

/// Whether a server without `bootstrap_expect` may count toward that of another.
pub(super) fn may_count(probe: &Probe) -> bool {
    probe.found.iter().any(|server| server.id == probe.server.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs two rounds among servers `a`, `b`, ... that all see each other. Each character of `expectations` is a
    /// `bootstrap_expect`, or `r` for a read replica. Returns each initializer with its founders.
    fn initializers(expectations: &str) -> Vec<String> {
        let mut probes = Vec::new();
        for (id, expect) in ('a'..).zip(expectations.chars()) {
            let id = id.to_string();
            let server = ServerAddress { name: id.parse().unwrap(), address: format!("{id}:8300"), id };
            let found = if expect == 'r' { Vec::new() } else { vec![server.clone()] };
            let bootstrap_expect = expect.to_digit(10).unwrap_or(0);
            probes.push((
                server.address.clone(),
                Probe { server, cluster_id: None, bootstrap_expect, found, initialized: false },
            ));
        }

        let first_round = probes.clone();
        for (_, probe) in &mut probes {
            probe.found = Servers::new(probe, &first_round).founders();
        }

        let initializing = probes.iter().filter(|(_, own)| Servers::new(own, &probes).should_initialize());
        let describe = |own: &Probe| {
            format!("{}: {}", own.server.id, String::from_iter(own.found.iter().map(|founder| &*founder.id)))
        };
        initializing.map(|(_, own)| describe(own)).collect()
    }

    #[test]
    fn one_server_initializes_once_an_expectation_is_reached() {
        for (expectations, expected) in [
            ("333", "a: abc"),
            ("030", "b: abc"),
            ("222", "a: abc"),
            ("0333", "b: bcd"),
            ("333r", "a: abc"),
            ("100", "a: a"),
            ("11", "a: ab"),
            ("331", "c: abc"),
            ("522", "b: abc"),
        ] {
            assert_eq!(initializers(expectations), [expected], "{expectations}");
        }
    }

    #[test]
    fn none_initializes_before_that() {
        for expectations in ["33", "30", "33r", "000", "335", "23"] {
            assert_eq!(initializers(expectations), [""; 0], "{expectations}");
        }
    }
}
