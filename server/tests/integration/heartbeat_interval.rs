//! A sidecar sends half as many heartbeats once its datacenter is large, and still counts as connected.

use futures_util::future::join_all;
use lictor_types::rpc::Operation;

use super::spreading::start_sidecar;
use super::*;

const SIDECAR: &str = "pod-0.shop";
const MEMBERS: usize = 5_000;

fn agent(number: usize) -> Member {
    Member {
        name: format!("agent-{number}").parse().expect("a legal name"),
        id: format!("00000000-0000-0000-0001-{number:012}"),
        address: format!("10.2.{}.{}", number / 256, number % 256),
        port: 0,
        tags: [("role".to_owned(), "node".to_owned())].into(),
        meta: Default::default(),
        status: MemberStatus::Alive,
        protocols: None,
    }
}

/// Counts the seconds of a minute in which the sidecar sends. Its `server` must count it in every one.
async fn heartbeats_in_a_minute(cluster: &Cluster, server: usize) -> usize {
    let mut heartbeats = 0;
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    seconds.tick().await;

    for _ in 0..60 {
        let before = cluster.network.sent_by(SIDECAR);
        seconds.tick().await;
        heartbeats += usize::from(cluster.network.sent_by(SIDECAR) > before);

        let gauges = cluster.servers[server].datacenter.metrics().gauges();
        let value = |name| gauges.iter().find(|gauge| gauge.name == name).map(|gauge| gauge.value);
        assert_eq!(value("rpc.sidecars"), Some(1.0));
    }

    heartbeats
}

#[tokio::test(start_paused = true)]
async fn interval_doubles_in_a_large_datacenter() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().expect("a leader");
    let follower = (leader + 1) % SERVERS;
    let sidecar = start_sidecar(&cluster, 0, follower);
    cluster.settle().await;
    assert_eq!(heartbeats_in_a_minute(&cluster, follower).await, 12);

    let anonymous = Credential::anonymous();
    let at_leader = &cluster.servers[leader].datacenter;
    let joins = (0..MEMBERS).map(|number| at_leader.operate(&anonymous, Operation::Keepalive(agent(number))));
    assert!(join_all(joins).await.iter().all(Result::is_ok));
    cluster.settle().await;

    assert_eq!(heartbeats_in_a_minute(&cluster, follower).await, 6);
    assert_eq!(*sidecar.reconnections().borrow(), 1);
}
