//! Converts Consul's snapshot records to Lictor commands.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use lictor_identity::SealKey;
use lictor_state::{Dates, Store};
use lictor_types::acl::{AclRow, AclSet, Link};
use lictor_types::command::IntentionsSet;
use lictor_types::config_entry::{ConfigEntry, ConfigEntrySet, ConfigKind, is_intentions};
use lictor_types::gateway::VIRTUAL_TAG;
use lictor_types::intention::{Action, IntentionPermission};
use lictor_types::prepared_query::{PreparedQuery, PreparedQuerySet};
use lictor_types::{
    ApiError, Command, Index, KvEntry, Registration, ServiceIntentions, SourceIntention, Timestamp, Token, duration,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::kinds;
use super::record::{Json, Raw, Records};
use super::tally::Tally;
use crate::acl::{RESERVED, check_binding, read_row, seal_secret};
use crate::archive::container::damaged;
use crate::archive::listing::Line;
use crate::prepared_query::seal_token;

/// The maximum number of passes over rows with missing dependencies. Each pass resolves more of a dependency chain.
const ROUNDS_MAX: usize = 16;
/// Fields that assign a row to a peer cluster.
const PEERS: [&str; 5] = ["PeerName", "Peer", "SamenessGroup", "SourcePeer", "SourceSamenessGroup"];
/// Fields that name a namespace or partition. Lictor has only the default ones.
const TENANCY_FIELDS: [&str; 6] =
    ["Namespace", "Partition", "SourceNS", "DestinationNS", "SourcePartition", "DestinationPartition"];

/// A key of Consul's store.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DirEntry {
    key: Raw,
    value: Raw,
    flags: u64,
    session: String,
    lock_index: u64,
    create_index: u64,
    modify_index: u64,
    namespace: String,
    partition: String,
}

impl DirEntry {
    fn has_tenancy(&self) -> bool {
        [&self.namespace, &self.partition].iter().any(|name| !matches!(name.as_str(), "" | "default"))
    }

    fn into_entry(self) -> KvEntry {
        KvEntry {
            lock_index: self.lock_index,
            key: String::from_utf8_lossy(&self.key.0).into_owned(),
            flags: self.flags,
            value: self.value.0,
            session: Some(self.session).filter(|session| !session.is_empty()),
            create_index: Index(self.create_index),
            modify_index: Index(self.modify_index),
        }
    }
}

/// Reads the next record for a listing. Like Consul's API by default, that omits peers, namespaces and partitions.
pub(super) fn listed(kind: u8, records: &mut Records<impl Read>) -> io::Result<Option<Line>> {
    let line = match kind {
        kinds::KEY => {
            let entry: DirEntry = records.read()?;
            return Ok((!entry.has_tenancy()).then(|| Line::from_key(entry.into_entry())));
        }
        kinds::SESSION => Line::Session,
        kinds::REGISTER => Line::Registration,
        kinds::PREPARED_QUERY => Line::Query,
        kinds::POLICY => Line::Policy,
        kinds::ROLE => Line::Role,
        kinds::TOKEN => Line::Token,
        _ => return records.read::<serde::de::IgnoredAny>().map(|_| None),
    };

    let row = Row::read(records)?;
    let part = ["Service", "Check"].iter().find_map(|name| Row::of(row.0.get(*name)?.clone()));
    let is_local = row.other_tenancy().is_none() && part.is_none_or(|part| part.other_tenancy().is_none());
    Ok(is_local.then(|| line(Value::Object(row.0))))
}

/// The fields of a record.
struct Row(Map<String, Value>);

impl Row {
    fn read(records: &mut Records<impl Read>) -> io::Result<Self> {
        let Json(value) = records.read()?;
        Self::of(value).ok_or_else(|| damaged("a record of its state has no fields"))
    }

    fn of(value: Value) -> Option<Self> {
        if let Value::Object(fields) = value { Some(Self(fields)) } else { None }
    }

    fn text(&self, name: &str) -> &str {
        self.0.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    fn number(&self, name: &str) -> u64 {
        self.0.get(name).and_then(Value::as_u64).unwrap_or_default()
    }

    fn has(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(is_set)
    }

    /// Removes and decodes a field, or returns the default if it is absent.
    fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<T, String> {
        let value = self.0.remove(name);
        value.map_or_else(
            || Ok(T::default()),
            |it| serde_json::from_value(it).map_err(|error| format!("{name}: {error}")),
        )
    }

    fn take_row(&mut self, name: &str) -> Option<Self> {
        self.0.remove(name).and_then(Self::of)
    }

    fn take_rows(&mut self, name: &str) -> Vec<Self> {
        let rows = if let Some(Value::Array(rows)) = self.0.remove(name) { rows } else { Vec::new() };
        rows.into_iter().filter_map(Self::of).collect()
    }

    /// Decodes the row into a Lictor type that reads Consul's JSON.
    fn into<T: DeserializeOwned>(self) -> Result<T, String> {
        serde_json::from_value(Value::Object(self.0)).map_err(|error| error.to_string())
    }

    fn dates(&self) -> Dates {
        let index = |name| Index(self.number(name));
        Dates { made: index("CreateIndex"), changed: index("ModifyIndex"), time: Timestamp(self.number("CreateTime")) }
    }

    /// The reason to skip a row that belongs to a peer, namespace or partition.
    fn other_tenancy(&self) -> Option<&'static str> {
        let is_default = |name: &&str| matches!(self.text(name), "" | "default");
        if PEERS.iter().any(|name| !self.text(name).is_empty()) {
            return Some("it belongs to a peer, and peerings are not imported");
        }
        (!TENANCY_FIELDS.iter().all(is_default))
            .then_some("it is in a namespace or partition of Consul Enterprise, which Lictor does not support")
    }

    /// Converts durations from nanoseconds to strings.
    fn spell_durations(&mut self, names: &[&str]) {
        for name in names {
            if let Some(value) = self.0.get_mut(*name) {
                let nanos = value.as_u64().unwrap_or_default();
                let text = duration::format(std::time::Duration::from_nanos(nanos));
                *value = if nanos == 0 { String::new() } else { text }.into();
            }
        }
    }
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(it) => *it,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// Recursively retains the fields that `keep` accepts. Free-form user data is left untouched.
fn prune(value: &mut Value, keep: &dyn Fn(&str, &Value) -> bool) {
    match value {
        Value::Object(fields) => fields.retain(|name, value| {
            if !matches!(name.as_str(), "Config" | "Arguments" | "Meta") {
                prune(value, keep);
            }
            keep(name, value)
        }),
        Value::Array(items) => items.iter_mut().for_each(|item| prune(item, keep)),
        _ => {}
    }
}

/// A row that may depend on rows later in the archive.
struct Waiting {
    /// Those of lower ranks come first.
    rank: u8,
    kind: &'static str,
    name: String,
    /// The number of records that it was built from.
    count: u64,
    command: Command,
    dates: Dates,
}

/// Imports records into a state.
pub(super) struct Import<'a> {
    store: Store,
    seal: &'a SealKey,
    tally: Tally,
    /// Sessions with `Behavior` `delete`, whose keys are not imported.
    deleting: BTreeSet<String>,
    /// Consul 1.8 intentions, by lowercase destination.
    intentions: BTreeMap<String, (ServiceIntentions, Dates)>,
    waiting: Vec<Waiting>,
}

impl<'a> Import<'a> {
    pub(super) fn new(store: Store, seal: &'a SealKey) -> Self {
        let (deleting, intentions) = (BTreeSet::new(), BTreeMap::new());
        Self { store, seal, tally: Tally::default(), deleting, intentions, waiting: Vec::new() }
    }

    pub(super) fn begin(&mut self, last: Index) {
        self.store.import_index(last);
    }

    /// Imports the next record, of type `kind`.
    pub(super) fn record(&mut self, kind: u8, records: &mut Records<impl Read>) -> io::Result<()> {
        match kind {
            kinds::REGISTER => self.register(Row::read(records)?),
            kinds::KEY => self.key(records.read()?),
            kinds::PREPARED_QUERY => self.prepared_query(Row::read(records)?),
            kinds::INTENTION => self.intention(&Row::read(records)?),
            kinds::CONFIG_ENTRY => self.config_entry(records.read_config_entry()?),
            kinds::POLICY | kinds::ROLE | kinds::AUTH_METHOD | kinds::BINDING_RULE | kinds::TOKEN => {
                self.access(kind, Row::read(records)?);
            }
            kinds::SESSION => {
                let session = Row::read(records)?;
                if session.text("Behavior") == "delete" && session.has("ID") {
                    self.deleting.insert(session.text("ID").to_owned());
                }
                self.tally.leave_out("Session", "", kinds::left_out(kind));
            }
            kinds::INDEX => {
                let index = Row::read(records)?;
                if index.text("Key") == "acl-token-bootstrap" {
                    self.store.import_bootstrap(Index(index.number("Value")));
                }
                self.tally.leave_out("Index", "", kinds::left_out(kind));
            }
            other => {
                records.read::<serde::de::IgnoredAny>()?;
                self.tally.leave_out(&kinds::name(other), "", kinds::left_out(other));
            }
        }
        Ok(())
    }

    /// Returns the state and the import report.
    pub(super) fn finish(mut self) -> (Store, Tally) {
        for (entry, dates) in std::mem::take(&mut self.intentions).into_values() {
            let (name, count) = (entry.name.clone(), entry.sources.len() as u64);
            let command = Command::IntentionsSet(IntentionsSet { entry, cas: None });
            self.waiting.push(Waiting { rank: 2, kind: "Intention", name, count, command, dates });
        }
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.sort_by_key(|row| row.rank);
        for round in 1.. {
            let before = waiting.len();
            let mut refused = Vec::new();
            for mut row in waiting {
                match self.put(&mut row) {
                    Ok(()) => self.tally.take(row.kind, row.count),
                    Err(error) => refused.push((row, error.text)),
                }
            }
            if refused.len() == before || round == ROUNDS_MAX {
                refused.into_iter().for_each(|(row, why)| self.give_up(row, &why));
                break;
            }
            waiting = refused.into_iter().map(|(row, _)| row).collect();
        }
        (self.store, self.tally)
    }

    fn put(&mut self, row: &mut Waiting) -> Result<(), ApiError> {
        if let Command::AclSet(set) = &row.command
            && let AclRow::BindingRule(rule) = &set.row
        {
            check_binding(&self.store, rule)?;
        }
        self.store.import(&mut row.command, row.dates)
    }

    /// Handles a row that failed on every pass. An L7 intention that cannot be enforced becomes a deny, so the rest is
    /// imported.
    fn give_up(&mut self, mut row: Waiting, why: &str) {
        let mut judging = Vec::new();
        if let Command::IntentionsSet(set) = &mut row.command {
            for source in set.entry.sources.iter_mut().filter(|it| !it.permissions.is_empty()) {
                source.permissions.clear();
                source.action = Action::Deny;
                judging.push(format!("{} to {}", source.name, row.name));
            }
        }
        if judging.is_empty() {
            return self.refuse(row.kind, &row.name, why);
        }
        match self.put(&mut row) {
            Ok(()) => {
                let why = format!("{why}: it denies all requests now");
                judging.iter().for_each(|named| self.tally.leave_out("Permissions", named, &why));
                self.tally.take(row.kind, row.count);
            }
            Err(error) => self.refuse(row.kind, &row.name, &error.text),
        }
    }

    /// Skips a row, or blocks the import if the row may deny access.
    fn refuse(&mut self, kind: &str, name: &str, why: &str) {
        if matches!(kind, "ACLPolicy" | "ACLRole" | "Intention") {
            self.tally.obstruct(kind, name, why);
        } else {
            self.tally.leave_out(kind, name, why);
        }
    }

    fn key(&mut self, entry: DirEntry) {
        let name = String::from_utf8_lossy(&entry.key.0).into_owned();
        let why = if entry.has_tenancy() {
            "it is in a namespace of Consul Enterprise, which Lictor does not support"
        } else if self.deleting.contains(&entry.session) {
            "it is deleted with the session that holds it (Behavior delete)"
        } else if name.as_bytes() != entry.key.0 {
            "its name is not valid UTF-8"
        } else if name.is_empty() {
            "it has no name"
        } else {
            self.store.import_key(KvEntry { session: None, ..entry.into_entry() });
            return self.tally.take("KVS", 1);
        };
        self.tally.leave_out("KVS", &name, why);
    }

    /// Imports a node, a service instance or a check. Each record repeats the node's fields.
    fn register(&mut self, mut row: Row) {
        let (service, check) = (row.take_row("Service"), row.take_row("Check"));
        let node = row.text("Node");
        let (kind, name, part) = match (&service, &check) {
            (Some(it), _) => ("Service", format!("{node}/{}", it.text("ID")), it),
            (None, Some(it)) => ("Check", format!("{node}/{}", it.text("CheckID")), it),
            (None, None) => ("Node", node.to_owned(), &row),
        };
        let dates = part.dates();
        let mut why = row.other_tenancy().or(part.other_tenancy()).map(str::to_owned);
        if service.as_ref().is_some_and(|it| it.text("Service") == "consul") {
            why = Some("the servers of this cluster register themselves".into());
        }
        let made = why.map_or_else(|| registration(row, service, check), Err);
        let stored = made.and_then(|it| {
            let mut command = Command::Register(Box::new(it));
            self.store.import(&mut command, dates).map_err(|error| error.text)
        });
        match stored {
            Ok(()) => self.tally.take(kind, 1),
            Err(why) => self.tally.leave_out(kind, &name, &why),
        }
    }

    fn wait(&mut self, rank: u8, kind: &'static str, name: String, command: Result<Command, String>, dates: Dates) {
        match command {
            Ok(command) => self.waiting.push(Waiting { rank, kind, name, count: 1, command, dates }),
            Err(why) => self.refuse(kind, &name, &why),
        }
    }

    fn access(&mut self, kind: u8, mut row: Row) {
        let (rank, label, name) = match kind {
            kinds::POLICY => (0, "ACLPolicy", "Name"),
            kinds::ROLE => (1, "ACLRole", "Name"),
            kinds::AUTH_METHOD => (2, "ACLAuthMethod", "Name"),
            kinds::BINDING_RULE => (2, "ACLBindingRule", "ID"),
            _ => (2, "ACLToken", "AccessorID"),
        };
        let (name, dates) = (row.text(name).to_owned(), row.dates());
        if let Some(why) = row.other_tenancy() {
            return self.tally.leave_out(label, &name, why);
        }
        if kind == kinds::POLICY && row.text("ID").starts_with(RESERVED) {
            // A built-in policy, which Lictor has too.
            return self.tally.take(label, 1);
        }
        row.spell_durations(&["MaxTokenTTL"]);
        let read = match kind {
            kinds::POLICY => row.into().map(|it| AclRow::Policy(Box::new(it))),
            kinds::ROLE => row.into().map(|it| AclRow::Role(Box::new(it))),
            kinds::AUTH_METHOD => row.into().map(|it| AclRow::AuthMethod(Box::new(it))),
            kinds::BINDING_RULE => row.into().map(|it| AclRow::BindingRule(Box::new(it))),
            _ => token(row, self.seal).map(|it| AclRow::Token(Box::new(it))),
        };
        let command = read.and_then(|mut row| {
            read_row(self.seal, &mut row).map_err(|error| error.text)?;
            Ok(Command::AclSet(Box::new(AclSet { row, create: true, lifetime_nanos: None })))
        });
        self.wait(rank, label, name, command, dates);
    }

    fn prepared_query(&mut self, row: Row) {
        let (id, name, dates) = (row.text("ID"), row.text("Name"), row.dates());
        let name = if name.is_empty() { id } else { name }.to_owned();
        if !row.text("Session").is_empty() {
            return self.tally.leave_out("PreparedQuery", &name, "it goes with the session that it is bound to");
        }
        let command = row.into().and_then(|mut query: PreparedQuery| {
            seal_token(self.seal, &mut query).map_err(|error| error.text)?;
            Ok(Command::PreparedQuerySet(Box::new(PreparedQuerySet { query, create: true, authorized: None })))
        });
        self.wait(2, "PreparedQuery", name, command, dates);
    }

    /// Imports a Consul 1.8 intention, which has one row per source.
    fn intention(&mut self, row: &Row) {
        let (source, name) = (row.text("SourceName"), row.text("DestinationName"));
        if let Some(why) = row.other_tenancy() {
            return self.tally.leave_out("Intention", &format!("{source} to {name}"), why);
        }
        let dates = Dates { time: Timestamp(row.number("UpdatedAt")), ..row.dates() };
        let meta = text_map(row.0.get("Meta"));
        let of_destination = self.intentions.entry(name.to_ascii_lowercase());
        let (entry, of_all) = of_destination.or_insert_with(|| (intentions_of(name, meta.clone()), dates));
        // Lictor stores `Meta` per destination.
        if entry.meta != meta {
            entry.meta.clear();
        }
        entry.sources.push(source_of(row, source));
        of_all.made = of_all.made.min(dates.made);
        of_all.changed = of_all.changed.max(dates.changed);
        of_all.time = of_all.time.max(dates.time);
    }

    fn config_entry(&mut self, (kind, mut value): (String, Value)) {
        // Every Consul edition writes the Enterprise fields, with default values.
        prune(&mut value, &|name, value| {
            let is_tenancy = matches!(name, "Namespace" | "Partition" | "SamenessGroup");
            !is_tenancy || !matches!(value.as_str(), Some("" | "default"))
        });
        let Some(row) = Row::of(value) else { return self.tally.leave_out("ConfigEntry", &kind, "it has no fields") };
        let (name, dates) = (row.text("Name").to_owned(), row.dates());
        if let Some(why) = row.other_tenancy() {
            return self.tally.leave_out("ConfigEntry", &format!("{kind}/{name}"), why);
        }
        if is_intentions(&kind) {
            return self.service_intentions(&name, row, dates);
        }
        let command = kind.parse::<ConfigKind>().and_then(|kind| {
            let entry = ConfigEntry::parse(kind, &Value::Object(row.0))?;
            Ok(Command::ConfigEntrySet(Box::new(ConfigEntrySet { entry, cas: None })))
        });
        self.wait(3, "ConfigEntry", format!("{kind}/{name}"), command, dates);
    }

    fn service_intentions(&mut self, name: &str, mut row: Row, mut dates: Dates) {
        let is_for_bearers = row.has("JWT");
        let mut entry = intentions_of(name, text_map(row.0.get("Meta")));
        for mut source in row.take_rows("Sources") {
            let named = format!("{} to {name}", source.text("Name"));
            if let Some(why) = source.other_tenancy() {
                self.tally.leave_out("Intention", &named, why);
                continue;
            }
            dates.time = dates.time.max(Timestamp(source.number("LegacyUpdateTime")));
            let mut taken = source_of(&source, source.text("Name"));
            taken.own_meta = text_map(source.0.get("LegacyMeta"));
            match permissions_of(&mut source) {
                Ok(permissions) if !is_for_bearers => taken.permissions = permissions,
                _ => {
                    let why = "it uses unsupported features such as JWT: it denies all requests now";
                    self.tally.leave_out("Permissions", &named, why);
                    taken.action = Action::Deny;
                }
            }
            entry.sources.push(taken);
        }
        if entry.sources.is_empty() {
            return;
        }
        let count = entry.sources.len() as u64;
        let command = Command::IntentionsSet(IntentionsSet { entry, cas: None });
        self.waiting.push(Waiting { rank: 3, kind: "Intention", name: name.to_owned(), count, command, dates });
    }
}

/// A source's L7 permissions, if Lictor can enforce them.
fn permissions_of(source: &mut Row) -> Result<Vec<IntentionPermission>, String> {
    let mut permissions: Vec<IntentionPermission> = source.take("Permissions")?;
    permissions.iter_mut().try_for_each(IntentionPermission::normalize)?;
    Ok(permissions)
}

fn text_map(value: Option<&Value>) -> BTreeMap<String, String> {
    let texts = value.and_then(Value::as_object).into_iter().flatten();
    texts.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

fn intentions_of(name: &str, meta: BTreeMap<String, String>) -> ServiceIntentions {
    let (create_index, modify_index) = (Index(0), Index(0));
    let kind = ServiceIntentions::KIND.to_owned();
    ServiceIntentions { kind, name: name.to_owned(), sources: Vec::new(), meta, create_index, modify_index }
}

/// A source intention with the row's action.
fn source_of(row: &Row, name: &str) -> SourceIntention {
    SourceIntention {
        description: row.text("Description").to_owned(),
        ..SourceIntention::new(name, if row.text("Action") == "allow" { Action::Allow } else { Action::Deny })
    }
}

fn token(mut row: Row, seal: &SealKey) -> Result<Token, String> {
    if row.has("Rules") {
        return Err("it has rules of its own, as before Consul 1.4: give it a policy there".into());
    }
    let secret: String = row.take("SecretID")?;
    let by_id = |links: Vec<Link>| links.into_iter().map(|link| Link::to(link.id)).collect();
    let end: Timestamp = row.take("ExpirationTime")?;
    Ok(Token {
        accessor_id: row.take("AccessorID")?,
        lookup: seal.token_lookup(&secret),
        sealed_secret: seal_secret(seal, &secret).map_err(|error| error.text)?,
        description: row.take("Description")?,
        policies: by_id(row.take("Policies")?),
        roles: by_id(row.take("Roles")?),
        service_identities: row.take("ServiceIdentities")?,
        node_identities: row.take("NodeIdentities")?,
        templated_policies: row.take("TemplatedPolicies")?,
        local: row.take("Local")?,
        auth_method: row.take("AuthMethod")?,
        expiration_time: (end > Timestamp(0)).then_some(end),
        ..Token::default()
    })
}

/// Builds the registration of a node, or of only its service instance or check.
fn registration(mut row: Row, service: Option<Row>, check: Option<Row>) -> Result<Registration, String> {
    let service = service.map(|mut service| {
        if let Some(Value::Object(addresses)) = service.0.get_mut("TaggedAddresses") {
            // Virtual IPs are reassigned after the import.
            addresses.retain(|tag, _| !tag.starts_with(VIRTUAL_TAG));
        }
        if let Some(proxy) = service.0.get_mut("Proxy") {
            prune(proxy, &|_, value| is_set(value));
        }
        service.into()
    });
    let check = check.map(|mut check| {
        if let Some(mut definition) = check.take_row("Definition") {
            definition.spell_durations(&["Interval", "Timeout", "DeregisterCriticalServiceAfter"]);
            check.0.insert("Definition".into(), Value::Object(definition.0));
        }
        check.into()
    });
    Ok(Registration {
        id: row.take("ID")?,
        node: row.text("Node").parse().map_err(|error: lictor_types::name::NameError| error.to_string())?,
        address: row.take("Address")?,
        datacenter: row.take("Datacenter")?,
        tagged_addresses: row.take("TaggedAddresses")?,
        node_meta: row.take("NodeMeta")?,
        skip_node_update: service.is_some() || check.is_some(),
        service: service.transpose()?,
        check: check.transpose()?,
        checks: Vec::new(),
        locality: row.take("Locality")?,
    })
}
