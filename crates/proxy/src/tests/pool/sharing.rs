//! Which calls share an HTTP/2 connection.

use lictor_proxy_config::{InboundPlan, InboundSettings, Protocol};
use lictor_types::intention::Action;

use super::http2::{Application, connect, receive, request, start};
use crate::inbound::intention::Rules;
use crate::testing::intention;
use crate::tests::http::Mesh;

#[tokio::test]
async fn client_with_a_large_body_keeps_its_connection_and_others_get_another() {
    for is_upload in [true, false] {
        let mesh = Mesh::start(Protocol::Grpc, 1).await;
        let (client, mut first, mut large) = start(&mesh).await;
        let (sending, receiving) = if is_upload {
            (&mut large.to_server, &mut large.at_server)
        } else {
            (&mut large.to_client, &mut large.at_client)
        };
        sending.send_data(vec![0; 1 << 20].into(), false).unwrap();
        receive(receiving, 1 << 20).await;

        let (_other, mut second, mut small) = start(&mesh).await;
        small.exchange().await;

        first.respond(request(&client)).await.exchange().await;
        second.respond(request(&connect(&mesh).await)).await.exchange().await;
    }
}

#[tokio::test]
async fn caller_leaves_a_low_connection_limit_to_other_callers() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let settings = InboundSettings { protocol: Protocol::Grpc, max_connections: Some(2), ..Default::default() };
    let intentions = vec![intention("api", "web", Action::Allow)];
    mesh.webs[0].rules.publish(Rules::of(InboundPlan {
        service: "web".into(),
        intentions,
        settings,
        ..Default::default()
    }));

    let (_client, mut application, mut large) = start(&mesh).await;
    large.to_client.send_data(vec![0; 1 << 20].into(), false).unwrap();
    receive(&mut large.at_client, 1 << 20).await;

    application.respond(request(&connect(&mesh).await)).await.exchange().await;
    assert_eq!(mesh.webs[0].inbound.connections.open(), 1);
}

#[tokio::test]
async fn each_caller_has_its_own_connection_to_the_application() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (_client, _application, mut first) = start(&mesh).await;

    // A new pool makes a new mTLS connection, as another caller does.
    mesh.upstream.update(&[]);
    mesh.plan(|_| {});
    let (_other, broken, _second) = start(&mesh).await;

    drop(broken);
    first.exchange().await;
}

#[tokio::test]
async fn streams_that_precede_the_servers_settings_all_open() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let client = connect(&mesh).await;
    let _sent = Vec::from_iter((0..60).map(|_| request(&client)));
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(10);

    let mut open = Vec::new();
    for _ in 0..6 {
        let mut application = Application::accept_with(&mesh, builder.clone()).await;
        let mut streams = Vec::new();
        for _ in 0..10 {
            streams.push(application.next().await);
        }
        open.push((application, streams));
    }
}
