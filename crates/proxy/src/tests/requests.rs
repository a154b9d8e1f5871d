//! Tests of what a client may send, through an outbound and an inbound proxy over loopback.

use std::time::Duration;

use hyper::Request;
use lictor_proxy_config::{AccessLog, LogFormat, LogSink, Protocol};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::Level;

use super::http::{GET, Mesh, OK, pass, read, rest, write};
use super::telemetry::Log;
use crate::testing::LIMIT;

const FORGED: &str = "Host: web\r\nX-Forwarded-Client-Cert: URI=forged\r\n\r\n";
const SPDY: &str = "POST /exec HTTP/1.1\r\nHost: web\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\r\n";
const CLOSING_OK: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok";

/// Completes the request of `client`, and returns its head as the application got it, a character for each byte.
async fn received(mesh: &Mesh, client: &mut TcpStream) -> String {
    let mut application = mesh.accept().await;
    let request = read(&mut application, "\r\n\r\n").await;
    write(&mut application, CLOSING_OK).await;
    assert!(read(client, "\r\n\r\nok").await.starts_with("HTTP/1.1 200 "));
    request
}

async fn assert_refused(mesh: &Mesh, request: &str, status: u16, cause: &str) {
    let response = read(&mut mesh.send(request).await, cause).await;
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
}

/// An HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A connection that has sent a GET for each of these header blocks, which lack `:method` and `:scheme`.
async fn send_http2(mesh: &Mesh, blocks: &[&[u8]]) -> TcpStream {
    let mut client = mesh.send("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
    for (stream, block) in (1..).step_by(2).zip(blocks) {
        let block = [b"\x82\x86", *block].concat();
        let count = block.len().div_ceil(16_384);
        for (index, fragment) in block.chunks(16_384).enumerate() {
            let (kind, end_stream) = if index == 0 { (1, 1) } else { (9, 0) };
            let end_headers = if index + 1 == count { 4 } else { 0 };
            client.write_all(&frame(kind, end_stream | end_headers, stream, fragment)).await.unwrap();
        }
    }
    client
}

/// An HPACK string of 127 bytes or more, without Huffman code.
fn long_string(value: &str) -> Vec<u8> {
    let rest = value.len() - 127;
    [&[0x7f, rest as u8 | 0x80, (rest >> 7) as u8 | 0x80, (rest >> 14) as u8], value.as_bytes()].concat()
}

#[tokio::test]
async fn method_in_another_case_does_not_evade_a_denial() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let request = |method: &str| format!("{method} / HTTP/1.1\r\nHost: web\r\n\r\n");
    assert!(received(&mesh, &mut mesh.send(&request("purge")).await).await.starts_with("purge / "));
    assert_refused(&mesh, &request("delete"), 400, "must be in uppercase").await;
    mesh.permit(json!([
        {"Action": "deny", "HTTP": {"Methods": ["DELETE"]}},
        {"Action": "deny", "HTTP": {"Header": [{"Name": ":method", "Exact": "PURGE"}]}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
    ]));
    for method in ["delete", "DeLETE", "purge"] {
        assert_refused(&mesh, &request(method), 400, "must be in uppercase").await;
    }
    assert_refused(&mesh, &request("DELETE"), 403, "access denied").await;
}

#[tokio::test]
async fn slow_or_odd_request_line_gets_the_callers_identity() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut slow = mesh.send("PROPFIND /").await;
    mesh.has_metric(r#"connections_total{direction="outbound",outcome="carried"} 1"#).await;
    write(&mut slow, &format!(" HTTP/1.1\r\n{FORGED}")).await;
    let mut requests = vec![received(&mesh, &mut slow).await];
    for start in ["GET /\tHTTP/1.1\r\n", "GET\t/ HTTP/1.1\r\n", "GET / HTTP/1.1\r\nX_Forwarded_Client_Cert: forged\r\n"]
    {
        requests.push(received(&mesh, &mut mesh.send(&format!("{start}{FORGED}")).await).await);
    }
    for request in requests {
        assert!(request.contains("/svc/api") && !request.contains("forged"), "{request}");
    }
}

#[tokio::test]
async fn connection_that_passes_as_tcp_cannot_forge_an_identity() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    for (start, end) in [("PROP", "FIND / HTTP/1.1\r\n"), ("GET / x\r\n", ""), ("\x01 / HTTP/1.1\r\n", "")] {
        let (mut client, mut application) = (mesh.send(start).await, mesh.accept().await);
        read(&mut application, start).await;
        write(&mut client, &format!("{end}{FORGED}")).await;
        assert_eq!(rest(&mut application).await, (String::new(), false), "{start:?}");
    }
    mesh.has_metric(r#"connections_total{direction="inbound",outcome="denied"} 3"#).await;

    for other in ["GET key\r\n".into(), format!("*3\r\n$3\r\nSET\r\n{FORGED}")] {
        let _client = mesh.send(&other).await;
        assert_eq!(read(&mut mesh.accept().await, &other).await, other);
    }
}

#[tokio::test]
async fn request_line_without_a_version_gets_400() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    assert_refused(&mesh, "GET /items\r\n", 400, "METHOD TARGET HTTP/1.x").await;
}

#[tokio::test]
async fn target_that_is_no_path_or_url_is_refused() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    for target in ["products", "products:80", "products/1", "?a", "*"] {
        assert_refused(&mesh, &format!("GET {target} HTTP/1.1\r\nHost: web\r\n\r\n"), 400, "nor a URL").await;
    }
    assert_refused(&mesh, "GET http://a@web/ HTTP/1.1\r\nHost: web\r\n\r\n", 400, "user name").await;
}

#[tokio::test]
async fn unescaped_target_arrives_unchanged_and_is_authorized_as_sent() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.permit(json!([
        {"Action": "deny", "HTTP": {"PathPrefix": "/<secret>"}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
    ]));
    let mut client = mesh.send("").await;
    for (sent, expected) in [
        (&b"/s?q=age:>10"[..], "/s?q=age:>10"),
        (b"/q?query=up{job=\"a\"}&b=%22", "/q?query=up{job=\"a\"}&b=%22"),
        (b"/<a>/`b`", "/<a>/`b`"),
        (b"/caf\xe9?\xff", "/caf\u{e9}?\u{ff}"),
        (b"/a/../b?<", "/b?<"),
        (b"/a?color=#fff", "/a?color=%23fff"),
        (b"/a#b?c", "/a"),
        (b"http://web/<?>", "/<?>"),
        (b"/plain", "/plain"),
    ] {
        client.write_all(&[b"GET ", sent, b" HTTP/1.1\r\nHost: web\r\n\r\n"].concat()).await.unwrap();
        assert_eq!(received(&mesh, &mut client).await.lines().next().unwrap(), format!("GET {expected} HTTP/1.1"));
    }
    assert_refused(&mesh, "GET /<secret> HTTP/1.1\r\nHost: web\r\n\r\n", 403, "access denied").await;
}

#[tokio::test]
async fn query_with_a_number_sign_arrives_unchanged_without_rules() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let line = "GET /a?color=#fff&b=%23 HTTP/1.1\r\n";

    let request = received(&mesh, &mut mesh.send(&format!("{line}Host: web\r\n\r\n")).await).await;
    assert!(request.starts_with(line), "{request}");
}

#[tokio::test]
async fn pipelined_heads_are_rewritten_and_bodies_are_not() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let odd = "GET /?<  HTTP/1.1\r\nHost: web\r\n\r\n";
    let sized = format!("PUT / HTTP/1.1\r\nHost: web\r\nContent-Length: {}\r\n\r\n{odd}\r\n", odd.len());
    let chunked = format!(
        "PUT / HTTP/1.1\r\nHost: web\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{odd}\r\n0\r\n\r\n",
        odd.len()
    );
    let mut client = mesh.send(&format!("{sized}{chunked}{odd}GET / HTTP/1.1\r\nA : b\r\n\r\n{GET}")).await;
    for end in [odd, &format!("{odd}\r\n0\r\n\r\n"), "GET /?< HTTP/1.1\r\n"] {
        let mut application = mesh.accept().await;
        read(&mut application, end).await;
        write(&mut application, CLOSING_OK).await;
        read(&mut client, "\r\n\r\nok").await;
    }
    let (last, is_clean) = rest(&mut client).await;
    assert!(is_clean && last.starts_with("HTTP/1.1 400 ") && last.ends_with("is invalid"), "{last}");
}

#[tokio::test]
async fn old_but_unambiguous_syntax_is_served() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.permit(json!([{"Action": "allow", "HTTP": {"Header": [{"Name": "x-a", "Exact": "b c"}]}}]));
    for head in [
        "GET / HTTP/1.1\r\nX-A: b\r\n c\r\nHost: web\r\n\r\n",
        "GET / HTTP/1.1\nHost: web\nX-A:\n b\n\t c\n\n",
        "\r\nGET  /  HTTP/1.1 \r\nHost: web\r\nX-A: b c\r\n\r\n",
    ] {
        let request = received(&mesh, &mut mesh.send(head).await).await;
        assert!(request.starts_with("GET / HTTP/1.1\r\n") && request.contains("\r\nX-A: b c\r\n"), "{request}");
    }
}

#[tokio::test]
async fn upgrade_to_tls_or_http_is_dropped() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    for protocol in ["TLS/1.2", "h2c", "HTTP/2.0, tls/1.0"] {
        let request = received(&mesh, &mut mesh.send(&SPDY.replace("SPDY/3.1", protocol)).await).await;
        assert!(!request.to_lowercase().contains("upgrade"), "{request}");
    }
}

#[tokio::test]
async fn other_upgrade_passes_until_a_rule_needs_http() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let (mut client, mut application) = (mesh.send(&format!("{SPDY}early <\n\n")).await, mesh.accept().await);
    assert!(read(&mut application, "\r\n\r\n").await.contains("Upgrade: SPDY/3.1\r\n"));
    write(
        &mut application,
        "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\r\nfirst",
    )
    .await;
    assert!(read(&mut client, "first").await.contains("Upgrade: SPDY/3.1\r\n"));
    assert_eq!(read(&mut application, "\n\n").await, "early <\n\n");

    mesh.permit(json!([{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]));
    assert!(!rest(&mut client).await.1);
    assert!(!received(&mesh, &mut mesh.send(SPDY).await).await.contains("SPDY"));
}

#[tokio::test]
async fn http2_authority_and_path_that_uri_rejects_are_served() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let blocks: [&[u8]; 3] = [
        // As gRPC's C core sends it: a literal name, and a new entry in the dynamic table.
        b"\x84\x40\x0a:authority\x1910.0.0.1:80%2C10.0.0.2:80",
        b"\xbe\x04\x04/?a<",
        // `a%b` in Huffman code.
        b"\x84\x01\x83\x1a\xb1\xff",
    ];
    let _client = send_http2(&mesh, &blocks).await;
    let (mut requests, mut open) = (Vec::new(), Vec::new());
    for _ in blocks {
        let mut application = mesh.accept().await;
        let request = read(&mut application, "\r\n\r\n").await;
        let host = request.lines().find_map(|line| line.strip_prefix("host: ")).unwrap();
        requests.push(format!("{host}{}", request.split(' ').nth(1).unwrap()));
        open.push(application);
    }
    requests.sort();
    assert_eq!(requests, ["10.0.0.1_80_2C10.0.0.2:80/", "10.0.0.1_80_2C10.0.0.2:80/?a%3C", "a_b/"]);
}

#[tokio::test]
async fn http2_path_that_uri_rejects_is_served_from_hpacks_table_too() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    // With its 37 bytes of overhead, it fills the table but for the authority. A longer one would evict that.
    let long = format!("/?{}", "<".repeat(4096 - 45 - 37 - 2));
    let filling = [&b"\x41\x03web\x44\x7f\xaf\x1e"[..], long.as_bytes()].concat();
    let blocks: [&[u8]; 6] = [
        // As Go's client sends them: new entries, and then their indexes.
        b"\x44\x0b/?q={\"a\":1}\x41\x03web",
        b"\xbe\x44\x06/?a#b<",
        b"\xbf\xc0",
        b"\xbf\xbe",
        &filling,
        b"\xbf\xbe",
    ];
    let _client = send_http2(&mesh, &blocks).await;

    let (mut targets, mut open) = (Vec::new(), Vec::new());
    for _ in blocks {
        let mut application = mesh.accept().await;
        let request = read(&mut application, "\r\n\r\n").await;
        assert!(request.contains("\r\nhost: web\r\n"), "{request}");
        targets.push(request.split(' ').nth(1).unwrap().to_owned());
        open.push(application);
    }

    targets.sort();
    let (long, fragment, json) = (long.replace('<', "%3C"), "/?a%23b%3C", "/?q={%22a%22:1}");
    assert_eq!(targets, [&long, &long, fragment, fragment, json, json]);
}

#[tokio::test]
async fn http2_path_that_uri_rejects_is_served_with_long_huffman_codes() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    // `/?q="ü\"#1`, as Go's encoder writes it.
    let _client =
        send_http2(&mesh, &[b"\x41\x03web\x44\x90\x63\xfc\xed\x07\xf3\xff\xfc\x7f\xff\xf8\x7f\xff\x0f\xe7\xfe\x83"])
            .await;

    let request = read(&mut mesh.accept().await, "\r\n\r\n").await;
    // `read` makes a character of each byte.
    assert!(request.starts_with("GET /?q=%22\u{c3}\u{bc}\\%22%231 "), "{request}");
}

#[tokio::test]
async fn http2_path_that_uri_rejects_is_served_in_a_head_of_any_size() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    // The first frame is nearly full, full, and too small for the cookie, and then too small for the path.
    let sizes = [(200, 16_160), (200, 16_166), (200, 40_000), (16_000, 200), (40_000, 200)];

    for (query, cookie) in sizes {
        // The path stays out of the dynamic table, or enters it.
        for name in [b"\x04", b"\x44"] {
            let path = format!("/?{}{}", "<".repeat(100), "q".repeat(query - 102));
            let cookie = "c".repeat(cookie);
            let block = [b"\x01\x03web", &name[..], &long_string(&path), b"\x0f\x11", &long_string(&cookie)].concat();
            let _client = send_http2(&mesh, &[&block]).await;

            let request = read(&mut mesh.accept().await, "\r\n\r\n").await;
            assert!(request.starts_with(&format!("GET {} ", path.replace('<', "%3C"))), "{query}");
            assert!(request.contains(&format!("\r\ncookie: {cookie}\r\n")), "{query}");
        }
    }
}

#[tokio::test]
async fn http2_path_that_uri_rejects_is_served_in_as_many_frames_as_h2_accepts() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut client = send_http2(&mesh, &[]).await;

    client.write_all(&frame(1, 1, 1, b"\x82\x86\x01\x03web\x04\x17/?")).await.unwrap();
    client.write_all(&[frame(9, 0, 1, b"<").repeat(20), frame(9, 4, 1, b"<")].concat()).await.unwrap();

    let request = read(&mut mesh.accept().await, "\r\n\r\n").await;
    assert!(request.starts_with(&format!("GET /?{} ", "%3C".repeat(21))), "{request}");
}

#[tokio::test]
async fn http2_path_that_is_too_long_gets_its_cause_and_leaves_hpacks_table_in_step() {
    let mesh = Mesh::start(Protocol::Http, 1).await;

    // Only the second is too long as it is sent.
    for path in [format!("/?{}", "<".repeat(25_000)), format!("/{}", "a".repeat(200_000))] {
        let unindexed = [b"\x41\x03web\x04", &long_string(&path)[..]].concat();
        let mut client = send_http2(&mesh, &[&unindexed, b"\xbe\x04\x05/next"]).await;
        read(&mut client, "exceeds 64 KiB").await;
        assert!(read(&mut mesh.accept().await, "\r\n\r\n").await.starts_with("GET /next "));

        // The path empties the table, so h2 knows no entry afterwards and ends the connection.
        let indexed = [b"\x41\x03web\x44", &long_string(&path)[..]].concat();
        let mut client = send_http2(&mesh, &[&indexed]).await;
        read(&mut client, "exceeds 64 KiB").await;
        client.write_all(&frame(1, 5, 3, b"\x82\x86\x01\x03web\xbe")).await.unwrap();
        // The connection may end with a reset.
        let _ = timeout(LIMIT, client.read_to_end(&mut Vec::new())).await.unwrap();
    }
}

#[tokio::test]
async fn http2_head_that_percent_encoding_would_spread_over_too_many_frames_spares_the_connection() {
    let mesh = Mesh::start(Protocol::Http, 1).await;

    // h2 accepts 22 frames. The head has 21 as it is sent, and would have 23.
    let path = [b"\x01\x03web\x04", &long_string(&format!("/?{}", "<".repeat(21_800)))[..]].concat();
    let headers = [b"\0\x01a", &long_string(&"a".repeat(5_000))[..]].concat().repeat(62);
    let _client = send_http2(&mesh, &[&[path, headers].concat(), b"\x01\x03web\x04\x05/next"]).await;

    assert!(read(&mut mesh.accept().await, "\r\n\r\n").await.starts_with("GET /next "));
}

#[tokio::test]
async fn empty_data_frames_do_not_end_the_connection() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let head = frame(1, 4, 1, b"\x83\x86\x84\x01\x03web");
    let mut client = send_http2(&mesh, &[]).await;
    client.write_all(&[head, frame(0, 0, 1, b"").repeat(200), frame(0, 1, 1, b"body")].concat()).await.unwrap();
    read(&mut mesh.accept().await, "body\r\n0\r\n\r\n").await;
}

#[tokio::test]
async fn half_closed_client_gets_its_response() {
    for request in [GET, "PUT / HTTP/1.0\r\nContent-Length: 1\r\n\r\na"] {
        let mesh = Mesh::start(Protocol::Http, 1).await;
        let mut client = mesh.send(request).await;
        client.shutdown().await.unwrap();
        let mut application = mesh.accept().await;
        read(&mut application, "\r\n\r\n").await;
        pass(Duration::from_secs(4)).await;
        write(&mut application, OK).await;
        let (response, is_clean) = rest(&mut client).await;
        assert!(is_clean && response.starts_with("HTTP/1.") && response.ends_with("\r\n\r\nok"), "{response}");
    }
}

#[tokio::test]
async fn half_closed_client_with_an_incomplete_head_gets_400() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut client = mesh.send("GET / HTTP/1.1\r\nHost: web\r\n").await;
    client.shutdown().await.unwrap();

    let (response, is_clean) = rest(&mut client).await;
    assert!(is_clean && response.starts_with("HTTP/1.1 400 ") && response.contains("stopped sending"), "{response}");
}

#[tokio::test]
async fn closed_client_cancels_its_request() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    for response in ["", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nfirst"] {
        let (mut client, mut application) = (mesh.send(GET).await, mesh.accept().await);
        read(&mut application, "\r\n\r\n").await;
        write(&mut application, response).await;
        read(&mut client, response.rsplit('\n').next().unwrap()).await;
        drop(client);
        assert_eq!(rest(&mut application).await.0, "");
    }
}

#[tokio::test]
async fn invalid_head_has_its_cause_in_the_body_the_logs_and_a_metric() {
    let (log, directory) = (Log::default(), tempfile::tempdir().unwrap());
    let _subscribed = tracing::dispatcher::set_default(&log.subscriber(Level::WARN));
    let (mesh, path) = (Mesh::start(Protocol::Http, 1).await, directory.path().join("access.log"));
    let format = LogFormat::Text("%REQ(:PATH)% %RESPONSE_CODE% %RESPONSE_CODE_DETAILS%".into());
    let sink = LogSink::File(path.to_str().unwrap().into());
    mesh.plan(|plan| plan.access_log = Some(AccessLog { sink, format, logs_listeners: false }));
    let cases = [
        (format!("HTTP/1.1\r\nA: {}", "a".repeat(70_000)), 431, "max_request_headers_kb"),
        (format!("HTTP/1.1{}", "\r\nA: b".repeat(401)), 431, "more than 400 headers"),
        ("HTTP/1.1\r\nA : b".into(), 400, "header name of the request is invalid"),
        ("HTTP/1.1\r\nA: \x01".into(), 400, "control character"),
        ("HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2".into(), 400, "invalid or ambiguous"),
        ("HTTP/1.1\r\nTransfer-Encoding:\r\n chunked".into(), 400, "folded line that is ambiguous"),
        ("HTTP/1.1\r\nTransfer-Encoding: gzip".into(), 400, "not chunked"),
        ("b HTTP/1.1".into(), 400, "METHOD TARGET HTTP/1.x"),
    ];
    for (head, status, cause) in cases.iter().chain(&cases) {
        assert_refused(&mesh, &format!("GET /a {head}\r\n\r\n"), *status, cause).await;
        assert_eq!(log.prefixes(cause), ["WARN"], "{cause}");
    }
    let labels = r#"direction="outbound",service="api",peer="web""#;
    mesh.has_metric(&format!(r#"requests_total{{{labels},code="400",grpc_status="",failure="bad_request"}} 12"#)).await;
    mesh.has_metric(&format!(r#"requests_total{{{labels},code="431",grpc_status="",failure="head_too_large"}} 4"#))
        .await;
    let logged = async {
        let line = "/a 431 the_request_has_more_than_400_headers\n";
        while !std::fs::read_to_string(&path).is_ok_and(|it| it.contains(line)) {
            tokio::task::yield_now().await;
        }
    };
    timeout(LIMIT, logged).await.expect("the access log names the cause");
}

#[tokio::test]
async fn large_http2_head_gets_its_cause_and_spares_the_connection() {
    let mut mesh = Mesh::start(Protocol::Http2, 1).await;
    mesh.serve(0, 200);
    let (mut sender, connection) = h2::client::handshake(mesh.send("").await).await.unwrap();
    mesh.tasks.spawn(async move { drop(connection.await) });
    for (size, status, end) in [(250_000, 431, "max_request_headers_kb"), (1, 200, "ok")] {
        let request = Request::get("http://web/").header("a", "a".repeat(size)).body(()).unwrap();
        sender = sender.ready().await.unwrap();
        let response = timeout(LIMIT, sender.send_request(request, true).unwrap().0).await.unwrap().unwrap();
        assert_eq!(response.status(), status);
        assert!(response.into_body().data().await.unwrap().unwrap().ends_with(end.as_bytes()));
    }
}

#[tokio::test]
async fn malformed_http2_request_is_logged_and_counted() {
    let log = Log::default();
    let _subscribed = tracing::dispatcher::set_default(&log.subscriber(Level::WARN));
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let malformed: &[u8] = b"\x84\x01\x03web\0\x0aconnection\x05close";
    let mut client = send_http2(&mesh, &[malformed, malformed]).await;
    mesh.has_metric(r#"http2_protocol_errors_total{direction="outbound"} 2"#).await;
    assert_eq!(log.prefixes("PROTOCOL_ERROR"), ["WARN"]);
    client.write_all(&frame(0, 0, 0, b"data without a stream")).await.unwrap();
    // The connection may end with a reset.
    let _ = timeout(LIMIT, client.read_to_end(&mut Vec::new())).await.unwrap();
    mesh.has_metric(r#"http2_protocol_errors_total{direction="outbound"} 3"#).await;
}
