//! Proxy metrics and their Prometheus text encoding.

pub(crate) mod peers;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::access_log;
use crate::connections::Connections;
use crate::copy::Traffic;
use crate::upstream::Upstream;
use peers::Peers;

/// The most upstream targets whose instances and pools are reported.
const TARGETS_MAX: usize = 100;

/// Counters for one direction (inbound or outbound), shared by its listeners.
#[derive(Default)]
pub(crate) struct Counters {
    /// Connections proxied.
    pub(crate) carried: AtomicU64,
    /// Connections proxied without mTLS, in transparent mode.
    pub(crate) plaintext: AtomicU64,
    /// Connections rejected because the certificate or the intentions were not loaded.
    pub(crate) closed: AtomicU64,
    /// Connections rejected at a connection or memory limit.
    pub(crate) full: AtomicU64,
    /// Inbound connections whose handshake failed or timed out.
    pub(crate) handshake_failed: AtomicU64,
    /// Connections denied by intentions, new and open ones.
    pub(crate) denied: AtomicU64,
    /// Connections whose far end (application or instance) could not be reached.
    pub(crate) unreachable: AtomicU64,
    /// Connections of an HTTP service that were proxied as TCP. They count as carried too.
    pub(crate) not_http: AtomicU64,
    /// mTLS handshakes that succeeded, and that failed.
    pub(crate) handshakes: [AtomicU64; 2],
    /// Bytes proxied.
    pub(crate) traffic: Traffic,
    /// The size of the address table. Outbound in transparent mode only, and otherwise 0.
    pub(crate) addresses: AtomicU64,
    /// Request metrics.
    pub(crate) peers: Peers,
    upstreams: Mutex<Vec<Weak<Upstream>>>,
}

/// All metrics of one proxy.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) inbound: (Arc<Counters>, Connections),
    pub(crate) outbound: (Arc<Counters>, Connections),
}

/// Prometheus text under construction. Each family's samples stay together, after its `TYPE` line.
#[derive(Default)]
struct Exposition(BTreeMap<&'static str, String>);

/// Increments `counter`.
pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Metrics {
    /// The metrics in Prometheus text format.
    pub(crate) fn render(&self) -> String {
        let mut out = Exposition::default();
        for (direction, (counters, open)) in [("inbound", &self.inbound), ("outbound", &self.outbound)] {
            counters.render(direction, &mut out);
            out.gauge("lictor_sidecar_connections_open", &[("direction", direction)], open.open() as u64);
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
    pub(crate) fn observe(&self, upstream: &Arc<Upstream>) {
        let mut upstreams = self.upstreams.lock();
        upstreams.retain(|it| it.strong_count() > 0);
        upstreams.push(Arc::downgrade(upstream));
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
        self.render_targets(out);
    }

    fn render_targets(&self, out: &mut Exposition) {
        let upstreams: Vec<_> = self.upstreams.lock().iter().filter_map(Weak::upgrade).collect();
        let tables: Vec<_> = upstreams.iter().map(|upstream| upstream.tables()).collect();
        // Several backends and upstreams may lead to one target, and the backends of an upstream share its pools.
        let (mut instances, mut pools, now) = (BTreeMap::new(), BTreeMap::new(), Instant::now());
        for target in tables.iter().flat_map(|tables| tables.targets()) {
            let ejected = target.ejected(now);
            let of_peer = instances.entry(target.name.to_ascii_lowercase()).or_insert_with(BTreeMap::new);
            of_peer.insert(&target.id.datacenter, [target.size() - ejected, ejected, target.unhealthy]);
            let of_peer = pools.entry(target.name.to_ascii_lowercase()).or_insert_with(BTreeMap::new);
            of_peer.extend(target.pools().map(|pool| (Arc::as_ptr(pool), pool.counts())));
        }
        for ((peer, instances), pools) in instances.iter().zip(pools.values()).take(TARGETS_MAX) {
            for (at, state) in ["healthy", "ejected", "unhealthy"].into_iter().enumerate() {
                let total = instances.values().map(|counts| counts[at] as u64).sum();
                out.gauge("lictor_sidecar_instances", &[("peer", peer), ("state", state)], total);
            }
            for (at, state) in ["idle", "active"].into_iter().enumerate() {
                let total = pools.values().map(|counts| counts[at] as u64).sum();
                out.gauge("lictor_sidecar_pool_connections", &[("peer", peer), ("state", state)], total);
            }
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{instance, spiffe_id};

    #[test]
    fn each_family_is_contiguous_and_typed() {
        let side = || (Arc::<Counters>::default(), Connections::limited_to(1));
        let metrics = Metrics { inbound: side(), outbound: side() };
        let upstream = Arc::new(Upstream::new("db".parse().unwrap(), spiffe_id("db")));
        upstream.update(&[instance("db", "10.0.0.1:1"), instance("db", "10.0.0.2:1")]);
        metrics.outbound.0.observe(&upstream);
        for (counters, _) in [&metrics.inbound, &metrics.outbound] {
            count(&counters.denied);
            counters.peers.get("web", "a\"b").opened();
        }
        let (text, mut families) = (metrics.render(), Vec::new());
        for line in text.lines() {
            match line.strip_prefix("# TYPE ").and_then(|rest| rest.split(' ').next()) {
                Some(family) => families.push(family),
                None => assert!(line.starts_with(families.last().unwrap()), "{line}"),
            }
        }
        assert!(families.is_sorted_by(|one, next| one < next), "{families:?}");
        for line in [
            r#"lictor_sidecar_connections_total{direction="outbound",outcome="denied"} 1"#,
            r#"lictor_sidecar_requests_open{direction="inbound",service="web",peer="a\"b"} 1"#,
            r#"lictor_sidecar_instances{peer="db",state="healthy"} 2"#,
        ] {
            assert!(text.lines().any(|it| it == line), "{line} in\n{text}");
        }
        drop(upstream);
        assert!(!metrics.render().contains("peer=\"db\""));
    }
}
