//! Tests of the export of tracing spans, from both proxies of a call.

use std::io::Write;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use lictor_proxy_config::{Protocol, Tracing};
use lictor_runtime::{Resolver, SystemClock, SystemRng};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use prost::Message;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::http::{GET, Mesh, OK, listen, pass, read, respond, write};
use crate::testing::{LIMIT, head};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "b7ad6b7169203331";

/// Points both proxies at `collector`, or switches them off, and waits until that is in effect.
async fn configure(mesh: &Mesh, settings: &watch::Sender<Tracing>, collector: Option<SocketAddr>) {
    settings.send_modify(|it| it.endpoint = collector.map(|address| format!("http://{address}")).unwrap_or_default());
    for counters in [&mesh.dialer.counters, &mesh.webs[0].inbound.counters] {
        let is_on = || counters.tracer.start(&mut head("GET /\nb3: 1").headers, &SystemClock, &SystemRng).is_some();
        let applied = async {
            while is_on() != collector.is_some() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(LIMIT, applied).await.expect("the settings are applied");
    }
}

async fn traced_mesh(collector: SocketAddr) -> (Mesh, watch::Sender<Tracing>) {
    let (mesh, settings) = (Mesh::start(Protocol::Http, 1).await, watch::Sender::new(Tracing::default()));
    for counters in [&mesh.dialer.counters, &mesh.webs[0].inbound.counters] {
        mesh.tasks.spawn(Arc::clone(&counters.tracer).run(settings.subscribe(), Resolver::from_system()));
    }
    configure(&mesh, &settings, Some(collector)).await;
    (mesh, settings)
}

/// Takes one export request, and sends `response`.
pub(crate) async fn collect(collector: &TcpListener, response: &str) -> Vec<Span> {
    let mut stream = timeout(LIMIT, collector.accept()).await.unwrap().unwrap().0;
    let head = read(&mut stream, "\r\n\r\n").await;
    assert!(head.starts_with("POST /v1/traces ") && head.contains("application/x-protobuf"), "{head}");
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    stream.read_exact(&mut body).await.unwrap();
    write(&mut stream, response).await;
    let resources = ExportTraceServiceRequest::decode(&body[..]).unwrap().resource_spans;
    resources.into_iter().flat_map(|it| it.scope_spans).flat_map(|it| it.spans).collect()
}

pub(crate) fn attribute(span: &Span, key: &str) -> String {
    match span.attributes.iter().find(|it| it.key == key).and_then(|it| it.value.clone()?.value) {
        Some(Value::StringValue(value)) => value,
        Some(Value::IntValue(value)) => value.to_string(),
        _ => "-".into(),
    }
}

fn request(flags: &str) -> String {
    format!("GET /cart?key=secret HTTP/1.1\r\nHost: web\r\ntraceparent: 00-{TRACE}-{PARENT}-{flags}\r\n\r\n")
}

#[tokio::test]
async fn spans_of_both_proxies_join_the_callers_trace_while_tracing_is_on() {
    let (collector, address) = listen().await;
    let (mesh, settings) = traced_mesh(address).await;
    let mut client = mesh.send(&request("00")).await;
    let mut application = mesh.accept().await;
    assert!(respond(&mut application, &mut client).await.0.contains(PARENT), "an unsampled request stays unchanged");
    write(&mut client, &request("01")).await;
    let (received, _) = respond(&mut application, &mut client).await;

    let mut spans = Vec::new();
    while spans.len() < 2 {
        spans.extend(collect(&collector, OK).await);
    }
    let text = format!("{spans:?}");
    assert!(text.contains("/cart") && !text.contains("secret"), "{text}");
    spans.sort_by_key(|span| span.kind);
    let ([server, caller], hex) = (&spans[..], |id: &[u8]| data_encoding::HEXLOWER.encode(id)) else {
        panic!("{spans:?}")
    };
    assert_eq!((server.kind(), caller.kind()), (SpanKind::Server, SpanKind::Client));
    assert_eq!([hex(&caller.trace_id), hex(&server.trace_id), hex(&caller.parent_span_id)], [TRACE, TRACE, PARENT]);
    assert_eq!(server.parent_span_id, caller.span_id);
    assert!(received.contains(&format!("00-{TRACE}-{}-01", hex(&server.span_id))), "{received}");
    mesh.has_metric(r#"spans_total{outcome="exported"} 1"#).await;

    configure(&mesh, &settings, None).await;
    // The pool's idle timeout may have passed during the export.
    drop(application);
    write(&mut client, &request("01")).await;
    assert!(respond(&mut mesh.accept().await, &mut client).await.0.contains(PARENT));
}

#[tokio::test]
async fn calls_go_on_while_the_collector_hangs_and_its_spans_count_as_dropped() {
    let (collector, address) = listen().await;
    let (mesh, _settings) = traced_mesh(address).await;
    let mut client = mesh.send(&request("01")).await;
    let mut application = mesh.accept().await;
    respond(&mut application, &mut client).await;
    let mut hanging = Vec::new();
    for _proxy in 0..2 {
        hanging.push(timeout(LIMIT, collector.accept()).await.unwrap().unwrap());
    }
    for request in [request("01").as_str(), GET] {
        write(&mut client, request).await;
        respond(&mut application, &mut client).await;
    }
    drop((hanging, collector));
    pass(Duration::from_secs(150)).await;
    mesh.has_metric(r#"spans_total{outcome="dropped"} 2"#).await;
}

#[tokio::test]
async fn batch_is_sent_again_only_after_a_temporary_error_and_within_its_limit() {
    for (status, outcome) in
        [("503 Busy", "exported"), ("400 Bad", "dropped"), ("429 Later\r\nRetry-After: 3600", "dropped")]
    {
        let (collector, address) = listen().await;
        let (mesh, _settings) = traced_mesh(address).await;
        let mut client = mesh.send(&request("01")).await;
        respond(&mut mesh.accept().await, &mut client).await;
        let error = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
        let rejected = [collect(&collector, &error).await, collect(&collector, &error).await];
        for _proxy in rejected.iter().filter(|_| outcome == "exported") {
            assert!(rejected.contains(&collect(&collector, OK).await));
        }
        mesh.has_metric(&format!(r#"spans_total{{outcome="{outcome}"}} 1"#)).await;
    }
}

#[tokio::test]
async fn spans_follow_the_conventions_for_http_and_rpc() {
    let (collector, address) = listen().await;
    let (mesh, _settings) = traced_mesh(address).await;
    let context = format!("Host: web:81\r\ntraceparent: 00-{TRACE}-{PARENT}-01\r\ntracestate: a=1\r\ntracestate: b=2");
    for (line, response) in [
        ("GET / HTTP/1.1", "500 Error"),
        ("PURGE / HTTP/1.1", "404 Missing"),
        ("POST /shop.Cart/Add HTTP/1.1\r\ncontent-type: application/grpc", "200 OK\r\ngrpc-status: 14"),
    ] {
        let mut client = mesh.send(&format!("{line}\r\n{context}\r\n\r\n")).await;
        let mut application = mesh.accept().await;
        read(&mut application, "\r\n\r\n").await;
        write(&mut application, &format!("HTTP/1.1 {response}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"))
            .await;
        read(&mut client, "\r\n\r\n").await;
    }
    let mut described = Vec::new();
    while described.len() < 6 {
        for span in collect(&collector, OK).await {
            assert_eq!(
                ["url.scheme", "server.address", "server.port"].map(|it| attribute(&span, it)),
                ["http", "web", "81"]
            );
            assert_eq!(span.trace_state, "a=1,b=2");
            assert_eq!(span.status.is_some(), attribute(&span, "error.type") != "-");
            let values = ["error.type", "rpc.system", "rpc.service", "rpc.method"].map(|it| attribute(&span, it));
            described.push(format!("{} {:?} {}", span.name, span.kind(), values.join(" ")));
        }
    }
    described.sort();
    let expected = [
        "GET Client 500 - - -",
        "GET Server 500 - - -",
        "HTTP Client 404 - - -",
        "HTTP Server - - - -",
        "shop.Cart/Add Client 14 grpc shop.Cart Add",
        "shop.Cart/Add Server 14 grpc shop.Cart Add",
    ];
    assert_eq!(described, expected);
}

/// otel-tui is a distribution of the OpenTelemetry Collector that shows what it receives on a terminal.
#[tokio::test]
async fn real_collector_accepts_and_shows_the_spans() {
    let is_installed = || Command::new("otel-tui").arg("--version").output().is_ok();
    if std::env::var_os("LICTOR_FULL").is_none_or(|value| value != "1") || !is_installed() {
        let name = std::thread::current().name().unwrap_or_default().to_owned();
        // Not `println`, which the test harness captures.
        return writeln!(std::io::stdout(), "\nnot run: {name}: left to --full: needs otel-tui on the PATH").unwrap();
    }
    let (address, screen) = (listen().await.1, tempfile::NamedTempFile::new().unwrap());
    let flags = format!("--host 127.0.0.1 --http {} --grpc 0 --disable-internal-metrics", address.port());
    let mut terminal = Command::new("script")
        .args(["-qfc", &format!("stty cols 200 rows 50; exec timeout --foreground 60 otel-tui {flags}")])
        .arg(screen.path())
        .env("TERM", "xterm")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let shown = timeout(2 * LIMIT, async {
        while TcpStream::connect(address).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        let (mesh, _settings) = traced_mesh(address).await;
        let mut client = mesh.send(&request("01")).await;
        respond(&mut mesh.accept().await, &mut client).await;
        mesh.has_metric(r#"spans_total{outcome="exported"} 1"#).await;
        let has = |text| String::from_utf8_lossy(&std::fs::read(screen.path()).unwrap()).contains(text);
        while !["api", "web", "GET", "lictor"].into_iter().all(has) {
            sleep(Duration::from_millis(50)).await;
        }
    });
    let shown = shown.await;
    terminal.kill().unwrap();
    terminal.wait().unwrap();
    assert!(shown.is_ok(), "{}", String::from_utf8_lossy(&std::fs::read(screen.path()).unwrap()).escape_debug());
}
