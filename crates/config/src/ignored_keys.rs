//! Consul configuration keys that are accepted but have no effect, so that existing files load unchanged.

/// Whether an ignored key causes a warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The key is harmless to ignore and causes no warning.
    Quiet,
    /// Users may rely on the key, so the agent warns at every start.
    Warn,
}

/// A key that is accepted but has no effect.
#[derive(Clone, Copy, Debug)]
pub struct IgnoredKeyRule {
    /// The key's dotted path. Covers all keys nested under it.
    pub key: &'static str,
    /// Whether the key causes a warning.
    pub notice: Notice,
    /// Why the key has no effect. Shown in warnings and in the configuration reference.
    pub reason: &'static str,
    /// The JSON value that matches Lictor's behaviour and is therefore not reported. Empty if there is none.
    pub anyway: &'static str,
}

impl IgnoredKeyRule {
    /// Sets the value that matches Lictor's behaviour.
    const fn unless(self, value: &'static str) -> Self {
        Self { anyway: value, ..self }
    }
}

const fn quiet(key: &'static str, reason: &'static str) -> IgnoredKeyRule {
    IgnoredKeyRule { key, notice: Notice::Quiet, reason, anyway: "" }
}

const fn warn(key: &'static str, reason: &'static str) -> IgnoredKeyRule {
    IgnoredKeyRule { key, notice: Notice::Warn, reason, anyway: "" }
}

/// The reason for the keys that distribute client certificates in Consul.
const BY_LOGIN: &str = "clients obtain certificates by logging in, which every server supports: save the output of \
                        `lictor join-token create` in the client's login_token_file; a token created with -reusable \
                        can be shared by all machines of one image";

const ONLY_LOOPBACK: &str =
    "the certificate of a login names only localhost, 127.0.0.1 and ::1: for other names, set cert_file and key_file";

const GATEWAY_FEDERATION: &str = "set federation.through_mesh_gateways, and list the gateways in retry_join_wan";

const FIXED_TIMEOUTS: &str = "the HTTP timeouts are fixed, and never end a blocking query";

const INTERNAL: &str = "this is an internal setting of Consul";

const NOT_CACHED: &str =
    "the agent queries a server for every request and uses its cached result only when no server responds";

/// All ignored keys.
pub const WITHOUT_EFFECT: &[IgnoredKeyRule] = &[
    quiet("$schema", "only editors use it"),
    quiet("acl.disabled_ttl", INTERNAL),
    quiet("acl.enable_token_replication", "global tokens are always valid in every datacenter").unless("true"),
    quiet("acl.msp_disable_bootstrap", "this is a Consul Enterprise setting"),
    quiet("acl.policy_ttl", NOT_CACHED),
    quiet("acl.role_ttl", NOT_CACHED),
    quiet("acl.token_ttl", NOT_CACHED),
    quiet("acl.tokens.managed_service_provider", "this is a Consul Enterprise setting"),
    quiet("acl_disabled_ttl", INTERNAL),
    quiet("acl_enforce_version_8", "only the current ACL rules are supported"),
    quiet("acl_ttl", NOT_CACHED),
    quiet("ae_interval", "the anti-entropy interval scales with the cluster size"),
    warn("audit", "set audit_log instead"),
    warn("auto_config", BY_LOGIN).unless("{\"enabled\":false}"),
    warn("auto_encrypt.allow_tls", BY_LOGIN).unless("false"),
    warn("auto_encrypt.dns_san", ONLY_LOOPBACK).unless("[]"),
    warn("auto_encrypt.ip_san", ONLY_LOOPBACK).unless("[]"),
    quiet("autopilot.disable_upgrade_migration", "this is a Consul Enterprise setting"),
    quiet("autopilot.upgrade_version_tag", "this is a Consul Enterprise setting"),
    quiet("build_date", "build information comes from the binary; Consul's test harness sets this key"),
    quiet("cache", NOT_CACHED),
    quiet("check_deregister_interval_min", "the minimum is fixed at one minute"),
    quiet("cloud", "HCP integration is not supported"),
    warn("connect.enable_mesh_gateway_wan_federation", GATEWAY_FEDERATION).unless("false"),
    quiet("connect.enable_serverless_plugin", "the serverless plugin is not supported"),
    quiet("connect.test_ca_leaf_root_change_spread", "only Consul's own tests use it"),
    warn("connect.virtual_ip_cidr_v4", "virtual IPs are always in 240.0.0.0/4").unless("\"240.0.0.0/4\""),
    warn("connect.virtual_ip_cidr_v6", "virtual IPs are always IPv4"),
    quiet("consul", INTERNAL),
    quiet("disable_anonymous_signature", "Lictor sends no usage data"),
    quiet("disable_kv_key_validation", "keys may contain any character").unless("true"),
    quiet("disable_remote_exec", "remote execution is not supported").unless("true"),
    quiet("disable_update_check", "Lictor never checks for updates"),
    quiet("dns_config.prefer_namespace", "namespaces are not supported"),
    quiet("enable_central_service_config", "central service configuration is always merged for requests that need it"),
    quiet("enable_debug", "profiling endpoints are not supported").unless("false"),
    quiet("experiments", "Lictor has no experimental features"),
    quiet("federation_state_anti_entropy_sync_interval", GATEWAY_FEDERATION),
    warn("http_config.idle_timeout", FIXED_TIMEOUTS),
    warn("http_config.read_header_timeout", FIXED_TIMEOUTS),
    warn("http_config.read_timeout", FIXED_TIMEOUTS),
    warn("http_config.write_timeout", FIXED_TIMEOUTS),
    quiet("license_path", "Lictor needs no license file"),
    quiet("partition", "this is a Consul Enterprise setting"),
    quiet("peering.test_allow_peer_registrations", "only a peer's stream writes its services"),
    quiet("performance.enable_xds_load_balancing", "xDS streams are never rebalanced").unless("false"),
    quiet("performance.grpc_keepalive_interval", "idle gRPC connections are closed after a fixed timeout"),
    quiet("performance.grpc_keepalive_timeout", "idle gRPC connections are closed after a fixed timeout"),
    warn("primary_gateways", GATEWAY_FEDERATION).unless("[]"),
    quiet("ports.proxy_max_port", "managed proxies are not supported"),
    quiet("ports.proxy_min_port", "managed proxies are not supported"),
    quiet("primary_gateways_interval", GATEWAY_FEDERATION),
    quiet("protocol", "agents negotiate the protocol version automatically"),
    quiet("raft_boltdb", "Lictor has a single Raft log store"),
    quiet("raft_logstore", "Lictor has a single Raft log store"),
    quiet("raft_prevote_disabled", "Raft pre-vote is always enabled").unless("false"),
    quiet("raft_protocol", "Lictor has a single Raft protocol version"),
    quiet("reporting", "Lictor sends no usage data"),
    quiet("revision", "build information comes from the binary; Consul's test harness sets this key"),
    quiet("rpc", "only Consul's own tests use it"),
    quiet("segment", "this is a Consul Enterprise setting"),
    quiet("segment_limit", INTERNAL),
    quiet("segment_name_limit", INTERNAL),
    quiet("segments", "network segments are a Consul Enterprise feature; Consul's test harness writes an empty list"),
    quiet("server_name", "server certificates are verified by datacenter name"),
    quiet(
        "server_rejoin_age_max",
        "a server that was offline for a long time catches up, or is rejected if it was removed",
    ),
    quiet("snapshot_agent", "this is a Consul Enterprise setting"),
    quiet("sync_coordinate_interval_min", "the coordinate update interval scales with the cluster size"),
    quiet("sync_coordinate_rate_target", "the coordinate update interval scales with the cluster size"),
    quiet("tagged_addresses", "tagged addresses are derived from the advertise_addr keys"),
    quiet("telemetry.circonus_api_app", "Circonus is not supported"),
    warn("telemetry.circonus_api_token", "Circonus is not supported: set statsd_address, or scrape with Prometheus"),
    quiet("telemetry.circonus_api_url", "Circonus is not supported"),
    quiet("telemetry.circonus_broker_id", "Circonus is not supported"),
    quiet("telemetry.circonus_broker_select_tag", "Circonus is not supported"),
    quiet("telemetry.circonus_check_display_name", "Circonus is not supported"),
    quiet("telemetry.circonus_check_force_metric_activation", "Circonus is not supported"),
    quiet("telemetry.circonus_check_id", "Circonus is not supported"),
    quiet("telemetry.circonus_check_instance_id", "Circonus is not supported"),
    quiet("telemetry.circonus_check_search_tag", "Circonus is not supported"),
    quiet("telemetry.circonus_check_tags", "Circonus is not supported"),
    quiet("telemetry.circonus_submission_interval", "Circonus is not supported"),
    warn(
        "telemetry.circonus_submission_url",
        "Circonus is not supported: set statsd_address, or scrape with Prometheus",
    ),
    quiet("telemetry.disable_compat_1.9", "the metric names deprecated in Consul 1.9 are never emitted"),
    quiet("telemetry.disable_per_tenancy_usage_metrics", "namespaces and partitions are not supported"),
    quiet("telemetry.enable_host_metrics", "host information is available at /v1/agent/host"),
    quiet("telemetry.enable_service_metrics", "service metrics are always enabled"),
    quiet("telemetry.prometheus_retention_time", "Prometheus metrics are always enabled"),
    quiet("telemetry.retry_failed_connection", "unreachable metrics sinks are always retried"),
    warn(
        "telemetry.statsite_address",
        "the statsite sink is not supported: set statsd_address, which statsite also accepts",
    ),
    quiet("tls.defaults.use_auto_cert", BY_LOGIN).unless("false"),
    quiet("tls.defaults.verify_outgoing", "agents always verify each other with mTLS").unless("true"),
    quiet("tls.defaults.verify_server_hostname", "server names are always verified").unless("true"),
    quiet(
        "tls.grpc.use_auto_cert",
        "servers present their own certificate; on clients, set auto_encrypt.tls, or cert_file and key_file in tls.grpc",
    )
    .unless("false"),
    quiet("tls.grpc.verify_outgoing", "agents always verify each other with mTLS").unless("true"),
    quiet("tls.grpc.verify_server_hostname", "server names are always verified").unless("true"),
    quiet("tls.https.use_auto_cert", "set auto_encrypt.tls, or cert_file and key_file in tls.https").unless("false"),
    quiet("tls.https.verify_outgoing", "agents always verify each other with mTLS").unless("true"),
    quiet("tls.https.verify_server_hostname", "server names are always verified").unless("true"),
    quiet("tls.internal_rpc.tls_cipher_suites", "internal RPC always uses TLS 1.3"),
    quiet("tls.internal_rpc.tls_min_version", "internal RPC always uses TLS 1.3"),
    quiet("tls.internal_rpc.use_auto_cert", BY_LOGIN).unless("false"),
    quiet("tls.internal_rpc.verify_incoming", "agents always verify each other with mTLS").unless("true"),
    quiet("tls.internal_rpc.verify_outgoing", "agents always verify each other with mTLS").unless("true"),
    quiet("tls.internal_rpc.verify_server_hostname", "server names are always verified").unless("true"),
    quiet("tls_prefer_server_cipher_suites", "only strong cipher suites are enabled, so their order does not matter"),
    quiet("ui_config.dir", "the web UI is built into the binary"),
    quiet("ui_config.hcp_enabled", "HCP integration is not supported"),
    quiet("ui_config.metrics_provider", "the web UI shows no metrics; link to dashboards with dashboard_url_templates"),
    quiet(
        "ui_config.metrics_provider_files",
        "the web UI shows no metrics; link to dashboards with dashboard_url_templates",
    ),
    quiet(
        "ui_config.metrics_provider_options_json",
        "the web UI shows no metrics; link to dashboards with dashboard_url_templates",
    ),
    quiet("ui_config.metrics_proxy", "the web UI shows no metrics; link to dashboards with dashboard_url_templates"),
    quiet("use_streaming_backend", "watches always use blocking queries"),
    quiet("version", "build information comes from the binary; Consul's test harness sets this key"),
    quiet("version_metadata", "build information comes from the binary; Consul's test harness sets this key"),
    quiet("version_prerelease", "build information comes from the binary; Consul's test harness sets this key"),
    quiet("xds", "xDS updates are not rate limited"),
];
