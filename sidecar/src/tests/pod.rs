//! Tests of a sidecar in a pod: readiness, relayed probes, shutdown order and pure clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use lictor_agent_core::proxy::plans::registration;
use lictor_eventually::{eventually, holds};
use lictor_runtime::Tasks;
use lictor_types::{Action, Answer, Query};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::lifecycle::{FakeServer, any_port, parts, probe, settings};
use crate::testing::{LIMIT, Servers, intention};
use crate::{PodSettings, Sidecar, SidecarSettings, UpstreamSpec};

/// An HTTP application. `/moved` redirects to `/ready`, `/ready` returns the status in `ready`, others return 200.
/// `/held` first waits for further bytes.
struct Application {
    port: u16,
    ready: Arc<AtomicU16>,
    is_holding: Arc<AtomicBool>,
}

impl Application {
    async fn start(tasks: &Tasks, ready: u16) -> Self {
        let listener = TcpListener::bind(any_port()).await.unwrap();
        let (port, ready) = (listener.local_addr().unwrap().port(), Arc::new(AtomicU16::new(ready)));
        let (owner, shared) = (tasks.clone(), Arc::clone(&ready));
        let is_holding = Arc::new(AtomicBool::new(false));
        let holding = Arc::clone(&is_holding);
        tasks.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let ready = Arc::clone(&shared);
                let is_holding = Arc::clone(&holding);
                owner.spawn(async move {
                    let mut head = [0; 1024];
                    let length = stream.read(&mut head).await.unwrap_or_default();
                    let status = match String::from_utf8_lossy(&head[..length]).split(' ').nth(1) {
                        Some("/held") => {
                            is_holding.store(true, Ordering::SeqCst);
                            stream.read(&mut [0; 16]).await.map_or(500, |_| 200)
                        }
                        Some("/moved") => 302,
                        Some("/ready") => ready.load(Ordering::SeqCst),
                        _ => 200,
                    };
                    let reply =
                        format!("HTTP/1.1 {status} -\r\nLocation: /ready\r\nContent-Length: 9\r\n\r\norders 7\n");
                    // TCP checks disconnect immediately.
                    let _ = stream.write_all(reply.as_bytes()).await;
                });
            }
        });
        Self { port, ready, is_holding }
    }

    fn probe(&self, action: Value) -> Value {
        json!({
            "port": self.port, "action": action, "timeoutSeconds": 20, "initialDelaySeconds": 0, "periodSeconds": 1,
            "successThreshold": 1, "failureThreshold": 1,
        })
    }
}

async fn start(settings: SidecarSettings, config: Value) -> Sidecar {
    let pod = PodSettings { config: serde_json::from_value(config).unwrap(), ..PodSettings::default() };
    let sidecar = Sidecar::start_in_pod(settings, pod, parts()).await.unwrap();
    timeout(LIMIT, sidecar.started()).await.expect("it starts in time").unwrap();
    sidecar
}

#[tokio::test]
async fn instance_is_healthy_only_while_its_readiness_probe_passes() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    let (server, application) = (FakeServer::open(&servers, &tasks).await, Application::start(&tasks, 503).await);
    let readiness = application.probe(json!({ "http": { "path": "/ready" } }));
    let config = json!({ "readiness": { "containers": [{ "name": "main", "readiness": readiness }] } });
    let web = start(settings(&server, "web", application.port), config).await;
    eventually("the port's check passes", LIMIT, || {
        holds(servers.passing_checks().contains(&"service:web-sidecar-proxy".into()))
    })
    .await;
    assert_eq!(servers.healthy_count("web"), 0, "the port is open, but the application is warming up");
    for (status, healthy) in [(200, 1), (500, 0)] {
        application.ready.store(status, Ordering::SeqCst);
        eventually("health follows the probe", LIMIT, || holds(servers.healthy_count("web") == healthy)).await;
    }
    web.stop(LIMIT).await;
    assert!(tasks.stop(LIMIT).await);
}

#[tokio::test]
async fn relayed_probe_returns_only_the_status_of_a_declared_target() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    let (server, application) = (FakeServer::open(&servers, &tasks).await, Application::start(&tasks, 418).await);
    let get = |path: &str| application.probe(json!({ "http": { "path": path } }));
    let mut closed = application.probe(json!("tcp"));
    let unused = lictor_proxy::io::socket::BoundPort::bind(any_port()).unwrap();
    closed["port"] = unused.address().port().into();
    let targets = json!({
        "/ok": get("/"), "/failing": get("/ready"), "/redirected": get("/moved"),
        "/open": application.probe(json!("tcp")), "/closed": closed,
    });
    let web = start(settings(&server, "web", application.port), json!({ "appHealth": targets })).await;
    for (path, status) in
        [("/ok", 200), ("/failing", 418), ("/redirected", 418), ("/open", 200), ("/closed", 503), ("/moved", 404)]
    {
        let reply = probe(web.addresses().health.unwrap(), path).await;
        assert!(reply.starts_with(&format!("HTTP/1.1 {status} ")) && !reply.contains("orders"), "{path}: {reply}");
    }
    web.stop(LIMIT).await;
    assert!(tasks.stop(LIMIT).await);
}

#[tokio::test]
async fn metrics_are_merged_and_graceful_endpoints_respond() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    let (server, application) = (FakeServer::open(&servers, &tasks).await, Application::start(&tasks, 200).await);
    // Bound but not listening: the sidecar can share these ports, and the kernel gives them to no other process.
    let reserved = [(); 2].map(|()| lictor_proxy::io::socket::BoundPort::bind(any_port()).unwrap());
    let [metrics, graceful]: [SocketAddr; 2] = [reserved[0].address(), reserved[1].address()];
    let config = json!({
        "metrics": { "port": metrics.port(), "path": "/stats", "application": [application.port, "/metrics"] },
        "graceful": { "port": graceful.port(), "startupPath": "/up", "shutdownPath": "/down" },
    });
    let web = start(settings(&server, "web", application.port), config).await;
    let merged = probe(metrics, "/stats").await;
    assert!(merged.contains("lictor_sidecar_connections_open") && merged.ends_with("\norders 7\n"), "{merged}");
    assert!(merged.contains("\nlictor_sidecar_cpu_wait_seconds_total "), "{merged}");
    for (address, path, status) in [(graceful, "/up", 200), (graceful, "/down", 200), (metrics, "/drain", 404)] {
        assert!(probe(address, path).await.starts_with(&format!("HTTP/1.1 {status} ")), "{path}");
    }
    assert_eq!(servers.registered(), ["web", "web-sidecar-proxy"]);
    web.stop(LIMIT).await;
    assert!(tasks.stop(LIMIT).await);
}

#[tokio::test]
async fn hook_holds_the_application_until_a_pure_clients_call_has_ended() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    servers.set_intentions(vec![intention("batch", "web", Action::Allow)]);
    let (server, application) = (FakeServer::open(&servers, &tasks).await, Application::start(&tasks, 200).await);
    let web = start(settings(&server, "web", application.port), json!({ "holdsApplication": true })).await;
    let upstreams = vec![UpstreamSpec { service: "web".parse().unwrap(), datacenter: None, local: any_port() }];
    let batch = SidecarSettings { upstreams, ..settings(&server, "batch", 9) };
    let batch = start(batch, json!({ "isClientOnly": true })).await;
    assert_eq!(servers.registered(), ["batch", "web", "web-sidecar-proxy"]);
    assert!(TcpStream::connect(batch.addresses().inbound[0]).await.is_err(), "a pure client accepts nothing");

    timeout(LIMIT, batch.reachable()).await.unwrap();
    let mut call = TcpStream::connect(batch.addresses().upstreams[0]).await.unwrap();
    call.write_all(b"GET /held HTTP/1.1\r\n\r\n").await.unwrap();
    let health = web.addresses().health.unwrap();
    let open = async { while !probe(health, "/metrics").await.contains("open{direction=\"inbound\"} 1") {} };
    timeout(LIMIT, open).await.unwrap();
    eventually("the request arrives", LIMIT, || holds(application.is_holding.load(Ordering::SeqCst))).await;
    let mut hook = std::pin::pin!(probe(health, lictor_pod::HOLD_PATH));
    let calling = async {
        assert!(web.drain().now_or_never().is_none());
        eventually("web deregisters", LIMIT, || holds(servers.registered() == ["batch"])).await;
        call.write_all(b"go on").await.unwrap();
        let mut reply = String::new();
        call.read_to_string(&mut reply).await.unwrap();
        assert!(reply.ends_with("orders 7\n"), "{reply}");
    };
    tokio::select! {
        _ = &mut hook => panic!("the application would be signalled during a call"),
        () = calling => drop(call),
    }
    assert!(hook.await.starts_with("HTTP/1.1 200 "));
    assert!(TcpStream::connect(web.addresses().inbound[0]).await.is_err(), "no call can arrive after the signal");
    tokio::join!(web.stop(LIMIT), batch.stop(LIMIT));
    assert!(tasks.stop(LIMIT).await);
}

/// Sets a key in the `Config` of the proxy of `web`.
fn switch_on(servers: &Servers, key: &str) {
    let proxy = registration(&"web".parse().unwrap());
    let mut completed = proxy.clone();
    completed.proxy.config.set(key, true.into());

    servers.set_response(Query::Completed(proxy.into()), Answer::Completed(completed.into()));
}

#[tokio::test]
async fn full_shutdown_waits_hold_a_pod_without_calls_for_a_successor_and_an_idle_connection() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    servers.set_intentions(vec![intention("batch", "web", Action::Allow)]);
    switch_on(&servers, "full_shutdown_waits");
    // Without an alternative, the pod would stay registered and wait for no caller.
    servers.set_failover(Some(true));

    let (server, application) = (FakeServer::open(&servers, &tasks).await, Application::start(&tasks, 200).await);
    let web = SidecarSettings { drain_limit: Duration::from_secs(30), ..settings(&server, "web", application.port) };
    let web = start(web, json!({ "holdsApplication": true, "readiness": {} })).await;
    let upstreams = vec![UpstreamSpec { service: "web".parse().unwrap(), datacenter: None, local: any_port() }];
    let batch = SidecarSettings { upstreams, ..settings(&server, "batch", 9) };
    let batch = start(batch, json!({ "isClientOnly": true })).await;

    timeout(LIMIT, batch.reachable()).await.unwrap();
    let idle = TcpStream::connect(batch.addresses().upstreams[0]).await.unwrap();
    let health = web.addresses().health.unwrap();
    let open = async { while !probe(health, "/metrics").await.contains("open{direction=\"inbound\"} 1") {} };
    timeout(LIMIT, open).await.unwrap();

    let began = Instant::now();
    let mut hook = TcpStream::connect(health).await.unwrap();
    hook.write_all(format!("GET {} HTTP/1.0\r\n\r\n", lictor_pod::HOLD_PATH).as_bytes()).await.unwrap();
    assert!(web.drain().now_or_never().is_none());
    hook.read_u8().await.unwrap();

    // Only a lower bound: 3 s for the successor, 1.5 s for callers, and 5 s for the connection.
    assert!(began.elapsed() >= Duration::from_millis(9500), "{:?}", began.elapsed());
    drop(idle);
    tokio::join!(web.stop(LIMIT), batch.stop(LIMIT));
    assert!(tasks.stop(LIMIT).await);
}

/// Where the callers of a terminating pod could go.
#[derive(Clone, Copy, Debug)]
enum Alternative {
    None,
    OlderInstance,
    Failover,
    /// The servers do not say.
    Unknown,
    /// `deregister_last_instance` says that there is one.
    Declared,
}

#[tokio::test]
async fn terminating_pod_accepts_connections_and_stays_registered_only_without_an_alternative() {
    // An application with a hook of its own is not held.
    for (is_held, alternative, stays_registered) in [
        (true, Alternative::None, true),
        (true, Alternative::OlderInstance, false),
        (true, Alternative::Failover, false),
        (true, Alternative::Unknown, false),
        (true, Alternative::Declared, false),
        (false, Alternative::None, true),
    ] {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        if matches!(alternative, Alternative::Declared) {
            switch_on(&servers, "deregister_last_instance");
        }

        let (server, application) = (FakeServer::open(&servers, &tasks).await, Application::start(&tasks, 200).await);
        let config = json!({ "holdsApplication": is_held, "readiness": {} });
        let web = start(settings(&server, "web", application.port), config).await;
        eventually("web is healthy", LIMIT, || holds(servers.healthy_count("web") == 1)).await;
        let (health, inbound) = (web.addresses().health.unwrap(), web.addresses().inbound[0]);

        match alternative {
            Alternative::None | Alternative::Declared => {}
            Alternative::OlderInstance => servers.set_instances("web", &["10.1.1.1:20000".into()]),
            Alternative::Failover => servers.set_failover(Some(true)),
            Alternative::Unknown => servers.set_failover(None),
        }

        let drained = probe(health, "/drain").await;
        assert!(drained.contains(if stays_registered { "still serving" } else { "drained\n" }), "{drained}");
        assert!(probe(health, lictor_pod::HOLD_PATH).await.starts_with("HTTP/1.1 200 "));
        assert!(TcpStream::connect(inbound).await.is_ok());
        assert_eq!(probe(health, "/ready").await.starts_with("HTTP/1.1 200 "), stays_registered);
        assert_eq!(!servers.registered().is_empty(), stays_registered, "{is_held} {alternative:?}");

        web.stop(LIMIT).await;
        assert!(servers.registered().is_empty());
        assert!(tasks.stop(LIMIT).await);
    }
}

#[tokio::test]
async fn last_instance_deregisters_once_another_is_healthy() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    let (server, application) = (FakeServer::open(&servers, &tasks).await, Application::start(&tasks, 200).await);
    let config = json!({ "holdsApplication": true, "readiness": {} });
    let web = start(settings(&server, "web", application.port), config).await;
    eventually("web is healthy", LIMIT, || holds(servers.healthy_count("web") == 1)).await;

    assert!(probe(web.addresses().health.unwrap(), "/drain").await.contains("still serving"));
    assert_eq!(servers.registered(), ["web", "web-sidecar-proxy"]);

    servers.set_instances("web", &["10.1.1.1:20000".into()]);
    eventually("web deregisters", LIMIT, || holds(servers.registered().is_empty())).await;

    web.stop(LIMIT).await;
    assert!(tasks.stop(LIMIT).await);
}

#[tokio::test]
async fn last_instance_that_outlasts_its_drain_limit_still_waits_for_open_connections() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    servers.set_intentions(vec![intention("batch", "web", Action::Allow)]);
    let (server, application) = (FakeServer::open(&servers, &tasks).await, Application::start(&tasks, 200).await);
    let web = SidecarSettings { drain_limit: Duration::ZERO, ..settings(&server, "web", application.port) };
    let web = start(web, json!({ "readiness": {} })).await;
    let upstreams = vec![UpstreamSpec { service: "web".parse().unwrap(), datacenter: None, local: any_port() }];
    let batch = SidecarSettings { upstreams, ..settings(&server, "batch", 9) };
    let batch = start(batch, json!({ "isClientOnly": true })).await;

    timeout(LIMIT, batch.reachable()).await.unwrap();
    let mut call = TcpStream::connect(batch.addresses().upstreams[0]).await.unwrap();
    call.write_all(b"GET /held HTTP/1.1\r\n\r\n").await.unwrap();
    eventually("the request arrives", LIMIT, || holds(application.is_holding.load(Ordering::SeqCst))).await;
    assert!(probe(web.addresses().health.unwrap(), "/drain").await.contains("still serving"));

    // Only a lower bound: the connection stays open, so the drain takes all of its last second.
    let exited = Instant::now();
    web.drain().await;
    assert!(exited.elapsed() >= Duration::from_secs(1), "{:?}", exited.elapsed());

    tokio::join!(web.stop(LIMIT), batch.stop(LIMIT));
    assert!(tasks.stop(LIMIT).await);
}
