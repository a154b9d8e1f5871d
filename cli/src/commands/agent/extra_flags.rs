//! Less common Consul agent flags. Each maps to a configuration key, which documents its effect or why it is ignored.

use clap::Args;
use serde_json::Value;

use crate::arguments::go_bool;

/// Less common agent flags.
#[derive(Args, Default)]
pub(super) struct ExtraFlags {
    /// Run without certificates, keys and ACLs on any address, as Consul does by default (Lictor extension). All agents
    /// of a cluster need it. Can also be set with LICTOR_INSECURE.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    pub(super) insecure: Option<bool>,
    /// Allow HTTP writes only from this network. May be specified multiple times.
    #[arg(long, value_name = "CIDR")]
    allow_write_http_from: Vec<String>,
    /// Network that Serf LAN members may have addresses in. May be specified multiple times.
    #[arg(long, value_name = "CIDR")]
    serf_lan_allowed_cidrs: Vec<String>,
    /// Network that Serf WAN members may have addresses in. May be specified multiple times.
    #[arg(long, value_name = "CIDR")]
    serf_wan_allowed_cidrs: Vec<String>,
    /// Time to wait between WAN join attempts.
    #[arg(long, value_name = "DURATION")]
    retry_interval_wan: Option<String>,
    /// Maximum number of WAN join attempts, or 0 to retry indefinitely.
    #[arg(long, value_name = "COUNT")]
    retry_max_wan: Option<u32>,
    /// Default wait time of a blocking query.
    #[arg(long, value_name = "DURATION")]
    default_query_time: Option<String>,
    /// Maximum wait time of a blocking query.
    #[arg(long, value_name = "DURATION")]
    max_query_time: Option<String>,
    /// Maximum size of stored health check output.
    #[arg(long = "check_output_max_size", value_name = "BYTES")]
    check_output_max_size: Option<u32>,
    /// Reload the configuration when its files change.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    auto_reload_config: Option<bool>,
    /// File to write logs to, in addition to stdout.
    #[arg(long, value_name = "FILE")]
    log_file: Option<String>,
    /// Rotate the log file when it reaches this size.
    #[arg(long, value_name = "BYTES")]
    log_rotate_bytes: Option<u64>,
    /// Rotate the log file when it reaches this age.
    #[arg(long, value_name = "DURATION")]
    log_rotate_duration: Option<String>,
    /// Number of rotated log files to keep: 0 for all, -1 for none.
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true)]
    log_rotate_max_files: Option<i64>,
    /// Also log to syslog.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    syslog: Option<bool>,
    /// Ignored: the protocol version is negotiated automatically.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    protocol: Option<i64>,
    /// Ignored: there is only one Raft protocol version.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    raft_protocol: Option<i64>,
    /// Run as a read replica: a server that replicates the log and serves reads, but never votes.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    read_replica: Option<bool>,
    /// Alias of -read-replica.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    non_voting_server: Option<bool>,
    /// Ignored: use `-retry-join-wan DATACENTER@HOST:PORT`.
    #[arg(long, value_name = "ADDRESS")]
    primary_gateway: Vec<String>,
    /// Ignored: network segments are a Consul Enterprise feature.
    #[arg(long, value_name = "NAME")]
    segment: Option<String>,
    /// URL path of the web UI. Defaults to /ui/.
    #[arg(long, value_name = "PATH")]
    ui_content_path: Option<String>,
    /// Ignored: the web UI is embedded in the binary.
    #[arg(long, value_name = "DIRECTORY")]
    ui_dir: Option<String>,
}

impl ExtraFlags {
    /// Returns the configuration keys that the flags set.
    pub(super) fn into_keys(self) -> Vec<(&'static str, Value)> {
        let texts = |values: Vec<String>| (!values.is_empty()).then(|| Value::from(values));
        let keys = [
            ("insecure", self.insecure.map(Value::from)),
            ("http_config.allow_write_http_from", texts(self.allow_write_http_from)),
            ("serf_lan_allowed_cidrs", texts(self.serf_lan_allowed_cidrs)),
            ("serf_wan_allowed_cidrs", texts(self.serf_wan_allowed_cidrs)),
            ("retry_interval_wan", self.retry_interval_wan.map(Value::from)),
            ("retry_max_wan", self.retry_max_wan.map(Value::from)),
            ("default_query_time", self.default_query_time.map(Value::from)),
            ("max_query_time", self.max_query_time.map(Value::from)),
            ("check_output_max_size", self.check_output_max_size.map(Value::from)),
            ("auto_reload_config", self.auto_reload_config.map(Value::from)),
            ("log_file", self.log_file.map(Value::from)),
            ("log_rotate_bytes", self.log_rotate_bytes.map(Value::from)),
            ("log_rotate_duration", self.log_rotate_duration.map(Value::from)),
            ("log_rotate_max_files", self.log_rotate_max_files.map(Value::from)),
            ("enable_syslog", self.syslog.map(Value::from)),
            ("protocol", self.protocol.map(Value::from)),
            ("raft_protocol", self.raft_protocol.map(Value::from)),
            ("read_replica", self.read_replica.map(Value::from)),
            ("non_voting_server", self.non_voting_server.map(Value::from)),
            ("primary_gateways", texts(self.primary_gateway)),
            ("segment", self.segment.filter(|name| !name.is_empty()).map(Value::from)),
            ("ui_config.content_path", self.ui_content_path.map(Value::from)),
            ("ui_config.dir", self.ui_dir.map(Value::from)),
        ];
        keys.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
    }
}
