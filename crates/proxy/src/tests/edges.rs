//! Tests of what both ends record about a call: metrics by peer, summaries, audit mode and taps.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::{MeshCa, Tls};
use lictor_proxy_config::{InboundPlan, InboundSettings, Protocol};
use lictor_runtime::{Resolver, Stream, SystemClock};
use lictor_types::intention::AUDIT_SOURCE;
use lictor_types::traffic::{CalledPort, Counts, Direction, Edge};
use lictor_types::{Action, Intention};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::time::{sleep, timeout};

use super::http::{GET, Mesh, listen, pass, read, respond, rest, write};
use crate::inbound::Inbound;
use crate::inbound::intention::Rules;
use crate::outbound::dial_tap;
use crate::telemetry::tap::Message;
use crate::telemetry::{Counters, HttpCall};
use crate::testing::{LIMIT, certificate, intention};

const INBOUND: &str = r#"direction="inbound",service="web",peer="api",tls="true""#;
const OUTBOUND: &str = r#"direction="outbound",service="api",peer="web",tls="true""#;

fn set_intentions(mesh: &Mesh, intentions: Vec<Intention>) {
    let settings = InboundSettings { protocol: mesh.protocol, ..InboundSettings::default() };
    mesh.webs[0].rules.publish(Rules::of(InboundPlan {
        service: "web".into(),
        intentions,
        settings,
        ..Default::default()
    }));
}

fn audit() -> Intention {
    intention(AUDIT_SOURCE, "web", Action::Deny)
}

/// Sums the summaries of the edge from `api` to `web` at one end, until `is_complete`.
async fn counts(mesh: &Mesh, direction: Direction, is_complete: impl Fn(&Counts) -> bool) -> Counts {
    let (counters, mut edge): (&Counters, _) = match direction {
        Direction::Inbound => (&mesh.webs[0].inbound.counters, Edge::new("web", direction, "api", true)),
        Direction::Outbound => (&mesh.dialer.counters, Edge::new("api", direction, "web", true)),
    };
    edge.port = (direction == Direction::Inbound).then(|| CalledPort::main(mesh.webs[0].inbound.main_port));

    let mut summary = BTreeMap::new();
    let summing = async {
        while !summary.get(&edge).is_some_and(&is_complete) {
            sleep(Duration::from_millis(5)).await;
            counters.edges.take_counts(&mut summary);
        }
    };
    assert!(timeout(LIMIT, summing).await.is_ok(), "{summary:?}");
    assert_eq!(summary.len(), 1, "{summary:?}");
    summary.remove(&edge).unwrap()
}

#[tokio::test]
async fn tcp_connection_counts_by_peer_while_it_is_open() {
    let mesh = Mesh::start(Protocol::Tcp, 1).await;
    let mut client = mesh.send("ping").await;
    let mut application = mesh.accept().await;
    read(&mut application, "ping").await;
    write(&mut application, "ok").await;
    read(&mut client, "ok").await;
    for (direction, labels) in [(Direction::Inbound, INBOUND), (Direction::Outbound, OUTBOUND)] {
        let counts = counts(&mesh, direction, |it| it.response_bytes == 2).await;
        assert_eq!((counts.connections, counts.request_bytes, counts.requests), (1, 4, 0));
        mesh.has_metric(&format!("peer_connections_total{{{labels},outcome=\"carried\"}} 1")).await;
        mesh.has_metric(&format!("peer_connections_open{{{labels}}} 1")).await;
        mesh.has_metric(&format!("peer_bytes_total{{{labels},way=\"forth\"}} 4")).await;
    }
    drop((client, application));
    mesh.has_metric(&format!("peer_connections_open{{{INBOUND}}} 0")).await;
}

#[tokio::test]
async fn audit_mode_passes_and_records_tcp_until_an_explicit_deny() {
    let mesh = Mesh::start(Protocol::Tcp, 1).await;
    set_intentions(&mesh, vec![]);
    assert!(!rest(&mut mesh.send("ping").await).await.1);
    let denied = counts(&mesh, Direction::Inbound, |it| it.denied == 1).await;
    assert_eq!((denied.connections, denied.failed_connections, denied.audited), (1, 0, 0));
    mesh.has_metric(&format!("peer_connections_total{{{INBOUND},outcome=\"denied\"}} 1")).await;

    set_intentions(&mesh, vec![audit()]);
    let mut client = mesh.send("ping").await;
    let mut application = mesh.accept().await;
    read(&mut application, "ping").await;
    assert_eq!(counts(&mesh, Direction::Inbound, |it| it.audited == 1).await.denied, 0);
    mesh.has_metric(r#"audited_total{service="web",peer="api"} 1"#).await;

    set_intentions(&mesh, vec![audit(), intention("api", "web", Action::Deny)]);
    assert!(!rest(&mut client).await.1);
    counts(&mesh, Direction::Inbound, |it| it.denied == 1).await;
}

#[tokio::test]
async fn each_request_counts_at_its_destination_or_as_unreached() {
    let mut mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.serve(0, 500);
    let mut client = mesh.send(GET).await;
    read(&mut client, "\r\n\r\nok").await;
    for (intentions, end) in [(vec![audit()], "\r\n\r\nok"), (vec![], "access denied")] {
        set_intentions(&mesh, intentions);
        write(&mut client, GET).await;
        read(&mut client, end).await;
    }
    mesh.upstream.apply(lictor_proxy_config::UpstreamPlan {
        protocol: Protocol::Http,
        ..lictor_proxy_config::UpstreamPlan::direct("web", "dc1", &[])
    });
    write(&mut client, GET).await;
    read(&mut client, "no healthy upstream").await;

    let summarize =
        |it: Counts| (it.failed_requests, it.denied, it.audited, it.unreached, it.latency.quantile(0.5).is_some());
    assert_eq!(summarize(counts(&mesh, Direction::Inbound, |it| it.requests == 3).await), (2, 1, 1, 0, true));
    assert_eq!(summarize(counts(&mesh, Direction::Outbound, |it| it.requests == 4).await), (3, 0, 0, 1, true));
}

#[tokio::test]
async fn caller_reports_the_timeouts_that_its_destination_sees_as_cancellations() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.plan(|plan| plan.routes[0].request_timeout = Some(Duration::from_secs(100)));

    // The application hangs before its head, after a good one, and after an error.
    let mut calls = Vec::new();
    for status in [None, Some(200), Some(500)] {
        let mut client = mesh.send(GET).await;
        let mut application = mesh.accept().await;
        read(&mut application, "\r\n\r\n").await;
        if let Some(status) = status {
            write(&mut application, &format!("HTTP/1.1 {status} X\r\nContent-Length: 9\r\n\r\npart")).await;
            read(&mut client, "part").await;
        }
        calls.push((client, application));
    }
    pass(Duration::from_secs(101)).await;

    let sent = counts(&mesh, Direction::Outbound, |counts| counts.requests == 3).await;
    let received = counts(&mesh, Direction::Inbound, |counts| counts.requests == 3).await;
    assert_eq!((sent.failed_requests, sent.timed_out), (3, Some(2)));
    assert_eq!((received.failed_requests, received.timed_out), (1, None));
}

#[tokio::test]
async fn tcp_connection_without_an_instance_counts_as_unreached() {
    let mesh = Mesh::start(Protocol::Tcp, 1).await;
    mesh.upstream.update(&[]);
    assert!(!rest(&mut mesh.send("").await).await.1);
    let counts = counts(&mesh, Direction::Outbound, |it| it.unreached == 1).await;
    assert_eq!((counts.connections, counts.failed_connections), (1, 1));
    mesh.has_metric(&format!("peer_connections_total{{{OUTBOUND},outcome=\"unreachable\"}} 1")).await;
}

async fn open_tap(address: SocketAddr, ca: &MeshCa, identity: &str) -> Lines<BufReader<Stream>> {
    let (address, own) = (address.to_string(), certificate(ca, identity));
    let deps = (&Tls::new(Arc::new(SystemClock)), &Resolver::from_system());
    let mut stream = dial_tap(&address, "web", &own, deps).await.unwrap();
    stream.write_all(b"{}\n").await.unwrap();
    stream.flush().await.unwrap();
    BufReader::new(stream).lines()
}

async fn next_line(lines: &mut Lines<BufReader<Stream>>) -> String {
    timeout(LIMIT, lines.next_line()).await.unwrap().unwrap().unwrap()
}

#[tokio::test]
async fn only_the_tap_identity_of_the_service_sees_its_calls_and_no_secret() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    set_intentions(&mesh, vec![intention("*", "web", Action::Allow)]);
    for identity in ["api", "web", "api.tap"] {
        let line = next_line(&mut open_tap(mesh.webs[0].address, &mesh.ca, identity).await).await;
        assert!(line.contains("permission denied"), "{identity}: {line}");
    }
    let (listener, closed) = listen().await;
    mesh.tasks.spawn(Inbound { serves_taps: false, ..mesh.webs[0].inbound.clone() }.serve(listener));
    assert!(next_line(&mut open_tap(closed, &mesh.ca, "web.tap").await).await.contains("port-forward"));

    let mut tap = open_tap(mesh.webs[0].address, &mesh.ca, "web.tap").await;
    assert_eq!(next_line(&mut tap).await, r#""Started""#);
    assert_eq!(mesh.webs[0].inbound.connections.open(), 0, "a session does not hold up a drain");

    let request = "PUT /a/../b?key=secret HTTP/1.1\r\nHost: web\r\nCookie: secret\r\nContent-Length: 6\r\n\r\nsecret";
    let mut client = mesh.send(request).await;
    respond(&mut mesh.accept().await, &mut client).await;
    let line = next_line(&mut tap).await;
    let Message::Call(call) = serde_json::from_str(&line).unwrap() else { panic!("{line}") };
    let expected =
        HttpCall { method: "PUT".into(), authority: "web".into(), path: "/b".into(), status: 200, grpc_status: None };
    assert_eq!((call.source.as_str(), call.destination.as_str(), call.http), ("api", "web", Some(expected)));
    assert!(!line.contains("secret"), "{line}");
}

#[tokio::test]
async fn peers_without_a_name_are_reported_by_their_first_addresses() {
    for (direction, peer, count, first) in [
        (Direction::Inbound, "", 16, Some("10.0.0.1")),
        (Direction::Outbound, "", 16, Some("10.0.0.1:80")),
        (Direction::Inbound, "api", 0, None),
    ] {
        let counters = Counters::default();
        let edge = counters.edge(Edge::new("web", direction, peer, false));
        edge.reject(crate::telemetry::Rejection::Denied, &"10.0.0.1:80");
        (0..50).for_each(|host| drop(Arc::clone(&edge).open_tcp(Some(([10, 0, 1, host], 80).into()))));
        let mut summary = BTreeMap::new();
        counters.edges.take_counts(&mut summary);
        let addresses = summary.pop_first().unwrap().1.addresses.unwrap_or_default();
        assert_eq!((addresses.len(), addresses.first().map(String::as_str)), (count, first));
    }
}
