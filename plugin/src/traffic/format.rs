//! The tables of `stat` and `edges`.

use std::time::Duration;

use lictor_types::namespaced::split;
use lictor_types::traffic::{AvoidedInstance, AvoidedRow, Reporter, Row, Table, Workload};

use super::{Kind, subject};
use crate::output::{some_of, table};

const NONE: &str = "-";

pub(super) fn stat(traffic: &Table, kind: Kind) -> String {
    let has_namespaces = traffic.rows.iter().filter_map(subject).any(|end| !end.namespace.is_empty());
    let instance = if has_namespaces { "POD" } else { "NODE" };
    let shown =
        [has_namespaces || kind == Kind::Namespaces, kind == Kind::Pods, kind != Kind::Namespaces, kind == Kind::Ports];
    let line = |names: [&str; 4], metrics: Vec<String>| {
        names
            .into_iter()
            .zip(shown)
            .filter(|(_, is_shown)| *is_shown)
            .map(|(it, _)| escaped(it))
            .chain(metrics)
            .collect()
    };
    let metrics = ["REQUESTS", "RPS", "SUCCESS", "P50", "P95", "P99", "CONNECTIONS", "MTLS"];
    let mut lines = vec![line(["NAMESPACE", instance, "SERVICE", "PORT"], metrics.map(str::to_owned).into())];
    for (row, end) in traffic.rows.iter().filter_map(|row| Some((row, subject(row)?))) {
        let namespace = if end.namespace.is_empty() { NONE } else { &end.namespace };
        lines.push(line([namespace, pod(end), &marked(short_name(end), end, row), &port(row)], metric_cells(row)));
    }
    table(&lines)
}

/// Services of `namespace` are shown without it.
pub(super) fn edges(traffic: &Table, namespace: Option<&str>) -> String {
    let head = ["SOURCE", "DESTINATION", "PORT", "SECURITY", "ALLOWED", "AUDITED", "DENIED", "FAILED", "LAST SEEN"];
    let lines = traffic.rows.iter().map(|row| {
        let [source, destination] = [&row.source, &row.destination]
            .map(|end| end.as_ref().map(|it| marked(&name(it, namespace), it, row)).unwrap_or_default());
        let metrics = &row.metrics;
        let is_egress = row.destination.as_ref().is_some_and(|end| !end.host.is_empty());
        // Within the mesh, only the destination's proxy knows the decisions.
        let has_decisions = is_egress || row.reporter == Reporter::Destination;
        let decided = |count: u64| if has_decisions { count.to_string() } else { NONE.into() };
        // The application's own TLS is not the mesh's to report.
        let security = match (is_egress, row.mtls_share > 0.0) {
            (true, _) => "egress",
            (false, true) => "mTLS",
            (false, false) => "plain text",
        };
        vec![
            source,
            destination,
            port(row),
            security.to_owned(),
            metrics.calls.saturating_sub(metrics.denied).saturating_sub(metrics.audited).to_string(),
            decided(metrics.audited),
            decided(metrics.denied),
            metrics.failed.to_string(),
            age(traffic.end.since(row.last_seen)),
        ]
    });
    table(&std::iter::once(head.map(str::to_owned).into()).chain(lines).collect::<Vec<_>>())
}

/// Names an avoided instance, the reason and the callers.
pub(crate) fn avoidance(row: &AvoidedRow, namespace: Option<&str>) -> String {
    let AvoidedInstance { address, node, reason, .. } = &row.instance;
    let instance = if node.is_empty() { address.clone() } else { format!("{node} ({address})") };
    let service = name(&row.destination, namespace);
    let callers = some_of(row.sources.iter().map(|source| name(source, namespace)));

    format!("instance {} of {service} is {}, and avoided by {callers}", escaped(&instance), escaped(reason))
}

/// A service as the user of `namespace` writes it.
pub(crate) fn name(end: &Workload, namespace: Option<&str>) -> String {
    match short_name(end) {
        short if short.len() < end.service.len() && namespace != Some(&end.namespace) => {
            escaped(&format!("{short}.{}", end.namespace))
        }
        short => escaped(short),
    }
}

/// A duration in its largest unit, as in kubectl's `AGE`.
pub(crate) fn age(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7200 => format!("{}m", seconds / 60),
        seconds => format!("{}h", seconds / 3600),
    }
}

/// The pod's name, or the node's on a machine.
pub(super) fn pod(end: &Workload) -> &str {
    end.node.rsplit_once('.').filter(|(_, namespace)| *namespace == end.namespace).map_or(&end.node, |(pod, _)| pod)
}

fn port(row: &Row) -> String {
    row.port.map_or_else(|| NONE.to_owned(), |port| port.number.to_string())
}

fn marked(name: &str, end: &Workload, row: &Row) -> String {
    if !end.host.is_empty() {
        escaped(&end.host)
    } else if end.service.is_empty() && !row.addresses.is_empty() {
        format!("({})", escaped(&some_of(&row.addresses)))
    } else if end.is_gateway {
        format!("{name} (gateway)")
    } else {
        name.to_owned()
    }
}

fn short_name(end: &Workload) -> &str {
    match split(&end.service) {
        _ if end.service.is_empty() => "(unknown)",
        Some((namespace, name)) if namespace == end.namespace => name,
        _ => &end.service,
    }
}

fn metric_cells(row: &Row) -> Vec<String> {
    let metrics = &row.metrics;
    let is_http = metrics.requests > 0;
    let cells = [
        is_http.then(|| metrics.requests.to_string()),
        is_http.then(|| format!("{:.1}", row.requests_per_second)),
        metrics.success_rate.map(percent),
        metrics.p50_millis.map(latency),
        metrics.p95_millis.map(latency),
        metrics.p99_millis.map(latency),
        Some(metrics.connections.to_string()),
        Some(percent(row.mtls_share)),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| NONE.to_owned())).into()
}

/// Never rounds up to 100%, which would hide a failure or a plain-text call.
fn percent(share: f64) -> String {
    if share >= 1.0 { "100%".to_owned() } else { format!("{:.1}%", (share * 100.0).min(99.9)) }
}

fn latency(millis: f64) -> String {
    match millis {
        ..10.0 => format!("{millis:.1}ms"),
        ..1000.0 => format!("{millis:.0}ms"),
        _ => format!("{:.1}s", millis / 1000.0),
    }
}

/// Proxies choose the names of their peers, and `--watch` prints them itself.
fn escaped(name: &str) -> String {
    name.escape_debug().to_string()
}
