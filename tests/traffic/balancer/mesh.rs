//! A development agent, and the proxies of a caller `web` and of each instance of `api`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use bytes::Bytes;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually, http};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::process::{Process, free_address};

pub(super) struct Mesh {
    /// The caller's listener for `api`.
    pub(super) upstream: SocketAddr,
    /// The binary of the proxies.
    binary: PathBuf,
    proxies: Vec<Process>,
    agent: Agent,
    _directory: TempDir,
}

impl Mesh {
    pub(super) async fn start(binary: PathBuf) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut agent = Agent::new(directory.path(), "n1", next_address(), &["-dev".to_owned()]);
        agent.start();
        eventually("the agent leads", START_LIMIT, || agent.leader()).await;

        let upstream = free_address();
        let mut mesh = Self { upstream, binary, proxies: Vec::new(), agent, _directory: directory };
        mesh.put("/v1/config", &json!({"Kind": "service-defaults", "Name": "api", "Protocol": "http"})).await;

        let api =
            json!({"DestinationName": "api", "LocalBindAddress": upstream.ip(), "LocalBindPort": upstream.port()});
        mesh.start_proxy("web", json!({"LocalServicePort": 1, "Upstreams": [api]})).await;
        mesh
    }

    /// Registers an instance of `api`, and returns once a call has reached it. It names its address in `X-Instance`.
    pub(super) async fn add_instance(&mut self, application: SocketAddr) {
        let proxy = json!({"LocalServiceAddress": application.ip(), "LocalServicePort": application.port()});
        self.start_proxy("api", proxy).await;

        eventually("a call reaches the instance", START_LIMIT, async || {
            match http::send(&self.upstream.to_string(), "", "GET /", "").await {
                Ok(response) if response.header("X-Instance") == Some(&application.to_string()) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    pub(super) async fn put(&self, path: &str, body: &Value) {
        let client = self.agent.client();
        eventually(path, START_LIMIT, || client.put_bytes(path, &[], Bytes::from(body.to_string()))).await;
    }

    async fn start_proxy(&mut self, service: &str, mut proxy: Value) {
        let inbound = free_address();
        let id = format!("{service}-{}", self.proxies.len());
        proxy["DestinationServiceName"] = service.into();
        proxy["Config"] = json!({"bind_address": inbound.ip()});
        let registration = json!({"Kind": "connect-proxy", "Name": id, "Address": inbound.ip(), "Port": inbound.port(), "Proxy": proxy});
        self.put("/v1/agent/service/register", &registration).await;

        let mut command = Command::new(&self.binary);
        command.args(["connect", "proxy", "-proxy-id", &id]).arg(format!("-http-addr={}:8500", self.agent.address));
        self.proxies.push(Process::serve(&format!("the proxy {id}"), &mut command, inbound).await);
    }
}
