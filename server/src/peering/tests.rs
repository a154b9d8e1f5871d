//! A scripted peer dials a server, in simulated time.

use std::net::Ipv4Addr;
use std::time::Duration;

use lictor_agent_core::listener_tls::VirtualHost;
use lictor_peering::export::{self, Resource};
use lictor_peering::framing::Frame;
use lictor_peering::limits::MESSAGE_BYTES_MAX;
use lictor_peering::token::Token;
use lictor_peering::wire::{self, Open, Payload, SecretRequest, SecretResponse, StreamMessage, code};
use lictor_peering::{PeeringCommand, PeeringState, Verb};
use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome};
use lictor_runtime::Stream;
use lictor_types::Credential;
use prost::Message;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep};

use super::grpc::{Call, Status};
use super::*;
use crate::core::Core;

struct Acceptor {
    core: Core,
    tasks: Tasks,
}

impl Acceptor {
    async fn start() -> Self {
        let core = crate::testing::server().await;
        let tasks = Tasks::new();
        let network = Network {
            port: Some(8503),
            listeners: Vec::new(),
            resolver: Resolver::from_system(),
            tasks: tasks.clone(),
        };
        core.datacenter.peerings.network.get_or_init(|| network);
        Self { core, tasks }
    }

    async fn token(&self) -> Token {
        let command =
            PeeringCommand { name: "east".into(), meta: BTreeMap::new(), verb: Verb::GenerateToken(Vec::new()) };
        let outcome = self
            .core
            .datacenter
            .execute_with_retries(&Credential::anonymous(), ExtendedCommand::Peering(command))
            .await;
        let Ok(ExtendedOutcome::Secret(token)) = outcome else { panic!("{outcome:?}") };
        Token::decode(&token.secret).unwrap()
    }

    fn connect(&self) -> Stream {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let datacenter = &self.core.datacenter;
        let listener = listener::Listener::new(Arc::clone(&datacenter.peerings), datacenter.clone());
        self.tasks.spawn(async move { listener.serve(Box::new(far), Ipv4Addr::LOCALHOST.into()).await });
        Box::new(near)
    }

    async fn exchange(&self, token: &Token) -> Result<Open, Status> {
        let request = SecretRequest { peer_id: token.peer_id.clone(), secret: token.establishment_secret.clone() };
        let mut call = dial::call(self.connect(), "server", wire::EXCHANGE_SECRET, &request, &self.tasks).await?;
        let SecretResponse { secret } = call.receiver.opening().await?;
        Ok(Open { peer_id: request.peer_id, secret, remote: None })
    }

    async fn open(&self, open: &Open) -> Result<Call, Status> {
        let first = StreamMessage::from(Payload::Open(open.clone()));
        dial::call(self.connect(), "server", wire::STREAM_RESOURCES, &first, &self.tasks).await
    }

    async fn peer(&self) -> Call {
        self.open(&self.exchange(&self.token().await).await.unwrap()).await.unwrap()
    }

    fn state(&self) -> PeeringState {
        self.core.datacenter.peerings.by_name("east").unwrap().state
    }

    fn ports(&self) -> Vec<u16> {
        self.core
            .datacenter
            .published
            .load()
            .imported_instances("east", "web")
            .map(|it| it.entry.service.port)
            .collect()
    }
}

fn web(port: u16) -> Resource {
    let node = json!({"ID": "", "Node": "n1", "Address": "192.0.2.1", "Datacenter": "dc1"});
    let entry = json!({"Node": node, "Service": {"Service": "web", "Port": port}, "Checks": []});
    export::service("web", &[serde_json::from_value(entry).unwrap()])
}

async fn send(call: &mut Call, payload: Payload) -> Result<(), Status> {
    call.sender.send(&StreamMessage::from(payload)).await
}

/// Returns the rejection, or an empty string.
async fn offer(call: &mut Call, resource: Resource) -> String {
    send(call, Payload::Response(resource.into_response(1))).await.unwrap();
    loop {
        let Frame::Complete(message) = call.receiver.next(MESSAGE_BYTES_MAX).await.unwrap() else { panic!() };
        if let Some(Payload::Request(request)) = StreamMessage::decode(message).unwrap().payload
            && !request.nonce.is_empty()
        {
            return request.error.unwrap_or_default().message;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn token_works_once_and_its_secret_replaces_the_old_one_at_first_use() {
    let acceptor = Acceptor::start().await;
    let replaced = acceptor.token().await;
    let token = acceptor.token().await;
    assert_eq!(acceptor.exchange(&replaced).await.err().unwrap().code, code::PERMISSION_DENIED);
    let old = acceptor.exchange(&token).await.unwrap();
    assert_eq!(acceptor.exchange(&token).await.err().unwrap().code, code::PERMISSION_DENIED);
    acceptor.open(&old).await.unwrap();
    let new = acceptor.exchange(&acceptor.token().await).await.unwrap();
    let mut first = acceptor.open(&old).await.unwrap();
    let mut second = acceptor.open(&new).await.unwrap();
    let begun = Instant::now();
    while first.receiver.next(MESSAGE_BYTES_MAX).await.is_ok() {}
    assert!(begun.elapsed() < Duration::from_secs(5), "the second stream replaces the first");
    assert_eq!(acceptor.open(&old).await.err().unwrap().code, code::PERMISSION_DENIED);
    assert_eq!(offer(&mut second, web(1)).await, "");
    let snapshot = acceptor.core.datacenter.published.load().snapshot();
    assert!(!String::from_utf8_lossy(&snapshot).contains(&new.secret));
}

#[tokio::test(start_paused = true)]
async fn stranger_gets_ten_seconds_and_four_kibibytes() {
    let acceptor = Acceptor::start().await;
    let begun = Instant::now();
    acceptor.connect().read_to_end(&mut Vec::new()).await.unwrap();
    assert_eq!(begun.elapsed().as_secs(), 10);
    let error = acceptor.open(&Open { secret: "x".repeat(5000), ..Open::default() }).await.err().unwrap();
    assert!(error.message.contains("4096 bytes"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn rejected_resource_leaves_the_last_good_value_and_the_stream() {
    let acceptor = Acceptor::start().await;
    let mut call = acceptor.peer().await;
    let own = acceptor.core.datacenter.peerings.own_bundle().unwrap();
    let bundle = |domain: &str| export::trust_bundle(TrustBundle { trust_domain: domain.into(), ..own.clone() });
    assert_eq!(offer(&mut call, web(1)).await + &offer(&mut call, bundle("a.consul")).await, "");
    for (resource, cause) in [
        (Resource { value: vec![0; MESSAGE_BYTES_MAX].into(), ..web(2) }, "8388608 bytes"),
        (Resource { value: b"\x0a\x00".repeat(1 << 20).into(), ..web(2) }, "instance of the service"),
        (bundle(&own.trust_domain), "same trust domain"),
        (bundle("b.consul"), "new token"),
        (
            export::trust_bundle(TrustBundle {
                trust_domain: "a.consul".into(),
                roots: vec!["?".into()],
                tls12_suites: None,
            }),
            "roots are invalid",
        ),
    ] {
        let rejection = offer(&mut call, resource).await;
        assert!(rejection.contains(cause), "{cause}: {rejection}");
        assert!(acceptor.core.datacenter.peerings.streams()["east"].last_error.contains(cause));
        assert_eq!(acceptor.ports(), [1]);
    }
    assert_eq!(offer(&mut acceptor.peer().await, bundle("b.consul")).await, "", "a rebuilt peer with a new token");
}

#[tokio::test(start_paused = true)]
async fn rejection_is_shown_until_its_resource_is_accepted_or_unlisted() {
    let acceptor = Acceptor::start().await;
    let mut call = acceptor.peer().await;
    let error = || acceptor.core.datacenter.peerings.streams()["east"].last_error.clone();
    let invalid = |id: &str| Resource { id: id.into(), value: b"\x0a\x00".to_vec().into(), ..web(1) };

    for id in ["api", "web"] {
        assert_ne!(offer(&mut call, invalid(id)).await, "");
    }
    offer(&mut call, web(1)).await;
    assert!(error().starts_with("rejected the peer's api"), "{}", error());
    offer(&mut call, export::service_list(vec!["web".into()])).await;
    assert_eq!(error(), "");

    let subscription = wire::Request { type_url: wire::ResourceType::ServerAddresses.url(), ..Default::default() };
    send(&mut call, Payload::Request(subscription.clone())).await.unwrap();
    for rejection in [Some(wire::Status { code: code::INVALID_ARGUMENT, message: "too many".into() }), None] {
        let is_rejected = rejection.is_some();
        acceptor.core.datacenter.peerings.addresses.send_replace(vec![format!("{is_rejected}.test:8503")]);
        let nonce = loop {
            let Frame::Complete(message) = call.receiver.next(MESSAGE_BYTES_MAX).await.unwrap() else { panic!() };
            if let Some(Payload::Response(response)) = StreamMessage::decode(message).unwrap().payload {
                break response.nonce;
            }
        };

        send(&mut call, Payload::Request(wire::Request { nonce, error: rejection, ..subscription.clone() }))
            .await
            .unwrap();
        offer(&mut call, web(1)).await;
        assert_eq!(error().contains("too many"), is_rejected, "{}", error());
    }
}

#[tokio::test(start_paused = true)]
async fn idle_peering_writes_nothing_and_a_silent_one_fails_with_its_imports_in_use() {
    let acceptor = Acceptor::start().await;
    let mut call = acceptor.peer().await;
    offer(&mut call, web(1)).await;
    sleep(Duration::from_secs(1)).await;
    let index = || acceptor.core.datacenter.published.load().peering_statuses(None).0;
    let before = index();
    for _ in 0..8 {
        sleep(Duration::from_secs(15)).await;
        send(&mut call, Payload::Heartbeat(())).await.unwrap();
    }
    assert_eq!((acceptor.state(), index()), (PeeringState::Active, before));
    sleep(Duration::from_secs(47)).await;
    assert_eq!((acceptor.state(), acceptor.ports()), (PeeringState::Failing, vec![1]));
}

#[tokio::test(start_paused = true)]
async fn peer_that_never_reads_is_still_imported_at_a_limited_rate_and_then_dropped() {
    let acceptor = Acceptor::start().await;
    let mut call = acceptor.peer().await;
    let begun = Instant::now();
    // Their acknowledgements exceed the window.
    for port in 1..=4000 {
        send(&mut call, Payload::Response(web(port).into_response(1))).await.unwrap();
    }
    lictor_eventually::eventually("the last change", Duration::from_secs(40), || {
        lictor_eventually::holds(acceptor.ports() == [4000])
    })
    .await;
    assert!(begun.elapsed() > Duration::from_secs(4));
    for _ in 0..50 {
        let _either = send(&mut call, Payload::Heartbeat(())).await;
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(acceptor.core.datacenter.peerings.streams()["east"].last_error, "the peer does not read the stream");
}
