//! Startup errors and rejected requests: each produces one clear error and no partial change.

use std::future::ready;
use std::io::Read;
use std::net::{TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use lictor_client::{Client, ClientError};
use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{Agent, blocking, eventually};
use serde_json::Value;

use crate::server;

/// Timeout for an agent to exit on a startup error.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A directory and address for agents that must fail to start.
struct Sandbox {
    directory: tempfile::TempDir,
    address: String,
}

impl Sandbox {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().expect("a temporary directory"), address: next_address() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn file(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        std::fs::write(&path, text).expect("a file");
        path.display().to_string()
    }

    /// Runs `lictor` and returns its exit code (`None` if it had to be killed) and stderr.
    fn run(&self, arguments: &[String]) -> (Option<i32>, String) {
        let mut child = Command::new(lictor())
            .args(arguments)
            .current_dir(self.directory.path())
            .env("XDG_STATE_HOME", self.path("state"))
            .env("RUST_BACKTRACE", "1")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("lictor starts");
        let exited = blocking::eventually("lictor exits", EXIT_TIMEOUT, || {
            child.try_wait().expect("the process status").ok_or("still running")
        });
        if exited.is_err() {
            child.kill().expect("it can be killed");
        }
        let mut stderr = String::new();
        child.stderr.take().expect("it is piped").read_to_string(&mut stderr).expect("text");
        (child.wait().expect("success").code(), stderr)
    }

    /// Asserts that `lictor` exits with 1 and prints a single error that contains all of `fragments`.
    fn refuses(&self, arguments: &[String], fragments: &[&str]) {
        let (code, stderr) = self.run(arguments);
        assert_eq!(code, Some(1), "{arguments:?}: {stderr}");
        for fragment in fragments {
            assert!(stderr.contains(fragment), "{arguments:?}: {fragment:?} is not in: {stderr}");
        }
        assert!(!stderr.contains("panicked") && !stderr.contains("backtrace"), "{arguments:?}: {stderr}");
        // The argument parser appends usage text; every other error is one line.
        let lines = stderr.split("\n\nUsage:").next().unwrap_or_default().trim_end().lines().count();
        assert!(lines <= if stderr.starts_with("error: ") { 3 } else { 1 }, "{arguments:?}: {stderr}");
    }

    /// Like `refuses`, for a server with the extra arguments `more`.
    fn refuses_a_server(&self, more: &[String], fragments: &[&str]) {
        let mut arguments: Vec<String> = vec![
            "agent".into(),
            "-server".into(),
            "-bootstrap-expect=1".into(),
            "-node=refused".into(),
            format!("-bind={}", self.address),
            format!("-client={}", self.address),
        ];
        if !more.iter().any(|it| it.starts_with("-data-dir")) {
            arguments.push(format!("-data-dir={}", self.path("data").display()));
        }
        arguments.extend_from_slice(more);
        self.refuses(&arguments, fragments);
    }
}

#[test]
fn invalid_certificate_or_key_error_names_the_file() {
    let sandbox = Sandbox::new();
    for arguments in
        [["tls", "ca", "create"].as_slice(), &["tls", "cert", "create", "-server"], &["seal-key", "create"]]
    {
        // The second certificate is for the key that does not match.
        for _ in 0..if arguments.contains(&"cert") { 2 } else { 1 } {
            let arguments: Vec<String> = arguments.iter().map(|&it| it.to_owned()).collect();
            let (code, stderr) = sandbox.run(&arguments);
            assert_eq!(code, Some(0), "{stderr}");
        }
    }
    sandbox.file("garbage", "not a certificate");
    std::fs::create_dir(sandbox.path("directory")).expect("a directory");
    let right = ["consul-agent-ca.pem", "dc1-server-consul-0.pem", "dc1-server-consul-0-key.pem", "seal.key"];
    for (key, file, fragments) in [
        (0, "nowhere.pem", ["nowhere.pem", "No such file"]),
        (0, "directory", ["directory", "it holds 0 files of CAs"]),
        (0, "garbage", ["garbage", "a PEM block `CERTIFICATE` is needed"]),
        (1, "directory", ["directory", "Is a directory"]),
        (1, "garbage", ["garbage", "a PEM block `CERTIFICATE` is needed"]),
        (2, "nowhere.pem", ["nowhere.pem", "No such file"]),
        (2, "garbage", ["garbage", "a PEM block `PRIVATE KEY` is needed"]),
        (2, "dc1-server-consul-1-key.pem", ["dc1-server-consul-1-key.pem", "give the key that the certificate"]),
        (3, "nowhere.key", ["nowhere.key", "No such file"]),
        (3, "garbage", ["garbage", "a seal key is 32 bytes"]),
    ] {
        let mut files = right;
        files[key] = file;
        let [ca, certificate, own, seal] = files;
        let fragment = format!(
            "tls {{ defaults {{ ca_file = \"{ca}\" cert_file = \"{certificate}\" key_file = \"{own}\" }} }}\n\
             seal_key_file = \"{seal}\""
        );
        sandbox.refuses_a_server(&[format!("-hcl={fragment}")], &fragments);
        assert!(
            !sandbox.path("data").exists(),
            "{file}: it made a data directory before it looked at its certificates"
        );
    }
}

#[test]
fn address_in_use_error_names_the_listener() {
    let http = Sandbox::new();
    let _held = TcpListener::bind((http.address.as_str(), 8500)).expect("a free address");
    http.refuses_a_server(&[], &["cannot listen for HTTP on", &http.address, ":8500", "Address already in use"]);
    let rpc = Sandbox::new();
    let _held = TcpListener::bind((rpc.address.as_str(), 8300)).expect("a free address");
    rpc.refuses_a_server(&[], &["cannot listen for RPC on", &rpc.address, ":8300", "Address already in use"]);
    let dns = Sandbox::new();
    let held = UdpSocket::bind((dns.address.as_str(), 8600)).expect("a free address");
    dns.refuses_a_server(&[], &["cannot listen for DNS on", &dns.address, ":8600", "Address already in use"]);
    drop(held);
    let _held = TcpListener::bind((dns.address.as_str(), 8600)).expect("a free address");
    dns.refuses_a_server(&[], &["cannot listen for DNS on", &dns.address, ":8600", "Address already in use"]);
}

#[test]
fn unusable_data_dir_error_suggests_fix() {
    let sandbox = Sandbox::new();
    let file = sandbox.file("file", "a file");
    let right = "data_dir must be a writable directory with free space";
    for (path, reason) in [
        (file.clone(), "Not a directory"),
        (format!("{file}/below"), "Not a directory"),
        // Not even root can create directories there.
        ("/proc/data".to_owned(), "No such file or directory"),
    ] {
        sandbox.refuses_a_server(&[format!("-data-dir={path}")], &[&path, reason, right]);
    }
}

#[test]
fn invalid_configuration_reports_one_error_with_location() {
    let sandbox = Sandbox::new();
    let broken = sandbox.file("broken.hcl", "datacenter = \"dc1\"\nserver = \nlog_level = \"info\"\n");
    let json = sandbox.file("broken.json", "{\n\"server\": tru }");
    let nowhere = sandbox.path("nowhere.hcl").display().to_string();
    let agent = |more: &[&str]| -> Vec<String> {
        ["agent"].iter().chain(more).map(|&it| it.to_owned()).collect::<Vec<String>>()
    };
    // No follow-up errors about a data_dir or address that the unreadable file might have set.
    sandbox.refuses(&agent(&["-config-file", &broken]), &["broken.hcl: line 3: ", "line 3: expected"]);
    sandbox.refuses(&agent(&["-config-file", &json]), &["broken.json: ", "line 2 column"]);
    sandbox.refuses(&agent(&["-config-file", &nowhere]), &["nowhere.hcl: cannot be read: No such file"]);
    for (fragment, fragments) in [
        ("datacentre = \"x\"", ["invalid config key datacentre", "the nearest known key is datacenter"].as_slice()),
        ("ports { htpp = 1 }", &["invalid config key ports.htpp", "the nearest known key is ports.http"]),
        ("ports { http = \"x\" }", &["ports.http must be a port from 1 to 65535, or -1 to disable, not \"x\""]),
        ("leave_on_terminate = 3", &["leave_on_terminate must be true or false, not 3"]),
        ("dns_config { node_ttl = 5 }", &["dns_config.node_ttl must be a duration", "\"10s\""]),
        ("retry_join = { a = 1 }", &["retry_join must be a list of strings"]),
    ] {
        sandbox.refuses_a_server(&[format!("-hcl={fragment}")], fragments);
    }
    for (flag, fragments) in [
        ("-data-dri=x", ["unexpected argument '-data-dri'", "'-data-dir'"].as_slice()),
        ("-http-port=eighty", &["'eighty'", "-http-port", "expected a port from 1 to 65535, or -1 to disable"]),
        ("-dns-port=70000", &["'70000'", "-dns-port", "expected a port from 1 to 65535, or -1 to disable"]),
        ("-rejoin=maybe", &["'maybe'", "expected true or false"]),
    ] {
        sandbox.refuses_a_server(&[flag.to_owned()], fragments);
    }
    assert!(!sandbox.path("data").exists(), "a refused configuration made a data directory");
}

/// Waits until the agent exits with 1.
async fn until_refused(agent: &mut Agent) {
    let what = format!("{} exits", agent.name);
    let status = eventually(&what, START_LIMIT, || ready(agent.ended().ok_or_else(|| agent.log()))).await;
    assert_eq!(status.code(), Some(1), "{}", agent.log());
    assert!(!agent.log().contains("panicked"), "{}", agent.log());
}

#[tokio::test]
async fn server_never_joins_another_cluster_with_existing_data() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let home = directory.path();
    let [a1, a2, b, alone] = [next_address(), next_address(), next_address(), next_address()];
    let join = |addresses: &[&String]| -> Vec<String> {
        addresses.iter().map(|it| format!("-server-address={it}:8300")).collect()
    };
    let two = ["-bootstrap-expect=2".to_owned()].into_iter().chain(join(&[&a1, &a2])).collect::<Vec<_>>();
    let one = ["-bootstrap-expect=1".to_owned()];
    let mut of_a = [server(home, "a1", &a1, &two), server(home, "a2", &a2, &two)];
    let mut of_b = server(home, "b", &b, &one);
    let mut leads = server(home, "alone", &alone, &one);
    of_a.iter_mut().chain([&mut of_b, &mut leads]).for_each(Agent::start);
    for agent in [&of_a[0], &of_a[1], &of_b, &leads] {
        // A write ensures that the cluster has bootstrapped and that its ID is persisted.
        let client = agent.client();
        eventually("a write succeeds", START_LIMIT, || client.put_bytes("/v1/kv/own", &[], Bytes::from_static(b"1")))
            .await;
        let note = home.join(&agent.name).join("raft/server.meta");
        eventually("the cluster ID is persisted", START_LIMIT, || async {
            let text = std::fs::read_to_string(&note).unwrap_or_default();
            if text.contains("cluster -") { Err(text) } else { Ok(()) }
        })
        .await;
    }
    of_a.iter_mut().for_each(Agent::kill);
    leads.terminate();

    // Without quorum in its own cluster, this server would have to join the other one.
    let mut stray = server(home, "a1", &a1, &join(&[&b]));
    stray.start();
    // The leader of its own cluster keeps running and logs the misconfiguration.
    let mut leads = server(home, "alone", &alone, &join(&[&b]));
    leads.start();
    for agent in [&mut stray, &mut leads] {
        // Gossip shows each of the two to the other as well, which it may report first.
        let text = eventually_logged(agent, &format!("but the server at {b}:8300 belongs to the cluster")).await;
        assert!(text.contains("correct retry_join, or restart the server that is in the wrong cluster"), "{text}");
        assert_eq!(agent.ended(), None, "{text}");
    }
    of_a[1].start();
    let client = stray.client();
    eventually("its own cluster is back", START_LIMIT, || {
        client.put_bytes("/v1/kv/own", &[], Bytes::from_static(b"2"))
    })
    .await;
    leads.client().put_bytes("/v1/kv/own", &[], Bytes::from_static(b"2")).await.expect("it serves its cluster");
    let (raft, _) = of_b.client().get_json::<Value>("/v1/operator/raft/configuration", &[]).await.expect("its members");
    assert_eq!(raft["Servers"].as_array().map(Vec::len), Some(1), "the other cluster took it in: {raft}");

    // The same data under the seal key of another datacenter.
    of_b.terminate();
    std::fs::write(home.join("other.key"), [7; 32]).expect("a key");
    let other = format!("-hcl=seal_key_file = \"{}\"", home.join("other.key").display());
    let mut of_b = server(home, "b", &b, &[other]);
    of_b.start();
    until_refused(&mut of_b).await;
    let text = of_b.log();
    assert!(text.contains("this cluster's secrets are sealed with the key"), "{text}");
    assert!(text.contains("give every server of the datacenter the same seal_key_file"), "{text}");
}

/// Waits until the log holds `message`, and returns it.
async fn eventually_logged(agent: &Agent, message: &str) -> String {
    eventually("it is in the log", START_LIMIT, || async {
        let text = agent.log();
        if text.contains(message) { Ok(text) } else { Err(text) }
    })
    .await
}

pub(crate) const MANAGEMENT: &str = "3fc1a2a4-0000-4000-8000-000000000001";

/// Returns the status and body of an error response.
pub(crate) fn error_response(response: Result<Bytes, ClientError>) -> (u16, String) {
    match response {
        Err(ClientError::Status { status, body }) => (status, body),
        other => panic!("expected an error response: {other:?}"),
    }
}

#[tokio::test]
async fn rejected_requests_return_consul_errors_and_change_nothing() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let acl = format!(
        "-hcl=acl {{ enabled = true default_policy = \"deny\" tokens {{ initial_management = \"{MANAGEMENT}\" }} }}"
    );
    let mut agent = server(directory.path(), "s1", &next_address(), &["-bootstrap-expect=1".to_owned(), acl]);
    agent.start();
    let manager = agent.client_with(Some(MANAGEMENT));
    eventually("a write succeeds", START_LIMIT, || manager.put_bytes("/v1/kv/a", &[], Bytes::from_static(b"one")))
        .await;
    let (anonymous, stranger) = (agent.client(), agent.client_with(Some("nobody's")));
    let put = async |client: &Client, path: &str, body: &str| {
        error_response(client.put_bytes(path, &[], Bytes::copy_from_slice(body.as_bytes())).await)
    };
    let missing = |permission: &str| {
        let explained = "The anonymous token is used implicitly when a request does not specify a token.";
        (403, format!("Permission denied: anonymous token lacks permission {permission}. {explained}"))
    };
    assert_eq!(put(&anonymous, "/v1/kv/a", "two").await, missing("'key:write' on \"a\""));
    let service = r#"{"Name":"web"}"#;
    assert_eq!(put(&anonymous, "/v1/agent/service/register", service).await, missing("'service:write' on \"web\""));
    assert_eq!(put(&stranger, "/v1/kv/a", "two").await, (403, "ACL not found".to_owned()));
    let (status, text) = put(&manager, "/v1/kv/a", &"x".repeat(600_000)).await;
    assert!(
        status == 413 && text.starts_with("Request body(600000 bytes) too large, max size: 524288 bytes."),
        "{text}"
    );
    let (status, text) = put(&manager, "/v1/agent/service/register", "{\"Name\":\"a\\u0001b\"}").await;
    assert_eq!((status, text.as_str()), (400, "a service name \"a\\u{1}b\" contains a control character"));
    let node = r#"{"Node":"bad\u0001node","Address":"192.0.2.1"}"#;
    let (status, text) = put(&manager, "/v1/catalog/register", node).await;
    assert!(status == 400 && text.contains("a node name \"bad\\u{1}node\" contains a control character"), "{text}");
    let (status, text) = put(&manager, "/v1/kv/a?dc=nowhere", "two").await;
    assert_eq!((status, text.as_str()), (500, "No path to datacenter"));

    let (metrics, _) = manager.get_bytes("/v1/agent/metrics", &[("format", "prometheus")]).await.expect("metrics");
    let metrics = String::from_utf8_lossy(&metrics);
    let resolved = metrics.lines().find_map(|line| line.strip_prefix("consul_acl_ResolveToken_count "));
    assert!(resolved.is_some_and(|count| count != "0"), "every token was looked up: {resolved:?}");

    let (value, _) = manager.get_bytes("/v1/kv/a", &[("raw", "")]).await.expect("the value");
    assert_eq!(&value[..], b"one", "a refused write left something");
    let (services, _) = manager.get_json::<Value>("/v1/agent/services", &[]).await.expect("the services");
    assert_eq!(services, serde_json::json!({}), "a refused registration left something");
    let (nodes, _) = manager.get_json::<Vec<Value>>("/v1/catalog/nodes", &[]).await.expect("the nodes");
    // The agent itself may not be there yet.
    assert!(nodes.iter().all(|node| node["Node"] == "s1"), "a refused registration left something: {nodes:?}");
}
