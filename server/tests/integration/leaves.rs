//! A leave that a leader has accepted survives the loss of that leader, and one of a replaced login has no effect.

use futures_util::FutureExt;
use lictor_identity::{SigningRequest, SpiffeId, TrustDomain};
use lictor_types::rpc::{CreateJoinToken, Login, Operation, Report};

use super::spreading::{start_sidecar, start_sidecar_with};
use super::*;

const SIDECARS: usize = 3;
const FIRST_POD: &str = "pod-0.shop";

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

/// Logs in as [`FIRST_POD`], which deletes the token of its previous login.
async fn log_in(server: &Core) -> Credential {
    let anonymous = Credential::anonymous();
    let node: lictor_types::NodeName = FIRST_POD.parse().expect("a legal name");
    let request =
        CreateJoinToken { services: Vec::new(), valid_seconds: 60, node: Some(node.clone()), reusable: false };
    let created = server.datacenter.operate(&anonymous, Operation::CreateJoinToken(request)).await;
    let Ok(Report::JoinToken(join_token, _)) = created else { panic!("{created:?}") };

    let domain: TrustDomain = server.state().authority().expect("a CA").trust_domain.parse().expect("a trust domain");
    let id = SpiffeId::client(&domain, "dc1", FIRST_POD).expect("an ID");
    let csr = SigningRequest::create(&id).expect("a request").csr_pem.into_bytes();
    let node_id = Some("00000000-0000-0000-0000-000000000000".to_owned());
    let login = Login { proof: join_token.secret, node, services: Vec::new(), csr, node_id };

    match server.datacenter.operate(&anonymous, Operation::Login(Box::new(login))).await {
        Ok(Report::Granted(grant)) => grant.token,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn sidecar_whose_successor_has_logged_in_removes_no_node() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().expect("a leader");
    let server = &cluster.servers[leader];
    let token = log_in(server).await;
    let sidecar = start_sidecar_with(&cluster, 0, (leader + 1) % SERVERS, token.clone());
    cluster.settle().await;
    log_in(server).await;

    let error = sidecar.leave(&token, FIRST_POD.parse().expect("a legal name")).await.expect_err("a rejection");

    assert!(error.text.contains("another sidecar has logged in"), "{error}");
    cluster.settle().await;
    assert_eq!(listed_pods(server).await, 1);
}

#[tokio::test(start_paused = true)]
async fn sidecar_that_has_logged_in_again_leaves_on_its_stream() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().expect("a leader");
    let follower = (leader + 1) % SERVERS;
    let server = &cluster.servers[leader];
    let sidecar = start_sidecar_with(&cluster, 0, follower, log_in(server).await);
    cluster.settle().await;
    let token = log_in(server).await;
    assert_eq!(listed_pods(server).await, 1);

    sidecar.leave(&token, FIRST_POD.parse().expect("a legal name")).await.expect("the leader accepts the leave");

    assert_eq!(sidecar.metrics().counter("client.rpc", &[]).total(), 0, "it has fallen back to a call");
    cluster.settle().await;
    assert_eq!(listed_pods(server).await, 0);
}
