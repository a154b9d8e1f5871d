//! The record types in a Consul snapshot, by number.

pub(super) const REGISTER: u8 = 0;
pub(super) const KEY: u8 = 2;
pub(super) const SESSION: u8 = 3;
pub(super) const PREPARED_QUERY: u8 = 7;
pub(super) const INTENTION: u8 = 12;
pub(super) const INDEX: u8 = 16;
pub(super) const TOKEN: u8 = 17;
pub(super) const POLICY: u8 = 19;
pub(super) const CONFIG_ENTRY: u8 = 22;
pub(super) const ROLE: u8 = 23;
pub(super) const BINDING_RULE: u8 = 25;
pub(super) const AUTH_METHOD: u8 = 27;

/// Why the mesh CA and other per-cluster rows are not imported.
const OWN: &str = "this cluster has its own";
const NO_PEERS: &str = "peerings are not imported; peer again";
const REASSIGNED: &str = "virtual IPs are reassigned";
const ENTERPRISE: &str = "Consul Enterprise only";

/// Consul's name for each record type, and the reason if it is skipped.
const KINDS: [(u8, &str, &str); 30] = [
    (REGISTER, "Register", ""),
    (KEY, "KVS", ""),
    (SESSION, "Session", "sessions end with the cluster that renews them; their locks are free, their keys stay"),
    (4, "ACL", "a token of Consul before 1.4"),
    (5, "Tombstone", "no blocking query depends on deletions in Consul"),
    (6, "CoordinateBatchUpdate", "agents recompute coordinates"),
    (PREPARED_QUERY, "PreparedQuery", ""),
    (9, "Autopilot", OWN),
    (10, "Area", ENTERPRISE),
    (11, "ACLBootstrap", "legacy ACLs of Consul before 1.4"),
    (INTENTION, "Intention", ""),
    (13, "ConnectCA", OWN),
    (14, "ConnectCAProviderState", OWN),
    (15, "ConnectCAConfig", OWN),
    (INDEX, "Index", "each row has its own"),
    (TOKEN, "ACLToken", ""),
    (POLICY, "ACLPolicy", ""),
    (CONFIG_ENTRY, "ConfigEntry", ""),
    (ROLE, "ACLRole", ""),
    (BINDING_RULE, "ACLBindingRule", ""),
    (AUTH_METHOD, "ACLAuthMethod", ""),
    (29, "ChunkingState", "incomplete chunked writes"),
    (30, "FederationState", "datacenters are discovered through gossip"),
    (31, "SystemMetadata", OWN),
    (32, "ServiceVirtualIP", REASSIGNED),
    (33, "FreeVirtualIP", REASSIGNED),
    (35, "Peering", NO_PEERS),
    (38, "PeeringTrustBundle", NO_PEERS),
    (40, "PeeringSecret", NO_PEERS),
    (42, "Resource", "Consul's v2 catalog is not supported"),
];

fn of(kind: u8) -> Option<&'static (u8, &'static str, &'static str)> {
    KINDS.iter().find(|(number, ..)| *number == kind)
}

/// What Consul calls records of this type.
pub(super) fn name(kind: u8) -> String {
    of(kind).map_or_else(|| format!("Unknown({kind})"), |(_, name, _)| (*name).to_owned())
}

/// Why records of this type are left out, if they are.
pub(super) fn left_out(kind: u8) -> &'static str {
    of(kind).map_or("unknown record type", |(_, _, why)| why)
}
