//! Tests with configurations as Consul's users write them.

use super::*;

const PLAIN: &str = r#"data_dir = "/data" bind_addr = "10.0.0.7" client_addr = "0.0.0.0""#;

#[test]
fn start_beyond_loopback_offers_init_and_insecure() {
    for (fragment, missing, init) in [
        ("server = true bootstrap_expect = 1", "seal_key_file", "-server=10.0.0.7"),
        (
            r#"server = true bootstrap_expect = 3 retry_join = ["10.0.0.8:8301", "10.0.0.7"]"#,
            "cert_file",
            "-server=10.0.0.8 -server=10.0.0.7 -server=HOST",
        ),
        (
            r#"server = true bootstrap_expect = 3 retry_join = ["a", "b", "c"]"#,
            "cert_file",
            "-server=a -server=b -server=c",
        ),
        (r#"node_name = "web" retry_join = ["s1"]"#, "login_token_file", "-server=s1 -client=web"),
    ] {
        let text = errors(&[PLAIN, fragment]);
        let init = format!(
            "\n  lictor init -datacenter=dc1 {init} -data-dir='/data' && lictor agent FLAGS -config-dir=lictor-config/"
        );
        assert!(text.contains(missing) && text.contains(&init), "{text}");
        assert!(text.ends_with("\n  lictor agent FLAGS -insecure"), "{text}");

        let config = load(&[PLAIN, fragment, "insecure = true"]).unwrap();
        assert!(config.is_trial() && !config.acl.enabled && !config.gossip.is_encrypted(), "{fragment}");
        assert!(config.warnings.iter().any(|it| it.contains("running with -insecure")), "{:?}", config.warnings);
    }
}

#[test]
fn insecure_mode_keeps_explicit_acls_gossip_key_and_https_files() {
    let more = r#"insecure = true acl { enabled = true default_policy = "deny" } encrypt = "Y29uZmlndXJlZCAxNmJ5dA=="
        tls { defaults { ca_file = "/ca" cert_file = "/cert" key_file = "/key" } }"#;
    let config = load(&[PLAIN, more]).unwrap();
    assert!(config.acl.enabled && !config.acl.default_allow && config.gossip.is_encrypted());
    assert_eq!((config.https_tls.cert_file, config.rpc_tls), (Some("/cert".into()), TlsFiles::default()));
}

#[test]
fn insecure_mode_names_the_guards_that_it_turns_off() {
    let guards = |fragment: &str| {
        let config = load(&[PLAIN, "insecure = true", fragment]).unwrap();
        config.warnings.into_iter().filter(|warning| warning.contains("turns off verify_")).count()
    };

    assert_eq!((guards(r#"ca_file = "/ca" verify_incoming = true"#), guards("")), (3, 0));
}

#[test]
fn bootstrap_agrees_with_an_expectation_of_one_or_none() {
    for expect in ["bootstrap_expect = 0", "bootstrap_expect = 1"] {
        assert_eq!(load(&[LOOPBACK, "server = true bootstrap = true", expect]).unwrap().bootstrap_expect, 1);
    }
}

#[test]
fn short_lifetime_of_the_intermediate_is_raised_with_a_warning() {
    let config =
        load(&[LOOPBACK, r#"connect { ca_config { intermediate_cert_ttl = "3h" leaf_cert_ttl = "1h" } }"#]).unwrap();

    assert_eq!(config.mesh_authority.unwrap().intermediate_seconds(), 216 * 3600);
    assert!(config.warnings.iter().any(|warning| warning.contains("intermediate_cert_ttl is raised")));
}

#[test]
fn insecure_dev_agent_joins_instead_of_bootstrapping() {
    let expected = |fragment: &str| {
        let flags = Flags { dev: true, fragments: vec![PLAIN.into(), fragment.into()], ..Flags::default() };
        Config::load(&flags, &host()).unwrap().bootstrap_expect
    };
    assert_eq!(expected(r#"insecure = true retry_join = ["10.0.0.8"]"#), 0);
    assert_eq!(expected(r#"insecure = true retry_join = ["10.0.0.7"]"#), 1);
    assert_eq!(expected(r#"retry_join = ["10.0.0.8"]"#), 1);
}

#[test]
fn client_without_certificate_starts_with_its_tls_ports_closed() {
    let config = load(&[LOOPBACK, "ports { https = 8501 grpc_tls = 8503 }"]).unwrap();
    assert_eq!((config.ports.https, config.ports.grpc_tls), (None, None));
    assert!(config.addresses.https.is_empty() && config.addresses.grpc_tls.is_empty());
    assert_eq!(config.warnings.iter().filter(|it| it.contains("stays closed without a certificate")).count(), 2);
}

#[test]
fn unsupported_cloud_provider_is_skipped_if_another_entry_remains() {
    let cloud = r#""secret_access_key=hidden provider=aws""#;
    for key in ["retry_join", "retry_join_wan"] {
        let config = load(&[LOOPBACK, &format!(r#"server = true {key} = [{cloud}, "a"]"#)]).unwrap();
        assert_eq!([config.join.retry_join, config.gossip.retry_join_wan].concat(), ["a"]);
        let warnings = config.warnings.join("\n");
        let error = errors(&[LOOPBACK, &format!("server = true {key} = [{cloud}]")]);
        for text in [warnings, error] {
            assert!(text.contains("provider \"aws\"") && !text.contains("hidden"), "{text}");
        }
    }
}

#[test]
fn files_are_read_in_every_encoding_and_can_name_their_directory() {
    let directory = tempfile::tempdir().unwrap();
    let hcl = "\u{feff}# note\rbind_addr = \"127.0.0.1\"\rdata_dir = \"${config_dir}/data\"\r";
    let json = "\u{feff}{\"node_meta\": {\"zone\": null}, \"recursors\": [null]}";
    std::fs::write(directory.path().join("a.hcl"), hcl.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
        .unwrap();
    std::fs::write(directory.path().join("b.json"), json).unwrap();
    let flags = Flags { config_paths: vec![directory.path().into()], ..Flags::default() };
    let config = Config::load(&flags, &host()).unwrap();
    assert_eq!((config.data_dir, config.node_meta["zone"].as_str()), (Some(directory.path().join("data")), ""));
}

#[test]
fn keys_of_consul_1_22_are_accepted() {
    let keys = r#"disable_kv_key_validation = false http_config { read_timeout = "30s" write_timeout = "30s" }
        performance { enable_xds_load_balancing = true }"#;
    assert_eq!(load(&[LOOPBACK, keys]).unwrap().ignored.len(), 4);
}

#[test]
fn weak_initial_token_is_rejected_without_showing_it() {
    let text = errors(&[LOOPBACK, r#"initial_tokens { join { web = "hunter2" } }"#]);
    assert!(text.contains("at least 16 characters") && !text.contains("hunter2"), "{text}");
}

#[test]
fn negative_limit_means_no_limit() {
    let limits = "limits { rpc_max_conns_per_client = -1 http_max_conns_per_client = -5 rpc_max_burst = -1 }";
    let rest = "retry_max = -1 retry_max_wan = -1 http_config { max_header_bytes = -1 } ports { dns = -2 }";
    let (config, usual) = (load(&[LOOPBACK, limits, rest]).unwrap(), load(&[LOOPBACK]).unwrap());
    assert_eq!((config.limits.rpc_max_conns_per_client, config.limits.http_max_conns_per_client), (0, 0));
    assert_eq!((config.join.retry_max, config.gossip.retry_max_wan, config.ports.dns), (0, 0, None));
    assert_eq!((config.limits.rpc_max_burst, config.http.head_bytes_max), (1000, usual.http.head_bytes_max));
}

/// The keys of both lists are those for which `consul validate` of 1.22.7 does the same.
#[test]
fn other_negative_numbers_are_accepted_where_consul_accepts_them() {
    let negative = |key: &str| match key.split_once('.') {
        Some((block, key)) => format!("{block} {{ {key} = -1 }}"),
        None => format!("{key} = -1"),
    };
    for key in [
        "raft_snapshot_threshold",
        "raft_trailing_logs",
        "gossip_lan.gossip_nodes",
        "gossip_lan.retransmit_mult",
        "gossip_lan.suspicion_mult",
    ] {
        let warnings = load(&[LOOPBACK, &negative(key)]).unwrap().warnings;
        assert!(warnings.contains(&format!("{key} = -1 is negative; using the default")), "{warnings:?}");
    }
    for key in [
        "autopilot.max_trailing_logs",
        "autopilot.min_quorum",
        "bootstrap_expect",
        "check_output_max_size",
        "dns_config.a_record_limit",
        "dns_config.udp_answer_limit",
        "limits.kv_max_value_size",
        "limits.txn_max_req_len",
        "performance.raft_multiplier",
    ] {
        let error = errors(&[LOOPBACK, &negative(key)]);
        assert!(error.contains(key) && error.contains("non-negative"), "{error}");
    }
}

#[test]
fn template_without_a_match_is_skipped_unless_the_agent_would_bind_it() {
    let none = r#""{{ GetInterfaceIP `tun0` }}""#;
    let optional = format!(r#"advertise_addr_wan = {none} retry_join = [{none}, "a"]"#);
    let config = load(&[LOOPBACK, &optional]).unwrap();
    assert_eq!(config.join.retry_join, ["a"]);
    assert_eq!(config.warnings.iter().filter(|it| it.contains("is skipped")).count(), 2, "{:?}", config.warnings);
    for key in ["bind_addr", "client_addr"] {
        assert!(errors(&[LOOPBACK, &format!("{key} = {none}")]).contains("no such address"), "{key}");
    }
}
