//! End-to-end tests of configuration loading, from files and flags to a result or errors.

mod consul_inputs;
mod field_inputs;
mod lists;
mod mesh_ca;
mod vocabulary;

use std::net::Ipv4Addr;
use std::path::PathBuf;

use crate::*;

fn host() -> Host {
    let address = HostAddress {
        interface: "eth0".into(),
        address: [10, 0, 0, 7].into(),
        prefix: 8,
        is_up: true,
        is_default: true,
    };
    let private_addresses = vec![Ipv4Addr::new(10, 0, 0, 7)];
    Host { name: "machine".into(), private_addresses, addresses: vec![address], ..Host::default() }
}

fn load(fragments: &[&str]) -> Result<Config, ConfigErrors> {
    let fragments = fragments.iter().map(|&fragment| fragment.to_owned()).collect();
    Config::load(&Flags { fragments, ..Flags::default() }, &host())
}

fn errors(fragments: &[&str]) -> String {
    load(fragments).expect_err("this configuration has mistakes").to_string()
}

const LOOPBACK: &str = r#"bind_addr = "127.0.0.1" data_dir = "/data""#;

#[test]
fn loopback_uses_consul_defaults() {
    let config = load(&["bind_addr = \"127.0.0.1\"\ndata_dir = \"/data\""]).unwrap();
    assert!(!config.acl.enabled && config.acl.default_allow && config.default_intention_allow);
    assert_eq!(config.node_name.as_str(), "machine");
    assert_eq!(config.addresses.http, ["127.0.0.1:8500".parse().unwrap()]);
    assert!(config.addresses.https.is_empty());
    assert_eq!((config.ports.server, config.ports.dns), (8300, Some(8600)));
    assert!(config.leave_on_terminate && !config.skip_leave_on_interrupt);
    assert_eq!(config.warnings.len(), 1, "{:?}", config.warnings);
}

#[test]
fn non_loopback_uses_secure_defaults() {
    let config = load(&[r#"
        data_dir = "/data"
        login_token_file = "/token"
        retry_join = ["server-0:8301"]
        tls { defaults { ca_file = "/ca.crt" } }
    "#])
    .unwrap();
    assert!(config.acl.enabled && !config.acl.default_allow && !config.default_intention_allow);
    assert_eq!(config.addresses.advertise.to_string(), "10.0.0.7");
    assert_eq!(config.join.servers, ["server-0:8300"]);
    assert_eq!(config.warnings, Vec::<String>::new());
}

#[test]
fn insecure_settings_must_be_explicit_and_cause_warnings() {
    let config = load(&[r#"
        data_dir = "/data"
        client_addr = "0.0.0.0"
        acl { enabled = true, default_policy = "allow" }
        login_token_file = "/token"
        retry_join = ["s"]
        tls { defaults { ca_file = "/ca.crt" } }
    "#])
    .unwrap();
    assert!(config.warnings.iter().any(|warning| warning.contains("plain HTTP")), "{:?}", config.warnings);
    assert!(config.warnings.iter().any(|warning| warning.contains("default_policy")), "{:?}", config.warnings);
    let text = errors(&["bind_addr = \"127.0.0.1\"\ndata_dir = \"/data\"\nclient_addr = \"0.0.0.0\""]);
    assert!(text.contains("default_policy = \"deny\"") && text.contains("FLAGS -insecure"), "{text}");
}

#[test]
fn all_errors_are_reported_with_source_and_key() {
    let text = errors(&[
        "bind_addr = \"127.0.0.1\"\ndatacentre = \"x\"\nports { htpp = 1 }",
        "server = \"maybe\"\ndns_config { node_ttl = \"5\" }\nlog_level = \"loud\"",
    ]);
    for part in [
        "-hcl fragment 1: invalid config key datacentre; the nearest known key is datacenter",
        "-hcl fragment 1: invalid config key ports.htpp; the nearest known key is ports.http",
        "-hcl fragment 2: server must be true or false, not \"maybe\"",
        "-hcl fragment 2: dns_config.node_ttl must be a duration",
        "log_level \"LOUD\" must be one of",
        "data_dir cannot be empty",
    ] {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}

#[test]
fn unreadable_source_suppresses_validation_errors() {
    let text = errors(&["bind_addr = \"127.0.0.1\"\ndata_dir = [", "datacentre = \"x\""]);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 2, "{text}");
    assert!(lines[0].starts_with("-hcl fragment 1: line 2: "), "{text}");
    assert!(lines[1].starts_with("-hcl fragment 2: invalid config key datacentre"), "{text}");
}

#[test]
fn later_sources_replace_scalars_append_lists_and_merge_maps() {
    let flags = Flags {
        fragments: vec![
            "bind_addr = \"127.0.0.1\"\ndata_dir = \"/a\"\nretry_join = [\"a\"]\nnode_meta { x = \"1\", y = \"1\" }" .into(),
            "data_dir = \"/b\"\nretry_join = [\"b\"]\nnode_meta { y = \"2\" }\nservice { name = \"one\" }\nservice { name = \"two\" }".into(),
            "service { name = \"three\" }\nservices = [{ name = \"four\" }]".into(),
        ],
        data_dir: Some("/flag".into()),
        http_port: Some(-1),
        ..Flags::default()
    };
    let config = Config::load(&flags, &host()).unwrap();
    assert_eq!(config.data_dir, Some(PathBuf::from("/b")), "fragments have the highest precedence, as in Consul");
    assert_eq!(config.join.servers, ["a:8300", "b:8300"]);
    assert_eq!((config.node_meta["x"].as_str(), config.node_meta["y"].as_str()), ("1", "2"));
    let mut names: Vec<&str> = config.services.iter().map(|service| service.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["four", "one", "three", "two"]);
    assert!(config.addresses.http.is_empty());
}

#[test]
fn keys_ignore_case_but_user_defined_names_keep_it() {
    let config = load(&[
        LOOPBACK,
        r#"Service { Name = "web" } Node_Meta { Rack = "a" } DNS_Config { Node_TTL = "5s" } UI_Config { Enabled = true }"#,
    ])
    .unwrap();
    assert_eq!(config.services[0].name.as_str(), "web");
    assert_eq!(config.node_meta["Rack"], "a");
    assert_eq!(config.dns.node_ttl.as_secs(), 5);
    let text = errors(&[LOOPBACK, "Datacenter = \"a\" datacenter = \"b\""]);
    assert!(text.contains("invalid config key Datacenter"), "{text}");
}

#[test]
fn files_are_read_in_lexical_order_by_their_extension() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
    write("20-b.json", r#"{"datacenter": "dc2", "tls": [{"defaults": [{"ca_file": "/ca"}]}]}"#);
    write("10-a.hcl", "bind_addr = \"127.0.0.1\"\ndatacenter = \"dc1\"\ndata_dir = \"/data\"");
    write("30.txt", "not a configuration");
    std::fs::create_dir(directory.path().join("sub.json")).unwrap();
    let flags = Flags { config_paths: vec![directory.path().into()], ..Flags::default() };
    let config = Config::load(&flags, &host()).unwrap();
    assert_eq!(config.datacenter, "dc2");
    assert_eq!(config.rpc_tls.ca, Some(PathBuf::from("/ca")));
    let flags = Flags { config_paths: vec![directory.path().join("30.txt")], ..Flags::default() };
    let errors = Config::load(&flags, &host()).unwrap_err().to_string();
    assert!(errors.contains("Missing or invalid file extension"), "{errors}");
}

#[test]
fn dev_agent_is_in_memory_server_on_loopback_by_default() {
    let flags = Flags { dev: true, client: Some("0.0.0.0".into()), data_dir: Some("/x".into()), ..Flags::default() };
    let config = Config::load(&flags, &host()).unwrap();
    assert!(config.server && config.addresses.bind.is_loopback() && config.data_dir.is_none());
    assert!(
        config.warnings.iter().any(|warning| warning.contains("data_dir /x has no effect")),
        "{:?}",
        config.warnings
    );
    assert_eq!((config.bootstrap_expect, config.log.level.as_str()), (1, "DEBUG"));
    assert_eq!(config.addresses.http, ["0.0.0.0:8500".parse().unwrap()]);
    let beyond = Config::load(&Flags { bind: Some("10.0.0.7".into()), ..flags }, &host()).unwrap();
    assert_eq!(
        (beyond.addresses.bind.to_string(), beyond.addresses.advertise.to_string()),
        ("10.0.0.7".into(), "10.0.0.7".into())
    );
    assert!(beyond.is_trial() && !beyond.acl.enabled && beyond.gossip.is_encrypted());
    assert!(beyond.warnings.iter().any(|warning| warning.contains("docs/vms/local-agent.md")), "{:?}", beyond.warnings);
    assert_eq!(config.addresses.grpc, ["0.0.0.0:8502".parse().unwrap()]);
    assert_eq!(config.addresses.grpc_tls, ["0.0.0.0:8503".parse().unwrap()]);
    let without = Flags { dev: true, grpc_port: Some(-1), ..Flags::default() };
    assert!(Config::load(&without, &host()).unwrap().addresses.grpc.is_empty());
}

#[test]
fn grpc_tls_is_default_on_servers_and_opt_in_on_clients() {
    let ports = |text| load(&[LOOPBACK, text]).map(|config| (config.ports.grpc, config.ports.grpc_tls)).unwrap();
    assert_eq!((ports("server = true"), ports("")), ((None, Some(8503)), (None, None)));
    assert_eq!(ports("server = true\nports { grpc_tls = -1 }"), (None, None));
    let files = "tls { grpc { cert_file = \"/cert\" key_file = \"/key\" } }";
    let client = load(&[LOOPBACK, files, "ports { grpc_tls = 9503 }\naddresses { grpc_tls = \"127.0.0.2\" }"]).unwrap();
    assert_eq!(client.addresses.grpc_tls, ["127.0.0.2:9503".parse().unwrap()]);
}

#[test]
fn port_0_disables_like_minus_1() {
    let ports = |port: i32| {
        let all = format!("ports {{ http = {port} https = {port} dns = {port} grpc = {port} grpc_tls = {port} }}");
        load(&[LOOPBACK, "server = true", &all]).unwrap()
    };
    for config in [ports(0), ports(-1)] {
        let listeners = &config.addresses;
        let open = [&listeners.http, &listeners.https, &listeners.dns, &listeners.grpc, &listeners.grpc_tls];
        assert!(open.iter().all(|addresses| addresses.is_empty()), "{listeners:?}");
        assert_eq!((config.ports.http, config.ports.grpc_tls), (None, None));
    }
}

#[test]
fn deprecated_keys_work_with_warning() {
    let config = load(&[
        LOOPBACK,
        "start_join = [\"a\"]\nca_file = \"/ca\"\nacl_master_token = \"root\"\nverify_incoming = true\naudit { }",
    ])
    .unwrap();
    assert_eq!(config.join.servers, ["a:8300"]);
    assert_eq!(config.rpc_tls.ca, Some(PathBuf::from("/ca")));
    assert!(config.https_tls.verify_incoming);
    assert_eq!(config.acl.initial_management.unwrap().secret, "root");
    assert!(config.warnings.iter().any(|warning| warning.contains("start_join is deprecated; use retry_join")));
    assert!(!config.acl.enabled);
    let config_with_acls = load(&[LOOPBACK, "acl_datacenter = \"dc1\""]).unwrap();
    assert!(config_with_acls.acl.enabled, "acl_datacenter enables ACLs");
    let in_lists = "acl = [{ enabled = true, tokens = [{ master = \"root\" }] }]\nacl_token = \"own\"";
    let acl = load(&[LOOPBACK, in_lists]).unwrap().acl;
    assert_eq!((acl.initial_management.unwrap().secret, acl.default_token.secret), ("root".into(), "own".into()));
    assert!(config.warnings.iter().any(|warning| warning.contains("audit has no effect")), "{:?}", config.warnings);
}

#[test]
fn script_checks_require_opt_in() {
    let script = "check { name = \"a\"\nargs = [\"/bin/true\"]\ninterval = \"1s\" }";
    let text = errors(&[LOOPBACK, script]);
    assert!(text.contains("Scripts are disabled on this agent"), "{text}");
    let config = load(&[LOOPBACK, script, "enable_local_script_checks = true"]).unwrap();
    assert!(config.check_settings.scripts_of_files && !config.check_settings.scripts_of_api);
    let config = load(&[LOOPBACK, "enable_script_checks = true"]).unwrap();
    assert!(config.check_settings.scripts_of_api);
    assert!(config.warnings.iter().any(|warning| warning.contains("enable_script_checks")), "{:?}", config.warnings);
    let text = errors(&[
        LOOPBACK,
        "server = true\nenable_script_checks = true\naddresses { https = \"0.0.0.0\" }\nports { https = 8501 }",
    ]);
    assert!(text.contains("enable_local_script_checks"), "{text}");
}

#[test]
fn unsupported_settings_are_rejected() {
    for (fragment, part) in [
        ("retry_join = [\"provider=aws tag_key=x\"]", "cloud auto-join is not supported"),
        ("alt_domain = \"a..b\"", "alt_domain \"a..b\" must be a DNS name"),
        ("advertise_addr_wan = \"0.0.0.0\"", "Advertise WAN address cannot be 0.0.0.0"),
        (
            "addresses { dns = \"unix:///run/x\" }",
            "only http, https, grpc and grpc_tls under addresses accept unix:///PATH",
        ),
        ("unix_sockets { mode = \"999\" }", "must be octal"),
        ("bind_addr = \"{{ GetEverything | attr \\\"address\\\" }}\"", "a template begins with GetAllInterfaces"),
        ("bind_addr = \"{{ GetInterfaceIP \\\"none0\\\" }}\"", "this machine has no such address"),
        (
            "service { name = \"a\"\nconnect { sidecar_service { id = \"b\" } } }",
            "A SidecarService cannot specify an ID",
        ),
        ("ports { sidecar_min_port = 5 sidecar_max_port = 4 }", "sidecar_min_port must be less than sidecar_max_port"),
        ("ports { expose_min_port = 5 expose_max_port = 4 }", "expose_min_port must be less than expose_max_port"),
        ("server_addresses = [\"server-0\"]", "must be host:port"),
    ] {
        let text = errors(&[LOOPBACK, fragment]);
        assert!(text.contains(part), "{fragment}: {text}");
    }
}

#[test]
fn server_pod_configuration_loads() {
    let directory = tempfile::tempdir().unwrap();
    let server = r#"{"server":true,"datacenter":"dc1","bootstrap_expect":3,"bind_addr":"0.0.0.0","client_addr":"127.0.0.1",
        "addresses":{"https":"0.0.0.0"},"ports":{"http":8500,"https":8501,"dns":8600,"server":8300},
        "server_addresses":["n-server-0.n-server.ns.svc.cluster.local:8300"],
        "tls":{"defaults":{"ca_file":"/t/ca.crt","cert_file":"/t/tls.crt","key_file":"/t/tls.key"}},
        "seal_key_file":"/lictor/seal/seal.key","acl":{"enabled":true,"default_policy":"deny"},
        "login":{"kubernetes":{"config_file":"/lictor/login/kubernetes-login.json"}},
        "autopilot":{"cleanup_dead_servers":false},"leave_on_terminate":false}"#;
    std::fs::write(directory.path().join("server.json"), server).unwrap();
    std::fs::write(directory.path().join("acl.json"), r#"{"acl":{"tokens":{"initial_management":"u"}}}"#).unwrap();
    std::fs::write(directory.path().join("token"), "u").unwrap();
    let flags = Flags {
        config_paths: vec![directory.path().into()],
        data_dir: Some("/lictor/data".into()),
        node: Some("n-server-0".into()),
        advertise: Some("10.1.2.3".into()),
        advertise_server_address: Some("n-server-0.n-server.ns.svc.cluster.local:8300".into()),
        ..Flags::default()
    };
    let config = Config::load(&flags, &Host::default()).unwrap();
    assert_eq!(config.warnings, Vec::<String>::new());
    assert_eq!(config.addresses.https, ["0.0.0.0:8501".parse().unwrap()]);
    assert!(config.acl.enabled && !config.autopilot.cleanup_dead_servers && !config.leave_on_terminate);
    assert_eq!(config.kubernetes_login_file, Some(PathBuf::from("/lictor/login/kubernetes-login.json")));
}

#[test]
fn listener_may_use_unix_socket_and_address() {
    let config = load(&[
        LOOPBACK,
        "server = true",
        "addresses { http = \"127.0.0.1 unix:///run/lictor.sock\" https = \"unix:///run/tls.sock\" }",
        "ports { https = 8501 }\nunix_sockets { mode = \"0660\" user = \"root\" group = \"7\" }",
    ])
    .unwrap();
    assert_eq!(config.addresses.http, ["127.0.0.1:8500".parse().unwrap()]);
    assert!(config.addresses.https.is_empty());
    let [http, https] = ["/run/lictor.sock", "/run/tls.sock"].map(|path| vec![PathBuf::from(path)]);
    assert_eq!(config.addresses.sockets, Sockets { http, https, ..Sockets::default() });
    let expected = UnixSockets { mode: Some(0o660), user: Some(0), group: Some(7) };
    assert_eq!(config.unix_sockets, expected);
}

/// A server with HTTP only on a Unix socket once failed to start, because its gRPC port is enabled by default.
#[test]
fn shared_unix_socket_goes_to_http_and_fails_only_explicit_listeners() {
    let shared = "client_addr = \"unix:///run/lictor.sock\"\naddresses { dns = \"127.0.0.1\" }\nserver = true";
    let dev = Flags { dev: true, fragments: vec![shared.to_owned()], ..Flags::default() };
    for config in [load(&[LOOPBACK, shared]), Config::load(&dev, &host())] {
        let Addresses { grpc, grpc_tls, sockets, .. } = config.unwrap().addresses;
        assert!(grpc.is_empty() && grpc_tls.is_empty());
        assert_eq!(sockets, Sockets { http: vec![PathBuf::from("/run/lictor.sock")], ..Sockets::default() });
    }
    let text = errors(&[LOOPBACK, shared, "ports { grpc_tls = 8503 }"]);
    assert!(text.contains("client_addr \"unix:///run/lictor.sock\": only http, https, grpc and grpc_tls"), "{text}");
}

#[test]
fn gossip_accepts_templates_and_cidrs() {
    let config = load(&[
        LOOPBACK,
        "server = true\nserf_lan = \"{{ GetPrivateIP }}\"\nadvertise_addr_wan = \"{{ GetPrivateIP }}\"\n\
         serf_lan_allowed_cidrs = [\"10.0.0.0/8\"]\nserf_wan_allowed_cidrs = [\"10.0.0.0/8\", \"fd00::/8\"]\n\
         raft_snapshot_threshold = 100\nraft_trailing_logs = 7\nraft_snapshot_interval = \"20s\"",
    ])
    .unwrap();
    let (lan, wan) = (config.gossip.lan.unwrap(), config.gossip.wan.unwrap());
    assert_eq!((lan.bind.to_string(), wan.advertise.to_string()), ("10.0.0.7:8301".into(), "10.0.0.7:8302".into()));
    assert_eq!((config.gossip.allowed_lan.len(), config.gossip.allowed_wan.len()), (1, 2));
    assert_eq!(
        config.raft,
        RaftLog { snapshot_threshold: 100, trailing_logs: 7, snapshot_interval: Some(Duration::from_secs(20)) }
    );
    let client = load(&[LOOPBACK, "advertise_reconnect_timeout = \"15m\""]).unwrap();
    assert_eq!(client.gossip.advertised_reconnect_timeout, Some(Duration::from_secs(900)));
    for (fragment, part) in [
        ("serf_lan_allowed_cidrs = [\"10.0.0.0\"]", "serf_lan_allowed_cidrs: \"10.0.0.0\" is not a CIDR range"),
        ("server = true\nadvertise_reconnect_timeout = \"15m\"", "can only be used on a client"),
        ("raft_snapshot_threshold = 1", "must be at least 16 entries"),
        ("raft_snapshot_interval = \"1ms\"", "raft_snapshot_interval 1ms must be between 5ms and 24h0m0s"),
        ("serf_wan = \"{{ GetPrivateIP\"", "unterminated template"),
    ] {
        let text = errors(&[LOOPBACK, fragment]);
        assert!(text.contains(part), "{fragment}: {text}");
    }
}

#[test]
fn node_advertises_tagged_address_per_family() {
    let tagged = |fragment: &str| {
        let tagged = load(&[LOOPBACK, fragment]).unwrap().addresses.tagged;
        tagged.into_iter().map(|(purpose, address)| format!("{purpose} {address}")).collect::<Vec<_>>()
    };
    assert_eq!(tagged(""), ["lan 127.0.0.1", "lan_ipv4 127.0.0.1", "wan 127.0.0.1", "wan_ipv4 127.0.0.1"]);
    let both = "advertise_addr = \"10.0.0.1\"\nadvertise_addr_ipv6 = \"fd00::1\"\nadvertise_addr_wan = \"2001:db8::1\"\n\
                advertise_addr_wan_ipv4 = \"192.0.2.1\"";
    assert_eq!(
        tagged(both),
        [
            "lan 10.0.0.1",
            "lan_ipv4 10.0.0.1",
            "lan_ipv6 fd00::1",
            "wan 2001:db8::1",
            "wan_ipv4 192.0.2.1",
            "wan_ipv6 2001:db8::1"
        ]
    );
    let text = errors(&[LOOPBACK, "advertise_addr_ipv6 = \"10.0.0.1\""]);
    assert!(text.contains("advertise_addr_ipv6 must be an ipv6 address"), "{text}");
}

#[test]
fn node_meta_follows_catalog_rules() {
    for (fragment, part) in [
        ("node_meta { \"a b\" = \"c\" }", "node_meta invalid: Couldn't load metadata pair ('a b', 'c')"),
        ("node_meta { \"consul-x\" = \"c\" }", "Key prefix 'consul-' is reserved for internal use"),
        (&format!("node_meta {{ a = \"{}\" }}", "x".repeat(513)), "Value is too long (limit: 512 characters)"),
    ] {
        let text = errors(&[LOOPBACK, fragment]);
        assert!(text.contains(part), "{fragment}: {text}");
    }
}

#[test]
fn arbitrary_input_never_crashes_loader() {
    use lictor_fuzz::random::{one_of, random_cases};
    const PIECES: [&str; 34] = [
        "{",
        "}",
        "[",
        "]",
        "(",
        ")",
        "=",
        ":",
        ",",
        "\n",
        "\"",
        "\\",
        "a",
        "ports",
        "service",
        "check",
        "\"x\"",
        "\"${x}\"",
        "\"\\u00e9\"",
        "1",
        "-1",
        "1e9",
        "0x10",
        "true",
        "<<EOT\n",
        "EOT\n",
        "<<-E\n",
        "E",
        "# c\n",
        "// c\n",
        "/*",
        "*/",
        "\u{feff}",
        "ü",
    ];
    let (mut taken, mut refused) = (0, 0);
    random_cases(20_000, |rng| {
        let text: String = (0..rng.below(40)).map(|_| format!("{} ", one_of(rng, &PIECES))).collect();
        match hcl::parse(&text) {
            Ok(_) => taken += 1,
            Err(problem) => {
                assert!(!problem.is_empty(), "{text:?}");
                refused += 1;
            }
        }
        // Deep nesting must not overflow the stack.
        let deep = one_of(rng, &["{a=", "[", "(", "a {"]).repeat(rng.below(3000) as usize);
        assert!(deep.is_empty() || hcl::parse(&deep).is_err(), "{}", deep.len());
    });
    assert!(taken > 100 && refused > 1000, "{taken} and {refused}");
}

#[test]
fn request_limits_have_consul_defaults() {
    let limits = |fragment: &str| load(&[LOOPBACK, fragment]).unwrap().limits.requests;
    assert_eq!(limits(""), RequestLimits { mode: LimitMode::Disabled, read_rate: None, write_rate: None });
    assert_eq!(
        limits(r#"limits { request_limits { mode = "enforcing" read_rate = 500 write_rate = -1 } }"#),
        RequestLimits { mode: LimitMode::Enforcing, read_rate: Some(500.0), write_rate: None }
    );
    let head = |fragment: &str| load(&[LOOPBACK, fragment]).unwrap().http.head_bytes_max;
    assert_eq!(head(""), 32 * 1024);
    assert_eq!(head("http_config { max_header_bytes = 65536 }"), 65_536);
    assert_eq!(head("http_config { max_header_bytes = 1048576 }"), 256 * 1024);
}

#[test]
fn limits_watches_and_http_config_are_parsed_and_validated() {
    let config = load(&[
        LOOPBACK,
        r#"
        limits { rpc_rate = 0.5 rpc_max_burst = 7 }
        default_query_time = "20s"
        max_query_time = "40s"
        http_config {
            response_headers { X-Own = "yes" }
            block_endpoints = ["/v1/agent/self"]
            allow_write_http_from = ["10.0.0.0/8"]
            use_cache = true
        }
        watches = [{ type = "nodes" args = ["/bin/true"] }]
        "#,
    ])
    .unwrap();
    assert_eq!((config.limits.rpc_rate, config.limits.rpc_max_burst), (Some(0.5), 7));
    assert_eq!((config.limits.default_query_time.as_secs(), config.limits.max_query_time.as_secs()), (20, 40));
    assert_eq!((config.http.response_headers.len(), config.http.allow_write_from.len()), (1, 1));
    assert_eq!(config.watches[0].args, ["/bin/true"]);
    let others = r#"session_ttl_min = "5s"
        reconnect_timeout = "9h"
        disable_coordinates = true
        translate_wan_addrs = true
        discovery_max_stale = "3s"
        locality { region = "eu" zone = "eu-1" }"#;
    let others = load(&[LOOPBACK, others]).unwrap();
    assert_eq!((others.session_ttl_min.as_secs(), others.gossip.reconnect_timeout.as_secs()), (5, 9 * 3600));
    assert!(
        others.disable_coordinates && others.translate_wan_addresses && others.ignored.is_empty(),
        "{:?}",
        others.ignored
    );
    assert_eq!(others.limits.discovery_max_stale.as_secs(), 3);
    assert_eq!(others.locality.map(|it| (it.region, it.zone)), Some(("eu".into(), "eu-1".into())));
    let unlimited = load(&[LOOPBACK, "limits { rpc_rate = -1 }"]).unwrap();
    assert_eq!(unlimited.limits.rpc_rate, None);
    for (fragment, message) in [
        (r#"watches = [{ type = "foo" args = ["x"] }]"#, "Unsupported watch type: foo"),
        (r#"max_query_time = "24h""#, "max_query_time 24h0m0s must be between 1s and 1h0m0s"),
        (r#"http_config { allow_write_http_from = ["10.0.0.0"] }"#, "is not a CIDR range"),
        (r#"http_config { response_headers { "a b" = "c" } }"#, "invalid header name or value"),
        (r#"limits { rpc_rate = "fast" }"#, "a number, or -1 for no limit"),
        (r#"limits { request_limits { mode = "strict" } }"#, "\"disabled\", \"permissive\" or \"enforcing\""),
        (r#"session_ttl_min = "1ms""#, "session_ttl_min 1ms must be between 1s and 24h0m0s"),
        (r#"locality { zone = "eu-1" }"#, "zone cannot be set without region"),
    ] {
        let text = errors(&[LOOPBACK, fragment]);
        assert!(text.contains(message), "{fragment}: {text}");
    }
}

#[test]
fn gossip_is_enabled_and_encrypted_by_default() {
    let config = load(&[LOOPBACK]).unwrap();
    assert_eq!(config.gossip.lan.map(|pool| pool.bind.to_string()).as_deref(), Some("127.0.0.1:8301"));
    assert!(config.gossip.wan.is_none() && !config.gossip.is_encrypted());
    let server = load(&[LOOPBACK, "server = true bootstrap = true"]).unwrap();
    assert_eq!(server.gossip.wan.map(|pool| pool.advertise.to_string()).as_deref(), Some("127.0.0.1:8302"));
    let beyond = r#"data_dir = "/data" login_token_file = "/token" tls { defaults { ca_file = "/ca.crt" } }"#;
    assert!(load(&[beyond]).unwrap().gossip.is_encrypted());
    let off = load(&[beyond, "encrypt = \"off\""]).unwrap();
    assert!(!off.gossip.is_encrypted());
    assert!(off.warnings.iter().any(|it| it.contains("read and forge gossip")), "{:?}", off.warnings);
    assert!(load(&[LOOPBACK, "ports { serf_lan = -1 }"]).unwrap().gossip.lan.is_none());
}

#[test]
fn gossip_keys_are_parsed_and_validated() {
    let config = load(&[
        LOOPBACK,
        r#"
        server = true
        bootstrap = true
        encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
        encrypt_verify_incoming = false
        serf_lan = "127.0.0.2"
        advertise_addr_wan = "127.0.0.3"
        gossip_lan { probe_interval = "2s" gossip_nodes = 5 }
        reconnect_timeout = "9h"
        retry_join_wan = ["other"]
        rejoin_after_leave = true
        "#,
    ])
    .unwrap();
    let (lan, wan) = (config.gossip.lan.unwrap(), config.gossip.wan.unwrap());
    assert_eq!(
        (lan.bind.to_string().as_str(), wan.advertise.to_string().as_str()),
        ("127.0.0.2:8301", "127.0.0.3:8302")
    );
    assert_eq!((lan.timing.probe_interval, lan.timing.gossip_nodes), (Duration::from_secs(2), 5));
    assert_eq!(lan.timing.reconnect_timeout, Duration::from_secs(9 * 3600));
    assert!(config.gossip.is_encrypted() && !config.gossip.verify_incoming && config.gossip.rejoin_after_leave);
    assert!(!format!("{config:?}").contains("pUqJ"), "the key is redacted");

    let text = errors(&[
        LOOPBACK,
        r#"
        server = true
        ports { serf_wan = -1 }
        encrypt = "c2hvcnQ="
        serf_wan = "here"
        gossip_lan { gossip_nodes = 0 }
        reconnect_timeout = "1h"
        retry_join_wan = ["provider=aws"]
        "#,
    ]);
    for message in [
        "encrypt is not a valid gossip key",
        "serf_wan \"here\"",
        "gossip_lan.gossip_nodes",
        "at least 8 hours",
        "cloud auto-join",
    ] {
        assert!(text.contains(message), "{message}: {text}");
    }
    let without_pool = errors(&[LOOPBACK, r#"server = true ports { serf_wan = -1 } retry_join_wan = ["a"]"#]);
    assert!(without_pool.contains("only servers join the WAN pool"), "{without_pool}");
    assert!(!text.contains("c2hvcnQ="), "{text}");
    let client = load(&[LOOPBACK, "retry_join_wan = [\"other\"]"]).unwrap();
    assert!(client.warnings.iter().any(|it| it.contains("retry_join_wan")), "{:?}", client.warnings);
}

#[test]
fn invalid_bootstrap_config_entry_fails_startup() {
    let entry = r#"config_entries { bootstrap { kind = "mesh" tls { incoming { cipher_suites = ["TLS_NULL"] } } } }"#;
    let text = errors(&[LOOPBACK, entry]);
    assert!(text.contains("config_entries.bootstrap[0]") && text.contains("cipher suite found for TLS_NULL"), "{text}");
}
