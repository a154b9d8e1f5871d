//! `lictor gateway` beside a server. The test writes the rows, as the operator would.

mod logins;

use std::convert::Infallible;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use bytes::Bytes;
use hyper::Response;
use hyper_util::rt::TokioIo;
use lictor_identity::{SealKey, ServerCa, ServerCertificateRequest};
use lictor_pod::gateway::{HEALTH_PORT, READY_PATH, STARTED_PATH, revision_of};
use lictor_runtime::{Clock, SystemClock, SystemRng, Tasks};
use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{Agent, eventually, http, tools};
use lictor_types::route_table::Scope;
use serde_json::{Value, json};
use tokio::net::TcpListener;

const UID: &str = "gateway-uid";
const CERTIFICATE: &str = "shop/tls";
const HOST: &str = "shop.example.test";
const PORT: u16 = 8443;

struct Fixture {
    gateway: Child,
    server: Agent,
    address: String,
    key: SealKey,
    directory: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = |name: &str| directory.path().join(name).display().to_string();
        let arguments = ["-server", "-bootstrap-expect=1", "-log-level=debug", &format!("-data-dir={}", file("data"))];
        let mut server = Agent::new(directory.path(), "s1", next_address(), &arguments.map(String::from));
        server.start();
        let request = json!({"Services": ["edge"]});
        let create = async || server.client().put_json::<_, Value>("/v1/operator/join-token", &[], &request).await;
        let token = eventually("the server creates a join token", START_LIMIT, create).await;
        std::fs::write(file("token"), token["SecretID"].as_str().expect("a secret")).expect("a file");
        let (key, address) = (SealKey::generate(&SystemRng).expect("a key"), next_address());
        std::fs::write(file("key"), key.to_base64().as_bytes()).expect("a file");
        let log = File::create(file("gateway.log")).expect("a log file");
        let mut command = Command::new(lictor());
        command.args(["gateway", "-service=edge", "-node=edge-0", "-log-level=debug", "-accept-seconds=600"]).args([
            format!("-bind={address}"),
            format!("-advertise={address}"),
            format!("-health-address={address}:{HEALTH_PORT}"),
            format!("-server-address={}:8300", server.address),
            format!("-ca-file={}", file("state/lictor/loopback/ca.crt")),
            format!("-login-token-file={}", file("token")),
            format!("-key-file={}", file("key")),
        ]);
        let gateway = command.stdout(log.try_clone().expect("a handle")).stderr(log).spawn().expect("lictor starts");
        Self { gateway, server, address, key, directory }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.file("gateway.log")).unwrap_or_default()
    }

    async fn put(&self, row: &str, value: Value) {
        let path = format!("/v1/kv/{}", Scope::gateway("edge").key(row));
        let put = async || self.server.client().put_bytes(&path, &[], Bytes::from(value.to_string())).await;
        eventually("the server stores a row", START_LIMIT, put).await;
    }

    /// Publishes a certificate of a new CA, which alone `curl` trusts from now on. Returns its private key, as PEM and
    /// as it is stored.
    async fn renew_certificate(&self) -> (String, String) {
        let ca = ServerCa::create("dc1", "consul", SystemClock.now()).expect("a CA");
        std::fs::write(self.file("roots.pem"), ca.certificate_pem()).expect("a file");
        let mut request = ServerCertificateRequest::new("dc1", "consul");
        request.dns_names.push(HOST.into());
        let issued = ca.sign_server(&request, SystemClock.now()).expect("a certificate");
        let sealed = self.key.seal_private_key(issued.key_pem.as_bytes(), UID, CERTIFICATE).expect("a sealed key");
        let row = json!({"id": CERTIFICATE, "chain": issued.chain_pem, "sealed_key": sealed});
        self.put(&format!("certificate/{CERTIFICATE}"), row).await;
        (issued.key_pem.to_string(), sealed)
    }

    /// Routes `/NAME` to a new application that responds with `name`.
    async fn add_route(&self, name: &'static str) {
        let listener = TcpListener::bind((next_address(), 0)).await.expect("a free port");
        let address = listener.local_addr().expect("its address");
        let service =
            hyper::service::service_fn(move |_| async move { Ok::<_, Infallible>(Response::new(name.to_owned())) });
        let tasks = Tasks::new();
        tasks.clone().spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let serving =
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                tasks.spawn(async move { drop(serving.await) });
            }
        });
        self.route_to(name, address, json!([])).await;
    }

    /// Routes `/NAME` through `filters` to `address`.
    async fn route_to(&self, name: &str, address: SocketAddr, filters: Value) {
        let id = format!("Service/shop/{name}/80");
        let groups = json!([{"port": address.port(), "addresses": [address.ip()]}]);
        self.put(&format!("backend/{id}"), json!({"id": id, "target": {"type": "Endpoints", "value": groups}})).await;
        let rule = json!({"matches": [{"PathPrefix": format!("/{name}")}], "filters": filters,
            "backends": [{"backend": id, "weight": 1}]});
        let id = format!("HTTPRoute/shop/{name}");
        self.put(&format!("route/{id}"), json!({"id": id, "attachments": [{"listener": "https"}], "rules": [rule]}))
            .await;
    }

    async fn put_header(&self, revision: &str) {
        let listener = json!({"name": "https", "port": PORT, "protocol": "Https", "certificates": [CERTIFICATE]});
        self.put("header", json!({"revision": revision, "uid": UID, "listeners": [listener]})).await;
    }

    /// Waits until a GET of `path` by HTTPS has a body and status that end with `expected`.
    async fn responds(&self, path: &str, expected: &str) {
        eventually(&format!("{path} returns {expected}"), START_LIMIT, async || match self.curl(path, &[]) {
            Ok(output) if output.ends_with(expected) => Ok(()),
            other => Err(format!("{other:?}\n{}", self.log())),
        })
        .await;
    }

    /// Returns the body and the status of a GET of `path` by HTTPS.
    fn curl(&self, path: &str, options: &[&str]) -> Result<String, String> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "5", "--write-out", " %{http_code}"]);
        curl.args(["--resolve", &format!("{HOST}:{PORT}:{}", self.address), "--cacert"]).arg(self.file("roots.pem"));
        tools::captured(curl.args(options).arg(format!("https://{HOST}:{PORT}{path}")), START_LIMIT)
    }

    async fn probe(&self, path: &str, status: u16, part: &str) {
        eventually(&format!("{path} returns {status} with {part:?}"), START_LIMIT, async || {
            let response = http::send(&format!("{}:{HEALTH_PORT}", self.address), "", &format!("GET {path}"), "").await;
            match response.map(|it| (it.status, it.body)) {
                Ok((got, body)) if got == status && body.contains(part) => Ok(()),
                other => Err(format!("{other:?}\n{}", self.log())),
            }
        })
        .await;
    }

    /// Waits until the catalog's passing checks of the gateway report exactly these revisions.
    async fn reports(&self, expected: &[&str]) {
        eventually(&format!("the catalog has the revisions {expected:?}"), START_LIMIT, async || {
            let read = self.server.client().get_json::<Vec<Value>>("/v1/health/checks/edge", &[]).await;
            let (checks, _) = read.map_err(|error| error.to_string())?;
            let passing = checks.iter().filter(|check| check["Status"] == "passing");
            let revisions: Vec<_> = passing.filter_map(|check| revision_of(check["Output"].as_str()?)).collect();
            if revisions == expected { Ok(()) } else { Err(format!("{checks:?}\n{}", self.log())) }
        })
        .await;
    }

    fn terminate(&self) {
        tools::captured(Command::new("kill").arg(self.gateway.id().to_string()), START_LIMIT).expect("a signal");
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.gateway.kill();
        let _ = self.gateway.wait();
    }
}

/// The contents of all files below `directory`.
fn contents(directory: &Path) -> Vec<u8> {
    let paths = std::fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path());
    // The server may have removed a file meanwhile.
    paths
        .flat_map(|path| if path.is_dir() { contents(&path) } else { std::fs::read(path).unwrap_or_default() })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_follows_its_rows_outlives_the_servers_and_accepts_while_it_leaves() {
    let mut fixture = Fixture::start().await;
    fixture.probe(STARTED_PATH, 200, "").await;
    fixture.renew_certificate().await;
    fixture.add_route("a").await;
    fixture.probe(READY_PATH, 503, "waiting for the routes of gateway/edge").await;
    fixture.put_header("1").await;
    fixture.probe(READY_PATH, 200, "").await;
    fixture.reports(&["1"]).await;
    // Only the check's output changes.
    fixture.put_header("1.1").await;
    fixture.reports(&["1.1"]).await;
    fixture.responds("/a", "a 200").await;
    fixture.responds("/b", " 404").await;

    fixture.put("route/HTTPRoute/shop/a", json!("not a route")).await;
    fixture.add_route("b").await;
    fixture.renew_certificate().await;
    fixture.responds("/b", "b 200").await;
    fixture.responds("/a", "a 200").await;

    fixture.server.kill();
    fixture.responds("/b", "b 200").await;
    fixture.server.start();
    fixture.put_header("2").await;
    let row = format!("/v1/kv/{}", Scope::gateway("edge").key("route/HTTPRoute/shop/a"));
    fixture.server.client().delete(&row, &[]).await.expect("a deletion");
    fixture.responds("/a", " 404").await;
    fixture.reports(&["2"]).await;

    fixture.terminate();
    fixture.probe(READY_PATH, 503, "leaving").await;
    fixture.reports(&[]).await;
    fixture.responds("/b", "b 200").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn private_key_is_in_no_kv_entry_snapshot_or_log() {
    let fixture = Fixture::start().await;
    let (pem, sealed) = fixture.renew_certificate().await;
    fixture.add_route("a").await;
    fixture.put_header("1").await;
    fixture.responds("/a", "a 200").await;
    // A key that decrypts but does not parse must not reach the log through its error.
    let broken = fixture.key.seal_private_key(pem.replace("END", "").as_bytes(), UID, "shop/broken").expect("a key");
    let chain = std::fs::read_to_string(fixture.file("roots.pem")).expect("a certificate");
    fixture.put("certificate/shop/broken", json!({"id": "shop/broken", "chain": chain, "sealed_key": broken})).await;
    let is_logged = async || if fixture.log().contains("shop/broken") { Ok(()) } else { Err(fixture.log()) };
    eventually("the gateway logs the broken certificate", START_LIMIT, is_logged).await;

    let client = fixture.server.client();
    let path = format!("/v1/kv/{}", Scope::gateway("edge").key(&format!("certificate/{CERTIFICATE}")));
    let (entry, _) = client.get_bytes(&path, &[("raw", "")]).await.expect("the row");
    let (archive, _) = client.get_bytes("/v1/snapshot", &[]).await.expect("a snapshot");
    std::fs::write(fixture.file("snapshot.gz"), archive).expect("a file");
    tools::captured(Command::new("gzip").arg("-d").arg(fixture.file("snapshot.gz")), START_LIMIT).expect("an archive");
    let logs = (fixture.log() + &fixture.server.log()).into_bytes();
    // The first line of a key is mostly the same in all of them.
    let secret = &pem.lines().nth(2).expect("a line of the key")[..16];
    let as_numbers = format!("{:?}", secret.as_bytes());
    for (what, bytes, has_row) in [
        ("the KV entry", entry.to_vec(), true),
        ("the snapshot", std::fs::read(fixture.file("snapshot")).expect("the archive's content"), true),
        ("the raft log", contents(&fixture.file("data")), true),
        ("the logs", logs, false),
    ] {
        let content = String::from_utf8_lossy(&bytes);
        assert_eq!(content.contains(&sealed), has_row, "the encrypted key in {what}");
        assert!(!content.contains(secret) && !content.contains(as_numbers.trim_matches(['[', ']'])), "a key in {what}");
    }
}
