//! Proxy metrics and their Prometheus text encoding.

pub(crate) mod peers;
pub(crate) mod targets;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::io::connections::Connections;
use crate::io::copy::Traffic;
use crate::telemetry::access_log;
use peers::Peers;
use targets::{ReportTargets, TargetGauges};

/// Counters for one direction (inbound or outbound), shared by its listeners.
#[derive(Default)]
pub struct Counters {
    /// Connections proxied.
    pub(crate) carried: AtomicU64,
    /// Connections proxied without mTLS, in transparent mode.
    pub plaintext: AtomicU64,
    /// Connections rejected because the certificate or the intentions were not loaded.
    pub(crate) closed: AtomicU64,
    /// Connections rejected at a connection or memory limit.
    pub full: AtomicU64,
    /// Inbound connections whose handshake failed or timed out.
    pub(crate) handshake_failed: AtomicU64,
    /// Connections denied by intentions, new and open ones.
    pub denied: AtomicU64,
    /// Connections whose far end (application or instance) could not be reached.
    pub unreachable: AtomicU64,
    /// Connections of an HTTP service that were proxied as TCP. They count as carried too.
    pub(crate) not_http: AtomicU64,
    /// mTLS handshakes that succeeded, and that failed.
    pub(crate) handshakes: [AtomicU64; 2],
    /// Bytes proxied.
    pub traffic: Traffic,
    /// The size of the address table. Outbound in transparent mode only, and otherwise 0.
    pub addresses: AtomicU64,
    /// Request metrics.
    pub(crate) peers: Peers,
    upstreams: Mutex<Vec<Weak<dyn ReportTargets>>>,
}

/// All metrics of one proxy. Clones share them.
#[derive(Clone)]
#[non_exhaustive]
pub struct Metrics {
    /// Traffic to the application.
    pub inbound: DirectionMetrics,
    /// Traffic from the application.
    pub outbound: DirectionMetrics,
}

/// The metrics of one direction.
#[derive(Clone)]
#[non_exhaustive]
pub struct DirectionMetrics {
    /// Its counters.
    pub counters: Arc<Counters>,
    /// Its open connections, and their limit.
    pub connections: Connections,
}

/// Prometheus text under construction. Each family's samples stay together, after its `TYPE` line.
#[derive(Default)]
struct Exposition(BTreeMap<&'static str, String>);

/// Increments `counter`.
#[inline]
pub fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Metrics {
    /// Metrics at zero, for a proxy with these limits on its open connections.
    pub fn new(inbound_limit: usize, outbound_limit: usize) -> Self {
        let direction =
            |limit| DirectionMetrics { counters: Arc::default(), connections: Connections::limited_to(limit) };
        Self { inbound: direction(inbound_limit), outbound: direction(outbound_limit) }
    }

    /// The metrics in Prometheus text format.
    pub fn render(&self) -> String {
        let mut out = Exposition::default();
        for (direction, DirectionMetrics { counters, connections }) in
            [("inbound", &self.inbound), ("outbound", &self.outbound)]
        {
            counters.render(direction, &mut out);
            out.gauge("lictor_sidecar_connections_open", &[("direction", direction)], connections.open() as u64);
        }
        out.counter("lictor_sidecar_access_log_dropped_total", &[], access_log::DROPPED.load(Ordering::Relaxed));
        out.finish()
    }
}

impl Counters {
    /// Counts the outcome of an mTLS handshake.
    pub(crate) fn count_handshake(&self, has_succeeded: bool) {
        count(&self.handshakes[usize::from(!has_succeeded)]);
    }

    /// Reports the instances and pools of `upstream` for as long as it exists.
    pub(crate) fn observe<T: ReportTargets + 'static>(&self, upstream: &Arc<T>) {
        let mut upstreams = self.upstreams.lock();
        upstreams.retain(|it| it.strong_count() > 0);
        upstreams.push(Arc::<T>::downgrade(upstream));
    }

    fn render(&self, direction: &str, out: &mut Exposition) {
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let direction_and = |name, value| [("direction", direction), (name, value)];
        for (outcome, counter) in [
            ("carried", &self.carried),
            ("plaintext", &self.plaintext),
            ("closed", &self.closed),
            ("full", &self.full),
            ("handshake_failed", &self.handshake_failed),
            ("denied", &self.denied),
            ("unreachable", &self.unreachable),
        ] {
            out.counter("lictor_sidecar_connections_total", &direction_and("outcome", outcome), value(counter));
        }
        out.counter("lictor_sidecar_connections_not_http_total", &[("direction", direction)], value(&self.not_http));
        for (outcome, counter) in ["succeeded", "failed"].into_iter().zip(&self.handshakes) {
            out.counter("lictor_sidecar_handshakes_total", &direction_and("outcome", outcome), value(counter));
        }
        for (way, counter) in [("forth", &self.traffic.forth), ("back", &self.traffic.back)] {
            out.counter("lictor_sidecar_bytes_total", &direction_and("way", way), value(counter));
        }
        if let rows @ 1.. = value(&self.addresses) {
            out.gauge("lictor_sidecar_address_table_rows", &[], rows);
        }
        self.peers.render(direction, out);
        let upstreams: Vec<_> = self.upstreams.lock().iter().filter_map(Weak::upgrade).collect();
        let mut targets = TargetGauges::default();
        upstreams.iter().for_each(|upstream| upstream.report(&mut targets));
        targets.render(out);
    }
}

impl Exposition {
    fn counter(&mut self, name: &'static str, labels: &[(&str, &str)], value: u64) {
        sample(self.family(name, "counter"), name, labels, &value);
    }

    fn gauge(&mut self, name: &'static str, labels: &[(&str, &str)], value: u64) {
        sample(self.family(name, "gauge"), name, labels, &value);
    }

    /// `buckets` has each upper bound in seconds with the count of that bucket alone. The last bound is infinite.
    fn histogram(&mut self, name: &'static str, labels: &[(&str, &str)], buckets: &[(f64, u64)], sum: Duration) {
        let (text, mut total) = (self.family(name, "histogram"), 0);
        for (bound, count) in buckets {
            total += count;
            let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".into() };
            sample(text, &format!("{name}_bucket"), &[labels, &[("le", &bound)]].concat(), &total);
        }
        sample(text, &format!("{name}_sum"), labels, &sum.as_secs_f64());
        sample(text, &format!("{name}_count"), labels, &total);
    }

    fn family(&mut self, name: &'static str, kind: &str) -> &mut String {
        self.0.entry(name).or_insert_with(|| format!("# TYPE {name} {kind}\n"))
    }

    fn finish(self) -> String {
        self.0.into_values().collect()
    }
}

fn sample(text: &mut String, name: &str, labels: &[(&str, &str)], value: &dyn std::fmt::Display) {
    let escaped = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let labels: Vec<_> = labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
    let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
    // Writing to a String cannot fail.
    let _ = writeln!(text, "{name}{labels} {value}");
}
