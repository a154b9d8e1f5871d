//! The config entries with which two meshes act as one while services move between them. Pure.
//!
//! Both sides call the other [`PEER`], so one Kubernetes resource serves both. Whatever names that peer is the
//! migration's, so undoing it needs no record.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::intention::WILDCARD;
use lictor_types::intention_rule::is_reserved_name;
use lictor_types::policy::{Consumer, Export, ExportedServices, ResolverTarget, ServiceResolver, SourceList, Verbatim};
use serde_json::{Value, json};

use super::json::{edit, has_no_setting, view};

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

/// `entries` with the peer added. The peer's part is derived again, so a second run follows edits since the first.
pub(super) fn connected(entries: &Entries, services: &BTreeSet<&String>, problems: &mut BTreeSet<String>) -> Entries {
    let mut entries = disconnected(entries);
    for (kind, name) in services.iter().map(|it| (RESOLVER, it.as_str())).chain([(EXPORTS, "default")]) {
        entries.entry((kind, name.to_owned())).or_insert_with(|| json!({"Kind": kind, "Name": name}));
    }
    for ((kind, name), entry) in &mut entries {
        match *kind {
            INTENTIONS => edit(entry, repeat_sources),
            EXPORTS => edit(entry, export_all),
            // A redirect fails over where it leads.
            RESOLVER if services.contains(name) && view::<ServiceResolver>(entry).redirect.is_none() => {
                problems.extend(edit(entry, fail_over).err().map(|why| format!("{RESOLVER} {name}: {why}")));
            }
            _ => {}
        }
    }
    entries
}

fn repeat_sources(list: &mut SourceList) {
    for mut source in list.sources.clone() {
        if source.is_local() && !is_reserved_name(&source.name) {
            source.edit(|source| source.peer = PEER.into());
            list.sources.push(source);
        }
    }
}

fn export_all(exports: &mut ExportedServices) {
    exports.services.push(Verbatim::with(|export: &mut Export| {
        export.name = WILDCARD.into();
        export.consumers.push(Verbatim::with(|consumer: &mut Consumer| consumer.peer = PEER.into()));
    }));
}

fn fail_over(resolver: &mut ServiceResolver) -> Result<(), &'static str> {
    let failovers = resolver.failover.get_or_insert_default();
    failovers.entry(WILDCARD.into()).or_default();

    for failover in failovers.values_mut() {
        if !failover.service.is_empty() || !failover.service_subset.is_empty() || !failover.datacenters.is_empty() {
            return Err("its failover cannot also name a peer; write it with Targets");
        }

        // The same service comes before any substitute.
        let peer = Verbatim::with(|target: &mut ResolverTarget| target.peer = PEER.into());
        failover.edit(|failover| failover.targets.insert(0, peer));
    }
    Ok(())
}

/// `entries` without the peer, and without those that had nothing else.
pub(super) fn disconnected(entries: &Entries) -> Entries {
    let mut entries = entries.clone();
    entries.retain(|(kind, _), entry| {
        let is_emptied = match *kind {
            INTENTIONS => edit(entry, |list: &mut SourceList| remove(&mut list.sources, |source| source.peer == PEER)),
            EXPORTS => edit(entry, remove_exports),
            RESOLVER => edit(entry, remove_failover) && has_no_setting(entry),
            _ => false,
        };
        !is_emptied
    });
    entries
}

/// Returns whether that leaves no export.
fn remove_exports(exports: &mut ExportedServices) -> bool {
    let remove_peer = |export: &mut Export| remove(&mut export.consumers, |consumer| consumer.peer == PEER);

    exports.services.retain_mut(|export| !export.edit(remove_peer));
    exports.services.is_empty()
}

/// Returns whether that removes the last failover.
fn remove_failover(resolver: &mut ServiceResolver) -> bool {
    let Some(failovers) = &mut resolver.failover else { return false };

    failovers
        .retain(|_, failover| !failover.edit(|failover| remove(&mut failover.targets, |target| target.peer == PEER)));
    resolver.failover.take_if(|failovers| failovers.is_empty()).is_some()
}

/// Removes the peer's items, and returns whether the list had only those.
fn remove<T>(items: &mut Vec<T>, is_of_peer: impl Fn(&T) -> bool) -> bool {
    let had_items = !items.is_empty();

    items.retain(|item| !is_of_peer(item));
    had_items && items.is_empty()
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
