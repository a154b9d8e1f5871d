//! Assigns virtual IPs to mesh services.
//!
//! Invariants
//! - A service has a virtual IP if it is served over mTLS or routed by a config entry. It keeps it until neither
//!   applies and it has no instances left.

use std::collections::BTreeSet;

use core::net::Ipv4Addr;
use lictor_types::command::Effect;
use lictor_types::config_entry::ConfigKind;
use lictor_types::gateway::{VIRTUAL_TAG, VirtualAddress};
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{Body, ServiceDefaults};
use lictor_types::service::ServiceAddress;
use lictor_types::{Answer, ApiError, Index, NodeService, Registration, Resource, ServiceName, VirtualAddressesSet};

use crate::changes::{Commit, Table};
use crate::query::Filter;
use crate::store::Store;
use crate::tables::Key;
use crate::tables::config_entries::Row;
use crate::tables::services::connect_key;

/// Maximum number of manual virtual IPs per service.
const MANUAL_MAX: usize = 8;

/// The services that get a virtual IP from this config entry.
pub(crate) fn addressed_by(Row { entry, body, .. }: &Row) -> BTreeSet<String> {
    let own = || BTreeSet::from([entry.name.to_ascii_lowercase()]);
    match body {
        _ if entry.kind.is_of_chain() => own(),
        Body::ServiceDefaults(defaults) if defaults.destination.is_some() => own(),
        Body::TerminatingGateway(gateway) => {
            gateway.names().filter(|name| !name.is_empty() && *name != WILDCARD).map(str::to_ascii_lowercase).collect()
        }
        _ => BTreeSet::new(),
    }
}

fn exhausted() -> ApiError {
    ApiError::failed("cannot allocate any more unique service virtual IPs")
}

impl Store {
    /// Whether a service is part of the mesh, disregarding its plain instances.
    fn wants_virtual_address(&self, service: &str) -> bool {
        let is_routed = || {
            let kinds = [ConfigKind::ServiceResolver, ConfigKind::ServiceSplitter, ConfigKind::ServiceRouter];
            kinds.into_iter().any(|kind| self.config_entries.get(kind, service).is_some())
        };
        let is_external =
            || self.config_entries.view::<ServiceDefaults>(service).is_some_and(|own| own.destination.is_some());
        let is_behind_gateway =
            || self.config_entries.of_kind(ConfigKind::TerminatingGateway).any(|it| addressed_by(it).contains(service));
        self.services.of_connect(service).next().is_some() || is_routed() || is_external() || is_behind_gateway()
    }

    /// Rejects a registration that needs a virtual IP when none is left.
    pub(crate) fn check_virtual_room(&self, registration: &Registration) -> Result<(), ApiError> {
        let key = registration.service.as_ref().and_then(connect_key);
        let needed = key.filter(|key| self.virtual_addresses.get(key).is_none());
        if needed.is_some() && !self.virtual_addresses.has_room(1) { Err(exhausted()) } else { Ok(()) }
    }

    /// Rejects a config entry that needs more virtual IPs than are left.
    pub(crate) fn check_virtual_room_for(&self, row: &Row) -> Result<(), ApiError> {
        let named = addressed_by(row);
        let needed = named.iter().filter(|service| self.virtual_addresses.get(service).is_none()).count();
        if self.virtual_addresses.has_room(needed) { Ok(()) } else { Err(exhausted()) }
    }

    /// Assigns a virtual IP to a service that has none.
    pub(crate) fn assign_virtual_address(&mut self, commit: &mut Commit, service: &str, name: &str) {
        if self.virtual_addresses.get(service).is_some() {
            return;
        }
        // Capacity was checked before the first mutation.
        let Some(offset) = self.virtual_addresses.allocate_offset() else { return };
        let row = VirtualAddress {
            service: name.to_owned(),
            place: offset,
            manual: Vec::new(),
            create_index: commit.at,
            modify_index: commit.at,
        };
        self.virtual_addresses.insert(Key::from(service), row);
        self.indexes.changed(commit, Table::VirtualAddresses, Key::from(service));
    }

    /// Tags an instance with the virtual IP of the service it serves.
    pub(crate) fn address_instance(&mut self, commit: &mut Commit, service: &mut NodeService) {
        let Some(key) = connect_key(service) else { return };
        let name = service.connect_destination().unwrap_or_default().to_owned();
        self.assign_virtual_address(commit, &key, &name);
        if let Some(row) = self.virtual_addresses.get(&key) {
            let address = ServiceAddress { address: row.address().to_string(), port: service.port };
            service.tagged_addresses.insert(VIRTUAL_TAG.into(), address);
        }
    }

    /// Releases a service's virtual IP if it is no longer needed.
    pub(crate) fn release_virtual_address(&mut self, commit: &mut Commit, service: &str) {
        if self.virtual_addresses.get(service).is_none()
            || self.services.of_service(service).next().is_some()
            || self.wants_virtual_address(service)
        {
            return;
        }
        if self.virtual_addresses.remove(service) {
            self.indexes.removed(commit, Table::VirtualAddresses, Key::from(service));
        }
    }

    pub(crate) fn set_virtual_addresses(
        &mut self,
        commit: &mut Commit,
        what: &VirtualAddressesSet,
    ) -> Result<Effect, ApiError> {
        if what.addresses.len() > MANUAL_MAX {
            return Err(ApiError::bad_request(format!("cannot associate more than {MANUAL_MAX} manual virtual IPs")));
        }
        for address in &what.addresses {
            if address.parse::<Ipv4Addr>().is_err() {
                return Err(ApiError::bad_request(format!("{address:?} is not a valid IPv4 address")));
            }
        }
        let key = what.service.to_ascii_lowercase();
        let Some(row) = self.virtual_addresses.get(&key) else { return Ok(Effect::NotApplied) };
        let mut changed = vec![VirtualAddress { manual: what.addresses.clone(), ..(**row).clone() }];
        if row.manual == what.addresses {
            return Ok(Effect::Unassigned(Vec::new()));
        }
        for other in self.virtual_addresses.rows().filter(|other| !other.service.eq_ignore_ascii_case(&what.service)) {
            let left: Vec<String> =
                other.manual.iter().filter(|address| !what.addresses.contains(address)).cloned().collect();
            if left.len() != other.manual.len() {
                changed.push(VirtualAddress { manual: left, ..other.clone() });
            }
        }
        let unassigned = changed[1..].iter().map(|row| row.service.clone()).collect();
        for mut row in changed {
            row.modify_index = commit.at;
            let key = Key::from(row.service.to_ascii_lowercase());
            self.virtual_addresses.insert(key.clone(), row);
            self.indexes.changed(commit, Table::VirtualAddresses, key);
        }
        Ok(Effect::Unassigned(unassigned))
    }

    pub(crate) fn virtual_address(&self, service: &ServiceName) -> (Index, Answer) {
        let row = self.virtual_addresses.get(&service.key());
        let gone = || self.indexes.of_extinction(Table::VirtualAddresses);
        let index = row.map_or_else(gone, |row| row.modify_index);
        (index, Answer::VirtualAddress(row.map(|row| (**row).clone())))
    }

    pub(crate) fn all_virtual_addresses(&self, filter: &mut Filter<'_>) -> (Index, Answer) {
        let rows = self.virtual_addresses.rows().filter(|row| filter.may_read(Resource::Service, &row.service));
        (self.indexes.of_table(Table::VirtualAddresses), Answer::VirtualAddresses(rows.cloned().collect()))
    }
}
