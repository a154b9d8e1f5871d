//! A snapshot of Consul or Lictor in a temporary file. `lictor snapshot` decodes it, in a process of its own.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use lictor_client::Client;
use serde::Deserialize;
use tempfile::NamedTempFile;
use tokio::time::timeout;

use super::locks::Session;
use super::records::{Access, Query, Registration, Stored};
use crate::{Error, Result};

const DECODE: &str = "decode a snapshot";
/// The longest wait for the next part of a download.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Only its owner can read the file, which has secrets.
pub(super) struct Snapshot(NamedTempFile);

/// What `lictor snapshot inspect` predicts of an import.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Inspection {
    /// What is imported and what is not, as lines.
    pub restore: Vec<String>,
    #[serde(default)]
    pub obstacles: Vec<String>,
    pub stats: Vec<Section>,
}

/// The records of one kind.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Section {
    pub name: String,
    pub count: usize,
}

/// A line of `server/src/archive/listing.rs`.
#[derive(Deserialize)]
pub(super) enum Line {
    Index(u64),
    Key(Key),
    Session(Session),
    Registration(Box<Stored<Registration>>),
    Query(Stored<Query>),
    Policy(Box<Stored<Access>>),
    Role(Box<Stored<Access>>),
    Token(Box<Stored<Access>>),
}

#[derive(Deserialize)]
pub(super) struct Key {
    pub name: String,
    pub digest: String,
    pub flags: u64,
    pub session: Option<String>,
    pub create_index: u64,
    pub modify_index: u64,
    pub lock_index: u64,
}

impl Snapshot {
    /// `side` names the datacenter in errors.
    pub(super) async fn save(side: &str, client: &Client) -> Result<Self> {
        let operation = format!("save a snapshot of {side}");
        let mut file = NamedTempFile::new().map_err(Error::during(&operation))?;

        let mut reply = client.get_stream("/v1/snapshot", &[]).await.map_err(Error::during(&operation))?;
        loop {
            let next = timeout(IDLE_TIMEOUT, reply.next()).await.map_err(Error::during(&operation))?;
            let Some(bytes) = next.map_err(Error::during(&operation))? else { return Ok(Self(file)) };
            file.write_all(&bytes).map_err(Error::during(format!("write a snapshot of {side} to TMPDIR")))?;
        }
    }

    pub(super) fn bytes(&self) -> Result<Vec<u8>> {
        std::fs::read(self.0.path()).map_err(Error::during("read the saved snapshot"))
    }

    pub(super) async fn inspect(&self) -> Result<Inspection> {
        serde_json::from_slice(&self.run(&["inspect", "-format=json"]).await?).map_err(Error::during(DECODE))
    }

    pub(super) async fn lines(&self) -> Result<Vec<Line>> {
        let output = self.run(&["rows"]).await?;
        let lines: serde_json::Result<_> = serde_json::Deserializer::from_slice(&output).into_iter().collect();

        // The parser's error could quote a secret.
        lines.map_err(|error| Error::new(format!("failed to {DECODE}: its row {} has an unknown form", error.line())))
    }

    async fn run(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut command = Command::new(std::env::current_exe().map_err(Error::during("find the lictor binary"))?);
        command.arg0("lictor").arg("snapshot").args(arguments).arg(self.0.path());

        // The port-forwards of other requests run on this thread.
        let output = tokio::task::spawn_blocking(move || command.output()).await.map_err(Error::during(DECODE))?;
        let output = output.map_err(Error::during(DECODE))?;
        if !output.status.success() {
            return Err(Error::new(format!("failed to {DECODE}: {}", String::from_utf8_lossy(&output.stderr).trim())));
        }

        Ok(output.stdout)
    }
}
