//! Decides when the silence of a pod means that it has failed.
//!
//! Invariants
//! - Timers stop while a server is busy, and restart after a lost server, a new leader or a mass silence. No keepalive
//!   shortens a restarted timer.
//! - During a mass silence, silence alone fails and reaps no pod, and ends no session. Time ends that state only
//!   while the servers hear other pods, and no operator reports.
//! - While the operator reports, silence alone costs a pod only its sessions, unless its Kubernetes node is silent too.
//! - Evidence always counts: the operator's veto, and a deregistration. So does a closed heartbeat stream, but a
//!   firewall can close one too, so while the operator reports it only ends the pod's sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lictor_rpc::forward::{KEEPALIVE_INTERVAL, retry_spread};
use lictor_types::{MemberStatus, NodeName};
use tokio::time::Instant;

use super::streams::ReportingServer;
use super::{FAILED_AFTER, MemberTable, Roster, TrackedMember};
use crate::leader::catalog::Listing;

/// A pod counts as silent after this long. Pods that are cut off together are all silent before the first one fails.
const SILENT_AFTER: Duration = Duration::from_secs(9);
/// A mass silence is more than this share of the pods, and at least [`MASS_PODS_MIN`].
const MASS_PERCENT: usize = 15;
const MASS_PODS_MIN: usize = 3;
/// Without an operator, nothing else shows that a pod has stopped while the servers could not hear it.
const MASS_SILENCE_LIMIT: Duration = Duration::from_secs(30 * 60);
/// A server whose reports have stopped for this long is lost.
const SERVER_REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// Covers a failover between the operator's replicas.
const POD_REPORT_LIFETIME: Duration = Duration::from_secs(45);
/// Node meta that names a pod's Kubernetes node.
const KUBERNETES_NODE_META: &str = "k8s-node";

/// How well the servers can hear, and what the operator has reported.
#[derive(Default)]
pub(super) struct Hearing {
    reviewed_at: Option<Instant>,
    restarted_at: Option<Instant>,
    /// The end of the restarted timers.
    no_failure_before: Option<Instant>,
    /// The followers that respond to Raft.
    followers: usize,
    /// The last report of each server, by Raft ID.
    pub(super) servers: BTreeMap<String, ReportingServer>,
    /// The time of the operator's last report, and the pods that it listed as not Ready.
    pod_report: Option<(Instant, BTreeSet<String>)>,
    /// The silent pods, failed or not, without evidence that they have stopped.
    silent: usize,
    /// Those that Kubernetes keeps in service, so that each is logged once.
    spared: BTreeSet<NodeName>,
    is_mass: bool,
    /// Since when there is a mass silence in which some pods are heard, and no operator reports.
    unattended_since: Option<Instant>,
}

/// What the leader observes of itself at a review.
#[derive(Clone, Copy, Default)]
pub(super) struct LeaderState {
    pub(super) is_busy: bool,
    /// The followers that respond to Raft.
    pub(super) followers: usize,
}

/// What a review concludes about one pod.
#[derive(Clone, Copy)]
enum Verdict {
    /// It is alive and was heard recently.
    Heard,
    /// It is silent, and nothing else shows that it has stopped.
    Silent,
    /// The same, and its timer has expired. Whether that fails it depends on the other pods.
    TimedOut { has_closed_stream: bool },
    /// Its timer has expired, and there is evidence that it has stopped or the catalog does not offer it.
    Fail,
    /// It has failed earlier, and must not be reaped yet.
    DeferReaping { counts_as_silent: bool },
    /// Nothing changes.
    Unchanged,
}

/// The verdicts of one review.
#[derive(Default)]
struct Tally {
    alive: usize,
    heard: usize,
    /// The alive pods that are silent without evidence.
    silent: usize,
    /// The failed ones that are.
    failed_silent: usize,
    timed_out: Vec<NodeName>,
    /// Those of `timed_out` whose heartbeat stream was closed.
    closed: Vec<NodeName>,
}

impl Hearing {
    /// Gives every member time to back off twice, because the first server that it tries may be down, and to be heard.
    pub(super) fn restart(&mut self, members: usize) {
        let backoff = KEEPALIVE_INTERVAL.max(2 * retry_spread(members));
        self.restarted_at = Some(Instant::now());
        self.no_failure_before = Some(Instant::now() + backoff + FAILED_AFTER);
    }

    pub(super) fn is_restarting(&self) -> bool {
        self.no_failure_before.is_some_and(|end| Instant::now() <= end)
    }

    /// Restarts or stops the timers, and returns the time since the last review that does not count.
    fn advance(&mut self, leader: LeaderState, members: usize) -> Duration {
        let now = Instant::now();
        let since = self.reviewed_at.replace(now).unwrap_or(now);
        self.pod_report.take_if(|(at, _)| now - *at > POD_REPORT_LIFETIME);

        let is_busy = leader.is_busy || self.servers.values().any(|server| server.is_busy);
        let uncounted = if is_busy { now - since } else { Duration::ZERO };
        self.no_failure_before = self.no_failure_before.filter(|end| *end >= since).map(|end| end + uncounted);

        let lost = self.servers.extract_if(.., |_, server| now - server.at > SERVER_REPORT_LIFETIME);
        let has_lost_sidecars = lost.filter(|(_, server)| server.has_sidecars).count() > 0;
        if std::mem::replace(&mut self.followers, leader.followers) > leader.followers || has_lost_sidecars {
            self.restart(members);
        }
        uncounted
    }

    fn detect_mass(&mut self, silent: usize, heard: usize, pods: usize) {
        let is_mass = silent >= MASS_PODS_MIN && silent * 100 > pods * MASS_PERCENT;
        match (std::mem::replace(&mut self.is_mass, is_mass), is_mass) {
            (false, true) => tracing::warn!(
                silent,
                pods,
                "many pods are silent at once, so silence fails none; check the servers' load and access to their RPC port"
            ),
            (true, false) => {
                tracing::info!(silent, pods, "the mass silence of pods is over");
                self.restart(pods);
            }
            _ => {}
        }

        // If no pod is heard, it is the servers that are cut off.
        let is_unattended = is_mass && heard > 0 && self.pod_report.is_none();
        self.unattended_since = is_unattended.then(|| self.unattended_since.unwrap_or_else(Instant::now));
    }

    /// Whether a mass silence has lasted too long to excuse a pod that was last heard at `heard_at`.
    fn has_given_up_on(&self, heard_at: Instant) -> bool {
        self.unattended_since.is_some_and(|since| since.max(heard_at).elapsed() > MASS_SILENCE_LIMIT)
    }

    /// Decides on one pod. `listing` queries the catalog, so it is called only where the verdict depends on it.
    fn verdict(&self, pod: &TrackedMember, now: Instant, listing: impl Fn(&NodeName) -> Listing) -> Verdict {
        match pod.member.status {
            MemberStatus::Alive if pod.is_silent(now) => self.verdict_on_silent(pod, now, listing),
            MemberStatus::Alive => Verdict::Heard,
            MemberStatus::Failed => self.verdict_on_failed(&pod.member.name, listing),
            _ => Verdict::Unchanged,
        }
    }

    fn verdict_on_silent(&self, pod: &TrackedMember, now: Instant, listing: impl Fn(&NodeName) -> Listing) -> Verdict {
        let name = &pod.member.name;
        let has_timed_out = now - pod.at > FAILED_AFTER + pod.uncounted && !self.is_restarting();
        // A pod that closed its stream before a restart may have moved to the server that is lost.
        let has_closed_stream = pod.closed_at > self.restarted_at;

        let has_evidence = (has_closed_stream && self.pod_report.is_none())
            || self.is_vetoed(name)
            || (has_timed_out && self.has_given_up_on(pod.at));
        let may_still_run = !has_evidence && listing(name) == Listing::Listed;

        match (may_still_run, has_timed_out) {
            (true, false) => Verdict::Silent,
            (true, true) => Verdict::TimedOut { has_closed_stream },
            (false, false) => Verdict::Unchanged,
            (false, true) => Verdict::Fail,
        }
    }

    fn verdict_on_failed(&self, name: &NodeName, listing: impl Fn(&NodeName) -> Listing) -> Verdict {
        if !self.is_mass && self.pod_report.is_none() {
            return Verdict::Unchanged;
        }

        // Reaping would take the pod from the callers that still reach it. The operator removes a deleted one.
        match listing(name) {
            Listing::Absent => Verdict::Unchanged,
            Listing::Vetoed => Verdict::DeferReaping { counts_as_silent: false },
            Listing::Listed => Verdict::DeferReaping { counts_as_silent: !self.is_vetoed(name) },
        }
    }

    fn is_vetoed(&self, node: &NodeName) -> bool {
        self.pod_report.as_ref().is_some_and(|(_, not_ready)| not_ready.contains(node.as_str()))
    }
}

impl Tally {
    /// Counts `verdict`, and makes the change to `pod` that needs no other pod's verdict.
    fn apply(&mut self, verdict: Verdict, pod: &mut TrackedMember, now: Instant) {
        if pod.member.status == MemberStatus::Alive {
            self.alive += 1;
        }

        match verdict {
            Verdict::Heard => self.heard += 1,
            Verdict::Silent => self.silent += 1,
            Verdict::TimedOut { has_closed_stream } => {
                self.silent += 1;
                self.timed_out.push(pod.member.name.clone());
                // A closed stream ends the pod's sessions even during a mass silence.
                if has_closed_stream {
                    self.closed.push(pod.member.name.clone());
                }
            }
            Verdict::Fail => pod.fail(now),
            Verdict::DeferReaping { counts_as_silent } => {
                pod.failed_at = Some(now);
                if counts_as_silent {
                    self.failed_silent += 1;
                }
            }
            Verdict::Unchanged => {}
        }
    }
}

impl TrackedMember {
    fn is_silent(&self, now: Instant) -> bool {
        now - self.at > SILENT_AFTER
    }

    fn kubernetes_node(&self) -> Option<&String> {
        self.member.meta.get(KUBERNETES_NODE_META)
    }
}

impl MemberTable {
    pub(crate) fn record_pod_report(&self, not_ready: BTreeSet<String>) {
        self.hearing.lock().pod_report = Some((Instant::now(), not_ready));
    }

    pub(crate) fn is_any_server_busy(&self) -> bool {
        self.hearing.lock().servers.values().any(|server| server.is_busy)
    }

    pub(crate) fn silent_pods(&self) -> usize {
        self.hearing.lock().silent
    }

    /// The pods that get no changes, whether or not they count as failed.
    pub(crate) fn unheard_pods(&self) -> Vec<NodeName> {
        let now = Instant::now();
        let members = self.members.lock();
        let pods = members.values().filter(|tracked| tracked.is_pod && tracked.member.status != MemberStatus::Left);

        pods.filter(|tracked| tracked.is_silent(now)).map(|tracked| tracked.member.name.clone()).collect()
    }

    pub(crate) fn is_mass_silence(&self) -> bool {
        self.hearing.lock().is_mass
    }

    /// Advances every member's timer, and marks pods failed. Returns the pods that stay alive but lose their sessions.
    pub(super) fn review_silence(&self, leader: LeaderState, listing: impl Fn(&NodeName) -> Listing) -> Vec<NodeName> {
        let now = Instant::now();
        let mut members = self.members.lock();
        let gossiped = self.gossiped.lock();
        let mut hearing = self.hearing.lock();

        let uncounted = hearing.advance(leader, members.len());
        let mut tally = Tally::default();
        members.update_statuses(|tracked| {
            tracked.uncounted = (tracked.uncounted + uncounted).min(now - tracked.at);
            if tracked.is_pod && !gossiped.contains_key(&tracked.member.name) {
                let verdict = hearing.verdict(tracked, now, &listing);
                tally.apply(verdict, tracked, now);
            }
        });

        hearing.silent = tally.silent + tally.failed_silent;
        hearing.detect_mass(tally.silent, tally.heard, tally.alive);

        let already_logged = std::mem::take(&mut hearing.spared);
        if hearing.is_mass || hearing.is_restarting() || tally.timed_out.is_empty() {
            return tally.closed;
        }

        let mut spared = Vec::new();
        if hearing.pod_report.is_some() {
            spared = take_with_live_node(&mut tally.timed_out, &members);
        }
        for name in &tally.timed_out {
            if let Some(tracked) = members.edit(name) {
                tracked.fail(now);
            }
        }

        hearing.spared = spared.iter().cloned().collect();
        for node in hearing.spared.difference(&already_logged) {
            tracing::warn!(%node, "pod is silent, and stays in service because Kubernetes reports it as Ready");
        }
        spared
    }
}

/// Takes out those of `pods` whose Kubernetes node has a pod that is heard. Kubernetes needs 40 s to notice a lost node.
fn take_with_live_node(pods: &mut Vec<NodeName>, members: &Roster) -> Vec<NodeName> {
    let now = Instant::now();
    let heard =
        members.values().filter(|tracked| tracked.member.status == MemberStatus::Alive && !tracked.is_silent(now));
    let live_nodes: BTreeSet<&String> = heard.filter_map(TrackedMember::kubernetes_node).collect();

    let node_of = |pod: &NodeName| members.get(pod)?.kubernetes_node();
    pods.extract_if(.., |pod| node_of(pod).is_some_and(|node| live_nodes.contains(node))).collect()
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use lictor_types::Member;

    use super::super::tests::member;
    use super::*;

    const CALM: LeaderState = LeaderState { is_busy: false, followers: 2 };

    /// Reviews once a second while the pods `heard` send keepalives. Returns the number of failed pods.
    async fn run(
        table: &MemberTable,
        seconds: u64,
        heard: Range<usize>,
        leader: LeaderState,
        listing: Listing,
    ) -> usize {
        for _ in 0..seconds {
            for number in heard.clone() {
                let meta = [("pod-uid".to_owned(), number.to_string())].into();
                table.record_keepalive(Member { meta, ..member(&format!("pod-{number}"), "", "node") }).unwrap();
            }
            tokio::time::advance(Duration::from_secs(1)).await;
            table.review_silence(leader, |_| listing);
        }
        table.list().iter().filter(|it| it.status == MemberStatus::Failed).count()
    }

    async fn ten_pods() -> MemberTable {
        let table = MemberTable::default();
        run(&table, 1, 0..10, CALM, Listing::Listed).await;
        table
    }

    #[tokio::test(start_paused = true)]
    async fn timers_stop_while_a_server_is_busy() {
        let table = ten_pods().await;
        assert_eq!(run(&table, 60, 1..10, LeaderState { is_busy: true, ..CALM }, Listing::Listed).await, 0);
        assert_eq!(run(&table, 14, 1..10, CALM, Listing::Listed).await, 0);
        assert_eq!(run(&table, 1, 1..10, CALM, Listing::Listed).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn stream_that_closes_soon_after_another_has_opened_is_no_evidence() {
        for (steady_seconds, failed) in [(10, 0), (70, 1)] {
            let table = ten_pods().await;
            let mut report = lictor_rpc::extension::ServerReport::default();
            table.record_server_report(&report, vec![table.list().remove(0)], &Default::default());
            for second in 1..=steady_seconds {
                run(&table, 1, 4..10, CALM, Listing::Listed).await;
                report.sequence = second;
                report.closed.extend((second == steady_seconds).then(|| "pod-0".parse().unwrap()));
                table.record_server_report(&report, Vec::new(), &Default::default());
            }
            assert_eq!(run(&table, 30, 4..10, CALM, Listing::Listed).await, failed, "{steady_seconds} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn long_interval_gives_a_pod_25_seconds_from_its_last_heartbeat() {
        let table = ten_pods().await;
        let mut report = lictor_rpc::extension::ServerReport::default();
        report.has_long_interval = true;
        table.record_server_report(&report, vec![table.list().remove(0)], &Default::default());

        // The last heartbeat comes at second 8.
        for second in 1..=20 {
            run(&table, 1, 1..10, CALM, Listing::Listed).await;
            report.sequence = second;
            if second == 20 {
                report.silent.push("pod-0".parse().unwrap());
            }
            table.record_server_report(&report, Vec::new(), &Default::default());
        }

        assert_eq!(run(&table, 13, 1..10, CALM, Listing::Listed).await, 0);
        assert_eq!(run(&table, 1, 1..10, CALM, Listing::Listed).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn lost_server_restarts_the_timers_and_no_keepalive_shortens_them() {
        let table = ten_pods().await;
        let one_follower = LeaderState { followers: 1, ..CALM };
        run(&table, 2, 0..10, one_follower, Listing::Listed).await;
        assert_eq!(run(&table, 19, 1..10, one_follower, Listing::Listed).await, 0);
        assert_eq!(run(&table, 1, 1..10, one_follower, Listing::Listed).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn mass_silence_ends_by_time_only_while_other_pods_are_heard() {
        let table = ten_pods().await;
        assert_eq!(run(&table, 3_600, 0..0, CALM, Listing::Listed).await, 0);
        assert_eq!(run(&table, 1_790, 3..10, CALM, Listing::Listed).await, 0);
        assert_eq!(run(&table, 20, 3..10, CALM, Listing::Listed).await, 3);
        assert!(!table.is_mass_silence());
    }

    #[tokio::test(start_paused = true)]
    async fn mass_silence_ends_by_keepalives_or_evidence() {
        for (heard, listing, failed) in
            [(1..10, Listing::Listed, 1), (3..10, Listing::Vetoed, 3), (3..10, Listing::Absent, 3)]
        {
            let table = ten_pods().await;
            assert_eq!(run(&table, 1_200, 3..10, CALM, Listing::Listed).await, 0);
            assert_eq!((table.silent_pods(), table.is_mass_silence()), (3, true));
            assert_eq!(table.unheard_pods(), ["pod-0", "pod-1", "pod-2"].map(|name| name.parse::<NodeName>().unwrap()));
            let at_once = if listing == Listing::Listed { 0 } else { failed };
            assert_eq!(run(&table, 20, heard.clone(), CALM, listing).await, at_once, "{listing:?}");
            assert_eq!(run(&table, 2, heard, CALM, listing).await, failed, "{listing:?}");
        }
    }
}
