//! Health checks as stored in the catalog.

mod definition;

use std::fmt;
use std::str::FromStr;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{CheckId, Index, NodeName, json};

pub use definition::{CheckDefinition, CheckDetails};

/// ID of the check that reports a member's liveness.
pub const SERF_HEALTH: &str = "serfHealth";

/// The status of a check, ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckStatus {
    /// Healthy.
    #[n(0)]
    Passing,
    /// Degraded but still serving.
    #[n(1)]
    Warning,
    /// Not serving. Also the status of a check that has not run yet.
    #[n(2)]
    #[default]
    Critical,
}

impl CheckStatus {
    /// The name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

impl fmt::Display for CheckStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for CheckStatus {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "passing" => Ok(Self::Passing),
            "warning" => Ok(Self::Warning),
            "critical" => Ok(Self::Critical),
            _ => Err(format!("Invalid check status: '{text}'")),
        }
    }
}

/// The state of one check on one node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase")]
pub struct HealthCheck {
    /// The check's node. Optional in a registration.
    #[n(0)]
    #[serde(default, with = "json::optional_text", skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    /// The check ID. In a registration it defaults to the name.
    #[n(1)]
    #[serde(rename = "CheckID", default, with = "json::optional_text")]
    pub check_id: Option<CheckId>,
    /// A human-readable name.
    #[n(2)]
    #[serde(default)]
    pub name: String,
    /// The latest status.
    #[n(3)]
    #[serde(default, deserialize_with = "status_or_critical")]
    pub status: CheckStatus,
    /// Free-form notes.
    #[n(4)]
    #[serde(default)]
    pub notes: String,
    /// Output of the latest run, truncated by the agent.
    #[n(5)]
    #[serde(default)]
    pub output: String,
    /// The ID of the checked service instance. Empty for a node check.
    #[n(6)]
    #[serde(rename = "ServiceID", default)]
    pub service_id: String,
    /// The name of the checked instance's service; filled in by the servers.
    #[n(7)]
    #[serde(default)]
    pub service_name: String,
    /// The tags of that instance; filled in by the servers.
    #[n(8)]
    #[serde(default, deserialize_with = "json::null_is_default")]
    pub service_tags: Vec<String>,
    /// `ttl`, `http`, `tcp` or empty.
    #[n(9)]
    #[serde(rename = "Type", default)]
    pub kind: String,
    /// Go duration between runs, empty for none.
    #[n(10)]
    #[serde(default)]
    pub interval: String,
    /// Timeout of one run as a Go duration. Empty means the default.
    #[n(11)]
    #[serde(default)]
    pub timeout: String,
    /// The port that a proxy opened for the check; 0 for none.
    #[n(12)]
    #[serde(default)]
    pub exposed_port: u16,
    /// The check's definition.
    #[n(13)]
    #[serde(default, deserialize_with = "json::null_is_default")]
    pub definition: CheckDefinition,
    /// The index at which the check was first registered.
    #[n(14)]
    #[serde(default)]
    pub create_index: Index,
    /// The index of the check's last modification.
    #[n(15)]
    #[serde(default)]
    pub modify_index: Index,
}

impl HealthCheck {
    /// Whether this is the check by which the leader has marked the node failed.
    #[doc(hidden)]
    pub fn is_failed_serf_health(&self) -> bool {
        self.status == CheckStatus::Critical && self.check_id.as_ref().is_some_and(|id| id.as_str() == SERF_HEALTH)
    }

    /// Infers `kind` from the definition if it is empty.
    pub fn fill_kind(&mut self) {
        if self.kind.is_empty() {
            self.kind = self.definition.kind().into();
        }
    }

    /// The session name that a `session` check tracks. The check passes while its node has a session of that name.
    pub fn followed_session(&self) -> Option<&str> {
        let details = self.definition.details.as_deref().filter(|_| self.kind == "session")?;
        Some(details.session_name.as_str()).filter(|name| !name.is_empty())
    }

    /// Creates a check owned by a server or agent.
    pub fn new(check_id: CheckId, name: &str, status: CheckStatus, output: &str) -> Self {
        Self {
            node: None,
            check_id: Some(check_id),
            name: name.into(),
            status,
            notes: String::new(),
            output: output.into(),
            service_id: String::new(),
            service_name: String::new(),
            service_tags: Vec::new(),
            kind: String::new(),
            interval: String::new(),
            timeout: String::new(),
            exposed_port: 0,
            definition: CheckDefinition::default(),
            create_index: Index(0),
            modify_index: Index(0),
        }
    }
}

fn status_or_critical<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<CheckStatus, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    if text.is_empty() { Ok(CheckStatus::Critical) } else { text.parse().map_err(serde::de::Error::custom) }
}

/// A service check that the agent runs through the proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExposedCheck {
    /// The request path.
    pub path: String,
    /// Whether the check uses gRPC.
    pub is_grpc: bool,
    /// The port of the service.
    pub service_port: u16,
    /// The proxy port dedicated to this check, or 0 if there is none.
    pub port: u16,
}
