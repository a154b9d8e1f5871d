//! In a large catalog under constant churn, a change wakes only the watches on that service.

use std::pin::pin;
use std::task::{Context, Waker};

use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::published::Published;
use lictor_state::watches::Watch;
use lictor_types::query::ServiceQuery;
use lictor_types::{
    Command, Deregistration, Envelope, HealthCheck, Index, NodeService, Query, Registration, ServiceName, Timestamp,
};

const SERVICES: usize = 500;
const INSTANCES: usize = 20;

struct Fixture {
    published: Published,
    requests: u64,
}

impl Fixture {
    fn apply(&mut self, command: Command) {
        self.requests += 1;
        let mut request_id = [0; 16];
        request_id[..8].copy_from_slice(&self.requests.to_be_bytes());
        let envelope = Envelope { request_id, leader_time: Timestamp(0), command, ahead: None };
        self.published.change(|store| ((), store.apply(&envelope).changes));
    }

    fn index(&self, query: Query) -> Index {
        self.published.load().answer(&Authorized::system(LeaderTask::Reconcile, query)).index
    }
}

fn service(number: usize) -> ServiceName {
    format!("s{number}").parse().unwrap()
}

fn nth_query(number: usize) -> Query {
    Query::HealthService(ServiceQuery::all(service(number)))
}

/// An instance on a node of its own, with a check.
fn registration(number: usize, instance: usize, output: &str) -> Command {
    let mut check: HealthCheck =
        HealthCheck::new("alive".parse().unwrap(), "alive", lictor_types::CheckStatus::Passing, output);
    check.service_id = "i".into();
    Command::Register(Box::new(Registration {
        id: String::new(),
        node: format!("n{number}-{instance}").parse().unwrap(),
        address: "10.0.0.1".into(),
        datacenter: "dc1".into(),
        tagged_addresses: std::collections::BTreeMap::new(),
        node_meta: std::collections::BTreeMap::new(),
        service: Some(NodeService { id: Some("i".parse().unwrap()), ..NodeService::new(service(number)) }),
        check: Some(check),
        checks: Vec::new(),
        skip_node_update: false,
        locality: None,
    }))
}

fn removal(number: usize, instance: usize) -> Command {
    Command::Deregister(Deregistration {
        node: format!("n{number}-{instance}").parse().unwrap(),
        service_id: None,
        check_id: None,
        authorized_service: None,
    })
}

/// How many watches have fired since the last call.
fn woken(watches: &mut [Watch]) -> usize {
    let is_woken = |watch: &mut Watch| pin!(watch.changed()).poll(&mut Context::from_waker(Waker::noop())).is_ready();
    watches.iter_mut().map(is_woken).filter(|woken| *woken).count()
}

#[test]
fn ten_thousand_instances_wake_only_their_own_watches() {
    let mut fixture = Fixture { published: Published::default(), requests: 0 };
    for number in 0..SERVICES {
        for instance in 0..INSTANCES {
            fixture.apply(registration(number, instance, "first"));
        }
    }
    // Watch both existing and never-registered services.
    let mut watches: Vec<Watch> =
        (0..SERVICES + 100).map(|number| fixture.published.watches().register(&nth_query(number))).collect();
    let before: Vec<Index> = (0..SERVICES).map(|number| fixture.index(nth_query(number))).collect();

    // One service churns: its readers wake, the other 599 sleep and keep their index.
    for round in 0..200 {
        fixture.apply(registration(7, round % INSTANCES, &format!("round {round}")));
        assert_eq!(woken(&mut watches), 1, "round {round}");
    }
    for (number, before) in before.iter().enumerate().filter(|(number, _)| *number != 7) {
        assert_eq!(fixture.index(nth_query(number)), *before, "s{number}");
    }

    // An identical registration wakes no watches.
    fixture.apply(registration(9, 0, "first"));
    assert_eq!(woken(&mut watches), 0);

    // Removing a service wakes only its own watch, exactly once per instance.
    for instance in 0..INSTANCES {
        fixture.apply(removal(8, instance));
        assert_eq!(woken(&mut watches), 1, "instance {instance}");
    }
    let gone = fixture.index(nth_query(8));
    assert!(gone > before[8]);
    // While it is gone, the churn of others neither wakes its readers nor moves its index.
    for round in 0..50 {
        fixture.apply(registration(7, 0, &format!("again {round}")));
    }
    assert_eq!(woken(&mut watches), 1);
    assert_eq!(fixture.index(nth_query(8)), gone);
    // It comes back: its readers wake.
    fixture.apply(registration(8, 0, "back"));
    assert_eq!(woken(&mut watches), 1);
    assert!(fixture.index(nth_query(8)) > gone);
}
