//! Decides which cluster tests run concurrently, which run alone, and which only under `--full`.
//!
//! Entries are prefixes of test names. An entry that matches no test is an error, so a rename cannot disable it.

use anyhow::{Result, ensure};

/// Tests that measure time or saturate the machine. The other cluster tests mostly wait, so they run concurrently.
const ALONE: &[&str] = &[
    "blocking::",
    "certificates::",
    "corruption::",
    "descriptors::",
    "disk_use::",
    "dns::",
    "durability::",
    "failover::",
    "full_disk::",
    "half_open::",
    "leaders::",
    "out_of_memory::",
    "overload::",
    "power_cut::",
    "pressure::",
    "recovery::",
    "scaling::",
    "sizes::",
    "sync_error::",
    "upgrade::",
    "zones::",
];

/// Slow tests without a size, each with the tests of the same kind that stay in the default run.
const FULL_ONLY: &[(&str, &str)] = &[
    // Certificate rotation.
    ("certificates::", "https::"),
    // Disk errors.
    ("sync_error::", "full_disk::"),
    // Resource exhaustion.
    ("out_of_memory::", "descriptors::"),
    // Abusive clients.
    ("half_open::", "overload::"),
    ("pressure::", "overload::"),
    // Quorum recovery.
    ("recovery::recovery_from_newest_survivor", "peers_file::"),
    // Node identity.
    ("identities::node_id_is_unique", "identities::agent_restarts"),
    // Rolling restarts. They need the binaries of earlier releases.
    ("upgrade::", "failover::a_rolling_restart"),
    // The relay through another datacenter.
    ("relay::one_way", "relay::cut_off"),
    ("relay::server_of_", "relay::cut_off"),
    ("relay::switched_off", "relay::cut_off"),
    // Autopilot.
    ("zones::", "scaling::"),
];

/// The cluster tests, by how they run.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Schedule {
    pub(crate) concurrent: Vec<String>,
    pub(crate) alone: Vec<String>,
    /// Left to `--full`.
    pub(crate) deferred: Vec<String>,
}

/// Assigns each of the cluster tests to one group.
pub(crate) fn cluster(tests: Vec<String>, is_full: bool) -> Result<Schedule> {
    partition(tests, ALONE, FULL_ONLY, is_full)
}

fn partition(tests: Vec<String>, alone: &[&str], full_only: &[(&str, &str)], is_full: bool) -> Result<Schedule> {
    let is_full_only = |test: &str| full_only.iter().any(|(prefix, _)| test.starts_with(prefix));
    let mut stale: Vec<_> = alone.iter().chain(full_only.iter().map(|(prefix, _)| prefix)).collect();
    stale.retain(|prefix| !tests.iter().any(|test| test.starts_with(**prefix)));
    ensure!(stale.is_empty(), "no cluster test matches {stale:?}; update xtask/src/schedule.rs");
    for (prefix, substitute) in full_only {
        ensure!(
            tests.iter().any(|test| test.starts_with(substitute) && !is_full_only(test)),
            "{prefix:?} is left to --full, but the default run has no {substitute:?}; update xtask/src/schedule.rs"
        );
    }
    let mut schedule = Schedule::default();
    for test in tests {
        if !is_full && is_full_only(&test) {
            schedule.deferred.push(test);
        } else if alone.iter().any(|prefix| test.starts_with(prefix)) {
            schedule.alone.push(test);
        } else {
            schedule.concurrent.push(test);
        }
    }
    Ok(schedule)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn full_run_defers_nothing() {
        let schedule = |is_full| {
            let tests = names(&["dns::a", "wan_dns::b", "zones::c"]);
            partition(tests, &["dns::", "zones::"], &[("zones::", "dns::")], is_full).unwrap()
        };
        let concurrent = names(&["wan_dns::b"]);
        let small =
            Schedule { concurrent: concurrent.clone(), alone: names(&["dns::a"]), deferred: names(&["zones::c"]) };
        assert_eq!(schedule(false), small);
        assert_eq!(schedule(true), Schedule { concurrent, alone: names(&["dns::a", "zones::c"]), deferred: vec![] });
    }

    #[test]
    fn stale_prefix_is_an_error() {
        assert!(partition(names(&["dns::a"]), &["names::"], &[], false).is_err());
        assert!(partition(names(&["dns::a"]), &[], &[("zones::", "dns::")], true).is_err());
    }

    #[test]
    fn deferred_test_needs_a_substitute_in_the_default_run() {
        assert!(partition(names(&["a::x", "b::x"]), &[], &[("a::", "b::"), ("b::", "a::")], false).is_err());
    }
}
