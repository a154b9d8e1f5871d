//! The manual's configuration for Keycloak, with a real one.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use lictor_tests::child::{self, Process};
use lictor_tests::{eventually, tools};
use serde_json::{Value, json};

use super::provider::{CLIENT_ID, CLIENT_SECRET, merged};
use super::{Mesh, REDIRECT, assert_fails, from_manual, parameter};

const VERSION: &str = "26.7.3";
const LIMIT: Duration = Duration::from_secs(400);

/// The archive from Maven Central. The first call downloads it.
fn archive() -> PathBuf {
    let directory = child::cache().join("tools");
    let archive = directory.join(format!("keycloak-quarkus-dist-{VERSION}.tar.gz"));
    if !archive.exists() {
        let artifact = format!("-Dartifact=org.keycloak:keycloak-quarkus-dist:{VERSION}:tar.gz");
        let output = format!("-DoutputDirectory={}", directory.display());
        tools::run(Command::new("mvn").args(["-q", "dependency:copy", &artifact, &output]), LIMIT).expect("Maven");
    }
    archive
}

/// The manual's client and mapper. `ann` is in the group `ops`.
fn realm() -> Value {
    let mapper = json!({
        "name": "groups", "protocol": "openid-connect", "protocolMapper": "oidc-group-membership-mapper",
        "config": {"claim.name": "groups", "full.path": "true", "id.token.claim": "true"},
    });
    let user = |name: &str, groups: &[&str]| {
        json!({
            "username": name, "enabled": true, "firstName": name, "lastName": name, "groups": groups,
            "email": format!("{name}@example.test"), "emailVerified": true,
            "credentials": [{"type": "password", "value": "any"}],
        })
    };
    json!({
        "realm": "company", "enabled": true,
        "groups": [{"name": "ops"}, {"name": "sales", "subGroups": [{"name": "ops"}]}],
        "users": [user("ann", &["/ops"]), user("bob", &["/sales/ops"])],
        "clients": [
            {"clientId": CLIENT_ID, "secret": CLIENT_SECRET, "redirectUris": [REDIRECT], "protocolMappers": [mapper]},
        ],
    })
}

/// Fills in the login form, as a browser would.
async fn log_in(mesh: &Mesh, user: &str) -> Result<Value, String> {
    let curl = |arguments: &[&str]| {
        tools::captured(Command::new("curl").args(["-sSi", "--noproxy", "*"]).args(arguments), LIMIT)
    };

    let form = curl(&[&mesh.auth_url().await?])?;
    let action = form.split_once("action=\"").and_then(|(_, rest)| rest.split('"').next()).ok_or(form.clone())?;
    // They are marked as secure, so curl would drop them without TLS.
    let cookies = Vec::from_iter(headers(&form, "set-cookie").filter_map(|cookie| cookie.split(';').next()));

    let fields = format!("username={user}&password=any");
    let response = curl(&["-b", &cookies.join("; "), "-d", &fields, &action.replace("&amp;", "&")])?;
    let redirect = headers(&response, "location").find(|url| url.starts_with(REDIRECT)).ok_or(response.clone())?;
    mesh.finish(&parameter(redirect, "state"), &parameter(redirect, "code")).await
}

fn headers<'a>(response: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let headers = response.lines().filter_map(|line| line.split_once(": "));
    headers.filter(move |(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Maven and Java, and starts Keycloak: left to --full"]
async fn configuration_of_the_manual_admits_only_its_group() {
    let directory = tempfile::tempdir().expect("a directory");
    let home = directory.path();
    let mut unpack = Command::new("tar");
    tools::run(unpack.current_dir(home).args(["--strip-components=1", "-xf"]).arg(archive()), LIMIT).expect("tar");
    std::fs::create_dir_all(home.join("data/import")).expect("a directory");
    std::fs::write(home.join("data/import/company-realm.json"), realm().to_string()).expect("a file");

    let address = child::free_address();
    let flags = format!("start-dev --import-realm --http-host={} --http-port={}", address.ip(), address.port());
    let _keycloak = Process::start("keycloak", Command::new(home.join("bin/kc.sh")).args(flags.split(' ')));

    let mesh = Mesh::start("127.0.0.1", &[]).await;
    let (config, selector) = from_manual("Keycloak");
    let issuer = json!({"OIDCDiscoveryURL": format!("http://{address}/realms/company")});
    mesh.configure(&merged(config, &issuer), selector).await.expect("a method");
    eventually("Keycloak", LIMIT, || mesh.auth_url()).await;

    let token = log_in(&mesh, "ann").await.expect("a member");
    assert_eq!(mesh.actor_of(&token).await["Identity"], "ann@example.test via sso");
    assert_fails(log_in(&mesh, "bob").await, "no binding rule");
}
