//! Three server processes, configured as the operator configures them: TLS, ACLs, and login through Kubernetes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use hyper::Request;
use lictor_identity::{ServerCa, ServerCertificateRequest};
use lictor_runtime::{Clock, SystemClock};
use serde_json::{Value, json};

use super::mesh::{Mesh, namespace};
use super::network::{RPC_PORT, SERVERS};
use super::token_review;
use crate::agents::{Process, eventually};
use crate::connection::{self, Protocol};
use crate::isolation::output;

/// Valid only in the benchmark's own network.
pub(super) const MANAGEMENT_TOKEN: &str = "00000000-0000-4000-8000-00000000f1ee";
const FAILURES: &str = "consul_members_failed";

pub(super) struct Servers {
    lictor: PathBuf,
    directory: PathBuf,
    processes: Vec<Process>,
    /// The CPU time of the processes that have exited.
    past_cpu: Duration,
    /// The nodes that those processes marked failed.
    past_failures: f64,
    pub(super) ca_pem: String,
}

/// Counters of all servers together. A restart resets the reads.
#[derive(Clone, Copy)]
pub(super) struct Counters {
    /// Commands in the log.
    pub(super) writes: f64,
    /// Reads of the state store.
    pub(super) reads: f64,
}

pub(super) fn rpc_addresses() -> Vec<String> {
    SERVERS.iter().map(|server| format!("{server}:{RPC_PORT}")).collect()
}

pub(super) fn http_address(server: usize) -> String {
    format!("{}:8500", SERVERS[server])
}

/// Sends one request with the management token, and returns the body of a successful response.
pub(super) fn send(address: &str, method: &str, path: &str, body: &Value) -> anyhow::Result<String> {
    let request = Request::builder().method(method).uri(path).header("Host", address);
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let request = request.header("X-Consul-Token", MANAGEMENT_TOKEN).body(body.into())?;
    let (status, body) = connection::alone(Protocol::Http, address, request)?;
    let body = String::from_utf8_lossy(&body).into_owned();
    ensure!(status.is_success(), "{method} {path}: {status}: {body}");
    Ok(body)
}

/// Sends a request to each server in turn, until one succeeds.
pub(super) fn request(method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
    let mut servers = (0..SERVERS.len()).cycle().map(http_address);
    let attempt = || send(&servers.next().unwrap_or_default(), method, path, body);
    Ok(serde_json::from_str(&eventually(&format!("{method} {path} succeeds"), attempt)?)?)
}

pub(super) fn get(path: &str) -> anyhow::Result<Value> {
    request("GET", path, &Value::Null)
}

/// The value of a metric without labels in an agent's metrics; 0 for a counter that it does not list yet.
pub(super) fn metric(address: &str, name: &str) -> anyhow::Result<f64> {
    let metrics = send(address, "GET", "/v1/agent/metrics?format=prometheus", &Value::Null)?;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.unwrap_or("0").parse()?)
}

/// The value of a metric at each server.
pub(super) fn metric_of_each(name: &str) -> anyhow::Result<Vec<f64>> {
    let read = |server| eventually("a server reports its metrics", || metric(&http_address(server), name));
    (0..SERVERS.len()).map(read).collect()
}

pub(super) fn counters() -> anyhow::Result<Counters> {
    let writes = metric_of_each("consul_state_index")?.into_iter().fold(0.0, f64::max);
    Ok(Counters { writes, reads: metric_of_each("consul_rpc_query")?.iter().sum() })
}

/// The position of the leader.
pub(super) fn leader() -> anyhow::Result<usize> {
    eventually("there is a leader", || {
        let leader = get("/v1/status/leader")?;
        rpc_addresses().iter().position(|it| leader == *it).with_context(|| format!("the leader is {leader}"))
    })
}

/// Waits until `server` serves a read, which it does only with a leader and a current state.
pub(super) fn await_ready(server: usize) -> anyhow::Result<()> {
    let read = || send(&http_address(server), "GET", "/v1/acl/token/self", &Value::Null);
    eventually(&format!("server {} serves a read", server + 1), read).map(drop)
}

impl Servers {
    /// Starts the servers and the fake API server, and waits until all three vote.
    pub(super) fn start(lictor: &Path, directory: &Path, mesh: Mesh) -> anyhow::Result<Self> {
        let ca = ServerCa::create("dc1", "consul", SystemClock.now())?;
        configure(lictor, directory, mesh, &ca)?;
        let (lictor, directory, ca_pem) = (lictor.to_owned(), directory.to_owned(), ca.certificate_pem().to_owned());
        let mut servers =
            Self { lictor, directory, processes: Vec::new(), past_cpu: Duration::ZERO, past_failures: 0.0, ca_pem };
        for server in 0..SERVERS.len() {
            servers.processes.push(servers.spawn(server)?);
        }
        (0..SERVERS.len()).try_for_each(await_ready)?;
        eventually("all servers vote and the mesh has a CA", || {
            let (peers, roots) = (get("/v1/status/peers")?, get("/v1/connect/ca/roots")?);
            ensure!(peers.as_array().is_some_and(|it| it.len() == SERVERS.len()), "the peers are {peers}");
            ensure!(roots["Roots"][0].is_object(), "there is no root");
            Ok(())
        })?;
        Ok(servers)
    }

    /// Stops some of the running servers as the kubelet does, or with SIGKILL.
    pub(super) fn stop(&mut self, servers: Range<usize>, is_graceful: bool) -> anyhow::Result<()> {
        self.past_failures += metric_of_each(FAILURES)?[servers.clone()].iter().sum::<f64>();
        for process in &mut self.processes[servers] {
            self.past_cpu += process.cpu_time()?;
            if is_graceful { process.terminate() } else { process.kill() }?;
        }
        Ok(())
    }

    /// Freezes all servers, or lets them run again.
    pub(super) fn set_paused(&self, is_paused: bool) -> anyhow::Result<()> {
        self.processes.iter().try_for_each(|process| process.set_paused(is_paused))
    }

    /// How often the servers have marked a node failed, across restarts. Releases before 0.4.0 count nothing.
    pub(super) fn failures(&self) -> anyhow::Result<f64> {
        Ok(self.past_failures + metric_of_each(FAILURES)?.iter().sum::<f64>())
    }

    /// Starts a stopped server, without waiting for it.
    pub(super) fn start_again(&mut self, server: usize) -> anyhow::Result<()> {
        self.processes[server] = self.spawn(server)?;
        Ok(())
    }

    /// Fails if a server has exited.
    pub(super) fn still_run(&mut self) -> anyhow::Result<()> {
        self.processes.iter_mut().try_for_each(Process::still_runs)
    }

    /// The CPU time of all servers, across restarts.
    pub(super) fn cpu_time(&self) -> anyhow::Result<Duration> {
        Ok(self.past_cpu + self.processes.iter().map(Process::cpu_time).sum::<anyhow::Result<Duration>>()?)
    }

    /// Each server's private memory in bytes.
    pub(super) fn memory(&self) -> anyhow::Result<Vec<f64>> {
        self.processes.iter().map(|process| Ok(process.memory()?.private)).collect()
    }

    fn spawn(&self, server: usize) -> anyhow::Result<Process> {
        let (name, address) = (format!("server-{}", server + 1), SERVERS[server].to_string());
        let mut arguments = crate::agents::agent(&name, &address, &self.directory);
        arguments.push(format!("-config-file={}", self.directory.join("server.json").display()));
        Process::start(&self.lictor, &self.directory, &name, &address, &arguments)
    }
}

/// Writes the files that all servers share.
fn configure(lictor: &Path, directory: &Path, mesh: Mesh, ca: &ServerCa) -> anyhow::Result<()> {
    let write = |name: &str, content: &str| {
        let path = directory.join(name);
        std::fs::write(&path, content).with_context(|| format!("failed to write {}", path.display())).map(|()| path)
    };
    let ip_addresses = SERVERS.iter().copied().map(Ipv4Addr::into).collect();
    let request = ServerCertificateRequest { ip_addresses, ..ServerCertificateRequest::new("dc1", "consul") };
    let certificate = ca.sign_server(&request, SystemClock.now())?;
    let (ca_file, seal_key) = (write("ca.crt", ca.certificate_pem())?, directory.join("seal.key"));
    output(Command::new(lictor).args(["seal-key", "create", "-out"]).arg(&seal_key))?;
    let login = json!({
        "api_server": format!("https://{}", token_review::start(ca)?),
        "ca_file": ca_file,
        "token_file": write("api.token", "server")?,
        "audience": token_review::AUDIENCE,
        "namespaces": (0..mesh.services()).map(namespace).collect::<BTreeSet<_>>(),
    });
    let config = json!({
        "server": true,
        "bootstrap_expect": SERVERS.len(),
        "server_addresses": rpc_addresses(),
        "tls": { "defaults": {
            "ca_file": ca_file,
            "cert_file": write("tls.crt", &certificate.chain_pem)?,
            "key_file": write("tls.key", &certificate.key_pem)?,
        } },
        "seal_key_file": seal_key,
        "acl": { "enabled": true, "default_policy": "deny", "tokens": { "initial_management": MANAGEMENT_TOKEN } },
        "login": { "kubernetes": { "config_file": write("login.json", &login.to_string())? } },
        "autopilot": { "cleanup_dead_servers": false },
        "leave_on_terminate": false,
    });
    write("server.json", &config.to_string()).map(drop)
}
