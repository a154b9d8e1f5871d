//! Pods that stop together leave no node behind, however slow the servers are.

use std::time::Duration;

use futures_util::future::join_all;
use lictor_tests::sized;
use lictor_types::query::StateQuery;
use lictor_types::{Answer, Query};
use tokio::time::{Instant, sleep};

use super::pod::Pod;
use super::{Fleet, Version, seconds};
use crate::run::on_simulated_time;
use crate::servers::{SERVERS, address};

/// What a drain without open connections leaves of the default grace period.
const LEAVE_LIMIT: Duration = seconds(20);

impl Fleet {
    fn listed_pods(&self) -> usize {
        let query = Query::HealthState(StateQuery { state: "any".into(), node_meta: Default::default() });
        let Answer::Checks(checks) = self.read(query) else { panic!("no checks") };

        checks.iter().filter_map(|check| check.node.as_ref()).filter(|node| node.as_str().starts_with("pod-")).count()
    }

    /// Stops all pods at once, and returns how many of their leaves were acknowledged.
    async fn stop_with_time_to_leave(&self) -> usize {
        let leaves = join_all(self.pods.iter().map(|pod| pod.stop_within(LEAVE_LIMIT))).await;

        leaves.into_iter().filter(|is_acknowledged| *is_acknowledged).count()
    }
}

#[test]
fn leaves_are_acknowledged_on_the_stream() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        let calls = fleet.total(|budget| budget.calls);

        assert_eq!(join_all(fleet.pods.iter().map(Pod::stop)).await, [true; 9]);
        assert_eq!(fleet.total(|budget| budget.calls), calls);

        sleep(seconds(1)).await;
        assert_eq!(fleet.listed_pods(), 0);
    });
}

#[test]
fn mass_stop_while_the_servers_are_paused_leaves_no_node_and_makes_no_dial() {
    on_simulated_time(1, async {
        let pods = sized(70, 2_000);
        let fleet = Fleet::start(pods, Version::Current).await;
        assert_eq!(fleet.listed_pods(), pods);
        let dials = fleet.total(|budget| budget.handshakes);

        for budget in &fleet.budgets {
            budget.state.lock().busy_until = Instant::now() + seconds(4);
        }
        join_all(fleet.pods.iter().map(Pod::stop)).await;

        // Too short for a pod to fail by its silence.
        sleep(seconds(10)).await;
        assert_eq!((fleet.listed_pods(), fleet.total(|budget| budget.handshakes) - dials), (0, 0));
    });
}

#[test]
fn pods_that_stop_while_they_try_another_server_leave_no_node() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(30, Version::Current).await;
        for (budget, latency) in fleet.budgets.iter().zip([7, 8, 9]) {
            budget.state.lock().latency = seconds(latency);
        }
        sleep(seconds(22)).await;

        join_all(fleet.pods.iter().map(Pod::stop)).await;
        for budget in &fleet.budgets {
            budget.state.lock().latency = seconds(0);
        }

        sleep(seconds(40)).await;
        assert_eq!(fleet.listed_pods(), 0);
    });
}

#[test]
fn pods_wait_for_paused_servers_and_make_no_dial() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        let dials = fleet.total(|budget| budget.handshakes);
        for budget in &fleet.budgets {
            budget.state.lock().busy_until = Instant::now() + seconds(4);
        }

        assert_eq!(fleet.stop_with_time_to_leave().await, 9);
        assert_eq!(fleet.total(|budget| budget.handshakes), dials);
    });
}

#[test]
fn pods_that_have_just_lost_their_server_leave_through_another() {
    for limit in [seconds(6), LEAVE_LIMIT] {
        on_simulated_time(1, async {
            let fleet = Fleet::start(9, Version::Current).await;
            let follower = address((fleet.leader().life.0 + 1) % SERVERS);
            for pod in &fleet.pods {
                fleet.cluster.cut(&pod.name, &follower);
            }

            assert_eq!(join_all(fleet.pods.iter().map(|pod| pod.stop_within(limit))).await, [true; 9], "{limit:?}");
            sleep(seconds(1)).await;
            assert_eq!(fleet.listed_pods(), 0);
        });
    }
}

#[test]
fn pods_whose_connections_break_during_the_leave_repeat_it() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        fleet.cut_off(0..9);
        let reset = async {
            sleep(seconds(4)).await;
            fleet.cluster.network.reset_where(|from, to| from.starts_with("pod") || to.starts_with("pod"));
            fleet.cluster.network.heal();
        };

        assert_eq!(tokio::join!(fleet.stop_with_time_to_leave(), reset).0, 9);
        sleep(seconds(1)).await;
        assert_eq!(fleet.listed_pods(), 0);
    });
}

#[test]
fn pods_without_a_connection_leave_once_the_servers_return() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(3, Version::Current).await;
        fleet.cut_off(0..3);
        fleet.cluster.network.reset_where(|from, to| from.starts_with("pod") || to.starts_with("pod"));
        let heal = async {
            sleep(seconds(15)).await;
            fleet.cluster.network.heal();
        };

        assert_eq!(tokio::join!(fleet.stop_with_time_to_leave(), heal).0, 3);
    });
}

#[test]
fn long_outage_does_not_delay_the_stop() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(3, Version::Current).await;
        fleet.cut_off(0..3);
        sleep(seconds(90)).await;

        let began = Instant::now();
        assert_eq!(fleet.stop_with_time_to_leave().await, 0);
        assert!(began.elapsed() < seconds(4), "the stop took {:?}", began.elapsed());
    });
}
