//! Tests that act as Envoy against an agent with a fake datacenter.

use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::service::discovery::v3::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource};
use futures_util::stream::unfold;
use http::uri::PathAndQuery;
use lictor_agent_core::Agent;
use lictor_agent_core::proxy::testing::{chain, edge as edge_of};
use lictor_agent_core::testing::{ACLS, agent};
use lictor_agent_core::tokens::TokenKind;
use lictor_config::ServiceDefinition;
use lictor_envoy::Kind;
use lictor_rpc::testing::{FakeDatacenter, at};
use lictor_runtime::Tasks;
use lictor_types::config_entry::{ConfigEntry, ConfigKind};
use lictor_types::discovery_chain::{ChainAnswer, CompiledChain};
use lictor_types::gateway::GatewayService;
use lictor_types::rpc::Operation;
use lictor_types::{Action, Answer, ApiError, CaRoots, Credential, Index, Intention, Query, Read, SourceIntention};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use super::{INCREMENTAL, STATE_OF_THE_WORLD};
use crate::TOKEN;
use crate::client::{call, connect};

const PROXY: &str = "web-sidecar-proxy";

/// The fake servers' state.
struct Fixture {
    index: u64,
    intentions: Vec<Intention>,
    /// The services that the ingress gateway `edge` lets others call.
    exposed: Vec<&'static str>,
    /// Whether discovery chain queries fail.
    are_chains_away: bool,
}

impl Fixture {
    fn answer(&self, query: &Query) -> Result<Read, ApiError> {
        let roots = CaRoots {
            active_root_id: "r1".into(),
            trust_domain: "11111111-2222-3333-4444-555555555555.consul".into(),
            roots: Vec::new(),
        };
        let answer = match query {
            Query::Completed(proxy) => Answer::Completed(proxy.clone()),
            Query::CaRoots => Answer::CaRoots(Some(roots)),
            Query::IntentionMatch(_) => Answer::Intentions(self.intentions.clone()),
            Query::NodeServices(_) => Answer::NodeServices(None),
            Query::ConfigEntry(entry) if entry.kind == ConfigKind::Mesh => Answer::ConfigEntry(None),
            Query::ConfigEntry(_) => Answer::ConfigEntry(Some(Box::new(edge(&self.exposed).0))),
            Query::GatewayServices(_) => Answer::GatewayServices(edge(&self.exposed).1),
            Query::DiscoveryChain(_) if self.are_chains_away => return Err(ApiError::no_leader()),
            Query::DiscoveryChain(entry) => {
                let mut chain = CompiledChain { protocol: entry.protocol.clone(), ..chain() };
                chain.targets.values_mut().for_each(|target| target.datacenter.clone_from(&entry.datacenter));
                Answer::DiscoveryChain(Some(ChainAnswer::Compiled(Box::new(chain))))
            }
            Query::Selected(_) => Answer::CheckServiceNodes(Vec::new().into()),
            other => panic!("unexpected query {other:?}"),
        };
        at(self.index, answer)
    }
}

/// What the entry of the gateway `edge` says, and the services behind it.
fn edge(exposed: &[&str]) -> (ConfigEntry, Vec<GatewayService>) {
    let services: Vec<Value> = exposed.iter().map(|name| json!({"Name": name})).collect();
    let listener = json!({"Port": 8080, "Protocol": "http", "Services": services});
    edge_of(&json!({"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]}), exposed)
}

fn allow(source: &str) -> Intention {
    let source = SourceIntention { precedence: 9, ..SourceIntention::new(source, Action::Allow) };
    let meta = std::collections::BTreeMap::new();
    Intention { destination: "web".into(), source, create_index: Index(1), modify_index: Index(1), meta }
}

/// An agent, its servers, and a connection to it.
struct Tested {
    fake: Arc<FakeDatacenter>,
    fixture: Arc<Mutex<Fixture>>,
    agent: Arc<Agent>,
    channel: Channel,
    tasks: Tasks,
}

impl Tested {
    async fn new() -> Self {
        let fixture = Arc::new(Mutex::new(Fixture {
            index: 5,
            intentions: Vec::new(),
            exposed: vec!["db"],
            are_chains_away: false,
        }));
        let fake = FakeDatacenter::answering(Err(ApiError::no_leader()));
        let shared = Arc::clone(&fixture);
        *fake.told.lock() = Some(Box::new(move |query| shared.lock().answer(query)));
        let (agent, tasks) = (agent(&fake, ACLS), Tasks::new());
        let channel = connect(&agent, &tasks).await;
        Self { fake, fixture, agent, channel, tasks }
    }

    async fn register(&self, written: Value) {
        let definition = ServiceDefinition::parse(&written).unwrap();
        self.agent.local.register_service(definition, false, Credential::anonymous()).await.unwrap();
    }

    async fn with_proxy() -> Self {
        let tested = Self::new().await;
        let proxy = json!({"DestinationServiceName": "web", "LocalServicePort": 8080});
        tested.register(json!({"Name": PROXY, "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy})).await;
        tested
    }

    /// Connects as the Envoy of a proxy, which asks for all clusters.
    async fn envoy(&self, proxy: &str) -> Envoy {
        self.envoy_with("of-web", proxy).await
    }

    /// Connects a fake Envoy with `token`, which may be empty.
    async fn envoy_with(&self, token: &str, proxy: &str) -> Envoy {
        let (requests, received) = mpsc::channel(8);
        let node = Node { id: proxy.into(), ..Node::default() };
        requests.send(DeltaDiscoveryRequest { node: Some(node), ..about(Kind::Cluster) }).await.unwrap();
        let sent = unfold(received, |mut received| async move {
            let request = received.recv().await?;
            Some((request, received))
        });
        let mut request = tonic::Request::new(Box::pin(sent));
        if !token.is_empty() {
            request.metadata_mut().insert(TOKEN, token.parse().unwrap());
        }
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        client.ready().await.unwrap();
        let codec = ProstCodec::<DeltaDiscoveryRequest, DeltaDiscoveryResponse>::default();
        let responses = client.streaming(request, PathAndQuery::from_static(INCREMENTAL), codec).await.unwrap();
        Envoy { requests, responses: responses.into_inner() }
    }

    async fn stop(self) {
        assert!(self.tasks.stop(Duration::from_secs(5)).await);
    }
}

fn about(kind: Kind) -> DeltaDiscoveryRequest {
    DeltaDiscoveryRequest { type_url: kind.type_url().into(), ..DeltaDiscoveryRequest::default() }
}

struct Envoy {
    requests: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

impl Envoy {
    /// Receives and ACKs the next response, which must be of `kind`.
    async fn takes(&mut self, kind: Kind) -> Vec<Resource> {
        let response = self.responses.message().await.unwrap().unwrap();
        assert_eq!(response.type_url, kind.type_url());
        let taken = DeltaDiscoveryRequest { response_nonce: response.nonce, ..about(kind) };
        self.requests.send(taken).await.unwrap();
        response.resources
    }

    async fn refused(&mut self) -> Status {
        self.responses.message().await.unwrap_err()
    }
}

#[tokio::test(start_paused = true)]
async fn intention_change_updates_listener() {
    let tested = Tested::with_proxy().await;
    let mut envoy = tested.envoy(PROXY).await;
    let clusters = envoy.takes(Kind::Cluster).await;
    assert!(clusters.iter().any(|it| it.name == "local_app"), "{clusters:?}");
    envoy.requests.send(about(Kind::Listener)).await.unwrap();
    let before = envoy.takes(Kind::Listener).await;
    {
        let mut fixture = tested.fixture.lock();
        fixture.intentions.push(allow("api"));
        fixture.index += 1;
    }
    let after = envoy.takes(Kind::Listener).await;
    assert_eq!((before.len(), after.len()), (1, 1));
    assert!(before[0].name == after[0].name && before[0].version != after[0].version, "{before:?} {after:?}");
    assert!(tested.fake.asked.lock().reads.iter().all(|(credential, ..)| credential.secret == "of-web"));
    tested.stop().await;
}

#[tokio::test(start_paused = true)]
async fn invalid_setting_holds_back_no_update_and_closes_only_its_listener() {
    let tested = Tested::with_proxy().await;
    let mut envoy = tested.envoy(PROXY).await;
    envoy.takes(Kind::Cluster).await;
    envoy.requests.send(about(Kind::Listener)).await.unwrap();
    envoy.takes(Kind::Listener).await;

    for (port, key, is_open) in [
        (21001, "envoy_local_cluster_json", true),
        (21002, "envoy_public_listener_json", false),
        (21003, "other", true),
    ] {
        let proxy = json!({"DestinationServiceName": "web", "LocalServicePort": 8080, "Config": {key: "{"}});
        tested.register(json!({"Name": PROXY, "Kind": "connect-proxy", "Port": port, "Proxy": proxy})).await;

        let listeners = envoy.takes(Kind::Listener).await;
        let names = Vec::from_iter(listeners.into_iter().map(|listener| listener.name));
        assert_eq!(names.len(), usize::from(is_open), "{key}: {names:?}");
        assert!(names.iter().all(|name| name.ends_with(&format!(":{port}"))), "{names:?}");
    }
    tested.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reconfigured_upstream_stays_while_chain_is_unavailable() {
    let tested = Tested::new().await;
    let register = async |timeout: u32| {
        let config = json!({"protocol": "http", "connect_timeout_ms": timeout});
        let upstream = json!({"DestinationName": "db", "LocalBindPort": 9191, "Config": config});
        let proxy = json!({"DestinationServiceName": "web", "LocalServicePort": 8080, "Upstreams": [upstream]});
        tested.register(json!({"Name": PROXY, "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy})).await;
    };
    register(250).await;
    let mut envoy = tested.envoy(PROXY).await;
    envoy.takes(Kind::Cluster).await;
    envoy.requests.send(about(Kind::Listener)).await.unwrap();
    assert_eq!(envoy.takes(Kind::Listener).await.len(), 2);
    tested.fixture.lock().are_chains_away = true;
    register(500).await;
    {
        let mut fixture = tested.fixture.lock();
        fixture.intentions.push(allow("api"));
        fixture.index += 1;
    }
    // A removal of the upstream would have been sent first.
    let listeners = envoy.takes(Kind::Listener).await;
    assert!(listeners.len() == 1 && listeners[0].name.starts_with("public_listener"), "{listeners:?}");
    tested.stop().await;
}

#[tokio::test(start_paused = true)]
async fn exposed_checks_get_listeners() {
    let tested = Tested::new().await;
    let register = async |ids: &[&str]| {
        let check = |id: &&str| {
            let url = format!("http://127.0.0.1:8080/{id}");
            json!({"CheckID": id, "Name": id, "HTTP": url, "Interval": "1h"})
        };
        let checks: Vec<Value> = ids.iter().map(check).collect();
        let proxy = json!({"Check": {"CheckID": "alive", "TTL": "1h"}, "Proxy": {"Expose": {"Checks": true}}});
        let connect = json!({"SidecarService": proxy});
        tested.register(json!({"Name": "web", "Port": 8080, "Checks": checks, "Connect": connect})).await;
    };
    register(&["one"]).await;
    let mut envoy = tested.envoy(PROXY).await;
    envoy.takes(Kind::Cluster).await;
    envoy.requests.send(about(Kind::Listener)).await.unwrap();
    let mut names = envoy.takes(Kind::Listener).await.into_iter().map(|it| it.name).collect::<Vec<_>>();
    names.sort();
    assert_eq!(names, ["exposed_path_one:0.0.0.0:21500", "public_listener:0.0.0.0:21000"]);
    register(&["one", "two"]).await;
    let names = envoy.takes(Kind::Listener).await.into_iter().map(|it| it.name).collect::<Vec<_>>();
    assert_eq!(names, ["exposed_path_two:0.0.0.0:21501"]);
    let ports = ["one", "two"].map(|id| tested.agent.local.check(&id.parse().unwrap()).unwrap().exposed_port);
    assert_eq!(ports, [21500, 21501]);
    tested.stop().await;
}

#[tokio::test(start_paused = true)]
async fn ingress_routes_follow_config_entry() {
    let tested = Tested::new().await;
    tested.register(json!({"Name": "edge", "Kind": "ingress-gateway", "Address": "127.0.0.1"})).await;
    let mut envoy = tested.envoy("edge").await;
    envoy.takes(Kind::Cluster).await;
    envoy.requests.send(about(Kind::Listener)).await.unwrap();
    let names = envoy.takes(Kind::Listener).await.into_iter().map(|it| it.name).collect::<Vec<_>>();
    assert_eq!(names, ["http:127.0.0.1:8080"]);
    let request = DeltaDiscoveryRequest { resource_names_subscribe: vec!["8080".into()], ..about(Kind::Route) };
    envoy.requests.send(request).await.unwrap();
    let before = envoy.takes(Kind::Route).await;
    {
        let mut fixture = tested.fixture.lock();
        fixture.exposed.push("api");
        fixture.index += 1;
    }
    let after = envoy.takes(Kind::Route).await;
    assert!(before[0].name == after[0].name && before[0].version != after[0].version, "{before:?} {after:?}");
    tested.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stream_requires_service_write_throughout() {
    let tested = Tested::with_proxy().await;
    let mut envoy = tested.envoy(PROXY).await;
    envoy.takes(Kind::Cluster).await;
    tested.fake.forbidden.lock().push("web".into());
    for mut envoy in [envoy, tested.envoy(PROXY).await] {
        assert_eq!(envoy.refused().await.code(), Code::PermissionDenied);
    }
    tested.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stream_without_token_is_anonymous() {
    let tested = Tested::with_proxy().await;
    tested.agent.tokens.replace(TokenKind::Default, Credential::new("of-the-agent"));
    tested.envoy_with("", PROXY).await.takes(Kind::Cluster).await;
    {
        let requests = tested.fake.asked.lock();
        assert!(
            !requests.reads.is_empty() && requests.reads.iter().all(|(it, ..)| it.is_anonymous()),
            "{:?}",
            requests.reads
        );
        let is_anonymous_authorization =
            |it: &(Credential, Operation)| matches!(it.1, Operation::Authorize(_)) && it.0.is_anonymous();
        assert!(requests.operations.iter().any(is_anonymous_authorization), "{:?}", requests.operations);
    }
    tested.stop().await;
}

#[tokio::test(start_paused = true)]
async fn late_registration_is_awaited_and_unknown_proxy_is_named() {
    let tested = Tested::new().await;
    tested.register(json!({"Name": "web"})).await;
    let service = tested.envoy("web").await.refused().await;
    assert_eq!(service.code(), Code::InvalidArgument);
    assert!(service.message().contains("\"web-sidecar-proxy\""), "{service}");
    let unknown = tested.envoy("db-sidecar-proxy").await.refused().await;
    assert_eq!(unknown.code(), Code::NotFound);
    assert!(unknown.message().contains("\"db-sidecar-proxy\" is registered at node \"n1\""), "{unknown}");

    let mut early = tested.envoy(PROXY).await;
    let proxy = json!({"DestinationServiceName": "web"});
    tested.register(json!({"Name": PROXY, "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy})).await;
    early.takes(Kind::Cluster).await;
    tested.stop().await;
}

#[tokio::test]
async fn state_of_the_world_xds_is_unimplemented() {
    let tested = Tested::new().await;
    let response: Result<DeltaDiscoveryResponse, _> =
        call(&tested.channel, STATE_OF_THE_WORLD, "", about(Kind::Cluster)).await;
    let status = response.unwrap_err();
    assert_eq!((status.code(), status.message().contains("DELTA_GRPC")), (Code::Unimplemented, true));
    tested.stop().await;
}
