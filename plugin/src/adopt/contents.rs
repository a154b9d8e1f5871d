//! What a datacenter stores, read from its snapshot in a form in which two sides can be compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use lictor_client::{Client, ClientError};
use lictor_runtime::{Clock, SystemClock};
use lictor_types::Timestamp;
use lictor_types::reserved_keys::folder_of;
use serde_json::{Value, json};

use super::agent::each;
use super::locks::Session;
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
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl Contents {
    pub(super) async fn from_consul(snapshot: &Snapshot) -> Result<Self> {
        Ok(Self::from_lines(snapshot.lines().await?))
    }

    pub(super) async fn read_consul(client: &Client) -> Result<Self> {
        Self::from_consul(&Snapshot::save("Consul", client).await?).await
    }

    pub(super) async fn read_lictor(client: &Client) -> Result<Self> {
        let mut lines = Snapshot::save("Lictor", client).await?.lines().await?;

        // Its snapshot lists only the IDs of these.
        let requests = lines.iter_mut().filter_map(|line| match line {
            Line::Policy(policy) => Some((format!("/v1/acl/policy/{}", string(&policy["ID"])), policy)),
            Line::Role(role) => Some((format!("/v1/acl/role/{}", string(&role["ID"])), role)),
            Line::Token(token) => Some((format!("/v1/acl/token/{}", string(&token["AccessorID"])), token)),
            _ => None,
        });
        let complete = async |(path, object): (String, &mut Value)| {
            *object = match client.find_json(&path, &[]).await {
                // It has expired, or was deleted after the snapshot.
                Err(ClientError::Status { status: 403, body }) if body.contains("ACL not found") => Value::Null,
                read => read.map_err(Error::during(format!("read {path} of Lictor")))?.0.unwrap_or_default(),
            };
            Ok(())
        };
        each(requests, complete).await?;

        Ok(Self::from_lines(lines))
    }

    fn from_lines(lines: Vec<Line>) -> Self {
        let mut names = BTreeMap::new();
        for line in &lines {
            if let Line::Policy(object) | Line::Role(object) = line {
                names.insert(string(&object["ID"]).to_owned(), string(&object["Name"]).to_owned());
            }
        }

        let mut contents = Self::default();
        for line in lines {
            match line {
                Line::Index(index) => contents.index = index,
                Line::Key(key) => contents.add_key(key),
                Line::Session(session) => contents.holders.push(session),
                Line::Registration(registration) => contents.add_registration(&registration),
                // It is deleted with its session.
                Line::Query(query) if !string(&query["Session"]).is_empty() => {}
                Line::Query(query) => {
                    let content = json!([query["Name"], query["Service"]["Service"]]);
                    contents.add(Kind::Query, string(&query["ID"]), &query, content);
                }
                Line::Policy(policy) if string(&policy["ID"]).starts_with(BUILT_IN) => {}
                Line::Policy(policy) => contents.add_access(Kind::Policy, &policy, &names),
                Line::Role(role) => contents.add_access(Kind::Role, &role, &names),
                Line::Token(token) => {
                    if let Some(time) = token["ExpirationTime"].as_u64().filter(|time| *time > 0) {
                        contents.expirations.insert(string(&token["AccessorID"]).to_owned(), Timestamp(time));
                    }
                    contents.add_access(Kind::Token, &token, &names);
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

    fn add_registration(&mut self, registration: &Value) {
        let node = string(&registration["Node"]);

        if let Some(service) = registration.get("Service") {
            self.add_service(node, service);
        } else if let Some(check) = registration.get("Check") {
            // A check's status changes by itself.
            let id = format!("{} of {node}", string(&check["CheckID"]));
            self.add(Kind::Check, &id, check, json!(string(&check["ServiceID"])));
        } else {
            self.add(Kind::Node, node, registration, registration["Address"].clone());
        }
    }

    fn add_service(&mut self, node: &str, service: &Value) {
        // Each side's servers register themselves.
        if service["Service"] == "consul" {
            return;
        }
        if !string(&service["Kind"]).is_empty() {
            self.mesh_service = Some(string(&service["Service"]).to_owned());
        }

        let host = Some(string(&service["Address"])).filter(|host| !host.is_empty()).unwrap_or(node);
        let id = format!("{} at {host}", string(&service["ID"]));
        let meta = service["Meta"].as_object().cloned().unwrap_or_default();
        let tags = Vec::from_iter(items(&service["Tags"]));
        let port = service["Port"].as_u64().unwrap_or_default();
        self.add(Kind::Service, &id, service, json!([service["Service"], port, tags, meta]));
    }

    /// `linkable` has the name of each policy and role, by its ID.
    fn add_access(&mut self, kind: Kind, object: &Value, linkable: &BTreeMap<String, String>) {
        let is_own = |name: &str| OF_OPERATOR.iter().any(|prefix| name.starts_with(prefix));
        let name = string(&object[if kind == Kind::Token { "AccessorID" } else { "Name" }]);
        if name.is_empty() || is_own(name) {
            return;
        }

        let names = |list: &str, field: &str| {
            let names = items(&object[list]).map(|link| string(&link[field])).filter(|name| !is_own(name));
            BTreeSet::from_iter(names)
        };
        // A stored link keeps the name that its target once had, and outlives that target.
        let links = |list: &str| {
            let targets = items(&object[list]).filter_map(|link| linkable.get(string(&link["ID"])));
            BTreeSet::from_iter(targets.map(String::as_str).filter(|name| !is_own(name)))
        };
        let grants = [
            links("Policies"),
            links("Roles"),
            names("ServiceIdentities", "ServiceName"),
            names("NodeIdentities", "NodeName"),
            names("TemplatedPolicies", "TemplateName"),
        ];
        self.add(kind, name, object, json!([string(&object["SecretID"]), string(&object["Rules"]), grants]));
    }

    fn add(&mut self, kind: Kind, name: &str, object: &Value, mut content: Value) {
        content.sort_all_objects();
        let modify_index = object["ModifyIndex"].as_u64().unwrap_or_default();
        self.rows.insert((kind, name.to_owned()), Row { content: content.to_string(), modify_index, ..Row::default() });
    }
}

pub(super) fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(lines: Value) -> Contents {
        Contents::from_lines(serde_json::from_value(lines).unwrap())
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
}
