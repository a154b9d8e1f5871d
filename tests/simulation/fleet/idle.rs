//! An idle sidecar polls for nothing, and still learns what has changed.

use std::collections::BTreeSet;

use lictor_rpc::Datacenter;
use lictor_types::event::{EVENT_VERSION, UserEvent};
use lictor_types::{Answer, Command, Credential, Operation, Query};
use serde_json::json;
use tokio::time::sleep;

use super::{Fleet, Version, seconds};
use crate::run::on_simulated_time;
use crate::servers::Loss;

#[test]
fn idle_sidecars_cause_no_request() {
    let [few, many] = [50, 500].map(|pods| {
        on_simulated_time(1, async {
            let fleet = Fleet::start(pods, Version::Current).await;
            // Each compares its node once after it has registered.
            sleep(seconds(160)).await;
            let before = fleet.requests();
            let calls = fleet.total(|it| it.calls);
            assert!(calls > pods, "each start takes calls");
            sleep(seconds(lictor_tests::sized(160, 600))).await;
            assert_eq!(fleet.disturbed(), BTreeSet::new());
            assert_eq!(fleet.total(|it| it.calls), calls);
            fleet.requests() - before
        })
    });
    // The servers' own periodic requests may fall on either side of the interval's ends.
    assert!(many.abs_diff(few) <= 10, "{few} requests with 50 sidecars, and {many} with 500");
}

#[test]
fn idle_sidecar_removes_a_foreign_service_from_its_node() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(3, Version::Current).await;
        sleep(seconds(120)).await;
        let node = &fleet.pods[0].name;
        let foreign =
            json!({"Node": node, "Address": "127.0.0.1", "SkipNodeUpdate": true, "Service": {"Service": "x"}});
        fleet.write(Command::Register(serde_json::from_value(foreign).unwrap())).await;
        let services = || match fleet.read(Query::NodeServices(node.parse().unwrap())) {
            Answer::NodeServices(Some(node)) => node.services.len(),
            other => panic!("{other:?}"),
        };
        assert_eq!(services(), 1);
        sleep(seconds(60)).await;
        assert_eq!(services(), 0);
    });
}

#[test]
fn user_event_reaches_idle_sidecars_at_once_also_after_a_lost_server() {
    on_simulated_time(1, async {
        let fleet = Fleet::start(6, Version::Current).await;
        for count in 1..=2 {
            let event = UserEvent {
                id: count.to_string(),
                name: "deploy".into(),
                payload: Default::default(),
                node_filter: String::new(),
                service_filter: String::new(),
                tag_filter: String::new(),
                version: EVENT_VERSION,
                lamport_time: 0,
            };
            fleet.leader().datacenter.operate(&Credential::anonymous(), Operation::FireEvent(event)).await.unwrap();
            sleep(seconds(1)).await;
            let received = fleet.pods.iter().map(|pod| pod.agent.as_ref().unwrap().events.events().len());
            assert_eq!(received.collect::<Vec<_>>(), [count; 6]);
            fleet.cluster.servers.kill(fleet.leader().life.0, Loss::None, false);
            sleep(seconds(20)).await;
        }
    });
}
