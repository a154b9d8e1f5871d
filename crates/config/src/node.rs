//! Node settings: name, id, datacenter, metadata and data directory.

use std::collections::BTreeMap;
use std::path::PathBuf;

use lictor_types::service::validate_meta;
use lictor_types::{Locality, NodeName};

use crate::Host;
use crate::dns::not_in_dns;
use crate::merged::Keys;
use crate::node_id::derived_node_id;

pub(crate) fn locality(keys: &mut Keys<'_>) -> Option<Locality> {
    let [region, zone] = ["locality.region", "locality.zone"].map(|key| keys.text(key).unwrap_or_default());
    if region.is_empty() && !zone.is_empty() {
        keys.invalid("locality: zone cannot be set without region".into());
    }
    (!region.is_empty()).then_some(Locality { region, zone })
}

/// Reads the user-defined node meta. The agent adds its own entries separately.
pub(crate) fn node_meta(keys: &mut Keys<'_>) -> BTreeMap<String, String> {
    let meta = keys.text_map("node_meta");
    if let Err(problem) = validate_meta("", &meta) {
        keys.invalid(format!("node_meta invalid: {problem}"));
    }
    meta
}

/// The deprecated name of `primary_datacenter`, which also enabled ACLs.
pub(crate) const OLD_ACL_DATACENTER: &str = "acl_datacenter";

pub(crate) fn datacenter(keys: &mut Keys<'_>) -> String {
    let datacenter = keys.text("datacenter").unwrap_or_else(|| "dc1".into()).to_ascii_lowercase();
    if datacenter.len() > 63 || !datacenter.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_') {
        keys.invalid(
            "datacenter can only contain lowercase alphanumeric, - or _ characters, 63 of them at most.".into(),
        );
    }
    datacenter
}

/// Returns the primary datacenter if it is not the local one.
pub(crate) fn primary_datacenter(keys: &mut Keys<'_>, own: &str) -> Option<String> {
    let named = ["primary_datacenter", OLD_ACL_DATACENTER].into_iter().find_map(|key| keys.text(key));
    named.map(|name| name.to_ascii_lowercase()).filter(|name| !name.is_empty() && name != own)
}

pub(crate) fn node_name(keys: &mut Keys<'_>, host: &Host) -> Option<NodeName> {
    let name = keys.text("node_name").unwrap_or_else(|| host.name.clone());
    match NodeName::try_from(name.trim().to_owned()) {
        Ok(name) => {
            if let Some(reason) = not_in_dns(name.as_str()) {
                keys.warnings
                    .push(format!("Node name {:?} will not be discoverable via DNS due to {reason}", name.as_str()));
            }
            Some(name)
        }
        Err(error) => {
            keys.invalid(format!("invalid node name: {error}; set node_name or -node"));
            None
        }
    }
}

pub(crate) fn node_id(keys: &mut Keys<'_>) -> Option<String> {
    let id = keys.text("node_id")?.to_ascii_lowercase();
    let parts: Vec<usize> = id.split('-').map(str::len).collect();
    if parts != [8, 4, 4, 4, 12] || !id.chars().all(|c| c.is_ascii_hexdigit() || c == '-') {
        keys.invalid(format!("node_id {id:?} must be a UUID, for example \"40e4a748-2192-161a-0510-9bf59fe950b5\""));
    }
    Some(id)
}

/// Derives the node id from the machine id if `disable_host_node_id = false`.
pub(crate) fn host_node_id(
    keys: &mut Keys<'_>,
    server: bool,
    datacenter: &str,
    node: Option<&NodeName>,
    host: &Host,
) -> Option<String> {
    if keys.flag("disable_host_node_id") != Some(false) {
        return None;
    }
    if server || host.machine_id.is_empty() {
        let why = if server { "a server's id is tied to its Raft log" } else { "this machine has no /etc/machine-id" };
        keys.warnings.push(format!("disable_host_node_id = false has no effect: {why}"));
        return None;
    }
    Some(derived_node_id(&host.machine_id, datacenter, node?))
}

pub(crate) fn bootstrap_expect(keys: &mut Keys<'_>, server: bool, dev: bool) -> u32 {
    let expect = keys.count("bootstrap_expect");
    let bootstrap = keys.flag("bootstrap").unwrap_or(false);
    // Consul also rejects `bootstrap_expect = 1`, which means the same and which `lictor init` writes.
    if bootstrap && expect.is_some_and(|expect| expect > 1) {
        keys.invalid("'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive".into());
    }
    let expect = expect.unwrap_or(u32::from(dev)).max(u32::from(bootstrap));
    if expect > 0 && !server {
        keys.invalid("'bootstrap' and 'bootstrap_expect' require 'server = true'".into());
    }
    match expect {
        2 => {
            keys.warnings.push("bootstrap_expect = 2: a two-server cluster loses quorum if either server fails".into())
        }
        4.. if expect.is_multiple_of(2) => keys.warnings.push(format!(
            "bootstrap_expect = {expect} is an even number: it tolerates no more failures than a cluster with one \
             server fewer"
        )),
        _ => {}
    }
    expect
}

pub(crate) fn read_replica(keys: &mut Keys<'_>, server: bool) -> bool {
    let read_replica = keys.flag("read_replica").unwrap_or(false);
    if read_replica && !server {
        keys.invalid("'read_replica' requires 'server = true'".into());
    }
    if read_replica && (keys.count("bootstrap_expect").is_some_and(|it| it > 0) || keys.flag("bootstrap") == Some(true))
    {
        keys.invalid(
            "a read replica never votes and cannot bootstrap a cluster: remove bootstrap and bootstrap_expect".into(),
        );
    }
    read_replica
}

pub(crate) fn data_dir(keys: &mut Keys<'_>, dev: bool) -> Option<PathBuf> {
    let data_dir = keys.path("data_dir");
    if dev {
        if let Some(path) = data_dir {
            let path = path.display();
            keys.warnings.push(format!(
                "data_dir {path} has no effect: -dev keeps all state in memory; remove -dev to persist it"
            ));
        }
        return None;
    }
    if data_dir.is_none() {
        keys.invalid("data_dir cannot be empty".into());
    }
    data_dir
}
