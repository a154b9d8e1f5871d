//! A caller's proxy and a service's proxy, both built in or both Envoy.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::traffic::{self, Application};
use crate::agents::{Process, eventually};
use crate::connection::once;

/// Two running proxies.
pub(super) struct Pair {
    /// The caller's listener for the service.
    pub(super) upstream: SocketAddr,
    proxies: Vec<Process>,
}

impl Pair {
    /// Registers a caller and a service of `protocol`, starts their proxies, and waits until a request passes. `number`
    /// must be unique per pair.
    pub(super) fn start(
        lictor: &Path,
        envoy: Option<&Path>,
        agent: &Process,
        (protocol, number): (&str, usize),
        application: &Application,
        directory: &Path,
    ) -> anyhow::Result<Self> {
        let put = |path: &str, body: Value| once(&agent.http(), "PUT", path, body.to_string().into_bytes());
        let (host, caller, service) = (&agent.address, format!("caller-{number}"), format!("service-{number}"));
        let first_port = 22_000 + 10 * number as u16;
        let upstream: SocketAddr = format!("{host}:{first_port}").parse()?;
        put("/v1/config", json!({"Kind": "service-defaults", "Name": service, "Protocol": protocol}))?;
        let source = match protocol {
            "tcp" => json!({"Name": caller, "Action": "allow"}),
            _ => json!({"Name": caller, "Permissions": [
                {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
                {"Action": "allow", "HTTP": {"PathPrefix": "/bytes/", "Methods": ["GET"]}},
            ]}),
        };
        put("/v1/config", json!({"Kind": "service-intentions", "Name": service, "Sources": [source]}))?;
        // Envoy's default limits are 1,024 connections and requests.
        let limits = json!({"max_connections": 60_000, "max_pending_requests": 60_000});
        let upstreams = json!([{"DestinationName": service, "LocalBindAddress": host, "LocalBindPort": first_port,
            "Config": {"limits": limits}}]);
        let mut proxies = Vec::new();
        for (name, upstreams, port) in [(&service, json!([]), first_port + 1), (&caller, upstreams, first_port + 3)] {
            let config = json!({"bind_address": host});
            let proxy = json!({"LocalServiceAddress": host, "Config": config, "Upstreams": upstreams});
            let sidecar = json!({"Port": port, "Check": {"Name": "alias", "AliasService": name}, "Proxy": proxy});
            let registration =
                json!({"Name": name, "Port": application.address.port(), "Connect": {"SidecarService": sidecar}});
            put("/v1/agent/service/register", registration)?;
            let common = format!("-http-addr={} -sidecar-for={name}", agent.http());
            let arguments: Vec<String> = match envoy {
                None => format!("connect proxy {common}").split(' ').map(str::to_owned).collect(),
                Some(envoy) => {
                    let before = format!("connect envoy {common} -admin-bind={host}:{}", port + 1);
                    let after =
                        [format!("-envoy-binary={}", envoy.display()), "--".into(), "--concurrency".into(), "2".into()];
                    before.split(' ').map(str::to_owned).chain(after).collect()
                }
            };
            proxies.push(Process::start(lictor, directory, name, host, &arguments)?);
        }
        eventually("a request passes both proxies", || traffic::open(upstream, 1, 1))?;
        Ok(Self { upstream, proxies })
    }

    pub(super) fn cpu_time(&self) -> anyhow::Result<Duration> {
        self.proxies.iter().map(Process::thread_cpu_time).sum()
    }

    /// In bytes.
    pub(super) fn private_memory(&self) -> anyhow::Result<f64> {
        self.proxies.iter().map(|proxy| proxy.memory().map(|memory| memory.private)).sum()
    }
}
