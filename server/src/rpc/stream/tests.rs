//! Tests sessions and feeds against a single server, without a connection.

mod addresses;
mod held_policy;
mod routes;

use futures_util::{StreamExt, stream};
use lictor_rpc::stream::wire::{Request, Response, Responses, SUBSCRIPTIONS_MAX, Subscribe, Update};
use lictor_rpc::stream::{Records, Topic};
use lictor_runtime::PeerIdentity;
use lictor_state::access::{Authorizer, LeaderTask};
use lictor_types::access::{Level, Rule};
use lictor_types::acl::{AclDelete, AclKind, TemplatedPolicy};
use lictor_types::command::{IntentionUpsert, ServiceClaim};
use lictor_types::config_entry::{ConfigEntryDelete, ConfigEntryKey, ConfigEntrySet};
use lictor_types::discovery_chain::ChainQuery;
use lictor_types::query::{IntentionMatch, ServiceQuery};
use lictor_types::{
    Action, Answer, Command, ConfigEntry, ConfigKind, Credential, Query, Resource, SourceIntention, Token, encoding,
};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::core::Core;
use crate::testing;

/// Longer than any pacing or sweep, in virtual time.
const QUIET: Duration = Duration::from_secs(5);

struct Fixture {
    server: Core,
    streams: Arc<Streams>,
}

struct Client {
    requests: mpsc::Sender<Request>,
    responses: Responses,
    records: BTreeMap<u32, Records>,
}

impl Fixture {
    async fn new(acl_enabled: bool) -> Self {
        let server = testing::guarded(Authorizer { acl_enabled, ..Authorizer::default() }).await;
        let streams = Streams::start(Arc::clone(&server.datacenter), &Tasks::new());
        Self { server, streams }
    }

    async fn write(&self, command: Command) {
        self.server.datacenter.writer.carry_out(LeaderTask::Login, command).await.unwrap();
    }

    async fn register(&self, node: usize, status: &str, output: &str) {
        let check = json!({"CheckID": "c", "Name": "c", "ServiceID": "web", "Status": status, "Output": output});
        let (name, address) = (format!("web-5d8f7c9b6-{node:05}.shop"), format!("10.244.100.{node}"));
        let service = json!({"Service": "web", "Port": 20_000, "Meta": {"note": output}});
        let registration = json!({"Node": name, "Address": address, "Service": service, "Check": check});
        self.write(Command::Register(serde_json::from_value(registration).unwrap())).await;
    }

    async fn intend(&self, source: &str) {
        let source = SourceIntention::new(source, Action::Deny);
        let upsert = IntentionUpsert { destination: "web".into(), source };
        self.write(Command::IntentionUpsert(upsert)).await;
    }

    async fn set_protocol(&self, service: &str) {
        let written = json!({"Kind": "service-defaults", "Name": service, "Protocol": "http"});
        let entry = ConfigEntry::parse(ConfigKind::ServiceDefaults, &written).unwrap();
        self.write(Command::ConfigEntrySet(ConfigEntrySet { entry, cas: None }.into())).await;
    }

    /// Creates or replaces the token whose secret and accessor are `name`.
    async fn set_token(&self, name: &str, access: Vec<Rule>) {
        let token = Token {
            accessor_id: name.into(),
            lookup: self.server.datacenter.seal.token_lookup(name),
            templated_policies: vec![TemplatedPolicy { access, ..TemplatedPolicy::default() }],
            ..Token::default()
        };
        self.write(Command::TokenSet(Box::new(token))).await;
    }

    async fn open_as(&self, peer: PeerIdentity, secret: &str) -> (Client, Response) {
        let (requests, mut queue) = mpsc::channel(8);
        let incoming = stream::poll_fn(move |context| queue.poll_recv(context)).boxed();
        let mut responses = Arc::clone(&self.streams).serve(peer, incoming);
        let mut first = Request::default();
        first.credential = Some(Credential::new(secret));
        requests.send(first).await.unwrap();
        let response = responses.next().await.unwrap();
        (Client { requests, responses, records: BTreeMap::new() }, response)
    }

    /// Opens a stream and subscribes to `topics`, whose ids are their positions.
    async fn open(&self, secret: &str, topics: &[Topic]) -> Client {
        let (client, response) = self.open_as(PeerIdentity::Client { node: "n".into() }, secret).await;
        assert_eq!(response, Response::Accepted);
        let subscribe = topics.iter().zip(0..).map(|(topic, id)| Subscribe::new(id, encoding::encode(topic), None));
        client.send(|request| request.subscribe = subscribe.collect()).await;
        client
    }

    fn evaluations(&self) -> u64 {
        self.server.datacenter.server_metrics.queries.total()
    }
}

impl Client {
    async fn send(&self, fill: impl FnOnce(&mut Request)) {
        let mut request = Request::default();
        fill(&mut request);
        self.requests.send(request).await.unwrap();
    }

    /// The next response, which is applied. `None` if there is none for a while.
    async fn next(&mut self) -> Option<Response> {
        let response = timeout(QUIET, self.responses.next()).await.ok()??;
        if let Response::Updates(updates) = &response {
            for (id, update) in updates {
                let Update::Value { patches, .. } = update else { continue };
                patches.iter().for_each(|patch| patch.apply(self.records.entry(*id).or_default()).unwrap());
            }
        }
        Some(response)
    }

    /// All updates until the stream is quiet.
    async fn drain(&mut self) -> Vec<(u32, Update)> {
        let mut all = Vec::new();
        while let Some(response) = self.next().await {
            let Response::Updates(updates) = response else { panic!("{response:?}") };
            all.extend(updates);
        }
        all
    }

    /// The number of instances in the first subscription, and whether ACLs have filtered them.
    fn instances(&self) -> (usize, bool) {
        let read = endpoints().read(&self.records[&0]).unwrap();
        let Answer::CheckServiceNodes(instances) = read.answer else { panic!("{read:?}") };
        (instances.len(), read.filtered_by_acls)
    }
}

fn endpoints() -> Topic {
    Topic::Endpoints(Query::HealthService(ServiceQuery::all("web".parse().unwrap())))
}

fn intentions() -> Topic {
    Topic::Query(Query::IntentionMatch(IntentionMatch { by_source: false, name: "web".into() }))
}

fn ids(updates: &[(u32, Update)]) -> Vec<u32> {
    updates.iter().map(|(id, _)| *id).collect()
}

fn reads(nodes: &str) -> Vec<Rule> {
    vec![Rule::prefix(Resource::Service, "", Level::Read), Rule::prefix(Resource::Node, nodes, Level::Read)]
}

#[tokio::test(start_paused = true)]
async fn change_is_evaluated_once_and_sent_as_a_small_delta() {
    let fixture = Fixture::new(false).await;
    for node in 0..50 {
        fixture.register(node, "passing", "").await;
    }
    let mut clients = Vec::new();
    for _ in 0..5 {
        let mut client = fixture.open("", &[endpoints()]).await;
        client.drain().await;
        clients.push(client);
    }
    let before = fixture.evaluations();
    fixture.register(7, "critical", "").await;
    for client in &mut clients {
        let bytes = encoding::encode(&client.next().await.unwrap()).len();
        assert!(bytes <= 120, "{bytes} bytes");
        assert_eq!(client.instances(), (50, false));
    }
    assert_eq!((fixture.evaluations() - before, fixture.streams.feeds.count()), (1, 1));
    fixture.register(7, "critical", "other output and meta").await;
    assert_eq!(clients[0].next().await, None);
    drop(clients);
    assert_eq!((fixture.streams.feeds.count(), fixture.streams.subscribers.lock().len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn unrelated_config_entry_causes_no_evaluation_and_no_byte() {
    let fixture = Fixture::new(false).await;
    let chain = Query::DiscoveryChain(ChainQuery {
        service: "web".parse().unwrap(),
        datacenter: "dc2".into(),
        protocol: String::new(),
        connect_timeout_nanos: 0,
        mesh_gateway: String::new(),
    });
    let merged = Query::Completed(Box::new(lictor_agent_core::proxy::plans::registration(&"web".parse().unwrap())));
    let mesh = Query::ConfigEntry(ConfigEntryKey { kind: ConfigKind::Mesh, name: "mesh".into() });
    let mut client = fixture.open("", &[chain, merged, mesh].map(Topic::Query)).await;
    assert_eq!(client.drain().await.len(), 3);
    let before = fixture.evaluations();
    fixture.set_protocol("other").await;
    let key = ConfigEntryKey { kind: ConfigKind::ServiceDefaults, name: "other".into() };
    fixture.write(Command::ConfigEntryDelete(ConfigEntryDelete { key, cas: None })).await;
    assert_eq!((client.next().await, fixture.evaluations()), (None, before));
    fixture.set_protocol("web").await;
    assert_eq!(ids(&client.drain().await).into_iter().collect::<BTreeSet<_>>(), [0, 1].into());
}

#[tokio::test(start_paused = true)]
async fn endpoints_are_paced_and_intentions_are_not() {
    let fixture = Fixture::new(false).await;
    let mut client = fixture.open("", &[endpoints(), intentions()]).await;
    client.drain().await;
    let (begun, changes) = (Instant::now(), 40);
    let writing = async {
        for number in 0..changes {
            fixture.register(number, "passing", "").await;
            fixture.intend(&format!("s{number}")).await;
            sleep(Duration::from_millis(10)).await;
        }
        begun.elapsed()
    };
    let (updates, took) = tokio::join!(client.drain(), writing);
    let count = |id| ids(&updates).into_iter().filter(|it| *it == id).count();
    assert_eq!((count(1), client.instances().0), (changes, changes));
    assert!((2..=2 + took.as_millis() as usize / 100).contains(&count(0)), "{} updates in {took:?}", count(0));
}

#[tokio::test(start_paused = true)]
async fn slow_subscriber_gets_one_update_per_topic_and_intentions_first() {
    let fixture = Fixture::new(false).await;
    let mut client = fixture.open("", &[endpoints(), intentions()]).await;
    client.drain().await;
    for number in 0..40 {
        fixture.register(number, "passing", "").await;
        fixture.intend(&format!("s{number}")).await;
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!((ids(&client.drain().await), client.instances().0), (vec![1, 0], 40));
}

#[tokio::test(start_paused = true)]
async fn reconnect_gets_only_what_differs() {
    let fixture = Fixture::new(false).await;
    let topics = [endpoints(), intentions()];
    let first = fixture.open("", &topics).await.drain().await;
    fixture.intend("api").await;
    let mut client = fixture.open("", &[]).await;
    let again = first.into_iter().map(|(id, update)| {
        let Update::Value { version, .. } = update else { panic!("{update:?}") };
        Subscribe::new(id, encoding::encode(&topics[id as usize]), Some(version))
    });
    client.send(|request| request.subscribe = again.collect()).await;
    assert_eq!((client.drain().await.len(), client.records.into_keys().collect::<Vec<_>>()), (2, vec![1]));
}

/// The second index is of a cluster that a restore has replaced.
#[tokio::test(start_paused = true)]
async fn paced_value_that_is_older_than_the_clients_is_not_sent() {
    for excess in [0, 1_000_000] {
        let fixture = Fixture::new(false).await;
        let mut other = fixture.open("", &[endpoints()]).await;
        other.drain().await;
        fixture.register(1, "passing", "").await;
        other.next().await;
        fixture.register(2, "passing", "").await;
        let mut client = fixture.open("", &[]).await;
        client
            .send(|request| {
                request.at_least = Some(Index(fixture.server.state().index().0 + excess));
                request.subscribe = vec![Subscribe::new(0, encoding::encode(&endpoints()), None)];
            })
            .await;
        client.next().await;
        assert_eq!(client.instances(), (2, false));
    }
}

#[tokio::test(start_paused = true)]
async fn each_token_gets_its_own_view_which_follows_its_permissions() {
    let fixture = Fixture::new(true).await;
    for node in [1, 2] {
        fixture.register(node, "passing", "").await;
    }
    fixture.set_token("all", reads("")).await;
    fixture.set_token("one", reads("web-5d8f7c9b6-00001")).await;
    let mut all = fixture.open("all", &[endpoints()]).await;
    all.drain().await;
    let mut one = fixture.open("one", &[endpoints()]).await;
    one.drain().await;
    assert_eq!((all.instances(), one.instances()), ((2, false), (1, true)));
    fixture.set_token("one", reads("")).await;
    fixture.set_token("all", reads("none")).await;
    tokio::join!(all.drain(), one.drain());
    assert_eq!((all.instances(), one.instances()), ((0, true), (2, false)));
    assert_eq!(fixture.streams.feeds.count(), 2);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_after_a_permission_or_the_token_is_revoked() {
    let fixture = Fixture::new(true).await;
    fixture.set_token("web", vec![Rule::prefix(Resource::Intention, "web", Level::Read)]).await;
    let mut client = fixture.open("web", &[intentions()]).await;
    assert!(matches!(client.drain().await[..], [(0, Update::Value { .. })]));
    fixture.set_token("web", Vec::new()).await;
    fixture.intend("api").await;
    let is_denied = |updates: Vec<_>| matches!(&updates[..], [(0, Update::Rejected(error))] if error.status() == 403);
    assert!(is_denied(client.drain().await));
    assert!(is_denied(fixture.open("web", &[intentions()]).await.drain().await));
    fixture.write(Command::AclDelete(AclDelete { kind: AclKind::Token, id: "web".into() })).await;
    let refused = Response::Refused(ApiError::acl_not_found());
    assert_eq!((client.next().await, client.responses.next().await), (Some(refused.clone()), None));
    assert_eq!(fixture.open_as(PeerIdentity::Client { node: "n".into() }, "web").await.1, refused);
}

#[tokio::test(start_paused = true)]
async fn other_writes_than_those_of_acls_check_no_permissions() {
    let fixture = Fixture::new(true).await;
    fixture.set_token("web", reads("")).await;
    let mut client = fixture.open("web", &[]).await;
    client.drain().await;

    // Only a check can notice and replace these.
    let subscriber = fixture.streams.subscribers.lock().values().next().cloned().unwrap();
    let wrong_rules = fixture.streams.rules(None).unwrap();
    *subscriber.rules.lock() = wrong_rules.clone();

    fixture.register(1, "passing", "").await;
    client.drain().await;
    assert_eq!(*subscriber.rules.lock(), wrong_rules);

    fixture.set_token("other", Vec::new()).await;
    client.drain().await;
    assert_ne!(*subscriber.rules.lock(), wrong_rules);
}

#[tokio::test(start_paused = true)]
async fn viewer_loses_a_subscription_with_its_namespaces_service() {
    let fixture = Fixture::new(true).await;
    let claim = ServiceClaim { service: "web".into(), namespace: "shop".into() };
    fixture.write(Command::ServiceClaim(claim.clone())).await;
    let token = Token {
        accessor_id: "viewer".into(),
        lookup: fixture.server.datacenter.seal.token_lookup("viewer"),
        auth_method: lictor_types::viewer::auth_method_of("shop"),
        ..Token::default()
    };
    fixture.write(Command::TokenSet(Box::new(token))).await;
    let mut client = fixture.open("viewer", &[intentions()]).await;
    assert!(matches!(client.drain().await[..], [(0, Update::Value { .. })]));

    fixture.write(Command::ServiceRelease(claim)).await;
    let updates = client.drain().await;
    assert!(matches!(updates[..], [(0, Update::Rejected(_))]), "{updates:?}");
}

#[tokio::test(start_paused = true)]
async fn only_agents_of_this_datacenter_open_streams() {
    let fixture = Fixture::new(false).await;
    let (workload, remote) =
        (PeerIdentity::Workload { service: "web".into() }, PeerIdentity::ServerElsewhere { datacenter: "dc9".into() });
    for peer in [PeerIdentity::Anonymous, workload, remote] {
        assert!(matches!(fixture.open_as(peer, "").await.1, Response::Refused(error) if error.status() == 403));
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_topics_and_excess_subscriptions_fail_alone() {
    let fixture = Fixture::new(false).await;
    let mut client = fixture.open("", &[Topic::Query(Query::Sessions), Topic::Endpoints(Query::CaRoots)]).await;
    client.send(|request| request.subscribe = vec![Subscribe::new(2, vec![0x82, 0x18, 0x63, 0x80], None)]).await;
    assert_eq!(client.drain().await, [0, 1, 2].map(|id| (id, Update::Unsupported)));
    let mut client = fixture.open("", &vec![intentions(); SUBSCRIPTIONS_MAX + 1]).await;
    let rejected = |updates: Vec<(u32, Update)>| -> Vec<String> {
        updates
            .into_iter()
            .filter_map(|it| if let Update::Rejected(it) = it.1 { Some(it.text) } else { None })
            .collect()
    };
    assert_eq!(rejected(client.drain().await), ["this stream has reached the limit of 4096 subscriptions"]);
    drop(client);
    let datacenter = &fixture.server.datacenter;
    datacenter.options.extensions.write().max_watches = Some(1);
    // Leave room for one subscription.
    let anonymous = lictor_types::Credential::anonymous();
    let mut others: Vec<_> =
        std::iter::from_fn(|| datacenter.watches.admit_subscription(None, &anonymous).ok()).collect();
    others.pop();
    let mut client = fixture.open("", &[endpoints(), intentions()]).await;
    assert!(matches!(&rejected(client.drain().await)[..], [text] if text.contains("limits.max_watches")));
    let subscribe = vec![Subscribe::new(1, encoding::encode(&intentions()), None)];
    client.send(|request| (request.unsubscribe, request.subscribe) = (vec![0], subscribe)).await;
    assert!(matches!(client.drain().await[..], [(1, Update::Value { .. })]));
}
