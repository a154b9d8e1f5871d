//! Counts the calls between each local service and each peer, for Prometheus, the servers' summaries and taps.
//!
//! Invariants
//! - Edges are bounded, and fewer of them have series of their own. No call is lost at either bound: it counts for the
//!   overflow peer.
//! - A call enters exactly one summary.
//! - The ports of an edge share its series, and count apart only in summaries and in the series of [`ports`].
//! - So do the hosts outside the cluster. A host is never a label.

mod connection;
mod ports;
mod series;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::StatusCode;
use lictor_runtime::metrics::prometheus::Encoder;
use lictor_types::traffic::{
    AVOIDED_MAX, CalledPort, Counts, Direction, Edge, HOSTS_MAX, Histogram, OTHER_PEERS, SUMMARY_EDGES_MAX,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::peers::{Class, OTHER, Peer, Peers, RETENTION};
use crate::head::Head;
use crate::io::copy::Traffic;
use crate::telemetry::otlp::OpenSpan;
use crate::telemetry::tap::Tap;
use crate::telemetry::{Call, HttpCall};
pub use connection::{OpenConnection, Rejection};
use ports::{PortCalls, Ports};
use series::ConnectionSeries;

/// The most edges of one direction, so that both directions fit into one summary.
const EDGES_MAX: usize = 500;
/// The most edges of one direction that have connection series of their own.
const EXPORTED_MAX: usize = 100;
/// The most ports of one edge. The calls at further ones count without a port.
const EDGE_PORTS_MAX: usize = 16;

/// The edges of one direction.
#[derive(Default)]
pub(crate) struct Edges {
    /// By edge and `peer` label, which differs from the peer's name for a subset.
    entries: Mutex<BTreeMap<(Edge, String), Entry>>,
    peers: Arc<Peers>,
    ports: Ports,
    pub(crate) tap: Arc<Tap>,
}

struct Entry {
    metrics: Arc<EdgeMetrics>,
    /// The same edge at each port.
    at_ports: Vec<Arc<EdgeMetrics>>,
    /// The same edge to each host.
    at_hosts: Vec<Arc<EdgeMetrics>>,
    /// Whether the connection series are its own, and not those of the overflow peer.
    is_exported: bool,
    /// Since when nothing has referred to the edge.
    unused_since: Option<Instant>,
}

/// The metrics of one edge.
pub struct EdgeMetrics {
    edge: Edge,
    label: String,
    /// The counts for the next summary, except for `unreported_bytes`.
    unreported: Mutex<Unreported>,
    /// The bytes of TCP connections for the next summary.
    unreported_bytes: Traffic,
    series: Arc<ConnectionSeries>,
    port_calls: Option<Arc<PortCalls>>,
    /// Set by the first request, so that a TCP peer has no request series.
    requests: OnceLock<Arc<Peer>>,
    peers: Arc<Peers>,
    tap: Arc<Tap>,
}

#[derive(Default)]
struct Unreported {
    counts: Counts,
    latency: Option<Box<[u64; Histogram::BUCKETS]>>,
}

/// How a call counts in a summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallResult {
    Succeeded,
    Denied,
    Failed,
    /// It failed before any instance saw it.
    Unreached,
    /// The caller's proxy timed it out, which the destination sees as a cancellation.
    TimedOut,
}

/// A request that has ended.
pub(crate) struct FinishedRequest<'a> {
    pub(crate) head: &'a Head,
    pub(crate) peer_address: &'a dyn Display,
    pub(crate) class: Class,
    /// The Gateway API route that has matched.
    pub(crate) route: Option<&'a Arc<str>>,
    pub(crate) result: CallResult,
    pub(crate) is_audited: bool,
    pub(crate) duration: Duration,
    /// Body bytes from the caller, and to it.
    pub(crate) bytes: (u64, u64),
}

impl Edges {
    /// An empty table whose calls go to `tap`.
    pub(super) fn with(tap: Arc<Tap>) -> Self {
        Self { tap, ..Self::default() }
    }

    /// The metrics of `edge`, whose series have `label` as their peer.
    pub(crate) fn get(&self, mut edge: Edge, label: &str) -> Arc<EdgeMetrics> {
        edge.peer.make_ascii_lowercase();
        let port = edge.port.take();
        let host = edge.host.take();
        let (key, mut entries) = ((edge, label.to_ascii_lowercase()), self.entries.lock());
        let part_of = |entry: &mut Entry| match host {
            Some(host) => self.at_host(entry, host),
            None => self.at_port(entry, port),
        };
        if let Some(entry) = entries.get_mut(&key) {
            return part_of(entry);
        }

        prune(&mut entries);
        if key.1 != OTHER && entries.values().filter(|it| it.is_exported).count() < EXPORTED_MAX {
            return part_of(self.insert(&mut entries, key, None));
        }

        let mut overflow = key.0.clone();
        overflow.peer = OTHER_PEERS.into();
        let overflow = self.at_port(self.insert(&mut entries, (overflow, OTHER.into()), None), None);
        if entries.len() >= EDGES_MAX {
            return overflow;
        }
        part_of(self.insert(&mut entries, key, Some(&overflow.series)))
    }

    /// The metrics of `entry` to `host`. The entry then counts as used.
    fn at_host(&self, entry: &mut Entry, mut host: String) -> Arc<EdgeMetrics> {
        entry.unused_since = None;
        let find = |entry: &Entry, host: &str| {
            entry.at_hosts.iter().find(|metrics| metrics.edge.host.as_deref() == Some(host)).cloned()
        };

        if entry.at_hosts.len() >= HOSTS_MAX && find(entry, &host).is_none() {
            OTHER_PEERS.clone_into(&mut host);
        }
        if let Some(existing) = find(entry, &host) {
            return existing;
        }

        let mut edge = entry.metrics.edge.clone();
        edge.host = Some(host);
        let metrics = self.new_metrics(edge, &entry.metrics.label, Arc::clone(&entry.metrics.series));
        entry.at_hosts.push(Arc::clone(&metrics));
        metrics
    }

    /// The metrics of `entry` at `port`. The entry then counts as used.
    fn at_port(&self, entry: &mut Entry, port: Option<CalledPort>) -> Arc<EdgeMetrics> {
        entry.unused_since = None;
        if let Some(existing) = entry.all().find(|metrics| metrics.edge.port == port) {
            return Arc::clone(existing);
        }
        if entry.at_ports.len() >= EDGE_PORTS_MAX {
            return Arc::clone(&entry.metrics);
        }

        let mut edge = entry.metrics.edge.clone();
        edge.port = port;
        let metrics = self.new_metrics(edge, &entry.metrics.label, Arc::clone(&entry.metrics.series));
        entry.at_ports.push(Arc::clone(&metrics));
        metrics
    }

    /// Adds the counts since the last call to `summary`.
    pub(crate) fn take_counts(&self, summary: &mut BTreeMap<Edge, Counts>) {
        let mut entries = self.entries.lock();
        // Before the counts are taken: nothing adds to these afterwards, so they can make room for other hosts.
        let hosts = entries.values().flat_map(|entry| &entry.at_hosts);
        let unused = Vec::from_iter(hosts.filter(|metrics| Arc::strong_count(metrics) == 1).map(Arc::as_ptr));

        let mut taken = Vec::new();
        for metrics in entries.values().flat_map(Entry::all) {
            let Unreported { mut counts, latency } = std::mem::take(&mut *metrics.unreported.lock());
            counts.request_bytes += metrics.unreported_bytes.forth.swap(0, Ordering::Relaxed);
            counts.response_bytes += metrics.unreported_bytes.back.swap(0, Ordering::Relaxed);
            if let Some(buckets) = latency {
                counts.latency = Histogram::from_buckets(*buckets);
            }
            if !counts.is_empty() {
                taken.push((metrics.edge.clone(), counts));
            }
        }

        for entry in entries.values_mut() {
            entry.at_hosts.retain(|metrics| !unused.contains(&Arc::as_ptr(metrics)));
        }

        // Without their ports and with their hosts merged, all edges fit into a summary.
        let has_room = taken.len() <= EDGES_MAX;
        for (mut edge, counts) in taken {
            edge.port = edge.port.filter(|_| has_room);
            edge.host = edge.host.map(|host| if has_room { host } else { OTHER_PEERS.to_owned() });
            summary.entry(edge).or_default().add(&counts);
        }
        prune(&mut entries);
    }

    /// Whether any edge has a call in progress.
    pub(super) fn has_open_call(&self) -> bool {
        self.entries.lock().values().flat_map(Entry::all).any(|metrics| metrics.has_open_call())
    }

    /// Adds the samples of `direction`.
    pub(super) fn render(&self, direction: &str, out: &mut Encoder) {
        let mut entries = self.entries.lock();
        prune(&mut entries);
        for ((edge, label), entry) in entries.iter().filter(|(_, entry)| entry.is_exported) {
            entry.metrics.series.render(direction, edge, label, out);
        }
        drop(entries);
        self.peers.render(direction, out);
        self.ports.render(out);
    }

    /// The entry of `key`. A new one counts in the `shared` series, or else in its own.
    fn insert<'e>(
        &self,
        entries: &'e mut BTreeMap<(Edge, String), Entry>,
        key: (Edge, String),
        shared: Option<&Arc<ConnectionSeries>>,
    ) -> &'e mut Entry {
        entries.entry(key).or_insert_with_key(|(edge, label)| Entry {
            metrics: self.new_metrics(edge.clone(), label, shared.cloned().unwrap_or_default()),
            at_ports: Vec::new(),
            at_hosts: Vec::new(),
            is_exported: shared.is_none(),
            unused_since: None,
        })
    }

    fn new_metrics(&self, edge: Edge, label: &str, series: Arc<ConnectionSeries>) -> Arc<EdgeMetrics> {
        Arc::new(EdgeMetrics {
            port_calls: edge.port.and_then(|port| self.ports.get(&edge.service, port.number)),
            edge,
            label: label.to_owned(),
            unreported: Mutex::default(),
            unreported_bytes: Traffic::default(),
            series,
            requests: OnceLock::new(),
            peers: Arc::clone(&self.peers),
            tap: Arc::clone(&self.tap),
        })
    }
}

impl Entry {
    fn all(&self) -> impl Iterator<Item = &Arc<EdgeMetrics>> {
        std::iter::once(&self.metrics).chain(&self.at_ports).chain(&self.at_hosts)
    }
}

/// Removes the edges that nothing has referred to for [`RETENTION`].
fn prune(entries: &mut BTreeMap<(Edge, String), Entry>) {
    let now = Instant::now();
    entries.retain(|_, entry| {
        if entry.all().any(|metrics| Arc::strong_count(metrics) > 1) {
            return true;
        }

        // The request series have a retention of their own, which starts now.
        for metrics in entry.at_ports.iter_mut().chain([&mut entry.metrics]).filter_map(Arc::get_mut) {
            metrics.requests.take();
        }
        let is_shared = entry.is_exported && Arc::strong_count(&entry.metrics.series) > entry.all().count();
        is_shared || now - *entry.unused_since.get_or_insert(now) < RETENTION
    });
}

impl EdgeMetrics {
    /// Adds a successful request to the next summary only, as a simulated sidecar does.
    pub fn summarize_request(&self, duration: Duration) {
        self.unreported.lock().add_request(CallResult::Succeeded, Some(duration));
    }

    /// The request series.
    #[inline]
    pub(crate) fn requests(&self) -> &Peer {
        self.requests.get_or_init(|| self.peers.get(&self.edge.service, &self.label))
    }

    /// Counts the end of a request that [`Peer::opened`] has counted, and finishes its span.
    pub(crate) fn finish_request(&self, request: &FinishedRequest<'_>, span: Option<Box<OpenSpan>>) {
        let FinishedRequest { head, peer_address, class, route, result, is_audited, duration, bytes } = *request;
        self.requests().closed(class, route, duration);
        self.count_at_port(result);
        self.series.traffic.forth.fetch_add(bytes.0, Ordering::Relaxed);
        self.series.traffic.back.fetch_add(bytes.1, Ordering::Relaxed);
        {
            // Neither a denial nor the lifetime of a WebSocket says how fast the service responds.
            let has_latency = result != CallResult::Denied && class.0 != StatusCode::SWITCHING_PROTOCOLS;
            let mut unreported = self.unreported.lock();
            unreported.add_request(result, has_latency.then_some(duration));
            unreported.counts.request_bytes += bytes.0;
            unreported.counts.response_bytes += bytes.1;
        }
        self.record_address(peer_address);
        if is_audited {
            self.count_audited();
        }
        if span.is_none() && !self.tap.has_sessions() {
            return;
        }
        let call = Call {
            http: Some(HttpCall::of(head, class.0, class.1)),
            audited: is_audited,
            ..self.call(peer_address, (result, class.2), duration, bytes)
        };
        self.tap.publish(&call);
        if let Some(span) = span {
            span.finish(call, head);
        }
    }

    /// Names an avoided instance in `summary`, if that has calls of this edge or one is in progress.
    pub(crate) fn report_avoided(&self, address: &str, reason: &str, summary: &mut BTreeMap<Edge, Counts>) {
        // A stream counts only when it ends, so its edge may have no counts for hours.
        if summary.len() < SUMMARY_EDGES_MAX && !summary.contains_key(&self.edge) && self.has_open_call() {
            summary.insert(self.edge.clone(), Counts::default());
        }
        let Some(counts) = summary.get_mut(&self.edge) else { return };

        let avoided = counts.avoided.get_or_insert_default();
        if avoided.len() < AVOIDED_MAX {
            avoided.insert(address.to_owned(), reason.to_owned());
        }
    }

    /// Whether a request or a TCP connection is open. An idle HTTP connection is no call.
    fn has_open_call(&self) -> bool {
        match self.requests.get() {
            Some(requests) => requests.has_open(),
            None => self.series.open.load(Ordering::Relaxed) > 0,
        }
    }

    /// The peer's service.
    pub(crate) fn peer(&self) -> &str {
        &self.edge.peer
    }

    /// A peer without a name is known only by its address.
    fn record_address(&self, address: &dyn Display) {
        if self.edge.peer.is_empty()
            && let Ok(address) = address.to_string().parse::<SocketAddr>()
        {
            let counts = &mut self.unreported.lock().counts;
            match self.edge.direction {
                Direction::Inbound => counts.add_address(&address.ip().to_canonical()),
                Direction::Outbound => counts.add_address(&address),
            }
        }
    }

    #[inline]
    fn count_at_port(&self, result: CallResult) {
        if let Some(calls) = &self.port_calls {
            calls.count(result);
        }
    }

    fn count_audited(&self) {
        self.unreported.lock().counts.audited += 1;
        if self.series.audited.fetch_add(1, Ordering::Relaxed) == 0 && self.edge.direction == Direction::Inbound {
            let Edge { service, peer, .. } = &self.edge;
            tracing::info!(service, peer, "audit mode allows calls that the default policy denies");
        }
    }

    fn call(
        &self,
        peer_address: &dyn Display,
        (result, failure): (CallResult, &str),
        duration: Duration,
        (request_bytes, response_bytes): (u64, u64),
    ) -> Call {
        let Edge { service, direction, peer, is_mtls, port, host, .. } = self.edge.clone();
        let (source, destination) = if direction == Direction::Inbound { (peer, service) } else { (service, peer) };
        Call {
            direction,
            source,
            destination,
            peer_address: peer_address.to_string(),
            port: port.map(|port| port.number),
            host,
            is_mtls,
            failure: failure.into(),
            failed: result != CallResult::Succeeded,
            duration_micros: duration.as_micros() as u64,
            request_bytes,
            response_bytes,
            ..Call::default()
        }
    }
}

impl Unreported {
    fn add_request(&mut self, result: CallResult, latency: Option<Duration>) {
        self.counts.requests += 1;
        self.counts.failed_requests += u64::from(result.is_failure());
        result.count_cause(&mut self.counts);
        if let Some(latency) = latency {
            self.latency.get_or_insert_with(|| Box::new([0; Histogram::BUCKETS]))[Histogram::bucket(latency)] += 1;
        }
    }
}

impl CallResult {
    fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::Unreached | Self::TimedOut)
    }

    fn count_cause(self, counts: &mut Counts) {
        counts.denied += u64::from(self == Self::Denied);
        counts.unreached += u64::from(self == Self::Unreached);
        if self == Self::TimedOut {
            *counts.timed_out.get_or_insert(0) += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(edges: &Edges) -> Vec<String> {
        let mut out = Encoder::default();
        edges.render("inbound", &mut out);
        out.finish().lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn ports_count_apart_share_the_series_of_their_edge_and_fit_into_a_summary() {
        let edges = Edges::default();
        let summarize = |peers: usize| {
            for (peer, port) in (0..peers).flat_map(|peer| [(peer, 80), (peer, 9102)]) {
                let mut edge = Edge::new("web", Direction::Inbound, format!("caller-{peer}"), true);
                edge.port = Some(CalledPort::other(port));
                edges.get(edge.clone(), &edge.peer).reject(Rejection::Denied, &"");
            }
            let mut summary = BTreeMap::new();
            edges.take_counts(&mut summary);
            Vec::from_iter(summary.into_iter().map(|(edge, counts)| (edge.port.map(|port| port.number), counts.denied)))
        };

        assert_eq!(summarize(1), [(Some(80), 1), (Some(9102), 1)]);
        let totals = Vec::from_iter(samples(&edges).into_iter().filter(|line| line.contains("denied")));
        let labels = r#"direction="inbound",service="web",peer="caller-0",tls="true",outcome="denied""#;
        assert_eq!(
            totals,
            [
                &format!("lictor_sidecar_peer_connections_total{{{labels}}} 2"),
                r#"lictor_sidecar_port_calls_total{service="web",port="80",result="denied"} 1"#,
                r#"lictor_sidecar_port_calls_total{service="web",port="9102",result="denied"} 1"#,
            ]
        );
        assert_eq!(summarize(300), [(None, 2); 300]);

        for _ in 0..3 {
            tokio::time::advance(RETENTION).await;
            samples(&edges);
        }
        assert!(edges.entries.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn edges_and_series_are_bounded_lose_no_call_and_expire() {
        let edges = Edges::default();
        for peer in (0..2000).map(|at| format!("caller-{}", at % 1000)).chain([OTHER.to_owned()]) {
            edges.get(Edge::new("web", Direction::Inbound, &peer, true), &peer).reject(Rejection::Denied, &"");
        }
        let mut summary = BTreeMap::new();
        edges.take_counts(&mut summary);
        assert_eq!((summary.len(), summary.values().map(|it| it.denied).sum::<u64>()), (EDGES_MAX, 2001));
        assert_eq!(summary[&Edge::new("web", Direction::Inbound, "caller-400", true)].connections, 2);

        let all = samples(&edges);
        let totals: Vec<_> = all.iter().filter(|line| line.contains("peer_connections_total")).collect();
        let sum: u64 = totals.iter().map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum();
        assert_eq!((totals.len(), sum), (EXPORTED_MAX + 1, 2001));
        assert!(!all.iter().any(|line| line.contains("request")), "a TCP peer has no request series");

        summary.clear();
        edges.take_counts(&mut summary);
        assert!(summary.is_empty());
        for _ in 0..3 {
            tokio::time::advance(RETENTION).await;
            samples(&edges);
        }
        assert_eq!(samples(&edges), [""; 0]);
    }
}
