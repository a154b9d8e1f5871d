//! A caller's proxy and a service's proxy, both of one implementation.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::leaf::LeafFiles;
use super::{Protocol, envoy, grpc, haproxy, traffic};
use crate::agents::{Process, eventually};
use crate::connection::once;

/// Two running proxies.
pub(super) struct Pair {
    /// The caller's listener for the service.
    pub(super) upstream: SocketAddr,
    proxies: Vec<Process>,
}

/// The kind of both proxies of a pair.
#[derive(Clone, Copy)]
pub(super) enum Implementation<'a> {
    BuiltIn,
    /// With a handshake for each connection, and without post-quantum key exchange.
    BuiltInWithoutReuse,
    /// The built-in proxy of this binary.
    OtherBuild(&'a Path),
    Envoy(&'a Path),
    HaProxy {
        binary: &'a Path,
        buffer_bytes: usize,
    },
}

/// What all pairs share.
pub(super) struct Mesh<'a> {
    pub(super) lictor: &'a Path,
    pub(super) agent: &'a Process,
    pub(super) directory: &'a Path,
    /// The pairs started so far. Each has its own names and ports.
    pub(super) pairs: Cell<u16>,
}

impl Mesh<'_> {
    /// Registers a caller and a service, starts their proxies, and waits until a request reaches `application`.
    pub(super) fn start(
        &self,
        proxy: Implementation<'_>,
        protocol: Protocol,
        application: SocketAddr,
    ) -> anyhow::Result<Pair> {
        let number = self.pairs.replace(self.pairs.get() + 1);
        let (host, caller, service) = (&self.agent.address, format!("caller-{number}"), format!("service-{number}"));
        let first_port = 22_000 + 10 * number;
        let upstream: SocketAddr = format!("{host}:{first_port}").parse()?;
        let inbound = SocketAddr::new(upstream.ip(), first_port + 1);
        self.allow(&caller, &service, protocol)?;
        let http = json!({"SanitizeXForwardedClientCert": protocol == Protocol::BareHttp});
        self.put("/v1/config", &json!({"Kind": "mesh", "HTTP": http}))?;

        // Envoy's default limits are 1,024 connections and requests.
        let limits = json!({"max_connections": 60_000, "max_pending_requests": 60_000});
        let upstreams = json!([{"DestinationName": service, "LocalBindAddress": host, "LocalBindPort": first_port,
            "Config": {"limits": limits}}]);
        let mut proxies = Vec::new();
        for (name, upstreams, port) in [(&service, json!([]), inbound.port()), (&caller, upstreams, first_port + 3)] {
            let mut settings =
                json!({"LocalServiceAddress": host, "Config": {"bind_address": host}, "Upstreams": upstreams});
            if matches!(proxy, Implementation::BuiltInWithoutReuse) {
                settings["Config"]["disable_connection_reuse"] = true.into();
            }

            let sidecar = json!({"Port": port, "Check": {"Name": "alias", "AliasService": name}, "Proxy": settings});
            let registration =
                json!({"Name": name, "Port": application.port(), "Connect": {"SidecarService": sidecar}});
            self.put("/v1/agent/service/register", &registration)?;
            let common = [format!("-http-addr={}", self.agent.http()), format!("-sidecar-for={name}")];
            let is_inbound = *name == service;
            let (listener, backend) = if is_inbound { (inbound, application) } else { (upstream, inbound) };
            let files = || LeafFiles::write(self.agent, name, self.directory);

            let mut command = Command::new(self.lictor);
            match proxy {
                Implementation::BuiltIn => command.args(["connect", "proxy"]).args(common),
                Implementation::BuiltInWithoutReuse => {
                    command.args(["connect", "proxy"]).args(common).env("LICTOR_POST_QUANTUM", "false")
                }
                Implementation::OtherBuild(binary) => {
                    command = Command::new(binary);
                    command.args(["connect", "proxy"]).args(common)
                }
                Implementation::Envoy(binary) if protocol == Protocol::Tcp => {
                    let config =
                        envoy::Config { name, is_inbound, listener, backend }.write(&files()?, self.directory)?;
                    command = Command::new(binary);
                    command.arg("-c").arg(config).args(["--disable-hot-restart", "--concurrency", "2"])
                }
                Implementation::Envoy(binary) => {
                    command.args(["connect", "envoy"]).args(common).arg(format!("-admin-bind={host}:{}", port + 1));
                    command.arg(format!("-envoy-binary={}", binary.display())).args(["--", "--concurrency", "2"])
                }
                Implementation::HaProxy { binary, buffer_bytes } => {
                    let config = haproxy::Config { name, protocol, is_inbound, listener, backend, buffer_bytes };
                    command = Command::new(binary);
                    command.arg("-f").arg(config.write(&files()?, self.directory)?)
                }
            };
            proxies.push(Process::of(&mut command, self.directory, name, host)?);
        }
        eventually("a request passes both proxies", || match protocol {
            Protocol::Tcp | Protocol::Http | Protocol::BareHttp => traffic::open(upstream, 1, 1).map(drop),
            Protocol::Grpc => grpc::probe(upstream),
        })?;
        Ok(Pair { upstream, proxies })
    }

    fn allow(&self, caller: &str, service: &str, protocol: Protocol) -> anyhow::Result<()> {
        self.put("/v1/config", &json!({"Kind": "service-defaults", "Name": service, "Protocol": protocol.name()}))?;
        let source = match protocol.allowed_request() {
            None => json!({"Name": caller, "Action": "allow"}),
            Some((method, prefix)) => json!({"Name": caller, "Permissions": [
                {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
                {"Action": "allow", "HTTP": {"PathPrefix": prefix, "Methods": [method]}},
            ]}),
        };
        self.put("/v1/config", &json!({"Kind": "service-intentions", "Name": service, "Sources": [source]}))
    }

    fn put(&self, path: &str, body: &Value) -> anyhow::Result<()> {
        once(&self.agent.http(), "PUT", path, body.to_string().into_bytes()).map(drop)
    }
}

impl Pair {
    /// Runs `load` against the pair, and returns its result and the CPU seconds of both proxies.
    pub(super) fn measure<T>(&self, load: impl FnOnce(SocketAddr) -> anyhow::Result<T>) -> anyhow::Result<(T, f64)> {
        let before = self.cpu_time()?;
        let result = load(self.upstream)?;
        Ok((result, self.cpu_time()?.saturating_sub(before).as_secs_f64()))
    }

    /// In bytes.
    pub(super) fn private_memory(&self) -> anyhow::Result<f64> {
        self.proxies.iter().map(|proxy| proxy.memory().map(|memory| memory.private)).sum()
    }

    fn cpu_time(&self) -> anyhow::Result<Duration> {
        self.proxies.iter().map(Process::thread_cpu_time).sum()
    }
}
