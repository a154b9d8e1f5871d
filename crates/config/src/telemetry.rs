//! The `telemetry` block: metric names, filters and sinks.

use lictor_runtime::metrics::{Dialect, PrefixFilter};

use crate::join::check_address;
use crate::merged::Keys;

/// Metric names, filters and sinks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Telemetry {
    /// Prefix of every metric name.
    pub metrics_prefix: String,
    /// Whether gauge names omit the node name. Defaults to true, which dashboards expect.
    pub disable_hostname: bool,
    /// Selects the metrics that are emitted.
    pub filter: PrefixFilter,
    /// UDP sinks, each with its `host:port` and protocol.
    pub listeners: Vec<(String, Dialect)>,
}

pub(crate) fn telemetry(keys: &mut Keys<'_>) -> Telemetry {
    let mut rules = Vec::new();
    for rule in keys.texts("telemetry.prefix_filter") {
        match rule.split_at_checked(1) {
            Some(("+", beginning)) => rules.push((beginning.to_owned(), true)),
            Some(("-", beginning)) => rules.push((beginning.to_owned(), false)),
            // Like Consul, warn and keep the other rules.
            _ => keys.warnings.push(format!("Filter rule must begin with either '+' or '-': {rule:?}")),
        }
    }
    let mut listeners = Vec::new();
    let tags = keys.texts("telemetry.dogstatsd_tags");
    for (key, dialect) in
        [("telemetry.statsd_address", Dialect::Statsd), ("telemetry.dogstatsd_addr", Dialect::DogStatsd(tags))]
    {
        let Some(address) = keys.text(key) else { continue };
        if address.starts_with("unix://") {
            keys.warnings.push(format!("{key} has no effect: Unix sockets are not supported; use the sink's UDP port"));
            continue;
        }

        // As in Go, an address without a host is local.
        let address = if address.starts_with(':') && !address.starts_with("::") {
            format!("127.0.0.1{address}")
        } else {
            address
        };
        match check_address(key, &address, "127.0.0.1:8125") {
            Ok(()) => listeners.push((address, dialect)),
            Err(problem) => keys.invalid(problem),
        }
    }
    Telemetry {
        metrics_prefix: keys.text("telemetry.metrics_prefix").unwrap_or_else(|| "consul".into()),
        disable_hostname: keys.flag("telemetry.disable_hostname").unwrap_or(true),
        filter: PrefixFilter::new(rules, keys.flag("telemetry.filter_default").unwrap_or(true)),
        listeners,
    }
}
