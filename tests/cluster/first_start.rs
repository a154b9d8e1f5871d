//! The two ways to start a cluster on machines, `lictor init` and `-insecure`, and the hints for a wrong setup.
//!
//! Each agent has its own state directory, so none can use the certificates that agents on one loopback share.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};

/// Starts an agent as if it were alone on its machine.
fn start(directory: &Path, name: &str, address: &str, arguments: &[&str]) -> Agent {
    let machine = directory.join(format!("machine-{name}"));
    std::fs::create_dir(&machine).expect("a directory");
    let mut arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    arguments.push(format!("-data-dir={}", machine.join("data").display()));
    let mut agent = Agent::new(&machine, name, address.to_owned(), &arguments);
    agent.start();
    agent
}

/// Runs a command and returns its stdout and stderr, as an error if it failed.
fn run(directory: &Path, agent: &str, line: &str) -> Result<String, String> {
    let mut command = Command::new(lictor());
    command.current_dir(directory).env_clear().env("CONSUL_HTTP_ADDR", format!("{agent}:8500"));
    let output = command.args(line.split(' ')).output().expect("the command starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

async fn logs(agent: &Agent, message: &str) {
    let is_logged = || async { agent.log().contains(message).then_some(()).ok_or_else(|| agent.log_tail()) };
    eventually(message, START_LIMIT, is_logged).await;
}

fn ports_of_web(agent: &Agent) -> Result<Vec<u16>, String> {
    let server = format!("{}:8600", agent.address).parse().expect("an address");
    lictor_tests::dns::srv_ports(server, "web.service.consul").map_err(|error| error.to_string())
}

async fn resolves_web(agent: &Agent) {
    let resolves =
        || async { ports_of_web(agent).and_then(|it| (it == [8080]).then_some(()).ok_or(format!("{it:?}"))) };
    eventually("DNS resolves the service", START_LIMIT, resolves).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_leads_to_a_service_in_dns() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (here, addresses) = (directory.path(), [(); 4].map(|()| next_address()));
    let init = format!("init -server={} -client=web-1", addresses[..3].join(" -server="));
    run(here, &addresses[0], &init).expect("init succeeds");
    let agents = ["server-1", "server-2", "server-3", "web-1"].iter().zip(&addresses).map(|(name, address)| {
        start(here, name, address, &[&format!("-config-dir={}", here.join("lictor-config").join(name).display())])
    });
    let agents: Vec<Agent> = agents.collect();
    let (server, client) = (&agents[0], &agents[3]);
    // Before the registration, which would sync the node along with the service.
    logs(client, "Synced node info").await;
    let create = "acl token create -token-file=lictor-config/management.token -service-identity=web -format=json";
    let token = eventually("a service token", START_LIMIT, || async { run(here, &client.address, create) }).await;
    let token: Value = serde_json::from_str(&token).expect("JSON");
    let register =
        format!("services register -token={} -name=web -port=8080", token["SecretID"].as_str().expect("a secret"));
    run(here, &client.address, &register).expect("the service is registered");
    resolves_web(client).await;
    resolves_web(server).await;

    let hidden = run(here, &server.address, "catalog services").expect("an empty list");
    assert!(hidden.contains("ACLs hide results") && hidden.contains("management.token"), "{hidden}");
    let denied = run(here, &server.address, "kv put a b").expect_err("403");
    assert!(denied.contains("needs an ACL token: set CONSUL_HTTP_TOKEN_FILE"), "{denied}");
    let anonymous = server.client().delete("/v1/acl/token/00000000-0000-0000-0000-000000000002", &[]).await;
    assert!(anonymous.expect_err("denied").to_string().contains("403"));

    let management = std::fs::read_to_string(here.join("lictor-config/management.token")).expect("a token");
    let management = server.client_with(Some(management.trim()));
    let templated = json!([{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "db"}}]);
    let made: Value =
        management.put_json("/v1/acl/token", &[], &json!({"TemplatedPolicies": templated})).await.expect("a token");
    assert_eq!(made["TemplatedPolicies"][0]["TemplateVariables"], json!({"Name": "db", "name": "db"}));
    let quarter = json!({"ExpirationTTL": "2160h"});
    let made: Value = management.put_json("/v1/acl/token", &[], &quarter).await.expect("a token for 90 days");
    assert!(made["ExpirationTime"].is_string(), "{made}");
    let stray =
        r#"acl policy create -token-file=lictor-config/management.token -name=p -rules=agents"a"{policy="read"}"#;
    let created = run(here, &server.address, stray).expect("a policy");
    assert!(created.contains("WARNING: \"agents\" in the ACL rules has no effect"), "{created}");
    management.put_json::<_, Value>("/v1/agent/token/dns", &[], &json!({"Token": ""})).await.expect("no DNS token");
    assert_eq!(ports_of_web(server).unwrap_or_default(), [0; 0]);
    logs(server, "set acl.tokens.dns").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn insecure_agents_form_a_cluster_without_shared_files() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (here, addresses) = (directory.path(), [(); 3].map(|()| next_address()));
    let join = format!("-retry-join={}", addresses[0]);
    let id = "11111111-2222-3333-4444-555555555555";
    let mesh = format!("-hcl=connect {{ ca_config {{ cluster_id = {id:?} }} }}");
    let first = start(here, "s1", &addresses[0], &["-insecure", "-server", "-bootstrap-expect=1", &mesh]);
    let second = start(here, "s2", &addresses[1], &["-insecure", "-dev", &join]);
    let client = start(here, "c1", &addresses[2], &["-hcl=insecure = true", "-https-port=8501", &join]);
    let register = || async { run(here, &client.address, "services register -name=web -port=8080") };
    eventually("the service is registered", START_LIMIT, register).await;
    resolves_web(&second).await;
    for agent in [&first, &second, &client] {
        logs(agent, "running with -insecure").await;
    }
    let (roots, _) = client.client().get_json::<Value>("/v1/connect/ca/roots", &[]).await.expect("roots");
    assert_eq!(roots["TrustDomain"], format!("{id}.consul"));
    let (maps, _) = first.client().get_json::<Value>("/v1/coordinate/datacenters", &[]).await.expect("coordinates");
    assert_eq!(maps[0]["Coordinates"][0]["Node"], "s1");
    let begun = Instant::now();
    first.client().get_bytes("/v1/connect/ca/roots", &[("index", "999999"), ("wait", "300ms")]).await.expect("roots");
    assert!(begun.elapsed() >= Duration::from_millis(250), "an index beyond the state must block");
    run(here, &first.address, "event -name=deploy").expect("an event");
    eventually("an event without a filter is listed for any node", START_LIMIT, || async {
        let listed = first.client().get_json::<Value>("/v1/event/list", &[("node", "s1")]).await;
        let (events, _) = listed.map_err(|error| error.to_string())?;
        (events[0]["Name"] == "deploy").then_some(()).ok_or_else(|| events.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disabled_mesh_and_wrong_gossip_key_are_reported() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (here, addresses) = (directory.path(), [(); 2].map(|()| next_address()));
    let server = ["-insecure", "-server", "-bootstrap-expect=1", "-hcl=connect { enabled = false }"];
    let _server = start(here, "s1", &addresses[0], &[&server[..], &["-encrypt=Y29uZmlndXJlZCAxNmJ5dA=="]].concat());
    let to_server = format!("-server-address={}:8300", addresses[0]);
    let client = start(here, "c1", &addresses[1], &["-insecure", &to_server, "-encrypt=ZGVyaXZlZCBrZXkgMTZieQ=="]);
    eventually("a write", START_LIMIT, || async { run(here, &client.address, "kv put a b") }).await;
    for line in ["connect ca get-config", "intention list"] {
        let error = run(here, &client.address, line).expect_err("the mesh is disabled");
        assert!(error.contains("Connect must be enabled"), "{line}: {error}");
    }
    logs(&client, "check that the gossip key (encrypt) matches").await;
}

#[tokio::test]
async fn development_agent_logs_the_lines_that_test_harnesses_wait_for() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let agent = start(directory.path(), "n1", &next_address(), &["-dev"]);
    logs(&agent, "Synced node info").await;
}

#[tokio::test]
async fn write_without_its_expected_effect_gets_a_warning() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let agent = start(directory.path(), "n1", &next_address(), &["-dev"]);
    eventually("the agent leads", START_LIMIT, || agent.leader()).await;
    let warnings = |arguments: &str| {
        let mut command = Command::new(lictor());
        command
            .args(arguments.split(' '))
            .current_dir(&directory)
            .env("CONSUL_HTTP_ADDR", format!("{}:8500", agent.address));
        let output = command.output().expect("the CLI runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let write = |kind: &str, fields: &str| {
        let entry = format!(r#"{{"Kind": "{kind}", "Name": "api", {fields}}}"#);
        std::fs::write(directory.path().join("entry.json"), entry).expect("the directory is writable");
        warnings("config write entry.json")
    };
    assert_eq!(write("service-defaults", r#""Protocol": "http""#), "");
    assert!(
        write("api-gateway", r#""Listeners": [{"Name": "a", "Port": 80, "Protocol": "http"}]"#)
            .contains("use Gateway API")
    );
    logs(&agent, "api-gateway entries are stored but have no effect").await;

    assert_eq!(warnings("intention create web api"), "");
    write("jwt-provider", r#""JSONWebKeySet": {"Local": {"Filename": "keys.json"}}"#);
    write(
        "service-intentions",
        r#""JWT": {"Providers": [{"Name": "api"}]}, "Sources": [{"Name": "web", "Action": "allow"}]"#,
    );
    assert!(warnings("intention create batch api").starts_with("Warning: batch needs no JWT"));
    assert_eq!(warnings("intention create -deny other api"), "");
}
