//! Validation of `mesh` and `exported-services` entries.

use serde_json::Value;

use super::super::ConfigEntry;
use super::{Valid, count_set, is_mesh_name, rows, text};
use crate::intention::WILDCARD;

const VERSIONS: [&str; 5] = ["TLS_AUTO", "TLSv1_0", "TLSv1_1", "TLSv1_2", "TLSv1_3"];

/// The cipher suites that can be chosen below TLS 1.3: their registered names, and what Envoy calls them.
pub const CIPHER_SUITES: [(&str, &str); 14] = [
    ("TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA", "ECDHE-ECDSA-AES128-SHA"),
    ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "ECDHE-ECDSA-AES128-GCM-SHA256"),
    ("TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA", "ECDHE-ECDSA-AES256-SHA"),
    ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", "ECDHE-ECDSA-AES256-GCM-SHA384"),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", "ECDHE-ECDSA-CHACHA20-POLY1305"),
    ("TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA", "ECDHE-RSA-AES128-SHA"),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "ECDHE-RSA-AES128-GCM-SHA256"),
    ("TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA", "ECDHE-RSA-AES256-SHA"),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", "ECDHE-RSA-AES256-GCM-SHA384"),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", "ECDHE-RSA-CHACHA20-POLY1305"),
    ("TLS_RSA_WITH_AES_128_CBC_SHA", "AES128-SHA"),
    ("TLS_RSA_WITH_AES_128_GCM_SHA256", "AES128-GCM-SHA256"),
    ("TLS_RSA_WITH_AES_256_CBC_SHA", "AES256-SHA"),
    ("TLS_RSA_WITH_AES_256_GCM_SHA384", "AES256-GCM-SHA384"),
];

const PATH_ACTIONS: [&str; 5] = [
    "IMPLEMENTATION_SPECIFIC_DEFAULT",
    "KEEP_UNCHANGED",
    "REJECT_REQUEST",
    "UNESCAPE_AND_REDIRECT",
    "UNESCAPE_AND_FORWARD",
];

const HEADER_ACTIONS: [&str; 3] = ["ALLOW", "REJECT_REQUEST", "DROP_HEADER"];

/// Validates the TLS settings that several kinds share.
pub(super) fn tls_versions(least: &str, most: &str, suites: &[Value]) -> Valid {
    let rank = |version: &str| VERSIONS.iter().position(|it| *it == version);
    for version in [least, most] {
        if !version.is_empty() && rank(version).is_none() {
            return Err(format!(
                "no matching TLS version found for {version}, please specify one of {}",
                VERSIONS.join(", ")
            ));
        }
    }
    if let (Some(least_rank), Some(most_rank)) = (rank(least), rank(most))
        && least_rank > 0
        && most_rank > 0
        && most_rank < least_rank
    {
        return Err(format!("configuring max version {most} less than the configured min version {least} is invalid"));
    }
    if !suites.is_empty() && least == "TLSv1_3" {
        return Err("configuring CipherSuites is only applicable to connections negotiated with TLS 1.2 or earlier, \
                    TLSMinVersion is set to TLSv1_3"
            .into());
    }
    Ok(())
}

pub(super) fn mesh(entry: &ConfigEntry) -> Valid {
    if !is_mesh_name(&entry.name) {
        return Err(format!("invalid name ({:?}), only \"mesh\" is supported", entry.name));
    }
    let tls = entry.field("TLS");
    for (name, label) in [("Incoming", "incoming"), ("Outgoing", "outgoing")] {
        let side = &tls[name];
        tls_versions(text(side, "TLSMinVersion"), text(side, "TLSMaxVersion"), rows(side, "CipherSuites"))
            .map_err(|problem| format!("error in {label} TLS configuration: {problem}"))?;
    }
    let normalization = &entry.field("HTTP")["Incoming"]["RequestNormalization"];
    for (name, actions) in
        [("PathWithEscapedSlashesAction", &PATH_ACTIONS[..]), ("HeadersWithUnderscoresAction", &HEADER_ACTIONS[..])]
    {
        let action = text(normalization, name);
        if !action.is_empty() && !actions.contains(&action) {
            return Err(format!(
                "error in HTTP incoming request normalization configuration: no matching {name} value found for \
                 {action}, please specify one of [{}]",
                actions.join(", ")
            ));
        }
    }
    Ok(())
}

pub(super) fn exported_services(entry: &ConfigEntry) -> Valid {
    if entry.name != "default" {
        return Err("exported-services Name must be \"default\"".into());
    }
    for (at, service) in entry.rows("Services").iter().enumerate() {
        let name = text(service, "Name");
        if name.is_empty() {
            return Err(format!("Services[{at}]: service name cannot be empty"));
        }
        let consumers = rows(service, "Consumers");
        if consumers.is_empty() {
            return Err(format!("Services[{at}]: must have at least one consumer"));
        }
        for (number, consumer) in consumers.iter().enumerate() {
            let refused = |label: &str| Err(format!("Services[{at}].Consumers[{number}]: {label}"));
            let [peer, group] = ["Peer", "SamenessGroup"].map(|name| text(consumer, name));
            if !group.is_empty() {
                return refused("sameness groups are a Consul Enterprise feature");
            }
            if count_set(&[!peer.is_empty()]) == 0 {
                return refused("must define at least one of Peer, Partition, or SamenessGroup");
            }
            if peer == WILDCARD {
                return refused("exporting to all peers (wildcard) is not supported");
            }
        }
    }
    Ok(())
}
