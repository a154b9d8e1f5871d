//! Sidecars that all start on one server spread over three, and the leader gets no call for any of them.

use lictor_rpc::forward::KEEPALIVE_INTERVAL;
use lictor_types::address_table::POD_UID_META;
use lictor_types::rpc::{Operation, Report};

use super::*;

const SIDECARS: usize = 60;

pub(super) fn start_sidecar(cluster: &Cluster, number: usize, server: usize) -> Arc<Forwarder> {
    start_sidecar_with(cluster, number, server, Credential::anonymous())
}

pub(super) fn start_sidecar_with(cluster: &Cluster, number: usize, server: usize, token: Credential) -> Arc<Forwarder> {
    let node = format!("pod-{number}.shop");
    let transport = cluster.network.host(&node, PeerIdentity::Client { node: node.clone() });
    let rng = Arc::new(SeededRng::new(number as u64));
    let forwarder = Forwarder::new(transport, vec![address(server)], HOLD, rng, &cluster.tasks);
    let member = Member {
        name: node.parse().expect("a legal name"),
        id: format!("00000000-0000-0000-0000-{number:012}"),
        address: format!("10.1.0.{number}"),
        port: 0,
        tags: [("role".to_owned(), "node".to_owned())].into(),
        meta: [(POD_UID_META.to_owned(), number.to_string())].into(),
        status: MemberStatus::Alive,
        protocols: None,
    };
    forwarder.keep_alive(token, member);
    forwarder
}

#[tokio::test(start_paused = true)]
async fn sidecars_spread_from_one_follower_over_all_servers() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().expect("a leader");
    let sidecars: Vec<_> = (0..SIDECARS).map(|it| start_sidecar(&cluster, it, (leader + 1) % SERVERS)).collect();
    tokio::time::sleep(KEEPALIVE_INTERVAL * 4).await;
    let counts = [0, 1, 2].map(|server| sidecars.iter().filter(|it| it.servers()[0] == address(server)).count());
    assert!(counts.iter().all(|count| *count <= SIDECARS / SERVERS * 6 / 5), "{counts:?}");
    for (server, count) in cluster.servers.iter().zip(counts) {
        let gauges = server.datacenter.metrics().gauges();
        assert_eq!(gauges.iter().find(|it| it.name == "rpc.sidecars").map(|it| it.value), Some(count as f64));
    }

    let at_leader = &cluster.servers[leader].datacenter;
    let requests = at_leader.metrics().counter("rpc.request", &[]);
    let before = requests.total();
    tokio::time::sleep(KEEPALIVE_INTERVAL * 2).await;
    let calls = (requests.total() - before) as usize / 2;
    assert!(calls < SIDECARS / 4, "{calls} calls per interval");

    let Ok(Report::Members(members)) = at_leader.operate(&Credential::anonymous(), Operation::Members).await else {
        panic!("no members");
    };
    assert_eq!(members.iter().filter(|it| it.status == MemberStatus::Alive).count(), SIDECARS + SERVERS);
}
