//! Probes: single runs of active checks, which connect to a target or run a script.
//!
//! Invariants
//! - Link-local addresses are never dialled. A redirect is followed only if the definition enables it.
//! - Output is truncated to the check's limit, and no more of a body is read than that requires.
//! - A run completes within its timeout, and everything that it started, including processes, stops with it.

mod connect;
mod docker;
mod grpc;
mod header_case;
mod http;
mod process;
mod script;
mod tcp;
mod udp;
mod unit;

use std::time::Duration;

use lictor_config::{CheckDefinition, Programs};
use lictor_types::CheckStatus;

use connect::Tls;
pub(super) use connect::{Dialler, ProxyPort};
pub(super) use grpc::HEALTH_PATH;
use grpc::{GrpcProbe, PingProbe};
use http::HttpProbe;

/// A script enforces its own timeout in order to report partial output. The outer timeout is longer by this much.
const SCRIPT_SLACK: Duration = Duration::from_secs(1);

/// A run's status and output.
pub(super) type Finding = (CheckStatus, String);

/// An active check.
#[derive(Clone)]
pub(super) enum Probe {
    /// Sends an HTTP request.
    Http(Box<HttpProbe>),
    /// Opens a TCP connection.
    Tcp {
        /// The address as configured.
        address: String,
        /// TLS settings, if the check also performs a handshake.
        tls: Option<Tls>,
    },
    /// Sends an empty packet.
    Udp(String),
    /// Calls the gRPC health service.
    Grpc(GrpcProbe),
    /// Pings over HTTP/2.
    Ping(PingProbe),
    /// Runs a script.
    Script(Vec<String>),
    /// Runs a command in a container.
    Docker {
        /// Its id or name.
        container: String,
        /// The command and its arguments.
        command: Vec<String>,
    },
    /// Queries the state of a systemd unit.
    Unit(String),
}

impl Probe {
    /// Returns the probe for a definition, or `None` for TTL and alias checks.
    pub(super) fn of(definition: &CheckDefinition) -> Option<Self> {
        let tls = Tls { skip_verify: definition.tls_skip_verify, server_name: definition.tls_server_name.clone() };
        Some(match definition.kind() {
            "http" => Self::Http(Box::new(HttpProbe::of(definition, tls)?)),
            "tcp" => Self::Tcp { address: definition.tcp.clone(), tls: definition.tcp_use_tls.then_some(tls) },
            "udp" => Self::Udp(definition.udp.clone()),
            "grpc" => Self::Grpc(GrpcProbe::of(&definition.grpc, definition.grpc_use_tls.then_some(tls))),
            "h2ping" => {
                let tls = definition.h2ping_use_tls.unwrap_or(true).then_some(tls);
                Self::Ping(PingProbe { address: definition.h2ping.clone(), tls })
            }
            "script" => Self::Script(definition.script_args.clone()),
            "docker" => Self::Docker {
                container: definition.docker_container_id.clone(),
                command: docker::command(&definition.shell, &definition.script_args),
            },
            "os_service" => Self::Unit(definition.os_service.clone()),
            _ => return None,
        })
    }

    /// Routes the probe through a proxy port whenever that is listening. `None` connects directly.
    pub(super) fn set_proxy(&mut self, port: Option<ProxyPort>) {
        match self {
            Self::Http(probe) => probe.proxy = port,
            Self::Grpc(probe) => probe.proxy = port,
            _ => {}
        }
    }

    /// Returns the default timeout.
    pub(super) fn default_limit(&self) -> Duration {
        match self {
            Self::Script(_) | Self::Docker { .. } => Duration::from_secs(30),
            _ => Duration::from_secs(10),
        }
    }

    /// Runs the probe once with the timeout `limit`, retaining at most `output_max` bytes of output.
    pub(super) async fn run(
        &self,
        dialler: &Dialler,
        limit: Duration,
        programs: Programs,
        output_max: usize,
    ) -> Finding {
        let total = if matches!(self, Self::Script(_)) { limit + SCRIPT_SLACK } else { limit };
        let run = tokio::time::timeout(total, self.unlimited(dialler, limit, programs, output_max)).await;
        let finding = run.unwrap_or_else(|_| Err(self.too_slow(limit)));
        finding.unwrap_or_else(|problem| (CheckStatus::Critical, problem))
    }

    async fn unlimited(
        &self,
        dialler: &Dialler,
        limit: Duration,
        programs: Programs,
        output_max: usize,
    ) -> Result<Finding, String> {
        match self {
            Self::Http(probe) => probe.run(dialler, limit, output_max).await,
            Self::Tcp { address, tls } => tcp::run(address, tls.as_ref(), dialler).await,
            Self::Udp(address) => udp::run(address, limit, dialler).await,
            Self::Grpc(probe) => probe.run(dialler).await,
            Self::Ping(probe) => probe.run(dialler).await,
            Self::Script(arguments) => script::run(arguments, limit, programs, output_max).await,
            Self::Docker { container, command } => docker::run(container, command, dialler, output_max).await,
            Self::Unit(unit) => unit::run(unit).await,
        }
    }

    fn too_slow(&self, limit: Duration) -> String {
        let time = lictor_types::duration::format(limit);
        match self {
            Self::Http(probe) => format!("{}: context deadline exceeded after {time}", probe.name()),
            Self::Tcp { address, .. } => format!("dial tcp {address}: i/o timeout after {time}"),
            Self::Udp(address) => format!("dial udp {address}: i/o timeout after {time}"),
            Self::Grpc(probe) => format!("gRPC check {}: context deadline exceeded after {time}", probe.written),
            Self::Ping(probe) => format!("HTTP2 ping of {}: timed out after {time}", probe.address),
            Self::Script(_) | Self::Docker { .. } => script::too_slow(limit),
            Self::Unit(unit) => format!("querying systemd for {unit} timed out after {time}"),
        }
    }
}

/// Returns a check's output limit in bytes, capped at the agent's limit `most`.
pub(super) fn output_limit(definition: &CheckDefinition, most: usize) -> usize {
    match usize::try_from(definition.output_max_size) {
        Ok(size) if size > 0 => size.min(most),
        _ => most,
    }
}
