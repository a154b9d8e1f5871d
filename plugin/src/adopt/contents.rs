//! What a datacenter stores, read through Consul's HTTP API in a form in which two sides can be compared.

use std::collections::BTreeMap;
use std::fmt;

use lictor_client::{Client, ClientError};
use lictor_types::reserved_keys::folder_of;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::agent::each;
use super::locks::Session;
use crate::{Error, Result};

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
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    value: Option<String>,
    flags: u64,
    session: Option<String>,
    create_index: u64,
    modify_index: u64,
    lock_index: u64,
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl Contents {
    /// `side` names the datacenter in errors.
    pub(super) async fn read(side: &str, client: &Client) -> Result<Self> {
        let reader = Reader { side, client };
        let (keys, sessions, nodes, queries, access) = tokio::try_join!(
            reader.list::<Entry>("/v1/kv/", &[("recurse", "")]),
            reader.list::<Session>("/v1/session/list", &[]),
            reader.list::<Value>("/v1/internal/ui/nodes", &[]),
            reader.list::<Value>("/v1/query", &[]),
            reader.access(),
        )?;

        let mut contents = Self::default();
        contents.add_keys(keys, sessions);
        for node in &nodes {
            contents.add_node(node);
        }
        for query in &queries {
            // It is deleted with its session.
            if string(&query["Session"]).is_empty() {
                contents.add(
                    Kind::Query,
                    string(&query["ID"]),
                    query,
                    json!([query["Name"], query["Service"]["Service"]]),
                );
            }
        }
        for (kind, object) in &access {
            contents.add_access(*kind, object);
        }

        Ok(contents)
    }

    pub(super) fn count(&self, kind: Kind) -> usize {
        self.rows.keys().filter(|(of, _)| *of == kind).count()
    }

    /// Whether `row` is a key that is deleted when its session ends, as all do in an import.
    pub(super) fn is_ephemeral(&self, row: &Row) -> bool {
        self.holders.iter().any(|holder| Some(&holder.id) == row.session.as_ref() && holder.behavior == "delete")
    }

    fn add_keys(&mut self, keys: Vec<Entry>, mut sessions: Vec<Session>) {
        let holding = std::collections::BTreeSet::from_iter(keys.iter().filter_map(|entry| entry.session.as_ref()));
        sessions.retain(|session| holding.contains(&session.id));
        self.holders = sessions;

        for Entry { key, value, flags, session, create_index, modify_index, lock_index } in keys {
            if folder_of(&key).is_none() {
                let content = format!("{flags} {}", value.unwrap_or_default());
                let row = Row { content, modify_index, other_indexes: [create_index, lock_index], session };
                self.rows.insert((Kind::Key, key), row);
            }
        }
    }

    fn add_node(&mut self, node: &Value) {
        let name = string(&node["Node"]);
        self.add(Kind::Node, name, node, node["Address"].clone());

        // Each side's servers register themselves.
        for service in items(&node["Services"]).filter(|service| service["Service"] != "consul") {
            let host = Some(string(&service["Address"])).filter(|host| !host.is_empty()).unwrap_or(name);
            let id = format!("{} at {host}", string(&service["ID"]));
            let meta = service["Meta"].as_object().cloned().unwrap_or_default();
            let tags = Vec::from_iter(items(&service["Tags"]));
            self.add(Kind::Service, &id, service, json!([service["Service"], service["Port"], tags, meta]));
        }

        // A check's status changes by itself.
        for check in items(&node["Checks"]) {
            let id = format!("{} of {name}", string(&check["CheckID"]));
            self.add(Kind::Check, &id, check, json!(string(&check["ServiceID"])));
        }
    }

    fn add_access(&mut self, kind: Kind, object: &Value) {
        let is_own = |name: &str| OF_OPERATOR.iter().any(|prefix| name.starts_with(prefix));
        let name = string(&object[if kind == Kind::Token { "AccessorID" } else { "Name" }]);
        if is_own(name) {
            return;
        }

        let names = |list: &str, field: &str| {
            let names = items(&object[list]).map(|link| string(&link[field])).filter(|name| !is_own(name));
            std::collections::BTreeSet::from_iter(names)
        };
        let grants = [
            names("Policies", "Name"),
            names("Roles", "Name"),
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

struct Reader<'a> {
    side: &'a str,
    client: &'a Client,
}

impl Reader<'_> {
    /// The policies with their rules, the roles, and the tokens with their secrets. None without ACLs.
    async fn access(&self) -> Result<Vec<(Kind, Value)>> {
        let policies = match self.client.get_json::<Option<Vec<Value>>>("/v1/acl/policies", &[]).await {
            Err(ClientError::Status { status: 401, .. }) => return Ok(Vec::new()),
            listed => listed.map_err(Error::during(format!("list the policies of {}", self.side)))?.0,
        };
        let (roles, tokens) = tokio::try_join!(self.list("/v1/acl/roles", &[]), self.list("/v1/acl/tokens", &[]))?;

        let policies = policies.into_iter().flatten().filter(|policy| !string(&policy["ID"]).starts_with(BUILT_IN));
        let listed = policies.map(|policy| (Kind::Policy, policy));
        let listed = listed.chain(roles.into_iter().map(|role| (Kind::Role, role)));
        let listed = listed.chain(tokens.into_iter().map(|token| (Kind::Token, token)));

        let complete = async |(kind, object): (Kind, Value)| {
            let path = match kind {
                Kind::Policy => format!("/v1/acl/policy/{}", string(&object["ID"])),
                Kind::Token if object["SecretID"].is_null() => {
                    format!("/v1/acl/token/{}", string(&object["AccessorID"]))
                }
                _ => return Ok((kind, object)),
            };
            let read = self.client.get_json(&path, &[]).await;
            Ok((kind, read.map_err(Error::during(format!("read {path} of {}", self.side)))?.0))
        };
        each(listed, complete).await
    }

    async fn list<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> Result<Vec<T>> {
        let listed = self.client.find_json::<Option<Vec<T>>>(path, query).await;
        let (listed, _) = listed.map_err(Error::during(format!("read {path} of {}", self.side)))?;

        Ok(listed.flatten().unwrap_or_default())
    }
}

pub(super) fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
