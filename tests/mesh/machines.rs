//! `lictor connect proxy` on a machine that has redirection rules, with its agent in another network namespace.

use std::convert::Infallible;
use std::fs::File;
use std::future::ready;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Full};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lictor_runtime::Tasks;
use lictor_tests::namespaces::Namespaces;
use lictor_tests::process::lictor;
use lictor_tests::released::V0_2_0;
use lictor_tests::skip::test_not_run;
use lictor_tests::{Agent, eventually, skipped, tools};
use serde_json::{Value, json};
use tokio::net::TcpListener;

const LIMIT: Duration = Duration::from_secs(30);
/// The addresses are for documentation (RFC 5737). All but the agent's are on the test's own loopback interface.
const AGENT: &str = "192.0.2.2";
const WEB: &str = "192.0.2.1";
const API: &str = "192.0.2.5";
const OUTSIDE: &str = "192.0.2.9";
/// The caller's UID. The proxies run as root, whose traffic is not redirected.
const NOBODY: u32 = 65534;

/// The test's network namespace, with its proxies and their agent.
struct Machine {
    proxies: Vec<Child>,
    agent: Agent,
    _namespaces: Namespaces,
    directory: tempfile::TempDir,
}

impl Machine {
    /// `None` outside the namespace, after the test has run in it.
    async fn enter(test: &str, agent_binary: PathBuf) -> Option<Self> {
        let mut namespaces = Namespaces::enter(&format!("machines::{test}"))?;
        for address in [WEB, API, OUTSIDE] {
            run("ip", &format!("address add {address}/32 dev lo"));
        }
        // Without a route, a connection fails before it can be redirected.
        run("ip", "route add 240.0.0.0/4 dev lo src 127.0.0.1");
        // The kernel tracks connections only from the first NAT rule on, and would take the agent's responses on older
        // ones for inbound connections. `redirect_traffic` reports a missing `iptables`.
        let rule = "-t nat -A OUTPUT -p tcp --dport 1 -j REDIRECT --to-ports 2";
        let _ = tools::captured(Command::new("iptables").args(rule.split(' ')), LIMIT);
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut agent = Agent::new(directory.path(), "n1", AGENT.into(), &["-dev".into()]);
        agent.use_binary(&agent_binary);
        namespaces.add(&mut agent);
        agent.start();
        eventually("the agent leads", LIMIT, async || agent.leader().await).await;
        Some(Self { proxies: Vec::new(), agent, _namespaces: namespaces, directory })
    }

    async fn put(&self, path: &str, body: Value) {
        self.agent.client().put_bytes(path, &[], Bytes::from(body.to_string())).await.expect(path);
    }

    /// Waits until the response to `path` has a value at `pointer` that `is_expected`, and returns it.
    async fn get(&self, path: &str, pointer: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
        eventually(&format!("{path} has the expected {pointer}"), LIMIT, async || {
            let (found, _) = self.agent.client().get_json::<Value>(path, &[]).await.map_err(|it| it.to_string())?;
            found
                .pointer(pointer)
                .filter(|it| is_expected(it))
                .cloned()
                .ok_or_else(|| format!("{found}\n{}", self.log()))
        })
        .await
    }

    /// Registers a service on loopback, whose proxy is at `address` and `port`.
    async fn register(&self, name: &str, service_port: u16, (address, port): (&str, u16), proxy: Value) {
        let check = json!({"TTL": "1h", "Status": "passing"});
        let sidecar = json!({"Address": address, "Port": port, "Check": check, "Proxy": proxy});
        let service = json!({"Name": name, "Port": service_port, "Connect": {"SidecarService": sidecar}});
        self.put("/v1/agent/service/register", service).await;
    }

    fn start_proxy(&mut self, service: &str) {
        let log = File::options().create(true).append(true).open(self.directory.path().join("proxies.log"));
        let log = log.expect("a log file");
        let mut command = Command::new(lictor());
        command.args(["connect", "proxy", "-sidecar-for", service, &format!("-http-addr={AGENT}:8500")]);
        command.stdout(log.try_clone().expect("a second handle")).stderr(log);
        self.proxies.push(command.spawn().expect("lictor starts"));
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("proxies.log")).unwrap_or_default()
    }

    /// Waits until `curl` with these arguments prints `expected`, or fails if that is `None`.
    async fn responds(&self, arguments: &str, expected: Option<&str>) {
        eventually(&format!("{arguments} returns {expected:?}"), LIMIT, async || {
            let mut curl = Command::new("curl");
            curl.args(["--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "5"]);
            let got = tools::captured(curl.args(arguments.split(' ')).uid(NOBODY), LIMIT);
            if got.as_deref().ok() == expected { Ok(()) } else { Err(format!("{got:?}\n{}", self.log())) }
        })
        .await;
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for proxy in &mut self.proxies {
            // It may have exited already.
            let _ = proxy.kill();
            let _ = proxy.wait();
        }
    }
}

fn run(program: impl Into<PathBuf>, arguments: &str) {
    let output = tools::captured(Command::new(program.into()).args(arguments.split(' ')), LIMIT);
    output.unwrap_or_else(|error| panic!("{error}"));
}

/// Redirects the machine's traffic to the proxy of `web`. Returns false if there is no `iptables` to do it.
fn redirect_traffic() -> bool {
    if let Err(reason) = tools::captured(Command::new("iptables").args(["-t", "nat", "-S"]), LIMIT) {
        skipped("transparent redirection", &reason);
        return false;
    }
    run(
        lictor(),
        &format!("connect redirect-traffic -proxy-uid=0 -proxy-id=web-sidecar-proxy -http-addr={AGENT}:8500"),
    );
    true
}

/// Starts an application that responds with `name`, and says so if an upstream's route has added `x-route`.
async fn application(address: &str, name: &'static str) {
    let listener = TcpListener::bind(address).await.expect("a free port");
    let service = hyper::service::service_fn(move |request: Request<_>| async move {
        let suffix = if request.headers().contains_key("x-route") { " routed" } else { "" };
        Ok::<_, Infallible>(Response::new(format!("{name}{suffix}")))
    });
    let tasks = Tasks::new();
    tasks.clone().spawn(async move {
        loop {
            let stream = TokioIo::new(listener.accept().await.expect("a connection").0);
            tasks.spawn(hyper::server::conn::http1::Builder::new().serve_connection(stream, service).map(drop));
        }
    });
}

/// Starts a gRPC server that responds to every call with the health status `SERVING`.
async fn grpc_application(address: &str) {
    let listener = TcpListener::bind(address).await.expect("a free port");
    let service = hyper::service::service_fn(|_: Request<_>| async {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let body = Full::new(Bytes::from_static(&[0, 0, 0, 0, 2, 8, 1])).with_trailers(ready(Some(Ok(trailers))));
        Response::builder().header("content-type", "application/grpc").body(body)
    });
    let tasks = Tasks::new();
    tasks.clone().spawn(async move {
        loop {
            let stream = TokioIo::new(listener.accept().await.expect("a connection").0);
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tasks.spawn(server.serve_connection(stream, service).map(drop));
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exposed_checks_admit_only_the_agent_and_the_host() {
    let test = "exposed_checks_admit_only_the_agent_and_the_host";
    let Some(mut machine) = Machine::enter(test, lictor()).await else { return };
    application("127.0.0.1:8080", "web").await;
    grpc_application("127.0.0.1:8081").await;
    machine.register("web", 8080, (WEB, 21000), json!({})).await;
    machine.start_proxy("web");
    let add_check = async |id: &str, kind: &str, target: &str| {
        let check = json!({"ID": id, "Name": id, "ServiceID": "web", kind: target, "Interval": "1s"});
        machine.put("/v1/agent/check/register", check).await;
    };
    let check = async |field: &str, expected: Value| machine.get("/v1/agent/checks", field, |it| *it == expected).await;
    let expose = async |checks: bool| {
        let defaults = json!({"Kind": "service-defaults", "Name": "web", "Expose": {"Checks": checks}});
        machine.put("/v1/config", defaults).await;
    };
    // The agent's loopback interface is not the service's.
    add_check("http", "HTTP", "http://127.0.0.1:8080/health?full").await;
    machine.get("/v1/agent/checks", "/http/Output", |it| it.as_str().is_some_and(|it| it.contains("refused"))).await;

    expose(true).await;
    check("/http/Status", json!("passing")).await;
    check("/http/ExposedPort", json!(21500)).await;
    if !redirect_traffic() {
        return;
    }
    add_check("grpc", "GRPC", "127.0.0.1:8081").await;
    check("/grpc/Status", json!("passing")).await;

    machine.responds("127.0.0.1:21500/health", Some("web")).await;
    machine.responds("127.0.0.1:21500/admin", None).await;
    // As root, so that the rules leave these connections alone.
    let call_from = |source: &str| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--interface", source, &format!("{WEB}:21500/health")]);
        tools::captured(&mut curl, LIMIT).ok()
    };
    assert_eq!((call_from(WEB).as_deref(), call_from(OUTSIDE)), (Some("web"), None));

    // Permission on one service reveals nothing of another's proxy.
    for (service, count) in [("web", 2), ("other", 0)] {
        let proxy = json!({"DestinationServiceName": service, "DestinationServiceID": "web"});
        let proxy = json!({"Kind": "connect-proxy", "ID": "web-sidecar-proxy", "Service": service, "Proxy": proxy});
        let plan = machine.agent.client().post_json("/v1/internal/proxy-plan/checks", &[], &proxy).await;
        let plan: Value = serde_json::from_slice(&plan.expect("a plan")).expect("JSON");
        assert_eq!(plan["Plan"]["paths"].as_array().map(Vec::len), Some(count), "{plan}");
    }

    expose(false).await;
    machine.responds("127.0.0.1:21500/health", None).await;
    check("/http/Status", json!("critical")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redirected_calls_are_routed_by_original_destination() {
    let test = "redirected_calls_are_routed_by_original_destination";
    let Some(mut machine) = Machine::enter(test, lictor()).await else { return };
    application("127.0.0.1:8082", "api").await;
    application(&format!("{OUTSIDE}:80"), "outside").await;
    let intention = |action: &str| json!({"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": action}]});
    let listening_on = |port: u16| json!({"Mode": "transparent", "TransparentProxy": {"OutboundListenerPort": port}});
    machine.put("/v1/config", intention("deny")).await;
    machine.register("api", 8082, (API, 21001), json!({})).await;
    machine.register("web", 8080, (WEB, 21000), listening_on(15101)).await;
    machine.start_proxy("api");
    machine.start_proxy("web");
    if !redirect_traffic() {
        return;
    }
    let virtual_ip = machine.get("/v1/discovery-chain/api", "/Chain/AutoVirtualIPs/0", Value::is_string).await;
    let (api, instance) = (virtual_ip.as_str().expect("a string"), format!("{API}:21001"));

    machine.responds(OUTSIDE, Some("outside")).await;
    machine.responds(api, None).await;
    machine.put("/v1/config", intention("allow")).await;
    machine.responds(api, Some("api")).await;
    machine.responds("127.0.0.1:15101", None).await;

    // The instance's port accepts only mTLS.
    machine.responds(&instance, None).await;
    let direct = json!({"DialedDirectly": true});
    let defaults = json!({"Kind": "service-defaults", "Name": "api", "Protocol": "http", "TransparentProxy": direct});
    machine.put("/v1/config", defaults).await;
    machine.responds(&instance, Some("api")).await;

    let routes = json!([{"Destination": {"RequestHeaders": {"Set": {"x-route": "1"}}}}]);
    machine.put("/v1/config", json!({"Kind": "service-router", "Name": "api", "Routes": routes})).await;
    machine.responds(api, Some("api routed")).await;
    machine.responds(&instance, Some("api")).await;

    machine.put("/v1/config", json!({"Kind": "mesh", "TransparentProxy": {"MeshDestinationsOnly": true}})).await;
    machine.responds(OUTSIDE, None).await;
    machine.responds(api, Some("api routed")).await;

    // The rules still lead to the old port. An explicit upstream keeps its virtual IP.
    let mut moved = listening_on(15102);
    moved["Upstreams"] = json!([{"DestinationName": "api", "Datacenter": "dc1", "LocalBindPort": 9191}]);
    machine.register("web", 8080, (WEB, 21000), moved).await;
    machine.responds(api, None).await;
    assert!(redirect_traffic());
    machine.responds(api, Some("api routed")).await;

    machine.register("web", 8080, (WEB, 21000), json!({})).await;
    machine.responds(api, None).await;
    machine.put("/v1/config", json!({"Kind": "service-defaults", "Name": "web", "Mode": "transparent"})).await;
    assert!(redirect_traffic());
    machine.responds(api, Some("api routed")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.2.0"]
async fn proxy_warns_and_carries_on_beside_an_older_agent() {
    let test = "proxy_warns_and_carries_on_beside_an_older_agent";
    if !V0_2_0.is_available() {
        return test_not_run(&format!("{} is not set", V0_2_0.variable));
    }
    let Some(mut machine) = Machine::enter(test, V0_2_0.binary()).await else { return };
    application("127.0.0.1:8080", "web").await;
    let upstreams = json!([{"DestinationName": "web", "LocalBindPort": 9191}]);
    let proxy = json!({"Mode": "transparent", "Expose": {"Checks": true}, "Upstreams": upstreams});
    machine.register("web", 8080, (WEB, 21000), proxy).await;
    machine.start_proxy("web");
    machine.responds("127.0.0.1:9191", Some("web")).await;
    for setting in ["Mode=transparent", "Expose.Checks"] {
        eventually(setting, LIMIT, async || {
            let (log, is_warning) = (machine.log(), |line: &str| line.contains("upgrade the agent"));
            if log.lines().any(|line| is_warning(line) && line.contains(setting)) { Ok(()) } else { Err(log) }
        })
        .await;
    }
}
