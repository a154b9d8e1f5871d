//! The benchmark rows and Lictor's targets.

/// The unit in which a row's results are stored and printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    PerSecond,
    Millis,
    Seconds,
    /// Of one core.
    Percent,
    /// 1,000,000 bytes
    Megabytes,
    /// 1,000 bytes
    Kilobytes,
}

impl Unit {
    pub(crate) fn show(self, value: f64) -> String {
        let suffix = match self {
            Self::PerSecond => "/s",
            Self::Millis => " ms",
            Self::Seconds => " s",
            Self::Percent => " %",
            Self::Megabytes => " MB",
            Self::Kilobytes => " kB",
        };
        crate::report::number(value, self.digits()) + suffix
    }

    /// The decimal places that [`Self::show`] prints.
    pub(crate) fn digits(self) -> usize {
        match self {
            Self::PerSecond => 0,
            Self::Megabytes | Self::Kilobytes => 1,
            Self::Millis | Self::Seconds | Self::Percent => 2,
        }
    }
}

/// Lictor's target, relative to results of the same run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    /// No target.
    None,
    /// At least this multiple of Consul's result.
    Consul(f64),
    /// At most this share of Consul's.
    ShareOfConsul(f64),
    /// At most this share of etcd's.
    ShareOfEtcd(f64),
    /// At least this share of Lictor's result in another row.
    ShareOfOwn(f64, &'static str),
    /// At most this multiple of Lictor's result in another row.
    TimesOwn(f64, &'static str),
    /// At most this.
    AtMost(f64),
    /// At least this.
    AtLeast(f64),
}

/// Which setting a row is measured in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    /// Three servers, all three systems alive, in interleaved rounds.
    Cluster,
    /// Three servers, of which the leader is killed.
    Failover,
    /// One server, freshly started.
    Single,
    /// A client agent with three servers behind it.
    Agent,
    /// A client agent, and one server with a million keys.
    Listing,
    /// Three fresh servers under the load of a large mesh.
    Mesh,
}

/// One row.
pub(crate) struct Row {
    /// The name for `--only`.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) unit: Unit,
    pub(crate) target: Target,
    pub(crate) setting: Setting,
}

const fn row(name: &'static str, title: &'static str, unit: Unit, target: Target, setting: Setting) -> Row {
    Row { name, title, unit, target, setting }
}

use Setting::{Agent, Cluster, Failover, Listing, Mesh, Single};
use Unit::{Kilobytes, Megabytes, Millis, PerSecond, Percent, Seconds};

/// All rows, in table order.
pub(crate) const ROWS: &[Row] = &[
    row("put-leader", "PUT at the leader, 64 connections", PerSecond, Target::None, Cluster),
    row("put-follower", "PUT via a follower, 64 connections", PerSecond, Target::None, Cluster),
    row("put-single", "PUT of one client alone at the leader, p50", Millis, Target::None, Cluster),
    row("get-leader", "GET default at the leader, 64 connections", PerSecond, Target::Consul(5.0), Cluster),
    row("get-follower", "GET default at a follower, 64 connections", PerSecond, Target::Consul(3.0), Cluster),
    row(
        "consistent-leader",
        "GET ?consistent at the leader, 64 connections",
        PerSecond,
        Target::ShareOfOwn(0.8, "get-leader"),
        Cluster,
    ),
    row(
        "consistent-follower",
        "GET ?consistent at a follower, 64 connections",
        PerSecond,
        Target::ShareOfOwn(0.8, "get-follower"),
        Cluster,
    ),
    row("stale-follower", "GET ?stale at a follower, 64 connections", PerSecond, Target::None, Cluster),
    row("health-100", "health read of 100 instances, 16 connections", PerSecond, Target::Consul(10.0), Cluster),
    row("health-1000", "health read of 1,000 instances, 16 connections", PerSecond, Target::Consul(20.0), Cluster),
    row("register", "catalog registration, 64 connections", PerSecond, Target::Consul(6.0), Cluster),
    row("watchers", "5,000 watchers of one key: write to last response", Millis, Target::ShareOfEtcd(0.5), Cluster),
    row(
        "health-watchers-1000",
        "1,000 watchers of a service's health: write to last response",
        Millis,
        Target::ShareOfConsul(0.2),
        Cluster,
    ),
    row(
        "health-watchers-5000",
        "5,000 watchers of a service's health: write to last response",
        Millis,
        Target::ShareOfConsul(0.2),
        Cluster,
    ),
    row("leaf", "leaf certificates at the leader, 64 connections", PerSecond, Target::AtLeast(2000.0), Cluster),
    row(
        "memory-follower",
        "private memory of a follower after that load",
        Megabytes,
        Target::ShareOfConsul(0.25),
        Cluster,
    ),
    row("churn", "100 changes/s, HTTP watchers: servers' CPU, share of one core", Percent, Target::None, Mesh),
    row("churn-interval", "100 changes/s, HTTP watchers: interval between responses", Seconds, Target::None, Mesh),
    row("sidecar-churn", "100 changes/s, sidecars: servers' CPU, share of one core", Percent, Target::None, Mesh),
    row("sidecar-churn-interval", "100 changes/s, sidecars: interval between responses", Seconds, Target::None, Mesh),
    row("put-steady", "PUT at 1,000/s, p99", Millis, Target::None, Mesh),
    row("put-snapshot", "PUT at 1,000/s during snapshots, p99", Millis, Target::TimesOwn(2.0, "put-steady"), Mesh),
    row("failover", "kill -9 of the leader to next acknowledged write, p99", Seconds, Target::AtMost(1.0), Failover),
    row("start", "start of one empty server to first write", Seconds, Target::AtMost(0.3), Single),
    row("memory-empty", "private memory, empty server", Megabytes, Target::None, Single),
    row("memory-watchers", "private memory per watcher, 10,000 watchers", Kilobytes, Target::None, Single),
    row("memory-keys", "private memory, 100,000 keys of 256 bytes", Megabytes, Target::None, Single),
    row("restart", "restart with 100,000 keys to a default read", Seconds, Target::AtMost(1.0), Single),
    row("memory-instances", "private memory, 10,000 instances", Megabytes, Target::None, Single),
    row("agent-memory", "private memory, client agent with 20 services and checks", Megabytes, Target::None, Agent),
    row("agent-rest", "idle CPU of the same agent, share of one core", Percent, Target::AtMost(0.5), Agent),
    row("agent-register", "registration at a client agent, 32 connections", PerSecond, Target::Consul(10.0), Agent),
    row("agent-ttl", "pass of a TTL check at a client agent, 32 connections", PerSecond, Target::Consul(10.0), Agent),
    row("listing-time", "a million keys through a client agent: time", Seconds, Target::None, Listing),
    row(
        "listing-server",
        "a million keys through a client agent: further memory of the server",
        Megabytes,
        Target::AtMost(64.0),
        Listing,
    ),
    row(
        "listing-agent",
        "a million keys through a client agent: further memory of the agent",
        Megabytes,
        Target::AtMost(64.0),
        Listing,
    ),
];

/// The row of this name.
pub(crate) fn find(name: &str) -> Option<&'static Row> {
    ROWS.iter().find(|row| row.name == name)
}

/// Parses a row name for `--only`.
pub(crate) fn parse(name: &str) -> Result<&'static str, String> {
    let known = || ROWS.iter().map(|row| row.name).collect::<Vec<_>>().join(", ");
    find(name).map(|row| row.name).ok_or_else(|| format!("unknown row; expected one of: {}", known()))
}

impl Target {
    /// Formats the target for the table.
    pub(crate) fn text(self, unit: Unit) -> String {
        match self {
            Self::None => "–".into(),
            Self::Consul(times) => format!("≥ {times}x Consul"),
            Self::ShareOfConsul(share) => format!("≤ {share} of Consul's"),
            Self::ShareOfEtcd(share) => format!("≤ {share} of etcd's"),
            Self::ShareOfOwn(share, row) => format!("≥ {share} of our own {row}"),
            Self::TimesOwn(times, row) => format!("≤ {times}x our own {row}"),
            Self::AtLeast(least) => format!("≥ {}", unit.show(least)),
            Self::AtMost(most) => format!("≤ {}", unit.show(most)),
        }
    }

    /// Whether the target is met. `None` if there is no target or a result is missing.
    pub(crate) fn met(self, ours: Option<f64>, peer: Option<f64>, own: impl Fn(&str) -> Option<f64>) -> Option<bool> {
        let ours = ours?;
        Some(match self {
            Self::None => return None,
            Self::Consul(times) => ours >= times * peer?,
            Self::ShareOfConsul(share) | Self::ShareOfEtcd(share) => ours <= share * peer?,
            Self::ShareOfOwn(share, row) => ours >= share * own(row)?,
            Self::TimesOwn(times, row) => ours <= times * own(row)?,
            Self::AtLeast(least) => ours >= least,
            Self::AtMost(most) => ours <= most,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_undecided_without_all_results() {
        let none = |_: &str| None;
        assert_eq!(Target::Consul(5.0).met(Some(50.0), Some(10.0), none), Some(true));
        assert_eq!(Target::Consul(5.0).met(Some(50.0), Some(11.0), none), Some(false));
        assert_eq!(Target::Consul(5.0).met(Some(50.0), None, none), None);
        assert_eq!(Target::ShareOfConsul(0.5).met(Some(0.6), Some(1.0), none), Some(false));
        assert_eq!(Target::ShareOfOwn(0.8, "get-leader").met(Some(8.0), None, |_| Some(10.0)), Some(true));
        assert_eq!(Target::TimesOwn(2.0, "put-steady").met(Some(21.0), None, |_| Some(10.0)), Some(false));
        assert_eq!(Target::AtMost(1.0).met(None, Some(0.5), none), None);
    }

    #[test]
    fn rows_that_targets_refer_to_exist() {
        for row in ROWS {
            if let Target::ShareOfOwn(_, other) | Target::TimesOwn(_, other) = row.target {
                assert!(find(other).is_some(), "{other}");
            }
        }
        assert!(parse("put-leder").is_err());
    }
}
