//! A leave that a leader has accepted survives the loss of that leader.

use super::spreading::start_sidecar;
use super::*;

const SIDECARS: usize = 3;

async fn listed_pods(cluster: &Cluster, server: usize) -> usize {
    let stale = QueryOptions { consistency: Consistency::Stale, ..QueryOptions::default() };
    let anonymous = Credential::anonymous();
    let read = cluster.servers[server].datacenter.read(&anonymous, Query::Nodes(Default::default()), stale).await;
    let Ok(Answer::Nodes(nodes)) = read.map(|read| read.answer) else { panic!("no nodes") };

    nodes.iter().filter(|node| node.name.as_str().starts_with("pod-")).count()
}

#[tokio::test(start_paused = true)]
async fn leave_is_repeated_at_the_next_leader() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().expect("a leader");
    let followers = [(leader + 1) % SERVERS, (leader + 2) % SERVERS];
    let sidecars: Vec<_> = (0..SIDECARS).map(|number| start_sidecar(&cluster, number, followers[number % 2])).collect();
    cluster.settle().await;
    assert_eq!(listed_pods(&cluster, followers[0]).await, SIDECARS);

    // The leader pauses between its writes of members, so it loses the later leaves.
    for (number, sidecar) in sidecars.iter().enumerate() {
        let node = format!("pod-{number}.shop").parse().expect("a legal name");
        sidecar.leave(&Credential::anonymous(), node).await.expect("the leader accepts the leave");
    }
    cluster.network.remove(&address(leader));
    assert!(listed_pods(&cluster, followers[0]).await > 0, "the leader was lost too late");

    tokio::time::sleep(SETTLED).await;
    assert_eq!(listed_pods(&cluster, followers[0]).await, 0);
}
