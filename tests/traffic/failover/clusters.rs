//! The three clusters, each with one server and two mesh gateways.
//!
//! Each of east's gateways has an address of its own. North's share a name with two addresses. East has two instances
//! of each service, and north has one.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lictor_tests::child::{Process, free_address};
use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::link::Link;

/// Each with its protocol.
const SERVICES: [(&str, &str); 3] = [("db", "tcp"), ("api", "http"), ("rpc", "http2")];
const NORTH_NAME: &str = "gateways.north.test";
/// Runs a command with its first argument as `/etc/hosts`.
const WITH_HOSTS: [&str; 5] = ["unshare", "--mount", "sh", "-c", r#"mount --bind "$0" /etc/hosts && exec "$@""#];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Site {
    West,
    East,
    North,
}

/// A listener of a caller in west.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Upstream {
    pub(super) service: &'static str,
    pub(super) mode: &'static str,
    pub(super) address: SocketAddr,
}

/// A `lictor connect` process that can be started again.
pub(super) struct Proxy {
    /// Its ID in the catalog.
    id: String,
    command: Command,
    pub(super) address: SocketAddr,
    process: Option<Process>,
}

pub(super) struct Cluster {
    name: &'static str,
    pub(super) api: Api,
    pub(super) gateways: Vec<Proxy>,
    /// One for each gateway.
    pub(super) links: Vec<Link>,
    /// The sidecars of all services, by instance.
    pub(super) instances: Vec<Vec<Proxy>>,
    pub(super) server: Agent,
    /// Whether the applications respond with 500.
    pub(super) is_failing: Arc<AtomicBool>,
    applications: JoinSet<()>,
    hosts: PathBuf,
    next_port: u16,
}

pub(super) struct Clusters {
    /// In the order of [`Site`].
    all: [Cluster; 3],
    pub(super) upstreams: Vec<Upstream>,
    _directory: tempfile::TempDir,
}

impl Site {
    pub(super) fn name(self) -> &'static str {
        ["west", "east", "north"][self as usize]
    }
}

impl Proxy {
    /// Starts it unless it runs, and waits until it listens.
    pub(super) async fn start(&mut self) {
        if self.process.is_none() {
            self.process = Some(Process::serve(&self.id, &mut self.command, self.address).await);
        }
    }

    pub(super) fn kill(&mut self) {
        self.process = None;
    }

    pub(super) fn pause(&self, is_paused: bool) {
        self.process.as_ref().expect("it runs").pause(is_paused);
    }
}

impl Clusters {
    pub(super) async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let of_north = [free_address(), free_address()];
        let hosts = of_north.map(|address| format!("{} {NORTH_NAME}\n", address.ip())).concat();
        std::fs::write(directory.path().join("hosts"), hosts).expect("the directory is writable");

        let start = |site, links| Cluster::start(directory.path(), site, links);
        let (mut west, mut east, mut north) = tokio::join!(
            start(Site::West, [free_address(), free_address()]),
            start(Site::East, [free_address(), free_address()]),
            start(Site::North, of_north),
        );
        let (upstreams, (), ()) = tokio::join!(west.start_callers(), east.start_services(2), north.start_services(1));

        for exporter in [&east, &north] {
            let mut request = exporter.api.ok("POST /v1/peering/token", json!({"PeerName": "west"})).await;
            request["PeerName"] = exporter.name.into();
            west.api.ok("POST /v1/peering/establish", request).await;
        }

        let clusters = Self { all: [west, east, north], upstreams, _directory: directory };
        clusters.until_imported().await;
        clusters
    }

    pub(super) fn get(&self, site: Site) -> &Cluster {
        &self.all[site as usize]
    }

    pub(super) fn get_mut(&mut self, site: Site) -> &mut Cluster {
        &mut self.all[site as usize]
    }

    /// Waits until both peerings are active without an error, and west has the current gateways of every cluster.
    pub(super) async fn until_imported(&self) {
        let west = &self.get(Site::West).api;
        for cluster in &self.all {
            let ports = Vec::from_iter(cluster.gateways.iter().map(|gateway| json!(gateway.address.port())));
            let are_current = |listed: &Value| {
                let listed = listed.as_array().map_or(&[][..], Vec::as_slice);
                listed.len() == ports.len() && listed.iter().all(|entry| ports.contains(&entry["Service"]["Port"]))
            };
            cluster.api.until("/v1/health/service/mesh-gateway?passing", are_current).await;

            if cluster.name != Site::West.name() {
                let is_active = |peering: &Value| peering["State"] == "ACTIVE" && peering["LastError"].is_null();
                west.until(&format!("/v1/peering/{}", cluster.name), is_active).await;
                for (service, _) in SERVICES {
                    west.until(&format!("/v1/health/connect/{service}?passing&peer={}", cluster.name), are_current)
                        .await;
                }
            }
        }
    }
}

impl Cluster {
    async fn start(directory: &Path, site: Site, links: [SocketAddr; 2]) -> Self {
        let name = site.name();
        let hosts = directory.join("hosts");
        let data = format!("-data-dir={}", directory.join(name).display());
        let flags = ["-server", "-bootstrap-expect=1", "-grpc-tls-port=8503", &data].map(str::to_owned);
        let mut server = Agent::new(directory, name, next_address(), &flags);
        server.run_by(&[&WITH_HOSTS[..], &[hosts.to_str().expect("a UTF-8 path")]].concat());
        server.start();
        eventually("a leader", START_LIMIT, || server.leader()).await;

        let mut cluster = Self {
            name,
            api: Api::of(&server),
            gateways: Vec::new(),
            links: links.map(Link::new).into(),
            instances: Vec::new(),
            server,
            is_failing: Arc::default(),
            applications: JoinSet::new(),
            hosts,
            next_port: 21000,
        };
        cluster.write(json!({"Kind": "mesh", "Peering": {"PeerThroughMeshGateways": true}})).await;
        for (service, protocol) in SERVICES {
            cluster.write(json!({"Kind": "service-defaults", "Name": service, "Protocol": protocol})).await;
        }

        for (number, link) in links.into_iter().enumerate() {
            let gateway = cluster.start_gateway(link).await;
            cluster.links[number].open(gateway.address).await;
            cluster.gateways.push(gateway);
        }
        cluster
    }

    /// Starts a gateway at new ports, and waits until it is in the catalog.
    async fn start_gateway(&mut self, link: SocketAddr) -> Proxy {
        let address = self.next_address();
        let port = address.port();
        let egress = self.next_address().port();
        let wan =
            if self.name == Site::North.name() { format!("{NORTH_NAME}:{}", link.port()) } else { link.to_string() };

        let arguments = format!(
            "gateway -kind=mesh -address={address} -egress-port={egress} -wan-address={wan} -register -register-id={port}"
        );
        let mut gateway = self.proxy(format!("mesh-gateway-{port}"), &arguments, address);
        gateway.start().await;

        let path = format!("/v1/health/service/mesh-gateway?passing&filter=Service.Port=={port}");
        self.api.until(&path, |listed| listed[0]["Service"]["ID"] == gateway.id.as_str()).await;
        gateway
    }

    /// Starts another gateway in the place of one, which is then killed and deregistered.
    pub(super) async fn replace_gateway(&mut self, number: usize) {
        let is_behind_name = self.name == Site::North.name();
        let link = if is_behind_name { self.links[number].address } else { free_address() };
        let gateway = self.start_gateway(link).await;

        self.links[number].close().await;
        self.links[number] = Link::new(link);
        self.links[number].open(gateway.address).await;

        let mut old = std::mem::replace(&mut self.gateways[number], gateway);
        old.kill();
        self.api.ok(&format!("PUT /v1/agent/service/deregister/{}", old.id), Value::Null).await;
    }

    async fn start_services(&mut self, instances: usize) {
        self.instances.resize_with(instances, Vec::new);
        for (service, _) in SERVICES {
            let application = self.start_application(service).await;
            for number in 0..instances {
                let proxy = json!({"DestinationServiceName": service, "LocalServiceAddress": application.ip(),
                    "LocalServicePort": application.port()});
                let sidecar = self.start_sidecar(proxy).await;
                self.instances[number].push(sidecar);
            }
        }
        self.set_exported(true).await;
    }

    /// Starts one caller for each gateway mode.
    async fn start_callers(&mut self) -> Vec<Upstream> {
        for (service, protocol) in SERVICES {
            // It has no instance. A peer that is followed by any target may be ejected.
            let standby = format!("{service}-standby");
            self.write(json!({"Kind": "service-defaults", "Name": standby, "Protocol": protocol})).await;

            let targets = json!([{"Peer": "east"}, {"Peer": "north"}, {"Service": standby}]);
            self.write(json!({"Kind": "service-resolver", "Name": service, "Failover": {"*": {"Targets": targets}}}))
                .await;
        }

        // It outlasts the calls that are checked, and the next seed need not wait 30 s for calls to return.
        let ejection = json!({"base_ejection_time": "4s", "interval": "100ms"});
        let mut upstreams = Vec::new();
        for mode in ["remote", "local"] {
            let own = SERVICES.map(|(service, _)| Upstream { service, mode, address: self.next_address() });
            let declared = own.map(|Upstream { service, address, .. }| {
                json!({"DestinationName": service, "LocalBindAddress": address.ip(), "LocalBindPort": address.port(),
                    "MeshGateway": {"Mode": mode}, "Config": {"passive_health_check": ejection}})
            });

            let caller = self
                .start_sidecar(json!({"DestinationServiceName": "web", "LocalServicePort": 1, "Upstreams": declared}))
                .await;
            self.instances.push(vec![caller]);
            upstreams.extend(own);
        }
        upstreams
    }

    async fn start_sidecar(&mut self, mut proxy: Value) -> Proxy {
        let address = self.next_address();
        let name = format!("{}-sidecar-proxy", proxy["DestinationServiceName"].as_str().expect("a name"));
        let id = format!("{name}-{}", address.port());
        proxy["Config"] = json!({"bind_address": address.ip()});

        let definition =
            json!({"Kind": "connect-proxy", "ID": id, "Name": name, "Port": address.port(), "Proxy": proxy});
        self.api.ok("PUT /v1/agent/service/register", definition).await;

        let arguments = format!("proxy -proxy-id={id}");
        let mut sidecar = self.proxy(id, &arguments, address);
        sidecar.start().await;
        sidecar
    }

    /// Starts an application that responds with `SERVICE in CLUSTER`.
    async fn start_application(&mut self, service: &'static str) -> SocketAddr {
        let address = self.next_address();
        let listener = TcpListener::bind(address).await.expect("a free port");
        let cluster = self.name;
        let is_failing = Arc::clone(&self.is_failing);

        let respond = hyper::service::service_fn(move |_: Request<_>| {
            let mut response = Response::new(format!("{service} in {cluster}"));
            if is_failing.load(Ordering::Relaxed) {
                *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            }
            std::future::ready(Ok::<_, Infallible>(response))
        });

        self.applications.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                connections
                    .spawn(server.serve_connection(TokioIo::new(stream), respond.clone()).into_owned().map(drop));
            }
        });
        address
    }

    /// Puts all instances into maintenance, or ends that.
    pub(super) async fn set_empty(&self, is_empty: bool) {
        for Proxy { id, .. } in self.instances.iter().flatten() {
            self.api.ok(&format!("PUT /v1/agent/service/maintenance/{id}?enable={is_empty}"), Value::Null).await;
        }
    }

    /// Exports the services to west, or else only to another peer.
    pub(super) async fn set_exported(&self, is_exported: bool) {
        self.api.export(if is_exported { "west" } else { "south" }, &SERVICES.map(|(service, _)| service)).await;
    }

    fn proxy(&self, id: String, arguments: &str, address: SocketAddr) -> Proxy {
        let mut command = Command::new(WITH_HOSTS[0]);
        command.args(&WITH_HOSTS[1..]).arg(&self.hosts).arg(lictor()).arg("connect").args(arguments.split(' '));
        command.arg(format!("-http-addr={}:8500", self.server.address));

        Proxy { id, command, address, process: None }
    }

    fn next_address(&mut self) -> SocketAddr {
        self.next_port += 1;
        SocketAddr::new(self.server.address.parse::<IpAddr>().expect("an IP address"), self.next_port)
    }

    async fn write(&self, entry: Value) {
        self.api.ok("PUT /v1/config", entry).await;
    }
}
