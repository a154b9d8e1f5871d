//! `lictor connect gateway` beside an agent: an ingress gateway, and a terminating gateway that calls it by TLS.

use std::convert::Infallible;
use std::fs::File;
use std::net::SocketAddr;
use std::process::{Child, Command};

use bytes::Bytes;
use futures_util::FutureExt;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lictor_runtime::Tasks;
use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{Agent, eventually, tools};
use serde_json::{Value, json};
use tokio::net::TcpListener;

const HOST: &str = "shop.example.test";

/// An agent, the application of `web` with its proxy, and the ingress gateway `edge`, which exposes it by TLS.
struct Mesh {
    processes: Vec<Child>,
    agent: Agent,
    application: SocketAddr,
    directory: tempfile::TempDir,
}

impl Mesh {
    async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut agent = Agent::new(directory.path(), "n1", next_address(), &["-dev".into()]);
        agent.start();
        let roots = eventually("the mesh has a CA", START_LIMIT, async || {
            let read = agent.client().get_json::<Value>("/v1/agent/connect/ca/roots", &[]).await;
            let (roots, _) = read.map_err(|error| error.to_string())?;
            roots["Roots"][0]["RootCert"].as_str().map(str::to_owned).ok_or_else(|| roots.to_string())
        })
        .await;
        let (address, application) = (agent.address.clone(), application(&agent.address).await);
        let mut mesh = Self { processes: Vec::new(), agent, application, directory };
        std::fs::write(mesh.file("roots.pem"), roots).expect("a file");
        mesh.write(json!({"Kind": "service-defaults", "Name": "web", "Protocol": "http"})).await;
        mesh.expose(&[HOST]).await;
        mesh.connect(&format!("proxy -service=web -service-addr={application} -listen={address}:21000 -register"));
        mesh.connect(&format!("gateway -kind=ingress -service=edge -address={address}:8443 -register"));
        mesh
    }

    /// Exposes `web` by HTTPS under these hosts on port 8443, and `raw` by TCP on 8444.
    async fn expose(&self, hosts: &[&str]) {
        let web = json!({"Name": "web", "Hosts": hosts, "RequestHeaders": {"Set": {"x-via": "edge"}}});
        let https = json!({"Port": 8443, "Protocol": "http", "TLS": {"Enabled": true}, "Services": [web]});
        let tcp = json!({"Port": 8444, "Services": [{"Name": "raw"}]});
        self.write(json!({"Kind": "ingress-gateway", "Name": "edge", "Listeners": [https, tcp]})).await;
    }

    fn file(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    async fn put(&self, path: &str, body: Value) {
        self.agent.client().put_bytes(path, &[], Bytes::from(body.to_string())).await.expect(path);
    }

    async fn write(&self, entry: Value) {
        self.put("/v1/config", entry).await;
    }

    async fn intend(&self, destination: &str, source: Value) {
        self.write(json!({"Kind": "service-intentions", "Name": destination, "Sources": [source]})).await;
    }

    /// Starts `lictor connect` with these arguments.
    fn connect(&mut self, arguments: &str) {
        let log = File::options().create(true).append(true).open(self.file("proxies.log")).expect("a log file");
        let mut command = Command::new(lictor());
        command.arg("connect").args(arguments.split(' ')).arg(format!("-http-addr={}:8500", self.agent.address));
        command.stdout(log.try_clone().expect("a second handle")).stderr(log);
        self.processes.push(command.spawn().expect("lictor starts"));
    }

    /// Waits until the output of `curl` with these arguments, its status code and its exit code end with `expected`.
    async fn responds(&self, arguments: &str, expected: &str) {
        eventually(&format!("{arguments} returns {expected:?}"), START_LIMIT, async || {
            let mut curl = Command::new("curl");
            curl.args(["--silent", "--noproxy", "*", "--max-time", "5", "--cacert", &self.file("roots.pem")]);
            curl.args(["--write-out", " %{http_code} %{exitcode}"]).args(arguments.split(' '));
            let (Ok(output) | Err(output)) = tools::captured(&mut curl, START_LIMIT);
            let log = || std::fs::read_to_string(self.file("proxies.log")).unwrap_or_default();
            if output.ends_with(expected) { Ok(()) } else { Err(format!("{output}\n{}", log())) }
        })
        .await;
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // It may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Starts an application that responds with the request's `x-via`.
async fn application(address: &str) -> SocketAddr {
    let listener = TcpListener::bind((address, 0)).await.expect("a free port");
    let address = listener.local_addr().expect("its address");
    let service = hyper::service::service_fn(|request: Request<_>| async move {
        let via = request.headers().get("x-via").and_then(|it| it.to_str().ok()).unwrap_or("nothing");
        Ok::<_, Infallible>(Response::new(format!("via {via}")))
    });
    let tasks = Tasks::new();
    tasks.clone().spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = hyper::server::conn::http1::Builder::new();
            tasks.spawn(server.serve_connection(TokioIo::new(stream), service).map(drop));
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingress_gateway_has_a_certificate_for_exactly_its_hosts_and_obeys_intentions() {
    let mesh = Mesh::start().await;
    let get = |host: &str| format!("--resolve {host}:8443:{} https://{host}:8443/", mesh.agent.address);
    mesh.responds(&get(HOST), "via edge 200 0").await;
    mesh.responds(&format!("{} -H host:other.example.test", get(HOST)), "404 0").await;
    // curl's code for a certificate that does not verify.
    mesh.responds(&get("new.example.test"), "000 60").await;
    mesh.expose(&[HOST, "new.example.test"]).await;
    mesh.responds(&get("new.example.test"), "via edge 200 0").await;

    mesh.intend("web", json!({"Name": "edge", "Action": "deny"})).await;
    mesh.responds(&get(HOST), "403 0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminating_gateway_originates_tls_and_enforces_the_intentions_of_each_service() {
    let mut mesh = Mesh::start().await;
    let address = mesh.agent.address.clone();
    for (name, port) in [("billing", 8443), ("raw", mesh.application.port())] {
        let instance = json!({"Node": "outside", "Address": address, "Service": {"Service": name, "Port": port}});
        mesh.put("/v1/catalog/register", instance).await;
    }
    mesh.write(json!({"Kind": "service-defaults", "Name": "billing", "Protocol": "http"})).await;
    let permissions = json!([{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}]);
    mesh.intend("billing", json!({"Name": "api", "Permissions": permissions})).await;
    let roots = mesh.file("roots.pem");
    let links = |sni: &str| {
        let services = json!([{"Name": "billing", "CAFile": roots, "SNI": sni}, {"Name": "raw"}]);
        json!({"Kind": "terminating-gateway", "Name": "exit", "Services": services})
    };
    mesh.write(links(HOST)).await;
    mesh.connect(&format!("gateway -kind=terminating -service=exit -address={address}:9443 -register"));
    let upstream = json!({"DestinationName": "billing", "LocalBindAddress": address, "LocalBindPort": 9191});
    let proxy = json!({"DestinationServiceName": "api", "Upstreams": [upstream]});
    let proxy = json!({"Kind": "connect-proxy", "Name": "api-proxy", "Port": 21001, "Proxy": proxy});
    mesh.put("/v1/agent/service/register", proxy).await;
    mesh.connect("proxy -proxy-id=api-proxy");

    let (billing, raw) = (format!("-H host:{HOST} http://{address}:9191"), format!("http://{address}:8444"));
    mesh.responds(&billing, "via edge 200 0").await;
    mesh.responds(&format!("{billing}/admin"), "403 0").await;
    mesh.responds(&raw, "via nothing 200 0").await;
    mesh.intend("raw", json!({"Name": "edge", "Action": "deny"})).await;
    // curl's code for a reset.
    mesh.responds(&raw, "000 56").await;
    mesh.write(links("other.example.test")).await;
    mesh.responds(&billing, "503 0").await;
}
