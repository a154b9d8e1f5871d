//! HTTP/1.1: logins, resends, early responses and unusual response heads.

use lictor_proxy_config::Protocol;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::io::holders::Holders;
use crate::io::socket;
use crate::testing::LIMIT;
use crate::tests::http::{GET, Mesh, OK, read, respond, rest, write};

const HEAD_END: &str = "\r\n\r\n";

/// What a client gets when the application sends `response` and closes.
async fn relayed(mesh: &Mesh, response: &str) -> String {
    let mut client = mesh.send("GET / HTTP/1.0\r\nHost: web\r\n\r\n").await;
    let mut application = mesh.accept().await;
    read(&mut application, HEAD_END).await;
    write(&mut application, response).await;
    application.shutdown().await.unwrap();
    let response = rest(&mut client).await.0;
    // Until the proxy has seen the close, it would reuse the connection.
    rest(&mut application).await;
    response
}

/// The next connection to any of two instances' applications.
async fn accept_any(mesh: &Mesh) -> TcpStream {
    let accepted = async {
        tokio::select! {
            accepted = mesh.webs[0].application.accept() => accepted,
            accepted = mesh.webs[1].application.accept() => accepted,
        }
    };
    timeout(LIMIT, accepted).await.expect("an application gets a connection").unwrap().0
}

#[tokio::test]
async fn connection_with_a_login_serves_only_its_client_and_closes_with_it() {
    for login in ["Authorization: NTLM alice", "authorization: negotiate alice", "Proxy-Authorization: NTLM alice"] {
        let mesh = Mesh::start(Protocol::Http, 2).await;
        let mut alice = mesh.send(&format!("GET / HTTP/1.1\r\nHost: web\r\n{login}\r\n\r\n")).await;
        let mut logged_in = accept_any(&mesh).await;
        respond(&mut logged_in, &mut alice).await;
        let mut anonymous = Vec::new();
        for _ in 0..2 {
            let (mut other, mut application) = (mesh.send(GET).await, accept_any(&mesh).await);
            respond(&mut application, &mut other).await;
            anonymous.push(application);
        }
        for _ in 0..2 {
            write(&mut alice, GET).await;
            respond(&mut logged_in, &mut alice).await;
        }
        drop(alice);
        assert_eq!(rest(&mut logged_in).await.0, "");
    }
}

#[tokio::test]
async fn only_an_idempotent_request_that_meets_a_closing_connection_is_sent_again() {
    for (method, sent_before_close, is_resent) in
        [("GET", "", true), ("PUT", "", true), ("POST", "", false), ("PATCH", "", false), ("GET", "HTTP/1.1 2", false)]
    {
        let mesh = Mesh::start(Protocol::Http, 1).await;
        let (mut client, mut application) = (mesh.send(GET).await, mesh.accept().await);
        respond(&mut application, &mut client).await;
        write(&mut client, &format!("{method} / HTTP/1.1\r\nHost: web\r\nContent-Length: 4\r\n\r\nbody")).await;
        read(&mut application, "\r\n\r\nbody").await;
        write(&mut application, sent_before_close).await;
        drop(application);
        if is_resent {
            let mut application = mesh.accept().await;
            assert!(read(&mut application, "\r\n\r\nbody").await.starts_with(method));
            write(&mut application, OK).await;
        }
        let status = if is_resent { "HTTP/1.1 200" } else { "HTTP/1.1 503" };
        assert!(read(&mut client, HEAD_END).await.starts_with(status), "{method} {sent_before_close}");
    }
}

#[tokio::test]
async fn request_that_breaks_a_new_connection_is_not_sent_again() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut client = mesh.send(GET).await;
    read(&mut mesh.accept().await, HEAD_END).await;
    assert!(read(&mut client, HEAD_END).await.starts_with("HTTP/1.1 503"));
}

#[tokio::test]
async fn old_but_unambiguous_responses_keep_their_body() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let chunks = "Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n6\r\n world\r\n0\r\n\r\n";
    let many: String = (0..120).map(|at| format!("X-{at}: 1\r\n")).collect();
    for (head, kept) in [
        ("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n", ""),
        ("HTTP/1.1 200 OK\r\nX-A: b\r\n c\r\n", "X-A: b c\r\n"),
        ("HTTP/1.1  200  OK\r\n", ""),
        ("HTTP/1.0 200 OK\r\n", ""),
        ("HTTP/1.1  103 Early Hints\r\n\r\nHTTP/1.1 100 Continue\r\n\r\nHTTP/1.0   200 OK\r\n", ""),
        (&format!("HTTP/1.1 200 OK\r\n{many}"), "X-119: 1\r\n"),
    ] {
        let response = relayed(&mesh, &format!("{head}{chunks}")).await;
        let is_whole = response.starts_with("HTTP/1.0 200 ") && response.ends_with("\r\n\r\nhello world");
        assert!(is_whole && response.contains(kept) && !response.contains("Length"), "{head:?}: {response:?}");
    }
}

#[tokio::test]
async fn malformed_response_is_a_502_that_names_its_cause() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    for (head, cause) in [
        ("HTTP/1.1 200 OK\r\nX A: b", "a header line is malformed"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked", "Transfer-Encoding other than chunked"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked, gzip, chunked", "Transfer-Encoding other than chunked"),
        ("HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2", "Content-Length is invalid"),
        ("HTTP/1.1 101 Switching Protocols", "offered no upgrade"),
        ("SSH-2.0", "status line"),
        (&format!("HTTP/1.1 200 OK{}", "\r\nX-A: b".repeat(401)), "400 header lines"),
    ] {
        let response = relayed(&mesh, &format!("{head}{HEAD_END}")).await;
        assert!(response.starts_with("HTTP/1.0 502 ") && response.contains(cause), "{head:.60?}: {response:?}");
    }
}

#[tokio::test]
async fn response_to_an_unfinished_upload_survives_the_reset_behind_it() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    for round in 0..24 {
        let mut client = mesh.send("POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 99999\r\n\r\n").await;
        let mut application = mesh.accept().await;
        read(&mut application, HEAD_END).await;
        // At one of these moments, the proxy writes the piece before it has noticed the response.
        write(&mut client, "piece").await;
        for _ in 0..round / 2 {
            tokio::task::yield_now().await;
        }
        write(&mut application, "HTTP/1.1 401 Unauthorized\r\nContent-Length: 2\r\n\r\nno").await;
        socket::reset_on_drop(&application);
        drop(application);
        assert!(read(&mut client, HEAD_END).await.starts_with("HTTP/1.1 401 "), "round {round}");
        read(&mut client, "no").await;
    }
}

#[tokio::test]
async fn application_decides_on_expect() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    for (decision, first) in [
        ("HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n", "HTTP/1.1 413 "),
        ("HTTP/1.1 100 Continue\r\n\r\n", "HTTP/1.1 100 "),
        // A server that ignores the header waits for the body.
        ("", "HTTP/1.1 100 "),
    ] {
        let request = "POST / HTTP/1.1\r\nHost: web\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n";
        let (mut client, mut application) = (mesh.send(request).await, mesh.accept().await);
        assert!(read(&mut application, HEAD_END).await.contains("Expect: 100-continue"));
        write(&mut application, decision).await;
        assert!(read(&mut client, HEAD_END).await.starts_with(first), "{decision:?}");
        if first.contains("100") {
            write(&mut client, "body").await;
            read(&mut application, "body").await;
            write(&mut application, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok").await;
            read(&mut client, "\r\n\r\nok").await;
        }
        assert_eq!(rest(&mut application).await.0, "");
    }
}

#[tokio::test]
async fn memory_guard_ends_an_unread_response_and_not_a_quiet_one() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut calls = Vec::new();
    for _ in 0..2 {
        let (mut client, mut application) = (mesh.send(GET).await, mesh.accept().await);
        read(&mut application, HEAD_END).await;
        write(&mut application, "HTTP/1.1 200 OK\r\n\r\nfirst").await;
        read(&mut client, "first").await;
        calls.push((client, application));
    }
    let [(_, unread), (client, quiet)] = &mut calls[..] else { unreachable!() };
    let flood = async { while unread.write_all(&[0; 65_536]).await.is_ok() {} };
    let guard = async {
        loop {
            tokio::task::yield_now().await;
            Holders::of_process().take(9, std::time::Duration::ZERO).into_iter().for_each(|shed| shed());
        }
    };
    let ended = async {
        tokio::select! { () = flood => {}, () = guard => {} }
    };
    timeout(LIMIT, ended).await.expect("the unread response loses its connection");
    write(quiet, "second").await;
    read(client, "second").await;
}

#[tokio::test]
async fn interim_responses_and_trailers_reach_the_client() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let (mut client, mut application) = (mesh.send(&GET.replace("1.1", "1.2")).await, mesh.accept().await);
    read(&mut application, HEAD_END).await;
    for part in [
        "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n",
        "HTTP/1.1 200 Fine\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\nx-sum: 1\r\n\r\n",
    ] {
        write(&mut application, part).await;
        assert_eq!(read(&mut client, &part[part.len() - 8..]).await, part);
    }
}

#[tokio::test]
async fn bytes_behind_a_response_reach_no_other_request() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let (mut client, mut application) = (mesh.send(GET).await, mesh.accept().await);
    read(&mut application, HEAD_END).await;
    write(&mut application, &format!("{OK}HTTP/1.1 410 Gone\r\nContent-Length: 0\r\n\r\n")).await;
    read(&mut client, "\r\n\r\nok").await;
    write(&mut client, GET).await;
    respond(&mut mesh.accept().await, &mut client).await;
}

#[tokio::test]
async fn body_of_a_denied_request_is_never_read_as_a_request() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.permit(serde_json::json!([{"Action": "allow", "HTTP": {"Methods": ["GET"]}}]));
    let mut client = mesh.send(&format!("PUT / HTTP/1.1\r\nHost: web\r\nContent-Length: {}\r\n\r\n", GET.len())).await;
    let response = read(&mut client, "access denied").await;
    assert!(response.contains("connection: close\r\n"), "{response}");
    write(&mut client, GET).await;
    assert_eq!(rest(&mut client).await.0, "");
}

#[tokio::test]
async fn repeated_chunked_coding_counts_once() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    for codings in ["chunked\r\nTransfer-Encoding: chunked", "chunked, Chunked"] {
        let sent = format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: {codings}\r\n\r\n2\r\nok\r\n0\r\n\r\n");
        assert_eq!(relayed(&mesh, &sent).await, "HTTP/1.0 200 OK\r\n\r\nok");
    }
}

#[tokio::test]
async fn space_before_a_colon_is_removed_from_a_response() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let response = relayed(&mesh, "HTTP/1.1 200 OK\r\nX-Frame-Options : DENY\r\nContent-Length\t: 2\r\n\r\nok!").await;
    assert_eq!(response, "HTTP/1.0 200 OK\r\nX-Frame-Options: DENY\r\nContent-Length: 2\r\n\r\nok");
}

#[tokio::test]
async fn empty_http2_request_gets_a_length_if_its_method_expects_a_body() {
    for (method, has_length) in [("POST", true), ("PUT", true), ("PATCH", true), ("GET", false), ("DELETE", false)] {
        let mesh = Mesh::start(Protocol::Http, 1).await;
        let request = hyper::Request::builder().method(method).uri("http://web/").body(()).unwrap();
        let _sent = super::http2::connect(&mesh).await.send_request(request, true).unwrap();
        assert_eq!(
            read(&mut mesh.accept().await, HEAD_END).await.contains("content-length: 0"),
            has_length,
            "{method}"
        );
    }
}

#[tokio::test]
async fn options_for_the_server_reach_it_under_the_rules_of_the_root_path() {
    const OPTIONS: &str = "OPTIONS * HTTP/1.1\r\nHost: web\r\n\r\n";
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut client = mesh.send(OPTIONS).await;
    assert!(respond(&mut mesh.accept().await, &mut client).await.0.starts_with("OPTIONS * HTTP/1.1\r\n"));
    mesh.permit(serde_json::json!([
        {"Action": "deny", "HTTP": {"PathPrefix": "/"}},
        {"Action": "allow", "HTTP": {"Methods": ["OPTIONS"]}},
    ]));
    assert!(read(&mut mesh.send(OPTIONS).await, HEAD_END).await.starts_with("HTTP/1.1 403 "));

    let mesh = Mesh::start(Protocol::Http2, 1).await;
    let _client = mesh.send(OPTIONS).await;
    let mut application = h2::server::handshake(mesh.accept().await).await.unwrap();
    assert_eq!(application.accept().await.unwrap().unwrap().0.uri().path(), "*");
}
