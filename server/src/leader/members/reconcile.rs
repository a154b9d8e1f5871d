//! Reconciles the member table into the catalog.
//!
//! A pass handles the members that have changed. A review, twice a second, also detects timeouts and sweeps over a fixed
//! number of the other members, which finds the nodes that others have written.
//!
//! Invariant
//! - A failed member is updated only if it is still in the catalog, so an explicit deregistration is not undone.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use lictor_agent_core::agent::tagged_addresses;
use lictor_runtime::Backoff;
use lictor_state::access::LeaderTask;
use lictor_types::check::SERF_HEALTH;
use lictor_types::member::{READ_REPLICA_TAG, reconnect_timeout};
use lictor_types::{
    ApiError, CheckStatus, Command, Deregistration, HealthCheck, Index, Member, MemberStatus, NodeName, NodeService,
    Registration,
};
use tokio::time::Instant;

use super::returns::{Return, has_outdated_checks};
use super::silence::LeaderState;
use crate::cluster::LEADER_SILENT_AFTER;
use crate::datacenter::ServerDatacenter;
use crate::leader::catalog;
use crate::login::returning;

/// A failed node that is a pod is forgotten after this long.
const POD_FORGOTTEN_AFTER: Duration = Duration::from_secs(10 * 60);
/// How long a new pod has to register its own node, with its services in one write. It is below the time after which a
/// member fails, because a failed member is never added to the catalog.
const POD_REGISTERS_WITHIN: Duration = Duration::from_secs(10);
/// Interval between reviews, unless gossip has changed.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum pause between passes. Changes that arrive meanwhile are written together.
const RECONCILE_DELAY: Duration = Duration::from_millis(10);
/// The pause between reviews is at least this multiple of the previous one's duration, so they use at most a tenth of a
/// core.
const DELAY_FACTOR: u32 = 10;
/// How many entries the settled cache may hold beyond twice the member count.
const SETTLED_SPARE: usize = 64;
/// The maximum number of concurrent member writes.
const WRITTEN_AT_ONCE: usize = 64;
/// The maximum number of silent pods' sessions that one review ends.
const ENDED_AT_ONCE: usize = 1_024;
/// The maximum backoff for a member that could not be written.
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// Node meta that marks a pod.
const META_POD: &str = "pod-uid";

/// The retry state of a member that could not be written.
struct Trouble {
    text: String,
    failures: u32,
    next: Instant,
}

/// What became of one member in a pass.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reconciled {
    Unchanged,
    Written,
    /// It is a new pod, which may still register itself.
    Waiting,
}

/// What the reconciler knows about the members between passes.
#[derive(Default)]
struct Progress {
    troubled: BTreeMap<NodeName, Trouble>,
    settled: BTreeMap<NodeName, Settled>,
    /// The new pods, and until when each may register itself.
    waiting: BTreeMap<NodeName, Instant>,
    returns: BTreeMap<NodeName, Return>,
}

/// Keeps the catalog's nodes in sync with the members while this server is the leader.
pub(crate) async fn reconcile(datacenter: &ServerDatacenter) {
    let table = &datacenter.members;
    let mut progress = Progress::default();
    // When the next review may run, and when it must.
    let (mut earliest, mut latest) = (Instant::now(), Instant::now());
    loop {
        // Bound the cache. An extra comparison is harmless.
        if progress.settled.len() > SETTLED_SPARE + 2 * table.count() {
            progress.settled.clear();
        }
        let store = datacenter.published.load();
        let begun = Instant::now();
        let is_review = begun >= latest || begun >= earliest && table.needs_review.swap(false, Ordering::Relaxed);
        if is_review {
            progress.troubled.retain(|node, _| table.revisit(node));
            progress.waiting.retain(|node, _| table.revisit(node));
            progress.returns.retain(|node, _| table.revisit(node));
        }
        let is_unsettled = |member: &Member| {
            let settled = progress.settled.get(&member.name);
            settled.is_none_or(|it| it.member != *member || it.at != store.index_of_node(&member.name))
        };
        let mut ending = Vec::new();
        let members = if is_review {
            let spared = table.review_silence(leader_state(datacenter), |node| catalog::listing(&store, node));
            ending.extend(spared.iter().flat_map(|node| catalog::sessions_bound_to(&store, node)).take(ENDED_AT_ONCE));
            let takes = |member: &Member| is_accepted_from_gossip(datacenter, member);
            let mut nodes_with = BTreeMap::new();
            let carry = |node: &NodeName| catalog::services_on(&store, node, &mut nodes_with);
            let members = table.review(begun, takes, is_unsettled, carry);
            earliest = begun + begun.elapsed() * DELAY_FACTOR;
            latest = earliest.max(begun + RECONCILE_INTERVAL);
            members
        } else {
            table.take_changed(begun, is_unsettled)
        };
        drop(store);
        end_sessions(datacenter, ending).await;
        progress.write(datacenter, members).await;

        tokio::time::sleep(RECONCILE_DELAY).await;
        let next = if table.needs_review.load(Ordering::Relaxed) { earliest } else { latest };
        let _either = tokio::time::timeout_at(next, table.changed.notified()).await;
    }
}

fn leader_state(datacenter: &ServerDatacenter) -> LeaderState {
    let contacts = datacenter.consensus.status().progress.into_values().filter_map(|progress| progress.contact);
    LeaderState {
        // A leader without a quorum acknowledges no keepalive.
        is_busy: datacenter.load.is_busy() || !datacenter.cluster.is_led(),
        followers: contacts.filter(|age| *age < LEADER_SILENT_AFTER).count(),
    }
}

/// Ends the sessions of pods that are silent but stay in service. They can neither use nor release their locks.
async fn end_sessions(datacenter: &ServerDatacenter, ids: Vec<String>) {
    let Some(first) = ids.first() else { return };
    tracing::warn!(sessions = ids.len(), first, "ending the sessions of silent pods");
    if let Err(error) = datacenter.writer.carry_out(LeaderTask::ExpireSessions, Command::SessionsExpire(ids)).await {
        tracing::warn!(%error, "failed to end the sessions of silent pods; retrying");
    }
}

impl Progress {
    /// Whether `member` has returned, and may not have updated its checks yet.
    fn awaits_sync(&mut self, datacenter: &ServerDatacenter, member: &Member) -> bool {
        let store = datacenter.published.load();
        if !has_outdated_checks(&store, member) {
            self.returns.remove(&member.name);
            return false;
        }

        let returned = self.returns.entry(member.name.clone()).or_insert_with(Return::new);
        !returned.is_complete(store.index_of_node(&member.name), datacenter.members.is_connected(&member.name))
    }

    /// Reconciles `members`, each of which comes with the time since it failed.
    async fn write(&mut self, datacenter: &ServerDatacenter, members: Vec<(Member, Duration)>) {
        let (now, mut due) = (Instant::now(), Vec::new());
        for (member, failed_for) in members {
            if self.awaits_sync(datacenter, &member) {
                continue;
            }
            if self.troubled.get(&member.name).is_none_or(|trouble| now >= trouble.next) {
                let is_late = self.waiting.get(&member.name).is_some_and(|until| now >= *until);
                due.push((member, failed_for, !is_late));
            }
        }
        let written = stream::iter(due).map(async |(member, failed_for, may_wait)| {
            let at = datacenter.published.load().index_of_node(&member.name);
            (reconcile_one(datacenter, &member, failed_for, may_wait).await, Settled { member, at })
        });
        let mut written = std::pin::pin!(written.buffer_unordered(WRITTEN_AT_ONCE));
        while let Some((done, as_it_was)) = written.next().await {
            let node = as_it_was.member.name.clone();
            let reconciled = match done {
                Ok(reconciled) => reconciled,
                Err(error) => {
                    note_trouble(&mut self.troubled, &node, error);
                    continue;
                }
            };
            if let Some(trouble) = self.troubled.remove(&node) {
                tracing::info!(%node, attempts = trouble.failures + 1, "reconciled the member after retries");
            }
            if reconciled == Reconciled::Waiting {
                self.waiting.entry(node.clone()).or_insert(now + POD_REGISTERS_WITHIN);
            } else {
                self.waiting.remove(&node);
            }
            // A member that is not alive is checked in every sweep until it is reaped.
            if reconciled == Reconciled::Unchanged && as_it_was.member.status == MemberStatus::Alive {
                self.settled.insert(node, as_it_was);
            } else {
                self.settled.remove(&node);
            }
        }
    }
}

/// A member that matches the catalog. It is skipped until either side changes.
struct Settled {
    member: Member,
    /// Its node's catalog index at the time of the comparison.
    at: Index,
}

/// Whether a member without an RPC session gets a catalog node: only a client of this datacenter, and only with ACLs
/// disabled. Raft decides who is a server.
fn is_accepted_from_gossip(datacenter: &ServerDatacenter, member: &Member) -> bool {
    let tag = |key: &str| member.tags.get(key).map(String::as_str);
    !datacenter.authorizer.acl_enabled
        && tag("role") == Some("node")
        && tag("dc") == Some(&datacenter.settings.datacenter)
        && !member.id.is_empty()
}

/// Records a failed write: logs each distinct error once and backs off exponentially.
fn note_trouble(troubled: &mut BTreeMap<NodeName, Trouble>, node: &NodeName, error: ApiError) {
    let known = troubled.get(node);
    let failures = known.map_or(0, |trouble| trouble.failures);
    if known.is_none_or(|trouble| trouble.text != error.text) {
        tracing::warn!(%node, %error, "failed to reconcile a member into the catalog; retrying");
    }
    let delay = Backoff { shortest: RECONCILE_INTERVAL, longest: BACKOFF_MAX }.delay(failures);
    let trouble = Trouble { text: error.text, failures: failures + 1, next: Instant::now() + delay };
    troubled.insert(node.clone(), trouble);
}

/// Whether a member left or has been failed long enough to reap. `waited_for` applies unless it advertises its own
/// timeout.
fn is_gone(member: &Member, failed_for: Duration, waited_for: Duration) -> bool {
    let is_pod = member.meta.contains_key(META_POD);
    let of_its_own = || reconnect_timeout(&member.tags).unwrap_or(waited_for);
    let forgotten_after = if is_pod { POD_FORGOTTEN_AFTER } else { of_its_own() };
    match member.status {
        MemberStatus::Left => true,
        MemberStatus::Failed => failed_for > forgotten_after,
        MemberStatus::Alive | MemberStatus::Leaving => false,
    }
}

/// Reconciles one member. With `may_wait`, a live pod that is not in the catalog yet is left to register itself.
async fn reconcile_one(
    datacenter: &ServerDatacenter,
    member: &Member,
    failed_for: Duration,
    may_wait: bool,
) -> Result<Reconciled, ApiError> {
    let gone = is_gone(member, failed_for, datacenter.settings.reconnect_timeout);
    let (is_new_pod, has_login) = datacenter.published.look(|store| {
        let is_new_pod = member.meta.contains_key(META_POD) && catalog::of_node(store, &member.name).is_none();
        (is_new_pod, store.login_node_id(&member.name).is_some_and(|id| id.eq_ignore_ascii_case(&member.id)))
    });
    if is_new_pod && may_wait && member.status == MemberStatus::Alive {
        return Ok(Reconciled::Waiting);
    }
    // Only the removal of a node deletes its login token, so a pod that left before it registered needs a node.
    if is_new_pod
        && gone
        && has_login
        && let Some(node) = registration(datacenter, &Member { status: MemberStatus::Left, ..member.clone() })
    {
        datacenter.writer.carry_out(LeaderTask::Reconcile, Command::Register(Box::new(node))).await?;
    }
    let command = if gone {
        let known = catalog::of_node(&datacenter.published.load(), &member.name).is_some();
        known.then(|| {
            Command::Deregister(Deregistration {
                node: member.name.clone(),
                service_id: None,
                check_id: None,
                authorized_service: None,
            })
        })
    } else {
        declare_predecessor_failed(datacenter, &member.name, &member.id).await?;
        registration(datacenter, member).map(|it| Command::Register(Box::new(it)))
    };
    let reconciled = if command.is_some() { Reconciled::Written } else { Reconciled::Unchanged };
    if let Some(command) = command {
        datacenter.writer.carry_out(LeaderTask::Reconcile, command).await?;
        if !gone && member.status == MemberStatus::Failed && !member.is_server() {
            datacenter.server_metrics.members_failed.increment();
        }
    }
    if gone {
        datacenter.members.forget(&member.name);
    }
    if has_login && member.status == MemberStatus::Alive && !member.meta.contains_key(META_POD) {
        returning::extend_sidecar_token(datacenter, &member.name).await?;
    }
    Ok(reconciled)
}

/// Marks the name's previous owner as failed once it times out, which frees the name. Nothing else does so after
/// another node has claimed the name.
async fn declare_predecessor_failed(datacenter: &ServerDatacenter, name: &NodeName, id: &str) -> Result<(), ApiError> {
    let store = datacenter.published.load();
    let Some((row, _)) = catalog::of_node(&store, name) else { return Ok(()) };
    let is_done = row.id.eq_ignore_ascii_case(id)
        || catalog::serf_health(&store, name).is_none_or(|status| status == CheckStatus::Critical);
    if is_done || !datacenter.members.has_failed_before(name, &row.id) {
        return Ok(());
    }
    let registration = Registration {
        id: String::new(),
        node: row.name,
        address: row.address,
        datacenter: row.datacenter,
        tagged_addresses: BTreeMap::new(),
        node_meta: BTreeMap::new(),
        service: None,
        check: Some(serf_health(MemberStatus::Failed)),
        checks: Vec::new(),
        skip_node_update: true,
        locality: None,
    };
    datacenter.writer.carry_out(LeaderTask::Reconcile, Command::Register(Box::new(registration))).await
}

/// The registration for `member`, or `None` if the catalog is up to date.
fn registration(datacenter: &ServerDatacenter, member: &Member) -> Option<Registration> {
    let store = datacenter.published.load();
    let check = serf_health(member.status);
    let service = member.is_server().then(|| consul_service(member));
    let known = catalog::of_node(&store, &member.name);
    if known.is_none() && member.status == MemberStatus::Failed {
        return None;
    }
    let is_right = known.as_ref().is_some_and(|(node, services)| {
        let same_node = node.address == member.address && node.id == member.id;
        let same_service =
            service.as_ref().is_none_or(|it| services.get(it.id_text()).is_some_and(|row| row.port == it.port));
        same_node && same_service && catalog::serf_health(&store, &member.name) == Some(check.status)
    });
    if is_right {
        return None;
    }
    // The agent's anti-entropy owns an existing node's metadata. A new node gets the member's.
    let own = known.map(|(node, _)| node).filter(|node| node.id.eq_ignore_ascii_case(&member.id));
    let registered =
        own.as_ref().filter(|node| node.address == member.address).map(|node| node.tagged_addresses.clone());
    let (node_meta, locality) =
        own.map_or_else(|| (member.meta.clone(), None), |node| (node.meta.clone(), node.locality.clone()));
    Some(Registration {
        id: member.id.clone(),
        node: member.name.clone(),
        address: member.address.clone(),
        datacenter: datacenter.settings.datacenter.clone(),
        tagged_addresses: registered.unwrap_or_else(|| tagged_addresses(&member.address)),
        node_meta,
        service,
        check: Some(check),
        checks: Vec::new(),
        skip_node_update: false,
        locality,
    })
}

fn serf_health(status: MemberStatus) -> HealthCheck {
    let (status, output) = match status {
        MemberStatus::Alive | MemberStatus::Leaving => (CheckStatus::Passing, "Agent alive and reachable"),
        MemberStatus::Left | MemberStatus::Failed => (CheckStatus::Critical, "Agent not live or unreachable"),
    };
    let id = SERF_HEALTH.parse().expect("a constant that is a legal check id");
    HealthCheck::new(id, "Serf Health Status", status, output)
}

/// The service meta that Consul servers register.
const CONSUL_SERVICE_META: [(&str, &str); 4] =
    [("raft_version", "3"), ("serf_protocol_current", "2"), ("serf_protocol_max", "5"), ("serf_protocol_min", "1")];

fn consul_service(member: &Member) -> NodeService {
    let port = member.tags.get("port").and_then(|port| port.parse().ok()).unwrap_or_default();
    let replica = if member.tags.get(READ_REPLICA_TAG).is_some_and(|it| it == "1") { "true" } else { "false" };
    NodeService {
        port,
        meta: CONSUL_SERVICE_META
            .into_iter()
            .chain([("non_voter", replica), ("read_replica", replica)])
            .chain(member.release().map(|release| ("version", release)))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect::<BTreeMap<_, _>>()
            .into(),
        ..NodeService::new("consul".parse().expect("a constant that is a legal service name"))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::super::FAILED_AFTER;
    use super::super::tests::member;
    use super::*;
    use crate::testing;

    #[test]
    fn failed_member_is_reaped_after_its_timeout_and_pod_after_minutes() {
        let hour = Duration::from_secs(3600);
        let with = |status, tags: &[(&str, &str)], meta: &[(&str, &str)]| {
            let all =
                |pairs: &[(&str, &str)]| pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
            Member { status, tags: all(tags), meta: all(meta), ..member("web-1", "a", "node") }
        };
        let failed = with(MemberStatus::Failed, &[], &[]);
        assert!(!is_gone(&failed, 71 * hour, 72 * hour) && is_gone(&failed, 73 * hour, 72 * hour));
        let of_its_own = with(MemberStatus::Failed, &[("rc_tm", "8h")], &[]);
        assert!(!is_gone(&of_its_own, 7 * hour, 72 * hour) && is_gone(&of_its_own, 9 * hour, 72 * hour));
        let pod = with(MemberStatus::Failed, &[], &[(META_POD, "u")]);
        assert!(!is_gone(&pod, hour / 10, 72 * hour) && is_gone(&pod, hour / 5, 72 * hour));
        assert!(is_gone(&with(MemberStatus::Left, &[], &[]), Duration::ZERO, 72 * hour));
        assert!(!is_gone(&with(MemberStatus::Alive, &[], &[]), 99 * hour, 72 * hour));
    }

    #[test]
    fn the_service_of_a_server_names_its_release_without_the_revision() {
        let mut server = member("s1", "a", "consul");
        server.tags.insert("build".into(), "1.21.4:59b8b905".into());
        assert_eq!(consul_service(&server).meta["version"], "1.21.4");
    }

    #[tokio::test(start_paused = true)]
    async fn member_write_backoff_grows() {
        let (mut troubled, node) = (BTreeMap::new(), "web-1".parse().unwrap());
        let mut pauses = Vec::new();
        for _ in 0..8 {
            note_trouble(&mut troubled, &node, ApiError::failed("no"));
            pauses.push(troubled[&node].next.duration_since(Instant::now()));
        }
        assert_eq!(pauses[0], RECONCILE_INTERVAL);
        assert!(pauses.is_sorted() && pauses[7] == BACKOFF_MAX, "{pauses:?}");
    }

    /// Regression: a member added by a leader's last entry, which died with that leader, stayed healthy forever.
    #[tokio::test(start_paused = true)]
    async fn member_missing_at_leader_start_still_fails() {
        let server = testing::server().await;
        let datacenter = &server.datacenter;
        let name: NodeName = "late".parse().unwrap();
        let check = serde_json::json!({"CheckID": SERF_HEALTH, "Name": "Serf Health Status", "Status": "passing"});
        let registration = serde_json::json!({"Node": "late", "Address": "10.0.0.9", "Check": check});
        let registration = Command::Register(serde_json::from_value(registration).unwrap());
        datacenter.writer.carry_out(LeaderTask::Reconcile, registration).await.unwrap();
        let health = || catalog::serf_health(&datacenter.published.load(), &name);
        assert_eq!(health(), Some(CheckStatus::Passing));
        datacenter.members.begin_epoch(&datacenter.published.load(), false);
        let _for_ever = timeout(FAILED_AFTER * 2, reconcile(datacenter)).await;
        assert_eq!(health(), Some(CheckStatus::Critical));
    }

    /// Logs a pod in, sends its first keepalive, and waits for a few reviews.
    async fn start_pod(datacenter: &ServerDatacenter) -> Member {
        let id = "40e4a748-2192-461a-8510-9bf59fe950b5";
        let pod = Member { meta: [(META_POD.to_owned(), id.to_owned())].into(), ..member("web-1.shop", id, "node") };
        let (login_node, login_node_id) = (Some(pod.name.to_string()), Some(id.to_owned()));
        let token = lictor_types::Token { accessor_id: id.into(), login_node, login_node_id, ..Default::default() };
        datacenter.writer.carry_out(LeaderTask::Login, Command::TokenSet(Box::new(token))).await.unwrap();
        datacenter.members.record_keepalive(pod.clone()).unwrap();
        tokio::time::sleep(RECONCILE_INTERVAL * 4).await;
        pod
    }

    #[tokio::test(start_paused = true)]
    async fn pod_is_registered_only_if_it_does_not_register_itself_in_time() {
        let server = testing::server().await;
        let pod = start_pod(&server.datacenter).await;
        assert_eq!(catalog::serf_health(&server.state(), &pod.name), None);
        tokio::time::sleep(POD_REGISTERS_WITHIN).await;
        assert_eq!(catalog::serf_health(&server.state(), &pod.name), Some(CheckStatus::Passing));
    }

    /// As a sidecar of an earlier release does.
    #[tokio::test(start_paused = true)]
    async fn pod_that_registers_only_its_node_gets_its_serf_health_at_the_next_review() {
        let server = testing::server().await;
        let pod = start_pod(&server.datacenter).await;
        let node = serde_json::json!({"Node": pod.name, "ID": pod.id, "Address": pod.address});
        let node = Command::Register(serde_json::from_value(node).unwrap());
        server.datacenter.writer.carry_out(LeaderTask::Reconcile, node).await.unwrap();
        tokio::time::sleep(RECONCILE_INTERVAL * 2).await;
        assert_eq!(catalog::serf_health(&server.state(), &pod.name), Some(CheckStatus::Passing));
    }

    #[tokio::test(start_paused = true)]
    async fn pod_that_leaves_before_it_has_registered_leaves_no_token() {
        let server = testing::server().await;
        let pod = start_pod(&server.datacenter).await;
        server.datacenter.members.left(&pod.name);
        tokio::time::sleep(RECONCILE_INTERVAL * 2).await;
        let state = server.state();
        assert_eq!((state.login_node_id(&pod.name), catalog::of_node(&state, &pod.name)), (None, None));
    }

    /// A snapshot from Consul has the names of the new servers under the ids of the old ones.
    #[tokio::test(start_paused = true)]
    async fn server_takes_its_name_back_from_a_restored_node_at_once() {
        use lictor_types::archive::{RestoreCommit, RestorePart};
        let server = testing::server().await;
        let datacenter = &server.datacenter;
        let name: NodeName = "server-0".parse().unwrap();
        let is_registered =
            || catalog::of_node(&datacenter.published.load(), &name).is_some_and(|it| it.1.contains_key("consul"));
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(is_registered());

        let check = serde_json::json!({"CheckID": SERF_HEALTH, "Name": "Serf Health Status", "Status": "passing"});
        let old = "40e4a748-2192-461a-8510-9bf59fe950b5";
        let (mut saved, leader_time) = (lictor_state::Store::new(), datacenter.now());
        // The old node has the same index as the new one, so only the restore shows that it has changed.
        let index = datacenter.published.load().index_of_node(&name);
        for host in 1..=u8::try_from(index.0 - saved.index().0).unwrap() {
            let node =
                serde_json::json!({"ID": old, "Node": name, "Address": format!("10.0.0.{host}"), "Check": check});
            let command = Command::Register(serde_json::from_value(node).unwrap());
            saved.apply(&lictor_types::Envelope { request_id: [host; 16], leader_time, command, ahead: None });
        }
        assert_eq!(saved.index_of_node(&name), index);
        let part = RestorePart { id: [7; 16], sequence: 0, bytes: saved.snapshot(), continues: false };
        let interlude = datacenter.writer.epochs.end();
        for command in [Command::RestorePart(part), Command::RestoreCommit(RestoreCommit { id: [7; 16], parts: 1 })] {
            datacenter.writer.carry_out(LeaderTask::Restore, command).await.unwrap();
        }
        drop(interlude);
        assert!(!is_registered());
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(is_registered());
    }
}
