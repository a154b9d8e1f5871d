//! Uploads that overlap their response, wait for `100 Continue`, or could meet a closing connection.

use std::future::poll_fn;
use std::time::Duration;

use hyper::Request;
use lictor_proxy_config::Protocol;
use tokio::io::AsyncReadExt;

use super::http2::{connect, soon};
use crate::tests::http::{GET, Mesh, OK, pass, read, respond, rest, write};

const HEAD_END: &str = "\r\n\r\n";
const ACCEPTED: &str = "HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n";

fn post(length: usize, header: &str) -> String {
    format!("POST / HTTP/1.1\r\nHost: web\r\n{header}Content-Length: {length}\r\n\r\n")
}

#[tokio::test]
async fn upload_continues_after_an_early_success_and_both_connections_are_reused() {
    for length in [20, 5_000_000] {
        let mesh = Mesh::start(Protocol::Http, 1).await;
        let mut client = mesh.send(&post(length, "")).await;
        let mut application = mesh.accept().await;
        read(&mut application, HEAD_END).await;
        write(&mut application, ACCEPTED).await;
        // With `Connection: close`, a client of Node.js would stop sending.
        assert_eq!(read(&mut client, HEAD_END).await, ACCEPTED);
        let body = "x".repeat(length);
        let mut received = vec![0; length];
        tokio::join!(write(&mut client, &body), soon(application.read_exact(&mut received))).1.unwrap();
        assert!(received == body.as_bytes());
        write(&mut client, GET).await;
        respond(&mut application, &mut client).await;
    }
}

#[tokio::test]
async fn upload_after_its_response_lasts_while_it_moves() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut client = mesh.send(&post(9, "")).await;
    let mut application = mesh.accept().await;
    read(&mut application, HEAD_END).await;
    write(&mut application, ACCEPTED).await;
    read(&mut client, HEAD_END).await;
    for _ in 0..3 {
        pass(Duration::from_secs(50)).await;
        write(&mut client, "x").await;
        read(&mut application, "x").await;
    }
    pass(Duration::from_secs(80)).await;
    assert_eq!(rest(&mut application).await.0, "");
    assert_eq!(rest(&mut client).await.0, "");
}

#[tokio::test]
async fn rejected_upload_is_discarded_for_30_seconds() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut client = mesh.send(&post(999, "")).await;
    let mut application = mesh.accept().await;
    read(&mut application, HEAD_END).await;
    write(&mut application, "HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n").await;
    assert!(read(&mut client, HEAD_END).await.contains("connection: close"));
    client.set_nodelay(true).unwrap();
    let mut seconds = 0;
    while seconds < 60 && client.try_write(b"x").is_ok() {
        pass(Duration::from_secs(2)).await;
        seconds += 2;
    }
    assert!((20..40).contains(&seconds), "writing failed after {seconds} s");
}

#[tokio::test]
async fn body_that_has_arrived_does_not_wait_for_100_continue() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let _client = mesh.send(&format!("{}body", post(4, "Expect: 100-continue\r\n"))).await;
    let mut first_write = [0; 8192];
    let length = soon(mesh.accept().await.read(&mut first_write)).await.unwrap();
    assert!(first_write[..length].ends_with(b"\r\n\r\nbody"));
}

#[tokio::test]
async fn http2_client_gets_the_interim_responses_of_its_own_stream() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut client = connect(&mesh).await;
    let mut calls = Vec::new();
    for _ in 0..2 {
        let request = Request::post("http://web/").header("expect", "100-continue").body(()).unwrap();
        let sent = client.send_request(request, false).unwrap();
        let mut application = mesh.accept().await;
        read(&mut application, HEAD_END).await;
        calls.push((sent, application));
    }
    for (((mut response, mut body), mut application), hint) in calls.into_iter().zip([102, 103]) {
        write(&mut application, &format!("HTTP/1.1 {hint} Hint\r\n\r\nHTTP/1.1 100 Continue\r\n\r\n")).await;
        let mut statuses = Vec::new();
        for _ in 0..2 {
            statuses.push(soon(poll_fn(|cx| response.poll_informational(cx))).await.unwrap().unwrap().status());
        }
        statuses.sort();
        assert_eq!(statuses, [100, hint]);
        body.send_data("body".into(), true).unwrap();
        read(&mut application, "body").await;
        write(&mut application, OK).await;
        assert_eq!(soon(response).await.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn connection_that_its_server_may_be_closing_is_not_reused() {
    for (header, second) in [("", &*post(0, "")), ("Keep-Alive: max=9, timeout=1\r\n", GET)] {
        let mesh = Mesh::start(Protocol::Http, 1).await;
        let mut client = mesh.send(GET).await;
        let mut application = mesh.accept().await;
        read(&mut application, HEAD_END).await;
        write(&mut application, &format!("HTTP/1.1 204 No Content\r\n{header}\r\n")).await;
        read(&mut client, HEAD_END).await;
        pass(Duration::from_secs(1)).await;
        write(&mut client, second).await;
        assert_eq!(rest(&mut application).await.0, "");
        respond(&mut mesh.accept().await, &mut client).await;
    }
}
