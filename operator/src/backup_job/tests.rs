//! The worker against a directory, and against one loopback server that fakes the servers, S3 and STS. The Kubernetes
//! tests use real ones.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use ::http::{Request, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::*;

/// The fake's responses by `METHOD /path`, and its requests. A PUT below `/bucket` sets the response of its GET.
#[derive(Default)]
struct Fake {
    responses: BTreeMap<String, (u16, String)>,
    /// `METHOD /path?query body`.
    requests: Vec<String>,
    /// The headers of the last request, by `METHOD /first-segment`.
    headers: BTreeMap<String, ::http::HeaderMap>,
    corrupts: bool,
}

struct Bench {
    directory: TempDir,
    listener: TcpListener,
    fake: Arc<Mutex<Fake>>,
    /// Whether the pod has EKS Pod Identity instead of web identity.
    has_pod_identity: bool,
}

impl Bench {
    async fn new() -> Self {
        let (directory, listener) = (TempDir::new().unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        std::fs::write(directory.path().join("token"), "a+jwt\n").unwrap();
        let bench = Self { directory, listener, fake: Arc::default(), has_pod_identity: false };
        bench.respond("GET /v1/snapshot", 200, "snapshot:key-1");
        bench.respond("GET /v1/acl/token/self", 200, "{}");
        bench
    }

    fn respond(&self, request: &str, status: u16, body: &str) {
        self.fake.lock().unwrap().responses.insert(request.to_owned(), (status, body.to_owned()));
    }

    fn requests(&self, prefix: &str) -> Vec<String> {
        self.fake.lock().unwrap().requests.iter().filter(|request| request.starts_with(prefix)).cloned().collect()
    }

    fn servers(&self) -> Servers {
        Servers { address: format!("http://{}", self.listener.local_addr().unwrap()), ca_pem: None }
    }

    fn s3(&self, credentials: &str) -> Value {
        let endpoint = self.servers().address;
        json!({ "s3": { "bucket": "bucket", "prefix": "/a b/", "endpoint": endpoint, "forcePathStyle": true, credentials: "x" } })
    }

    async fn save(&self, store: &Value) -> Result<Report, Problem> {
        self.run(store, Action::Save { servers: self.servers(), datacenter: "east".to_owned() }).await
    }

    async fn restore(&self, store: &Value, key: &str, sha256: Option<&str>, id: &str) -> Result<Report, Problem> {
        let snapshot =
            SnapshotRef { key: key.to_owned(), sha256: sha256.map(str::to_owned), seal_key_id: Some(id.to_owned()) };
        self.run(store, Action::Restore { servers: self.servers(), snapshot }).await
    }

    async fn run(&self, store: &Value, action: Action) -> Result<Report, Problem> {
        let path = self.directory.path();
        let variable = |name: &str| match name {
            "AWS_ROLE_ARN" if self.has_pod_identity => None,
            "AWS_CONTAINER_CREDENTIALS_FULL_URI" => Some(format!("{}/credentials", self.servers().address)),
            "AWS_WEB_IDENTITY_TOKEN_FILE" | "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE" => {
                Some(path.join("token").display().to_string())
            }
            name => Some(name.to_lowercase()),
        };
        let inspect = |path: &Path| match std::fs::read_to_string(path).unwrap().strip_prefix("snapshot:") {
            Some(id) => Ok(SnapshotInfo::new(42, (id != "consul").then(|| id.to_owned()))),
            None => Err("hash check failed".to_owned()),
        };
        let (volume, spool, ca_file) = (path.join("volume"), path.join("spool"), path.join("ca"));
        let backoff = Duration::ZERO;
        let worker = Worker { variable: &variable, inspect, clock: &SystemClock, volume, spool, ca_file, backoff };
        let task = Task { store: serde_json::from_value(store.clone()).unwrap(), action };
        tokio::select! {
            result = worker.run(&task) => result,
            () = self.serve() => unreachable!(),
        }
    }

    async fn serve(&self) {
        loop {
            let stream = TokioIo::new(self.listener.accept().await.unwrap().0);
            let service = hyper::service::service_fn(|request| handle_request(self.fake.clone(), request));
            let mut builder = hyper::server::conn::http1::Builder::new();
            // The test's assertions cover a client that goes away.
            let _ = builder.keep_alive(false).serve_connection(stream, service).await;
        }
    }
}

async fn handle_request(
    fake: Arc<Mutex<Fake>>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
    let (mut fake, path) = (fake.lock().unwrap(), head.uri.path());
    fake.requests.push(format!("{} {} {body}", head.method, head.uri));
    fake.headers.insert(format!("{} /{}", head.method, path.split('/').nth(1).unwrap()), head.headers.clone());
    let (status, string) = match fake.responses.get(&format!("{} {path}", head.method)).or(fake.responses.get("*")) {
        Some(response) => response.clone(),
        None if head.method == "GET" => (404, "<Error><Code>NoSuchKey</Code></Error>".to_owned()),
        None => (200, String::new()),
    };
    if head.method == "PUT" && path.starts_with("/bucket/") {
        let stored = if fake.corrupts { body + "!" } else { body };
        fake.responses.insert(format!("GET {path}"), (200, stored));
    }
    Ok(Response::builder().status(status).body(string.into()).unwrap())
}

#[tokio::test]
async fn snapshot_is_saved_restored_and_deleted_in_both_stores() {
    for is_s3 in [false, true] {
        let bench = Bench::new().await;
        let pvc = json!({ "pvc": { "claimName": "backups", "path": "a/b" } });
        let store = if is_s3 { bench.s3("credentialsSecretName") } else { pvc };
        let Report { key, sha256, index, size_bytes, .. } = bench.save(&store).await.unwrap();
        assert!(key.starts_with("east-2") && key.ends_with("Z-42.snap") && (index, size_bytes) == (42, 14), "{key}");
        bench.restore(&store, &key, Some(&sha256), "key-1").await.unwrap();
        assert_eq!(bench.requests("PUT /v1/snapshot"), ["PUT /v1/snapshot snapshot:key-1"]);
        let files = || std::fs::read_dir(bench.directory.path().join("volume/a/b")).map_or(0, Iterator::count);
        assert_eq!(files(), usize::from(!is_s3));
        bench.run(&store, Action::Delete { key: key.clone() }).await.unwrap();
        assert_eq!((files(), bench.requests(&format!("DELETE /bucket/a%20b/{key}?")).len()), (0, usize::from(is_s3)));
    }
}

#[tokio::test]
async fn unusable_snapshot_never_reaches_the_servers() {
    let bench = Bench::new().await;
    bench.respond("GET /bucket/a%20b/good", 200, "snapshot:key-1");
    bench.respond("GET /bucket/a%20b/bad", 200, "garbage");
    for (key, sha256, seal_key, reason) in [
        ("bad", None, "key-1", Reason::Corrupt),
        ("good", Some("of-another-file"), "key-1", Reason::Corrupt),
        ("good", None, "key-2", Reason::SealKeyMismatch),
        ("missing", None, "key-1", Reason::SnapshotNotFound),
        ("../a b/good", None, "key-1", Reason::StoreUnreachable),
    ] {
        let problem = bench.restore(&bench.s3("credentialsSecretName"), key, sha256, seal_key).await.unwrap_err();
        assert!(problem.reason == reason && problem.message.ends_with("nothing was changed"), "{key}: {problem:?}");
    }
    assert_eq!(bench.requests("PUT"), [""; 0]);
}

#[tokio::test]
async fn file_that_reads_back_differently_is_deleted() {
    let bench = Bench::new().await;
    bench.fake.lock().unwrap().corrupts = true;
    assert_eq!(bench.save(&bench.s3("credentialsSecretName")).await.unwrap_err().reason, Reason::Corrupt);
    assert_eq!(bench.requests("DELETE /bucket/").len(), 1);
}

#[tokio::test]
async fn only_transient_errors_are_retried_and_no_error_has_credentials() {
    for (status, attempts) in [(403, 1), (503, 4)] {
        let bench = Bench::new().await;
        let error =
            "<Error><Code>No</Code><Message>Why</Message><CanonicalRequest>aws_session_token</CanonicalRequest>";
        bench.respond("*", status, error);
        let Problem { reason, message } = bench.save(&bench.s3("credentialsSecretName")).await.unwrap_err();
        assert_eq!((reason, bench.requests("PUT /bucket/").len()), (Reason::StoreUnreachable, attempts));
        assert!(message.ends_with(&format!("status {status}: No: Why")) && !message.contains("aws_"), "{message}");
    }
}

#[tokio::test]
async fn web_identity_token_is_exchanged_for_credentials() {
    let bench = Bench::new().await;
    let granted = "<AccessKeyId>ID</AccessKeyId><SecretAccessKey>S</SecretAccessKey><SessionToken>T</SessionToken>";
    bench.respond("POST /", 200, granted);
    bench.save(&bench.s3("serviceAccountName")).await.unwrap();
    assert!(bench.requests("POST /")[0].ends_with("&RoleArn=aws_role_arn&WebIdentityToken=a%2Bjwt"));
    let put = bench.requests("PUT /bucket/").remove(0);
    assert!(put.contains("X-Amz-Credential=ID%2F") && put.contains("X-Amz-Security-Token=T&"), "{put}");
}

#[tokio::test]
async fn upload_has_a_signed_checksum_and_requests_encryption() {
    let bench = Bench::new().await;
    let mut store = bench.s3("credentialsSecretName");
    let headers = || bench.fake.lock().unwrap().headers["PUT /bucket"].clone();
    bench.save(&store).await.unwrap();
    assert_eq!(headers()["content-md5"], "InMJF7RYrtQfKS/ZBSkiQw==");
    assert!(!headers().contains_key("x-amz-server-side-encryption"));

    json_patch::merge(&mut store["s3"], &json!({ "serverSideEncryption": "aws:kms", "kmsKeyID": "alias/backups" }));
    bench.save(&store).await.unwrap();
    assert_eq!(headers()["x-amz-server-side-encryption"], "aws:kms");
    assert_eq!(headers()["x-amz-server-side-encryption-aws-kms-key-id"], "alias/backups");
    let signed = "content-md5%3Bhost%3Bx-amz-server-side-encryption%3Bx-amz-server-side-encryption-aws-kms-key-id";
    assert!(bench.requests("PUT /bucket/")[1].contains(&format!("X-Amz-SignedHeaders={signed}")));
}

#[tokio::test]
async fn pod_identity_token_is_exchanged_for_credentials() {
    let bench = Bench { has_pod_identity: true, ..Bench::new().await };
    bench.respond("GET /credentials", 200, r#"{"AccessKeyId": "ID", "SecretAccessKey": ["hidden"]}"#);
    let Problem { message, .. } = bench.save(&bench.s3("serviceAccountName")).await.unwrap_err();
    assert!(message.ends_with("has no credentials") && !message.contains("hidden"), "{message}");

    bench.respond("GET /credentials", 200, r#"{"AccessKeyId": "ID", "SecretAccessKey": "S", "Token": "T"}"#);
    bench.save(&bench.s3("serviceAccountName")).await.unwrap();
    assert_eq!(bench.fake.lock().unwrap().headers["GET /credentials"]["authorization"], "a+jwt");
    let put = bench.requests("PUT /bucket/").remove(0);
    assert!(put.contains("X-Amz-Credential=ID%2F") && put.contains("X-Amz-Security-Token=T&"), "{put}");
}

#[tokio::test]
async fn snapshot_of_consul_needs_no_seal_key_and_loses_the_instances_of_consul_k8s() {
    let bench = Bench::new().await;
    bench.respond("GET /bucket/a%20b/theirs", 200, "snapshot:consul");
    bench.respond("PUT /v1/snapshot", 200, "Taken over from Consul: 2 KVS\nLeft out: 1 Session: no");
    bench.respond("GET /v1/catalog/services", 200, r#"{"web": []}"#);
    let instances = json!([
        { "Node": "vm", "ServiceID": "web", "ServiceMeta": {} },
        { "Node": "n1", "ServiceID": "pod", "ServiceMeta": { "managed-by": "consul-k8s-endpoints-controller" } },
    ]);
    bench.respond("GET /v1/catalog/service/web", 200, &instances.to_string());
    bench.respond("PUT /v1/catalog/deregister", 200, "true");
    let report = bench.restore(&bench.s3("credentialsSecretName"), "theirs", None, "key-2").await.unwrap();
    assert_eq!(report.left_out, ["1 Service: consul-k8s registered them for its own pods", "1 Session: no"]);
    assert_eq!(bench.requests("PUT /v1/catalog"), [r#"PUT /v1/catalog/deregister {"Node":"n1","ServiceID":"pod"}"#]);
}

#[test]
fn long_report_fits_a_termination_message() {
    let long = Ok(Report { left_out: vec!["x".repeat(900); 50], ..Report::default() });
    for result in [long, Err(Problem::new(Reason::ServerError, "é".repeat(9000)))] {
        let encoded = encode(result.clone());
        let decoded: Result<Report, Problem> = serde_json::from_str(&encoded).unwrap();
        assert!(encoded.len() <= REPORT_BYTES_MAX && decoded.is_ok() == result.is_ok());
    }
}

#[tokio::test]
async fn save_reports_the_trust_domain_if_there_is_one() {
    let (bench, store) = (Bench::new().await, json!({ "pvc": { "claimName": "backups" } }));
    assert_eq!(bench.save(&store).await.unwrap().trust_domain, None);
    bench.respond("GET /v1/connect/ca/roots", 200, r#"{"TrustDomain":"a.consul"}"#);
    assert_eq!(bench.save(&store).await.unwrap().trust_domain.as_deref(), Some("a.consul"));
}
