//! A server starts on the directories that the binary of each release left behind after `kill -9`.
//!
//! `golden/VERSION.tar.gz` holds the data directory, the keys that the release generated for it, and its responses.
//! With `LICTOR_BLESS=1` and the release's binary, a missing archive is written. From 0.6.0 on, that takes 16 minutes.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lictor_tests::company::Company;
use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::released::{Release, V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0};
use lictor_tests::{Agent, eventually, http, tools};
use serde_json::{Value, json};

const RESPONSES: &str = "responses.json";
/// The root certificate of the company that has signed the mesh CA.
const COMPANY_ROOT: &str = "company.pem";
/// The management token, for the releases whose data has ACLs.
const TOKEN: &str = "5e1c0a7d-0000-4000-8000-000000000001";
/// A path to write, the body, and the path that reads it back.
const DATA: [(&str, &str, &str); 5] = [
    ("kv/app/a?flags=7", "one", "kv/app/a"),
    (
        "catalog/register",
        r#"{"Node": "external", "Address": "192.0.2.1", "Service": {"Service": "db", "Port": 5432, "Tags": ["v1"]}}"#,
        "catalog/service/db",
    ),
    ("config", r#"{"Kind": "service-defaults", "Name": "db", "Protocol": "http"}"#, "config/service-defaults/db"),
    (
        "config",
        r#"{"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Action": "deny"}]}"#,
        "config/service-intentions/db",
    ),
    // The agent's journal holds this one.
    ("agent/service/register", r#"{"Name": "web", "Port": 80, "Meta": {"team": "a"}}"#, "agent/services"),
];
/// What [`use_features_of_0_4_0`] stores: the path that reads it, and a part of the response that stays the same.
const FEATURES_OF_0_4_0: [(&str, &str); 10] = [
    ("peering/west", "/ID"),
    ("peering/west", "/Meta"),
    ("health/service/imported?peer=west", "/0"),
    ("config/exported-services/default", "/Services"),
    ("config/service-intentions/exported", "/Sources"),
    ("connect/ca/issuer", "/NotAfter"),
    ("connect/ca/roots", "/ActiveRootID"),
    ("acl/auth-method/sso", "/Config"),
    ("changes?kind=kv", "/Changes"),
    ("changes?kind=intention", "/Changes"),
];
/// What 0.5.0 adds, like [`DATA`]: the CA's configuration as it was written, and a claimed user in the history.
const DATA_OF_0_5_0: [(&str, &str, &str); 2] = [
    (
        "connect/ca/configuration",
        r#"{"Provider": "external", "Config": {"leaf_cert_ttl": "4320m"}}"#,
        "connect/ca/configuration",
    ),
    (
        "acl/policy?applied-by=deployer",
        r#"{"Name": "readers", "Rules": "operator = \"read\""}"#,
        "acl/policy/name/readers",
    ),
];
/// What 0.6.0 adds to the log, like [`DATA`]: a source with ports, and a peer's intention with its request ID.
const DATA_OF_0_6_0: [(&str, &str, &str); 2] = [
    (
        "config",
        r#"{"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "allow", "Ports": ["grpc", 9102]}]}"#,
        "config/service-intentions/api",
    ),
    (
        "config",
        r#"{"Kind": "service-intentions", "Name": "mail", "Sources": [{"Name": "web", "Peer": "west", "Action": "deny"}]}"#,
        "config/service-intentions/mail",
    ),
];
/// Its value is too large for a log entry of 0.5.0.
const LARGE_KEY: &str = "kv/large";
/// A key of the second prefix is deleted and reaped, which must not change the index of the first.
const PREFIXES: [&str; 2] = ["quiet", "reaped"];
/// A little more than the age at which a tombstone is reaped.
const TOMBSTONE_AGE: Duration = Duration::from_secs(15 * 60 + 5);
/// The lowest `raft_snapshot_threshold`.
const SNAPSHOT_THRESHOLD: usize = 16;

#[tokio::test]
async fn data_of_0_1_0_opens() {
    check(V0_1_0).await;
}

#[tokio::test]
async fn data_of_0_2_0_opens() {
    check(V0_2_0).await;
}

#[tokio::test]
async fn data_of_0_3_0_opens() {
    check(V0_3_0).await;
}

#[tokio::test]
async fn data_of_0_4_0_opens() {
    check(V0_4_0).await;
}

#[tokio::test]
async fn data_of_0_5_0_opens() {
    check(V0_5_0).await;
}

#[tokio::test]
async fn data_of_0_6_0_opens() {
    check(V0_6_0).await;
}

async fn check(release: Release) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("cluster/golden/{}.tar.gz", release.version));
    if std::env::var_os("LICTOR_BLESS").is_some() && !archive.exists() {
        write(release, &archive).await;
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    // The server generates these again. The archive's would expire one day.
    tar(directory.path(), "-xzf", &archive, &["--exclude=ca.*", "--exclude=server.crt", "--exclude=server.key"]);
    let released = fs::read(directory.path().join(RESPONSES)).expect("the release's responses");
    // 0.4.0 returned a token's description as if it were verified. The same value must now be in the field for claims.
    let released = String::from_utf8_lossy(&released).parse::<Value>().expect("JSON").to_string();
    let [wrong, corrected] =
        ["Identity", "TokenDescription"].map(|field| format!(r#""{field}":"Initial Management Token""#));
    let released = released.replace(&wrong, &corrected).parse().expect("JSON");

    let mut server = server(release, directory.path(), "s1", &[]);
    server.start();
    assert_contains(&read_all(release, &server).await, &released);

    // Signing needs the sealed key of the mesh CA.
    let leaf = send(&server, "GET", "agent/connect/ca/leaf/web", "").await;
    assert_eq!(leaf["Service"], "web");
    if has_features_of_0_4_0(release) {
        let root = fs::read_to_string(directory.path().join(COMPANY_ROOT)).expect("the company's root");
        let chain = leaf["CertPEM"].as_str().expect("a chain");
        Company::new("").verify(chain, Some(&root)).expect("the issuer's chain leads to that root");
    }
    assert_eq!(send(&server, "PUT", "kv/app/b", "two").await, true);
}

async fn write(release: Release, archive: &Path) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let frequent_snapshots = format!("-hcl=raft_snapshot_threshold = {SNAPSHOT_THRESHOLD}");
    let flags = if has_features_of_0_6_0(release) { vec![frequent_snapshots] } else { Vec::new() };
    let mut server = start_release(release, directory.path(), "s1", &flags);
    send(&server, "GET", "agent/connect/ca/leaf/web", "").await;

    if has_features_of_0_4_0(release) {
        use_features_of_0_4_0(release, &server, directory.path()).await;
    }
    if has_features_of_0_6_0(release) {
        snapshot_a_reaped_prefix(&server).await;

        // Without further snapshots, the remaining writes are only in the log.
        server.kill();
        server = start_release(release, directory.path(), "s1", &[]);
        send(&server, "PUT", LARGE_KEY, &"v".repeat(1_500_000)).await;
    }
    for (path, body, _) in data(release) {
        send(&server, "PUT", path, body).await;
    }

    let responses = read_all(release, &server).await;
    fs::write(directory.path().join(RESPONSES), responses.to_string()).expect("a file");
    server.kill();
    tar(directory.path(), "-czSf", archive, &["--exclude=./s1.log", "."]);
}

/// Stores a peering with an import, an outside issuer and an OIDC method. The history records them by itself.
async fn use_features_of_0_4_0(release: Release, server: &Agent, directory: &Path) {
    let peer_directory = tempfile::tempdir().expect("a temporary directory");
    let peer = start_release(release, peer_directory.path(), "peer", &[]);
    let imported = json!({"Node": "far", "Address": "192.0.2.2", "Service": {"Service": "imported", "Port": 80}});
    send(&peer, "PUT", "catalog/register", &imported.to_string()).await;

    // The archived server accepts, so that it dials no old address when it starts again.
    let [east, west] = [server, &peer].map(|agent| Api::of(agent).with_token(TOKEN));
    let token = east.ok("POST /v1/peering/token", json!({"PeerName": "west", "Meta": {"team": "a"}})).await;
    west.ok("POST /v1/peering/establish", json!({"PeerName": "east", "PeeringToken": token["PeeringToken"]})).await;
    east.export("west", &["exported"]).await;
    west.export("east", &["imported"]).await;
    east.until("/v1/health/service/imported?peer=west", |instances| instances[0].is_object()).await;
    let sources = json!([{"Name": "web", "Peer": "west", "Action": "allow"}]);
    east.ok("PUT /v1/config", json!({"Kind": "service-intentions", "Name": "exported", "Sources": sources})).await;

    // A golden file never changes, so these certificates last for decades.
    let company = Company::new("-days 36500");
    company.sign(&server.address, "-days 36000").expect("the issuer's chain is accepted");
    east.until("/v1/connect/ca/issuer", |issuer| issuer["Installing"] == false && issuer["NotAfter"] != "").await;
    fs::write(directory.join(COMPANY_ROOT), company.shell("", "cat root.crt").expect("its root")).expect("a file");

    let config = json!({
        "OIDCDiscoveryURL": "https://login.test", "OIDCClientID": "lictor", "OIDCClientSecret": "sealed in the log",
        "AllowedRedirectURIs": ["http://localhost:8550/oidc/callback"], "ListClaimMappings": {"groups": "groups"},
    });
    east.ok("PUT /v1/acl/auth-method", json!({"Name": "sso", "Type": "oidc", "Config": config})).await;
}

/// Leaves a snapshot with the index of a reaped prefix, and with the outcomes of the extended writes so far.
async fn snapshot_a_reaped_prefix(server: &Agent) {
    for key in ["quiet/a", "reaped/a", "reaped/b"] {
        send(server, "PUT", &format!("kv/{key}"), "").await;
    }
    send(server, "DELETE", "kv/reaped/b", "").await;
    // No response shows whether a tombstone still exists.
    tokio::time::sleep(TOMBSTONE_AGE).await;

    // The first write reaps it, and the others cause a snapshot.
    send(server, "PUT", "kv/clock/now", "").await;
    let reaped_at = prefix_index(server, "clock").await;
    for count in 0..SNAPSHOT_THRESHOLD {
        send(server, "PUT", "kv/clock/now", &count.to_string()).await;
    }

    eventually("a snapshot without the tombstone", START_LIMIT, async || {
        let raft = send(server, "GET", "agent/self", "").await["Stats"]["raft"].take();
        let covered = raft["last_snapshot_index"].as_str().and_then(|index| index.parse::<u64>().ok());
        if covered >= Some(reaped_at) { Ok(()) } else { Err(raft.to_string()) }
    })
    .await;
}

fn data(release: Release) -> Vec<(&'static str, &'static str, &'static str)> {
    let mut data = Vec::from(DATA);
    if has_features_of_0_5_0(release) {
        data.extend(DATA_OF_0_5_0);
    }
    if has_features_of_0_6_0(release) {
        data.extend(DATA_OF_0_6_0);
    }
    data
}

fn has_features_of_0_6_0(release: Release) -> bool {
    has_features_of_0_5_0(release) && release != V0_5_0
}

fn has_features_of_0_5_0(release: Release) -> bool {
    has_features_of_0_4_0(release) && release != V0_4_0
}

fn has_features_of_0_4_0(release: Release) -> bool {
    ![V0_1_0, V0_2_0, V0_3_0].contains(&release)
}

fn start_release(release: Release, directory: &Path, name: &str, flags: &[String]) -> Agent {
    let mut server = server(release, directory, name, flags);
    server.use_binary(&release.binary());
    server.start();
    server
}

fn server(release: Release, directory: &Path, name: &str, flags: &[String]) -> Agent {
    let mut arguments = vec!["-bootstrap-expect=1".to_owned()];
    arguments.extend_from_slice(flags);
    // An auth method needs ACLs.
    if has_features_of_0_4_0(release) {
        arguments.push(format!(
            r#"-hcl=acl {{ enabled = true default_policy = "allow" tokens {{ initial_management = "{TOKEN}" }} }}"#
        ));
    }
    if has_features_of_0_6_0(release) {
        arguments.push("-hcl=limits { kv_max_value_size = 2097152 }".to_owned());
    }

    crate::server(directory, name, &next_address(), &arguments)
}

fn tar(directory: &Path, mode: &str, archive: &Path, members: &[&str]) {
    let mut tar = Command::new("tar");
    tools::captured(tar.current_dir(directory).arg(mode).arg(archive).args(members), START_LIMIT).expect("tar");
}

async fn read_all(release: Release, server: &Agent) -> Value {
    let mut responses = vec![send(server, "GET", "connect/ca/roots", "").await["TrustDomain"].take()];
    for (_, _, path) in data(release) {
        responses.push(send(server, "GET", path, "").await);
    }

    if has_features_of_0_4_0(release) {
        for (path, pointer) in FEATURES_OF_0_4_0 {
            let response = send(server, "GET", path, "").await;
            responses.push(response.pointer(pointer).unwrap_or_else(|| panic!("{path} lacks {pointer}")).clone());
        }
    }
    if has_features_of_0_5_0(release) {
        responses.push(send(server, "GET", "changes?kind=acl-policy", "").await["Changes"].take());
    }
    if has_features_of_0_6_0(release) {
        responses.push(send(server, "GET", LARGE_KEY, "").await);
        for prefix in PREFIXES {
            responses.push(prefix_index(server, prefix).await.into());
        }
    }
    responses.into()
}

/// The index on which a watch of the keys under `prefix` blocks.
async fn prefix_index(server: &Agent, prefix: &str) -> u64 {
    let request = format!("GET /v1/kv/{prefix}/?keys");
    let response = http::send(&format!("{}:8500", server.address), TOKEN, &request, "").await.expect("a response");
    assert_eq!(response.status, 200, "{request}: {}", response.body);

    response.header("X-Consul-Index").and_then(|index| index.parse().ok()).expect("an index")
}

async fn send(server: &Agent, method: &str, path: &str, body: &str) -> Value {
    let request = format!("{method} /v1/{path}");
    eventually(&request, START_LIMIT, async || {
        let response = http::send(&format!("{}:8500", server.address), TOKEN, &request, body).await;
        match response.map_err(|error| format!("{error}\n{}", server.log_tail()))? {
            response if response.status == 200 => Ok(serde_json::from_str(&response.body).unwrap_or_default()),
            response => Err(response.body),
        }
    })
    .await
}

/// A later release may add fields to a response.
fn assert_contains(current: &Value, released: &Value) {
    match (current, released) {
        (_, Value::Object(fields)) => fields.iter().for_each(|(name, value)| assert_contains(&current[name], value)),
        (Value::Array(current), Value::Array(released)) if current.len() == released.len() => {
            current.iter().zip(released).for_each(|(current, released)| assert_contains(current, released));
        }
        _ => assert_eq!(current, released),
    }
}
