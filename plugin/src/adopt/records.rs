//! The fields by which a stored object is compared. Consul writes null for what is empty, and omits newer fields.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::intention::IntentionPermission;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// An object with the index of its last change.
#[derive(Default)]
pub(super) struct Stored<T> {
    pub fields: T,
    pub modify_index: u64,
}

/// A node, with at most one service or check.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Registration {
    pub node: String,
    pub address: String,
    pub service: Option<Stored<Service>>,
    pub check: Option<Stored<Check>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Service {
    #[serde(rename = "ID")]
    pub id: String,
    pub service: String,
    pub kind: String,
    pub address: String,
    pub meta: BTreeMap<String, String>,
    port: i64,
    ports: Vec<NamedPort>,
    tags: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NamedPort {
    name: String,
    port: i64,
    default: bool,
}

impl Service {
    /// Consul stores no `Port` beside named ports, and Lictor stores the default one.
    pub(super) fn settle_port(&mut self) {
        if let (0, Some(named)) = (self.port, self.ports.iter().find(|named| named.default)) {
            self.port = named.port;
        }
    }
}

/// Its status changes by itself.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Check {
    #[serde(rename = "CheckID")]
    pub id: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Query {
    #[serde(rename = "ID")]
    pub id: String,
    pub session: String,
    name: String,
    service: QueriedService,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct QueriedService {
    service: String,
    only_passing: bool,
    tags: Vec<String>,
}

/// A policy, a role or a token.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Access {
    #[serde(rename = "ID", alias = "AccessorID")]
    pub id: String,
    pub name: String,
    pub rules: String,
    pub policies: Vec<Link>,
    pub roles: Vec<Link>,
    /// A number in a snapshot, and a string in the API.
    #[serde(skip_serializing)]
    pub expiration_time: Value,
    #[serde(rename = "SecretID")]
    secret: String,
    datacenters: Vec<String>,
    service_identities: BTreeSet<Identity>,
    node_identities: BTreeSet<Identity>,
    templated_policies: BTreeSet<Identity>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Link {
    #[serde(rename = "ID")]
    pub id: String,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Identity {
    #[serde(rename = "ServiceName", alias = "NodeName", alias = "TemplateName")]
    name: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Intention {
    pub source_name: String,
    pub source_peer: String,
    pub destination_name: String,
    action: String,
    permissions: Vec<IntentionPermission>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct AuthMethod {
    pub name: String,
    r#type: String,
    #[serde(rename = "MaxTokenTTL")]
    max_token_ttl: String,
    /// Its keys depend on the type.
    config: BTreeMap<String, Value>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct BindingRule {
    #[serde(rename = "ID")]
    pub id: String,
    auth_method: String,
    selector: String,
    bind_type: String,
    bind_name: String,
    bind_vars: BTreeMap<String, String>,
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Stored<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut object = Value::deserialize(deserializer)?;
        remove_nulls(&mut object);

        let modify_index = object["ModifyIndex"].as_u64().unwrap_or_default();
        // The cause could quote a secret.
        let fields = T::deserialize(object).map_err(|_| serde::de::Error::custom("an object has an unknown form"))?;
        Ok(Self { fields, modify_index })
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}
