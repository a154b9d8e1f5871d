//! Peerings, and the instances imported from each peer.
//!
//! Invariants
//! - Imports share no row with the catalog or with another peer, so names cannot collide.
//! - A closed or removed peering has no imports.

use std::sync::Arc;

use imbl::OrdMap;
use lictor_peering::limits::PEERS_MAX;
use lictor_peering::names::PROXY_SUFFIX;
use lictor_peering::{Edit, Instance, InstanceKey, Peering, PeeringChange, Usage};
use lictor_types::command::Effect;
use lictor_types::{ApiError, Index};

use super::{Key, of_first};
use crate::changes::{Commit, Table};
use crate::indexes::Indexes;

#[derive(Clone, Default)]
pub(crate) struct Peerings {
    rows: OrdMap<Key, Arc<Peering>>,
    imports: OrdMap<Key, Imports>,
}

/// The imports of one peer.
#[derive(Clone, Default)]
pub(crate) struct Imports {
    /// By service, node and ID.
    by_service: OrdMap<(Key, Key, Key), Arc<Instance>>,
    /// By node, service and ID.
    by_node: OrdMap<(Key, Key, Key), Arc<Instance>>,
    services: imbl::OrdSet<Key>,
    bytes: usize,
}

/// The key of an import in [`Table::Imports`].
pub(crate) fn import_key(peer: &str, service: &str) -> Key {
    Key::from(format!("{peer}/{service}"))
}

impl Imports {
    pub(crate) fn services(&self) -> impl Iterator<Item = &str> {
        self.services.iter().map(|name| &**name)
    }

    pub(crate) fn of_service(&self, service: &str) -> impl Iterator<Item = &Instance> + use<'_> {
        of_first(&self.by_service, service).map(|(_, instance)| &**instance)
    }

    pub(crate) fn on_node(&self, node: &str) -> impl Iterator<Item = &Instance> + use<'_> {
        of_first(&self.by_node, node).map(|(_, instance)| &**instance)
    }

    /// Sorted by node.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Instance> {
        self.by_node.values().map(|instance| &**instance)
    }

    pub(crate) fn usage(&self) -> Usage {
        Usage { imports: self.services.len(), instances: self.by_service.len(), bytes: self.bytes }
    }

    fn insert(&mut self, instance: Instance) {
        let service = Key::from(instance.entry.service.name.key());
        let (node, id) = instance.key();
        let instance = Arc::new(instance);
        self.bytes += instance.weight();
        self.by_node.insert((Key::from(&node), service.clone(), Key::from(&id)), Arc::clone(&instance));
        let replaced = self.by_service.insert((service.clone(), node.into(), id.into()), instance);
        self.bytes -= replaced.map_or(0, |replaced| replaced.weight());
        self.services.insert(service);
    }

    fn remove(&mut self, service: &str, (node, id): &InstanceKey) {
        self.by_node.remove(&(Key::from(node), Key::from(service), Key::from(id)));
        let removed = self.by_service.remove(&(Key::from(service), Key::from(node), Key::from(id)));
        self.bytes -= removed.map_or(0, |removed| removed.weight());
        if self.of_service(service).next().is_none() {
            self.services.remove(service);
        }
    }
}

impl Peerings {
    pub(crate) fn get(&self, name: &str) -> Option<&Arc<Peering>> {
        self.rows.get(name)
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = &Arc<Peering>> {
        self.rows.values()
    }

    pub(crate) fn imports(&self, peer: &str) -> Option<&Imports> {
        self.imports.get(peer)
    }

    /// Every imported instance with its peer.
    pub(crate) fn all_instances(&self) -> impl Iterator<Item = (&str, &Instance)> {
        self.imports.iter().flat_map(|(peer, imports)| imports.all().map(move |instance| (&**peer, instance)))
    }

    pub(crate) fn insert(&mut self, peering: Peering) {
        self.rows.insert(Key::from(&peering.name), Arc::new(peering));
    }

    pub(crate) fn restore_instance(&mut self, peer: &str, instance: Instance) {
        self.imports.entry(Key::from(peer)).or_default().insert(instance);
    }

    pub(crate) fn apply(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        PeeringChange { name, id, edit }: &PeeringChange,
    ) -> Result<Effect, ApiError> {
        let stored = self.get(name).cloned();
        match (edit, stored) {
            (_, Some(stored)) if stored.id != *id => return Ok(Effect::NotApplied),
            (Edit::Set(_), None) if self.rows.len() >= PEERS_MAX => {
                return Err(ApiError::bad_request(format!(
                    "a datacenter has at most {PEERS_MAX} peerings; delete one"
                )));
            }
            (Edit::Set(peering), stored)
                if peering.modify_index == stored.as_ref().map_or(Index(0), |it| it.modify_index) =>
            {
                if peering.state.is_closed() {
                    self.remove_imports(commit, indexes, name);
                }
                if stored.as_ref().and_then(|stored| stored.bundle.as_ref()) != peering.bundle.as_ref() {
                    indexes.changed(commit, Table::Bundles, Key::from(name));
                }
                let create_index = stored.map_or(commit.at, |stored| stored.create_index);
                self.insert(Peering { create_index, modify_index: commit.at, ..Peering::clone(peering) });
                indexes.changed(commit, Table::Peerings, Key::from(name));
            }
            (Edit::Remove, Some(_)) => {
                self.remove_imports(commit, indexes, name);
                self.rows.remove(name.as_str());
                indexes.changed(commit, Table::Peerings, Key::from(name));
            }
            (Edit::Import { service, stored, removed }, Some(peering)) if !peering.state.is_closed() => {
                self.edit_import(commit, indexes, (name, service), |imports| {
                    stored.iter().for_each(|instance| imports.insert(instance.clone()));
                    removed.iter().for_each(|key| imports.remove(service, key));
                });
            }
            (Edit::Prune(services), Some(peering)) if !peering.state.is_closed() => {
                for service in services {
                    self.edit_import(commit, indexes, (name, service), |imports| {
                        let keys: Vec<_> = imports.of_service(service).map(Instance::key).collect();
                        keys.iter().for_each(|key| imports.remove(service, key));
                    });
                }
            }
            _ => return Ok(Effect::NotApplied),
        }
        Ok(Effect::Applied)
    }

    fn edit_import(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        (peer, service): (&str, &str),
        edit: impl FnOnce(&mut Imports),
    ) {
        let imports = self.imports.entry(Key::from(peer)).or_default();
        let existed = imports.services.contains(service);
        edit(imports);
        let exists = imports.services.contains(service);
        let has_any = !imports.services.is_empty();
        indexes.settled(commit, Table::Imports, import_key(peer, service), exists);
        indexes.settled(commit, Table::Imports, import_key(peer, ""), has_any);
        if service.ends_with(PROXY_SUFFIX) {
            indexes.changed(commit, Table::MeshGateways, Key::from(peer));
        }
        if exists != existed {
            indexes.changed(commit, Table::Peerings, Key::from(peer));
        }
        if !has_any {
            // A snapshot has no empty entry either, and both must apply later commands alike.
            self.imports.remove(peer);
        }
    }

    fn remove_imports(&mut self, commit: &mut Commit, indexes: &mut Indexes, peer: &str) {
        let Some(imports) = self.imports.remove(peer) else { return };
        for service in imports.services().chain([""]) {
            indexes.settled(commit, Table::Imports, import_key(peer, service), false);
        }
    }
}
