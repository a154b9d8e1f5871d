//! Silence counts only where the servers could have heard.

use std::collections::BTreeSet;
use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_rpc::extension::ExtendedCommand;
use lictor_tests::sized;
use lictor_types::session::{Session, SessionBehavior};
use lictor_types::{Answer, Command, Credential, Index, Query};
use tokio::time::{Instant, sleep};

use super::pod::PODS_PER_NODE;
use super::{Fleet, Version, seconds};
use crate::run::on_simulated_time;
use crate::servers::{Loss, SERVERS};

/// For this long after a sidecar of 0.4.0 has connected, the servers take a closed stream for a change of servers.
/// When [`Fleet::start`] returns, the pods are about half as old.
const FIRST_MINUTE: Duration = seconds(60);

impl Fleet {
    /// Reports as the operator does, at a follower.
    async fn run_operator(&self, duration_seconds: u64, not_ready: &[usize]) {
        let follower = self.cluster.servers.handle((self.leader().life.0 + 1) % SERVERS).expect("a follower");
        for _ in 0..duration_seconds / 10 {
            let report =
                ExtendedCommand::ReportPods(not_ready.iter().map(|pod| self.pods[*pod].name.clone()).collect());
            follower.datacenter.execute(&Credential::anonymous(), report).await.expect("a leader");
            sleep(seconds(10)).await;
        }
    }

    /// Gives the first pod a session. Then a firewall resets and blocks every pod's connections for a minute, while
    /// the operator reports all pods as Ready.
    async fn reset_all_connections(&self) {
        self.create_session(0).await;
        self.cut_off(0..self.pods.len());
        self.cluster.network.reset_where(|from, to| from.starts_with("pod") || to.starts_with("pod"));
        self.run_operator(60, &[]).await;
    }

    async fn create_session(&self, pod: usize) {
        let session = Session {
            id: format!("{pod:08}-0000-4000-8000-000000000001"),
            name: String::new(),
            node: self.pods[pod].name.parse().expect("a legal name"),
            lock_delay: 0,
            behavior: SessionBehavior::Release,
            ttl: String::new(),
            node_checks: vec!["serfHealth".into()],
            service_checks: Vec::new(),
            create_index: Index(0),
            modify_index: Index(0),
        };
        self.write(Command::SessionCreate(session)).await;
        assert!(self.has_session(pod));
    }

    fn has_session(&self, pod: usize) -> bool {
        let node = self.pods[pod].name.parse().expect("a legal name");
        matches!(self.read(Query::NodeSessions(node)), Answer::Sessions(sessions) if !sessions.is_empty())
    }
}

#[test]
fn kubernetes_overrules_silence_while_the_operator_reports() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(30, Version::Current).await;
        fleet.create_session(0).await;
        fleet.cut_off([0, PODS_PER_NODE]);
        fleet.run_operator(30, &[]).await;
        assert!(!fleet.has_session(0));
        fleet.run_operator(60, &[]).await;
        assert_eq!(fleet.disturbed(), BTreeSet::new());
        fleet.run_operator(10, &[0, 1]).await;
        assert_eq!(fleet.disturbed(), [0].into(), "a veto fails only a silent pod");
        sleep(seconds(40)).await;
        assert_eq!(fleet.disturbed(), [0, PODS_PER_NODE].into(), "without the operator, silence counts");
    });
}

#[test]
fn pods_of_a_lost_kubernetes_node_fail_before_kubernetes_notices() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(30, Version::Current).await;
        fleet.cut_off(0..PODS_PER_NODE);
        fleet.run_operator(20, &[]).await;
        assert_eq!(fleet.disturbed(), (0..PODS_PER_NODE).collect());
    });
}

#[test]
fn third_of_the_pods_is_cut_off_and_none_fails() {
    for version in [Version::Current, Version::Released] {
        on_simulated_time(1, async {
            let fleet = Fleet::start(9, version).await;
            fleet.cut_off(0..3);
            sleep(seconds(120)).await;
            fleet.cluster.network.heal();
            fleet.assert_current_within(seconds(30)).await;
            sleep(seconds(30)).await;
            assert_eq!(fleet.disturbed(), BTreeSet::new(), "{version:?}");
        });
    }
}

#[test]
fn only_the_crashed_pod_fails_while_a_third_is_cut_off() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(90, Version::Current).await;
        fleet.create_session(0).await;
        fleet.create_session(50).await;
        fleet.cut_off(0..30);
        sleep(seconds(60)).await;
        fleet.pods[50].crash();
        sleep(seconds(30)).await;
        assert_eq!(fleet.disturbed(), [50].into());
        assert!(fleet.has_session(0) && !fleet.has_session(50));
        // A failed pod is reaped after ten minutes.
        sleep(seconds(60 * sized(10, 20))).await;
        assert_eq!(fleet.disturbed(), [50].into());
    });
}

#[test]
fn no_pod_fails_while_the_leader_stalls_or_loses_its_peers() {
    for version in [Version::Current, Version::Released] {
        on_simulated_time(1, async {
            let fleet = Fleet::start(30, version).await;
            fleet.budgets[fleet.leader().life.0].state.lock().busy_until = Instant::now() + seconds(40);
            sleep(seconds(90)).await;
            assert_eq!(fleet.disturbed(), BTreeSet::new(), "{version:?} after a stall");
            fleet.isolate(fleet.leader().life.0);
            sleep(seconds(60)).await;
            fleet.assert_current_within(seconds(5)).await;
            assert_eq!(fleet.disturbed(), BTreeSet::new(), "{version:?} beside a leader without a quorum");
        });
    }
}

#[test]
fn reset_connections_cost_ready_pods_only_their_sessions() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        sleep(FIRST_MINUTE).await;
        fleet.reset_all_connections().await;
        assert!(!fleet.has_session(0));
        assert_eq!(fleet.disturbed(), BTreeSet::new());
    });
}

#[test]
fn reset_connections_fail_no_ready_pod_in_its_first_minute() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        fleet.reset_all_connections().await;
        assert!(!fleet.has_session(0));
        assert_eq!(fleet.disturbed(), BTreeSet::new());
    });
}

#[test]
fn pod_that_crashes_alone_in_its_first_minute_fails() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        fleet.create_session(4).await;
        fleet.pods[4].crash();
        sleep(seconds(30)).await;
        assert_eq!(fleet.disturbed(), [4].into());
        assert!(!fleet.has_session(4));
    });
}

#[test]
fn pods_that_crash_together_fail() {
    check_crash_of_half(FIRST_MINUTE);
}

#[test]
fn pods_that_crash_together_in_their_first_minute_fail() {
    check_crash_of_half(Duration::ZERO);
}

#[test]
fn pods_that_crash_together_after_a_short_pause_of_the_servers_fail() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        // Every timer is this late.
        tokio::time::advance(Duration::from_millis(700)).await;
        sleep(seconds(20)).await;

        for pod in &fleet.pods[..4] {
            pod.crash();
        }
        sleep(seconds(30)).await;

        assert_eq!(fleet.disturbed(), (0..4).collect());
    });
}

/// Without an operator, 13 of 27 pods crash at once, `delay` after the fleet has started.
fn check_crash_of_half(delay: Duration) {
    on_simulated_time(1, async {
        let fleet = Fleet::start(27, Version::Current).await;
        sleep(delay).await;

        for pod in &fleet.pods[..13] {
            pod.crash();
        }
        sleep(seconds(30)).await;

        assert_eq!(fleet.disturbed(), (0..13).collect());
    });
}

#[test]
fn pod_that_crashes_in_its_first_minute_loses_its_session_while_a_third_is_cut_off() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        fleet.create_session(0).await;
        fleet.create_session(5).await;

        fleet.cut_off(0..3);
        fleet.pods[5].crash();
        fleet.run_operator(60, &[]).await;

        assert!(fleet.has_session(0), "a pod that is only cut off has lost its session");
        assert!(!fleet.has_session(5), "the crashed pod still has its session");
    });
}

#[test]
fn pods_that_have_just_changed_servers_are_not_taken_for_crashed() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(30, Version::Current).await;
        let slow = (fleet.leader().life.0 + 1) % SERVERS;
        fleet.budgets[slow].state.lock().latency = seconds(12);
        sleep(seconds(25)).await;

        fleet.cut_off(0..30);
        fleet.budgets[slow].state.lock().latency = Duration::ZERO;
        sleep(seconds(120)).await;
        assert_eq!(fleet.disturbed(), BTreeSet::new());
    });
}

#[test]
fn mass_silence_ends_without_the_operator() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(6, Version::Current).await;
        fleet.cut_off(0..3);
        sleep(seconds(31 * 60)).await;
        assert_eq!(fleet.disturbed(), (0..3).collect());
    });
}

#[test]
fn pod_that_dies_with_the_leader_fails_and_no_other_does() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        fleet.cluster.servers.kill(fleet.leader().life.0, Loss::None, false);
        fleet.pods[4].crash();
        sleep(seconds(30)).await;
        assert_eq!(fleet.disturbed(), [4].into());
        sleep(seconds(60)).await;
        assert_eq!(fleet.disturbed(), [4].into());
    });
}
