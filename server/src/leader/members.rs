//! The leader's failure detector, which combines agent keepalives with gossip.
//!
//! Invariants
//! - A new leader gives every live member in the catalog a full [`FAILED_AFTER`] to send a keepalive, so a leader
//!   change alone never marks a member failed. A failed member stays failed until it is heard from, so a leader change
//!   never revives one.
//! - A member with an RPC session is alive whatever gossip says, so holding the gossip key is not enough to mark it
//!   failed.
//! - Silence alone counts only where the servers could have heard; see `silence`.
//! - Gossip applies to the member with the same node id. A different id takes over the name only after that member has
//!   failed, and only where gossip may create nodes.
//! - No login, keepalive or leave visits other members. Only the periodic passes do, for a few comparisons.

mod claims;
mod reconcile;
mod returns;
mod roster;
mod silence;
mod streams;
mod unsynced;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_agent_core::local::{Expiries, Group, Verdict};
use lictor_rpc::forward::retry_spread;
use lictor_state::Store;
use lictor_types::address_table::POD_UID_META;
use lictor_types::{ApiError, Member, MemberStatus, NodeName};
use parking_lot::Mutex;
pub(crate) use reconcile::reconcile;
use roster::Roster;
use silence::Hearing;
use tokio::sync::Notify;
use tokio::time::Instant;
pub(crate) use unsynced::mark_unsynced;

use crate::leader::catalog;

/// A member fails after this long without a keepalive: three intervals, with room for one slow keepalive.
pub const FAILED_AFTER: Duration = Duration::from_secs(15);
/// The shorter timeout for a member that gossip reports as failed or left: two keepalive intervals.
pub const SESSION_OVER_AFTER: Duration = Duration::from_secs(10);
/// How many unchanged members each review compares with the catalog, which others may have written.
const SWEPT_PER_REVIEW: usize = 1_000;

/// The members and their last keepalives.
#[derive(Default)]
pub struct MemberTable {
    members: Mutex<Roster>,
    /// All members known to gossip.
    gossiped: Mutex<BTreeMap<NodeName, Member>>,
    /// Locked after `members` and `gossiped`.
    hearing: Mutex<Hearing>,
    /// Whether gossip has changed since the last review.
    needs_review: AtomicBool,
    /// Recent failures of members other than pods. Many at once more likely indicate a problem on the leader's side.
    expiries: Mutex<Expiries>,
    /// Members with a duplicate node id or name, so that each is logged once per leadership term.
    copies: Mutex<BTreeSet<NodeName>>,
    changed: Notify,
}

#[derive(Clone)]
struct TrackedMember {
    member: Member,
    /// When it was last heard: by a keepalive, or by the report of a server that has its heartbeat stream.
    at: Instant,
    keepalive_at: Instant,
    /// When it closed its last heartbeat stream, unless it was heard since.
    closed_at: Option<Instant>,
    /// The id of the name's previous owner, and when it counts as failed. Its catalog row holds the name until then,
    /// and nothing else tracks it.
    before: Option<(String, Instant)>,
    /// Another agent that recently sent a keepalive under this name, and when.
    displaced: Option<(Box<Member>, Instant)>,
    /// Extra time granted during a mass expiry; see [`Expiries`].
    grace: Duration,
    /// The part of its silence in which the servers were too busy to hear it.
    uncounted: Duration,
    /// Whether its node is a pod. Cached, because each review needs it.
    is_pod: bool,
    /// When it failed, or when this leader took over if it had failed earlier.
    failed_at: Option<Instant>,
    /// Whether it sent a keepalive itself, authenticated by its own certificate.
    by_itself: bool,
}

impl TrackedMember {
    fn of(member: Member, at: Instant) -> Self {
        let failed_at = (member.status == MemberStatus::Failed).then_some(at);
        let is_pod = member.meta.contains_key(POD_UID_META) && !member.is_server();
        Self {
            member,
            at,
            keepalive_at: at,
            closed_at: None,
            uncounted: Duration::ZERO,
            is_pod,
            before: None,
            displaced: None,
            grace: Duration::ZERO,
            failed_at,
            by_itself: false,
        }
    }

    fn fail(&mut self, now: Instant) {
        tracing::warn!(node = %self.member.name, seconds = (now - self.at).as_secs(), "member has failed");
        self.member.status = MemberStatus::Failed;
        self.failed_at = Some(now);
    }
}

/// Adds a member from the catalog. If another node has claimed its name, it keeps the name until it fails.
fn add(members: &mut Roster, member: Member, now: Instant) {
    match members.edit(&member.name) {
        Some(tracked) if tracked.member.id.eq_ignore_ascii_case(&member.id) => {}
        Some(tracked) => tracked.before = Some((member.id, now + FAILED_AFTER)),
        None => {
            members.insert(TrackedMember::of(member, now));
        }
    }
}

impl MemberTable {
    /// Seeds the table from the catalog on becoming leader, allowing live members time to reconnect. Members that
    /// already sent a keepalive or left are retained; entries from an older `store` are dropped.
    pub(crate) fn start(&self, store: &Store) {
        let (now, cataloged) = (Instant::now(), catalog::members(store));
        let mut members = self.members.lock();
        members.retain(|tracked| tracked.by_itself || tracked.member.status == MemberStatus::Left);
        claims::retain_ids_of(&cataloged, &mut members);
        // After an outage of all servers, agents spread their retries, and the first server that they try may still be
        // down.
        let back_at = now + 2 * retry_spread(cataloged.len());
        self.hearing.lock().restart(cataloged.len());
        for member in cataloged {
            add(&mut members, member, back_at);
        }
    }

    /// Brings the table in line with a current `store`, before the reconciler starts.
    pub(crate) fn begin_epoch(&self, store: &Store, is_restored: bool) {
        if !is_restored {
            self.start(store);
        }
        self.learn(store, is_restored);
    }

    /// Adds the unknown members of a restored catalog. They get the usual time to send a keepalive before they fail.
    /// After a restore, a node of the snapshot has no claim to the name of an agent that is alive here.
    fn learn(&self, store: &Store, is_restored: bool) {
        let (now, cataloged) = (Instant::now(), catalog::members(store));
        let mut members = self.members.lock();
        if is_restored {
            // What only the replaced catalog had, and each earlier failure or leave, would change the restored nodes.
            let gossiped = self.gossiped.lock();
            members.retain(|tracked| {
                let is_present = tracked.by_itself || gossiped.contains_key(&tracked.member.name);
                is_present && tracked.member.status == MemberStatus::Alive
            });
        }

        // The catalog may lack any of them.
        members.sweep(usize::MAX);
        for member in cataloged {
            // A member that now has another name takes its catalog row with it.
            if claims::other_with_id(&members, &member).is_some() {
                continue;
            }
            let name = member.name.clone();
            add(&mut members, member, now);
            if let Some(tracked) = members.edit(&name)
                && is_restored
                && tracked.by_itself
                && let Some((_, fails_at)) = &mut tracked.before
            {
                *fails_at = now;
            }
        }
    }

    /// Clears the table when leadership is lost.
    pub(crate) fn end(&self) {
        *self.members.lock() = Roster::default();
        *self.hearing.lock() = Hearing::default();
        self.copies.lock().clear();
    }

    /// Records a keepalive.
    ///
    /// # Errors
    /// 403: another live member has the same node id.
    pub(crate) fn record_keepalive(&self, member: Member) -> Result<(), ApiError> {
        self.revive(&mut self.members.lock(), member)
    }

    fn revive(&self, members: &mut Roster, member: Member) -> Result<(), ApiError> {
        self.claim_id(members, &member)?;
        let previous = members.get(&member.name);
        let before = previous.and_then(|previous| match previous.member.id == member.id {
            true => previous.before.clone(),
            false => Some((previous.member.id.clone(), previous.at + FAILED_AFTER)),
        });
        let displaced = previous.and_then(|previous| self.displaced_by(previous, &member));
        let tracked = TrackedMember { before, displaced, by_itself: true, ..TrackedMember::of(member, Instant::now()) };
        if members.insert(tracked) {
            self.changed.notify_one();
        }
        Ok(())
    }

    /// Replaces the set of members known to gossip.
    pub(crate) fn set_gossip_members(&self, members: Vec<Member>) {
        *self.gossiped.lock() = members.into_iter().map(|member| (member.name.clone(), member)).collect();
        self.needs_review.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Records a gossip update. `is_present` is false once gossip has reaped the member; a failed member then counts as
    /// left.
    pub(crate) fn record_gossip(&self, member: Member, is_present: bool) {
        if is_present {
            self.gossiped.lock().insert(member.name.clone(), member);
        } else {
            self.gossiped.lock().remove(&member.name);
            if let Some(tracked) = self.members.lock().edit(&member.name)
                && tracked.member.status == MemberStatus::Failed
                && tracked.member.id.eq_ignore_ascii_case(&member.id)
            {
                tracked.member.status = MemberStatus::Left;
            }
        }
        self.needs_review.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Adds `node` from the catalog if the table lacks it, as that of a leader does that has only just been elected.
    pub(crate) fn learn_one(&self, store: &Store, node: &NodeName) {
        let mut members = self.members.lock();
        if !members.contains_key(node)
            && catalog::serf_health(store, node).is_some()
            && let Some(member) = catalog::member(store, node)
        {
            add(&mut members, member, Instant::now());
        }
    }

    pub(crate) fn is_pod(&self, node: &NodeName) -> bool {
        self.members.lock().get(node).is_some_and(|tracked| tracked.is_pod)
    }

    /// Whether `node` sends keepalives, as opposed to only gossiping.
    fn is_connected(&self, node: &NodeName) -> bool {
        self.members
            .lock()
            .get(node)
            .is_some_and(|tracked| tracked.by_itself && tracked.at.elapsed() < SESSION_OVER_AFTER)
    }

    /// Records a graceful leave.
    pub(crate) fn left(&self, node: &NodeName) {
        if let Some(tracked) = self.members.lock().edit(node) {
            tracked.member.status = MemberStatus::Left;
            tracked.at = Instant::now();
        }
        self.changed.notify_one();
    }

    /// Marks a failed member as left, and returns whether the table or gossip knows it. A live member is unchanged,
    /// because its next keepalive would undo the change.
    pub(crate) fn force_left(&self, node: &str) -> bool {
        let mut members = self.members.lock();
        let gossiped = self.gossiped.lock();
        let found = members.named(node).next().map(|tracked| tracked.member.name.clone());
        let Some(tracked) = found.and_then(|name| members.edit(&name)) else {
            return gossiped.keys().any(|name| name.as_str().eq_ignore_ascii_case(node));
        };
        // Gossip shows a failure some seconds before the session times out. One keepalive has been missed by then.
        let is_dead_to_gossip = gossiped
            .get(&tracked.member.name)
            .is_some_and(|it| it.status == MemberStatus::Failed && it.id.eq_ignore_ascii_case(&tracked.member.id));
        let has_failed = tracked.member.status == MemberStatus::Failed
            || tracked.is_pod && tracked.at.elapsed() > FAILED_AFTER
            || is_dead_to_gossip && tracked.at.elapsed() > SESSION_OVER_AFTER / 2;
        if has_failed {
            tracked.member.status = MemberStatus::Left;
            self.changed.notify_one();
        }
        true
    }

    /// All members by name, including those known only to gossip.
    pub(crate) fn list(&self) -> Vec<Member> {
        let mut all = self.gossiped.lock().clone();
        all.extend(self.members.lock().values().map(|tracked| (tracked.member.name.clone(), tracked.member.clone())));
        all.into_values().collect()
    }

    /// The members that are servers.
    pub(crate) fn servers(&self) -> Vec<Member> {
        let members = self.members.lock();
        let gossiped = self.gossiped.lock();
        let only_gossiped = gossiped.values().filter(|it| it.is_server() && !members.contains_key(&it.name));
        only_gossiped.chain(members.servers()).cloned().collect()
    }

    /// Adds live gossip members that `takes` accepts, marks timed-out members as failed or left, and returns like
    /// [`Self::take_changed`], with the next [`SWEPT_PER_REVIEW`] members. If many members would fail at once, or many
    /// that `carry` one service, most get one additional timeout.
    fn review(
        &self,
        now: Instant,
        takes: impl Fn(&Member) -> bool,
        wants: impl Fn(&Member) -> bool,
        mut carry: impl FnMut(&NodeName) -> Vec<Group>,
    ) -> Vec<(Member, Duration)> {
        let mut members = self.members.lock();
        let gossiped = self.gossiped.lock();
        for member in gossiped.values().filter(|it| it.status == MemberStatus::Alive && takes(it)) {
            self.take(&mut members, member, now);
        }
        let is_restarting = self.hearing.lock().is_restarting();
        let mut expiries = self.expiries.lock();
        let all = members.values().filter(|tracked| tracked.member.status != MemberStatus::Left).count();
        members.update_statuses(|tracked| {
            let (name, silent) = (&tracked.member.name, now.duration_since(tracked.at));
            let gossip_status =
                gossiped.get(name).filter(|it| it.id.eq_ignore_ascii_case(&tracked.member.id)).map(|it| it.status);
            let limit = match gossip_status {
                // It responds to gossip probes, so only its RPCs may be slow.
                Some(MemberStatus::Alive | MemberStatus::Leaving) if tracked.member.status != MemberStatus::Left => {
                    (tracked.member.status, tracked.grace, tracked.failed_at) =
                        (MemberStatus::Alive, Duration::ZERO, None);
                    return;
                }
                Some(MemberStatus::Left) if silent > SESSION_OVER_AFTER => {
                    tracked.member.status = MemberStatus::Left;
                    return;
                }
                Some(MemberStatus::Failed) => SESSION_OVER_AFTER,
                // Raft shows whether a server can be heard, and autopilot waits for its failure.
                _ if tracked.member.is_server() => FAILED_AFTER,
                // `review_silence` decides on pods.
                _ if tracked.is_pod || is_restarting => return,
                _ => FAILED_AFTER + tracked.uncounted,
            };
            if tracked.member.status != MemberStatus::Alive || silent <= limit + tracked.grace {
                return;
            }
            let mut groups = carry(name);
            groups.push((String::new(), all));
            match expiries.judge(&groups, FAILED_AFTER * 2, !tracked.grace.is_zero(), now) {
                Verdict::Expired => tracked.fail(now),
                Verdict::Held { grace, first } => {
                    tracked.grace = grace;
                    if first {
                        tracing::warn!(
                            members = all,
                            held_back_seconds = grace.as_secs(),
                            "many members, or many with one service, timed out at once; granting most a grace period \
                             before marking them failed"
                        );
                    }
                }
            }
        });
        members.sweep(SWEPT_PER_REVIEW);
        drop((members, gossiped, expiries));
        self.take_changed(now, wants)
    }

    /// Returns the members that changed since the last call and that `wants` accepts, with the time since they failed.
    fn take_changed(&self, now: Instant, wants: impl Fn(&Member) -> bool) -> Vec<(Member, Duration)> {
        let mut members = self.members.lock();
        let selected = members.take_changed().filter(|tracked| wants(&tracked.member));
        let failed_for =
            |tracked: &TrackedMember| tracked.failed_at.map_or(Duration::ZERO, |at| now.duration_since(at));
        selected.map(|tracked| (tracked.member.clone(), failed_for(tracked))).collect()
    }

    /// Counts a member as changed, and returns whether it is still tracked.
    fn revisit(&self, node: &NodeName) -> bool {
        self.members.lock().edit(node).is_some()
    }

    /// The number of members that are not servers, including those known only to gossip.
    pub(crate) fn clients(&self) -> usize {
        let members = self.members.lock();
        let gossiped = self.gossiped.lock();
        let only_gossiped = gossiped.values().filter(|it| !it.is_server() && !members.contains_key(&it.name));
        members.len() - members.servers().count() + only_gossiped.count()
    }

    /// How many times a member's failure was deferred.
    pub(crate) fn held_back(&self) -> u64 {
        self.expiries.lock().held_back()
    }

    /// The number of members.
    pub(crate) fn count(&self) -> usize {
        self.members.lock().len()
    }

    /// Whether the name's previous owner has this id and has timed out.
    fn has_failed_before(&self, node: &NodeName, id: &str) -> bool {
        let members = self.members.lock();
        let before = members.get(node).and_then(|tracked| tracked.before.as_ref());
        before.is_some_and(|(before, fails_at)| before.eq_ignore_ascii_case(id) && Instant::now() >= *fails_at)
    }

    /// Forgets a member that is gone, unless it has come back meanwhile.
    fn forget(&self, node: &NodeName) {
        let mut members = self.members.lock();
        if members.get(node).is_some_and(|tracked| tracked.member.status != MemberStatus::Alive) {
            members.remove(node);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use lictor_types::check::SERF_HEALTH;
    use lictor_types::command::Effect;
    use lictor_types::{Command, Envelope, Timestamp};

    use super::*;

    pub(crate) fn member(name: &str, id: &str, role: &str) -> Member {
        Member {
            name: name.parse().unwrap(),
            id: id.into(),
            address: "127.0.0.1".into(),
            port: 8301,
            tags: BTreeMap::from([("role".to_owned(), role.to_owned())]),
            meta: BTreeMap::new(),
            status: MemberStatus::Alive,
            protocols: None,
        }
    }

    fn send_keepalive(table: &MemberTable, member: Member) {
        table.record_keepalive(member).expect("nobody else has its id");
    }

    /// The table of a new leader whose catalog has these nodes and health statuses.
    fn at_a_new_leader(nodes: impl IntoIterator<Item = (String, &'static str)>) -> MemberTable {
        let (mut store, table) = (Store::new(), MemberTable::default());
        for (number, (name, health)) in (0_u128..).zip(nodes) {
            let check = serde_json::json!({"CheckID": SERF_HEALTH, "Name": "Serf Health Status", "Status": health});
            let registration = serde_json::json!({"Node": name, "Address": "127.0.0.1", "Check": check});
            let command = Command::Register(serde_json::from_value(registration).unwrap());
            let envelope =
                Envelope { request_id: number.to_be_bytes(), leader_time: Timestamp(0), command, ahead: None };
            assert_eq!(store.apply(&envelope).outcome.effect, Effect::Applied);
        }
        table.start(&store);
        table
    }

    fn status(table: &MemberTable, name: &str) -> Option<MemberStatus> {
        table.review(Instant::now(), |_| true, |_| true, |_| Vec::new());
        table.list().into_iter().find(|it| it.name.as_str() == name).map(|it| it.status)
    }

    #[tokio::test(start_paused = true)]
    async fn restore_forgets_the_members_that_only_the_old_catalog_had() {
        let table = at_a_new_leader([("imported".to_owned(), "passing")]);
        send_keepalive(&table, member("heard", "a", "node"));

        table.learn(&Store::new(), true);

        assert_eq!([status(&table, "imported"), status(&table, "heard")], [None, Some(MemberStatus::Alive)]);
    }

    #[tokio::test(start_paused = true)]
    async fn gossip_cannot_fail_a_member_with_a_session_or_another_id() {
        let table = MemberTable::default();
        send_keepalive(&table, member("web-1", "a", "node"));
        let gossip = |id: &str, status| table.record_gossip(Member { status, ..member("web-1", id, "node") }, true);
        for wrong in [MemberStatus::Failed, MemberStatus::Left] {
            gossip("a", wrong);
            assert_eq!(status(&table, "web-1"), Some(MemberStatus::Alive), "{wrong:?} against a session");
        }
        tokio::time::advance(SESSION_OVER_AFTER + Duration::from_secs(1)).await;
        gossip("b", MemberStatus::Failed);
        assert_eq!(status(&table, "web-1"), Some(MemberStatus::Alive), "another one under the name");
        gossip("a", MemberStatus::Failed);
        assert_eq!(status(&table, "web-1"), Some(MemberStatus::Failed), "gossip and silence together");
        gossip("a", MemberStatus::Alive);
        assert_eq!(status(&table, "web-1"), Some(MemberStatus::Alive), "it answers others again");
        tokio::time::advance(FAILED_AFTER * 2).await;
        assert_eq!(status(&table, "web-1"), Some(MemberStatus::Alive), "only its calls are silent");
        gossip("a", MemberStatus::Left);
        assert_eq!(status(&table, "web-1"), Some(MemberStatus::Left));
    }

    /// Regression: the node stayed in the catalog as failed for three days, although the same command removed it from
    /// gossip.
    #[tokio::test(start_paused = true)]
    async fn force_leave_removes_silent_member_that_gossip_reports_failed() {
        let table = MemberTable::default();
        send_keepalive(&table, member("web-1", "a", "node"));
        table.record_gossip(Member { status: MemberStatus::Failed, ..member("web-1", "a", "node") }, true);
        assert!(table.force_left("web-1"));
        assert_eq!(status(&table, "web-1"), Some(MemberStatus::Alive), "it was heard of just now");
        tokio::time::advance(SESSION_OVER_AFTER / 2 + Duration::from_millis(1)).await;
        assert!(table.force_left("web-1"));
        assert_eq!(status(&table, "web-1"), Some(MemberStatus::Left));
    }

    /// Regression: its node was deregistered and stayed missing until the next keepalive.
    #[tokio::test(start_paused = true)]
    async fn member_returning_during_deregistration_is_retained() {
        let (table, name) = (MemberTable::default(), "web-1".parse().unwrap());
        send_keepalive(&table, member("web-1", "a", "node"));
        table.left(&name);
        send_keepalive(&table, member("web-1", "a", "node"));
        table.forget(&name);
        assert_eq!(status(&table, "web-1"), Some(MemberStatus::Alive));
        table.left(&name);
        table.forget(&name);
        assert_eq!(table.count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn gossip_only_member_is_listed_and_registered_where_allowed() {
        let table = MemberTable::default();
        table.set_gossip_members(vec![member("serf-1", "", "node"), member("web-1", "a", "node")]);
        let taken = table.review(Instant::now(), |it| it.id == "a", |_| true, |_| Vec::new());
        assert_eq!(taken.iter().map(|(it, _)| it.name.as_str()).collect::<Vec<_>>(), ["web-1"]);
        assert_eq!(table.list().len(), 2);
        table.set_gossip_members(Vec::new());
        tokio::time::advance(FAILED_AFTER + Duration::from_secs(1)).await;
        assert_eq!(status(&table, "web-1"), Some(MemberStatus::Failed));
        assert_eq!(status(&table, "serf-1"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_member_is_reaped_by_failure_age_or_with_gossip() {
        let table = MemberTable::default();
        let failed_for = |name: &str| {
            let all = table.review(Instant::now(), |_| true, |_| true, |_| Vec::new());
            all.into_iter().find(|(it, _)| it.name.as_str() == name).map(|(_, failed_for)| failed_for)
        };
        let (of_serf, status) = (member("serf-1", "a", "node"), |status, of: &Member| Member { status, ..of.clone() });
        table.record_gossip(of_serf.clone(), true);
        assert_eq!(failed_for("serf-1"), Some(Duration::ZERO));
        // Alive for a week according to gossip, without ever calling the servers.
        tokio::time::advance(Duration::from_secs(7 * 86_400)).await;
        table.record_gossip(status(MemberStatus::Failed, &of_serf), true);
        assert_eq!(failed_for("serf-1"), Some(Duration::ZERO), "it has just failed");
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(failed_for("serf-1"), Some(Duration::from_secs(60)));
        table.record_gossip(status(MemberStatus::Failed, &of_serf), false);
        assert_eq!(table.list()[0].status, MemberStatus::Left, "gossip waited for it long enough");
    }

    /// Regression: every leader change marked a crashed node and its services healthy again.
    #[tokio::test(start_paused = true)]
    async fn new_leader_keeps_failed_members_failed() {
        let table = at_a_new_leader([("alive".into(), "passing"), ("dead".into(), "critical")]);
        assert_eq!(status(&table, "alive"), Some(MemberStatus::Alive));
        assert_eq!(status(&table, "dead"), Some(MemberStatus::Failed));
        send_keepalive(&table, member("dead", "", "node"));
        assert_eq!(status(&table, "dead"), Some(MemberStatus::Alive), "it says itself that it lives");
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_grace_period_grows_with_member_count() {
        let table = at_a_new_leader((0..2_000).map(|number| (format!("web-{number}"), "passing")));
        tokio::time::advance(FAILED_AFTER + 2 * retry_spread(2_000)).await;
        assert_eq!(status(&table, "web-0"), Some(MemberStatus::Alive));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(status(&table, "web-0"), Some(MemberStatus::Failed));
    }

    #[tokio::test(start_paused = true)]
    async fn mass_member_timeout_gets_a_grace_period() {
        let table = MemberTable::default();
        for number in 0..100 {
            send_keepalive(&table, member(&format!("web-{number}"), &format!("id-{number}"), "node"));
        }
        let failed = || {
            let members = table.review(Instant::now(), |_| false, |_| true, |_| Vec::new());
            members.iter().filter(|(member, _)| member.status == MemberStatus::Failed).count()
        };
        tokio::time::advance(FAILED_AFTER + Duration::from_secs(1)).await;
        assert_eq!(failed(), 15);
        send_keepalive(&table, member("web-99", "id-99", "node"));
        tokio::time::advance(FAILED_AFTER - Duration::from_secs(1)).await;
        assert_eq!(failed(), 15);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(failed(), 99, "the silent ones have failed in the end");
    }

    #[tokio::test(start_paused = true)]
    async fn pass_compares_the_changed_members_and_review_a_fixed_number_more() {
        let table = MemberTable::default();
        let numbered = |number| member(&format!("web-{number}"), &format!("id-{number}"), "node");
        let changed = || table.take_changed(Instant::now(), |_| true).len();
        (0..3 * SWEPT_PER_REVIEW).for_each(|number| send_keepalive(&table, numbered(number)));
        assert_eq!((changed(), table.clients()), (3 * SWEPT_PER_REVIEW, 3 * SWEPT_PER_REVIEW));
        (0..=3 * SWEPT_PER_REVIEW).for_each(|number| send_keepalive(&table, numbered(number)));
        table.left(&numbered(7).name);
        assert_eq!((changed(), changed()), (2, 0));
        assert_eq!(table.review(Instant::now(), |_| true, |_| true, |_| Vec::new()).len(), SWEPT_PER_REVIEW);
    }

    #[tokio::test(start_paused = true)]
    async fn previous_name_owner_fails_after_timeout() {
        let (table, name) = (MemberTable::default(), "web-1".parse().unwrap());
        send_keepalive(&table, member("web-1", "a", "node"));
        tokio::time::advance(FAILED_AFTER / 2).await;
        send_keepalive(&table, member("web-1", "b", "node"));
        assert!(!table.has_failed_before(&name, "a"));
        tokio::time::advance(FAILED_AFTER).await;
        send_keepalive(&table, member("web-1", "b", "node"));
        assert!(table.has_failed_before(&name, "A") && !table.has_failed_before(&name, "b"));
        send_keepalive(&table, member("web-1", "a", "node"));
        assert!(!table.has_failed_before(&name, "a"), "it is back");
    }
}
