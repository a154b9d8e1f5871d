//! Two peered clusters find each other's exported services.

use lictor_tests::dns::srv_ports;
use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{Agent, TestCluster, eventually, tools};
use serde_json::json;

use crate::server;

async fn single(directory: &tempfile::TempDir, name: &str, more: &[&str]) -> Agent {
    let arguments: Vec<String> = ["-bootstrap-expect=1"].iter().chain(more).map(|it| (*it).to_owned()).collect();
    let mut agent = server(directory.path(), name, &next_address(), &arguments);
    agent.start();
    eventually("a leader", START_LIMIT, || agent.leader()).await;
    agent
}

async fn register(api: &Api, service: &str, port: u16, status: &str) {
    let check = json!({"Name": "alive", "ServiceID": service, "Status": status});
    let service = json!({"Service": service, "Port": port, "Tags": ["v1"]});
    api.ok(
        "PUT /v1/catalog/register",
        json!({"Node": "host", "Address": "192.0.2.1", "Service": service, "Check": check}),
    )
    .await;
}

async fn resolves(agent: &Agent, name: &str, expected: &[u16]) {
    eventually(&format!("{name} has the ports {expected:?}"), START_LIMIT, || async {
        let ports = srv_ports(format!("{}:8600", agent.address).parse().expect("an address"), name);
        if ports.as_ref().is_ok_and(|ports| ports == expected) { Ok(()) } else { Err(format!("{ports:?}")) }
    })
    .await;
}

fn cli(agent: &Agent, line: &str) -> String {
    let mut command = std::process::Command::new(lictor());
    command.args(line.split_whitespace()).arg(format!("-http-addr={}:8500", agent.address));
    tools::captured(&mut command, START_LIMIT).expect(line)
}

async fn health(leader: &Api, peer: &str) -> f64 {
    let metrics = leader.get("/v1/agent/metrics").await;
    let mut of_peer = metrics["Gauges"].as_array().into_iter().flatten().filter(|it| it["Labels"]["peer_name"] == peer);
    let gauge = of_peer.find(|it| it["Name"].as_str().is_some_and(|name| name.ends_with(".peering.healthy")));
    gauge.and_then(|it| it["Value"].as_f64()).expect("the gauge")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imports_follow_health_and_exports_across_kills_until_deletion() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut acceptor = TestCluster::start_with(3, &[]).await;
    let mut dialer = single(&directory, "west", &[]).await;
    let [east, west] = [&acceptor.client, &dialer].map(Api::of);
    // Both are dc1, with the same node and service.
    register(&east, "web", 1, "passing").await;
    register(&east, "private", 9, "passing").await;
    register(&west, "web", 2, "passing").await;
    cli(&acceptor.client, "services export -name=web -consumer-peers=west");
    west.export("east", &["*"]).await;
    let token = cli(&acceptor.client, "peering generate-token -name=west -meta=env=test");
    cli(&dialer, &format!("peering establish -name=east -peering-token={token}"));
    east.has_state("west", "ACTIVE").await;
    west.has_state("east", "ACTIVE").await;
    resolves(&dialer, "v1.web.service.east.peer.consul", &[1]).await;
    resolves(&acceptor.client, "web.service.west.peer.consul", &[2]).await;
    resolves(&acceptor.client, "web.service.consul", &[1]).await;
    assert_eq!(west.get("/v1/catalog/services?peer=east").await, json!({"web": ["v1"]}));
    assert_eq!(east.get("/v1/imported-services").await, json!([{"Service": "web", "SourcePeer": "west"}]));
    assert_eq!(east.get("/v1/health/service/web?peer=west&filter=Service.Port==1").await, json!([]));
    for (query, port) in [("cached", 1), ("cached&peer=west", 2)] {
        assert_eq!(east.get(&format!("/v1/health/service/web?{query}")).await[0]["Service"]["Port"], port);
    }
    assert!(cli(&acceptor.client, "peering read -name=west").contains("Last Heartbeat"));
    assert_eq!(health(&west, "east").await, 1.0);
    assert!(cli(&acceptor.client, "peering list").contains("env=test"));

    let failover = json!({"Service": "web", "Failover": {"Targets": [{"Peer": "none"}, {"Peer": "east"}]}});
    west.ok("POST /v1/query", json!({"Name": "any", "Service": failover})).await;
    let watched = "/v1/health/service/web?peer=west&passing";
    let before = east.send(&format!("GET {watched}"), json!(null)).await;
    let blocking = format!("{watched}&index={}", before.header("x-consul-index").expect("an index"));
    assert_eq!(tokio::join!(east.get(&blocking), register(&west, "web", 2, "critical")).0, json!([]));
    resolves(&dialer, "any.query.consul", &[1]).await;
    assert_eq!(west.get("/v1/query/any/execute").await["PeerName"], "east");

    east.ok("PUT /v1/connect/ca/configuration", json!({"Provider": "consul", "Config": {"PrivateKeyBits": 384}})).await;
    west.until("/v1/peering/east", |peering| peering["PeerCAPems"][1].is_string()).await;
    let leader = acceptor.leader().await;
    acceptor.servers[leader].kill();
    register(&west, "web", 3, "passing").await;
    resolves(&acceptor.client, "web.service.west.peer.consul", &[3]).await;

    dialer.kill();
    east.has_state("west", "FAILING").await;
    resolves(&acceptor.client, "web.service.west.peer.consul", &[3]).await;
    east.export("west", &["private"]).await;
    dialer.start();
    resolves(&dialer, "private.service.east.peer.consul", &[9]).await;
    resolves(&dialer, "web.service.east.peer.consul", &[]).await;

    cli(&acceptor.client, "peering delete -name=west");
    west.has_state("east", "TERMINATED").await;
    assert_eq!(health(&west, "east").await, 0.0);
    east.until("/v1/peerings", |peerings| *peerings == json!([])).await;
    assert_eq!(west.get("/v1/catalog/services?peer=east").await, json!({}));
    assert_eq!(east.get("/v1/catalog/nodes?peer=west").await, json!([]));
    Api::peer(&east, &west).await;
    resolves(&dialer, "private.service.east.peer.consul", &[9]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_and_missing_permissions_leave_a_working_peering_alone() {
    let directory = tempfile::tempdir().expect("a directory");
    let acl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;
    let agents = [single(&directory, "east", &[]).await, single(&directory, "west", &[acl]).await];
    let east = Api::of(&agents[0]);
    let west = Api::of(&agents[1]).with_token("root");
    let spent = Api::peer(&east, &west).await;
    let unreachable = json!({"PeerName": "other", "ServerExternalAddresses": [format!("{}:1", agents[0].address)]});
    let unreachable = east.ok("POST /v1/peering/token", unreachable).await["PeeringToken"].clone();
    for (api, method, name, token, expected) in [
        (&west, "establish", "east", &spent, "200 {}"),
        (&west, "establish", "again", &spent, "403 a new peering token must be generated"),
        (&west, "establish", "east", &unreachable, "500 failed to reach the peer"),
        (&west, "establish", "east", &json!("?"), "400 invalid peering token: it is not base64"),
        (&east, "establish", "itself", &spent, "400 invalid peering token: it is of this cluster"),
        (&west, "token", "east", &json!(""), "400 this side dials"),
        (&west, "token", "East_1", &json!(""), "400 \"East_1\" is not a valid peer name"),
    ] {
        let response =
            api.send(&format!("POST /v1/peering/{method}"), json!({"PeerName": name, "PeeringToken": token})).await;
        let response = format!("{} {}", response.status, response.body);
        assert!(response.starts_with(expected), "{expected}: {response}");
    }
    register(&east, "web", 1, "passing").await;
    east.export("west", &["web"]).await;
    west.until("/v1/catalog/service/web?peer=east", |instances| instances[0].is_object()).await;
    let cases = [
        (r#"peering = "read""#, [true, false, false]),
        (r#"peering = "write""#, [true, true, false]),
        (r#"operator = "write""#, [true, true, false]),
        (r#"operator = "write" peering = "deny""#, [false, false, false]),
        (r#"service "api" { policy = "write" }"#, [false, false, true]),
        (r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#, [false, false, false]),
    ];
    for (number, (rules, expected)) in cases.into_iter().enumerate() {
        let policy = west.ok("PUT /v1/acl/policy", json!({"Name": format!("p{number}"), "Rules": rules})).await;
        let token = west.ok("PUT /v1/acl/token", json!({"Policies": [{"ID": policy["ID"]}]})).await;
        let limited = west.with_token(token["SecretID"].as_str().expect("a secret"));
        let reads = limited.send("GET /v1/peerings", json!(null)).await.status == 200;
        let writes = limited.send("DELETE /v1/peering/none", json!(null)).await.status == 200;
        let imports = limited.get("/v1/catalog/service/web?peer=east").await != json!([]);
        assert_eq!([reads, writes, imports], expected, "{rules}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousand_services_cross_in_both_directions_and_again_after_a_restore() {
    let directory = tempfile::tempdir().expect("a directory");
    let agents = [single(&directory, "east", &[]).await, single(&directory, "west", &[]).await];
    let [east, west] = agents.each_ref().map(Api::of);
    Api::peer(&east, &west).await;
    for api in [&east, &west] {
        register(api, "web", 1, "passing").await;
        for batch in 0..20 {
            let service =
                |number| json!({"Service": format!("s{batch}-{number}"), "Meta": {"padding": "x".repeat(500)}});
            let set = |number| json!({"Service": {"Verb": "set", "Node": "host", "Service": service(number)}});
            api.ok("PUT /v1/txn", (0..50).map(set).collect()).await;
        }
    }
    let file = directory.path().join("west.snap");
    cli(&agents[1], &format!("snapshot save {}", file.display()));
    tokio::join!(east.export("west", &["*"]), west.export("east", &["*"]));
    for api in [&east, &west] {
        api.until("/v1/imported-services", |services| services[1000].is_object()).await;
    }
    cli(&agents[1], &format!("snapshot restore {}", file.display()));
    west.until("/v1/imported-services", |services| services[1000].is_object()).await;
    east.until("/v1/imported-services", |services| *services == json!([])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dialer_returns_after_it_has_missed_rotations_of_both_roots() {
    let directory = tempfile::tempdir().expect("a directory");
    let [acceptor, mut dialer] = [single(&directory, "east", &[]).await, single(&directory, "west", &[]).await];
    let [east, west] = [&acceptor, &dialer].map(Api::of);
    Api::peer(&east, &west).await;
    let rotate = async |api: &Api, key_bits: u32| {
        let before = api.get("/v1/connect/ca/roots").await["ActiveRootID"].take();
        let settings = json!({"Provider": "consul", "Config": {"PrivateKeyBits": key_bits}});
        api.ok("PUT /v1/connect/ca/configuration", settings).await;
        api.until("/v1/connect/ca/roots", |roots| roots["ActiveRootID"] != before).await;
    };

    dialer.kill();
    for key_bits in [384, 256, 384] {
        rotate(&east, key_bits).await;
    }
    dialer.start();
    eventually("a leader", START_LIMIT, || dialer.leader()).await;

    west.until("/v1/peering/east", |peering| peering["PeerCAPems"].as_array().is_some_and(|roots| roots.len() == 4))
        .await;
    rotate(&west, 384).await;
    east.until("/v1/peering/west", |peering| peering["PeerCAPems"][1].is_string()).await;
    for (api, path) in [(&east, "/v1/peering/west"), (&west, "/v1/peering/east")] {
        api.until(path, |peering| peering["State"] == "ACTIVE" && peering["LastError"].is_null()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_peering_waits_for_every_server() {
    let mut cluster = TestCluster::start_with(1, &[]).await;
    cluster.add_server(&["-hcl=peering { enabled = false }".into()]);
    let api = Api::of(&cluster.client);
    api.until("/v1/operator/raft/configuration", |raft| raft["Servers"][1].is_object()).await;
    let query = json!({"Name": "q", "Service": {"Service": "web", "Peer": "west"}});
    for (request, body) in [("POST /v1/peering/token", json!({"PeerName": "west"})), ("POST /v1/query", query)] {
        let response = api.send(request, body).await;
        assert!(response.body.contains("lacks peering.enabled"), "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_gateways_token_writes_a_gateway_and_no_other_instance_hides_one() {
    let directory = tempfile::tempdir().expect("a directory");
    let acl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;
    let agent = single(&directory, "east", &[acl]).await;
    let root = Api::of(&agent).with_token("root");
    root.until("/v1/acl/token/self", |token| token.is_object()).await;
    let with_rules = async |name: &str, rules: String| {
        let policy = root.ok("PUT /v1/acl/policy", json!({"Name": name, "Rules": rules})).await;
        let token = root.ok("PUT /v1/acl/token", json!({"Policies": [{"ID": policy["ID"]}]})).await;
        root.with_token(token["SecretID"].as_str().expect("a secret"))
    };
    let services = r#"service_prefix "" { policy = "write" } node "a" { policy = "write" }"#;
    let other = with_rules("other", services.to_owned()).await;
    let gateway =
        with_rules("gateway", format!(r#"{services} node "b" {{ policy = "write" }} mesh_gateway = "write""#)).await;

    let egress = json!({"egress": {"Address": "127.0.0.1", "Port": 8444}});
    let real =
        json!({"ID": "gate", "Service": "gate", "Kind": "mesh-gateway", "Port": 8443, "TaggedAddresses": egress});
    let plain = json!({"ID": "gate", "Service": "gate", "Port": 1});
    let on =
        |node: &str, service: &serde_json::Value| json!({"Node": node, "Address": "127.0.0.1", "Service": service});
    gateway.ok("PUT /v1/catalog/register", on("b", &real)).await;
    other.ok("PUT /v1/catalog/register", on("a", &plain)).await;

    let in_transaction =
        |verb: &str, node: &str, service| json!([{"Service": {"Verb": verb, "Node": node, "Service": service}}]);
    for (request, body) in [
        ("PUT /v1/catalog/register", on("a", &real)),
        ("PUT /v1/catalog/register", on("b", &plain)),
        ("PUT /v1/catalog/deregister", json!({"Node": "b", "ServiceID": "gate"})),
        ("PUT /v1/txn", in_transaction("set", "a", &real)),
        ("PUT /v1/txn", in_transaction("delete", "b", &plain)),
    ] {
        assert_eq!(other.send(request, body.clone()).await.status, 403, "{request} {body}");
    }

    let wide = with_rules("wide", format!(r#"{services} node_prefix "" {{ policy = "write" }}"#)).await;
    let failing =
        |service: &str| json!({"CheckID": "down", "Name": "down", "ServiceID": service, "Status": "critical"});
    for (request, body) in [
        ("PUT /v1/catalog/register", json!({"Node": "b", "SkipNodeUpdate": true, "Check": failing("gate")})),
        ("PUT /v1/catalog/register", json!({"Node": "b", "SkipNodeUpdate": true, "Checks": [failing("")]})),
        ("PUT /v1/catalog/register", json!({"Node": "b", "Address": "127.0.0.9"})),
        ("PUT /v1/catalog/deregister", json!({"Node": "b"})),
        ("PUT /v1/catalog/deregister", json!({"Node": "b", "ServiceID": "gate"})),
        ("PUT /v1/txn", json!([{"Node": {"Verb": "delete", "Node": {"Node": "b"}}}])),
        ("PUT /v1/txn", json!([{"Check": {"Verb": "set", "Check": {"Node": "b", "CheckID": "down", "Name": "down"}}}])),
    ] {
        assert_eq!(wide.send(request, body.clone()).await.status, 403, "{request} {body}");
    }
    wide.ok("PUT /v1/catalog/register", on("b", &json!({"Service": "neighbour"}))).await;
    wide.ok("PUT /v1/catalog/deregister", json!({"Node": "b", "ServiceID": "neighbour"})).await;

    let local = json!({"ID": "local", "Name": "gate", "Kind": "mesh-gateway", "Port": 8443, "TaggedAddresses": egress});
    assert_eq!(other.send("PUT /v1/agent/service/register", local.clone()).await.status, 403);
    gateway.ok("PUT /v1/agent/service/register", local).await;
    for (request, body) in [
        ("PUT /v1/agent/service/register", json!({"ID": "local", "Name": "gate"})),
        ("PUT /v1/agent/service/maintenance/local?enable=true", json!(null)),
        ("PUT /v1/agent/check/register", json!({"Name": "down", "ServiceID": "local", "TTL": "1s"})),
        ("PUT /v1/agent/service/deregister/local", json!(null)),
    ] {
        assert_eq!(other.send(request, body).await.status, 403, "{request}");
    }

    root.ok("PUT /v1/config", json!({"Kind": "mesh", "Peering": {"PeerThroughMeshGateways": true}})).await;
    root.ok("POST /v1/peering/token", json!({"PeerName": "west"})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setup_that_cannot_work_names_its_remedy() {
    let directory = tempfile::tempdir().expect("a directory");
    let acl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;
    let elsewhere = format!("-hcl=addresses {{ grpc_tls = {:?} }}", next_address());
    let agent = single(&directory, "east", &[acl, &elsewhere]).await;
    let root = Api::of(&agent).with_token("root");
    root.until("/v1/acl/token/self", |token| token.is_object()).await;

    let services = json!([{"Name": "api", "Consumers": [{"Peer": "West"}]}]);
    let export = json!({"Kind": "exported-services", "Name": "default", "Services": services});
    for (request, body, remedy) in [
        ("POST /v1/peering/token", json!({"PeerName": "west"}), "set addresses.grpc_tls"),
        ("PUT /v1/config", export, "use lower-case letters"),
    ] {
        let response = root.send(request, body).await;
        assert!(response.status == 400 && response.body.contains(remedy), "{response:?}");
    }

    let line = format!("migrate peer -consul-addr {0}:8500 -http-addr {0}:8500", agent.address);
    let error = tools::captured(std::process::Command::new(lictor()).args(line.split(' ')), START_LIMIT);
    let error = error.expect_err("it has no token");
    assert!(error.contains("-consul-token-file") && !error.contains("CONSUL_HTTP_TOKEN"), "{error}");
}
