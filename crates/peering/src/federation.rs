//! The addresses and names of federation through mesh gateways. They are part of the server protocol.
//!
//! A server behind gateways advertises a virtual address in the WAN pool, which is unique where pod ranges overlap:
//!
//! ```text
//! fd6c:6963 : 32 bits of its datacenter's hash : its ID, the 64 bits of its name's hash
//! ```

use core::net::{IpAddr, Ipv6Addr};

use xxhash_rust::xxh64::xxh64;

use crate::names::{DEFAULT, is_address, is_hostname};

/// The node meta of a server that is behind gateways.
pub const SERVER_META: &str = "lictor-behind-mesh-gateways";
/// Marks an instance whose `wan` address is that of a mesh gateway. Further gateways have this tag with a number.
pub const GATEWAY_TAG: &str = "mesh_gateway";
/// The ID for which a gateway picks a server.
pub const ANY_SERVER: u64 = 0;
const PREFIX: u128 = 0xfd6c_6963;

fn hash(name: &str) -> u64 {
    xxh64(name.to_ascii_lowercase().as_bytes(), 0)
}

/// The ID of the server with this node name.
pub fn server_id(node: &str) -> u64 {
    hash(node)
}

/// The virtual address of a server.
pub fn virtual_ip(datacenter: &str, id: u64) -> IpAddr {
    Ipv6Addr::from(PREFIX << 96 | u128::from(hash(datacenter) as u32) << 64 | u128::from(id)).into()
}

/// The server's ID, if `address` is virtual.
pub fn id_in(address: IpAddr) -> Option<u64> {
    let IpAddr::V6(address) = address else { return None };
    (address.to_bits() >> 96 == PREFIX).then_some(address.to_bits() as u64)
}

/// Whether `address` is a virtual one of `datacenter`.
pub fn is_in(address: IpAddr, datacenter: &str) -> bool {
    id_in(address).is_some_and(|id| virtual_ip(datacenter, id) == address)
}

/// The first label of `ID.server.DATACENTER.DOMAIN`, the name by which a gateway selects a server.
pub fn id_label(id: u64) -> String {
    format!("{id:016x}")
}

/// The ID in such a name, if it is one of `datacenter`.
pub fn named_server(server_name: &str, datacenter: &str) -> Option<u64> {
    let [id, "server", named, _domain] = server_name.splitn(4, '.').collect::<Vec<_>>()[..] else { return None };
    u64::from_str_radix(id, 16).ok().filter(|_| id.len() == 16 && named.eq_ignore_ascii_case(datacenter))
}

/// The `[SUBSET.]SERVICE` in the name by which a proxy dials a service of `datacenter`.
pub fn named_target(server_name: &str, datacenter: &str, trust_domain: &str) -> Option<String> {
    let suffix = format!(".{datacenter}.internal.{trust_domain}").to_ascii_lowercase();
    let (name, namespace) = server_name.strip_suffix(&suffix)?.rsplit_once('.')?;
    Some(if namespace == DEFAULT { name.to_owned() } else { lictor_types::namespaced::join(namespace, name) })
}

/// The parts of a valid `DATACENTER@HOST:PORT`, which joins a datacenter through one of its gateways.
pub fn split_join_address(entry: &str) -> Option<(&str, &str)> {
    entry.split_once('@').filter(|(datacenter, gateway)| is_hostname(datacenter) && is_address(gateway))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_address_is_stable_and_names_its_datacenter() {
        // The published XXH64 of "a" and of "abc".
        let address = virtual_ip("A", server_id("abc"));
        assert_eq!(address.to_string(), "fd6c:6963:a98c:6e5b:44bc:2cf5:ad77:999");
        assert!(is_in(address, "a") && !is_in(address, "b"));
        assert_eq!(id_in("fd00::1".parse().unwrap()), None);
    }

    #[test]
    fn names_select_only_within_their_datacenter() {
        let name = format!("{}.server.dc1.consul", id_label(7));
        assert_eq!([named_server(&name, "dc1"), named_server(&name, "dc2")], [Some(7), None]);
        assert_eq!(named_server("server.dc1.consul", "dc1"), None);
        for (name, target) in [
            ("v1.api.default.dc1.internal.t.consul", Some("v1.api")),
            ("api.shop.dc1.internal.t.consul", Some("shop_api")),
            ("api.default.dc2.internal.t.consul", None),
            ("api.default.dc1.internal.u.consul", None),
        ] {
            assert_eq!(named_target(name, "dc1", "t.consul").as_deref(), target, "{name}");
        }
    }
}
