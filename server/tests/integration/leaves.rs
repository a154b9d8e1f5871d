//! A leave that a leader has accepted survives the loss of that leader.

use futures_util::FutureExt;

use super::spreading::start_sidecar;
use super::*;

const SIDECARS: usize = 3;

async fn listed_pods(server: &Core) -> usize {
    let stale = QueryOptions { consistency: Consistency::Stale, ..QueryOptions::default() };
    let anonymous = Credential::anonymous();
    let read = server.datacenter.read(&anonymous, Query::Nodes(Default::default()), stale).await;
    let Ok(Answer::Nodes(nodes)) = read.map(|read| read.answer) else { panic!("no nodes") };

    nodes.iter().filter(|node| node.name.as_str().starts_with("pod-")).count()
}

#[tokio::test(start_paused = true)]
async fn leave_is_repeated_at_the_next_leader() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().expect("a leader");
    let followers = [(leader + 1) % SERVERS, (leader + 2) % SERVERS];
    let sidecars: Vec<_> = (0..SIDECARS).map(|number| start_sidecar(&cluster, number, followers[number % 2])).collect();
    let server = &cluster.servers[followers[0]];
    cluster.settle().await;
    assert_eq!(listed_pods(server).await, SIDECARS);

    // The leader pauses between its writes of members, so it loses the later leaves.
    for (number, sidecar) in sidecars.iter().enumerate() {
        let node = format!("pod-{number}.shop").parse().expect("a legal name");
        sidecar.leave(&Credential::anonymous(), node).await.expect("the leader accepts the leave");
    }
    cluster.network.remove(&address(leader));
    assert!(listed_pods(server).await > 0, "the leader was lost too late");

    let has_no_pod = || holds(listed_pods(server).now_or_never() == Some(0));
    eventually("the next leader to remove the pods", SETTLED, has_no_pod).await;
}
