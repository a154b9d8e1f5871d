//! Timeouts and size limits: `performance`, `limits`, `http_config` and `ui_config`.

use std::time::Duration;

use crate::merged::Keys;
use crate::{HttpConfig, LimitMode, Limits, Performance, RequestLimits, UiConfig};

/// Upper bound for `kv_max_value_size`: a value plus overhead must fit in one RPC message.
const KV_VALUE_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Lower bound for the blocking query time settings.
const QUERY_TIME_MIN: Duration = Duration::from_secs(1);
/// Upper bound: each blocking query holds a connection and a watch.
const QUERY_TIME_MAX: Duration = Duration::from_secs(3600);
/// Default request header limit. An 8 KiB key takes 24 KiB when percent-encoded.
const HEAD_BYTES: usize = 32 * 1024;
/// Default TLS handshake timeout, as in Consul.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// Default connections per client address on the server port. Consul's 100 assumes one client per machine. Here every
/// pod is a client, and a machine's pods may share an address.
const RPC_CONNECTIONS: u32 = 1_000;
/// Less would not fit the headers of an ordinary request.
const HEAD_BYTES_MIN: usize = 4 * 1024;
/// A connection may buffer twice this amount, so larger settings (Consul's default is 1 MiB) are clamped.
const HEAD_BYTES_MAX: usize = 256 * 1024;

pub(crate) fn performance(keys: &mut Keys<'_>) -> Performance {
    let raft_multiplier = keys.count("performance.raft_multiplier").unwrap_or(1);
    if !(1..=10).contains(&raft_multiplier) {
        keys.invalid(format!("performance.raft_multiplier cannot be {raft_multiplier}. Must be between 1 and 10"));
    }
    Performance {
        raft_multiplier,
        rpc_hold_timeout: keys.duration("performance.rpc_hold_timeout").unwrap_or(Duration::from_secs(7)),
        leave_drain_time: keys.duration("performance.leave_drain_time").unwrap_or(Duration::from_secs(5)),
    }
}

pub(crate) fn limits(keys: &mut Keys<'_>) -> Limits {
    let kv_max_value_size = keys.count("limits.kv_max_value_size").unwrap_or(512 * 1024);
    if u64::from(kv_max_value_size) > KV_VALUE_BYTES_MAX {
        keys.invalid(format!(
            "limits.kv_max_value_size {kv_max_value_size} exceeds the maximum of {KV_VALUE_BYTES_MAX}"
        ));
    }
    let txn_max_req_len = keys.count("limits.txn_max_req_len").unwrap_or(512 * 1024);
    if u64::from(txn_max_req_len) > KV_VALUE_BYTES_MAX {
        keys.invalid(format!("limits.txn_max_req_len {txn_max_req_len} exceeds the maximum of {KV_VALUE_BYTES_MAX}"));
    }
    // Zero selects the default: a handshake without a timeout could hold its connection slot forever.
    let handshake = |key: &str| keys.duration(key).filter(|limit| !limit.is_zero()).unwrap_or(HANDSHAKE_LIMIT);
    Limits {
        https_handshake_timeout: handshake("limits.https_handshake_timeout"),
        rpc_handshake_timeout: handshake("limits.rpc_handshake_timeout"),
        rpc_max_conns_per_client: keys.limit("limits.rpc_max_conns_per_client").unwrap_or(RPC_CONNECTIONS) as usize,
        rpc_client_timeout: keys.duration("limits.rpc_client_timeout").filter(|limit| !limit.is_zero()),
        http_max_conns_per_client: keys.limit("limits.http_max_conns_per_client").unwrap_or(200) as usize,
        kv_max_value_size: kv_max_value_size as usize,
        txn_max_req_len: txn_max_req_len as usize,
        rpc_rate: keys.number("limits.rpc_rate").filter(|rate| *rate >= 0.0),
        rpc_max_burst: keys.count("limits.rpc_max_burst").filter(|burst| *burst > 0).unwrap_or(1000),
        default_query_time: query_time(keys, "default_query_time", 300),
        max_query_time: query_time(keys, "max_query_time", 600),
        discovery_max_stale: keys.duration("discovery_max_stale").unwrap_or_default(),
        requests: request_limits(keys),
    }
}

fn request_limits(keys: &mut Keys<'_>) -> RequestLimits {
    let mode = match keys.text("limits.request_limits.mode").as_deref() {
        None | Some("" | "disabled") => LimitMode::Disabled,
        Some("permissive") => LimitMode::Permissive,
        Some("enforcing") => LimitMode::Enforcing,
        Some(other) => {
            keys.invalid(format!(
                "limits.request_limits.mode {other:?} must be \"disabled\", \"permissive\" or \"enforcing\""
            ));
            LimitMode::Disabled
        }
    };
    let rate = |key: &str| keys.number(key).filter(|rate| *rate >= 0.0);
    let (read_rate, write_rate) = (rate("limits.request_limits.read_rate"), rate("limits.request_limits.write_rate"));
    RequestLimits { mode, read_rate, write_rate }
}

fn query_time(keys: &mut Keys<'_>, key: &str, seconds: u64) -> Duration {
    let time = keys.duration(key).filter(|time| !time.is_zero()).unwrap_or(Duration::from_secs(seconds));
    if time < QUERY_TIME_MIN || time > QUERY_TIME_MAX {
        keys.invalid(format!(
            "{key} {} must be between {} and {}",
            lictor_types::duration::format(time),
            lictor_types::duration::format(QUERY_TIME_MIN),
            lictor_types::duration::format(QUERY_TIME_MAX)
        ));
    }
    time
}

pub(crate) fn http_config(keys: &mut Keys<'_>, dev: bool) -> HttpConfig {
    let mut response_headers = Vec::new();
    for (name, value) in keys.text_map("http_config.response_headers") {
        match (name.parse(), value.parse()) {
            (Ok(name), Ok(value)) => response_headers.push((name, value)),
            _ => keys.invalid(format!("http_config.response_headers: {name:?} has an invalid header name or value")),
        }
    }
    let allow_write_from = keys.blocks("http_config.allow_write_http_from");
    let block_endpoints = keys.texts("http_config.block_endpoints");
    let head_bytes = keys.count("http_config.max_header_bytes").filter(|bytes| *bytes > 0);
    let head_bytes = head_bytes.map_or(HEAD_BYTES, |bytes| bytes as usize);
    let head_bytes_max = head_bytes.clamp(HEAD_BYTES_MIN, HEAD_BYTES_MAX);
    if head_bytes != head_bytes_max {
        keys.warnings.push(format!(
            "http_config.max_header_bytes = {head_bytes} is outside the range {HEAD_BYTES_MIN} to \
             {HEAD_BYTES_MAX}; using {head_bytes_max}"
        ));
    }
    let unprintable_paths = keys.flag("disable_http_unprintable_char_filter").unwrap_or_default();
    let ui = ui_config(keys, dev);
    let use_cache = keys.flag("http_config.use_cache").unwrap_or(true);
    HttpConfig { response_headers, block_endpoints, allow_write_from, unprintable_paths, head_bytes_max, use_cache, ui }
}

/// Reads `ui_config`. As in Consul, `-dev` enables the UI. The path and dashboard are validated even if it is disabled.
fn ui_config(keys: &mut Keys<'_>, dev: bool) -> Option<UiConfig> {
    let path = keys.text("ui_config.content_path").unwrap_or_default();
    let path = path.trim_matches('/');
    let content_path = if path.is_empty() { "/ui/".to_owned() } else { format!("/{path}/") };
    let is_plain = path.chars().all(|it| it.is_ascii_alphanumeric() || matches!(it, '-' | '_' | '/'));
    if !is_plain || content_path.starts_with("/v1/") || content_path.contains("//") {
        keys.invalid(format!(
            "ui_config.content_path {path:?} must be a path of letters, digits, '-' and '_' outside /v1/, such as \
             \"/ui/\""
        ));
    }
    let service_dashboard = keys.text_map("ui_config.dashboard_url_templates").remove("service");
    if service_dashboard.as_ref().is_some_and(|url| !url.starts_with("http://") && !url.starts_with("https://")) {
        keys.invalid("ui_config.dashboard_url_templates: service must begin with http:// or https://".into());
    }
    keys.flag("ui_config.enabled").unwrap_or(dev).then_some(UiConfig { content_path, service_dashboard })
}
