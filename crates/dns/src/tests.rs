//! Tests of DNS responses against a fake datacenter.

#[cfg(test)]
mod settings;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query as DnsQuery, ResponseCode};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use lictor_agent_core::testing::agent;
use lictor_fuzz::random::{one_of, random_bytes, random_cases};
use lictor_rpc::testing::{FakeDatacenter, at};
pub(crate) use lictor_rpc::testing::{node, row};
use lictor_runtime::{Rng, Tasks};
use lictor_types::query::AddressNames;
use lictor_types::{Answer, ApiError, CheckServiceNode, CheckStatus, Query};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use crate::handler::DnsHandler;
use crate::resolve::{Transport, reply};
use crate::{DnsListener, serve};

pub(crate) struct TestDns {
    pub(crate) fake: Arc<FakeDatacenter>,
    pub(crate) fragment: &'static str,
}

impl TestDns {
    pub(crate) fn with(answer: Answer) -> Self {
        Self { fake: FakeDatacenter::answering(at(5, answer)), fragment: "" }
    }

    pub(crate) fn of_instances(rows: Vec<CheckServiceNode>) -> Self {
        Self::with(Answer::CheckServiceNodes(rows.into()))
    }

    pub(crate) async fn send(&self, request: &Message, transport: Transport) -> Message {
        let agent = agent(&self.fake, self.fragment);
        let bytes = reply(&DnsHandler::of(&agent, ""), &request.to_vec().unwrap(), transport, None).await.unwrap();
        Message::from_vec(&bytes).unwrap()
    }

    pub(crate) async fn lookup(&self, name: &str, kind: RecordType) -> Message {
        self.send(&question(name, kind), Transport::UDP).await
    }
}

pub(crate) fn question(name: &str, kind: RecordType) -> Message {
    let mut request = Message::new(77, MessageType::Query, OpCode::Query);
    request.metadata.recursion_desired = true;
    request.add_query(DnsQuery::query(Name::from_ascii(name).unwrap(), kind));
    request
}

/// Records as `name type data`, in order of their text.
pub(crate) fn texts(records: &[Record]) -> Vec<String> {
    let mut texts: Vec<String> =
        records.iter().map(|record| format!("{} {} {}", record.name, record.record_type(), record.data)).collect();
    texts.sort();
    texts
}

#[tokio::test]
async fn critical_instances_are_omitted() {
    let dns = TestDns::of_instances(vec![
        row("a", "10.0.0.1", "", CheckStatus::Passing),
        row("b", "10.0.0.2", "10.9.0.2", CheckStatus::Warning),
        row("c", "10.0.0.3", "", CheckStatus::Critical),
        row("d", "10.0.0.4", "10.0.0.1", CheckStatus::Passing),
    ]);
    let got = dns.lookup("Web.service.consul.", RecordType::A).await;
    assert_eq!(texts(&got.answers), ["Web.service.consul. A 10.0.0.1", "Web.service.consul. A 10.9.0.2"]);
    assert!(got.metadata.authoritative && got.metadata.recursion_desired && !got.metadata.recursion_available);
    assert_eq!((got.metadata.id, got.answers[0].ttl), (77, 0));
    let strict =
        TestDns { fragment: "dns_config {\n only_passing = true\n service_ttl = { \"w*\" = \"9s\" }\n}\n", ..dns };
    let got = strict.lookup("web.service.consul.", RecordType::A).await;
    assert_eq!((texts(&got.answers).len(), got.answers[0].ttl), (1, 9));
    let Query::HealthService(query) = &strict.fake.asked.lock().reads[0].1 else { panic!("not a service query") };
    assert_eq!(query.service.as_str(), "web");
}

#[tokio::test]
async fn srv_targets_include_address_records() {
    let dns = TestDns::of_instances(vec![
        row("a.b", "10.0.0.1", "", CheckStatus::Passing),
        row("b", "10.0.0.2", "10.9.0.2", CheckStatus::Warning),
        row("c", "10.0.0.3", "db.example.com", CheckStatus::Passing),
    ]);
    let got = dns.lookup("_web._tcp.service.consul.", RecordType::SRV).await;
    assert_eq!(
        texts(&got.answers),
        [
            "_web._tcp.service.consul. SRV 1 2 80 0a090002.addr.dc1.consul.",
            "_web._tcp.service.consul. SRV 1 3 80 a.b.node.dc1.consul.",
            "_web._tcp.service.consul. SRV 1 3 80 db.example.com.",
        ]
    );
    assert_eq!(texts(&got.additionals), ["0a090002.addr.dc1.consul. A 10.9.0.2", "a.b.node.dc1.consul. A 10.0.0.1"]);
    let got = dns.lookup("v1.web.service.consul.", RecordType::A).await;
    assert!(got.answers.len() >= 2, "{got:?}");
    let Query::HealthService(query) = dns.fake.asked.lock().reads.pop().unwrap().1 else { panic!("another query") };
    assert_eq!(query.tags, ["v1"]);
}

#[tokio::test]
async fn no_ancestor_of_a_lookup_is_denied() {
    let dns = TestDns::of_instances(Vec::new());

    for parent in
        ["_tcp.service.dc1", "_tcp", "node.dc1.dc", "service.shop.ns", "service.east.peer", "addr", "query", "connect"]
    {
        let labels: Vec<&str> = parent.split('.').chain(["consul."]).collect();
        for name in (0..labels.len()).map(|first| labels[first..].join(".")) {
            let got = dns.lookup(&name, RecordType::A).await;
            let counts = (got.answers.len(), got.authorities.len());
            assert_eq!((got.metadata.response_code, counts), (ResponseCode::NoError, (0, 1)), "{name}");
        }
    }
}

#[tokio::test]
async fn nxdomain_and_nodata_differ() {
    let all_critical = TestDns::of_instances(vec![row("c", "10.0.0.3", "", CheckStatus::Critical)]);
    for name in ["web.service.consul.", "web.service.dc9.consul.", "dc9.consul.", "service.dc9.consul.", "x.y.consul."]
    {
        let got = all_critical.lookup(name, RecordType::A).await;
        assert_eq!(got.metadata.response_code, ResponseCode::NXDomain, "{name}");
        assert!(got.answers.is_empty() && got.authorities[0].record_type() == RecordType::SOA, "{name}");
    }
    let dns = TestDns::of_instances(vec![row("a", "10.0.0.1", "", CheckStatus::Passing)]);
    let got = dns.lookup("web.service.consul.", RecordType::AAAA).await;
    assert_eq!((got.metadata.response_code, got.answers.len()), (ResponseCode::NoError, 0));
    assert_eq!(got.authorities[0].record_type(), RecordType::SOA);
    assert_eq!(dns.lookup("web.example.com.", RecordType::A).await.metadata.response_code, ResponseCode::Refused);
    assert_eq!(dns.lookup("web.service.consul.", RecordType::AXFR).await.metadata.response_code, ResponseCode::NotImp);
}

#[tokio::test]
async fn peer_lookups_match_consul_for_unknown_peer() {
    use ResponseCode::{NXDomain, NoError};
    let dns = TestDns::of_instances(vec![row("a", "10.0.0.1", "", CheckStatus::Passing)]);
    // The code, and how many answers, SOA records and reads there are.
    for (name, kind, expected) in [
        ("web.service.other.peer.consul.", RecordType::A, (NXDomain, 0, 1, 1)),
        ("v1.web.service.dc1.peer.consul.", RecordType::A, (NXDomain, 0, 1, 1)),
        ("_web._tcp.other.peer.consul.", RecordType::SRV, (NXDomain, 0, 1, 1)),
        ("a.node.other.peer.consul.", RecordType::A, (NXDomain, 0, 1, 1)),
        ("web.query.other.peer.consul.", RecordType::A, (NXDomain, 0, 1, 0)),
        ("web.connect.other.peer.dc1.dc.consul.", RecordType::A, (NXDomain, 0, 1, 0)),
        ("web.virtual.other.peer.consul.", RecordType::A, (NoError, 0, 0, 0)),
        ("web.virtual.other.consul.", RecordType::A, (NoError, 0, 0, 0)),
        ("web.virtual.dc1.consul.", RecordType::A, (NoError, 0, 0, 0)),
        ("web.connect.other.peer.consul.", RecordType::A, (NoError, 1, 0, 1)),
        ("web.ingress.other.peer.consul.", RecordType::A, (NoError, 1, 0, 1)),
        ("0a000001.addr.other.peer.consul.", RecordType::A, (NoError, 1, 0, 0)),
        ("web.service.other.peer.consul.svc.cluster.local.", RecordType::A, (NXDomain, 0, 0, 0)),
    ] {
        let got = dns.lookup(name, kind).await;
        let reads = std::mem::take(&mut dns.fake.asked.lock().reads).len();
        assert_eq!((got.metadata.response_code, got.answers.len(), got.authorities.len(), reads), expected, "{name}");
    }
    let here = TestDns::with(Answer::VirtualAddress(None));
    let got = here.lookup("web.virtual.dc9.dc.consul.", RecordType::A).await;
    assert_eq!((got.metadata.response_code, got.authorities.len()), (NoError, 0), "as for an unknown peer");
    assert_eq!(here.fake.asked.lock().reads.len(), 1, "a virtual address is always of this datacenter");
}

#[tokio::test]
async fn response_uses_queried_domain() {
    let instances = vec![row("a", "10.0.0.1", "", CheckStatus::Passing)];
    let dns = TestDns { fragment: "alt_domain = \"mesh.consul\"\n", ..TestDns::of_instances(instances) };
    for domain in ["consul.", "mesh.consul."] {
        let got = dns.lookup(&format!("web.service.{domain}"), RecordType::SRV).await;
        assert_eq!(texts(&got.answers), [format!("web.service.{domain} SRV 1 3 80 a.node.dc1.{domain}")]);
        assert_eq!(
            dns.lookup(&format!("nothing.{domain}"), RecordType::A).await.authorities[0].name.to_string(),
            domain
        );
    }
}

#[tokio::test]
async fn ip_addresses_are_preferred_over_cname() {
    let passing = |node, own| row(node, "10.0.0.1", own, CheckStatus::Passing);
    let dns = TestDns::of_instances(vec![passing("a", "one.example.com"), passing("b", "10.0.0.2")]);
    let got = dns.lookup("web.service.consul.", RecordType::A).await;
    assert_eq!(texts(&got.answers), ["web.service.consul. A 10.0.0.2"]);
    let dns = TestDns::of_instances(vec![passing("a", "one.example.com"), passing("b", "two.example.com")]);
    let query = question("web.service.consul.", RecordType::A).to_vec().unwrap();
    let (one, mut seen) = (DnsHandler::of(&agent(&dns.fake, ""), ""), BTreeSet::new());
    for _ in 0..64 {
        let got = Message::from_vec(&reply(&one, &query, Transport::UDP, None).await.unwrap()).unwrap();
        assert_eq!(got.answers.len(), 1, "a name has one alias: {got:?}");
        seen.extend(texts(&got.answers));
    }
    let expected = ["one", "two"].map(|host| format!("web.service.consul. CNAME {host}.example.com."));
    assert_eq!(seen, BTreeSet::from(expected), "each has its turn");
}

#[tokio::test]
async fn self_referential_address_falls_back_to_node() {
    let dns = TestDns::of_instances(vec![row("a", "10.0.0.1", "Web.service.consul", CheckStatus::Passing)]);
    let got = dns.lookup("web.service.consul.", RecordType::A).await;
    assert_eq!(texts(&got.answers), ["web.service.consul. A 10.0.0.1"]);
    let got = dns.lookup("web.service.consul.", RecordType::SRV).await;
    assert_eq!(texts(&got.answers), ["web.service.consul. SRV 1 3 80 a.node.dc1.consul."]);
}

#[tokio::test]
async fn user_meta_precedes_agent_meta() {
    let mut with_meta = node("a", "10.0.0.1");
    for key in ["consul-version", "consul-network-segment", "lictor-version", "zone"] {
        with_meta.meta.insert(key.into(), "1".into());
    }
    let got = TestDns::with(Answer::Node(Some(with_meta))).lookup("a.node.consul.", RecordType::TXT).await;
    let expected = ["consul-network-segment=1", "rack=r=1", "zone=1"];
    assert_eq!(texts(&got.answers), expected.map(|text| format!("a.node.consul. TXT {text}")), "three fit");
}

#[tokio::test]
async fn node_lookup_includes_meta() {
    let dns = TestDns::with(Answer::Node(Some(node("a", "10.0.0.1"))));
    let got = dns.lookup("a.node.consul.", RecordType::A).await;
    assert_eq!(texts(&got.answers), ["a.node.consul. A 10.0.0.1"]);
    assert_eq!(texts(&got.additionals), ["a.node.consul. TXT rack=r=1"]);
    let text = dns.lookup("a.node.dc1.consul.", RecordType::TXT).await;
    assert_eq!(texts(&text.answers), ["a.node.dc1.consul. TXT rack=r=1"]);
    let none = dns.lookup("a.node.consul.", RecordType::AAAA).await;
    assert_eq!(
        (none.metadata.response_code, none.answers.len(), none.authorities.len()),
        (ResponseCode::NoError, 0, 0)
    );
    let all = dns.lookup("a.node.consul.", RecordType::ANY).await;
    assert_eq!(all.answers.len(), 2);
    let alias = TestDns::with(Answer::Node(Some(node("a", "host.example.com"))));
    let got = alias.lookup("a.node.consul.", RecordType::A).await;
    assert_eq!(texts(&got.answers), ["a.node.consul. CNAME host.example.com."]);
    let absent = TestDns::with(Answer::Node(None)).lookup("zz.node.consul.", RecordType::A).await;
    assert_eq!(absent.metadata.response_code, ResponseCode::NXDomain);
    let hex = dns.lookup("0a000001.addr.dc1.consul.", RecordType::A).await;
    assert_eq!(texts(&hex.answers), ["0a000001.addr.dc1.consul. A 10.0.0.1"]);
}

#[tokio::test]
async fn soa_and_ns_list_healthy_servers() {
    let dead = row("s2", "10.0.0.2", "", CheckStatus::Critical);
    let dns = TestDns::of_instances(vec![row("s1", "10.0.0.1", "", CheckStatus::Passing), dead]);
    let got = dns.lookup("anything.consul.", RecordType::SOA).await;
    let RData::SOA(soa) = &got.answers[0].data else { panic!("{got:?}") };
    assert_eq!((soa.mname.to_string().as_str(), soa.refresh, soa.minimum), ("ns.consul.", 3600, 0));
    assert_eq!(texts(&got.authorities), ["consul. NS s1.node.dc1.consul."]);
    assert_eq!(texts(&got.additionals), ["s1.node.dc1.consul. A 10.0.0.1"]);
    let got = dns.lookup("consul.", RecordType::NS).await;
    assert_eq!(texts(&got.answers), ["consul. NS s1.node.dc1.consul."]);
}

#[tokio::test]
async fn plain_udp_is_truncated_but_edns_and_tcp_are_not() {
    let rows = (1..=20).map(|n| row(&format!("n{n}"), &format!("10.0.0.{n}"), "", CheckStatus::Passing)).collect();
    let dns = TestDns { fragment: "dns_config {\n enable_truncate = true\n}\n", ..TestDns::of_instances(rows) };
    let plain = dns.lookup("web.service.consul.", RecordType::A).await;
    assert_eq!((plain.answers.len(), plain.metadata.truncation), (3, true));
    let mut wide = question("web.service.consul.", RecordType::A);
    let mut edns = Edns::new();
    edns.set_max_payload(1232);
    wide.set_edns(edns);
    let got = dns.send(&wide, Transport::UDP).await;
    assert_eq!((got.answers.len(), got.metadata.truncation), (20, false));
    assert_eq!(got.edns.unwrap().max_payload(), 1232);
    assert_eq!(dns.send(&question("web.service.consul.", RecordType::A), Transport::Tcp).await.answers.len(), 20);
}

#[tokio::test]
async fn errors_map_to_response_codes() {
    let dns = TestDns { fake: FakeDatacenter::answering(Err(ApiError::no_leader())), fragment: "" };
    let code = |message: Message| message.metadata.response_code;
    assert_eq!(code(dns.lookup("web.service.consul.", RecordType::A).await), ResponseCode::ServFail);
    *dns.fake.reads.lock() = vec![Err(ApiError::acl_not_found())];
    assert_eq!(code(dns.lookup("web.service.consul.", RecordType::A).await), ResponseCode::NXDomain);
    let agent = agent(&dns.fake, "");
    let one = DnsHandler::of(&agent, "");
    let mut cut = question("web.service.consul.", RecordType::A).to_vec().unwrap();
    cut.truncate(20);
    let bytes = reply(&one, &cut, Transport::UDP, None).await.unwrap();
    assert_eq!(code(Message::from_vec(&bytes).unwrap()), ResponseCode::FormErr);
    assert_eq!(reply(&one, &cut[..11], Transport::UDP, None).await, None);
    let response = Message::response(1, OpCode::Query).to_vec().unwrap();
    assert_eq!(reply(&one, &response, Transport::UDP, None).await, None);
    let mut two = question("a.node.consul.", RecordType::A);
    two.add_query(DnsQuery::query(Name::from_ascii("b.node.consul.").unwrap(), RecordType::A));
    assert_eq!(code(dns.send(&two, Transport::UDP).await), ResponseCode::FormErr);
}

#[tokio::test]
async fn a_record_limit_does_not_apply_to_srv() {
    let rows = (1..=3).map(|last| row(&format!("n{last}"), &format!("10.0.0.{last}"), "", CheckStatus::Passing));
    let fragment = "dns_config {\n a_record_limit = 1\n enable_truncate = true\n}\n";
    let dns = TestDns { fragment, ..TestDns::of_instances(rows.collect()) };
    for (kind, count) in [(RecordType::A, 1), (RecordType::SRV, 3)] {
        for transport in [Transport::UDP, Transport::Tcp] {
            let got = dns.send(&question("web.service.consul.", kind), transport).await;
            assert_eq!((got.answers.len(), got.metadata.truncation), (count, false), "{kind} {transport:?}");
        }
    }
}

#[tokio::test]
async fn udp_and_tcp_share_one_port() {
    let tasks = Tasks::new();
    let fake = FakeDatacenter::answering(at(5, Answer::Node(Some(node("a", "10.0.0.1")))));
    let listener = DnsListener::bind(([127, 0, 0, 1], 0).into(), 2).await.unwrap();
    let address = listener.local_address().unwrap();
    assert!(DnsListener::bind(address, 1).await.is_err(), "a port in use was taken twice");
    serve(vec![listener], &DnsHandler::of(&agent(&fake, ""), ""), &tasks);
    let request = question("a.node.consul.", RecordType::A).to_vec().unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&request, address).await.unwrap();
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).await.unwrap();
    assert_eq!(texts(&Message::from_vec(&buffer[..length]).unwrap().answers), ["a.node.consul. A 10.0.0.1"]);
    let mut stream = TcpStream::connect(address).await.unwrap();
    for _ in 0..2 {
        stream.write_u16(request.len() as u16).await.unwrap();
        stream.write_all(&request).await.unwrap();
        let mut bytes = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut bytes).await.unwrap();
        assert_eq!(Message::from_vec(&bytes).unwrap().answers.len(), 1);
    }
    assert!(tasks.stop(Duration::from_secs(5)).await);
}

/// A nearly valid query: known and unknown labels, a random type and flags, then a few corrupted bytes.
fn mutated_query(rng: &dyn Rng) -> Vec<u8> {
    const DICTIONARY: [&[u8]; 14] = [
        b"web",
        b"service",
        b"consul",
        b"node",
        b"query",
        b"addr",
        b"connect",
        b"virtual",
        b"dc1",
        b"_tcp",
        b"_web",
        b"0a000001",
        b"\xff\xfe",
        b"in-addr",
    ];
    let mut bytes = vec![0; 4];
    rng.fill(&mut bytes);
    bytes[2] &= 0b0000_0001;
    bytes.extend_from_slice(&[0, 1, 0, 0, 0, 0, 0, rng.below(2) as u8]);
    for _ in 0..rng.below(8) {
        let label = one_of(rng, &DICTIONARY);
        bytes.push(label.len() as u8);
        bytes.extend_from_slice(label);
    }
    if rng.below(4) > 0 {
        bytes.extend_from_slice(b"\x06consul");
    }
    bytes.push(0);
    bytes.extend_from_slice(&[0, one_of(rng, &[&1_u8, &2, &5, &6, &12, &16, &28, &33, &252, &255]).to_owned(), 0, 1]);
    if rng.below(2) == 0 {
        bytes.extend_from_slice(&[0, 0, 41, 4, 208, 0, 0, 0, 0, 0, 8, 0, 8, 0, 4, 0, 1, 24, 0]);
    }
    for _ in 0..rng.below(4) {
        let at = rng.below(bytes.len() as u64) as usize;
        bytes[at] = rng.next_u64() as u8;
    }
    bytes.truncate(bytes.len() - rng.below(6) as usize);
    bytes
}

/// Consul #3850: answers of more than 64 kB.
#[test]
fn no_packet_causes_oversized_response_or_panic() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let rows = (1..=60).map(|n| row(&format!("n{n}"), &format!("10.0.0.{n}"), "", CheckStatus::Passing)).collect();
    let dns = TestDns::of_instances(rows);
    runtime.block_on(async {
        let agent = agent(&dns.fake, "");
        let one = DnsHandler::of(&agent, "search ns.svc.cluster.local");
        let mut responses = 0;
        random_cases(5_000, |rng| {
            let packet = if rng.below(5) == 0 { random_bytes(rng, 600) } else { mutated_query(rng) };
            let waker = std::task::Waker::noop();
            let mut reply = std::pin::pin!(reply(&one, &packet, Transport::UDP, None));
            // The fake responds immediately.
            let std::task::Poll::Ready(reply) = reply.as_mut().poll(&mut std::task::Context::from_waker(waker)) else {
                panic!("{packet:?} is not answered at once")
            };
            let Some(reply) = reply else { return };
            responses += 1;
            let room = match Message::from_vec(&packet) {
                Ok(request) => usize::from(request.edns.map_or(512, |edns| edns.max_payload().max(512))),
                Err(_) => 512,
            };
            assert!(reply.len() <= room, "{} bytes in room for {room}", reply.len());
            assert!(reply[2] & 0b1000_0000 != 0 && reply[..2] == packet[..2], "not a response to the query");
        });
        assert!(responses > 1000, "only {responses} were answered");
    });
}

/// Queries with client subnet 198.51.100.0/24 and returns the response's subnet option.
async fn lookup_with_subnet(dns: &TestDns, name: &str) -> ClientSubnet {
    let mut request = question(name, RecordType::A);
    let mut edns = Edns::new();
    edns.options_mut().insert(EdnsOption::Subnet(ClientSubnet::new([198, 51, 100, 0].into(), 24, 0)));
    request.set_edns(edns);
    let edns = dns.send(&request, Transport::UDP).await.edns.unwrap();
    match edns.option(EdnsCode::Subnet) {
        Some(EdnsOption::Subnet(subnet)) => *subnet,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn shared_response_has_zero_subnet_scope() {
    let dns = TestDns::of_instances(vec![row("a", "10.0.0.1", "", CheckStatus::Passing)]);
    let subnet = lookup_with_subnet(&dns, "web.service.consul.").await;
    assert_eq!((subnet.source_prefix(), subnet.scope_prefix()), (24, 0));
}

#[tokio::test]
async fn search_domain_suffix_gets_immediate_nxdomain() {
    let dns = TestDns::with(Answer::Node(None));
    for (search, fragment, name, code) in [
        ("", "", "web.service.consul.shop.svc.cluster.local.", ResponseCode::NXDomain),
        ("", "", "www.example.com.", ResponseCode::Refused),
        ("", "", "consul.example.com.", ResponseCode::Refused),
        (
            "search shop.svc.cluster.local svc.cluster.local\n",
            RECURSOR,
            "web.service.consul.svc.cluster.local.",
            ResponseCode::NXDomain,
        ),
        ("search svc.cluster.local\n", RECURSOR, "web.service.consul.shop.svc.cluster.local.", ResponseCode::NXDomain),
        // Foreign names that merely contain our domain's label.
        ("search corp.example.com\n", RECURSOR, "db1.consul.corp.example.com.", ResponseCode::ServFail),
        ("search corp.example.com\n", RECURSOR, "web.consul.corp.example.com.", ResponseCode::ServFail),
        ("search corp.example.com\n", RECURSOR, "n1.node.dc1.consul.corp.example.com.", ResponseCode::NXDomain),
        // Not a search domain of this host, so the query goes to the unreachable recursor.
        ("search other.local\n", RECURSOR, "web.service.consul.svc.cluster.local.", ResponseCode::ServFail),
    ] {
        let agent = agent(&dns.fake, fragment);
        let request = question(name, RecordType::A).to_vec().unwrap();
        let bytes = reply(&DnsHandler::of(&agent, search), &request, Transport::UDP, None).await.unwrap();
        assert_eq!(Message::from_vec(&bytes).unwrap().metadata.response_code, code, "{name} with {search:?}");
    }
    assert!(dns.fake.asked.lock().reads.is_empty());
}

#[tokio::test]
async fn srv_target_in_own_domain_is_resolved_locally() {
    for fragment in ["", RECURSOR] {
        let instance = row("a", "10.0.0.1", "Db.node.consul", CheckStatus::Passing);
        let read = at(5, Answer::CheckServiceNodes(vec![instance].into()));
        let fake = FakeDatacenter::answering(read.clone());
        *fake.reads.lock() = vec![read, at(5, Answer::Node(Some(node("db", "10.0.0.9"))))];
        let got = TestDns { fake, fragment }.lookup("web.service.consul.", RecordType::SRV).await;
        assert_eq!(texts(&got.answers), ["web.service.consul. SRV 1 3 80 Db.node.consul."]);
        assert_eq!(texts(&got.additionals), ["Db.node.consul. A 10.0.0.9"], "with {fragment:?}");
    }
}

const RECURSOR: &str = "recursors = [\"127.0.0.1:1\"]\ndns_config {\n recursor_timeout = \"200ms\"\n}\n";

#[tokio::test]
async fn read_beyond_max_stale_is_retried_on_leader() {
    let read = |age, name: &str| {
        let read = at(5, Answer::Node(Some(node(name, "10.0.0.1")))).unwrap();
        Ok(lictor_types::Read { last_contact_millis: age, ..read })
    };
    let fake = FakeDatacenter::answering(read(6000, "old"));
    *fake.reads.lock() = vec![read(6000, "old"), read(0, "new")];
    let dns = TestDns { fake, fragment: "dns_config {\n max_stale = \"5s\"\n}\n" };
    assert_eq!(dns.lookup("a.node.consul.", RecordType::A).await.answers.len(), 1);
    let consistencies: Vec<_> = dns.fake.asked.lock().reads.iter().map(|read| read.2.consistency).collect();
    assert_eq!(consistencies, [lictor_types::Consistency::Stale, lictor_types::Consistency::Default]);
}

#[tokio::test]
async fn tagged_address_matches_query_family() {
    let mut both = row("a", "10.0.0.1", "10.9.0.1", CheckStatus::Passing);
    let six = lictor_types::service::ServiceAddress { address: "fd00::1".into(), port: 80 };
    both.service.tagged_addresses.insert("lan_ipv6".into(), six);
    let dns = TestDns::of_instances(vec![both]);
    assert_eq!(
        texts(&dns.lookup("web.service.consul.", RecordType::AAAA).await.answers),
        ["web.service.consul. AAAA fd00::1"]
    );
    assert_eq!(
        texts(&dns.lookup("web.service.consul.", RecordType::A).await.answers),
        ["web.service.consul. A 10.9.0.1"]
    );
}

#[tokio::test]
async fn ptr_returns_node_or_service_names() {
    let names = |nodes: &[&str], services: &[&str]| {
        Answer::AddressNames(AddressNames {
            nodes: nodes.iter().map(|name| name.parse().unwrap()).collect(),
            services: services.iter().map(|name| name.parse().unwrap()).collect(),
        })
    };
    let dns = TestDns::with(names(&["a.b"], &["web"]));
    let got = dns.lookup("1.0.0.10.in-addr.arpa.", RecordType::PTR).await;
    assert_eq!(texts(&got.answers), ["1.0.0.10.in-addr.arpa. PTR a.b.node.dc1.consul."]);
    assert_eq!(dns.fake.asked.lock().reads.remove(0).1, Query::AddressNames("10.0.0.1".into()));
    let services = TestDns::with(names(&[], &["web", "db"])).lookup("1.0.0.10.in-addr.arpa.", RecordType::PTR).await;
    assert_eq!(
        texts(&services.answers),
        ["1.0.0.10.in-addr.arpa. PTR db.service.dc1.consul.", "1.0.0.10.in-addr.arpa. PTR web.service.dc1.consul.",]
    );
    let two = TestDns { fragment: "alt_domain = \"c\"\n", ..TestDns::with(names(&["a"], &[])) };
    let got = two.lookup("1.0.0.10.in-addr.arpa.", RecordType::PTR).await;
    assert_eq!(texts(&got.answers), ["1.0.0.10.in-addr.arpa. PTR a.node.dc1.consul."]);
    let none = TestDns::with(names(&[], &[])).lookup("1.0.0.10.in-addr.arpa.", RecordType::PTR).await;
    assert_eq!(none.metadata.response_code, ResponseCode::NXDomain);
}

#[tokio::test]
async fn prepared_query_response_is_scoped_to_client_subnet() {
    use lictor_types::prepared_query::{PreparedQueryFound, PreparedService, QueryDns};
    let result = PreparedQueryFound {
        service: PreparedService { service: "web".into(), ..PreparedService::default() },
        dns: QueryDns { ttl: "3s".into() },
        rows: vec![row("a", "10.0.0.1", "", CheckStatus::Passing)],
        origin: None,
        distances: None,
        failover: None,
    };
    let dns = TestDns::with(Answer::PreparedQueryFound(Box::new(result)));
    let subnet = lookup_with_subnet(&dns, "geo.query.consul.").await;
    assert_eq!((subnet.source_prefix(), subnet.scope_prefix()), (24, 24));
    let client = |dns: &TestDns| match dns.fake.asked.lock().reads.pop().unwrap().1 {
        Query::PreparedQueryExecute(execute) => execute.client,
        other => panic!("another query: {other:?}"),
    };
    assert_eq!(client(&dns).as_deref(), Some("198.51.100.0"));
    // Without a subnet option, the source address is used.
    let agent = agent(&dns.fake, "");
    let packet = question("geo.query.consul.", RecordType::A).to_vec().unwrap();
    reply(&DnsHandler::of(&agent, ""), &packet, Transport::UDP, Some([10, 0, 0, 7].into())).await.unwrap();
    assert_eq!(client(&dns).as_deref(), Some("10.0.0.7"));
}
