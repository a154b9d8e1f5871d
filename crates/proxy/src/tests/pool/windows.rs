//! Unread streams narrow the windows of their connection, and every stream goes on afterwards.

use bytes::Bytes;
use lictor_proxy_config::Protocol;

use super::http2::{receive, request, start};
use crate::io::memory::FORCED_LIMIT;
use crate::testing::fill;
use crate::tests::http::Mesh;

#[tokio::test]
async fn streams_go_on_after_their_windows_have_narrowed() {
    /// Too little for h2 to update the initial window, and more than the narrowest.
    const PART: usize = 70_000;
    FORCED_LIMIT.set(Some(8 << 20));
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (client, mut application, mut idle) = start(&mesh).await;
    let mut unread = Vec::new();

    for _ in 0..2 {
        let part = Bytes::from(vec![0; PART]);
        idle.to_client.send_data(part.clone(), false).unwrap();
        idle.to_server.send_data(part, false).unwrap();
        receive(&mut idle.at_client, PART).await;
        receive(&mut idle.at_server, PART).await;

        while unread.len() < 12 {
            let mut call = application.respond(request(&client)).await;
            fill(&mut call.to_client).await;
            fill(&mut call.to_server).await;
            unread.push(call);
        }
    }

    let mut late = application.respond(request(&client)).await;
    for stream in [&mut late.to_client, &mut late.to_server] {
        stream.reserve_capacity(1 << 20);
        assert!(stream.capacity() < 128 * 1024, "a new stream has a window of {}", stream.capacity());
    }
}

#[tokio::test]
async fn many_streams_narrow_the_windows_before_any_data_arrives() {
    FORCED_LIMIT.set(Some(16 << 20));
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (client, mut application, first) = start(&mesh).await;

    let mut calls = vec![first];
    while calls.len() < 20 {
        calls.push(application.respond(request(&client)).await);
    }

    let last = calls.last_mut().unwrap();
    for stream in [&mut last.to_client, &mut last.to_server] {
        stream.reserve_capacity(1 << 20);
        assert!(stream.capacity() <= 64 * 1024, "a new stream has a window of {}", stream.capacity());
    }
}
