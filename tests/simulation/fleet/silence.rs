//! Silence counts only where the servers could have heard.

use std::collections::BTreeSet;

use lictor_tests::sized;
use tokio::time::{Instant, sleep};

use super::{Fleet, Version, seconds};
use crate::run::on_simulated_time;

#[test]
#[ignore = "a known fault: see the limits in README.md"]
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
#[ignore = "a known fault: see the limits in README.md"]
fn only_the_crashed_pod_fails_while_a_third_is_cut_off() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(90, Version::Current).await;
        fleet.cut_off(0..30);
        sleep(seconds(60)).await;
        fleet.pods[50].crash();
        sleep(seconds(30)).await;
        assert_eq!(fleet.disturbed(), [50].into());
        // A failed pod is reaped after ten minutes.
        sleep(seconds(60 * sized(10, 20))).await;
        assert_eq!(fleet.disturbed(), [50].into());
    });
}

#[test]
#[ignore = "a known fault: see the limits in README.md"]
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
