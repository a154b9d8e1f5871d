//! The names that lead to a service, and how services are named in the output.

use super::*;

fn alias(fixture: &Fixture, name: &str, host: &str) {
    fixture.service(name, json!({"type": "ExternalName", "externalName": host}));
}

#[tokio::test]
async fn external_name_is_followed_to_the_intention_of_the_final_service() {
    let mut fixture = Fixture::transparent();
    alias(&fixture, "old", "new.demo.svc.cluster.local.");
    alias(&fixture, "new", "api.demo.svc.cluster.local");
    fixture.assert_step("http://old", "intention", Outcome::Ok, "web => api allows").await;
    fixture.set(MATCH, json!({"api": []}));
    fixture.assert_step("http://old", "intention", Outcome::Failed, "no intention matches web => api").await;

    for (host, result, part) in [
        ("api.demo", Outcome::Failed, "does not resolve"),
        ("gone.demo.svc.cluster.local", Outcome::Failed, "there is no Service demo/gone"),
        ("old.demo.svc.cluster.local", Outcome::Failed, "loop"),
        ("www.example.com", Outcome::Warning, "plain text"),
    ] {
        alias(&fixture, "new", host);
        fixture.assert_step("http://old", "name", result, part).await;
    }
}

#[tokio::test]
async fn member_of_a_stateful_set_is_found_by_each_of_its_names() {
    let mut fixture = Fixture::transparent();
    fixture.service("peers", json!({"clusterIP": "None"}));
    (fixture.callee["spec"]["hostname"], fixture.callee["spec"]["subdomain"]) = (json!("db-0"), json!("peers"));
    fixture.set(MATCH, json!({"api": []}));
    for target in [
        "db-0.peers:8080",
        "db-0.peers.demo:8080",
        "db-0.peers.demo.svc.cluster.local",
        "10-0-0-1.peers.demo.svc:8080",
        "10-0-0-1.demo.pod.cluster.local:8080",
        "peers",
    ] {
        fixture.assert_step(target, "intention", Outcome::Failed, "no intention matches web => api").await;
    }
    fixture.assert_step("db-7.peers:8080", "name", Outcome::Failed, "no pod with the host name db-7").await;
    fixture.assert_step("db-0.gone.demo.svc:8080", "name", Outcome::Failed, "there is no Service demo/gone").await;
    fixture.callee["status"]["conditions"] = json!([]);
    fixture.assert_step("db-0.peers:8080", "name", Outcome::Failed, "publishNotReadyAddresses").await;
}

#[tokio::test]
async fn node_local_service_needs_a_pod_on_the_node_of_the_caller() {
    let mut fixture = Fixture::transparent();
    let mut options = RowOptions::default();
    options.endpoints_by_node = Some([("n1".to_owned(), vec![IpAddr::from([10, 0, 0, 1])])].into());
    let port = ServicePort { port: 80, groups: vec![group(Some("api"), 8080, 1)], ignores_health: false };
    let row = Row::Service(vec![port]).encode_with(&options);
    fixture.servers.insert("/v1/kv/lictor/address-table/10.96.0.1".to_owned(), row);
    for (node, result, part) in [("n1", Outcome::Ok, "1 instance"), ("n2", Outcome::Failed, "no pod on the node n2")] {
        fixture.caller["spec"]["nodeName"] = json!(node);
        fixture.assert_step("api", "endpoints", result, part).await;
    }
}

#[tokio::test]
async fn moved_http_port_of_the_sidecar_is_named() {
    let mut fixture = Fixture::transparent();
    fixture.assert_step("localhost:8500", "name", Outcome::Ok, "the sidecar's HTTP API").await;
    let config = json!({"name": lictor_pod::CONFIG_VARIABLE, "value": json!({"httpPort": 20125}).to_string()});
    fixture.caller["spec"]["initContainers"][0]["env"].as_array_mut().unwrap().push(config);
    fixture.assert_step("localhost:8500", "name", Outcome::Failed, "dial 127.0.0.1:20125").await;
    fixture.assert_step("localhost:20125", "name", Outcome::Ok, "the sidecar's HTTP API").await;
}

/// `demo_web` has an upstream for `shop_api`, and no intention.
fn across_namespaces() -> Fixture {
    let mut fixture = Fixture::transparent();
    testing::hold_datacenter(&fixture.api, json!({"profile": "Kubernetes"}));
    fixture.caller["spec"]["initContainers"][0]["args"] = json!(["-service=demo_web:8080", "-upstream=shop_api:9090"]);
    fixture.callee["spec"]["initContainers"][0]["args"] = json!(["-service=shop_api:8080"]);
    fixture.callee["metadata"]["namespace"] = json!("shop");
    let mut registered = instance(1, "passing");
    registered["Node"]["Node"] = json!("api-1.shop");
    fixture.set("/v1/catalog/services", json!({"shop_api-sidecar-proxy": []}));
    fixture.set("/v1/discovery-chain/shop_api", json!({"Chain": {"Default": true}}));
    fixture.set("/v1/health/connect/shop_api", json!([registered]));
    fixture.set(MATCH, json!({"shop_api": [intention("shop_web", "shop_api", 9, "allow")]}));
    fixture
}

#[tokio::test]
async fn namespaced_names_are_short_in_arguments_and_output() {
    let mut fixture = across_namespaces();
    fixture.set(MATCH, json!({"shop_api": [intention("demo_web", "shop_api", 9, "allow")]}));
    for target in ["api.shop", "api.virtual.shop.ns.consul"] {
        fixture.assert_step(target, "intention", Outcome::Ok, "the intention web => api.shop allows").await;
        let report = fixture.report(target).await.to_string();
        assert!(!report.contains("shop_") && !report.contains("demo_"), "{report}");
    }
    fixture.api.lose("/api/v1/namespaces/demo/services/api");
    fixture.assert_step("api:80", "name", Outcome::Failed, "no Service demo/api; did you mean api.shop?").await;
    fixture.assert_step("api.shop:80", "name", Outcome::Failed, "dial api.virtual.shop.ns.consul").await;
    fixture.assert_step("apl.shop:80", "name", Outcome::Failed, "did you mean api.shop?").await;
}

#[tokio::test]
async fn intention_across_namespaces_is_suggested_as_users_write_it() {
    let fixture = across_namespaces();
    let hold = |namespace: &str, name: &str, destination: &str| {
        let spec = json!({"destination": {"name": destination}, "sources": [{"name": "web", "action": "allow"}]});
        let message = "stored in ConsulDatacenter consul/dc1";
        let status = json!({"conditions": [{"type": "Synced", "status": "True", "message": message}]});
        let path = format!("/apis/consul.hashicorp.com/v1alpha1/namespaces/{namespace}/serviceintentions/{name}");
        fixture
            .api
            .hold(&path, json!({"metadata": {"name": name, "namespace": namespace}, "spec": spec, "status": status}));
    };
    let suggested = async || {
        manifest(&fixture.assert_step("api.shop", "intention", Outcome::Failed, "matches web => api.shop").await)
    };
    let caller = json!({"name": "web", "namespace": "demo", "action": "allow"});
    hold("demo", "namesake", "api");
    hold("shop", "all", "*");
    let new = suggested().await;
    assert_eq!(new["metadata"], json!({"name": "api", "namespace": "shop"}));
    assert_eq!(new["spec"], json!({"destination": {"name": "api"}, "sources": [caller]}));

    hold("shop", "callers", "api");
    let amended = suggested().await;
    assert_eq!(amended["metadata"], json!({"name": "callers", "namespace": "shop"}));
    assert_eq!(amended["spec"]["sources"], json!([{"name": "web", "action": "allow"}, caller]));
}

#[tokio::test]
async fn destination_is_followed_through_its_terminating_gateway() {
    let mut fixture = Fixture::transparent();
    let destination = json!({"Addresses": ["db.example.com", "192.0.2.10"], "Port": 5432});
    fixture.set("/v1/config/service-defaults", json!([{"Name": "billing", "Destination": destination}]));
    fixture.assert_step("192.0.2.10:5432", "name", Outcome::Warning, "plain text").await;

    fixture.set("/v1/config/terminating-gateway", json!([{"Name": "egress", "Services": [{"Name": "billing"}]}]));
    fixture.set("/v1/discovery-chain/billing", json!({"Chain": {"Default": true}}));
    fixture.set("/v1/health/connect/billing", json!([instance(7, "passing")]));
    for (action, outcome) in [("allow", Outcome::Ok), ("deny", Outcome::Failed)] {
        fixture.set(MATCH, json!({"billing": [intention("web", "billing", 9, action)]}));
        for target in ["DB.example.com:5432", "192.0.2.10:5432"] {
            fixture.assert_step(target, "intention", outcome, "the intention web => billing").await;
        }
    }

    fixture.assert_step("db.example.com:22", "name", Outcome::Failed, "only on [5432]").await;
    fixture.assert_step("192.0.2.10:22", "name", Outcome::Warning, "plain text").await;
}
