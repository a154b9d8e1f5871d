//! A server starts on the directories that the binary of each release left behind after `kill -9`.
//!
//! `golden/VERSION.tar.gz` holds the data directory, the keys that the release generated for it, and its responses.
//! With `LICTOR_BLESS=1` and the release's binary, a missing archive is written.

use std::fs;
use std::path::Path;
use std::process::Command;

use lictor_tests::company::Company;
use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::released::{Release, V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0};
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

    let mut server = server(release, directory.path(), "s1");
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
    let mut server = server(release, directory.path(), "s1");
    server.use_binary(&release.binary());
    server.start();
    send(&server, "GET", "agent/connect/ca/leaf/web", "").await;

    if has_features_of_0_4_0(release) {
        use_features_of_0_4_0(release, &server, directory.path()).await;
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
    let mut peer = self::server(release, peer_directory.path(), "peer");
    peer.use_binary(&release.binary());
    peer.start();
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

fn data(release: Release) -> Vec<(&'static str, &'static str, &'static str)> {
    if has_features_of_0_5_0(release) { [&DATA[..], &DATA_OF_0_5_0].concat() } else { DATA.into() }
}

fn has_features_of_0_5_0(release: Release) -> bool {
    has_features_of_0_4_0(release) && release != V0_4_0
}

fn has_features_of_0_4_0(release: Release) -> bool {
    ![V0_1_0, V0_2_0, V0_3_0].contains(&release)
}

fn server(release: Release, directory: &Path, name: &str) -> Agent {
    let mut arguments = vec!["-bootstrap-expect=1".to_owned()];
    // An auth method needs ACLs.
    if has_features_of_0_4_0(release) {
        arguments.push(format!(
            r#"-hcl=acl {{ enabled = true default_policy = "allow" tokens {{ initial_management = "{TOKEN}" }} }}"#
        ));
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
    responses.into()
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
