//! One of two clusters that call each other: a server, a mesh gateway, and the services `web` and `api`.

use std::convert::Infallible;
use std::fs::File;
use std::process::{Child, Command};

use futures_util::FutureExt;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lictor_runtime::Tasks;
use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{Agent, eventually, holds, tools};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The upstreams of `web`: the local `api`, the other cluster's, and that in the mode `local`.
pub(crate) const LOCAL: u16 = 9000;
pub(crate) const REMOTE: u16 = 9001;
pub(crate) const VIA_OWN_GATEWAY: u16 = 9002;
/// What curl prints without a response.
pub(crate) const CLOSED: &str = " 000";

pub(crate) struct Cluster {
    /// Killed with the cluster.
    pub(crate) processes: Vec<Child>,
    pub(crate) api: Api,
    pub(crate) agent: Agent,
    directory: tempfile::TempDir,
}

impl Cluster {
    /// `remote` is the field by which an upstream names the other cluster.
    pub(crate) async fn start(name: &'static str, flags: &[&str], remote: (&str, &str)) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let data = format!("-data-dir={}", directory.path().join("data").display());
        let shared = ["-server", "-bootstrap-expect=1", &data, r#"-hcl=default_intention_policy = "deny""#];
        let arguments = Vec::from_iter(shared.iter().chain(flags).map(|flag| (*flag).to_owned()));
        let mut agent = Agent::new(directory.path(), "n1", next_address(), &arguments);
        agent.start();
        eventually("a leader", START_LIMIT, || agent.leader()).await;
        let address = agent.address.clone();
        let mut cluster = Self { processes: Vec::new(), api: Api::of(&agent), agent, directory };
        let upstream = |port, other: &str, mode| {
            json!({"DestinationName": "api", remote.0: other, "LocalBindAddress": address, "LocalBindPort": port,
                "MeshGateway": {"Mode": mode}})
        };
        let port = application(&address, name).await;
        for (number, (id, service, upstreams)) in [
            ("api", "api", json!([])),
            ("web", "web", json!([upstream(LOCAL, "", ""), upstream(REMOTE, remote.1, "")])),
            ("web-2", "web", json!([upstream(VIA_OWN_GATEWAY, remote.1, "local")])),
        ]
        .into_iter()
        .enumerate()
        {
            let proxy = json!({"DestinationServiceName": service, "LocalServiceAddress": address, "LocalServicePort": port,
                "Upstreams": upstreams, "Config": {"bind_address": address}});
            let name = format!("{service}-sidecar-proxy");
            let definition =
                json!({"Kind": "connect-proxy", "ID": id, "Name": name, "Port": 21000 + number, "Proxy": proxy});
            cluster.api.ok("PUT /v1/agent/service/register", definition).await;
            cluster.connect(&format!("proxy -proxy-id={id}"));
        }
        cluster
    }

    pub(crate) async fn start_gateway(&mut self, port: u16) {
        let address = &self.agent.address;
        self.connect(&format!("gateway -kind=mesh -address={address}:{port} -register"));
        self.api
            .until("/v1/health/service/mesh-gateway?passing", |gateways| gateways[0]["Service"]["Port"] == port)
            .await;
    }

    pub(crate) fn kill_gateway(&mut self) {
        let mut gateway = self.processes.pop().expect("the gateway has started last");
        gateway.kill().and_then(|()| gateway.wait()).expect("it exits");
    }

    pub(crate) fn connect(&mut self, arguments: &str) {
        let log =
            File::options().create(true).append(true).open(self.directory.path().join("proxies.log")).expect("a log");
        let mut command = Command::new(lictor());
        command.arg("connect").args(arguments.split(' ')).arg(format!("-http-addr={}:8500", self.agent.address));
        self.processes
            .push(command.stdout(log.try_clone().expect("a handle")).stderr(log).spawn().expect("lictor starts"));
    }

    /// Waits until the log of the proxies and gateways has `message`.
    pub(crate) async fn logs(&self, message: &str) {
        let log = || std::fs::read_to_string(self.directory.path().join("proxies.log")).unwrap_or_default();
        eventually(message, START_LIMIT, || holds(log().contains(message))).await;
    }

    pub(crate) async fn write(&self, entry: Value) {
        self.api.ok("PUT /v1/config", entry).await;
    }

    pub(crate) async fn intend(&self, sources: Value) {
        self.write(json!({"Kind": "service-intentions", "Name": "api", "Sources": sources})).await;
    }

    pub(crate) async fn set_api_down(&self, is_down: bool) {
        self.api.ok(&format!("PUT /v1/agent/service/maintenance/api?enable={is_down}"), Value::Null).await;
    }

    /// Waits until a call of `web` ends with `expected`. `request` is a path, and further arguments of curl.
    pub(crate) async fn calls(&self, port: u16, request: &str, expected: &str) -> String {
        eventually(&format!("{port}{request} returns {expected:?}"), START_LIMIT, async || {
            let output = self.call(port, request);
            if output.ends_with(expected) { Ok(output) } else { Err(output) }
        })
        .await
    }

    /// One call of `web`: the response's body and status.
    pub(crate) fn call(&self, port: u16, request: &str) -> String {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--max-time", "5", "--write-out", " %{http_code}"]);
        curl.args(format!("http://{}:{port}{request}", self.agent.address).split(' '));
        let (Ok(output) | Err(output)) = tools::captured(&mut curl, START_LIMIT);
        output
    }

    /// Runs `change` while a connection to the peer is open, and waits until that is closed.
    pub(crate) async fn is_cut_by(&self, change: impl Future) {
        self.calls(REMOTE, "/", " 200").await;
        self.closes(REMOTE, change).await;
        self.calls(REMOTE, "/", CLOSED).await;
    }

    pub(crate) async fn closes(&self, port: u16, change: impl Future) {
        let mut open = TcpStream::connect((self.agent.address.as_str(), port)).await.expect("a connection");
        open.write_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n").await.expect("a request");
        open.read_u8().await.expect("a response");
        change.await;
        let _either = tokio::time::timeout(START_LIMIT, open.read_to_end(&mut Vec::new())).await.expect("it is closed");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // It may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
        if std::thread::panicking() {
            eprintln!("{}", std::fs::read_to_string(self.directory.path().join("proxies.log")).unwrap_or_default());
        }
    }
}

/// Starts an application that responds with the request's `x-user` and `x-forwarded-client-cert`, its path, and `name`.
/// Under `/check/` it is an authorizer that takes `Authorization` for the user.
pub(crate) async fn application(address: &str, name: &'static str) -> u16 {
    let listener = TcpListener::bind((address, 0)).await.expect("a free port");
    let port = listener.local_addr().expect("its address").port();
    let service = hyper::service::service_fn(move |request: Request<_>| async move {
        let caller = request.headers().get("x-forwarded-client-cert");
        let user = request.headers().get("x-user");
        let mut response = Response::new(format!("{user:?} {caller:?} {} {name}", request.uri().path()));
        match request.headers().get("authorization") {
            _ if request.uri().path() == "/error" => *response.status_mut() = hyper::StatusCode::INTERNAL_SERVER_ERROR,
            _ if request.uri().path() == "/unprocessed" => {
                *response.status_mut() = hyper::StatusCode::SERVICE_UNAVAILABLE;
                response.headers_mut().insert("x-lictor-unprocessed", "empty 00".parse().expect("a header"));
            }
            _ if !request.uri().path().starts_with("/check/") => {}
            Some(user) => _ = response.headers_mut().insert("x-user", user.clone()),
            None => *response.status_mut() = hyper::StatusCode::UNAUTHORIZED,
        }
        Ok::<_, Infallible>(response)
    });
    let tasks = Tasks::new();
    tasks.clone().spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            tasks.spawn(server.serve_connection(TokioIo::new(stream), service).into_owned().map(drop));
        }
    });
    port
}
