//! The plan for `Expose.Checks`.

use std::net::IpAddr;

use lictor_types::check::ExposedCheck;
use serde::{Deserialize, Serialize};

use crate::ExposedPath;

/// The health checks that an agent runs through the built-in proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ChecksPlan {
    /// One listener per check. Its port is 0 if the agent had none left.
    pub paths: Vec<ExposedPath>,
    /// The agent's address: the only caller that is admitted from another host.
    pub agent: Option<IpAddr>,
}

impl ChecksPlan {
    /// The plan for `checks`, which the agent at the address `agent` runs.
    pub fn of(checks: Vec<ExposedCheck>, agent: &str) -> Self {
        let path = |check: ExposedCheck| ExposedPath {
            listener_port: check.port,
            path: check.path,
            protocol: if check.is_grpc { "http2" } else { "http" }.into(),
            other_port: Some(check.service_port),
        };
        Self { paths: checks.into_iter().map(path).collect(), agent: agent.parse().ok() }
    }
}
