//! An agent, and the proxies of a caller `web` and of each instance of `api`.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{Case, LOOPBACK};
use crate::agents::Process;
use crate::connection::once;
use crate::proxy::start_agent;

/// The default limit of a sidecar in a pod, which bounds its windows.
const MEMORY_LIMIT: u64 = 128 << 20;
/// The caller's proxy has this port, and those of the instances the next ones.
const FIRST_PORT: u16 = 22_000;
/// From a proxy's port to that of its application or upstream, and to Envoy's admin port.
const LOCAL_OFFSET: u16 = 100;
const ADMIN_OFFSET: u16 = 200;

/// The address on which a proxy listens, and the one at which its callers reach it.
#[derive(Clone, Copy)]
pub(super) struct Route {
    pub(super) bound: &'static str,
    pub(super) dialled: &'static str,
}

#[derive(Clone, Copy)]
pub(super) enum Proxy<'a> {
    BuiltIn,
    /// The built-in proxy, without its default balancer.
    RoundRobin,
    Envoy(&'a Path),
}

pub(super) struct Mesh<'a> {
    /// The caller's listener for `api`.
    pub(super) upstream: String,
    /// Where the proxies expect the applications.
    pub(super) instances: Vec<String>,
    lictor: &'a Path,
    proxy: Proxy<'a>,
    directory: &'a Path,
    proxies: Vec<Process>,
    agent: Process,
}

impl<'a> Mesh<'a> {
    pub(super) fn start(lictor: &'a Path, proxy: Proxy<'a>, case: &Case, directory: &'a Path) -> anyhow::Result<Self> {
        let agent = start_agent(lictor, directory)?;
        let upstream = format!("127.0.0.1:{}", FIRST_PORT + LOCAL_OFFSET);
        let mut mesh = Self { upstream, instances: Vec::new(), lictor, proxy, directory, proxies: Vec::new(), agent };

        mesh.put("/v1/config", &json!({"Kind": "service-defaults", "Name": "api", "Protocol": "grpc"}))?;
        match proxy {
            Proxy::BuiltIn => {}
            Proxy::RoundRobin => {
                let config = json!({"default_to_round_robin": true});
                mesh.put("/v1/config", &json!({"Kind": "proxy-defaults", "Name": "global", "Config": config}))?;
            }
            Proxy::Envoy(_) => {
                for entry in &case.envoy_entries {
                    mesh.put("/v1/config", entry)?;
                }
            }
        }

        for port in FIRST_PORT + 1..=FIRST_PORT + case.instances {
            mesh.instances.push(format!("127.0.0.1:{}", port + LOCAL_OFFSET));
            mesh.start_proxy("api", case.route, port, json!({"LocalServicePort": port + LOCAL_OFFSET}))?;
        }
        let upstreams = json!([{"DestinationName": "api", "LocalBindPort": FIRST_PORT + LOCAL_OFFSET}]);
        mesh.start_proxy("web", LOOPBACK, FIRST_PORT, json!({"Upstreams": upstreams}))?;

        Ok(mesh)
    }

    fn start_proxy(&mut self, service: &str, route: Route, port: u16, mut proxy: Value) -> anyhow::Result<()> {
        let id = format!("{service}-{port}");
        proxy["DestinationServiceName"] = service.into();
        proxy["Config"] = json!({"bind_address": route.bound});
        let registration =
            json!({"Kind": "connect-proxy", "Name": id, "Address": route.dialled, "Port": port, "Proxy": proxy});
        self.put("/v1/agent/service/register", &registration)?;

        let mut command = Command::new(self.lictor);
        command.args(["connect", if matches!(self.proxy, Proxy::Envoy(_)) { "envoy" } else { "proxy" }]);
        command.args(["-http-addr", &self.agent.http(), "-proxy-id", &id]);
        command.env("LICTOR_MEMORY_LIMIT", MEMORY_LIMIT.to_string());
        if let Proxy::Envoy(envoy) = self.proxy {
            command.arg(format!("-admin-bind=127.0.0.1:{}", port + ADMIN_OFFSET));
            command.arg("-envoy-binary").arg(envoy).args(["--", "--concurrency", "2"]);
        }

        self.proxies.push(Process::of(&mut command, self.directory, &id, route.bound)?);
        Ok(())
    }

    fn put(&self, path: &str, body: &Value) -> anyhow::Result<()> {
        once(&self.agent.http(), "PUT", path, body.to_string().into_bytes()).map(drop)
    }
}
