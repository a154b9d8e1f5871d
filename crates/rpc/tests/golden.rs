//! Golden encodings of the messages that this crate defines: released peers must read them, and be read.

use std::fmt::Debug;

use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome, Receipt, ServerReport};
use lictor_rpc::forward::keepalive_batch::{BatchReport, BatchResponse, KeepaliveBatch};
use lictor_rpc::heartbeats::{Goodbye, Heartbeat, NodeVersion, Notice};
use lictor_rpc::stream::Topic;
use lictor_rpc::stream::patch::Patch;
use lictor_rpc::stream::wire::{Request, Response, Subscribe, Update};
use lictor_rpc::testing::row;
use lictor_rpc::traffic::{TrafficCall, TrafficRequest};
use lictor_types::check::SERF_HEALTH;
use lictor_types::event::EventBatch;
use lictor_types::query::ServiceQuery;
use lictor_types::route_table::Scope;
use lictor_types::{Answer, ApiError, CheckStatus, Credential, HealthCheck, Index, Locality, Query, Report, encoding};
use minicbor::{Decode, Encode};

fn check<T: Encode<()> + for<'b> Decode<'b, ()> + PartialEq + Debug>(name: &str, value: T) {
    lictor_reference::golden::check_encoding(&format!("crates/rpc/golden/{name}.hex"), &value);
}

fn endpoints() -> Topic {
    Topic::Endpoints(Query::HealthService(ServiceQuery::all("web".parse().expect("a name"))))
}

#[test]
fn stream_messages_are_stable() {
    let topics = vec![
        Topic::Query(Query::CaRoots),
        endpoints(),
        Topic::AddressHeader,
        Topic::Address("10.1.0.7".parse().unwrap()),
        Topic::AddressPrefetch("web".parse().unwrap()),
        Topic::Routes(Scope::gateway("edge")),
    ];
    check("stream-topics", topics);
    check("stream-topic-intentions", Topic::Intentions(Query::Intentions));

    let mut request = Request::default();
    request.credential = Some(Credential::anonymous());
    request.at_least = Some(Index(1));
    request.subscribe = vec![Subscribe::new(2, encoding::encode(&Topic::AddressHeader), Some(3))];
    request.unsubscribe = vec![4];
    check("stream-request", request);

    let patch = Patch::new(false, [(&b"set"[..], Some(&b"value"[..])), (&b"removed"[..], None)].into_iter());
    let updates = vec![
        (1, Update::Value { index: Index(2), version: 3, patches: vec![patch] }),
        (4, Update::Rejected(ApiError::not_found("topic"))),
        (5, Update::Unsupported),
    ];
    let refused = Response::Refused(ApiError::failed("stream"));
    check("stream-responses", vec![Response::Accepted, Response::Updates(updates), refused, Response::Unsupported]);
}

#[test]
fn endpoint_records_are_stable() {
    let mut gateway = row("web-1", "10.1.0.8", "", CheckStatus::Warning);
    gateway.service.kind = "mesh-gateway".into();
    gateway.service.locality = Some(Locality { region: "r".into(), zone: "z".into() });
    gateway.node.tagged_addresses.insert("wan".into(), "192.0.2.1".into());
    let instances = vec![row("web-0", "10.1.0.7", "", CheckStatus::Critical), gateway];
    let records = endpoints().records(Index(7), Answer::CheckServiceNodes(instances.into()), true);
    assert_eq!(endpoints().records(Index(7), endpoints().read(&records).unwrap().answer, true), records);
    check("stream-endpoints", records);
}

#[test]
fn endpoint_that_only_the_servers_have_lost_is_stable() {
    let mut instance = row("web-0", "10.1.0.7", "", CheckStatus::Warning);
    instance.checks.push(HealthCheck::new(SERF_HEALTH.parse().unwrap(), "", CheckStatus::Critical, ""));
    let records = endpoints().records(Index(7), Answer::CheckServiceNodes(vec![instance].into()), true);
    check("stream-endpoint-silent", records);
}

#[test]
fn keepalive_batches_are_stable() {
    let mut batch = KeepaliveBatch::default();
    batch.server = "s1".into();
    batch.sidecars = 2;
    batch.keepalives = vec![vec![3].into()];
    check("keepalive-batch", batch);

    let mut report = BatchReport::default();
    report.rejections = vec![None, Some(ApiError::failed("member"))];
    report.report = Some(Report::Done);
    report.sidecars = [("s1".to_owned(), 2)].into();
    check::<Vec<BatchResponse>>("keepalive-batch-responses", vec![Ok(report), Err(ApiError::failed("batch"))]);
}

#[test]
fn traffic_calls_are_stable() {
    let report = TrafficCall::Report(Default::default());
    check("traffic-request", encoding::encode(&TrafficRequest::new(Credential::anonymous(), report.clone())));
    check(
        "traffic-calls",
        vec![report, TrafficCall::Read(Default::default()), TrafficCall::ReadLocal(Default::default())],
    );
}

#[test]
fn heartbeat_messages_are_stable() {
    let mut node = NodeVersion::default();
    node.index = Some(Index(1));
    node.restored_at = Index(2);
    let mut notice = Notice::default();
    notice.error = Some(ApiError::failed("leader"));
    notice.servers = Some(Report::Servers(Vec::new(), Some(3)));
    notice.move_to = Some("s2:8300".into());
    notice.default_intention_allow = Some(false);
    notice.node = Some(node);
    notice.events = Some(EventBatch { ring: "r".into(), next: 4, clock: 5, events: Vec::new() });
    notice.is_relayed = true;
    notice.is_unsolicited = true;
    check("heartbeats", (Heartbeat::default(), Notice::default(), notice));
}

#[test]
fn long_interval_is_stable() {
    let mut heartbeat = Heartbeat::default();
    heartbeat.takes_long_interval = true;
    let mut notice = Notice::default();
    notice.has_long_interval = true;
    let mut report = lictor_rpc::extension::ServerReport::default();
    report.has_long_interval = true;
    let mut receipt = lictor_rpc::extension::Receipt::default();
    receipt.has_long_interval = true;

    check("long-interval", (heartbeat, notice, report, receipt));
}

#[test]
fn goodbyes_are_stable() {
    let heartbeats = [None, Some(Goodbye::Moving), Some(Goodbye::Leaving)].map(|goodbye| {
        let mut heartbeat = Heartbeat::default();
        heartbeat.says_goodbye = goodbye.is_none();
        heartbeat.goodbye = goodbye;
        heartbeat
    });
    let notices = [true, false].map(|is_first| {
        let mut notice = Notice::default();
        notice.takes_leave = is_first;
        notice.has_left = !is_first;
        notice
    });
    let mut report = lictor_rpc::extension::ServerReport::default();
    report.stopped = Some(["pod".parse().unwrap()].into());

    let leave = lictor_rpc::extension::ExtendedCommand::Leave {
        node: "pod".parse().unwrap(),
        node_id: "id".into(),
        server: "server".into(),
    };

    check("goodbyes", (heartbeats.to_vec(), notices.to_vec(), report, leave));
}

#[test]
fn credential_of_a_leave_is_stable() {
    let mut heartbeat = Heartbeat::default();
    heartbeat.goodbye = Some(Goodbye::Leaving);
    heartbeat.credential = Some(Credential::new("t"));

    check("leave-credential", heartbeat);
}

#[test]
fn extended_commands_are_stable() {
    let mut report = ServerReport::default();
    report.server = "s1".into();
    report.sidecars = 1;
    report.list = 2;
    report.sequence = 3;
    report.opened = vec![vec![4].into()];
    [report.silent, report.closed, report.ended] = ["a", "b", "c"].map(|node| vec![node.parse().unwrap()]);
    let commands = vec![
        ExtendedCommand::ReportPods(["a".into()].into()),
        ExtendedCommand::ReportServer(report),
        ExtendedCommand::CommonFeatures,
        ExtendedCommand::OwnFeatures,
    ];
    check("extended-commands", commands);

    let mut receipt = Receipt::default();
    receipt.sidecars = [("s1".into(), 1)].into();
    receipt.has_list = true;
    receipt.members = 2;
    let features = ExtendedOutcome::Features(["f".into()].into());
    check("extended-outcomes", vec![ExtendedOutcome::Done, ExtendedOutcome::Receipt(receipt), features]);
}
