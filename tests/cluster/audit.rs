//! What the history shows of actors and differences, and what the audit log has after a fault.

use std::path::PathBuf;

use lictor_tests::company::Company;
use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};

const ROOT: &str = "5e1c0a7d-0000-4000-8000-000000000001";

struct Server {
    agent: Agent,
    root: Api,
    company: Company,
    audit_log: PathBuf,
}

impl Server {
    async fn start() -> Self {
        let company = Company::new("");
        let audit_log = company.path().join("audit");
        let acl =
            format!("acl {{ enabled = true default_policy = \"deny\" tokens {{ initial_management = {ROOT:?} }} }}");
        let settings = format!("-hcl={acl} audit_log = {audit_log:?} data_dir = {:?}", company.path().join("data"));
        let flags = ["-server".into(), "-bootstrap-expect=1".into(), settings];

        let mut agent = Agent::new(company.path(), "s1", next_address(), &flags);
        agent.start();
        eventually("a leader", START_LIMIT, || agent.leader()).await;
        let root = Api::of(&agent).with_token(ROOT);
        root.until("/v1/changes", |page| page["Recording"] == true).await;
        Self { agent, root, company, audit_log }
    }

    /// The secret of a new management token.
    async fn token(&self, description: &str) -> String {
        let token = json!({"Description": description, "Policies": [{"Name": "global-management"}]});
        self.root.ok("PUT /v1/acl/token", token).await["SecretID"].as_str().expect("a secret").to_owned()
    }

    fn run(&self, token: &str, script: &str) -> String {
        self.company.shell(&self.agent.address, &format!("export CONSUL_HTTP_TOKEN={token}; {script}")).expect(script)
    }

    async fn last_change(&self, kind: &str) -> Value {
        self.root.get(&format!("/v1/changes?kind={kind}&limit=1")).await["Changes"][0].take()
    }

    /// Waits for a line with each of `parts`.
    async fn logged(&self, parts: &[&str]) {
        eventually("the audit log", START_LIMIT, async || {
            let log = std::fs::read_to_string(&self.audit_log).unwrap_or_default();
            let lines = Vec::from_iter(log.lines().filter(|line| line.parse::<Value>().is_ok()));
            let missing = parts.iter().find(|part| !lines.iter().any(|line| line.contains(**part)));
            missing.map_or(Ok(()), |part| Err(format!("no line has {part}")))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claimed_name_never_looks_verified() {
    let server = Server::start().await;
    let token = server.token("ann@example.com via sso").await;

    server.root.with_token(&token).ok("PUT /v1/kv/a?applied-by=bob", json!(1)).await;

    let mut actor = server.last_change("kv").await["Actor"].take();
    let (accessor, address) = (actor["AccessorID"].take(), actor["SourceAddress"].take());
    let expected = json!({
        "AccessorID": null, "SourceAddress": null, "TokenDescription": "ann@example.com via sso", "ClaimedUser": "bob",
    });
    assert_eq!(actor, expected);

    let (accessor, address) = (accessor.as_str().expect("an accessor"), address.as_str().expect("an address"));
    let claims = r#"unverified description "ann@example.com via sso", unverified user "bob""#;
    let printed = server.run(ROOT, "lictor changes a");
    assert!(printed.ends_with(&format!("by token {accessor} (from {address}, {claims})\n")), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn record_has_the_real_difference_and_no_credential() {
    let server = Server::start().await;
    let prefixes = Value::from_iter((0..100).map(|team| (format!("team-{team}/"), json!({"policy": "read"}))));
    let rules = format!("{{\"key_prefix\": {prefixes}");
    let mut policy =
        server.root.ok("PUT /v1/acl/policy", json!({"Name": "teams", "Rules": format!("{rules}}}")})).await;
    let path = format!("PUT /v1/acl/policy/{}", policy["ID"].as_str().expect("an ID"));
    for rules in [format!(r#"{rules}, "acl": "write"}}"#), "# PRIVATE KEY\n\"acl\" = \"write\"".to_owned()] {
        policy["Rules"] = rules.into();
        server.root.ok(&path, policy.clone()).await;

        let shown = server.last_change("acl-policy").await["Differences"][0]["New"].take();
        assert!(shown.as_str().is_some_and(|shown| shown.contains("\"acl\"") && shown.len() < 200), "{shown}");
    }

    let config = json!({
        "OIDCDiscoveryURL": "https://login.invalid", "OIDCClientID": "lictor", "OIDCClientSecret": "hunter1",
        "AllowedRedirectURIs": ["http://localhost"], "OIDCACRValues": ["mfa"],
    });
    let mut method = json!({"Name": "sso", "Type": "oidc", "Config": config});
    server.root.ok("PUT /v1/acl/auth-method", method.clone()).await;
    method["Config"]["OIDCACRValues"] = Value::Null;
    method["Config"]["OIDCClientSecret"] = "hunter2".into();
    server.root.ok("PUT /v1/acl/auth-method/sso", method).await;
    let expected = json!([
        {"Field": "Config.OIDCACRValues", "Old": "[\"mfa\"]", "New": null},
        {"Field": "Config.OIDCClientSecret", "Old": "(hidden)", "New": "(hidden)"},
    ]);
    assert_eq!(server.last_change("acl-auth-method").await["Differences"], expected);

    server.root.ok("PUT /v1/config", json!({"Kind": "service-defaults", "Name": "web", "Protocol": "http"})).await;
    let headers =
        json!({"Set": {"api_key": "hunter2", "AccessToken": "hunter2", "Ocp-Apim-Subscription-Key": "hunter2"}});
    let routes = json!([{"Destination": {"RequestHeaders": headers}}]);
    server.root.ok("PUT /v1/config", json!({"Kind": "service-router", "Name": "web", "Routes": routes})).await;
    let all = server.root.get("/v1/changes").await.to_string();
    assert!(all.contains("api_key") && !all.contains("hunter"), "{all}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn record_names_who_installed_a_chain_and_its_issuer() {
    let server = Server::start().await;
    server.run(&server.token("requester").await, "lictor connect ca csr > mesh.csr");
    let sign = "openssl x509 -req -in mesh.csr -CA root.crt -CAkey root.key -days 365 -copy_extensions copy";

    let install = format!("{sign} | cat - root.crt | lictor connect ca install -");
    server.run(&server.token("installer").await, &install);

    let printed = server.run(ROOT, "lictor changes -kind ca -actor installer");
    assert!(printed.contains("Issuer.Chain.IssuedBy: added DC=test, DC=example, CN=Company"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn report_of_a_kubernetes_object_is_recorded_once_and_needs_operator_write() {
    let server = Server::start().await;
    let now = std::time::UNIX_EPOCH.elapsed().expect("a time").as_millis() as u64;
    let report = json!({"RequestedAt": now, "Name": "HTTPRoute/web", "Namespace": "shop", "Action": "delete"});

    assert_eq!(Api::of(&server.agent).send("PUT /v1/changes", report.clone()).await.status, 403);
    for _ in 0..2 {
        server.root.ok("PUT /v1/changes?applied-by=ann", report.clone()).await;
    }

    let printed = server.run(ROOT, "lictor changes -kind kubernetes");
    assert!(printed.lines().count() == 1 && printed.contains("HTTPRoute/web in shop  by token"), "{printed}");

    // A report may have waited since before the log began.
    server.logged(&["HTTPRoute/web"]).await;
    let late = json!({"RequestedAt": now - 600_000, "Name": "HTTPRoute/late", "Action": "delete"});
    server.root.ok("PUT /v1/changes", late).await;
    server.logged(&["HTTPRoute/late"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_misses_no_change_across_restarts_and_rotation() {
    let mut server = Server::start().await;
    for (name, is_killed) in [("terminated", false), ("killed", true)] {
        server.root.ok("PUT /v1/config", json!({"Kind": "service-defaults", "Name": name})).await;
        if is_killed {
            server.agent.kill();
        } else {
            Api::of(&server.agent).send("PUT /v1/kv/denied", json!(1)).await;
            server.agent.terminate();
        }

        server.agent.start();
        eventually("a leader", START_LIMIT, || server.agent.leader()).await;
    }
    server.logged(&["\"terminated\"", "\"denial\"", "\"killed\""]).await;

    server.agent.terminate();
    std::fs::write(&server.audit_log, "{\"cut").expect("a rotated file with a torn line");
    server.agent.start();
    eventually("a leader", START_LIMIT, || server.agent.leader()).await;
    server.root.ok("PUT /v1/kv/rotated", json!(1)).await;
    server.logged(&["\"rotated\""]).await;
    assert!(!std::fs::read_to_string(&server.audit_log).expect("a file").contains("terminated"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_misses_nothing_while_its_disk_is_full() {
    let mut server = Server::start().await;
    for restarts in [false, true] {
        server.run(ROOT, "ln -sf /dev/full audit");
        let failures = server.agent.log().matches("failed to write audit_log").count();
        server.root.ok(&format!("PUT /v1/kv/restarts-{restarts}"), json!(1)).await;
        Api::of(&server.agent).send("PUT /v1/kv/denied", json!(1)).await;
        eventually("a failed write", START_LIMIT, || {
            lictor_tests::holds(server.agent.log().matches("failed to write audit_log").count() > failures)
        })
        .await;

        if restarts {
            server.agent.terminate();
            server.agent.start();
        }
        server.run(ROOT, "rm audit");
        server.logged(if restarts { &["restarts-true"] } else { &["restarts-false", "\"denial\""] }).await;
    }
}
