//! Client agents that are alive, but cannot write to the catalog.

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use lictor_runtime::Tasks;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually, http};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::server;

const ACL: &str = r#"acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;
const ENCRYPT: &str = "-encrypt=AAAAAAAAAAAAAAAAAAAAAA==";
const ACCESSOR: &str = "11111111-1111-4111-8111-111111111111";
const SECRET: &str = "22222222-2222-4222-8222-222222222222";
/// Timeout for a report to reach the catalog.
const LIMIT: Duration = Duration::from_secs(60);

/// A server, and a client agent whose instances `a` and `b` of `web` have TCP checks.
struct Machines {
    server: Agent,
    client: Agent,
    directory: TempDir,
}

impl Machines {
    async fn start(a: SocketAddr, b: SocketAddr) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let home = directory.path();
        let file = home.join("server.hcl");
        std::fs::write(&file, ACL).expect("a file");
        let flags = ["-bootstrap-expect=1".into(), ENCRYPT.into(), format!("-config-file={}", file.display())];
        let mut server = server(home, "s1", &next_address(), &flags);
        server.start();
        eventually("a leader", START_LIMIT, || server.leader()).await;

        let instance = |id, target| json!({"name": "web", "id": id, "check": {"tcp": target, "interval": "1s"}});
        let settings = json!({
            "acl": {"enabled": true, "default_policy": "deny", "tokens": {"agent": SECRET, "default": SECRET}},
            "data_dir": home.join("c1"),
            "retry_join": [server.address],
            "services": [instance("a", a), instance("b", b)],
        });
        let client = Agent::new(home, "c1", next_address(), &[ENCRYPT.into(), format!("-hcl={settings}")]);

        let mut machines = Self { server, client, directory };
        machines.create_token().await;
        machines.client.start();
        machines.serve(&["a", "b"]).await;
        machines
    }

    async fn send(&self, request: &str, body: &str) -> Value {
        let address = format!("{}:8500", self.server.address);
        eventually(request, START_LIMIT, async || match http::send(&address, "root", request, body).await {
            Ok(response) if response.status == 200 => Ok(serde_json::from_str(&response.body).unwrap_or_default()),
            Ok(response) => Err(response.body),
            Err(error) => Err(error.to_string()),
        })
        .await
    }

    async fn create_token(&self) {
        let token = json!({
            "AccessorID": ACCESSOR,
            "SecretID": SECRET,
            "NodeIdentities": [{"NodeName": "c1", "Datacenter": "dc1"}],
            "ServiceIdentities": [{"ServiceName": "web"}],
        });
        self.send("PUT /v1/acl/token", &token.to_string()).await;
    }

    async fn delete_token(&self) {
        self.send(&format!("DELETE /v1/acl/token/{ACCESSOR}"), "").await;
    }

    async fn reload_server(&self, more: &str) {
        std::fs::write(self.directory.path().join("server.hcl"), format!("{ACL}\n{more}")).expect("a file");
        self.send("PUT /v1/agent/reload", "").await;
    }

    async fn passing(&self) -> Vec<String> {
        let instances = self.send("GET /v1/health/service/web?passing", "").await;
        let instances = instances.as_array().expect("a list").iter();
        instances.map(|instance| instance["Service"]["ID"].as_str().expect("an ID").to_owned()).collect()
    }

    /// Waits until exactly these instances pass.
    async fn serve(&self, expected: &[&str]) {
        eventually(&format!("only {expected:?} pass"), LIMIT, async || {
            let passing = self.passing().await;
            if passing == expected { Ok(()) } else { Err(format!("{passing:?} pass")) }
        })
        .await;
    }

    /// Asserts that exactly these instances pass for the next 8 s, which cover a keepalive.
    async fn go_on_serving(&self, expected: &[&str]) {
        for _ in 0..40 {
            assert_eq!(self.passing().await, expected);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

/// An application that accepts connections until its tasks are cancelled.
fn application(address: SocketAddr) -> Tasks {
    let listener = TcpListener::bind(address).expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    let listener = tokio::net::TcpListener::from_std(listener).expect("a runtime");

    let tasks = Tasks::new();
    tasks.spawn(async move { while listener.accept().await.is_ok() {} });
    tasks
}

fn free_address() -> SocketAddr {
    format!("{}:8080", next_address()).parse().expect("an address")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instance_of_an_agent_without_a_token_passes_only_while_its_check_does() {
    let (a, b) = (free_address(), free_address());
    let (first, _second) = (application(a), application(b));
    let mut machines = Machines::start(a, b).await;

    machines.delete_token().await;
    first.cancel();
    machines.serve(&["b"]).await;

    // A new leader neither forgets the failure nor extends it.
    machines.server.kill();
    machines.server.start();
    machines.go_on_serving(&["b"]).await;

    machines.reload_server("enable_unsynced_checks = false").await;
    machines.serve(&["a", "b"]).await;
    machines.reload_server("").await;
    machines.serve(&["b"]).await;

    // A new agent token causes a full sync, which could remove the leader's check, but cannot write the instance's.
    let agent = format!("{}:8500", machines.client.address);
    let response = http::send(&agent, "root", "PUT /v1/agent/token/agent", r#"{"Token": "root"}"#).await;
    assert_eq!(response.expect("a response").status, 200);
    machines.go_on_serving(&["b"]).await;

    let _first = application(a);
    machines.serve(&["a", "b"]).await;

    // The administrator removes the healthy instances too.
    machines.send("PUT /v1/catalog/deregister", r#"{"Node": "c1"}"#).await;
    machines.go_on_serving(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_that_fails_only_for_want_of_a_token_leaves_its_instance_in_service() {
    let (a, b) = (free_address(), free_address());
    let (first, _second) = (application(a), application(b));
    let machines = Machines::start(a, b).await;
    let agent = format!("{}:8500", machines.client.address);

    // A sidecar has such an alias of its instance.
    for (id, check) in [("ttl", json!({"TTL": "4s"})), ("via", json!({"AliasService": "ttl"}))] {
        let instance = json!({"Name": "web", "ID": id, "Check": check}).to_string();
        let response = http::send(&agent, SECRET, "PUT /v1/agent/service/register", &instance).await;
        assert_eq!(response.expect("a response").status, 200);
    }
    let renewals = Tasks::new();
    renewals.spawn(async move {
        loop {
            let _ = http::send(&agent, SECRET, "PUT /v1/agent/check/pass/service:ttl", "").await;
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    });
    machines.serve(&["a", "b", "ttl", "via"]).await;

    machines.delete_token().await;
    first.cancel();
    machines.serve(&["b", "ttl", "via"]).await;
    machines.go_on_serving(&["b", "ttl", "via"]).await;

    renewals.cancel();
    machines.serve(&["b"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instance_of_an_agent_that_only_gossips_passes_only_while_its_check_does() {
    let (a, b) = (free_address(), free_address());
    let (first, _second) = (application(a), application(b));
    let mut machines = Machines::start(a, b).await;

    // With another CA, the agent cannot log in.
    let stranger = machines.directory.path().join("stranger");
    machines.client.kill();
    machines.client.variable("XDG_STATE_HOME", stranger.to_str().expect("a path"));
    machines.client.start();
    first.cancel();
    machines.serve(&["b"]).await;

    let _first = application(a);
    machines.serve(&["a", "b"]).await;
}
