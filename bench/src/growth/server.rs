//! One durable server with ACLs enabled, and the CPU time that requests cost it.

use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use hyper::Request;
use lictor_runtime::Tasks;
use serde_json::{Value, json};

use crate::agents::{self, Process, eventually};
use crate::connection::{Connection, Protocol, REQUEST_TIMEOUT, runtime};

/// The management token, which is also the agent's default token.
const TOKEN: &str = "7d3f1c52-0a4e-4b8d-9c61-5e2f8a9b0c13";
/// Connections that fill a table.
const CONNECTIONS: usize = 32;

/// One request. It must succeed.
pub(super) enum Step {
    Get(String),
    Send(&'static str, String, Value),
    /// A name and a record type, over UDP.
    Dns(String, u16),
}

pub(super) struct Server {
    process: Process,
    lictor: PathBuf,
    directory: PathBuf,
}

impl Server {
    pub(super) fn start(lictor: &Path, directory: &Path) -> anyhow::Result<Self> {
        let tokens = json!({"initial_management": TOKEN, "default": TOKEN});
        let config = json!({
            "acl": {"enabled": true, "default_policy": "deny", "tokens": tokens},
            "telemetry": {"prometheus_retention_time": "60s"},
            "log_level": "warn",
        });
        let file = directory.join("server.json");
        std::fs::write(&file, config.to_string())?;
        let address = agents::address(1);
        let mut arguments = agents::agent("server", &address, directory);
        arguments.extend(["-server".into(), "-bootstrap-expect=1".into(), format!("-config-file={}", file.display())]);
        let process = Process::start(lictor, directory, "server", &address, &arguments)?;
        eventually("the server is ready", || agents::get(&process.http(), "/v1/connect/ca/configuration?consistent"))?;
        Ok(Self { process, lictor: lictor.to_owned(), directory: directory.to_owned() })
    }

    /// Sends the steps concurrently.
    pub(super) fn send_all(&self, steps: Vec<Step>) -> anyhow::Result<()> {
        let shares = steps.chunks(steps.len().div_ceil(CONNECTIONS).max(1));
        runtime()?.block_on(try_join_all(shares.map(|share| self.send(share)))).map(drop)
    }

    /// Sends the steps in order, and returns the server's CPU time for them.
    pub(super) fn cost_of(&self, steps: Vec<Step>) -> anyhow::Result<Duration> {
        let before = self.process.thread_cpu_time()?;
        runtime()?.block_on(self.send(&steps))?;
        Ok(self.process.thread_cpu_time()?.saturating_sub(before))
    }

    /// Kills the server, and returns the CPU time that it takes to become ready again.
    pub(super) fn cost_of_restart(&mut self) -> anyhow::Result<Duration> {
        self.process.kill()?;
        *self = Self::start(&self.lictor, &self.directory)?;
        self.process.thread_cpu_time()
    }

    async fn send(&self, steps: &[Step]) -> anyhow::Result<()> {
        let address = self.process.http();
        let mut connection = Connection::open(Protocol::Http, &address, &Tasks::new()).await?;
        for step in steps {
            let (method, path, body) = match step {
                Step::Get(path) => ("GET", path, Bytes::new()),
                Step::Send(method, path, body) => (*method, path, body.to_string().into()),
                Step::Dns(name, kind) => {
                    self.resolve(name, *kind)?;
                    continue;
                }
            };
            let request = Request::builder().method(method).uri(path).header("Host", &address).body(body)?;
            let response = tokio::time::timeout(REQUEST_TIMEOUT, connection.send(request)).await;
            let (status, body) = response.with_context(|| format!("{method} {path} timed out"))??;
            ensure!(status.is_success(), "{method} {path}: {status}: {}", String::from_utf8_lossy(&body));
        }
        Ok(())
    }

    fn resolve(&self, name: &str, kind: u16) -> anyhow::Result<()> {
        // The header of a query with one question.
        let mut packet = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.').chain([""]) {
            packet.push(label.len().try_into()?);
            packet.extend(label.bytes());
        }
        packet.extend(kind.to_be_bytes().into_iter().chain([0, 1]));
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        socket.send_to(&packet, (self.process.address.as_str(), 8600))?;
        let mut response = [0; 512];
        socket.recv(&mut response).with_context(|| format!("no response for {name}"))?;
        ensure!(response[6..8] != [0, 0], "no answer for {name}");
        Ok(())
    }
}
