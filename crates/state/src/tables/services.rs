//! Instances of services: by node, by service, by address, and by the service that they serve over mutual TLS.
//!
//! Invariants
//! - Service names are case-insensitive. A service's rows are sorted by node name, then ID.

use std::sync::Arc;

use imbl::OrdMap;
use lictor_peering::mesh::EGRESS_TAG;
use lictor_types::NodeService;
use lictor_types::gateway::KIND_MESH_GATEWAY;

use super::{Key, address_key, of_first, of_pair};

/// The service that every server registers. Gateway wildcards and peer exports exclude it.
pub(crate) const SERVERS: &str = "consul";
/// The kind under which mesh-native instances are counted as well.
pub(crate) const NATIVE: &str = "connect-native";
/// How many existing instances a new one is compared with in order to share equal fields, which are typically a third
/// of its size.
const COMPARED: usize = 8;

#[derive(Clone, Default)]
pub(crate) struct Services {
    rows: OrdMap<(Key, Key), Arc<NodeService>>,
    by_service: OrdMap<(Key, Key, Key), Arc<NodeService>>,
    by_connect: OrdMap<(Key, Key, Key), Arc<NodeService>>,
    /// By address, node and ID; only instances with an address of their own.
    by_address: OrdMap<(Key, Key, Key), Arc<NodeService>>,
    /// The number of instances of each service.
    per_service: OrdMap<Key, u64>,
    /// The number of instances of each kind, and of [`NATIVE`] ones. The empty kind excludes [`SERVERS`].
    per_kind: OrdMap<Key, u64>,
    /// The number of built-in mesh gateways of each service.
    per_gateway_service: OrdMap<Key, u64>,
}

/// The key of the service that `service` is an instance of.
pub(crate) fn service_key(service: &NodeService) -> Key {
    Key::from(service.name.key())
}

/// The key of the service whose callers `service` serves over mutual TLS.
pub(crate) fn connect_key(service: &NodeService) -> Option<Key> {
    service.connect_destination().map(|name| Key::from(name.to_ascii_lowercase()))
}

/// Whether it is a built-in mesh gateway. Our Envoy gateways do not serve peers.
pub(crate) fn serves_peers(service: &NodeService) -> bool {
    service.kind == KIND_MESH_GATEWAY && service.tagged_addresses.contains_key(EGRESS_TAG)
}

impl Services {
    pub(crate) fn get(&self, node: &Key, id: &str) -> Option<&Arc<NodeService>> {
        self.rows.get(&(node.clone(), Key::from(id)))
    }

    pub(crate) fn insert(&mut self, node: &Key, mut service: NodeService) {
        let id = Key::from(service.id_text());
        let (name, destination) = (service_key(&service), connect_key(&service));
        for (_, other) in self.of_service(&name).take(COMPARED) {
            if service.meta.share(&other.meta) & service.proxy.share(&other.proxy) {
                break;
            }
        }
        let service = Arc::new(service);
        self.count(&name, &service, 1);
        if let Some(old) = self.rows.insert((node.clone(), id.clone()), service.clone()) {
            // An entry with an unchanged key is overwritten below.
            let (old_name, old_destination) = (service_key(&old), connect_key(&old));
            self.count(&old_name, &old, -1);
            if old.address != service.address {
                self.by_address.remove(&(address_key(&old.address), node.clone(), id.clone()));
            }
            if old_name != name {
                self.by_service.remove(&(old_name, node.clone(), id.clone()));
            }
            if let Some(gone) = old_destination.filter(|it| Some(it) != destination.as_ref()) {
                self.by_connect.remove(&(gone, node.clone(), id.clone()));
            }
        }
        if !service.address.is_empty() {
            self.by_address.insert((address_key(&service.address), node.clone(), id.clone()), service.clone());
        }
        if let Some(destination) = destination {
            self.by_connect.insert((destination, node.clone(), id.clone()), service.clone());
        }
        self.by_service.insert((name, node.clone(), id), service);
    }

    pub(crate) fn remove(&mut self, node: &Key, id: &str) -> Option<Arc<NodeService>> {
        let id = Key::from(id);
        let service = self.rows.remove(&(node.clone(), id.clone()))?;
        if let Some(destination) = connect_key(&service) {
            self.by_connect.remove(&(destination, node.clone(), id.clone()));
        }
        self.by_address.remove(&(address_key(&service.address), node.clone(), id.clone()));
        let name = service_key(&service);
        self.count(&name, &service, -1);
        self.by_service.remove(&(name, node.clone(), id));
        Some(service)
    }

    /// Adds `change` to every count that includes `instance`.
    fn count(&mut self, name: &Key, instance: &NodeService, change: i64) {
        add(&mut self.per_service, name, change);
        if !instance.kind.is_empty() || name != SERVERS {
            add(&mut self.per_kind, &instance.kind, change);
        }
        if instance.connect.native {
            add(&mut self.per_kind, NATIVE, change);
        }
        if serves_peers(instance) {
            add(&mut self.per_gateway_service, name, change);
        }
    }

    /// The services that have a built-in mesh gateway among their instances.
    pub(crate) fn of_mesh_gateways(&self) -> impl Iterator<Item = &Key> {
        self.per_gateway_service.keys()
    }

    /// The number of instances of each service.
    pub(crate) fn per_service(&self) -> &OrdMap<Key, u64> {
        &self.per_service
    }

    /// The number of instances of each kind.
    pub(crate) fn per_kind(&self) -> &OrdMap<Key, u64> {
        &self.per_kind
    }

    /// The node key and the instance, for every instance with this address of its own.
    pub(crate) fn at_address(&self, address: &str) -> impl Iterator<Item = (&Key, &Arc<NodeService>)> + use<'_> {
        of_first(&self.by_address, &address_key(address)).map(|(key, service)| (&key.1, service))
    }

    /// The instances on a node, by id.
    pub(crate) fn on_node(&self, node: &str) -> impl Iterator<Item = &Arc<NodeService>> + use<'_> {
        of_pair(&self.rows, node).map(|(_, service)| service)
    }

    /// The node key and the instance, for every instance of a service.
    pub(crate) fn of_service(&self, service: &str) -> impl Iterator<Item = (&Key, &Arc<NodeService>)> + use<'_> {
        of_first(&self.by_service, service).map(|(key, service)| (&key.1, service))
    }

    /// The node key and the instance, for every instance that serves a service over mutual TLS.
    pub(crate) fn of_connect(&self, service: &str) -> impl Iterator<Item = (&Key, &Arc<NodeService>)> + use<'_> {
        of_first(&self.by_connect, service).map(|(key, service)| (&key.1, service))
    }

    /// All instances with their node keys, sorted by service.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&Key, &Arc<NodeService>)> {
        self.by_service.iter().map(|(key, service)| (&key.1, service))
    }

    /// All instances with their node keys, sorted by node.
    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = (&Key, &NodeService)> {
        self.rows.iter().map(|(key, service)| (&key.0, &**service))
    }
}

/// Changes a count. A count of 0 has no row.
fn add(counts: &mut OrdMap<Key, u64>, key: &str, change: i64) {
    match counts.get(key).copied().unwrap_or_default().saturating_add_signed(change) {
        0 => counts.remove(key),
        count => counts.insert(Key::from(key), count),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_addresses_follow_replacement_and_removal() {
        let (mut services, node) = (Services::default(), Key::from("n1"));
        let instance = |json: &str| serde_json::from_str::<NodeService>(json).unwrap();
        let counts = |counts: &OrdMap<Key, u64>| format!("{counts:?}");
        services.insert(&node, instance(r#"{"ID":"a","Service":"Web","Address":"fd00::1","Connect":{"Native":true}}"#));
        services.insert(&node, instance(r#"{"ID":"b","Service":"web","Address":"FD00:0::1"}"#));
        services.insert(&node, instance(r#"{"ID":"c","Service":"consul"}"#));
        assert_eq!(counts(services.per_service()), r#"{"consul": 1, "web": 2}"#);
        assert_eq!(counts(services.per_kind()), r#"{"": 2, "connect-native": 1}"#);
        assert_eq!(services.at_address("fd00::0:1").count(), 2);

        services.insert(&node, instance(r#"{"ID":"a","Service":"gate","Kind":"mesh-gateway","Address":"10.0.0.1"}"#));
        services.remove(&node, "b");
        assert_eq!(counts(services.per_service()), r#"{"consul": 1, "gate": 1}"#);
        assert_eq!(counts(services.per_kind()), r#"{"mesh-gateway": 1}"#);
        assert_eq!((services.at_address("fd00::1").count(), services.at_address("10.0.0.1").count()), (0, 1));
    }

    #[test]
    fn instances_share_equal_fields_copy_on_write() {
        let (mut services, nodes) = (Services::default(), ["n1", "n2", "n3"].map(Key::from));
        for (node, zone) in nodes.iter().zip(["a", "b", "b"]) {
            let mut service = NodeService::new("web".parse().unwrap());
            service.meta.insert("zone".into(), zone.into());
            services.insert(node, service);
        }
        let [first, second, mut third] = nodes.map(|node| NodeService::clone(services.get(&node, "web").unwrap()));
        assert!(std::ptr::eq(&*second.meta, &*third.meta) && std::ptr::eq(&*first.proxy, &*third.proxy));
        third.meta.insert("zone".into(), "c".into());
        assert_eq!([first, second, third].map(|service| service.meta["zone"].clone()), ["a", "b", "c"]);
    }
}
