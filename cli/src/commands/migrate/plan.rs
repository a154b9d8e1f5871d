//! The config entries with which two meshes act as one while services move between them. Pure.
//!
//! Both sides call the other [`PEER`], so one Kubernetes resource serves both. Whatever names that peer is the
//! migration's, so undoing it needs no record.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::intention::AUDIT_SOURCE;
use serde_json::{Value, json};

pub(super) const PEER: &str = "migration";
pub(super) const INTENTIONS: &str = "service-intentions";
pub(super) const EXPORTS: &str = "exported-services";
pub(super) const RESOLVER: &str = "service-resolver";
pub(super) const SPLITTER: &str = "service-splitter";
pub(super) const ROUTER: &str = "service-router";
/// In the order of writing: protocols before their rules, and denies before exports.
pub(super) const KINDS: [&str; 8] =
    ["proxy-defaults", "service-defaults", "jwt-provider", INTENTIONS, EXPORTS, RESOLVER, SPLITTER, ROUTER];

/// By kind and name.
pub(super) type Entries = BTreeMap<(&'static str, String), Value>;

/// Removes what the servers compute, and reject in a write.
pub(super) fn writable(mut entry: Value) -> Value {
    let remove = |object: &mut Value| {
        let is_computed = |key: &str| {
            key.starts_with("Legacy") || ["CreateIndex", "ModifyIndex", "Hash", "Precedence", "Type"].contains(&key)
        };
        object
            .as_object_mut()
            .into_iter()
            .for_each(|fields| fields.retain(|key, value| !is_computed(key) && !value.is_null()));
    };
    remove(&mut entry);
    entry.get_mut("Sources").and_then(Value::as_array_mut).into_iter().flatten().for_each(remove);
    entry
}

/// `entries` with the peer added. The peer's part is derived again, so a second run follows edits since the first.
pub(super) fn connected(entries: &Entries, services: &BTreeSet<&String>, problems: &mut BTreeSet<String>) -> Entries {
    let mut entries = disconnected(entries);
    for (kind, name) in services.iter().map(|it| (RESOLVER, it.as_str())).chain([(EXPORTS, "default")]) {
        entries.entry((kind, name.to_owned())).or_insert_with(|| json!({"Kind": kind, "Name": name}));
    }
    for ((kind, name), entry) in &mut entries {
        match *kind {
            INTENTIONS => repeat_sources(list(entry, "Sources")),
            EXPORTS => list(entry, "Services").push(json!({"Name": "*", "Consumers": [{"Peer": PEER}]})),
            // A redirect fails over where it leads.
            RESOLVER if services.contains(name) && entry["Redirect"].is_null() => {
                problems.extend(fail_over(entry).err().map(|why| format!("{RESOLVER} {name}: {why}")));
            }
            _ => {}
        }
    }
    entries
}

fn repeat_sources(sources: &mut Vec<Value>) {
    let is_unset = |field: &Value| field.as_str().is_none_or(str::is_empty);
    for mut source in sources.clone() {
        if is_unset(&source["Peer"]) && is_unset(&source["SamenessGroup"]) && source["Name"] != AUDIT_SOURCE {
            source["Peer"] = PEER.into();
            sources.push(source);
        }
    }
}

fn fail_over(resolver: &mut Value) -> Result<(), &'static str> {
    list(&mut resolver["Failover"]["*"], "Targets");
    for failover in resolver["Failover"].as_object_mut().into_iter().flat_map(|it| it.values_mut()) {
        if ["Service", "ServiceSubset", "Datacenters"].iter().any(|field| !failover[field].is_null()) {
            return Err("its failover cannot also name a peer; write it with Targets");
        }
        // The same service comes before any substitute.
        list(failover, "Targets").insert(0, json!({"Peer": PEER}));
    }
    Ok(())
}

/// `entries` without the peer, and without those that had nothing else.
pub(super) fn disconnected(entries: &Entries) -> Entries {
    let mut entries = entries.clone();
    entries.retain(|(kind, _), entry| {
        let is_emptied = match *kind {
            INTENTIONS => remove_peer(entry, "Sources"),
            EXPORTS => {
                let services = list(entry, "Services");
                services.retain_mut(|service| !remove_peer(service, "Consumers"));
                services.is_empty()
            }
            RESOLVER => remove_failover(entry),
            _ => false,
        };
        !is_emptied
    });
    entries
}

/// Returns whether that leaves the resolver without a setting.
fn remove_failover(resolver: &mut Value) -> bool {
    let Some(fields) = resolver.as_object_mut() else { return false };
    let Some(Value::Object(failovers)) = fields.get_mut("Failover") else { return false };
    failovers.retain(|_, failover| !remove_peer(failover, "Targets"));
    if failovers.is_empty() {
        fields.remove("Failover");
    }
    fields.iter().all(|(key, value)| ["Kind", "Name", "Meta"].contains(&key.as_str()) || value == "0s")
}

/// Returns whether the list had only the peer.
fn remove_peer(object: &mut Value, field: &str) -> bool {
    let Some(items) = object.get_mut(field).and_then(Value::as_array_mut).filter(|it| !it.is_empty()) else {
        return false;
    };
    items.retain(|item| item["Peer"] != PEER);
    items.is_empty()
}

/// Creates the list if it is missing.
fn list<'a>(object: &'a mut Value, field: &str) -> &'a mut Vec<Value> {
    if !object[field].is_array() {
        object[field] = json!([]);
    }
    let Value::Array(items) = &mut object[field] else { unreachable!("it is a list by now") };
    items
}

/// Whether writing one entry over the other would change no setting. The servers sort the sources of intentions.
pub(super) fn is_same(one: Option<&Value>, other: Option<&Value>) -> bool {
    let settings = |entry: &Value| {
        let mut entry = entry.clone();
        entry.sort_all_objects();
        list(&mut entry, "Sources").sort_by_cached_key(Value::to_string);
        entry["Meta"].take();
        entry.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| value != "0s"));
        entry
    };
    one.map(settings) == other.map(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(entries: &Entries) -> (Entries, BTreeSet<String>) {
        let mut problems = BTreeSet::new();
        (connected(entries, &[&"api".to_owned(), &"web".to_owned()].into(), &mut problems), problems)
    }

    #[test]
    fn other_peers_and_failovers_survive_the_migration_and_its_undo() {
        let sources = json!([{"Name": "*", "Action": "deny"}, {"Name": "web", "Peer": "east", "Action": "allow"}]);
        let before = Entries::from([
            ((INTENTIONS, "api".into()), json!({"Sources": sources})),
            ((EXPORTS, "default".into()), json!({"Services": [{"Name": "*", "Consumers": [{"Peer": "east"}]}]})),
            ((RESOLVER, "api".into()), json!({"Failover": {"v1": {"Targets": [{"Service": "backup"}]}}})),
            ((RESOLVER, "web".into()), json!({"Redirect": {"Service": "api"}})),
        ]);
        let (during, problems) = connect(&before);
        assert!(problems.is_empty());
        let added = &during[&(INTENTIONS, "api".into())]["Sources"].as_array().unwrap()[2..];
        assert_eq!(added, [json!({"Name": "*", "Peer": PEER, "Action": "deny"})]);
        assert_eq!(
            during[&(RESOLVER, "api".into())]["Failover"]["v1"]["Targets"],
            json!([{"Peer": PEER}, {"Service": "backup"}])
        );
        assert_eq!(connect(&during).0, during);
        assert_eq!(disconnected(&during), before);
    }

    #[test]
    fn failover_in_the_older_form_is_reported() {
        let entries = [((RESOLVER, "api".into()), json!({"Failover": {"*": {"Datacenters": ["dc2"]}}}))].into();
        assert!(connect(&entries).1.first().unwrap().starts_with("service-resolver api: "));
    }
}
