//! Consul's published vulnerabilities that no other test covers, tried on an agent with default deny.
//! `design/cves.md` lists them all.

use std::time::Duration;

use lictor_client::Client;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const ROOT: &str = "3fc1a2a4-0000-4000-8000-00000000c0de";

struct Guarded {
    agent: Agent,
    root: Client,
    directory: tempfile::TempDir,
}

impl Guarded {
    async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let acl = format!(
            r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" }} }}"#
        );
        let mut agent = Agent::new(directory.path(), "n1", next_address(), &["-dev".into(), acl]);
        agent.start();
        let root = agent.client_with(Some(ROOT));
        eventually("the management token works", START_LIMIT, || put(&root, "/v1/kv/page", json!("<script>"))).await;
        Self { agent, root, directory }
    }

    /// A client whose token has these rules.
    async fn with_rules(&self, rules: &str) -> Client {
        put(&self.root, "/v1/acl/policy", json!({"Name": "limited", "Rules": rules})).await.expect("a policy");
        let token =
            put(&self.root, "/v1/acl/token", json!({"Policies": [{"Name": "limited"}]})).await.expect("a token");
        self.agent.client_with(serde_json::from_str::<Value>(&token).expect("JSON")["SecretID"].as_str())
    }

    /// Sends `request` to a port, and returns what comes back until the agent closes the connection, in lower case.
    async fn exchange(&self, port: u16, request: &str) -> String {
        let mut stream = TcpStream::connect((self.agent.address.as_str(), port)).await.expect("a connection");
        stream.write_all(request.as_bytes()).await.expect("the request is sent");
        let mut response = Vec::new();
        // A reset ends the response too.
        let _closed =
            tokio::time::timeout(Duration::from_secs(30), stream.read_to_end(&mut response)).await.expect("it closes");
        String::from_utf8_lossy(&response).to_lowercase()
    }

    async fn http(&self, method_and_path: &str, body: &str) -> String {
        let head = format!("Host: {}\r\nConnection: close\r\nX-Consul-Token: {ROOT}", self.agent.address);
        self.exchange(
            8500,
            &format!("{method_and_path} HTTP/1.1\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()),
        )
        .await
    }
}

async fn put(client: &Client, path: &str, body: Value) -> Result<String, String> {
    let response = client.put_bytes(path, &[], body.to_string().into()).await.map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

async fn get(client: &Client, path: &str) -> Result<String, String> {
    let (response, _) = client.get_bytes(path, &[]).await.map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

#[track_caller]
fn fails_with(result: Result<String, String>, message: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(message)), "{result:?} lacks {message:?}");
}

/// CVE-2018-19653.
#[tokio::test]
async fn server_port_speaks_only_tls() {
    let guarded = Guarded::start().await;
    let response = guarded.exchange(8300, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    // Nothing, or a TLS alert.
    assert!(response.is_empty() || (response.starts_with('\u{15}') && response.len() == 7), "{response:?}");
}

/// CVE-2019-8336.
#[tokio::test]
async fn redacted_secret_never_authenticates() {
    let guarded = Guarded::start().await;
    let token = json!({"SecretID": "<hidden>", "Policies": [{"Name": "global-management"}]});
    fails_with(put(&guarded.root, "/v1/acl/token", token).await, "SecretID");
    fails_with(get(&guarded.agent.client_with(Some("<hidden>")), "/v1/kv/page").await, "ACL not found");
}

/// CVE-2020-7955, CVE-2020-28053.
#[tokio::test]
async fn operator_read_shows_no_service_and_no_private_key() {
    let guarded = Guarded::start().await;
    let service = json!({"Name": "marker", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}});
    put(&guarded.root, "/v1/agent/service/register", service).await.expect("a service");
    let limited = guarded.with_rules(r#"operator = "read""#).await;
    for path in [
        "agent/health/service/id/marker",
        "agent/health/service/name/marker",
        "agent/service/marker",
        "agent/services",
        "agent/checks",
        "catalog/services",
        "catalog/service/marker",
        "catalog/node/n1",
        "catalog/node-services/n1",
        "health/service/marker",
        "health/checks/marker",
        "health/node/n1",
        "health/state/any",
        "internal/ui/services",
        "internal/ui/nodes",
    ] {
        let path = format!("/v1/{path}");
        assert!(
            get(&guarded.root, &path).await.expect(&path).contains("marker"),
            "{path} shows it to an anonymous caller"
        );
        assert!(!get(&limited, &path).await.unwrap_or_default().contains("marker"), "{path} shows the service");
    }
    for path in ["/v1/connect/ca/configuration", "/v1/connect/ca/roots"] {
        assert!(!get(&guarded.root, path).await.expect(path).contains("PRIVATE KEY"), "{path}");
    }
}

/// CVE-2020-25864, CVE-2024-10086, CVE-2025-11375.
#[tokio::test]
async fn user_input_is_never_served_as_html_and_event_bodies_are_limited() {
    let guarded = Guarded::start().await;
    let raw = guarded.http("GET /v1/kv/page?raw", "").await;
    for header in ["content-type: text/plain", "x-content-type-options: nosniff", "content-security-policy: sandbox"] {
        assert!(raw.contains(header) && raw.contains("<script>"), "{raw}");
    }
    for request in ["GET /v1/kv/page?index=%3Chtml%3E", "GET /v1/%3Chtml%3E", "PUT /v1/session/destroy/%3Chtml%3E"] {
        let response = guarded.http(request, "").await;
        assert!(
            response.contains("content-type: text/plain") || response.contains("content-type: application/json"),
            "{response}"
        );
    }
    let fired = guarded.http("PUT /v1/event/fire/large", &"x".repeat(4_096)).await;
    assert!(fired.starts_with("http/1.1 413"), "{fired}");
}

/// CVE-2021-38698.
#[tokio::test]
async fn transaction_cannot_register_a_proxy_for_another_service() {
    let guarded = Guarded::start().await;
    put(&guarded.root, "/v1/catalog/register", json!({"Node": "n2", "Address": "192.0.2.1"})).await.expect("a node");
    let limited =
        guarded.with_rules(r#"service_prefix "web" { policy = "write" } node "n2" { policy = "write" }"#).await;
    let proxy_for = |destination: &str| {
        let proxy = json!({"DestinationServiceName": destination});
        let service = json!({"ID": "p", "Service": "web-proxy", "Kind": "connect-proxy", "Port": 80, "Proxy": proxy});
        json!([{"Service": {"Verb": "set", "Node": "n2", "Service": service}}])
    };
    fails_with(put(&limited, "/v1/txn", proxy_for("db")).await, "Permission denied");
    put(&limited, "/v1/txn", proxy_for("web")).await.expect("its own proxy");
}

/// CVE-2020-12758, CVE-2022-24687.
#[tokio::test]
async fn incomplete_routers_and_ingress_gateways_do_not_stop_the_server() {
    let guarded = Guarded::start().await;
    let root = &guarded.root;
    let defaults = json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}});
    put(root, "/v1/config", defaults).await.expect("defaults");
    let router =
        json!({"Kind": "service-router", "Name": "web", "Routes": [{"Match": {"HTTP": {"PathPrefix": "/a"}}}]});
    put(root, "/v1/config", router).await.expect("a route without a destination");
    assert!(get(root, "/v1/discovery-chain/web").await.expect("its chain").contains("router:web"));
    let listeners = json!([{"Port": 8080, "Protocol": "http", "Services": [{"Name": "*"}]}]);
    put(root, "/v1/config", json!({"Kind": "ingress-gateway", "Name": "in", "Listeners": listeners}))
        .await
        .expect("a gateway");
    // A plain service, and one that claims the gateway's name without being one.
    for name in ["web", "in"] {
        let registration = json!({"Node": "n2", "Address": "192.0.2.1", "Service": {"Service": name}});
        put(root, "/v1/catalog/register", registration).await.expect(name);
    }
    for path in ["/v1/catalog/gateway-services/in", "/v1/health/ingress/web", "/v1/internal/ui/services"] {
        get(root, path).await.expect(path);
    }
    assert!(!guarded.agent.log().contains("panicked"), "{}", guarded.agent.log_tail());
}

/// CVE-2023-1297.
#[tokio::test]
async fn peers_and_jwt_requirements_of_tcp_services_are_rejected_instead_of_ignored() {
    let guarded = Guarded::start().await;
    let imported = json!({"Node": "n2", "Address": "192.0.2.1", "PeerName": "other", "Service": {"Service": "web"}});
    fails_with(put(&guarded.root, "/v1/catalog/register", imported).await, "PeerName");
    let (sources, jwt) = (json!([{"Name": "web", "Action": "allow"}]), json!({"Providers": [{"Name": "okta"}]}));
    let intentions = json!({"Kind": "service-intentions", "Name": "db", "Sources": sources, "JWT": jwt});
    fails_with(put(&guarded.root, "/v1/config", intentions).await, "protocol");
}

/// CVE-2026-2808.
#[tokio::test]
async fn kubernetes_auth_method_reads_no_file() {
    let guarded = Guarded::start().await;
    let roots: Value =
        serde_json::from_str(&get(&guarded.root, "/v1/connect/ca/roots").await.expect("roots")).expect("JSON");
    let (pem, file) =
        (roots["Roots"][0]["RootCert"].as_str().expect("a root"), guarded.directory.path().join("ca.pem"));
    std::fs::write(&file, pem).expect("a file");
    let method = |ca: Value| {
        let config = json!({"Host": guarded.agent.address, "CACert": ca, "ServiceAccountJWT": "x"});
        json!({"Name": "k8s", "Type": "kubernetes", "Config": config})
    };
    fails_with(put(&guarded.root, "/v1/acl/auth-method", method(json!(file))).await, "no certificate found");
    put(&guarded.root, "/v1/acl/auth-method", method(json!(pem))).await.expect("the same certificate inline");
}

/// Not a CVE of Consul: two such requests deposed a leader of release 0.1.0.
#[tokio::test]
async fn expensive_regular_expression_is_rejected_wherever_one_is_accepted() {
    let guarded = Guarded::start().await;
    let (anonymous, root) = (guarded.agent.client(), &guarded.root);
    let pattern = format!("(?i){}", r"\p{Any}".repeat(4));
    let filter = |selector: &str| format!("{selector} matches `{pattern}`");
    for (path, key, value) in [
        ("/v1/catalog/nodes", "filter", filter("Node")),
        ("/v1/agent/services", "filter", filter("Service")),
        ("/v1/internal/ui/nodes", "filter", filter("Node")),
        ("/v1/event/list", "node", pattern.clone()),
    ] {
        let refused = anonymous.get_bytes(path, &[(key, &value)]).await.expect_err(path);
        assert!(refused.to_string().contains("too expensive"), "{path}: {refused}");
    }
    let template = json!({"Type": "name_prefix_match", "Regexp": pattern});
    let query = json!({"Name": "q", "Template": template, "Service": {"Service": "web"}});
    let refused = root.post_json("/v1/query", &[], &query).await.expect_err("a template");
    assert!(refused.to_string().contains("too expensive"), "{refused}");
    // Each subset alone is within the budget.
    let subsets: serde_json::Map<String, Value> =
        (0..4).map(|it| (format!("v{it}"), json!({"Filter": r"Service.ID matches `(?i)\p{Any}`"}))).collect();
    let resolver = json!({"Kind": "service-resolver", "Name": "web", "Subsets": subsets});
    fails_with(put(root, "/v1/config", resolver).await, "too expensive");
    let (found, _) = root
        .get_json::<Vec<Value>>("/v1/agent/members", &[("filter", r"Name matches `(?i)^N\d$`")])
        .await
        .expect("a cheap one");
    assert_eq!(found.len(), 1);
}
