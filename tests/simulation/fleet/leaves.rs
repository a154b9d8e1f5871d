//! Pods that stop together leave no node behind, however slow the servers are.

use futures_util::future::join_all;
use lictor_tests::sized;
use lictor_types::query::StateQuery;
use lictor_types::{Answer, Query};
use tokio::time::{Instant, sleep};

use super::pod::Pod;
use super::{Fleet, Version, seconds};
use crate::run::on_simulated_time;

impl Fleet {
    fn listed_pods(&self) -> usize {
        let query = Query::HealthState(StateQuery { state: "any".into(), node_meta: Default::default() });
        let Answer::Checks(checks) = self.read(query) else { panic!("no checks") };

        checks.iter().filter_map(|check| check.node.as_ref()).filter(|node| node.as_str().starts_with("pod-")).count()
    }
}

#[test]
fn leaves_are_acknowledged() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(9, Version::Current).await;
        assert_eq!(join_all(fleet.pods.iter().map(Pod::stop)).await, [true; 9]);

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
