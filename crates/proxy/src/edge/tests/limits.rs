//! Clients that are slow, silent, too many or too large.

use std::sync::atomic::Ordering;

use h2::Reason;

use super::*;
use crate::edge::connection::OPEN_TIMEOUT;
use crate::io::memory::{FORCED, Pressure};
use crate::testing::fill;
use crate::testing::loopback::counted;

const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// HTTP/2's preface, and empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

async fn start() -> Gateway {
    let listeners =
        json!([{"name": "web", "port": 80, "protocol": "Http"}, {"name": "secure", "port": 443, "protocol": "Https"}]);
    Gateway::with(listeners).await
}

async fn begin(gateway: &Gateway, port: u64, bytes: &[u8]) -> TcpStream {
    let mut stream = gateway.connect(port).await;
    stream.write_all(bytes).await.unwrap();
    stream
}

fn request(path: &str) -> hyper::http::request::Builder {
    hyper::Request::post(format!("http://x{path}"))
}

/// The frames that request `/silent` on the `nth` stream, and that cancel it.
fn headers_and_reset(nth: u32) -> [Vec<u8>; 2] {
    let (id, block) = ((2 * nth + 1).to_be_bytes(), b"\x82\x86\x04\x07/silent\x01\x01x");
    [[&[0, 0, block.len() as u8, 1, 5][..], &id, block].concat(), [&[0, 0, 4, 3, 0][..], &id, &[0, 0, 0, 8]].concat()]
}

#[tokio::test]
async fn unfinished_handshake_or_head_times_out() {
    let gateway = start().await;
    expires(OPEN_TIMEOUT, closed(&mut begin(&gateway, 443, b"\x16\x03\x01\x02").await)).await;
    assert_eq!(gateway.metrics.inbound.counters.handshake_failed.load(Ordering::Relaxed), 1);
    let mut stream = begin(&gateway, 80, b"GET / HTTP/1.1\r\nhost").await;
    assert_eq!(expires(HEAD_TIMEOUT, response(&mut stream)).await.unwrap().status, 408);
}

#[tokio::test]
async fn idle_connection_is_closed() {
    let gateway = start().await;
    expires(IDLE_TIMEOUT, closed(&mut gateway.connect(80).await)).await;
    let mut used = gateway.connect(80).await;
    fast_forward(tokio::time::sleep(IDLE_TIMEOUT / 2)).await;
    assert_eq!(get(&mut used, "x").await.status, 200);
    expires(IDLE_TIMEOUT, closed(&mut used)).await;
    // This client does not even acknowledge the GOAWAY.
    let mut http2 = begin(&gateway, 80, PREFACE).await;
    let mut frames = Vec::new();
    expires(IDLE_TIMEOUT, http2.read_to_end(&mut frames)).await.unwrap();
    assert!(frames.windows(4).any(|it| it == [0, 0, 8, 7]), "{frames:?}");
}

#[tokio::test]
async fn stalled_request_body_gets_408() {
    let gateway = start().await;
    let mut stream = begin(&gateway, 80, b"POST /silent HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\na").await;
    fast_forward(tokio::time::sleep(STALL_TIMEOUT / 2)).await;
    stream.write_all(b"b").await.unwrap();
    assert_eq!(expires(STALL_TIMEOUT, response(&mut stream)).await.unwrap().status, 408);
    let mut client = gateway.http2(gateway.connect(80).await).await;
    let (response, _body) = client.send_request(request("/silent").body(()).unwrap(), false).unwrap();
    assert_eq!(expires(STALL_TIMEOUT, response).await.unwrap().status(), 408);
}

#[tokio::test]
async fn http1_client_that_does_not_read_is_reset() {
    let gateway = start().await;
    let mut stream = begin(&gateway, 80, b"GET /endless HTTP/1.1\r\nhost: x\r\n\r\n").await;
    soon(stream.read_u8()).await.unwrap();
    expires(STALL_TIMEOUT, gateway.metrics.inbound.connections.all_closed()).await;
}

#[tokio::test]
async fn http2_stream_that_is_not_read_is_reset_and_one_that_waits_for_its_backend_is_not() {
    let gateway = start().await;
    let mut client = gateway.http2(gateway.connect(80).await).await;
    let mut call = |path| client.send_request(request(path).body(()).unwrap(), true).unwrap();
    let ((quiet, _), (silent, _), (endless, mut unread)) = (call("/quiet"), call("/silent"), call("/endless"));
    let (mut quiet, _endless) = (soon(quiet).await.unwrap().into_body(), soon(endless).await.unwrap());
    let reset = std::future::poll_fn(|cx| unread.poll_reset(cx));
    assert_eq!(expires(STALL_TIMEOUT, reset).await.unwrap(), Reason::CANCEL);
    fast_forward(tokio::time::sleep(2 * IDLE_TIMEOUT)).await;
    assert!(quiet.data().now_or_never().is_none() && silent.now_or_never().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_small_frames_within_the_window_keeps_the_connection() {
    assert_connection_survives(&[[upload_head(1, b""), single_bytes(1, 30_000)].concat()]).await;
}

#[tokio::test]
async fn frames_that_cross_a_reset_keep_the_connection() {
    // More than the 50 reset streams that h2 remembers by default.
    let ids = (0..120).map(|nth: u32| 2 * nth + 1);
    // The first byte exceeds `content-length: 0`, so the gateway resets the stream.
    let rejected = |id| [upload_head(id, b"\x0f\x0d\x010"), single_bytes(id, 1)].concat();
    let data = |id| single_bytes(id, 100);
    let trailers = |id: u32| [&[0, 0, 5, 1, 5][..], &id.to_be_bytes(), b"\0\x01x\x01y"].concat();

    for late in [data, trailers] {
        let bursts = [ids.clone().flat_map(rejected).collect(), ids.clone().flat_map(late).collect()];
        assert_connection_survives(&bursts).await;
    }
}

/// The frame that begins a POST of `/silent` on the stream `id`, with the encoded `headers`.
fn upload_head(id: u32, headers: &[u8]) -> Vec<u8> {
    let block = [b"\x83\x86\x04\x07/silent\x01\x01x", headers].concat();

    [&[0, 0, block.len() as u8, 1, 4][..], &id.to_be_bytes(), &block].concat()
}

fn single_bytes(id: u32, frames: usize) -> Vec<u8> {
    [&[0, 0, 1, 0, 0][..], &id.to_be_bytes(), b"!"].concat().repeat(frames)
}

/// Sends each of `bursts` with a ping, and waits for the ping's acknowledgement.
async fn assert_connection_survives(bursts: &[Vec<u8>]) {
    const PING: u8 = 6;
    const GOAWAY: u8 = 7;

    let gateway = start().await;
    let ping = [&[0, 0, 8, PING][..], &[0; 13]].concat();
    let mut stream = begin(&gateway, 80, PREFACE).await;

    for frames in bursts {
        stream.write_all(&[&frames[..], &ping].concat()).await.unwrap();

        let mut header = [0; 9];
        while header[3] != PING {
            soon(stream.read_exact(&mut header)).await.unwrap();
            let mut payload = vec![0; header[2].into()];
            soon(stream.read_exact(&mut payload)).await.unwrap();
            assert_ne!(header[3], GOAWAY, "{}", String::from_utf8_lossy(&payload));
        }
    }
}

#[tokio::test]
async fn unread_uploads_leave_the_other_calls_of_their_connection_a_window() {
    let gateway = start().await;
    let mut client = gateway.http2(gateway.connect(80).await).await;
    let mut post = || client.send_request(request("/early").body(()).unwrap(), false).unwrap();

    let mut uploads = Vec::new();
    for _ in 0..6 {
        let (response, upload) = post();
        assert_eq!(soon(response).await.unwrap().status(), 202);
        uploads.push(upload);
    }

    for upload in &mut uploads {
        fill(upload).await;
    }

    let (_response, mut next) = post();
    next.reserve_capacity(1);
    while next.capacity() == 0 {
        soon(std::future::poll_fn(|cx| next.poll_capacity(cx))).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn flood_of_resets_ends_the_connection() {
    let gateway = start().await;
    let flood: Vec<u8> = (0..1000).flat_map(headers_and_reset).flatten().collect();
    let mut stream = begin(&gateway, 80, &[PREFACE, &flood].concat()).await;
    // It may end in a reset.
    let _ = soon(stream.read_to_end(&mut Vec::new())).await;
    counted(&gateway.metrics.inbound.counters.http2_protocol_errors, 1).await;
}

/// h2 counts only the streams that were reset before the server has accepted them.
#[tokio::test]
async fn resets_of_accepted_streams_end_the_connection_too() {
    let gateway = start().await;
    let (mut stream, mut resets) = (begin(&gateway, 80, PREFACE).await, 0);
    while gateway.metrics.inbound.counters.http2_protocol_errors.load(Ordering::Relaxed) == 0 {
        assert!(resets < 5000, "the connection is still open");
        let batch: Vec<_> = (resets..resets + 20).map(headers_and_reset).collect();
        for part in 0..2 {
            // It fails once the connection has ended.
            let _ = stream.write_all(&batch.iter().flat_map(|it| it[part].clone()).collect::<Vec<_>>()).await;
            for _ in 0..5 {
                tokio::task::yield_now().await;
            }
        }
        resets += 20;
    }
    assert!(resets >= 500, "after {resets} resets");
    soon(gateway.metrics.inbound.connections.all_closed()).await;
}

#[tokio::test]
async fn calls_that_miss_their_deadline_get_a_goaway_and_an_open_stream_goes_on() {
    let gateway = start().await;
    let mut client = gateway.http2(gateway.connect(80).await).await;
    let mut call = |path| client.send_request(request(path).body(()).unwrap(), true).map(|(response, _)| response);
    let mut open = soon(call("/endless").unwrap()).await.unwrap().into_body();

    let mut cancelled = 0;
    while let Ok(response) = call("/silent") {
        assert!(cancelled < 5000, "the connection still takes calls");
        let _deadline = tokio::time::timeout(std::time::Duration::from_millis(1), response).await;
        cancelled += 1;
    }

    let mut received = 0;
    while received < 1 << 20 {
        let length = soon(open.data()).await.unwrap().unwrap().len();
        open.flow_control().release_capacity(length).unwrap();
        received += length;
    }
}

#[tokio::test]
async fn oversized_head_gets_431() {
    let gateway = start().await;
    let head = format!("GET / HTTP/1.1\r\nhost: x\r\ncookie: {}\r\n\r\n", "a".repeat(62 * 1024));
    assert_eq!(send(&mut gateway.connect(80).await, &head).await.unwrap().status, 431);
    let mut client = gateway.http2(gateway.connect(80).await).await;
    let request = request("/").header("cookie", "a".repeat(70 * 1024)).body(()).unwrap();
    assert_eq!(soon(client.send_request(request, true).unwrap().0).await.unwrap().status(), 431);
}

#[tokio::test]
async fn connections_beyond_the_limit_or_the_memory_are_refused() {
    let gateway = start().await;
    let mut open = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        open.push(gateway.connect(80).await);
    }
    soon(closed(&mut gateway.connect(80).await)).await;
    open.truncate(1);
    while gateway.metrics.inbound.connections.open() > 1 {
        tokio::task::yield_now().await;
    }
    FORCED.set(Some(Pressure::High));
    soon(closed(&mut gateway.connect(80).await)).await;
    assert_eq!(get(&mut open[0], "x").await.status, 503);
    FORCED.set(None);
    assert_eq!(get(&mut gateway.connect(80).await, "x").await.status, 200);
    assert_eq!(gateway.metrics.inbound.counters.full.load(Ordering::Relaxed), 2);
}
