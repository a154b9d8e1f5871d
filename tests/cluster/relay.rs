//! The relay through another datacenter, with every agent in its own network namespace.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use lictor_tests::dns::srv_ports;
use lictor_tests::http::{self, Response};
use lictor_tests::namespaces::Namespaces;
use lictor_tests::process::lictor;
use lictor_tests::released::{Release, V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0};
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};

use crate::primary::ROOT;
use crate::server;

/// Timeout for elections, gossip and route changes on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);
const BEGAN: &str = "relaying requests through another datacenter";
const OFF: &str = "-hcl=enable_wan_relay = false";

/// Three servers of dc1 and one of dc2. `cut` is dc1's leader, and the server to which `remote` sends `?dc=dc1`.
struct Federation {
    cut: Agent,
    peers: [Agent; 2],
    remote: Agent,
    network: Namespaces,
    directory: tempfile::TempDir,
}

impl Federation {
    /// `home` and `away` are extra flags for the servers of dc1 and dc2, and dc2 runs `binary`.
    async fn start(mut network: Namespaces, home: &[&str], away: &[&str], binary: PathBuf) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut start = |number: usize, flags: Vec<String>, extra: &[&str], binary: PathBuf| {
            let mut flags = flags;
            flags.extend(extra.iter().map(|flag| (*flag).to_owned()));
            flags.push(format!("-hcl=retry_join_wan = [{:?}] retry_interval_wan = \"1s\"", Namespaces::address(0)));
            flags.push("-hcl=telemetry { prometheus_retention_time = \"1h\" }".into());
            let mut agent = server(directory.path(), &format!("s{number}"), &Namespaces::address(number), &flags);
            agent.use_binary(&binary);
            network.add(&mut agent);
            agent.start();
            agent
        };
        let mut flags = dc1_flags(&format!("initial_management = {ROOT:?}"));
        flags.push("-bootstrap-expect=3".into());
        let mut servers = [0, 1, 2].map(|number| start(number, flags.clone(), home, lictor()));
        let remote = start(3, vec!["-datacenter=dc2".into(), "-bootstrap-expect=1".into()], away, binary);
        until(&remote, "PUT /v1/kv/ready?dc=dc1", |it| it.status == 200).await;
        for agent in servers.iter().chain([&remote]) {
            until(agent, "GET /v1/agent/members?wan=1", |it| it.body.matches("\"Status\":1").count() == 4).await;
        }
        // A server acts on the WAN pool a moment later, and does not relay a write that began before.
        for server in &servers {
            until(server, "GET /v1/status/leader?dc=dc2", |it| it.status == 200).await;
        }
        let used = server_used_by(&remote, &servers).await;
        servers.rotate_left(used);
        let [cut, first, second] = servers;
        let own = json_of(&cut, "GET /v1/agent/self", "").await;
        let transfer = format!("POST /v1/operator/raft/transfer-leader?id={}", string(&own["Config"]["NodeID"]));
        eventually("the server leads", LIMIT, || async {
            if cut.leader().await? == format!("{}:8300", cut.address) {
                return Ok(());
            }
            Err(send(&cut, ROOT, &transfer, "").await.body)
        })
        .await;
        Self { cut, peers: [first, second], remote, network, directory }
    }

    /// Applies `change` to both directions of the links between `agent` and the peers.
    fn links_to_peers(&self, agent: &Agent, change: fn(&Namespaces, &Agent, &Agent)) {
        for peer in &self.peers {
            change(&self.network, agent, peer);
            change(&self.network, peer, agent);
        }
    }

    /// Starts a client agent that reaches only the server `cut`.
    fn start_client(&mut self) -> Agent {
        let mut flags = dc1_flags("");
        flags.push(format!("-data-dir={}", self.directory.path().join("c1").display()));
        let mut client = Agent::new(self.directory.path(), "c1", Namespaces::address(4), &flags);
        self.network.add(&mut client);
        self.links_to_peers(&client, Namespaces::cut);
        client.start();
        client
    }

    async fn register_web(&self, port: u16) {
        let web = json!({"Node": "external", "Address": "192.0.2.1", "Service": {"Service": "web", "Port": port}});
        json_of(&self.peers[0], "PUT /v1/catalog/register", &web.to_string()).await;
    }

    /// Creates a management token, and returns its accessor and its secret.
    async fn create_token(&self) -> (String, String) {
        let token =
            json_of(&self.peers[0], "PUT /v1/acl/token", r#"{"Policies":[{"Name":"global-management"}]}"#).await;
        (string(&token["AccessorID"]), string(&token["SecretID"]))
    }
}

fn dc1_flags(tokens: &str) -> Vec<String> {
    let mut flags: Vec<String> = (0..3).map(|it| format!("-server-address={}:8300", Namespaces::address(it))).collect();
    let tokens = format!("tokens {{ agent = {ROOT:?} dns = {ROOT:?} {tokens} }}");
    flags.push(format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}"));
    flags
}

/// Finds the server that receives the `?dc=dc1` requests of `remote`, by its count of reads.
async fn server_used_by(remote: &Agent, servers: &[Agent; 3]) -> usize {
    let reads = async || {
        let mut counts = Vec::new();
        for server in servers {
            counts.push(metric(server, "consul_rpc_query").await);
        }
        counts
    };
    let before = reads().await;
    for _ in 0..100 {
        send(remote, ROOT, "GET /v1/kv/ready?dc=dc1", "").await;
    }
    let after = reads().await;
    (0..3).max_by_key(|at| after[*at] - before[*at]).expect("three servers")
}

async fn send(agent: &Agent, token: &str, request: &str, body: &str) -> Response {
    http::send(&format!("{}:8500", agent.address), token, request, body).await.expect("a response")
}

async fn json_of(agent: &Agent, request: &str, body: &str) -> Value {
    let response = send(agent, ROOT, request, body).await;
    assert_eq!(response.status, 200, "{request}: {response:?}");
    serde_json::from_str(&response.body).expect("JSON")
}

fn string(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

/// Repeats a request without a body until its response is the wanted one.
async fn until(agent: &Agent, request: &str, is_expected: fn(&Response) -> bool) {
    let address = format!("{}:8500", agent.address);
    eventually(&format!("{request} at {}", agent.name), LIMIT, || async {
        let response = http::send(&address, ROOT, request, "").await.map_err(|error| error.to_string())?;
        if is_expected(&response) { Ok(()) } else { Err(format!("{response:?}")) }
    })
    .await;
}

fn is_relayed(response: &Response) -> bool {
    matches!(response.with_relay(), (200, _, Some("dc2")))
}

fn is_direct(response: &Response) -> bool {
    matches!(response.with_relay(), (200, _, None))
}

async fn metric(agent: &Agent, name: &str) -> u64 {
    let text = send(agent, ROOT, "GET /v1/agent/metrics?format=prometheus", "").await.body;
    let values = text.lines().filter(|line| line.starts_with(name)).filter_map(|line| line.rsplit(' ').next());
    values.map(|value| value.parse::<f64>().expect("a number") as u64).sum()
}

fn web_ports(agent: &Agent) -> Vec<u16> {
    srv_ports(format!("{}:8600", agent.address).parse().expect("an address"), "web.service.consul").expect("a response")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_off_leader_serves_through_another_datacenter() {
    let Some(network) = Namespaces::enter("relay::cut_off_leader_serves_through_another_datacenter") else { return };
    let mut federation = Federation::start(network, &[], &[], lictor()).await;
    let Federation { cut, peers, remote, .. } = &federation;
    federation.register_web(80).await;
    let (accessor, revoked) = federation.create_token().await;
    assert_eq!(send(cut, &revoked, "PUT /v1/kv/a", "before").await.with_relay(), (200, "true", None));
    assert_eq!(web_ports(cut), [80]);
    let index = send(cut, ROOT, "GET /v1/kv/a", "").await.header("X-Consul-Index").expect("an index").to_owned();

    let watch = format!("GET /v1/kv/a?raw&stale&wait=80s&index={index}");
    let (woken, took) = tokio::join!(send(cut, ROOT, &watch, ""), async {
        federation.links_to_peers(cut, Namespaces::cut);
        let begun = Instant::now();
        let timed = async |agent, request| (send(agent, ROOT, request, "first").await, begun.elapsed());
        let (local, from_dc2) = tokio::join!(timed(cut, "PUT /v1/kv/b"), timed(remote, "PUT /v1/kv/c?dc=dc1"));
        assert_eq!(local.0.with_relay(), (200, "true", Some("dc2")), "the first write at the cut-off server");
        assert_eq!(from_dc2.0.with_relay(), (200, "true", None), "the first write from dc2");
        json_of(&peers[0], "PUT /v1/kv/a", "after").await;
        (local.1, from_dc2.1)
    });
    assert_eq!(woken.with_relay(), (200, "after", Some("dc2")));
    for mode in ["", "&consistent", "&stale"] {
        let read = send(cut, ROOT, &format!("GET /v1/kv/c?raw{mode}"), "").await;
        assert_eq!(read.with_relay(), (200, "first", Some("dc2")), "{mode}");
    }
    federation.register_web(81).await;
    assert_eq!(web_ports(cut), [81], "the cached response is outdated");

    // The cut-off server's own state knows the revoked token, and not the new one.
    json_of(&peers[0], &format!("DELETE /v1/acl/token/{accessor}"), "").await;
    for request in ["PUT /v1/kv/a", "GET /v1/kv/a?stale", "GET /v1/operator/raft/configuration?stale"] {
        assert_eq!(send(cut, &revoked, request, "").await.status, 403, "{request}");
    }
    assert_eq!(send(cut, "", "PUT /v1/kv/a", "").await.status, 403);
    assert!(is_relayed(&send(cut, &federation.create_token().await.1, "PUT /v1/kv/a", "").await));
    assert_eq!((metric(cut, "consul_rpc_relay_active").await, cut.log().matches(BEGAN).count()), (1, 1));
    assert!(metric(cut, "consul_rpc_relay_requests").await >= 10);
    assert!(metric(remote, "consul_rpc_relay_forwarded").await >= 10);

    client_agent_works_and_moves_to_a_server_with_a_leader(&mut federation).await;
    let cut = &federation.cut;
    federation.links_to_peers(cut, Namespaces::repair);
    until(cut, "GET /v1/kv/a", is_direct).await;
    assert_eq!((web_ports(cut), metric(cut, "consul_rpc_relay_active").await), (vec![81], 0));
    println!("summary: after the leader was cut off, its first write took {:.1?}, and dc2's {:.1?}", took.0, took.1);
}

async fn client_agent_works_and_moves_to_a_server_with_a_leader(federation: &mut Federation) {
    // It logs in, and sends its keepalives, through the relay.
    let client = federation.start_client();
    let peer = &federation.peers[0];
    until(peer, "GET /v1/health/node/c1", |it| it.body.contains("passing")).await;
    until(&client, "PUT /v1/kv/client", is_relayed).await;
    assert!(is_relayed(&send(&client, ROOT, "GET /v1/kv/client", "").await));
    assert_eq!(web_ports(&client), [81]);
    let leaf = json_of(&client, "GET /v1/agent/connect/ca/leaf/web", "").await;
    assert_eq!(leaf["Service"], "web");
    let session = string(&json_of(&client, "PUT /v1/session/create", r#"{"TTL":"60s"}"#).await["ID"]);
    assert_eq!(json_of(&client, &format!("PUT /v1/kv/lock?acquire={session}"), "").await, true);
    assert!(is_relayed(&send(&client, ROOT, &format!("PUT /v1/session/renew/{session}"), "").await));
    json_of(peer, "PUT /v1/event/fire/deploy", "").await;
    until(&federation.cut, "GET /v1/event/list", |it| it.body.contains("deploy")).await;

    federation.links_to_peers(&client, Namespaces::repair);
    until(&client, "GET /v1/kv/client", is_direct).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_way_cut_is_relayed_until_no_leader_is_left() {
    let Some(network) = Namespaces::enter("relay::one_way_cut_is_relayed_until_no_leader_is_left") else { return };
    let federation = Federation::start(network, &[], &[], lictor()).await;
    let Federation { cut, peers, network, .. } = &federation;
    peers.iter().for_each(|peer| network.cut(peer, cut));
    until(cut, "PUT /v1/kv/a", is_relayed).await;
    network.cut(&peers[0], &peers[1]);
    until(cut, "GET /v1/kv/a?consistent", |it| it.with_relay() == (500, "No cluster leader", None)).await;
    assert_eq!(send(cut, ROOT, "GET /v1/kv/ready?stale", "").await.status, 200);
    network.repair(&peers[0], &peers[1]);
    until(cut, "GET /v1/kv/a?consistent", is_relayed).await;
}

/// Without the relay, the cut-off server fails requests as before, and dc2's requests still move to another server.
async fn nothing_is_relayed(federation: Federation, is_remote_current: bool) {
    let Federation { cut, remote, .. } = &federation;
    federation.links_to_peers(cut, Namespaces::cut);
    assert_eq!(send(remote, ROOT, "PUT /v1/kv/a?dc=dc1", "").await.with_relay(), (200, "true", None));
    assert_eq!(send(cut, ROOT, "GET /v1/kv/a", "").await.with_relay(), (500, "No cluster leader", None));
    assert!(!cut.log().contains(BEGAN));
    assert_eq!(send(cut, ROOT, "PUT /v1/kv/there?dc=dc2", "").await.with_relay(), (200, "true", None));
    if is_remote_current {
        assert_eq!(metric(remote, "consul_rpc_relay_forwarded").await, 0);
    } else {
        assert!(cut.log().contains("/lictor.Rpc/Call"), "the old server did not name its only method");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switched_off_at_home() {
    let Some(network) = Namespaces::enter("relay::switched_off_at_home") else { return };
    nothing_is_relayed(Federation::start(network, &[OFF], &[], lictor()).await, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switched_off_on_the_way() {
    let Some(network) = Namespaces::enter("relay::switched_off_on_the_way") else { return };
    nothing_is_relayed(Federation::start(network, &[], &[OFF], lictor()).await, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.1.0"]
async fn server_of_0_1_0_on_the_way_refuses() {
    let old = V0_1_0.binary();
    let Some(network) = Namespaces::enter("relay::server_of_0_1_0_on_the_way_refuses") else { return };
    nothing_is_relayed(Federation::start(network, &["-log-level=debug"], &[], old).await, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.2.0"]
async fn server_of_0_2_0_on_the_way_relays() {
    released_server_relays(V0_2_0, "relay::server_of_0_2_0_on_the_way_relays").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.3.0"]
async fn server_of_0_3_0_on_the_way_relays() {
    released_server_relays(V0_3_0, "relay::server_of_0_3_0_on_the_way_relays").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.4.0"]
async fn server_of_0_4_0_on_the_way_relays() {
    released_server_relays(V0_4_0, "relay::server_of_0_4_0_on_the_way_relays").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.5.0"]
async fn server_of_0_5_0_on_the_way_relays() {
    released_server_relays(V0_5_0, "relay::server_of_0_5_0_on_the_way_relays").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.6.0"]
async fn server_of_0_6_0_on_the_way_relays() {
    released_server_relays(V0_6_0, "relay::server_of_0_6_0_on_the_way_relays").await;
}

async fn released_server_relays(release: Release, test: &str) {
    let old = release.binary();
    let Some(network) = Namespaces::enter(test) else { return };
    let federation = Federation::start(network, &[], &[], old).await;
    let Federation { cut, peers, remote, .. } = &federation;
    federation.links_to_peers(cut, Namespaces::cut);
    assert_eq!(send(cut, ROOT, "PUT /v1/kv/a", "relayed").await.with_relay(), (200, "true", Some("dc2")));
    assert_eq!(send(cut, ROOT, "GET /v1/kv/a?raw&consistent", "").await.with_relay(), (200, "relayed", Some("dc2")));
    assert_eq!(send(&peers[0], ROOT, "GET /v1/kv/a?raw", "").await.with_relay(), (200, "relayed", None));
    assert!(metric(remote, "consul_rpc_relay_forwarded").await >= 2);
}
