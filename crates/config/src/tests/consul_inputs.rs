//! Tests of unusual files with which Consul 1.8.7 runs.

use super::*;

#[test]
fn strings_have_the_escapes_and_interpolations_of_hcl() {
    for (written, value) in [
        (r#""\x41\101\U0001F600\xc3\xa4""#, "AA😀ä"),
        (r#""\a\b\f\v""#, "\x07\x08\x0c\x0b"),
        (r#""echo ${A:-"b"} c""#, r#"echo ${A:-"b"} c"#),
        ("\"${f({\n})}\"", "${f({\n})}"),
        (r#""${""#, "${"),
    ] {
        let config = load(&[LOOPBACK, &format!("check {{ name = \"c\" ttl = \"1s\" notes = {written} }}")]).unwrap();
        assert_eq!(config.checks[0].notes, value);
    }

    for written in [r#""\xff""#, r#""\x4""#, r#""\400""#, r#""\q""#, r#""\ud800""#] {
        assert!(errors(&[LOOPBACK, &format!("node_name = {written}")]).contains("line 1"), "{written}");
    }
}

#[test]
fn integer_may_have_a_zero_fraction() {
    let config = load(&[LOOPBACK, r#"{"ports": {"dns": 53.0}, "service": {"name": "a", "port": 8e1}}"#]).unwrap();
    assert_eq!((config.ports.dns, config.services[0].port), (Some(53), 80));

    assert_eq!(load(&[LOOPBACK, "ports { dns = 0X35 }"]).unwrap().ports.dns, Some(53));
    assert!(errors(&[LOOPBACK, "ports { dns = 53.5 }"]).contains("ports.dns"));
}

#[test]
fn unset_variables_of_a_template_are_skipped() {
    let config = load(&[LOOPBACK, r#"retry_join = [, "a",, ""] retry_join_wan = [""] recursors = [""]"#]).unwrap();
    assert_eq!(config.join.retry_join, ["a"]);
    assert!(config.warnings.iter().any(|warning| warning.contains("recursors has an empty entry")));

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("a.json");
    std::fs::write(&file, "null\n").unwrap();
    let flags = Flags { config_paths: vec![file], fragments: vec![LOOPBACK.into()], ..Flags::default() };
    Config::load(&flags, &host()).unwrap();
}

#[test]
fn zero_selects_the_default() {
    let zeros = r#"session_ttl_min = "0s" reconnect_timeout = "0s" raft_snapshot_threshold = 0"#;

    assert_eq!(format!("{:?}", load(&[LOOPBACK, zeros]).unwrap()), format!("{:?}", load(&[LOOPBACK, ""]).unwrap()));
}

#[test]
fn check_without_a_name_has_that_of_its_id() {
    assert_eq!(load(&[LOOPBACK, r#"check { id = "disk" ttl = "1s" }"#]).unwrap().checks[0].name, "disk");
    assert!(errors(&[LOOPBACK, r#"check { ttl = "1s" }"#]).contains("Missing check name"));
}

#[test]
fn sink_without_a_host_is_local_and_a_socket_is_skipped() {
    let sinks = r#"telemetry { statsd_address = ":8125" dogstatsd_addr = "unix:///run/dsd.socket" }"#;
    let config = load(&[LOOPBACK, sinks]).unwrap();

    let addresses: Vec<&str> = config.telemetry.listeners.iter().map(|(address, _)| address.as_str()).collect();
    assert_eq!(addresses, ["127.0.0.1:8125"]);
    assert!(config.warnings.iter().any(|warning| warning.contains("telemetry.dogstatsd_addr has no effect")));
}

#[test]
fn internal_keys_have_no_effect() {
    let keys = r#"acl { disabled_ttl = "1s" } acl_disabled_ttl = "1s" consul { raft { election_timeout = "1s" } }
                  segment_limit = 64 segment_name_limit = 64"#;

    assert_eq!(load(&[LOOPBACK, keys]).unwrap().ignored.len(), 5);
}
