//! Imports Consul's snapshot, and compares the result with what Consul serves.

use std::io::Write;
use std::process::Command;

use serde::Deserialize;

use super::Adoption;
use super::agent::Agent;
use super::contents::{Contents, Kind, Row};
use super::locks::Session;
use crate::output::{counted, some_of};
use crate::servers::{Servers, failed};
use crate::{Error, Result};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Strictness {
    /// Clients go on writing, so only the rows that are older than the snapshot can be compared.
    Rehearsal,
    Fenced,
}

/// What `lictor snapshot inspect` predicts of an import.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Inspection {
    /// What is imported and what is not, as lines.
    pub restore: Vec<String>,
    #[serde(default)]
    pub obstacles: Vec<String>,
}

pub(super) async fn inspect(consul: &Agent) -> Result<Inspection> {
    const INSPECT: &str = "inspect Consul's snapshot";
    let (snapshot, _) = consul.client.get_bytes("/v1/snapshot", &[]).await.map_err(Error::during("save a snapshot"))?;

    // Only its owner can read the file, which has Consul's secrets.
    let mut file = tempfile::NamedTempFile::new().map_err(Error::during(INSPECT))?;
    file.write_all(&snapshot).map_err(Error::during(INSPECT))?;

    let mut command = Command::new(std::env::current_exe().map_err(Error::during("find the lictor binary"))?);
    std::os::unix::process::CommandExt::arg0(&mut command, "lictor");
    let output = command.args(["snapshot", "inspect", "-format=json"]).arg(file.path()).output();
    let output = output.map_err(Error::during(INSPECT))?;
    if !output.status.success() {
        return Err(Error::new(format!("failed to {INSPECT}: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }

    serde_json::from_slice(&output.stdout).map_err(Error::during(INSPECT))
}

/// Replaces Lictor's state with Consul's. Returns the sessions that hold a lock in Consul.
pub(super) async fn copy(
    adoption: &Adoption<'_>,
    consul: &Agent,
    lictor: &Servers,
    strictness: Strictness,
) -> Result<Vec<Session>> {
    // A new leader may not yet serve reads.
    let save = async || consul.client.get_bytes("/v1/snapshot", &[]).await.map_err(Error::during("save a snapshot"));
    let (snapshot, meta) = adoption.until("Consul's snapshot", save).await?;

    let imported = async {
        lictor.client.put_bytes("/v1/snapshot", &[], snapshot).await.map_err(failed("import the snapshot"))?;
        adoption.progress("comparing both sides");

        // The restore has removed the management token for a moment, and a policy's list needs it.
        let read = async || {
            lictor.get::<serde_json::Value>("/v1/acl/token/self", &[]).await?;
            Contents::read("Lictor", &lictor.client).await
        };
        adoption.until("the imported state", read).await
    };
    let original = adoption.until("Consul's state", async || Contents::read("Consul", &consul.client).await);
    let (imported, original) = tokio::try_join!(imported, original)?;

    let differences = differences(&original, &imported, meta.index, strictness);
    if !differences.is_empty() {
        return Err(Error::new(format!("the import differs from Consul: {}", some_of(differences))));
    }

    let counts = [(Kind::Key, "key"), (Kind::Service, "service instance"), (Kind::Token, "token")];
    let counts = counts.map(|(kind, noun)| counted(original.count(kind), noun)).join(", ");
    adoption.progress(&format!("they are equal at index {}: {counts}", meta.index));
    Ok(original.holders)
}

/// `index` is the snapshot's.
fn differences(original: &Contents, imported: &Contents, index: u64, strictness: Strictness) -> Vec<String> {
    let mut differences = Vec::new();

    for (id @ (kind, name), row) in original.rows.iter().filter(|(_, row)| !original.is_ephemeral(row)) {
        // Behind the fence Consul still ends sessions and checks its members, but changes no value of a key.
        let is_newer = row.modify_index > index;
        if is_newer && (strictness == Strictness::Rehearsal || *kind != Kind::Key) {
            continue;
        }

        let indexes = |row: &Row| (row.modify_index, row.other_indexes);
        match imported.rows.get(id) {
            // Nodes and their rows show no index, so they may be newer too.
            _ if strictness == Strictness::Rehearsal && row.modify_index == 0 => {}
            None => differences.push(format!("{kind} {name} is missing")),
            Some(copy) if copy.content != row.content => differences.push(format!("{kind} {name} has other content")),
            Some(copy) if *kind == Kind::Key && !is_newer && indexes(copy) != indexes(row) => {
                differences.push(format!("{kind} {name} has other indexes"));
            }
            Some(_) => {}
        }
    }

    if strictness == Strictness::Fenced {
        let extra = imported.rows.keys().filter(|id| id.0 == Kind::Key && !original.rows.contains_key(id));
        differences.extend(extra.map(|(kind, name)| format!("{kind} {name} is not in Consul")));
    }

    differences
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_after_the_snapshot_fails_only_the_fenced_comparison() {
        let side = |keys: &[(&str, &str, u64)]| {
            let row = |&(key, content, modify_index): &(&str, &str, u64)| {
                ((Kind::Key, key.to_owned()), Row { content: content.to_owned(), modify_index, ..Row::default() })
            };
            Contents { rows: keys.iter().map(row).collect(), holders: Vec::new() }
        };
        let imported = side(&[("a", "1", 5)]);

        for (consul, rehearsed, fenced) in [
            (side(&[("a", "1", 5)]), "", ""),
            // Its session has ended.
            (side(&[("a", "1", 11)]), "", ""),
            (side(&[("a", "2", 11)]), "", "key a has other content"),
            (side(&[("a", "1", 5), ("b", "1", 11)]), "", "key b is missing"),
            (side(&[]), "", "key a is not in Consul"),
            (side(&[("a", "1", 4)]), "key a has other indexes", "key a has other indexes"),
            (side(&[("a", "1", 5), ("b", "1", 6)]), "key b is missing", "key b is missing"),
        ] {
            let result = |strictness| differences(&consul, &imported, 10, strictness).concat();
            assert_eq!([result(Strictness::Rehearsal), result(Strictness::Fenced)], [rehearsed, fenced]);
        }
    }
}
