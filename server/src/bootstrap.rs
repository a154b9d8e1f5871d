//! Cluster bootstrap, and cluster discovery for a server with an empty log.
//!
//! The server probes every server behind its join addresses, plus the servers known to gossip, so one address is
//! enough. If any of them belongs to a cluster, it joins that cluster as a learner; of several clusters, the one with
//! the most servers among them. Otherwise one of the founders initializes the cluster, once, when all of them report
//! the same set and every server known to gossip responds. A server that has a log skips all this and resumes from it.

mod founders;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_agent_core::serf::PoolKind;
use lictor_types::member::READ_REPLICA_TAG;
use lictor_types::rpc::{Credential, Operation, Probe, Report, Request, RequestBody, Response, ServerAddress};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::datacenter::ServerDatacenter;
use crate::raft::InitializeError;
use crate::raft_address;
use crate::rejoin::{operate, server_address};
use founders::{Servers, may_count};

/// Interval between probe rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one probe.
const PROBE_LIMIT: Duration = Duration::from_secs(2);
/// How long a join address may fail before a warning is logged. Servers do not all start at the same time.
const SILENT_FOR: Duration = Duration::from_secs(3);
/// How long the same servers must have responded before a bootstrap, while others may exist. Servers that start together
/// would otherwise form two clusters.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Interval between repeated warnings about the same failure.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Rounds without a cluster between log lines that say what the server is waiting for.
const ROUNDS_PER_LOG: u32 = 50;

/// The decision after a probe round.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Join the cluster at this address as a learner.
    Join(String),
    /// Bootstrap a cluster of these servers.
    Initialize(Vec<ServerAddress>),
    /// Probe again.
    Wait,
}

/// Throttles warnings about failing addresses: one for each new reason, then one per interval.
#[derive(Default)]
pub(crate) struct WarningThrottle(BTreeMap<String, Failing>);

struct Failing {
    since: Instant,
    logged: Option<(String, Instant)>,
}

impl WarningThrottle {
    /// Records the result for an address and returns whether to log it.
    fn note(&mut self, address: &str, failure: Option<&str>, now: Instant) -> bool {
        let Some(failure) = failure else {
            self.0.remove(address);
            return false;
        };
        let failing = self.0.entry(address.to_owned()).or_insert(Failing { since: now, logged: None });
        let is_old = failing
            .logged
            .as_ref()
            .is_some_and(|(text, at)| text == failure && now.duration_since(*at) < WARN_INTERVAL);
        if is_old || now.duration_since(failing.since) < SILENT_FOR {
            return false;
        }
        failing.logged = Some((failure.to_owned(), now));
        true
    }
}

/// Bootstraps a cluster of this server alone, unless it has a log. Call it before serving other servers: with `node_id`,
/// an emptied server has the id of a voter elsewhere, and must not vote or take entries in that voter's name.
pub(crate) async fn found_alone(datacenter: &ServerDatacenter, own: &ServerAddress) {
    if datacenter.consensus.is_initialized().await {
        return;
    }

    tracing::info!(servers = 1, "bootstrapping a new cluster");
    if let Err(error) = initialize(datacenter, std::slice::from_ref(own)).await {
        tracing::warn!(%error, "failed to bootstrap the cluster");
    }
}

/// Joins or bootstraps a cluster. Returns once this server has a log.
pub async fn find_cluster(
    datacenter: Arc<ServerDatacenter>,
    join: Vec<String>,
    expect: u32,
    probe: watch::Sender<Probe>,
) {
    let mut round = 0u32;
    let (mut warnings, mut join_warnings) = (WarningThrottle::default(), WarningThrottle::default());
    let mut responders = Vec::new();
    let mut changed_at = Instant::now();

    // A server whose log lists only other servers has left. `rejoin` takes it back, and only to its own cluster.
    while datacenter.cluster.servers().is_empty() {
        let own = probe.borrow().clone();
        let others = datacenter.members.servers().into_iter().filter(|member| member.id != own.server.id);
        let gossiped: Vec<String> = others.filter_map(|member| server_address(&member)).collect();
        let mut addresses: BTreeSet<String> = datacenter.peers.all_behind(&join).await.into_iter().collect();
        addresses.extend(gossiped.iter().cloned());
        let mut probes = probe_all(&datacenter, &addresses, &mut warnings).await;
        discount_released_servers(&datacenter, &mut probes);

        let servers = Servers::new(&own, &probes);
        if servers.ids() != responders {
            responders = servers.ids();
            changed_at = Instant::now();
            introduce(&datacenter, &own, &probes).await;
        }

        let may_have_others = probes.len() < addresses.len() || servers.has_bystander();
        let is_settling = may_have_others && changed_at.elapsed() < SETTLE_TIME;
        let mut found = servers.founders();
        // Reporting no others also holds back an initializer that has nothing to wait for itself.
        if is_settling {
            found.retain(|server| server.id == own.server.id && may_count(&own));
        }
        probe.send_modify(|probe| probe.found.clone_from(&found));

        match decide(&own, &probes, &gossiped) {
            Step::Join(address) => {
                if let Some(address) = follower_of_the_majority(&datacenter, &address, &probes).await {
                    request_join(&datacenter, &address, own.server.clone(), &mut join_warnings).await;
                }
            }
            Step::Initialize(_) if is_settling => {}
            Step::Initialize(servers) => {
                tracing::info!(servers = servers.len(), "bootstrapping a new cluster");
                match initialize(&datacenter, &servers).await {
                    // Raft reports the new membership slightly later. No peer may count this server toward another set
                    // meanwhile.
                    Ok(()) => probe.send_modify(|probe| probe.initialized = true),
                    Err(error) => tracing::warn!(%error, "failed to bootstrap the cluster"),
                }
            }
            Step::Wait => {}
        }

        round += 1;
        if round.is_multiple_of(ROUNDS_PER_LOG) {
            let names: Vec<&str> = found.iter().map(|server| server.name.as_str()).collect();
            tracing::info!(?names, expect, "{}", awaited(&own, &probes, &gossiped));
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    probe.send_modify(|probe| probe.initialized = true);
}

/// Takes the servers that must not be counted out of their own probes, which those before 0.7.0 do not do themselves.
fn discount_released_servers(datacenter: &ServerDatacenter, probes: &mut [(String, Probe)]) {
    let members = datacenter.members.servers();
    let is_replica =
        |id: &str| members.iter().any(|member| member.id == id && member.tags.contains_key(READ_REPLICA_TAG));

    for (_, probe) in probes.iter_mut().filter(|(_, probe)| probe.bootstrap_expect == 0) {
        // The peers of a server of the operator are the operator's too.
        if is_replica(&probe.server.id) || datacenter.options.only_joins {
            probe.found.retain(|server| server.id != probe.server.id);
        }
    }
}

/// Joins the gossip pool of the responding servers that are not in this one's. They learn of this server only from
/// gossip, and `retry_join` may be in a long backoff.
async fn introduce(datacenter: &ServerDatacenter, own: &Probe, probes: &[(String, Probe)]) {
    let members = datacenter.members.servers();
    let is_stranger = |probe: &Probe| {
        !probe.initialized
            && probe.server.id != own.server.id
            && members.iter().all(|member| member.id != probe.server.id)
    };
    let strangers = probes.iter().filter(|(_, probe)| is_stranger(probe));
    let hosts = Vec::from_iter(strangers.filter_map(|(address, _)| Some(address.rsplit_once(':')?.0.to_owned())));
    if hosts.is_empty() {
        return;
    }

    // A failure is left to `retry_join`, which reports it.
    let _ = tokio::time::timeout(PROBE_LIMIT, datacenter.pools.join(PoolKind::Lan, &hosts)).await;
}

/// Of the servers with the cluster ID of `first`, one that has the leader that most of them have. A server that runs from
/// an old copy of its data directory has that ID too, and leads itself. `None` while no leader has the most.
async fn follower_of_the_majority(
    datacenter: &ServerDatacenter,
    first: &str,
    probes: &[(String, Probe)],
) -> Option<String> {
    let cluster = clusters(probes).into_iter().find(|addresses| addresses.iter().any(|address| *address == first))?;
    if cluster.len() == 1 {
        return Some(first.to_owned());
    }

    let ask = async |address: &String| match operate(&datacenter.peers, address, Operation::Status).await {
        Ok(Report::Status(status)) => Some((address.clone(), status.leader)),
        _ => None,
    };
    let leaders: Vec<_> = join_all(cluster.into_iter().map(ask)).await.into_iter().flatten().collect();
    choose_by_leader(&leaders).cloned()
}

/// `leaders` has the address of each server, and that of its leader.
fn choose_by_leader(leaders: &[(String, Option<String>)]) -> Option<&String> {
    let followers = |leader: &Option<String>| leaders.iter().filter(|(_, other)| other == leader).count();
    let led = || leaders.iter().filter(|(_, leader)| leader.is_some());

    let (address, leader) = led().min_by_key(|(_, leader)| Reverse(followers(leader)))?;
    let is_tied = led().any(|(_, other)| other != leader && followers(other) == followers(leader));
    // The servers without a leader may be the majority, in an election.
    (!is_tied && followers(leader) >= followers(&None)).then_some(address)
}

/// Describes what a server without a cluster is waiting for. `gossiped` holds the addresses of live servers.
fn awaited(own: &Probe, probes: &[(String, Probe)], gossiped: &[String]) -> &'static str {
    let servers = Servers::new(own, probes);

    match servers.reached_expectation() {
        _ if clusters(probes).len() > 1 => {
            "cannot join: the servers belong to different clusters, of which none has the most; stop the servers of \
             the wrong one, or remove them from retry_join"
        }
        Some(_) if !all_responded(gossiped, probes) => {
            "cannot bootstrap: a server known to gossip does not respond; restart it or, if it is a Consul server, \
             stop it"
        }
        Some(_) => {
            "cannot bootstrap yet: the servers report different sets of servers; check that all reach each other, and \
             give each one of 0.6.0 or earlier the same bootstrap_expect"
        }
        None if servers.have_different_expectations() => {
            "cannot bootstrap: the servers have different values of bootstrap_expect; set the same value on all"
        }
        _ if own.bootstrap_expect == 0 => {
            "waiting for a cluster to join: list its servers in retry_join, or bootstrap a new one with \
             bootstrap_expect"
        }
        _ => "waiting for the other servers before bootstrapping",
    }
}

/// The addresses of the servers of each cluster, largest first. Servers without a cluster ID count as one cluster.
fn clusters(probes: &[(String, Probe)]) -> Vec<Vec<&String>> {
    // One server can respond at a name and at an IP address.
    let mut servers = BTreeSet::new();
    let mut by_id: BTreeMap<&Option<String>, Vec<&String>> = BTreeMap::new();
    for (address, probe) in probes {
        if probe.initialized && servers.insert(&probe.server.id) {
            by_id.entry(&probe.cluster_id).or_default().push(address);
        }
    }

    let mut clusters: Vec<Vec<&String>> = by_id.into_values().collect();
    clusters.sort_by_key(|addresses| Reverse(addresses.len()));
    clusters
}

fn all_responded(gossiped: &[String], probes: &[(String, Probe)]) -> bool {
    gossiped.iter().all(|address| probes.iter().any(|(responder, _)| responder == address))
}

async fn initialize(datacenter: &ServerDatacenter, servers: &[ServerAddress]) -> Result<(), String> {
    let members = servers.iter().map(raft_address::raft_server).collect::<Result<BTreeMap<_, _>, _>>();
    let members = members.map_err(|error| error.to_string())?;
    match datacenter.consensus.initialize(members).await {
        // A round may start before Raft reports the result of the previous one.
        Ok(()) | Err(InitializeError::AlreadyInitialized) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// `gossiped` holds the addresses of live servers. One that does not respond may belong to a cluster, so it blocks
/// bootstrap.
fn decide(own: &Probe, probes: &[(String, Probe)], gossiped: &[String]) -> Step {
    let others = Vec::from_iter(probes.iter().filter(|(_, probe)| probe.server.id != own.server.id).cloned());
    match clusters(&others).as_slice() {
        [] => {}
        // Either could be that of an emptied server which has bootstrapped again.
        [largest, second, ..] if largest.len() == second.len() => return Step::Wait,
        [largest, ..] => return Step::Join(largest[0].clone()),
    }

    let servers = Servers::new(own, probes);
    if servers.should_initialize() && all_responded(gossiped, probes) {
        return Step::Initialize(servers.founders());
    }
    Step::Wait
}

async fn probe_all(
    datacenter: &ServerDatacenter,
    addresses: &BTreeSet<String>,
    warnings: &mut WarningThrottle,
) -> Vec<(String, Probe)> {
    let calls = addresses.iter().map(|address| async move { (address, probe(datacenter, address).await) });
    let mut probes = Vec::new();
    for (address, result) in join_all(calls).await {
        let failure = result.as_ref().err();
        if warnings.note(address, failure.map(String::as_str), Instant::now()) {
            let reason = failure.map(String::as_str).unwrap_or_default();
            tracing::warn!(%address, reason, "failed to probe server; retrying");
        }
        probes.extend(result.ok().map(|probe| (address.clone(), probe)));
    }
    probes
}

/// Probes the server at `address`.
pub(crate) async fn probe(datacenter: &ServerDatacenter, address: &str) -> Result<Probe, String> {
    let request = Request::between_servers(Credential::anonymous(), RequestBody::Operate(Operation::Probe));
    match datacenter.peers.call(address, request, PROBE_LIMIT).await {
        Ok(Response::Report(Report::Probe(probe))) => Ok(probe),
        Ok(Response::Refused(error)) => Err(error.text),
        Ok(other) => Err(other.unexpected().text),
        Err(error) => Err(error.to_string()),
    }
}

pub(crate) async fn request_join(
    datacenter: &ServerDatacenter,
    address: &str,
    own: ServerAddress,
    join_warnings: &mut WarningThrottle,
) {
    let request = Request::new(Credential::anonymous(), RequestBody::Operate(Operation::JoinServer(own)));
    let refused = match datacenter.peers.call(address, request, PROBE_LIMIT).await {
        Ok(Response::Refused(error)) => Some(error.text),
        Ok(_) => None,
        Err(error) => return tracing::debug!(%address, %error, "join request failed"),
    };
    if join_warnings.note(address, refused.as_deref(), Instant::now()) {
        let reason = refused.unwrap_or_default();
        tracing::warn!(%address, reason, "the cluster rejected the join request; retrying");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: &str) -> ServerAddress {
        ServerAddress { id: id.into(), name: id.parse().unwrap(), address: format!("{id}:8300") }
    }

    fn probe(id: &str, found: &[&str], initialized: bool) -> (String, Probe) {
        let probe = Probe {
            server: server(id),
            cluster_id: None,
            bootstrap_expect: 3,
            found: found.iter().map(|it| server(it)).collect(),
            initialized,
        };
        (format!("{id}:8300"), probe)
    }

    fn three() -> Vec<ServerAddress> {
        ["a", "b", "c"].map(server).to_vec()
    }

    fn own(id: &str) -> Probe {
        probe(id, &[id], false).1
    }

    #[test]
    fn smallest_id_bootstraps_when_all_report_the_same_set() {
        let probes = [probe("b", &["a", "b", "c"], false), probe("c", &["a", "b", "c"], false)];
        assert_eq!(decide(&own("a"), &probes, &[]), Step::Initialize(three()));
        let probes = [probe("a", &["a", "b", "c"], false), probe("c", &["a", "b", "c"], false)];
        assert_eq!(decide(&own("b"), &probes, &[]), Step::Wait);
    }

    #[test]
    fn server_joins_where_most_servers_have_their_leader() {
        for (leaders, expected) in
            [("aaa", Some("0")), ("abb", Some("1")), ("-b", Some("1")), ("a--", None), ("ab-", None), ("--", None)]
        {
            let named = leaders.chars().map(|leader| Some(leader.to_string()).filter(|leader| leader != "-"));
            let servers: Vec<_> = named.enumerate().map(|(index, leader)| (index.to_string(), leader)).collect();

            assert_eq!(choose_by_leader(&servers).map(String::as_str), expected, "{leaders}");
        }
    }

    #[test]
    fn waiting_server_reports_what_it_needs() {
        let expecting = |bootstrap_expect| Probe { bootstrap_expect, ..own("a") };
        let alone = awaited(&expecting(0), &[], &[]);
        assert!(alone.contains("retry_join") && alone.contains("bootstrap_expect"));
        let probes = [probe("b", &["a", "b"], false), probe("c", &["a", "b"], false)];
        assert!(awaited(&expecting(3), &probes[..1], &[]).contains("other servers"));
        assert!(awaited(&expecting(5), &probes, &[]).contains("different values of bootstrap_expect"));
        let gossiped = ["b:8300", "consul:8300"].map(str::to_owned);
        assert!(awaited(&expecting(3), &probes, &gossiped).contains("a Consul server"));
    }

    #[test]
    fn no_bootstrap_while_sets_differ_or_are_incomplete() {
        let probes = [probe("b", &["a", "b"], false), probe("c", &["a", "b", "c"], false)];
        assert_eq!(decide(&own("a"), &probes, &[]), Step::Wait);
        let probes = [probe("b", &["a", "b"], false)];
        assert_eq!(decide(&own("a"), &probes, &[]), Step::Wait);
    }

    #[test]
    fn no_bootstrap_while_gossiped_server_is_unresponsive() {
        let probes = [probe("b", &["a", "b", "c"], false), probe("c", &["a", "b", "c"], false)];
        let mut gossiped = vec!["b:8300".to_owned(), "c:8300".to_owned()];
        assert_eq!(decide(&own("a"), &probes, &gossiped), Step::Initialize(three()));
        gossiped.push("d:8300".into());
        assert_eq!(decide(&own("a"), &probes, &gossiped), Step::Wait);
    }

    #[tokio::test(start_paused = true)]
    async fn failing_address_is_logged_once_per_reason() {
        let mut warnings = WarningThrottle::default();
        let mut fails = |failure: Option<&str>| warnings.note("a:8300", failure, Instant::now());
        assert!(!fails(Some("refused")), "it may start later than we do");
        tokio::time::advance(SILENT_FOR).await;
        assert!(fails(Some("refused")) && !fails(Some("refused")));
        assert!(fails(Some("TLS with a:8300: UnknownIssuer")) && !fails(Some("TLS with a:8300: UnknownIssuer")));
        tokio::time::advance(WARN_INTERVAL).await;
        assert!(fails(Some("TLS with a:8300: UnknownIssuer")), "it is not forgotten");
        assert!(!fails(None) && !fails(Some("refused")), "a response in between resets the throttle");
    }

    #[test]
    fn of_two_clusters_only_the_larger_is_joined() {
        let of_cluster = |id, cluster: &str| {
            let (address, probe) = probe(id, &[], true);
            (address, Probe { cluster_id: Some(cluster.into()), ..probe })
        };
        let probes = [of_cluster("a", "emptied"), of_cluster("b", "old"), of_cluster("c", "old")];

        assert_eq!(decide(&own("d"), &probes, &[]), Step::Join("b:8300".into()));
        assert_eq!(decide(&own("d"), &probes[..2], &[]), Step::Wait);
        assert!(awaited(&own("d"), &probes[..2], &[]).contains("different clusters"));
    }

    #[test]
    fn existing_cluster_is_joined_not_bootstrapped() {
        let probes = [probe("b", &["a", "b", "c"], true), probe("c", &["a", "b", "c"], false)];
        assert_eq!(decide(&own("a"), &probes, &[]), Step::Join("b:8300".into()));
    }
}
