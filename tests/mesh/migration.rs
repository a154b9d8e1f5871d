//! `lictor migrate peer`. A second Lictor stands in for Consul.

use std::cell::Cell;
use std::process::Command;

use lictor_tests::process::{START_LIMIT, lictor};
use lictor_tests::{http, tools};
use serde_json::{Value, json};

use crate::cluster::{Cluster, LOCAL, application};

fn migrate(old: &Cluster, new: &Cluster, flags: &str) -> Result<String, String> {
    let line =
        format!("migrate peer -consul-addr={}:8500 -http-addr={}:8500 {flags}", old.agent.address, new.agent.address);
    tools::captured(Command::new(lictor()).args(line.split_whitespace()), START_LIMIT)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_moves_and_returns_under_load() {
    for protocol in ["tcp", "http"] {
        let start = |name| Cluster::start(name, &["-grpc-tls-port=8503"], ("DestinationPeer", "unused"));
        let (mut old, mut new) = tokio::join!(start("old"), start("new"));
        old.write(json!({"Kind": "service-defaults", "Name": "api", "Protocol": protocol})).await;
        old.intend(json!([{"Name": "web", "Action": "allow"}, {"Name": "*", "Action": "deny"}])).await;
        let sources = old.api.get("/v1/config/service-intentions/api").await["Sources"].take();
        new.set_api_down(true).await;
        assert!(migrate(&old, &new, "-yes").expect_err("no gateway").contains("Run a mesh gateway in Lictor"));
        tokio::join!(old.start_gateway(8443), new.start_gateway(8443));
        assert!(migrate(&old, &old, "-yes").expect_err("one cluster").contains("same trust domain"));
        assert!(migrate(&old, &new, "").expect("a plan").contains("Lictor: create service-intentions api"));
        assert_eq!(new.api.get("/v1/config/service-intentions").await, json!([]));
        migrate(&old, &new, "-yes").expect("the plan is carried out");
        assert_eq!(migrate(&old, &new, "").as_deref(), Ok("Nothing to change.\n"));

        tokio::join!(old.calls(LOCAL, "/", "old 200"), new.calls(LOCAL, "/", "old 200"));
        move_under_load(&old, &new, "new").await;
        move_under_load(&new, &old, "old").await;

        assert!(migrate(&old, &new, "-undo -yes").expect_err("both have services").contains("Lictor has api, web"));
        migrate(&old, &new, "-undo -force -yes").expect("it is undone");
        assert_eq!(old.api.get("/v1/config/service-intentions/api").await["Sources"], sources);
        for path in ["/v1/config/service-resolver", "/v1/config/exported-services", "/v1/peerings"] {
            old.api.until(path, |list| list[0].is_null()).await;
        }
        old.calls(LOCAL, "/", "old 200").await;
        resources_are_left_to_the_user(&old, &new, sources).await;
    }
}

/// Two meshes with gateways, in which `api` speaks HTTP and has no instance in the new one.
async fn before_migration() -> [Cluster; 2] {
    let start = |name| Cluster::start(name, &["-grpc-tls-port=8503"], ("DestinationPeer", "unused"));
    let (mut old, mut new) = tokio::join!(start("old"), start("new"));
    tokio::join!(old.start_gateway(8443), new.start_gateway(8443));

    old.write(json!({"Kind": "service-defaults", "Name": "api", "Protocol": "http"})).await;
    old.intend(json!([{"Name": "web", "Action": "allow"}])).await;
    new.set_api_down(true).await;
    [old, new]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_stops_for_each_path_that_cannot_cross_until_it_is_skipped() {
    let [old, new] = before_migration().await;
    let route = json!({"Match": {"HTTP": {"PathPrefix": "/beta/"}}, "Destination": {"PrefixRewrite": "/"}});
    old.write(json!({"Kind": "service-router", "Name": "api", "Routes": [route]})).await;
    old.write(json!({"Kind": "service-defaults", "Name": "db", "TransparentProxy": {"DialedDirectly": true}})).await;
    old.write(
        json!({"Kind": "service-defaults", "Name": "bank", "Destination": {"Addresses": ["bank.test"], "Port": 443}}),
    )
    .await;
    for side in [&old, &new] {
        side.api.ok("POST /v1/peering/token", json!({"PeerName": "north"})).await;
    }
    let subsets = json!({"v1": {"Filter": "Service.Port == 1"}});
    new.write(json!({"Kind": "service-resolver", "Name": "web", "DefaultSubset": "v1", "Subsets": subsets})).await;
    let upstream = json!({"DestinationType": "prepared_query", "DestinationName": "nearest", "LocalBindPort": 1});
    for service in [
        json!({"Service": "legacy", "Port": 1, "Connect": {"Native": true}}),
        json!({"Service": "job-proxy", "Kind": "connect-proxy", "Port": 1,
            "Proxy": {"DestinationServiceName": "job", "Upstreams": [upstream]}}),
    ] {
        old.api
            .ok("PUT /v1/catalog/register", json!({"Node": "other", "Address": "127.0.0.1", "Service": service}))
            .await;
    }

    let output = migrate(&old, &new, "-yes").expect_err("calls would break");
    assert!(output.contains("service-router api: both sides would apply its PrefixRewrite"), "{output}");
    let names = ["api", "db", "bank", "north", "legacy", "nearest", "web"];
    assert!(names.iter().all(|name| output.contains(&format!("-skip={name}\n"))), "{output}");
    assert_eq!(new.api.get("/v1/config/service-router").await, json!([]));

    assert!(migrate(&old, &new, "-skip=apii").expect_err("a typing error").contains("-skip=apii names no service"));
    let output = migrate(&old, &new, &format!("-yes -skip={}", names.join(","))).expect("the user accepts that");
    assert!(output.contains("what you have skipped: api, db"), "{output}");
    new.calls(LOCAL, "/beta/x", " 503").await;
    assert_eq!(new.api.send("GET /v1/config/service-resolver/api", Value::Null).await.status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_caller_reaches_a_service_behind_a_terminating_gateway() {
    for protocol in ["http", "tcp"] {
        let [mut old, new] = before_migration().await;
        let host = old.agent.address.clone();
        let service = json!({"Service": "pay", "Port": application(&host, "pay").await});
        old.api.ok("PUT /v1/catalog/register", json!({"Node": "outside", "Address": host, "Service": service})).await;
        for entry in [
            json!({"Kind": "service-defaults", "Name": "pay", "Protocol": protocol}),
            json!({"Kind": "service-defaults", "Name": "api", "Protocol": protocol}),
            json!({"Kind": "service-intentions", "Name": "pay", "Sources": [{"Name": "web", "Action": "allow"}]}),
            json!({"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "pay"}]}),
            json!({"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": "pay"}}),
        ] {
            old.write(entry).await;
        }
        old.connect(&format!("gateway -kind=terminating -service=exit -address={host}:9443 -register"));
        old.calls(LOCAL, "/", "pay 200").await;

        migrate(&old, &new, "-yes").expect("the plan is carried out");

        new.calls(LOCAL, "/", "pay 200").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_without_instances_follows_its_failover_target() {
    let [old, new] = before_migration().await;
    let to_web = json!({"*": {"Targets": [{"Service": "web"}]}});
    for entry in [
        json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}),
        json!({"Kind": "service-intentions", "Name": "web", "Sources": [{"Name": "web", "Action": "allow"}]}),
        json!({"Kind": "service-resolver", "Name": "legacy", "Failover": to_web}),
        json!({"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": "legacy"}}),
    ] {
        old.write(entry).await;
    }
    old.calls(LOCAL, "/", "old 200").await;

    migrate(&old, &new, "-yes").expect("the plan is carried out");
    for id in ["web", "web-2"] {
        old.api.ok(&format!("PUT /v1/agent/service/maintenance/{id}?enable=true"), Value::Null).await;
    }

    old.calls(LOCAL, "/", "new 200").await;
}

/// Callers on both sides send one request after another, until `name` has served 50 of each.
async fn move_under_load(from: &Cluster, to: &Cluster, name: &str) {
    let has_moved = Cell::new(false);
    let load = async |caller: &Cluster| {
        let mut served = 0;
        while served < 50 {
            let response =
                http::send(&format!("{}:{LOCAL}", caller.agent.address), "", "GET /", "").await.expect("a response");
            assert_eq!(response.status, 200, "{}", response.body);
            served += u32::from(has_moved.get() && response.body.ends_with(name));
        }
    };
    let change = async {
        to.set_api_down(false).await;
        to.calls(LOCAL, "/", &format!("{name} 200")).await;
        from.set_api_down(true).await;
        has_moved.set(true);
    };
    tokio::time::timeout(START_LIMIT, async { tokio::join!(load(from), load(to), change) }).await.expect("it moves");
}

async fn resources_are_left_to_the_user(old: &Cluster, new: &Cluster, sources: Value) {
    for (side, meta) in
        [(old, json!({"external-source": "kubernetes"})), (new, json!({"lictor.dev/owner": "shop/callers"}))]
    {
        side.write(json!({"Kind": "service-intentions", "Name": "api", "Sources": sources, "Meta": meta})).await;
    }
    let output = migrate(old, new, "-yes").expect_err("the resource comes first");
    assert_eq!(output.matches("kubectl patch -n 'shop' serviceintentions 'callers'").count(), 1, "{output}");
    assert_eq!(output.matches(r#""peer":"migration""#).count(), 2, "{output}");
    assert_eq!(old.api.get("/v1/config/exported-services").await, json!([]));
}
