//! What a datacenter stores, read from its snapshot in a form in which two sides can be compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use lictor_client::{Client, ClientError};
use lictor_operator::shared::SYNC_MARKER;
use lictor_runtime::{Clock, SystemClock};
use lictor_types::Timestamp;
use lictor_types::reserved_keys::folder_of;
use serde::Serialize;
use serde_json::json;

use super::agent::each;
use super::listed;
use super::locks::Session;
use super::records::{Access, Registration, Service, Stored};
use super::snapshot::{Key, Line, Snapshot};
use crate::{Error, Result};

/// How far the clocks of this machine and the servers may differ.
const CLOCK_SKEW: Duration = Duration::from_secs(60);
/// How the IDs of built-in policies begin.
const BUILT_IN: &str = "00000000-";
/// How the names of the operator's policies, and the accessors of its tokens, begin.
const OF_OPERATOR: [&str; 2] = ["lictor-", "6c696374-6f72-"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Key,
    Node,
    Service,
    Check,
    Policy,
    Role,
    Token,
    Query,
    ConfigEntry,
    Intention,
    AuthMethod,
    BindingRule,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Row {
    /// It may be secret.
    pub content: String,
    pub modify_index: u64,
    /// Of a key, its `CreateIndex` and `LockIndex`.
    pub other_indexes: [u64; 2],
    /// The session that holds a key.
    pub session: Option<String>,
}

#[derive(Default)]
pub(super) struct Contents {
    pub rows: BTreeMap<(Kind, String), Row>,
    /// The sessions that hold a key.
    pub holders: Vec<Session>,
    /// The index of the snapshot.
    pub index: u64,
    /// The name of a proxy or a gateway, if there is any.
    pub mesh_service: Option<String>,
    /// When Consul's tokens expire, by their accessors.
    pub expirations: BTreeMap<String, Timestamp>,
    /// The rules of each policy, by its name.
    pub policies: BTreeMap<String, String>,
    pub instances: Vec<Instance>,
}

/// Where a service instance comes from.
pub(super) struct Instance {
    /// The name of its row.
    pub row: String,
    pub node: String,
    pub service: String,
    pub is_from_kubernetes: bool,
}

impl<T: Serialize> From<&Stored<T>> for Row {
    fn from(stored: &Stored<T>) -> Self {
        let mut content = json!(stored.fields);
        content.sort_all_objects();

        Self { content: content.to_string(), modify_index: stored.modify_index, ..Self::default() }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ConfigEntry => formatter.write_str("config entry"),
            Self::AuthMethod => formatter.write_str("auth method"),
            Self::BindingRule => formatter.write_str("binding rule"),
            _ => formatter.write_str(&format!("{self:?}").to_lowercase()),
        }
    }
}

impl Contents {
    /// The rows that `client` lists may be newer than `snapshot`.
    pub(super) async fn from_consul(snapshot: &Snapshot, client: &Client) -> Result<Self> {
        let (lines, listed) = tokio::try_join!(snapshot.lines(), listed::read(client))?;
        Ok(Self::new(lines, listed))
    }

    pub(super) async fn read_consul(client: &Client) -> Result<Self> {
        Self::from_consul(&Snapshot::save("Consul", client).await?, client).await
    }

    pub(super) async fn read_lictor(client: &Client) -> Result<Self> {
        let snapshot = Snapshot::save("Lictor", client).await?;
        let (mut lines, listed) = tokio::try_join!(snapshot.lines(), listed::read(client))?;

        // Its snapshot lists only the IDs of these.
        let requests = lines.iter_mut().filter_map(|line| match line {
            Line::Policy(policy) => Some((Kind::Policy, &mut **policy)),
            Line::Role(role) => Some((Kind::Role, &mut **role)),
            Line::Token(token) => Some((Kind::Token, &mut **token)),
            _ => None,
        });
        let complete = async |(kind, object): (Kind, &mut Stored<Access>)| {
            let path = format!("/v1/acl/{kind}/{}", object.fields.id);
            *object = match client.find_json(&path, &[]).await {
                // It has expired, or was deleted after the snapshot.
                Err(ClientError::Status { status: 403, body }) if body.contains("ACL not found") => Stored::default(),
                read => read.map_err(Error::during(format!("read {path} of Lictor")))?.0.unwrap_or_default(),
            };
            Ok(())
        };
        each(requests, complete).await?;

        Ok(Self::new(lines, listed))
    }

    fn new(lines: Vec<Line>, listed: listed::Rows) -> Self {
        let mut linkable = BTreeSet::new();
        for line in &lines {
            if let Line::Policy(object) | Line::Role(object) = line
                && !is_of_operator(&object.fields.name)
            {
                linkable.insert(object.fields.id.clone());
            }
        }

        let mut contents = Self { rows: listed.into_iter().collect(), ..Self::default() };
        for line in lines {
            match line {
                Line::Index(index) => contents.index = index,
                Line::Key(key) => contents.add_key(key),
                Line::Session(session) => contents.holders.push(session),
                Line::Registration(registration) => contents.add_registration(*registration),
                // It is deleted with its session.
                Line::Query(query) if !query.fields.session.is_empty() => {}
                Line::Query(query) => contents.add(Kind::Query, &query.fields.id, &query),
                Line::Policy(policy) if policy.fields.id.starts_with(BUILT_IN) => {}
                Line::Policy(policy) => {
                    contents.policies.insert(policy.fields.name.clone(), policy.fields.rules.clone());
                    contents.add_access(Kind::Policy, *policy, &linkable);
                }
                Line::Role(role) => contents.add_access(Kind::Role, *role, &linkable),
                Line::Token(token) => {
                    if let Some(time) = token.fields.expiration_time.as_u64().filter(|time| *time > 0) {
                        contents.expirations.insert(token.fields.id.clone(), Timestamp(time));
                    }
                    contents.add_access(Kind::Token, *token, &linkable);
                }
            }
        }

        let holding = BTreeSet::from_iter(contents.rows.values().filter_map(|row| row.session.as_ref()));
        contents.holders.retain(|session| holding.contains(&session.id));
        contents
    }

    /// Removes the tokens that Lictor may have deleted by now. Returns their rows' keys.
    pub(super) fn remove_expiring_tokens(&mut self) -> Vec<(Kind, String)> {
        let limit = Timestamp::from(SystemClock.now() + CLOCK_SKEW);
        let expiring = self.expirations.iter().filter(|(_, time)| **time <= limit);
        let ids = Vec::from_iter(expiring.map(|(accessor, _)| (Kind::Token, accessor.clone())));

        for id in &ids {
            self.rows.remove(id);
        }
        ids
    }

    pub(super) fn count(&self, kind: Kind) -> usize {
        self.rows.keys().filter(|(of, _)| *of == kind).count()
    }

    /// Whether `row` is a key that is deleted when its session ends, as all do in an import.
    pub(super) fn is_ephemeral(&self, row: &Row) -> bool {
        self.holders.iter().any(|holder| Some(&holder.id) == row.session.as_ref() && holder.behavior == "delete")
    }

    fn add_key(&mut self, Key { name, digest, flags, session, create_index, modify_index, lock_index }: Key) {
        if folder_of(&name).is_none() {
            let content = format!("{flags} {digest}");
            let row = Row { content, modify_index, other_indexes: [create_index, lock_index], session };
            self.rows.insert((Kind::Key, name), row);
        }
    }

    fn add_registration(&mut self, mut registration: Stored<Registration>) {
        let Registration { node, address, service, check } = &mut registration.fields;

        if let Some(service) = service {
            service.fields.settle_port();
            self.add_service(node, service);
        } else if let Some(check) = check {
            self.add(Kind::Check, &format!("{} of {node}", check.fields.id), check);
        } else {
            self.add(Kind::Node, node, &Stored { fields: address, modify_index: registration.modify_index });
        }
    }

    fn add_service(&mut self, node: &str, stored: &Stored<Service>) {
        let Service { id, service, kind, address, meta, .. } = &stored.fields;
        // Each side's servers register themselves, and Lictor's catalog sync writes its instances again.
        if service == "consul" || meta.contains_key(SYNC_MARKER) {
            return;
        }
        if !kind.is_empty() {
            self.mesh_service = Some(service.clone());
        }

        let row = format!("{id} at {}", if address.is_empty() { node } else { address });
        self.add(Kind::Service, &row, stored);

        let is_from_kubernetes = meta.get("external-source").is_some_and(|source| source == "kubernetes");
        self.instances.push(Instance { row, node: node.to_owned(), service: service.clone(), is_from_kubernetes });
    }

    /// `linkable` has the IDs of the policies and roles that are compared.
    fn add_access(&mut self, kind: Kind, mut object: Stored<Access>, linkable: &BTreeSet<String>) {
        let Access { id, name, policies, roles, .. } = &mut object.fields;
        let name = if kind == Kind::Token { id.clone() } else { name.clone() };
        if name.is_empty() || is_of_operator(&name) {
            return;
        }

        // A stored link outlives its target.
        for links in [policies, roles] {
            links.retain(|link| linkable.contains(&link.id));
            links.sort();
            links.dedup();
        }
        self.add(kind, &name, &object);
    }

    fn add(&mut self, kind: Kind, name: &str, object: &Stored<impl Serialize>) {
        self.rows.insert((kind, name.to_owned()), Row::from(object));
    }
}

fn is_of_operator(name: &str) -> bool {
    OF_OPERATOR.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn contents(lines: Value) -> Contents {
        Contents::new(serde_json::from_value(lines).unwrap(), Vec::new())
    }

    #[test]
    fn stale_links_of_a_snapshot_equal_the_links_that_the_api_shows() {
        let with_links = |links: Value| {
            let token = json!({"Token": {"AccessorID": "a", "SecretID": "s", "Policies": links}});
            contents(json!([token, {"Policy": {"ID": "1", "Name": "renamed"}}])).rows
        };

        let stored = with_links(json!([{"ID": "1", "Name": "old"}, {"ID": "2", "Name": "deleted"}]));
        assert_eq!(stored, with_links(json!([{"ID": "1", "Name": "renamed"}])));
        assert_ne!(stored, with_links(json!([])));
    }

    #[test]
    fn named_ports_are_equal_with_and_without_their_default_as_the_port() {
        let rows = |port: u16, named: u16| {
            let service =
                json!({"Service": "web", "Port": port, "Ports": [{"Name": "a", "Port": named, "Default": true}]});
            contents(json!([{"Registration": {"Node": "n", "Service": service}}])).rows
        };

        assert_eq!(rows(0, 80), rows(80, 80));
        assert_ne!(rows(0, 80), rows(0, 81));
    }
}
