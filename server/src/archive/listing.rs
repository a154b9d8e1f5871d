//! Lists the rows of a snapshot as JSON lines, by which `kubectl lictor adopt` compares Consul with Lictor.
//!
//! A server streams its snapshot, whereas it builds any list of its API in memory. `plugin/src/adopt/snapshot.rs` reads
//! the lines.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE64;
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::acl::{AclKind, AclQuery, AclRow, AclWhich};
use lictor_types::query::StateQuery;
use lictor_types::{Answer, KvEntry, Query};
use serde::Serialize;
use serde_json::{Value, json};

use super::consul;
use super::container::{self, ArchiveError};

/// One line. The values have the fields of Consul's API, which differ between its releases.
#[derive(Serialize)]
pub(super) enum Line {
    /// The index of the snapshot. It is the last line, written once the archive is verified.
    Index(u64),
    Key(Key),
    Session(Value),
    /// A node, with at most one `Service` or `Check`.
    Registration(Value),
    Query(Value),
    Policy(Value),
    Role(Value),
    Token(Value),
}

/// A key, with the digest of its value.
#[derive(Serialize)]
pub(super) struct Key {
    name: String,
    digest: String,
    flags: u64,
    session: Option<String>,
    create_index: u64,
    modify_index: u64,
    lock_index: u64,
}

impl Line {
    pub(super) fn from_key(entry: KvEntry) -> Self {
        Self::Key(Key {
            name: entry.key,
            digest: BASE64.encode(digest(&SHA256, &entry.value).as_ref()),
            flags: entry.flags,
            session: entry.session,
            create_index: entry.create_index.0,
            modify_index: entry.modify_index.0,
            lock_index: entry.lock_index,
        })
    }

    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        serde_json::to_writer(&mut *to, self)?;
        to.write_all(b"\n")
    }
}

/// Writes the rows of a snapshot of Lictor or Consul. Those of Consul's tokens include their secrets.
///
/// # Errors
/// The archive is damaged, or `to` fails.
pub fn write(archive: &Path, to: &mut dyn Write) -> Result<(), ArchiveError> {
    let mut store = Store::new();
    let meta = match container::read(File::open(archive)?, |_, part| Ok(store.read_part(&part)?)) {
        Err(ArchiveError::OfConsul) => consul::list(File::open(archive)?, to)?,
        contents => {
            let meta = contents?.meta;
            list_store(&store, to)?;
            meta
        }
    };

    Ok(Line::Index(meta.index).write(to)?)
}

fn list_store(store: &Store, to: &mut dyn Write) -> io::Result<()> {
    let mut queries = vec![
        Query::KvList(String::new()),
        Query::Sessions,
        Query::PreparedQueries,
        Query::Nodes(BTreeMap::new()),
        Query::HealthState(StateQuery { state: "any".into(), node_meta: BTreeMap::new() }),
    ];
    for kind in [AclKind::Policy, AclKind::Role, AclKind::Token] {
        queries.push(Query::Acl(AclQuery { kind, which: AclWhich::All }));
    }

    while let Some(query) = queries.pop() {
        let answer = store.answer(&Authorized::system(LeaderTask::Restore, query)).answer;
        if let Answer::Nodes(nodes) = &answer {
            // In Consul's order, because the last of several instances with one ID and address is compared.
            queries.extend(nodes.iter().rev().map(|node| Query::NodeServices(node.name.clone())));
        }

        for line in lines(answer)? {
            line.write(to)?;
        }
    }
    Ok(())
}

fn lines(answer: Answer) -> io::Result<Vec<Line>> {
    Ok(match answer {
        Answer::KvEntries(entries) => entries.into_iter().map(Line::from_key).collect(),
        Answer::Sessions(sessions) => sessions.iter().map(|session| Line::Session(json!(session))).collect(),
        Answer::PreparedQueries(queries) => queries.iter().map(|query| Line::Query(json!(query))).collect(),
        Answer::Nodes(nodes) => nodes.iter().map(|node| Line::Registration(json!(node))).collect(),
        Answer::NodeServices(Some(listed)) => {
            let line = |service| Line::Registration(json!({"Node": listed.node.name, "Service": service}));
            listed.services.values().map(line).collect()
        }
        Answer::Checks(checks) => {
            checks.iter().map(|check| Line::Registration(json!({"Node": check.node, "Check": check}))).collect()
        }
        Answer::Acl(rows) => rows.iter().filter_map(access_line).collect(),
        _ => return Err(io::Error::other("a table of the snapshot cannot be listed")),
    })
}

/// Has only the ID. A token's secret is sealed, so the reader requests each object from the servers.
fn access_line(row: &AclRow) -> Option<Line> {
    match row {
        AclRow::Policy(policy) => Some(Line::Policy(json!({"ID": policy.id}))),
        AclRow::Role(role) => Some(Line::Role(json!({"ID": role.id}))),
        AclRow::Token(token) => Some(Line::Token(json!({"AccessorID": token.accessor_id}))),
        _ => None,
    }
}
