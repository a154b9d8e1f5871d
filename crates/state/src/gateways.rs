//! Services linked to gateways: external ones behind terminating gateways, mesh ones behind ingress gateways.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::config_entry::{ConfigEntry, ConfigKind};
use lictor_types::gateway::{GatewayService, KIND_INGRESS_GATEWAY, KIND_TERMINATING_GATEWAY};
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{IngressGateway, TerminatingGateway};
use lictor_types::query::ServiceQuery;
use lictor_types::{Answer, Index, NodeService, Resource, ServiceName};

use crate::chain::protocol_of;
use crate::changes::Table;
use crate::query::Filter;
use crate::store::Store;
use crate::tables::Key;
use crate::tables::config_entries::Row;
use crate::tables::services::SERVERS;

/// The entry kinds that link services to a gateway.
const LINKING: [ConfigKind; 2] = [ConfigKind::TerminatingGateway, ConfigKind::IngressGateway];

/// The services of one listener as its entry writes them, wildcards included. A terminating gateway has one listener.
type Listener = Vec<GatewayService>;

fn has_wildcard(listener: &Listener) -> bool {
    listener.iter().any(|written| written.from_wildcard)
}

impl Store {
    /// The config entry of the ingress gateway `name`.
    pub fn ingress_gateway(&self, name: &str) -> Option<&ConfigEntry> {
        self.config_entries.get(ConfigKind::IngressGateway, name)
    }

    /// Whether any terminating gateway has a wildcard service.
    pub(crate) fn has_gateway_for_all(&self) -> bool {
        let gateways = self.config_entries.of_kind(ConfigKind::TerminatingGateway).filter_map(Row::grants);
        gateways.flat_map(TerminatingGateway::names).any(|name| name == WILDCARD)
    }

    /// Whether a gateway's entry has a wildcard service.
    pub(crate) fn links_all_services(&self, gateway: &str) -> bool {
        let rows = LINKING.into_iter().filter_map(|kind| self.config_entries.row(kind, gateway));
        rows.flat_map(|row| listeners(row)).any(|listener| has_wildcard(&listener))
    }

    /// The terminating gateways that a service is behind, by their keys.
    pub(crate) fn gateways_before(&self, service: &str) -> impl Iterator<Item = Key> {
        let is_typical = service != SERVERS && self.services.of_service(service).any(|(_, it)| it.kind.is_empty());
        self.config_entries
            .of_kind(ConfigKind::TerminatingGateway)
            .filter(move |gateway| {
                let mut services = gateway.grants().into_iter().flat_map(TerminatingGateway::names);
                services.any(|name| name.eq_ignore_ascii_case(service) || (name == WILDCARD && is_typical))
            })
            .map(|gateway| Key::from(gateway.entry.name.to_ascii_lowercase()))
    }

    /// The instances of the terminating gateways that a service is behind, with their node keys.
    pub(crate) fn terminating_instances(&self, service: &str) -> Vec<(&Key, &std::sync::Arc<NodeService>)> {
        let gateways: Vec<Key> = self.gateways_before(service).collect();
        let instances = gateways.iter().flat_map(|gateway| self.services.of_service(gateway).collect::<Vec<_>>());
        instances.filter(|(_, it)| it.kind == KIND_TERMINATING_GATEWAY).collect()
    }

    /// The index of those instances. It advances with the instances, their nodes and checks, and the gateways' entries.
    pub(crate) fn terminating_index(&self, service: &str) -> Index {
        let of_gateways = self.gateways_before(service).map(|gateway| self.indexes.of_key(Table::Gateways, gateway));
        let linked = self.config_kind_index(ConfigKind::TerminatingGateway);
        of_gateways.max().unwrap_or_default().max(linked)
    }

    /// The keys of the ingress gateways that expose a service.
    fn gateways_to(&self, service: &str) -> impl Iterator<Item = Key> {
        let protocol = protocol_of(&self.config_entries, service);
        self.config_entries
            .of_kind(ConfigKind::IngressGateway)
            .filter(move |gateway| {
                gateway.grants::<IngressGateway>().into_iter().flat_map(|view| &view.listeners).any(|listener| {
                    let takes_all = |name: &str| name == WILDCARD && listener.protocol == protocol;
                    listener.names().any(|name| name.eq_ignore_ascii_case(service) || takes_all(name))
                })
            })
            .map(|gateway| Key::from(gateway.entry.name.to_ascii_lowercase()))
    }

    pub(crate) fn health_ingress(&self, filter: &mut Filter<'_>, query: &ServiceQuery) -> (Index, Answer) {
        let service = query.service.key();
        let mut index = self.config_kind_index(ConfigKind::IngressGateway).max(self.protocol_index(&service));
        let mut rows = Vec::new();
        let may_read = filter.may_read(Resource::Service, query.service.as_str());
        for gateway in self.gateways_to(&service) {
            index = index.max(self.indexes.of_key(Table::Gateways, gateway.clone()));
            let instances: Vec<_> = self.services.of_service(&gateway).collect();
            let instances = instances.into_iter().filter(|(_, it)| may_read && it.kind == KIND_INGRESS_GATEWAY);
            rows.extend(self.joined(filter, query, instances));
        }
        (index, Answer::CheckServiceNodes(self.with_checks(filter, query, rows).into()))
    }

    /// The index of the entries that determine a service's protocol.
    fn protocol_index(&self, service: &str) -> Index {
        let own = self.config_entries.index_of(ConfigKind::ServiceDefaults, service, &self.indexes);
        own.max(self.config_kind_index(ConfigKind::ProxyDefaults))
    }

    pub(crate) fn gateway_services(&self, filter: &mut Filter<'_>, gateway: &ServiceName) -> (Index, Answer) {
        let (index, rows) = self.links_of(filter, gateway.as_str());
        (index, Answer::GatewayServices(rows))
    }

    /// The services behind all gateways.
    pub(crate) fn all_links(&self, filter: &mut Filter<'_>) -> Vec<GatewayService> {
        let entries = LINKING.into_iter().flat_map(|kind| self.config_entries.of_kind(kind));
        let gateways: BTreeSet<&str> = entries.map(|row| row.entry.name.as_str()).collect();
        gateways.into_iter().flat_map(|gateway| self.links_of(filter, gateway).1).collect()
    }

    fn links_of(&self, filter: &mut Filter<'_>, gateway: &str) -> (Index, Vec<GatewayService>) {
        let of = |kind| self.config_entries.index_of(kind, gateway, &self.indexes);
        let mut index = LINKING.into_iter().map(of).max().unwrap_or_default();
        let mut found = BTreeMap::new();
        let entries = LINKING.into_iter().filter_map(|kind| self.config_entries.row(kind, gateway));
        for entry in entries.filter(|_| filter.may_read(Resource::Service, gateway)) {
            let mut is_for_all = false;
            for listener in listeners(entry) {
                is_for_all |= has_wildcard(&listener);
                for row in self.linked(&listener) {
                    // An explicit link takes precedence over a wildcard.
                    let key = (row.service.to_ascii_lowercase(), row.port);
                    if !row.from_wildcard || !found.contains_key(&key) {
                        found.insert(key, row);
                    }
                }
            }
            if is_for_all {
                index = index.max(self.indexes.of_table(Table::ServiceNames));
                index = index.max(self.config_kind_index(ConfigKind::ServiceDefaults));
                index = index.max(self.config_kind_index(ConfigKind::ProxyDefaults));
            }
        }
        (index, found.into_values().filter(|row| filter.may_read(Resource::Service, &row.service)).collect())
    }

    /// The services of `listener`, with its wildcard expanded.
    fn linked(&self, listener: &Listener) -> Vec<GatewayService> {
        let is_named = |name: &str| listener.iter().any(|written| written.service.eq_ignore_ascii_case(name));

        let mut rows = Vec::new();
        for written in listener {
            if !written.from_wildcard {
                rows.push(written.clone());
                continue;
            }

            let is_ingress = written.gateway_kind == KIND_INGRESS_GATEWAY;
            let fits = |name: &str| !is_ingress || protocol_of(&self.config_entries, name) == written.protocol;
            let all = self.typical_names().into_iter().filter(|name| !is_named(name) && fits(name));
            rows.extend(all.map(|service| GatewayService { service, ..written.clone() }));
        }
        rows
    }

    /// The names of services that have an instance which is neither proxy nor gateway.
    fn typical_names(&self) -> Vec<String> {
        let typical = self.services.all().filter(|(_, it)| it.kind.is_empty() && it.name.as_str() != SERVERS);
        let mut names: Vec<String> = typical.map(|(_, it)| it.name.as_str().to_owned()).collect();
        names.dedup_by(|one, other| one.eq_ignore_ascii_case(other));
        names
    }
}

/// The listeners of an ingress or terminating gateway's entry.
fn listeners(row: &Row) -> Vec<Listener> {
    let link = |name: &str| GatewayService {
        gateway: row.entry.name.clone(),
        service: name.to_owned(),
        gateway_kind: row.entry.kind.as_str().to_owned(),
        from_wildcard: name == WILDCARD,
        create_index: row.entry.create_index,
        modify_index: row.entry.modify_index,
        ..GatewayService::default()
    };

    if let Some(gateway) = row.grants::<TerminatingGateway>() {
        let links = gateway.services.iter().map(|service| GatewayService {
            ca_file: service.ca_file.clone(),
            cert_file: service.cert_file.clone(),
            key_file: service.key_file.clone(),
            sni: service.sni.clone(),
            ..link(&service.name)
        });
        return vec![links.collect()];
    }

    let mut listeners = Vec::new();
    for listener in row.grants::<IngressGateway>().into_iter().flat_map(|gateway| &gateway.listeners) {
        let links = listener.services.iter().map(|service| GatewayService {
            port: u16::try_from(listener.port).unwrap_or_default(),
            protocol: listener.protocol.clone(),
            hosts: service.hosts.clone(),
            ..link(&service.name)
        });
        listeners.push(links.collect());
    }
    listeners
}
