//! Tests that every key is either read or listed as ignored.

use super::*;

#[test]
fn ignored_key_is_reported_with_reason() {
    let config = load(&[LOOPBACK, "raft_protocol = 3\nperformance { grpc_keepalive_timeout = \"1s\" }"]).unwrap();
    let keys: Vec<&str> = config.ignored.iter().map(|ignored| ignored.key.as_str()).collect();
    assert_eq!(keys, ["performance.grpc_keepalive_timeout", "raft_protocol"]);
    assert_eq!(
        (config.ignored[1].file.as_str(), config.ignored[1].reason),
        ("-hcl fragment 2", "Lictor has a single Raft protocol version")
    );
}

/// Whether a dotted key is in the schema.
fn has_effect(path: &str, known: &[(&str, keys::Kind)]) -> bool {
    let (name, below) = path.split_once('.').map_or((path, None), |(name, below)| (name, Some(below)));
    let found = known.iter().find(|(key, _)| *key == name);
    found.is_some_and(|(_, kind)| match (kind, below) {
        (_, None) => true,
        (keys::Kind::Object(inner), Some(below)) => has_effect(below, inner),
        (_, Some(_)) => false,
    })
}

#[test]
fn no_key_is_both_effective_and_ignored() {
    let mut seen = std::collections::BTreeSet::new();
    for entry in WITHOUT_EFFECT {
        assert!(seen.insert(entry.key), "{} is there twice", entry.key);
        assert!(!has_effect(entry.key, keys::KEYS), "{} has an effect", entry.key);
        assert!(!entry.reason.is_empty());
    }
}

/// Collects the paths of all leaf keys.
fn leaves(above: &str, known: &[(&str, keys::Kind)], found: &mut Vec<String>) {
    for (name, kind) in known {
        let path = if above.is_empty() { (*name).to_owned() } else { format!("{above}.{name}") };
        match kind {
            keys::Kind::Object(below) => leaves(&path, below, found),
            _ => found.push(path),
        }
    }
}

#[test]
fn every_schema_key_is_read() {
    merged::KEYS_READ.with_borrow_mut(std::collections::BTreeSet::clear);
    load(&[LOOPBACK]).unwrap();
    load(&[LOOPBACK, "server = true"]).unwrap();
    let mut taken = Vec::new();
    leaves("", keys::KEYS, &mut taken);
    let read = merged::KEYS_READ.with_borrow(Clone::clone);
    let unread: Vec<&String> = taken.iter().filter(|key| !read.contains(*key)).collect();
    assert!(unread.is_empty(), "{unread:?} are never read: list them in WITHOUT_EFFECT, or read them");
    // Conversely, every key that is read must be in the schema.
    let known = |path: &str| has_effect(path, keys::KEYS);
    let unknown: Vec<&String> = read.iter().filter(|key| !known(key)).collect();
    assert!(unknown.is_empty(), "{unknown:?} are read but rejected as unknown");
}

#[test]
fn unsupported_consul_keys_are_accepted() {
    let keys = [
        "license_path = \"/x\"",
        "segment = \"a\"",
        "partition = \"a\"",
        "audit { enabled = true }",
        "ui_dir = \"/x\"",
        "tls { defaults { use_auto_cert = true verify_outgoing = true } internal_rpc { verify_incoming = true } }",
        "verify_incoming_rpc = true",
        "server_name = \"x\"",
        "primary_gateways = [\"a\"]",
        "autopilot { upgrade_version_tag = \"version\" }",
        "telemetry { circonus_submission_url = \"x\" }",
        "ui_config { metrics_provider_files = [\"x\"] }",
        "raft_prevote_disabled = true",
    ];
    for key in keys {
        let config = load(&[LOOPBACK, key]).unwrap_or_else(|error| panic!("{key}: {error}"));
        assert!(!config.ignored.is_empty() || key.contains("verify_incoming"), "{key} is not reported");
    }
}

#[test]
fn ignored_key_matching_actual_behaviour_is_not_reported() {
    let warnings_for = |fragment: &str| {
        let config = load(&[LOOPBACK, fragment]).unwrap();
        (config.ignored.len(), config.warnings.iter().filter(|it| it.contains("has no effect")).count())
    };
    assert_eq!(
        (warnings_for("auto_encrypt { allow_tls = false }"), warnings_for("auto_encrypt { allow_tls = true }")),
        ((0, 0), (1, 1))
    );
    let verified = warnings_for("tls { internal_rpc { verify_incoming = true verify_server_hostname = true } }");
    assert_eq!((verified, warnings_for("tls { internal_rpc { verify_outgoing = false } }")), ((0, 0), (1, 0)));
    assert_eq!((warnings_for("primary_gateways = []"), warnings_for("primary_gateways = [\"a\"]")), ((0, 0), (1, 1)));
    assert_eq!(
        (warnings_for("enable_acl_replication = false"), warnings_for("enable_acl_replication = true")),
        ((1, 0), (0, 0))
    );
    assert_eq!(
        (warnings_for("tls { grpc { use_auto_cert = false } }"), warnings_for("tls { grpc { use_auto_cert = true } }")),
        ((0, 0), (1, 0))
    );
}
