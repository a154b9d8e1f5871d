//! The agents, proxies and link between a client and an application.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::released::Release;
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::link::Link;
use super::scenario::{Path, Scenario};
use crate::process::{Process, free_address};

/// The default limit of a sidecar in a pod.
pub(super) const MEMORY_LIMIT_MIB: u64 = 128;

pub(super) struct Mesh {
    /// What the client dials.
    pub(super) entry: SocketAddr,
    pub(super) link: Link,
    clusters: Vec<Cluster>,
}

struct Cluster {
    proxies: Vec<Process>,
    released: Option<(Release, &'static [&'static str])>,
    api: Api,
    agent: Agent,
    _directory: TempDir,
}

impl Mesh {
    pub(super) async fn start(scenario: &Scenario, application: SocketAddr) -> Self {
        let Scenario { protocol, path, .. } = *scenario;
        let [sidecar, gateway, upstream] = [(); 3].map(|()| free_address());
        let link = Link::open(if path == Path::Sidecars { sidecar } else { gateway }, scenario.link);

        let mut east = Cluster::start(scenario).await;
        east.api.ok("PUT /v1/config", json!({"Kind": "service-defaults", "Name": "api", "Protocol": protocol})).await;
        let local = json!({"LocalServiceAddress": application.ip(), "LocalServicePort": application.port()});
        east.start_sidecar("api", local, sidecar, if path == Path::Sidecars { link.address } else { sidecar }).await;

        let mut clusters = Vec::new();
        match path {
            Path::Sidecars => east.start_caller(upstream, "").await,
            Path::Gateway => {
                let service = json!({"Name": "api", "Hosts": (protocol != "tcp").then_some(["*"])});
                let listener = json!({"Port": gateway.port(), "Protocol": protocol, "Services": [service]});
                east.api
                    .ok("PUT /v1/config", json!({"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]}))
                    .await;
                east.connect(lictor(), &format!("gateway -kind=ingress -service=edge -address={gateway} -register"));
            }
            Path::Peering => {
                let mut west = Cluster::start(scenario).await;
                east.connect(
                    lictor(),
                    &format!("gateway -kind=mesh -address={gateway} -wan-address={} -register", link.address),
                );
                Api::peer(&east.api, &west.api).await;
                east.api.export("west", &["api"]).await;
                west.start_caller(upstream, "east").await;
                clusters.push(west);
            }
        }

        clusters.push(east);
        Self { entry: if path == Path::Gateway { link.address } else { upstream }, link, clusters }
    }

    pub(super) fn proxies(&self) -> impl Iterator<Item = &Process> {
        self.clusters.iter().flat_map(|cluster| &cluster.proxies)
    }
}

impl Cluster {
    async fn start(scenario: &Scenario) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut agent =
            Agent::new(directory.path(), "n1", next_address(), &["-dev", "-grpc-tls-port=8503"].map(str::to_owned));
        agent.start();
        eventually("the agent leads", START_LIMIT, || agent.leader()).await;

        let api = Api::of(&agent);
        if let Some(size) = scenario.fixed_window_kb {
            let config = json!({"http2_stream_window_kb": size});
            api.ok("PUT /v1/config", json!({"Kind": "proxy-defaults", "Name": "global", "Config": config})).await;
        }

        Self { proxies: Vec::new(), released: scenario.released, api, agent, _directory: directory }
    }

    async fn start_caller(&mut self, listener: SocketAddr, peer: &str) {
        let upstream = json!({
            "DestinationName": "api", "DestinationPeer": peer,
            "LocalBindAddress": listener.ip(), "LocalBindPort": listener.port(),
        });
        let inbound = free_address();
        self.start_sidecar("web", json!({"Upstreams": [upstream]}), inbound, inbound).await;
    }

    async fn start_sidecar(&mut self, service: &str, mut proxy: Value, bound: SocketAddr, advertised: SocketAddr) {
        proxy["DestinationServiceName"] = service.into();
        proxy["Config"] = json!({"bind_address": bound.ip()});
        let registration = json!({
            "Kind": "connect-proxy", "Name": format!("{service}-proxy"),
            "Address": advertised.ip(), "Port": advertised.port(), "Proxy": proxy,
        });

        self.api.ok("PUT /v1/agent/service/register", registration).await;
        let binary = match self.released {
            Some((release, services)) if services.contains(&service) => release.binary(),
            _ => lictor(),
        };
        self.connect(binary, &format!("proxy -proxy-id={service}-proxy"));
    }

    fn connect(&mut self, binary: PathBuf, arguments: &str) {
        let mut command = Command::new(binary);
        command.arg("connect").args(arguments.split(' ')).arg(format!("-http-addr={}:8500", self.agent.address));
        command.env("LICTOR_MEMORY_LIMIT", (MEMORY_LIMIT_MIB << 20).to_string());

        self.proxies.push(Process::start(arguments, &mut command));
    }
}
