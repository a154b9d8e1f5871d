//! Calls between two peered clusters, through their mesh gateways. Both have the services `web` and `api`.

use std::convert::Infallible;
use std::fs::File;
use std::process::{Child, Command};

use futures_util::FutureExt;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lictor_runtime::Tasks;
use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{Agent, eventually, tools};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The upstreams of `web`: the local `api`, the peer's, and the peer's through the local gateway.
const LOCAL: u16 = 9000;
const REMOTE: u16 = 9001;
const VIA_OWN_GATEWAY: u16 = 9002;
/// What curl prints without a response.
const CLOSED: &str = " 000";

struct Cluster {
    processes: Vec<Child>,
    api: Api,
    agent: Agent,
    directory: tempfile::TempDir,
}

impl Cluster {
    async fn start(name: &'static str, peer: &str, protocol: &str) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let arguments = ["-dev", "-grpc-tls-port=8503", r#"-hcl=default_intention_policy = "deny""#];
        let mut agent = Agent::new(directory.path(), "n1", next_address(), &arguments.map(str::to_owned));
        agent.start();
        eventually("a leader", START_LIMIT, || agent.leader()).await;
        let address = agent.address.clone();
        let mut cluster = Self { processes: Vec::new(), api: Api::of(&agent), agent, directory };
        cluster.write(json!({"Kind": "service-defaults", "Name": "api", "Protocol": protocol})).await;
        cluster.write(json!({"Kind": "mesh", "Peering": {"PeerThroughMeshGateways": true}})).await;
        cluster.api.export(peer, &["api"]).await;
        let upstream = |port, peer: &str, mode| {
            json!({"DestinationName": "api", "DestinationPeer": peer, "LocalBindAddress": address, "LocalBindPort": port,
                "MeshGateway": {"Mode": mode}})
        };
        let port = application(&address, name).await;
        for (number, (id, service, upstreams)) in [
            ("api", "api", json!([])),
            ("web", "web", json!([upstream(LOCAL, "", ""), upstream(REMOTE, peer, "")])),
            ("web-2", "web", json!([upstream(VIA_OWN_GATEWAY, peer, "local")])),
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
        cluster.connect(&format!("gateway -kind=mesh -address={address}:8443 -register"));
        cluster.api.until("/v1/health/service/mesh-gateway?passing", |gateways| gateways[0].is_object()).await;
        cluster
    }

    async fn peered(protocol: &str) -> [Self; 2] {
        let (east, west) = tokio::join!(Self::start("east", "west", protocol), Self::start("west", "east", protocol));
        Api::peer(&east.api, &west.api).await;
        let dialled = &west.api.get("/v1/peering/east").await["PeerServerAddresses"];
        assert_eq!(*dialled, json!([format!("{}:8443", east.agent.address)]));
        [east, west]
    }

    fn connect(&mut self, arguments: &str) {
        let log =
            File::options().create(true).append(true).open(self.directory.path().join("proxies.log")).expect("a log");
        let mut command = Command::new(lictor());
        command.arg("connect").args(arguments.split(' ')).arg(format!("-http-addr={}:8500", self.agent.address));
        self.processes
            .push(command.stdout(log.try_clone().expect("a handle")).stderr(log).spawn().expect("lictor starts"));
    }

    async fn write(&self, entry: Value) {
        self.api.ok("PUT /v1/config", entry).await;
    }

    async fn intend(&self, sources: Value) {
        self.write(json!({"Kind": "service-intentions", "Name": "api", "Sources": sources})).await;
    }

    async fn set_api_down(&self, is_down: bool) {
        self.api.ok(&format!("PUT /v1/agent/service/maintenance/api?enable={is_down}"), Value::Null).await;
    }

    /// Waits until a call of `web` ends with `expected`. `request` is a path, and further arguments of curl.
    async fn calls(&self, port: u16, request: &str, expected: &str) -> String {
        eventually(&format!("{port}{request} returns {expected:?}"), START_LIMIT, async || {
            let mut curl = Command::new("curl");
            curl.args(["--silent", "--noproxy", "*", "--max-time", "5", "--write-out", " %{http_code}"]);
            curl.args(format!("http://{}:{port}{request}", self.agent.address).split(' '));
            let (Ok(output) | Err(output)) = tools::captured(&mut curl, START_LIMIT);
            if output.ends_with(expected) { Ok(output) } else { Err(output) }
        })
        .await
    }

    /// Runs `change` while a connection to the peer is open, and waits until that is closed.
    async fn is_cut_by(&self, change: impl Future) {
        self.calls(REMOTE, "/", " 200").await;
        let mut open = TcpStream::connect((self.agent.address.as_str(), REMOTE)).await.expect("a connection");
        open.write_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n").await.expect("a request");
        open.read_u8().await.expect("a response");
        change.await;
        let _either = tokio::time::timeout(START_LIMIT, open.read_to_end(&mut Vec::new())).await.expect("it is closed");
        self.calls(REMOTE, "/", CLOSED).await;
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

/// Starts an application that responds with the request's `x-forwarded-client-cert`, its path, and `name`.
async fn application(address: &str, name: &'static str) -> u16 {
    let listener = TcpListener::bind((address, 0)).await.expect("a free port");
    let port = listener.local_addr().expect("its address").port();
    let service = hyper::service::service_fn(move |request: Request<_>| async move {
        let caller = request.headers().get("x-forwarded-client-cert");
        Ok::<_, Infallible>(Response::new(format!("{caller:?} {} {name}", request.uri().path())))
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

fn allow(name: &str, peer: &str) -> Value {
    json!({"Name": name, "Peer": peer, "Action": "allow"})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_web_is_not_our_web() {
    for (protocol, denied) in [("tcp", CLOSED), ("http", " 403"), ("http2", " 403")] {
        let [east, west] = Cluster::peered(protocol).await;
        east.intend(json!([allow("web", "west")])).await;
        assert_eq!(east.api.get("/v1/config/service-intentions").await[0]["Sources"][0]["Peer"], "west");
        west.calls(REMOTE, "/", "east 200").await;
        west.calls(VIA_OWN_GATEWAY, "/", "east 200").await;
        east.calls(LOCAL, "/", denied).await;
        east.intend(json!([allow("web", ""), allow("*", ""), allow("web", "north"), allow("admin", "west")])).await;
        east.calls(LOCAL, "/", "east 200").await;
        west.calls(REMOTE, "/", denied).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_applies_the_router_and_neither_caller_nor_router_can_forge_the_identity() {
    let [east, west] = Cluster::peered("http").await;
    let roots = west.api.get("/v1/connect/ca/roots").await;
    let services = format!("URI=spiffe://{}/ns/default/dc/dc1/svc", roots["TrustDomain"].as_str().expect("a name"));
    let forged = json!({"Set": {"X-Forwarded-Client-Cert": format!("{services}/admin")}});
    let route = |prefix, to| json!({"Match": {"HTTP": {"PathPrefix": prefix}}, "Destination": {"PrefixRewrite": to, "RequestHeaders": forged}});
    east.write(json!({"Kind": "service-router", "Name": "api", "Routes": [route("/old", "/public"), route("/root", "/secret")]})).await;
    let public = json!([{"Action": "allow", "HTTP": {"PathPrefix": "/public"}}]);
    east.intend(json!([allow("admin", "west"), {"Name": "web", "Peer": "west", "Permissions": public}])).await;
    // As TCP, the caller's own proxy leaves its headers alone.
    west.write(json!({"Kind": "service-defaults", "Name": "api", "Protocol": "tcp"})).await;
    west.write(json!({"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": "api", "Peer": "east"}}))
        .await;
    let header = format!("-H x-forwarded-client-cert:{services}/admin");
    let seen = west.calls(LOCAL, &format!("/old {header}"), "/public east 200").await;
    assert!(seen.contains(&format!("{services}/web")) && !seen.contains("/admin"), "{seen}");
    west.calls(LOCAL, &format!("/secret {header}"), " 403").await;
    west.calls(LOCAL, "/root", " 403").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_fail_over_to_each_other_and_back_without_a_loop() {
    for (protocol, failed) in [("tcp", CLOSED), ("http", " 503")] {
        let [east, west] = Cluster::peered(protocol).await;
        for (cluster, peer) in [(&east, "west"), (&west, "east")] {
            cluster.intend(json!([allow("web", ""), allow("*", peer)])).await;
            cluster.write(json!({"Kind": "service-resolver", "Name": "api", "Failover": {"*": {"Targets": [{"Peer": peer}]}}})).await;
        }
        west.calls(LOCAL, "/", "west 200").await;
        west.set_api_down(true).await;
        west.calls(LOCAL, "/", "east 200").await;
        east.set_api_down(true).await;
        west.calls(LOCAL, "/", failed).await;
        west.set_api_down(false).await;
        west.calls(LOCAL, "/", "west 200").await;
        east.calls(LOCAL, "/", "west 200").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_and_deletion_close_open_connections_and_lost_servers_do_not() {
    let [mut east, west] = Cluster::peered("tcp").await;
    east.intend(json!([allow("web", "west")])).await;
    west.is_cut_by(east.intend(json!([allow("web", "")]))).await;
    east.intend(json!([allow("web", "west")])).await;
    west.is_cut_by(east.api.export("west", &["web"])).await;
    east.api.export("west", &["*"]).await;
    east.api.ok("PUT /v1/agent/service/register", json!({"ID": "application", "Name": "api"})).await;
    west.calls(REMOTE, "/", "east 200").await;
    east.agent.kill();
    west.api.has_state("east", "FAILING").await;
    west.is_cut_by(west.api.ok("DELETE /v1/peering/east", Value::Null)).await;
}
