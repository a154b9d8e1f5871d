//! Validates the resources of a peer, and turns them into edits of its imports.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::gateway::VIRTUAL_TAG;
use lictor_types::service::{KIND_CONNECT_PROXY, ServiceAddress, Weights};
use lictor_types::{CheckServiceNode, HealthCheck, Index, Locality, Node, NodeService, ServiceName};
use prost::Message;

use crate::export::OVERALL_CHECK;
use crate::limits::{INSTANCES_MAX, ITEM_BYTES_MAX, ROOTS_MAX, SERVICES_MAX};
use crate::names::{self, PROXY_SUFFIX, excerpt};
use crate::token::{check_addresses, check_partition};
use crate::wire::{self, ResourceType};
use crate::{Edit, Instance, InstanceKey, MeshAccess, TrustBundle, Usage};

/// Bounds the weight of one edit, well below the limit of a log entry.
const EDIT_BYTES: usize = 512 * 1024;
/// Names that one edit removes. Each takes up to a kilobyte.
const EDIT_NAMES: usize = 256;

/// Why a resource is rejected. The peer receives the message.
pub type Rejection = Box<dyn std::error::Error + Send + Sync>;

/// The type and the encoded value of the resource in `response`.
///
/// # Errors
/// It is not the value of a known type.
pub fn value(response: &wire::Response) -> Result<(ResourceType, &[u8]), Rejection> {
    let kind = ResourceType::of_url(&response.type_url).ok_or("its type is unknown")?;
    let resource = response.resource.as_ref().filter(|it| it.type_url == response.type_url);
    match resource {
        Some(resource) if response.operation == wire::UPSERT => Ok((kind, &resource.value)),
        _ => Err("it has no value of its type".into()),
    }
}

fn item<T: Message + Default>(bytes: &[u8]) -> Result<T, Rejection> {
    if bytes.len() > ITEM_BYTES_MAX {
        return Err(format!("it has an item of more than {ITEM_BYTES_MAX} bytes").into());
    }
    Ok(T::decode(bytes)?)
}

/// Reads the peer's roots. `expected` is its trust domain, if that is fixed.
///
/// # Errors
/// The trust domain is ours or has changed, or there are no roots or too many.
pub fn trust_bundle(value: &[u8], own: &str, expected: Option<&str>) -> Result<TrustBundle, Rejection> {
    let wire::Bundle { trust_domain, roots, partition } = item(value)?;
    let trust_domain = trust_domain.to_ascii_lowercase();
    check_partition(&partition)?;
    if !names::is_hostname(&trust_domain) {
        return Err("its trust domain is invalid".into());
    }
    if trust_domain.eq_ignore_ascii_case(own) {
        return Err("both clusters have the same trust domain; federate them instead".into());
    }
    if let Some(expected) = expected.filter(|expected| !expected.eq_ignore_ascii_case(&trust_domain)) {
        return Err(
            format!("the trust domain changed from {expected} to {trust_domain}; peer again with a new token").into()
        );
    }
    if !(1..=ROOTS_MAX).contains(&roots.len()) {
        return Err(format!("it must have 1 to {ROOTS_MAX} roots").into());
    }
    Ok(TrustBundle { trust_domain, roots, tls12_suites: None })
}

/// Reads the addresses of the peer's servers.
///
/// # Errors
/// As [`check_addresses`].
pub fn server_addresses(value: &[u8]) -> Result<Vec<String>, Rejection> {
    let wire::Strings { mut items } = item(value)?;
    items.sort();
    items.dedup();
    check_addresses(&items)?;
    Ok(items)
}

/// The edits that remove those of the `stored` imports that the peer's list of services lacks.
///
/// # Errors
/// The list is too long, or has an invalid name.
pub fn service_list<'a>(value: &[u8], stored: impl Iterator<Item = &'a str>) -> Result<Vec<Edit>, Rejection> {
    let mut listed = BTreeSet::new();
    for (count, name) in wire::values_of(1, value).enumerate() {
        if count == SERVICES_MAX {
            return Err(too_many(SERVICES_MAX, "services"));
        }
        listed.insert(service_name(std::str::from_utf8(name?)?)?.key());
    }
    let is_listed = |import: &str| listed.contains(import) || listed.contains(names::service_of_import(import));
    let gone: Vec<String> = stored.filter(|import| !is_listed(import)).map(str::to_owned).collect();
    Ok(gone.chunks(EDIT_NAMES).map(|names| Edit::Prune(names.to_vec())).collect())
}

/// Validates the ID of a service's resource.
///
/// # Errors
/// It cannot be the name of a service.
pub fn service_name(id: &str) -> Result<ServiceName, Rejection> {
    id.parse().ok().filter(|_| id != "*").ok_or_else(|| format!("{:?} is not a service name", excerpt(id)).into())
}

fn too_many(limit: usize, what: &str) -> Rejection {
    format!("a peer may export at most {limit} {what}; export fewer services").into()
}

/// The edits that make the `stored` instances of a service those in `value`. `usage` is that of all imports of the peer.
///
/// # Errors
/// An instance is invalid, or the peer would exceed a limit.
pub fn service<'a>(
    name: &ServiceName,
    value: &[u8],
    stored: impl Iterator<Item = &'a Instance>,
    mut usage: Usage,
    bytes_max: usize,
) -> Result<Vec<Edit>, Rejection> {
    let mut gone: BTreeMap<InstanceKey, &Instance> = stored.map(|instance| (instance.key(), instance)).collect();
    // A former leader with more memory may have admitted more. Health must still be updated then.
    let bytes_max = bytes_max.max(usage.bytes);
    let has_room_for_name = !gone.is_empty() || usage.imports < 2 * SERVICES_MAX;
    usage.instances -= gone.len();
    usage.bytes -= gone.values().map(|instance| instance.weight()).sum::<usize>();
    let mut seen = BTreeSet::new();
    let mut batches: Vec<Vec<Instance>> = Vec::new();
    let mut batch_bytes = 0;
    for bytes in wire::values_of(1, value) {
        let instance = instance(name, item(bytes?)?)?;
        let weight = instance.weight();
        usage.instances += 1;
        usage.bytes += weight;
        if !has_room_for_name {
            return Err(too_many(SERVICES_MAX, "services"));
        } else if usage.instances > INSTANCES_MAX {
            return Err(too_many(INSTANCES_MAX, "instances"));
        } else if usage.bytes > bytes_max {
            return Err(too_many(bytes_max >> 20, "MiB of instances"));
        }
        let key = instance.key();
        let is_unchanged = gone.remove(&key) == Some(&instance);
        if !seen.insert(key) {
            return Err("it lists an instance twice".into());
        }
        if is_unchanged {
            continue;
        }
        batch_bytes += weight;
        match batches.last_mut().filter(|_| batch_bytes <= EDIT_BYTES) {
            Some(batch) => batch.push(instance),
            None => {
                batch_bytes = weight;
                batches.push(vec![instance]);
            }
        }
    }
    let gone: Vec<InstanceKey> = gone.into_keys().collect();
    let mut removals = gone.chunks(EDIT_NAMES);
    let mut batches = batches.into_iter();
    // Each edit has some of both, so that readers never see a replaced service without instances.
    let edits = std::iter::from_fn(|| match (batches.next(), removals.next()) {
        (None, None) => None,
        (stored, removed) => Some(Edit::Import {
            service: name.key(),
            stored: stored.unwrap_or_default(),
            removed: removed.unwrap_or_default().to_vec(),
        }),
    });
    Ok(edits.collect())
}

fn instance(
    name: &ServiceName,
    wire::Instance { node, service, checks }: wire::Instance,
) -> Result<Instance, Rejection> {
    if !service.name.eq_ignore_ascii_case(name.as_str()) {
        return Err(format!("it has an instance of the service {:?}", excerpt(&service.name)).into());
    }
    let locality = |of: Option<wire::Locality>| of.map(|wire::Locality { region, zone }| Locality { region, zone });
    let port = |number: i32| u16::try_from(number).map_err(|_| format!("{number} is not a port"));
    let mut imported = NodeService::new(name.clone());
    imported.id = Some(if service.id.is_empty() { service.name } else { service.id }.try_into()?);
    imported.tags = service.tags;
    imported.address = service.address;
    imported.port = port(service.port)?;
    imported.locality = locality(service.locality);
    *imported.meta = service.meta;
    if let Some(wire::Weights { passing, warning }) = service.weights {
        imported.weights = Weights { passing: passing.max(0).unsigned_abs(), warning: warning.max(0).unsigned_abs() };
    }
    for (tag, address) in service.tagged_addresses.into_iter().filter(|(tag, _)| !tag.starts_with(VIRTUAL_TAG)) {
        imported.tagged_addresses.insert(tag, ServiceAddress { address: address.host, port: port(address.port)? });
    }
    let mut mesh = None;
    // The name decides which service a proxy stands for, so that one export cannot take over another's calls.
    if let Some(destination) = name.as_str().strip_suffix(PROXY_SUFFIX).filter(|_| service.kind == KIND_CONNECT_PROXY) {
        imported.kind = service.kind;
        imported.proxy.destination_service_name = destination.to_owned();
        imported.proxy.destination_service_id = service.proxy.unwrap_or_default().service_id;
        mesh = service.connect.and_then(|connect| connect.peer_meta).map(|meta| MeshAccess {
            sni: meta.server_names.into_iter().next().unwrap_or_default(),
            identities: meta.identities,
            protocol: meta.protocol,
        });
    }
    let node = Node {
        id: node.id,
        name: node.name.try_into()?,
        address: node.address,
        datacenter: node.datacenter,
        tagged_addresses: node.tagged_addresses,
        meta: node.meta,
        locality: locality(node.locality),
        create_index: Index(0),
        modify_index: Index(0),
    };
    // `maintenance`, like any unknown status, counts as critical.
    let checks = match checks.iter().map(|check| check.status.parse().unwrap_or_default()).max() {
        Some(worst) => vec![HealthCheck {
            node: Some(node.name.clone()),
            service_id: imported.id_text().to_owned(),
            service_name: name.to_string(),
            ..HealthCheck::new(format!("{}:{OVERALL_CHECK}", imported.id_text()).try_into()?, OVERALL_CHECK, worst, "")
        }],
        None => Vec::new(),
    };
    Ok(Instance { entry: CheckServiceNode { node, service: imported, checks }, mesh })
}

#[cfg(test)]
mod tests;
