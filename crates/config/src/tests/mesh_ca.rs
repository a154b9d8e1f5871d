//! Tests the initial mesh CA settings.

use std::time::SystemTime;

use lictor_identity::MeshCa;
use lictor_runtime::SystemRng;

use super::*;

#[test]
fn initial_ca_settings_are_parsed_and_validated() {
    let config = load(&[
        LOOPBACK,
        r#"connect { ca_provider = "consul" ca_config { leaf_cert_ttl = "24h" rotation_period = "2160h" } }"#,
        "connect { ca_config { PrivateKeyBits = 384 csr_max_per_second = 7 } }",
    ])
    .unwrap();
    let settings = config.mesh_authority.unwrap();
    assert_eq!((settings.leaf_seconds, settings.signatures_per_second), (24 * 3600, 7));
    assert_eq!((settings.key_bits, config.ignored.len(), config.warnings.len()), (Some(384), 0, 1));
    assert_eq!(load(&[LOOPBACK]).unwrap().mesh_authority, None);
    let other = r#"connect { ca_provider = "vault" ca_config { address = "https://vault" } }"#;
    let other = load(&[LOOPBACK, other]).unwrap();
    assert_eq!(other.mesh_authority, None);
    assert!(other.warnings.iter().any(|it| it.contains("\"vault\" has no effect")), "{:?}", other.warnings);
    for (written, message) in [
        ("{ leaf_cert_ttl = \"59m\" }", "connect.ca_config: leaf cert TTL must be greater or equal than 1h"),
        ("{ private_key_type = \"rsa\" }", "only \"ec\" is supported"),
        ("{ leaf_ttl = \"1h\" }", "unknown field \"leaf_ttl\""),
        ("\"24h\"", "connect.ca_config must be an object"),
    ] {
        let text = errors(&[LOOPBACK, &format!("connect {{ ca_config = {written} }}")]);
        assert!(text.contains(message), "{written}: {text}");
    }
}

#[test]
fn configured_root_applies_only_in_primary_datacenter() {
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000);
    let made = MeshCa::create("abc.consul".parse().unwrap(), "dc1", now, &SystemRng).unwrap().to_parts();
    let (certificate, key) = (&made.root_certificate_pem, made.root_key_pem.as_str());
    let written = |key| format!("connect {{ ca_config {{ root_cert = {certificate:?} private_key = {key:?} }} }}");
    let config = load(&[LOOPBACK, &written(key)]).unwrap();
    assert!(!format!("{config:?}").contains("PRIVATE"));
    let root = config.mesh_authority.unwrap().root.unwrap();
    assert_eq!((&root.certificate, &*root.key), (certificate, key));
    let text = errors(&[LOOPBACK, &written("")]);
    assert!(text.contains("connect.ca_config: the given root key cannot be read"), "{text}");
    let secondary = load(&[LOOPBACK, &written(key), "datacenter = \"dc2\" primary_datacenter = \"dc1\""]).unwrap();
    assert_eq!(secondary.mesh_authority.unwrap().root, None);
    assert!(
        secondary.warnings.iter().any(|it| it.contains("root CA of the primary datacenter dc1")),
        "{:?}",
        secondary.warnings
    );
}
