//! A server starts on the directories that the binary of each release left behind after `kill -9`.
//!
//! `golden/VERSION.tar.gz` holds the data directory, the keys that the release generated for it, and its responses.
//! With `LICTOR_BLESS=1` and the release's binary, a missing archive is written.

use std::fs;
use std::path::Path;
use std::process::Command;

use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::released::{Release, V0_1_0, V0_2_0, V0_3_0};
use lictor_tests::{Agent, eventually, http, tools};
use serde_json::Value;

const RESPONSES: &str = "responses.json";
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

async fn check(release: Release) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("cluster/golden/{}.tar.gz", release.version));
    if std::env::var_os("LICTOR_BLESS").is_some() && !archive.exists() {
        write(release, &archive).await;
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    // The server generates these again. The archive's would expire one day.
    tar(directory.path(), "-xzf", &archive, &["--exclude=ca.*", "--exclude=server.crt", "--exclude=server.key"]);
    let released = fs::read(directory.path().join(RESPONSES)).expect("the release's responses");
    let mut server = server(directory.path());
    server.start();
    assert_contains(&read_all(&server).await, &serde_json::from_slice(&released).expect("JSON"));
    // Signing needs the sealed key of the mesh CA.
    assert_eq!(send(&server, "GET", "agent/connect/ca/leaf/web", "").await["Service"], "web");
    assert_eq!(send(&server, "PUT", "kv/app/b", "two").await, true);
}

async fn write(release: Release, archive: &Path) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut server = server(directory.path());
    server.use_binary(&release.binary());
    server.start();
    send(&server, "GET", "agent/connect/ca/leaf/web", "").await;
    for (path, body, _) in DATA {
        send(&server, "PUT", path, body).await;
    }
    fs::write(directory.path().join(RESPONSES), read_all(&server).await.to_string()).expect("a file");
    server.kill();
    tar(directory.path(), "-czSf", archive, &["--exclude=./s1.log", "."]);
}

fn server(directory: &Path) -> Agent {
    crate::server(directory, "s1", &next_address(), &["-bootstrap-expect=1".into()])
}

fn tar(directory: &Path, mode: &str, archive: &Path, members: &[&str]) {
    let mut tar = Command::new("tar");
    tools::captured(tar.current_dir(directory).arg(mode).arg(archive).args(members), START_LIMIT).expect("tar");
}

async fn read_all(server: &Agent) -> Value {
    let mut responses = vec![send(server, "GET", "connect/ca/roots", "").await["TrustDomain"].take()];
    for (_, _, path) in DATA {
        responses.push(send(server, "GET", path, "").await);
    }
    responses.into()
}

async fn send(server: &Agent, method: &str, path: &str, body: &str) -> Value {
    let request = format!("{method} /v1/{path}");
    eventually(&request, START_LIMIT, async || {
        let response = http::send(&format!("{}:8500", server.address), "", &request, body).await;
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
