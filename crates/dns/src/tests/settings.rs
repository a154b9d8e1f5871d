//! Tests of `dns_config` settings and of unresponsive recursors.

use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, RecordType};
use lictor_agent_core::testing::agent;
use lictor_rpc::testing::{FakeDatacenter, at};
use lictor_runtime::Tasks;
use lictor_types::{Answer, CheckStatus};
use tokio::net::UdpSocket;

use super::{TestDns, node, question, row, texts};
use crate::DnsListener;
use crate::resolve::{Transport, reply};
use crate::serve::QUERIES_MAX;

fn instances(fragment: &'static str) -> TestDns {
    let rows = (1..=9).map(|last| row(&format!("n{last}"), &format!("10.0.0.{last}"), "", CheckStatus::Passing));
    TestDns { fragment, ..TestDns::of_instances(rows.collect()) }
}

async fn bytes_of(dns: &TestDns, fragment: &str, kind: RecordType) -> Vec<u8> {
    let (dns, query) = (crate::DnsHandler::of(&agent(&dns.fake, fragment), ""), question("web.service.consul.", kind));
    reply(&dns, &query.to_vec().unwrap(), Transport::UDP, None).await.unwrap()
}

#[tokio::test]
async fn service_ttl_prefers_exact_then_longest_prefix() {
    let dns = instances(r#"dns_config { service_ttl { "*" = "1s" "w*" = "2s" "web*" = "3s" "web" = "4s" } }"#);
    for (service, ttl) in [("db", 1), ("wiki", 2), ("webmail", 3), ("web", 4)] {
        assert_eq!(
            dns.lookup(&format!("{service}.service.consul."), RecordType::A).await.answers[0].ttl,
            ttl,
            "{service}"
        );
    }
}

#[tokio::test]
async fn node_ttl_and_meta_txt_are_configurable() {
    let fragment = r#"dns_config { node_ttl = "7s" enable_additional_node_meta_txt = false }"#;
    let dns = TestDns { fragment, ..TestDns::with(Answer::Node(Some(node("a", "10.0.0.1")))) };
    let got = dns.lookup("a.node.consul.", RecordType::A).await;
    assert_eq!((got.answers[0].ttl, got.additionals.len()), (7, 0));
}

#[tokio::test]
async fn soa_values_are_configurable() {
    let dns = instances("dns_config { soa { refresh = 1 retry = 2 expire = 3 min_ttl = 4 } }");
    // Both as the answer and as the authority of a negative response.
    for kind in [RecordType::SOA, RecordType::AAAA] {
        let got = dns.lookup("web.service.consul.", kind).await;
        let record = got.answers.first().unwrap_or(&got.authorities[0]);
        let RData::SOA(soa) = &record.data else { panic!("{got:?}") };
        assert_eq!((soa.refresh, soa.retry, soa.expire, soa.minimum, record.ttl), (1, 2, 3, 4, 4), "{kind}");
    }
}

#[tokio::test]
async fn udp_answer_limit_and_compression_are_configurable() {
    let got = instances("dns_config { udp_answer_limit = 5 }").lookup("web.service.consul.", RecordType::A).await;
    assert_eq!(got.answers.len(), 5);
    for (fragment, names) in [("", 1), ("dns_config { disable_compression = true }", 4)] {
        let bytes = bytes_of(&instances(""), fragment, RecordType::A).await;
        assert_eq!(bytes.windows(7).filter(|it| it == b"service").count(), names, "{fragment}");
    }
}

/// A recursor that never responds, and a configuration that uses it.
async fn silent_recursor() -> (UdpSocket, String) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    (socket, format!(r#"recursors = ["{address}"] dns_config {{ recursor_timeout = "1h" }}"#))
}

#[tokio::test(start_paused = true)]
async fn silent_recursor_only_omits_target_records() {
    let (_recursor, fragment) = silent_recursor().await;
    let hosts = ["one.example.com", "two.example.com"];
    let dns = TestDns::of_instances(hosts.map(|host| row("a", "10.0.0.1", host, CheckStatus::Passing)).into());
    for (kind, answers) in [(RecordType::SRV, 2), (RecordType::A, 1)] {
        let got = Message::from_vec(&bytes_of(&dns, &fragment, kind).await).unwrap();
        assert_eq!((got.metadata.response_code, got.answers.len()), (ResponseCode::NoError, answers), "{kind}");
    }
}

#[tokio::test]
async fn silent_recursor_does_not_starve_local_lookups() {
    let (tasks, (_recursor, fragment)) = (Tasks::new(), silent_recursor().await);
    let listener = DnsListener::bind(([127, 0, 0, 1], 0).into(), 1).await.unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(listener.local_address().unwrap()).await.unwrap();
    crate::serve(vec![listener], &crate::DnsHandler::of(&agent(&instances("").fake, &fragment), ""), &tasks);
    let mut buffer = [0; 512];
    for number in 0..=QUERIES_MAX {
        for name in [format!("host-{number}.example.com."), "web.service.consul.".into()] {
            socket.send(&question(&name, RecordType::A).to_vec().unwrap()).await.unwrap();
        }
        loop {
            let received = tokio::time::timeout(Duration::from_secs(10), socket.recv(&mut buffer)).await;
            let length = received.unwrap_or_else(|_| panic!("no answer beside {number} questions that wait")).unwrap();
            if Message::from_vec(&buffer[..length]).unwrap().metadata.authoritative {
                break;
            }
        }
    }
    tasks.cancel();
}

#[tokio::test]
async fn any_query_follows_node_cname() {
    let read = |name, address| at(5, Answer::Node(Some(node(name, address))));
    let fake = FakeDatacenter::answering(read("a", "b.node.consul"));
    *fake.reads.lock() = vec![read("a", "b.node.consul"), read("b", "10.0.0.2")];
    let got = texts(
        &TestDns { fake, fragment: "" }
            .send(&question("a.node.consul.", RecordType::ANY), Transport::Tcp)
            .await
            .answers,
    );
    assert!(got.contains(&"b.node.consul. A 10.0.0.2".to_owned()), "{got:?}");
}
