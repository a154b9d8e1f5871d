//! A sidecar that crashes or restarts while its application runs.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use lictor_eventually::{eventually, holds};
use lictor_runtime::Tasks;
use lictor_types::{Action, Operation};
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::lifecycle::{FakeServer, any_port, application, call, parts, probe, settings, start};
use crate::testing::{LIMIT, Servers, intention};
use crate::{PodSettings, Sidecar, SidecarSettings, UpstreamSpec, Workers};

/// The pod `web`, which `api` calls, and which calls `api`.
struct Pod {
    servers: Arc<Servers>,
    settings: SidecarSettings,
    root: TempDir,
    state: PathBuf,
    workers: Workers,
    is_client_only: bool,
    /// Each process has a runtime of its own, whose end is a crash.
    process: Option<(Sidecar, Runtime)>,
    api: Sidecar,
    tasks: Tasks,
}

impl Pod {
    async fn start() -> Self {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        servers.set_intentions(vec![intention("api", "web", Action::Allow), intention("web", "api", Action::Allow)]);
        let server = FakeServer::open(&servers, &tasks).await;
        let upstream =
            |name: &str| vec![UpstreamSpec { service: name.parse().unwrap(), datacenter: None, local: any_port() }];
        let api = SidecarSettings { upstreams: upstream("web"), ..settings(&server, "api", application(&tasks).await) };

        // The next process must get the same ports, so the pod has an address of its own.
        static NEXT_HOST: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let address = Ipv4Addr::new(127, high | 0x80, low, NEXT_HOST.fetch_add(1, Ordering::Relaxed));
        let mut web = SidecarSettings {
            upstreams: upstream("api"),
            address: address.into(),
            node_id: Some("40e4a748-2192-161a-0510-9bf59fe950b5".into()),
            http_address: Some((address, 18_500).into()),
            ..settings(&server, "web", application(&tasks).await)
        };
        web.services[0].inbound_address = (address, 18_000).into();
        web.upstreams[0].local = (address, 18_001).into();

        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("token"), "secret").unwrap();
        let state = root.path().join("state");
        let mut pod = Self {
            servers,
            settings: web,
            root,
            state,
            workers: Workers::default(),
            is_client_only: false,
            process: None,
            api: start(api).await,
            tasks,
        };
        pod.start_sidecar().await;
        pod.until_calls("both directions work", [true, true]).await;
        pod
    }

    async fn spawn_sidecar(&mut self) {
        let state = json!({"directory": self.state, "keyFiles": [self.root.path().join("token")]});
        let config =
            serde_json::from_value(json!({"state": state, "readiness": {}, "isClientOnly": self.is_client_only}))
                .unwrap();
        let starting = Sidecar::start_in_pod(
            self.settings.clone(),
            PodSettings { config, workers: self.workers.clone(), ..Default::default() },
            parts(),
        );

        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        self.process = Some((runtime.spawn(starting).await.unwrap().unwrap(), runtime));
    }

    async fn start_sidecar(&mut self) {
        self.spawn_sidecar().await;
        timeout(LIMIT, self.sidecar().started()).await.expect("it starts in time").unwrap();
    }

    fn sidecar(&self) -> &Sidecar {
        &self.process.as_ref().unwrap().0
    }

    async fn crash(&mut self) {
        // Unlike a killed process, a dropped runtime runs destructors. So the next process gets a copy of the state.
        let copy = PathBuf::from(format!("{}+", self.state.display()));
        std::fs::create_dir(&copy).unwrap();
        for file in std::fs::read_dir(&self.state).unwrap().map(Result::unwrap) {
            let _may_be_renamed = std::fs::copy(file.path(), copy.join(file.file_name()));
        }
        self.state = copy;

        let process = self.process.take();
        tokio::task::spawn_blocking(move || drop(process)).await.unwrap();
    }

    async fn stop_sidecar(&mut self) {
        let (sidecar, runtime) = self.process.take().unwrap();
        runtime.spawn(sidecar.stop(LIMIT)).await.unwrap();
        tokio::task::spawn_blocking(move || drop(runtime)).await.unwrap();
    }

    /// Whether an inbound and an outbound call succeed.
    async fn calls(&self) -> [bool; 2] {
        let succeeds =
            async |sidecar: &Sidecar| call(sidecar.addresses().upstreams[0]).await.is_ok_and(|text| text == "hello");
        [succeeds(&self.api).await, succeeds(self.sidecar()).await]
    }

    async fn until_calls(&self, expectation: &str, expected: [bool; 2]) {
        let polling = async {
            while self.calls().await != expected {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(LIMIT, polling).await.expect(expectation);
    }

    async fn agent(&self, line: &str, body: &str) -> String {
        request(self.settings.http_address.unwrap(), line, body).await
    }

    fn leaves(&self) -> usize {
        self.servers.operations().iter().filter(|operation| matches!(operation, Operation::Leave(_))).count()
    }

    async fn stop(mut self) {
        self.servers.set_away(false);
        self.crash().await;
        self.api.stop(LIMIT).await;
        assert!(self.tasks.stop(LIMIT).await);
    }
}

async fn request(address: SocketAddr, line: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = format!("{line} HTTP/1.1\r\nHost: pod\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all([head.as_str(), body].concat().as_bytes()).await.unwrap();

    let mut response = String::new();
    timeout(LIMIT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}

#[tokio::test]
async fn crashed_sidecar_serves_without_servers_and_denies_what_it_denied() {
    let mut pod = Pod::start().await;
    pod.servers.set_away(true);
    pod.crash().await;
    pod.start_sidecar().await;
    pod.until_calls("the saved state serves", [true, true]).await;

    pod.servers.set_away(false);
    pod.servers.set_intentions(vec![intention("web", "api", Action::Allow)]);
    pod.until_calls("the deny applies", [false, true]).await;
    pod.servers.set_away(true);
    pod.crash().await;
    pod.start_sidecar().await;

    assert_eq!(pod.calls().await, [false, true]);
    assert_eq!(pod.servers.logins(), 2);
    pod.stop().await;
}

#[tokio::test]
async fn default_intention_that_changed_after_the_login_outlasts_a_crash() {
    let mut pod = Pod::start().await;
    pod.servers.set_intentions(vec![intention("web", "api", Action::Allow)]);
    pod.until_calls("no intention allows it", [false, true]).await;
    pod.servers.set_default_intention(true);
    pod.until_calls("the next keepalive applies the default", [true, true]).await;

    pod.servers.set_away(true);
    pod.crash().await;
    pod.start_sidecar().await;
    pod.until_calls("the default is not the login's", [true, true]).await;
    pod.stop().await;
}

#[tokio::test]
async fn deny_from_while_no_sidecar_ran_applies_to_the_first_call() {
    let mut pod = Pod::start().await;
    pod.crash().await;
    pod.servers.set_intentions(vec![intention("web", "api", Action::Allow)]);
    pod.start_sidecar().await;

    assert_eq!(pod.calls().await, [false, true]);
    pod.stop().await;
}

#[tokio::test]
async fn unreadable_state_starts_closed() {
    let mut pod = Pod::start().await;
    pod.crash().await;
    std::fs::write(pod.root.path().join("token"), "another").unwrap();
    pod.start_sidecar().await;

    assert_eq!(pod.servers.logins(), 3);
    pod.until_calls("it starts as a new pod's does", [true, true]).await;
    pod.stop().await;
}

#[tokio::test]
async fn announced_restart_retains_every_registration_and_ends_blocking_queries() {
    let mut pod = Pod::start().await;
    let check = json!({"ID": "heartbeat", "Name": "heartbeat", "TTL": "5m", "Status": "passing"}).to_string();
    assert!(pod.agent("PUT /v1/agent/check/register", &check).await.starts_with("HTTP/1.1 200 "));
    let is_settled =
        || ["service:api", "service:web"].iter().all(|id| pod.servers.passing_checks().contains(&(*id).into()));
    eventually("the first checks pass", LIMIT, || holds(is_settled())).await;
    let registered = (pod.servers.registered(), pod.servers.passing_checks());
    assert!(registered.1.contains(&"heartbeat".to_owned()));

    let health = pod.sidecar().addresses().health.unwrap();
    assert!(request(health, "PUT /restart", "").await.contains(r#""obstacle":null"#));
    assert!(probe(health, "/drain").await.ends_with("drained\n"));
    assert!(probe(health, "/ready").await.contains("leaving"));
    assert_eq!(pod.calls().await, [false, true]);

    let watch = request(pod.settings.http_address.unwrap(), "GET /v1/health/node/web-1.apps?index=999999", "");
    let (response, ()) = tokio::join!(watch, pod.stop_sidecar());
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    assert_eq!((pod.servers.registered(), pod.servers.passing_checks()), registered);

    pod.start_sidecar().await;
    pod.until_calls("it serves again", [true, true]).await;
    assert!(pod.agent("PUT /v1/agent/check/pass/heartbeat", "").await.starts_with("HTTP/1.1 200 "));
    assert_eq!((pod.servers.registered(), pod.servers.passing_checks()), registered);
    assert_eq!((pod.leaves(), pod.servers.logins()), (0, 2));
    pod.stop().await;
}

#[tokio::test]
async fn registrations_of_the_application_outlast_a_crash_and_a_new_login() {
    let mut pod = Pod::start().await;
    for service in [json!({"Name": "web", "Tags": ["primary"]}), json!({"Name": "extra"})] {
        assert!(pod.agent("PUT /v1/agent/service/register", &service.to_string()).await.starts_with("HTTP/1.1 200 "));
    }

    pod.crash().await;
    pod.servers.restore(false);
    pod.start_sidecar().await;

    eventually("the new token syncs it", LIMIT, || holds(pod.servers.registered().contains(&"extra".into()))).await;
    assert!(pod.agent("GET /v1/agent/service/web", "").await.contains("primary"));
    pod.stop().await;
}

#[tokio::test]
async fn kill_of_a_hung_proxy_is_a_restart() {
    let mut pod = Pod::start().await;
    // A runtime that no thread drives.
    let hung = tokio::runtime::Builder::new_current_thread().build().unwrap();
    pod.crash().await;
    pod.workers = Workers::on(hung.handle().clone());
    pod.settings.upstreams.clear();
    pod.is_client_only = true;
    pod.start_sidecar().await;

    let health = pod.sidecar().addresses().health.unwrap();
    assert!(probe(health, "/started").await.contains("do not respond"));
    probe(health, "/drain").await;
    pod.stop_sidecar().await;

    assert!(pod.leaves() == 0 && pod.servers.registered().contains(&"web".into()));
    hung.shutdown_background();
    pod.stop().await;
}

#[tokio::test]
async fn start_that_is_given_up_retains_the_state() {
    let mut pod = Pod::start().await;
    pod.crash().await;
    pod.servers.set_away(true);
    // The state has no certificate for it.
    let services = pod.settings.services.clone();
    pod.settings.services[0].name = "other".parse().unwrap();
    pod.spawn_sidecar().await;

    request(pod.sidecar().addresses().health.unwrap(), "POST /restart", "").await;
    assert!(timeout(LIMIT, pod.sidecar().broken()).await.unwrap().contains("given up"));
    pod.stop_sidecar().await;

    pod.settings.services = services;
    pod.start_sidecar().await;
    pod.until_calls("the previous settings serve without servers", [true, true]).await;
    pod.stop().await;
}

#[tokio::test]
async fn pod_that_ends_after_an_announcement_leaves() {
    let mut pod = Pod::start().await;
    let health = pod.sidecar().addresses().health.unwrap();
    request(health, "PUT /restart", "").await;
    tokio::join!(probe(health, "/drain"), probe(health, lictor_pod::HOLD_PATH));
    pod.stop_sidecar().await;
    assert_eq!(pod.leaves(), 1);

    pod.start_sidecar().await;
    eventually("the next process logs in", LIMIT, || holds(pod.servers.logins() == 3)).await;
    pod.stop().await;
}
