//! DNS consistency with the catalog. Once a registration or deregistration is acknowledged, every DNS answer reflects
//! it, regardless of concurrent queries and caching.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lictor_client::Client;
use lictor_tests::{TestCluster, eventually};
use serde_json::json;

/// Queries after each change.
const QUERIES: usize = 8;
/// Timeout for one answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// How often the instance is registered and deregistered at each agent.
fn times() -> u32 {
    lictor_tests::sized(15, 60)
}

/// A UDP DNS client for one agent.
struct DnsClient(UdpSocket);

impl DnsClient {
    fn of(address: &str) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("a limit");
        socket.connect((address, 8600)).expect("an address");
        Self(socket)
    }

    /// Returns the last octet of each address of a service.
    fn instances(&self, service: &str, id: u16) -> Vec<u8> {
        let mut query = [&id.to_be_bytes()[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 1]].concat();
        for label in [service, "service", "consul"] {
            query.push(label.len() as u8);
            query.extend_from_slice(label.as_bytes());
        }
        query.extend_from_slice(&[0, 0, 1, 0, 1]);
        let answers_begin = query.len();
        // EDNS, with a payload size that fits every record.
        query.extend_from_slice(&[0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0]);
        self.0.send(&query).expect("a query");
        let mut response = [0; 4096];
        let length = self.0.recv(&mut response).expect("a response");
        assert_eq!(response[..2], query[..2], "a response to another query");
        let count = usize::from(u16::from_be_bytes([response[6], response[7]]));
        assert!(length >= answers_begin + count * 16);
        // Each record is a name pointer, type, class, TTL, length and four address bytes.
        (0..count).map(|at| response[answers_begin + at * 16 + 15]).collect()
    }
}

async fn register(client: &Client) {
    let service = json!({"Service": "web", "ID": "web-2", "Address": "10.0.0.2", "Port": 1});
    let body = json!({"Node": "outside", "Address": "10.9.9.9", "Service": service});
    client.put_json::<_, bool>("/v1/catalog/register", &[], &body).await.expect("a registration");
}

async fn deregister(client: &Client) {
    let body = json!({"Node": "outside", "ServiceID": "web-2"});
    client.put_json::<_, bool>("/v1/catalog/deregister", &[], &body).await.expect("a deregistration");
}

async fn prefetch_count(client: &Client) -> f64 {
    let metrics = client.get_bytes("/v1/agent/metrics", &[("format", "prometheus")]).await.expect("metrics").0;
    let metrics = String::from_utf8_lossy(&metrics);
    let value = metrics.lines().find_map(|line| line.strip_prefix("consul_dns_prepared_answers ")?.parse().ok());
    value.expect("the metric")
}

/// Checks that each change prefetches the answer for a recently used name, without a query.
async fn every_change_triggers_a_prefetch(address: &str, client: &Client) {
    for expected in [&[1, 2][..], &[1], &[1, 2], &[1]] {
        let before = prefetch_count(client).await;
        if expected.contains(&2) {
            register(client).await
        } else {
            deregister(client).await
        }
        eventually("the answer is prefetched", RESPONSE_TIMEOUT, || async {
            if prefetch_count(client).await > before { Ok(()) } else { Err(format!("still {before}")) }
        })
        .await;
        let mut seen = DnsClient::of(address).instances("web", 1);
        seen.sort_unstable();
        assert_eq!(seen, expected);
    }
}

/// Registers and deregisters one instance while another stays, under concurrent queries and unrelated writes.
async fn churn_instance(address: &str, client: &Client) -> u64 {
    let service = json!({"Service": "web", "ID": "web-1", "Address": "10.0.0.1", "Port": 1});
    let body = json!({"Node": "outside", "Address": "10.9.9.9", "Service": service});
    client.put_json::<_, bool>("/v1/catalog/register", &[], &body).await.expect("a registration");
    let (done, queries) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let crowd: Vec<_> = (0..2)
        .map(|number| {
            let (resolver, done, queries) = (DnsClient::of(address), done.clone(), queries.clone());
            std::thread::spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    let seen = resolver.instances(["web", "nobody"][number], 7);
                    assert!(number == 1 || seen.contains(&1), "the instance that stays is not there");
                    queries.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    let resolver = DnsClient::of(address);
    for round in 0..times() {
        register(client).await;
        for query in 0..QUERIES {
            let mut seen = resolver.instances("web", query as u16);
            seen.sort_unstable();
            assert_eq!(seen, [1, 2], "round {round}: a registered instance is missing");
        }
        client.put_json::<_, bool>(&format!("/v1/kv/beside/{round}"), &[], &round).await.expect("a write");
        deregister(client).await;
        for query in 0..QUERIES {
            assert_eq!(
                resolver.instances("web", query as u16),
                [1],
                "round {round}: a deregistered instance is returned"
            );
        }
    }
    done.store(true, Ordering::Relaxed);
    crowd.into_iter().for_each(|thread| thread.join().expect("every answer contains the permanent instance"));
    queries.load(Ordering::Relaxed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dns_answers_reflect_every_acknowledged_catalog_change() {
    // Disable stale reads, so that the guarantee also holds on a client agent.
    let cluster = TestCluster::start_with(3, &["-hcl=dns_config { allow_stale = false }".to_owned()]).await;
    let at_client = churn_instance(&cluster.client.address, &cluster.client.client()).await;
    let leader = &cluster.servers[cluster.leader().await];
    let at_leader = churn_instance(&leader.address, &leader.client()).await;
    drop(cluster);
    // A leader with the answer cache enabled.
    let cluster = TestCluster::start(3).await;
    let leader = &cluster.servers[cluster.leader().await];
    let kept = churn_instance(&leader.address, &leader.client()).await;
    every_change_triggers_a_prefetch(&leader.address, &leader.client()).await;
    let times = times();
    println!(
        "\nsummary: DNS matched the catalog {times} times each at a client agent, a leader and a caching leader, \
        under {at_client}, {at_leader} and {kept} concurrent queries"
    );
}
