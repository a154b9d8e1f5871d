//! Writes, reads and DNS queries on one server.
//!
//! The test dumps the count before and after a batch of each operation, and subtracts the timer-driven background work
//! measured during an idle period.

use std::net::UdpSocket;
use std::time::Duration;

use lictor_client::Client;
use lictor_tests::process::next_address;
use lictor_tests::{Agent, eventually, sized};

use crate::callgrind::{Callgrind, Count, START_LIMIT};

/// Warm-up operations. The first ones cost more than later ones.
const FEW: u64 = 30;
/// Operations that are counted.
const MANY: u64 = 300;
/// Instances of the service that is read.
const INSTANCES: usize = 100;
/// DNS queries per batch: as many as the server receives in one system call.
const QUERIES: usize = 32;
/// Multiplies the warm-up and counted operations for reads and DNS queries, which are so cheap that background work
/// would otherwise dominate.
const CHEAP: u64 = 10;
/// Timeout for a DNS answer.
const DNS_LIMIT: Duration = Duration::from_secs(30);
/// Idle period for measuring background work.
const IDLE: Duration = Duration::from_secs(20);

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Put,
    Get,
    HealthRead,
    DnsAnswer,
}

impl Operation {
    /// Returns the number of operations in one call.
    fn at_once(self) -> u64 {
        if self == Self::DnsAnswer { QUERIES as u64 } else { 1 }
    }

    /// Returns the number of calls that correspond to `times` writes.
    fn calls(self, times: u64) -> u64 {
        if self == Self::Put { times } else { times * CHEAP }
    }

    /// Returns the maximum of instructions per operation.
    fn budget(self) -> u64 {
        match self {
            Self::Put => sized(300_000, 135_000),
            Self::Get => sized(64_000, 28_000),
            Self::HealthRead => sized(62_000, 28_000),
            Self::DnsAnswer => sized(5_200, 2_400),
        }
    }
}

/// A server that runs under callgrind.
struct Counted {
    agent: Agent,
    client: Client,
    dns: UdpSocket,
    _directory: tempfile::TempDir,
    callgrind: Callgrind,
}

impl Counted {
    async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let callgrind = Callgrind::new(directory.path());
        let data = format!("-data-dir={}", directory.path().join("data").display());
        let arguments = ["-server".to_owned(), "-bootstrap-expect=1".to_owned(), data];
        let address = next_address();
        let mut agent = Agent::new(directory.path(), "s1", address.clone(), &arguments);
        agent.run_by(&callgrind.runner().each_ref().map(String::as_str));
        agent.start();
        eventually("the server leads", START_LIMIT, || agent.leader()).await;
        let dns = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        dns.set_read_timeout(Some(DNS_LIMIT)).expect("a limit");
        dns.connect((address.as_str(), 8600)).expect("an address");
        let client = agent.client();
        let counted = Self { agent, client, dns, _directory: directory, callgrind };
        counted.register_instances().await;
        counted
    }

    async fn register_instances(&self) {
        for number in 0..INSTANCES {
            let node = format!("10.0.0.{number}");
            let body = serde_json::json!({
                "Node": format!("n{number}"),
                "Address": node,
                "Service": { "Service": "web", "ID": "web", "Port": 80, "Tags": ["v1"] },
                "Check": { "CheckID": "service:web", "ServiceID": "web", "Name": "alive", "Status": "passing" },
            });
            self.client.put_json::<_, bool>("/v1/catalog/register", &[], &body).await.expect("a registration");
        }
    }

    async fn run(&self, operation: Operation, times: u64) {
        for number in 0..operation.calls(times) {
            match operation {
                Operation::Put => {
                    let path = format!("/v1/kv/key/{number}");
                    self.client.put_json::<_, bool>(&path, &[], &"x".repeat(256)).await.map(drop).expect("a write");
                }
                Operation::Get => {
                    let (entries, _) = self
                        .client
                        .get_json::<serde_json::Value>("/v1/kv/key/0", &[])
                        .await
                        .expect("the key that was written first");
                    assert_eq!(entries[0]["Key"], "key/0");
                }
                Operation::HealthRead => {
                    let (instances, _) = self
                        .client
                        .get_json::<Vec<serde_json::Value>>("/v1/health/service/web", &[])
                        .await
                        .expect("the instances");
                    assert_eq!(instances.len(), INSTANCES);
                }
                Operation::DnsAnswer => self.query_dns(),
            }
        }
    }

    /// Sends a batch of A queries for the service and reads the answers.
    fn query_dns(&self) {
        let mut query = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in ["web", "service", "consul"] {
            query.push(label.len() as u8);
            query.extend_from_slice(label.as_bytes());
        }
        query.extend_from_slice(&[0, 0, 1, 0, 1]);
        for _ in 0..QUERIES {
            self.dns.send(&query).expect("a query");
        }
        for _ in 0..QUERIES {
            let mut response = [0; 4096];
            let length = self.dns.recv(&mut response).expect("a response");
            let answers = u16::from_be_bytes([response[6], response[7]]);
            assert!(length > query.len() && answers > 0, "a DNS answer with addresses");
        }
    }

    fn count(&mut self) -> Count {
        self.callgrind.count(self.agent.process_id())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operations_stay_within_instruction_budgets() {
    let mut server = Counted::start().await;
    server.count();
    tokio::time::sleep(IDLE).await;
    let idle = server.count();
    let background = idle.instructions / idle.seconds;
    println!("summary: {background:.0} instructions a second by the clock");
    let mut over_budget = Vec::new();
    for operation in [Operation::Put, Operation::Get, Operation::HealthRead, Operation::DnsAnswer] {
        let budget = operation.budget();
        server.run(operation, FEW).await;
        server.count();
        server.run(operation, MANY).await;
        let count = server.count();
        let of_operations = count.instructions - background * count.seconds;
        let each = (of_operations / (operation.calls(MANY) * operation.at_once()) as f64) as u64;
        println!("summary: {operation:?}: {each} instructions in {:.1} s, at most {budget}", count.seconds);
        if each > budget {
            over_budget.push(format!("{operation:?} takes {each} instructions, {budget} are allowed"));
        }
    }
    assert!(over_budget.is_empty(), "{}", over_budget.join("; "));
}
