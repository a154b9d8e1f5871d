//! The ports of a ServiceIntentions.

use lictor_crds::policy::Kind::{ServiceDefaults, ServiceIntentions};
use serde_json::json;

use super::cluster::{KUBERNETES, MeshCluster, intentions};

const STORED: &str = "/v1/config/service-intentions/shop_api";
const GET: &str = "permissions: [{action: allow, http: {methods: [GET]}}]";

/// `api` has the main port 8080, which its container names `web`.
fn cluster() -> MeshCluster {
    let cluster = MeshCluster::new(KUBERNETES);
    cluster.start("shop_api");
    cluster.expose(
        "shop/api",
        "api",
        "[{name: http, port: 80, targetPort: web}, {name: grpc, port: 9000}, {name: db, port: 5432}]",
    );
    cluster.expose("shop/admin", "api", "[{name: db, port: 6432}]");
    cluster
}

async fn apply(cluster: &mut MeshCluster, destination: &str, sources: &str) -> String {
    cluster.apply(ServiceIntentions, "shop/api", &intentions(&format!("name: '{destination}'"), sources));
    cluster.sync().await;
    cluster.condition(ServiceIntentions, "shop/api", "Enforced")
}

#[tokio::test]
async fn ports_are_stored_once_and_enforced_if_each_opens_one() {
    let mut cluster = cluster();

    let enforced = apply(&mut cluster, "api", "{name: web, action: allow, ports: [http, web, 9102, '5432']}").await;

    assert_eq!(enforced, "Enforced: ");
    assert_eq!(cluster.servers.entry(STORED)["Sources"][0]["Ports"], json!(["http", "web", 9102, 5432]));
    assert_eq!(cluster.sync().await, [""; 0]);
}

#[tokio::test]
async fn port_that_opens_nothing_is_reported() {
    let allow = "action: allow";
    for (destination, effect, port, reason, cause) in [
        ("api", allow, "metrics", "UnknownPort", "no port has that name"),
        ("api", allow, "db", "UnknownPort", "the ports 5432 and 6432 both have that name"),
        ("api", allow, "80", "UnknownPort", "the port of a Service, but a number means the port of the pod"),
        ("api", GET, "5432", "DeniesAll", "port 5432 of the pod shop/shop_api"),
        ("api", GET, "grpc, http", "Enforced", ""),
        ("*", allow, "grpc", "Enforced", ""),
        ("*", allow, "metrics", "UnknownPort", "no port has that name"),
    ] {
        let mut cluster = cluster();
        cluster.start("shop_other");

        let enforced = apply(&mut cluster, destination, &format!("{{name: web, {effect}, ports: [{port}]}}")).await;

        assert!(enforced.starts_with(reason) && enforced.contains(cause), "{port}: {enforced}");
    }
}

#[tokio::test]
async fn port_that_an_authorizer_closes_is_reported() {
    for (destination, ports, expected) in [
        ("api", "http, grpc", "DeniesAll: spec.sources[0].ports: every call at port 9000 of the pod shop/shop_api"),
        ("*", "8080, 9090", "Enforced: "),
        ("api", "http", "Enforced: "),
    ] {
        let mut cluster = cluster();
        cluster.apply(ServiceDefaults, "shop/api", "{protocol: http, externalAuth: {localPort: 9191}}");

        let enforced =
            apply(&mut cluster, destination, &format!("{{name: web, action: allow, ports: [{ports}]}}")).await;

        assert!(enforced.starts_with(expected), "{ports}: {enforced}");
    }
}

#[tokio::test]
async fn source_with_an_invalid_port_is_denied_beside_a_wildcard() {
    for (source, problem) in [
        ("action: allow, ports: [8000-8010]", "neither one number nor a name"),
        ("action: allow, ports: [0]", "between 1 and 65535"),
        ("action: allow, ports: []", "is empty"),
        ("action: deny, ports: [80]", "not allowed with the action deny"),
    ] {
        let mut cluster = cluster();
        apply(&mut cluster, "api", "{name: web, action: allow}").await;

        apply(&mut cluster, "api", &format!("{{name: web, {source}}}, {{name: '*', namespace: '*', action: allow}}"))
            .await;

        let synced = cluster.condition(ServiceIntentions, "shop/api", "Synced");
        assert!(synced.starts_with("Invalid: spec.sources[0].ports: ") && synced.contains(problem), "{synced}");
        assert!(!cluster.sources("shop_api").contains('+'), "{}", cluster.sources("shop_api"));
    }
}

#[tokio::test]
async fn enforced_names_the_pods_whose_sidecar_denies_the_source() {
    for destination in ["api", "*"] {
        let mut cluster = cluster();
        let proxy = json!({"Node": "api-1.shop", "NodeMeta": {"pod-uid": "1"},
            "ServiceProxy": {"DestinationServiceName": "shop_api"}});
        cluster.servers.seed("/v1/catalog/service/proxies", json!([proxy]));

        let enforced = apply(&mut cluster, destination, "{name: web, action: allow, ports: [80]}").await;

        assert!(
            enforced.starts_with("OldSidecar: spec.sources[0].ports") && enforced.ends_with("shop/api-1"),
            "{enforced}"
        );
    }
}
