//! Floods of small HTTP/2 frames, which cost a proxy far more memory than their windows count if they stay in h2.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use lictor_tests::eventually;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::pair::Pair;
use crate::process::Process;
use crate::soak::{Application, Call, Client, messages};

/// The indexes of the pair's proxies.
const WEB: usize = 0;
const API: usize = 1;

const STREAMS: usize = 12;
const MESSAGE_BYTES: usize = 10;
/// The messages that fill a proxy's initial window on each stream.
const WINDOWS_OF_MESSAGES: u64 = (STREAMS * 65_535 / MESSAGE_BYTES) as u64;
/// How far above its idle size a proxy may stay once the streams have ended.
const IDLE_MARGIN_MIB: u64 = 8;
/// What the uploads may add to that: their windows, and as much again that the proxy has sent and retains for a resend.
const UPLOADS_MIB: u64 = 6;
/// How long a sender must have sent nothing to count as blocked.
const STILL_TIME: Duration = Duration::from_secs(1);
const FLOOD_TIMEOUT: Duration = Duration::from_secs(120);
/// A proxy returns free pages every 5 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

#[tokio::test]
async fn backlog_of_responses_leaves_no_memory_in_the_pooled_connection() {
    let application = Application::start().await;
    let pair = Pair::start(application.address, "http", &[]).await;
    let (api, mut client) = (&pair.proxies[API], Client::new(pair.upstream));
    let idle = api.memory_mib();

    let responses = client.open_streams(&format!("/flood/{MESSAGE_BYTES}"), STREAMS).await.expect("a connection");
    assert_eq!(responses.len(), STREAMS);

    // The frames collect in the socket, as they do while the proxy waits for a core.
    api.pause(true);
    wait_until_blocked(&application.flooded).await;
    api.pause(false);
    wait_until_blocked(&application.flooded).await;

    // This response follows the backlog on the same connection.
    drop(responses);
    client.call(Call::Unary).await.expect("the connection goes on");
    wait_for_memory(api, idle, IDLE_MARGIN_MIB).await;
}

#[tokio::test]
async fn uploads_that_wait_for_their_server_hold_little_more_than_their_bytes() {
    let application = Application::start().await;
    let pair = Pair::start(application.address, "http", &[]).await;
    let (web, api, mut client) = (&pair.proxies[WEB], &pair.proxies[API], Client::new(pair.upstream));
    let idle = web.memory_mib();

    let (go, sent) = (watch::Sender::new(false), Arc::new(AtomicU64::new(0)));
    let mut responses = Vec::new();
    for _ in 0..STREAMS {
        let (mut may_go, sent) = (go.subscribe(), Arc::clone(&sent));
        let delayed = stream::once(async move {
            may_go.wait_for(|may_go| *may_go).await.expect("the test holds the sender");
            messages(MESSAGE_BYTES, sent)
        });
        let body = StreamBody::new(delayed.flatten().map(|message| Ok(Frame::data(message))));
        responses.push(client.grpc("/echo", BodyExt::boxed(body)).await.expect("the response begins"));
    }

    api.pause(true);
    go.send_replace(true);
    wait_until_blocked(&sent).await;

    wait_for_memory(web, idle, IDLE_MARGIN_MIB + UPLOADS_MIB).await;
}

/// Waits until a sender has filled at least one proxy's windows, and sends no more.
async fn wait_until_blocked(sent: &AtomicU64) {
    let mut latest = (0, Instant::now());

    eventually("the sender is blocked", FLOOD_TIMEOUT, || {
        let count = sent.load(Ordering::Relaxed);
        if count != latest.0 {
            latest = (count, Instant::now());
        }

        let is_blocked = count >= WINDOWS_OF_MESSAGES && latest.1.elapsed() >= STILL_TIME;
        ready(if is_blocked { Ok(()) } else { Err(format!("it has sent {count} messages")) })
    })
    .await;
}

async fn wait_for_memory(proxy: &Process, idle_mib: u64, margin_mib: u64) {
    let held = eventually("the proxy holds little memory", RECOVERY_TIMEOUT, async || match proxy.memory_mib() {
        held if (1..=idle_mib + margin_mib).contains(&held) => Ok(held),
        held => Err(format!("it holds {held} MiB, and held {idle_mib} MiB before")),
    })
    .await;

    println!("summary: a proxy held {idle_mib} MiB before a flood of small frames and {held} MiB after it");
}
