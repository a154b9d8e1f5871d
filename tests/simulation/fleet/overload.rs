//! A slow server gets less work, and finishes what it has admitted.

use std::collections::BTreeSet;
use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_types::{Credential, Operation};
use tokio::time::{Instant, sleep};

use super::{Fleet, Version, seconds};
use crate::run::on_simulated_time;
use crate::servers::{Loss, SERVERS};

#[test]
fn latency_adds_one_attempt_at_a_time_and_one_dial_per_server() {
    for millis in [100, 1_000, 4_000, 8_000, 15_000] {
        for has_leader in [true, false] {
            let failed = check_latency(Version::Current, millis, has_leader);
            assert_eq!(failed, BTreeSet::new(), "{millis} ms, leader: {has_leader}");
        }
    }
}

#[test]
fn no_client_agent_fails_under_slow_servers() {
    for millis in [1_000, 4_000, 8_000] {
        assert_eq!(check_latency(Version::ClientAgent, millis, true), BTreeSet::new(), "{millis} ms");
    }
}

#[test]
fn client_agents_survive_restarts_on_a_tight_budget() {
    restart_on_a_tight_budget(Version::ClientAgent);
}

/// Checks the calls and dials, and returns the pods that have failed.
fn check_latency(version: Version, millis: u64, has_leader: bool) -> BTreeSet<usize> {
    const PODS: usize = 12;
    const INTERVALS: u64 = 24;
    on_simulated_time(1, async {
        let fleet = Fleet::start(PODS, version).await;
        let at_start = fleet.total(|it| it.calls);
        sleep(seconds(5 * INTERVALS)).await;
        let calls = fleet.total(|it| it.calls);
        let usual = (calls - at_start).div_ceil(PODS) as u64;
        let dials = fleet.total(|it| it.handshakes);
        fleet.budgets.iter().for_each(|it| it.state.lock().latency = Duration::from_millis(millis));
        (0..SERVERS).filter(|_| !has_leader).for_each(|server| fleet.isolate(server));
        sleep(seconds(5 * INTERVALS)).await;
        let calls = ((fleet.total(|it| it.calls) - calls) / PODS) as u64;
        let dials = (fleet.total(|it| it.handshakes) - dials).div_ceil(PODS);
        let case = format!("{millis} ms, leader: {has_leader}: {calls} calls and {dials} dials per pod");
        assert!(calls <= usual + INTERVALS && dials < SERVERS, "{case}; usually {usual} calls");
        fleet.disturbed()
    })
}

#[test]
fn current_sidecars_survive_restarts_on_a_tight_budget() {
    restart_on_a_tight_budget(Version::Current);
}

#[test]
fn released_sidecars_survive_restarts_on_a_tight_budget() {
    restart_on_a_tight_budget(Version::Released);
}

/// The servers have 1.5 times what idle released sidecars need.
fn restart_on_a_tight_budget(version: Version) {
    const PODS: usize = 300;
    let idle_per_pod = on_simulated_time(1, async {
        let fleet = Fleet::start(30, Version::Released).await;
        let before = fleet.total(|it| it.spent);
        sleep(seconds(10)).await;
        (fleet.total(|it| it.spent) - before) as f64 / 10.0 / 30.0
    });
    on_simulated_time(1, async {
        let fleet = Fleet::start(PODS, version).await;
        let servers = &fleet.cluster.servers;
        for budget in &fleet.budgets {
            let mut state = budget.state.lock();
            state.per_second = 1.5 * idle_per_pod * (PODS / SERVERS) as f64;
            state.handshakes = 0;
            state.connections = 0;
        }
        let start = async |server: usize| {
            fleet.budgets[server].state.lock().busy_until = Instant::now();
            servers.start(server).await.expect("it starts");
        };
        fleet
            .leader()
            .datacenter
            .operate(&Credential::anonymous(), Operation::TransferLeader)
            .await
            .expect("a transfer");
        fleet.assert_current_within(seconds(30)).await;
        for server in 0..SERVERS {
            servers.terminate(server).await;
            sleep(seconds(2)).await;
            start(server).await;
            sleep(seconds(5)).await;
        }
        fleet.assert_current_within(seconds(120)).await;
        (0..SERVERS).for_each(|server| servers.kill(server, Loss::None, false));
        for server in 0..SERVERS {
            start(server).await;
        }
        sleep(seconds(5)).await;
        fleet.assert_current_within(seconds(120)).await;
        sleep(seconds(30)).await;
        assert_eq!(fleet.disturbed(), BTreeSet::new());
        let handshakes = fleet.total(|it| it.handshakes);
        let connections = fleet.total(|it| it.connections);
        assert!(connections * 10 >= handshakes * 9, "{connections} of {handshakes} handshakes led to a connection");
    });
}
