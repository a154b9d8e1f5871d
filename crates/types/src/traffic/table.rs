//! Recent traffic as the HTTP API returns it: grouped, with rates and percentiles.
//!
//! Invariant
//! - Both proxies of a call report it, and it counts once.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::avoided::{self, AvoidedRow};
use super::{
    CalledPort, Counts, Direction, Edge, Gap, OTHER_PEERS, Observation, ObservedEdge, REPORT_INTERVAL, STEP, Workload,
};
use crate::Timestamp;

/// What a row stands for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupBy {
    /// A source, a destination, and whether the calls used mTLS.
    #[default]
    Edge,
    /// A destination service.
    Service,
    /// A destination namespace.
    Namespace,
    /// A destination node.
    Node,
    /// A source service.
    SourceService,
    /// A source namespace.
    SourceNamespace,
    /// A source node.
    SourceNode,
}

/// Whose counts a row has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Reporter {
    /// The callers' proxies, which do not know why a call was denied.
    #[default]
    Source,
    /// The destination's proxies, which have verified the callers' identity.
    Destination,
}

/// The response of `GET /v1/internal/traffic`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Table {
    /// The start of the window.
    pub start: Timestamp,
    /// Its end.
    pub end: Timestamp,
    /// When the servers began to keep traffic. In a new datacenter that is after the start.
    pub observed_since: Timestamp,
    /// The distance between the points of a series.
    pub step_seconds: u64,
    /// What is missing. Empty if the window is complete.
    pub gaps: Vec<Gap>,
    /// Ordered by destination, then source.
    pub rows: Vec<Row>,
    /// The instances that callers avoid at the window's end.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub avoided: Vec<AvoidedRow>,
}

/// The calls of one group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Row {
    /// The callers. `None` if the row has all of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Workload>,
    /// The destination. `None` if the row has all of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination: Option<Workload>,
    /// `Destination` if that side reported any of the calls.
    pub reporter: Reporter,
    /// The totals of the window.
    #[serde(flatten)]
    pub metrics: Metrics,
    /// The share of the calls that used mTLS.
    #[serde(rename = "MTLSShare")]
    pub mtls_share: f64,
    /// The average over the window, or since the servers began to keep traffic.
    pub requests_per_second: f64,
    /// Likewise.
    pub connections_per_second: f64,
    /// When the last summary with these calls arrived.
    pub last_seen: Timestamp,
    /// One point for each complete step of the window, if the query requests them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub series: Vec<Point>,
    /// The first few addresses of the end that has no name.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub addresses: BTreeSet<String>,
    /// The called port, if rows are split by port and the destination has reported it.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<CalledPort>,
}

/// The calls of one step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Point {
    /// The start of the step.
    pub time: Timestamp,
    /// Its totals.
    #[serde(flatten)]
    pub metrics: Metrics,
}

/// Totals and percentiles. The fields that [`Counts`] also has mean the same.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Metrics {
    /// The requests of HTTP edges and the connections of TCP edges.
    pub calls: u64,
    /// The calls that failed.
    pub failed: u64,
    /// The calls that were denied.
    pub denied: u64,
    /// The calls that only audit mode allowed.
    pub audited: u64,
    /// The share of the calls that neither failed nor were denied. `None` without calls.
    pub success_rate: Option<f64>,
    /// HTTP requests.
    pub requests: u64,
    /// Connections opened.
    pub connections: u64,
    /// Bytes from the source to the destination.
    pub request_bytes: u64,
    /// Bytes from the destination to the source.
    pub response_bytes: u64,
    /// The median latency of the requests.
    pub p50_millis: Option<f64>,
    /// The 95th percentile.
    pub p95_millis: Option<f64>,
    /// The 99th percentile.
    pub p99_millis: Option<f64>,
}

impl GroupBy {
    /// Each grouping with its name in the API.
    pub const ALL: [(&str, Self); 7] = [
        ("edge", Self::Edge),
        ("service", Self::Service),
        ("namespace", Self::Namespace),
        ("node", Self::Node),
        ("source-service", Self::SourceService),
        ("source-namespace", Self::SourceNamespace),
        ("source-node", Self::SourceNode),
    ];

    /// The side whose reports alone count: only a node's own proxy knows the node.
    pub fn node_side(self) -> Option<Direction> {
        match self {
            Self::Node => Some(Direction::Inbound),
            Self::SourceNode => Some(Direction::Outbound),
            _ => None,
        }
    }

    fn key(self, observed: &ObservedEdge) -> (Option<Workload>, Option<Workload>, bool) {
        let (source, destination) = observed.ends();
        let namespace = |end: Workload| Workload { namespace: end.namespace, ..Workload::default() };
        match self {
            Self::Edge => (Some(destination), Some(source), observed.edge.is_mtls),
            Self::Service | Self::Node => (Some(destination), None, false),
            Self::Namespace => (Some(namespace(destination)), None, false),
            Self::SourceService | Self::SourceNode => (None, Some(source), false),
            Self::SourceNamespace => (None, Some(namespace(source)), false),
        }
    }
}

impl Table {
    /// Groups the edges of `observation`.
    pub fn of(observation: Observation, group_by: GroupBy) -> Self {
        Self::group(observation, group_by, |_| None)
    }

    /// Like [`Table::of`], with a row for each called port.
    #[doc(hidden)]
    pub fn by_port(observation: Observation, group_by: GroupBy) -> Self {
        let mut received = BTreeMap::<_, BTreeSet<_>>::new();
        for edge in observation.edges.iter().map(|observed| &observed.edge) {
            if edge.direction == Direction::Inbound {
                received.entry((edge.peer.clone(), edge.service.clone())).or_default().insert(edge.port);
            }
        }

        Self::group(observation, group_by, |edge| match edge.direction {
            Direction::Inbound => edge.port,
            // A caller reports no port, so its unreached calls get one only if the pair has no other.
            Direction::Outbound => {
                let ports = received.get(&(edge.service.clone(), edge.peer.clone()));
                *ports.filter(|ports| ports.len() == 1)?.first()?
            }
        })
    }

    fn group(observation: Observation, group_by: GroupBy, port_of: impl Fn(&Edge) -> Option<CalledPort>) -> Self {
        let Observation { start, current_step, now, observed_since, ref edges, .. } = observation;
        let is_inbound = |it: &&ObservedEdge| it.edge.direction == Direction::Inbound;
        let received: BTreeSet<_> =
            edges.iter().filter(is_inbound).map(|it| (&*it.edge.peer, &*it.edge.service, it.edge.is_mtls)).collect();
        let is_received = |edge: &Edge| {
            [&*edge.service, OTHER_PEERS].iter().any(|source| received.contains(&(*source, &*edge.peer, edge.is_mtls)))
        };
        let mut groups = BTreeMap::<_, Group>::new();
        for observed in edges {
            let edge = &observed.edge;
            let key = || (group_by.key(observed), port_of(edge));

            match group_by.node_side() {
                Some(side) if side != edge.direction => {}
                // The destination has reported these calls, except for what only the caller can know.
                None if !is_inbound(&observed) && is_received(edge) => {
                    if observed.counts.unreached > 0 {
                        groups.entry(key()).or_default().add(&only_unreached(observed));
                    }
                    if observed.counts.timed_out.is_some() {
                        groups.entry(key()).or_default().add_timeouts(observed);
                    }
                }
                _ => groups.entry(key()).or_default().add(observed),
            }
        }

        let steps = (start.0..current_step.0).step_by(STEP.as_millis() as usize).map(Timestamp);
        // One span for all rows, so that equal counts give equal rates.
        let seconds = now.since(start.max(observed_since)).max(REPORT_INTERVAL).as_secs_f64();
        let rows = groups.into_iter().map(|(((destination, source, _), port), mut group)| {
            let counts = &mut group.total.counts;
            let is_unnamed = |end: &Workload| *end == Workload::default() || !end.host.is_empty();
            let has_unnamed_end = source.iter().chain(&destination).any(is_unnamed);
            Row {
                source,
                destination,
                port,
                requests_per_second: counts.requests as f64 / seconds,
                connections_per_second: counts.connections as f64 / seconds,
                addresses: counts.addresses.take().filter(|_| has_unnamed_end).unwrap_or_default(),
                ..group.into_row(steps.clone())
            }
        });
        let rows = rows.collect();
        let avoided = avoided::rows(edges);
        Self { start, end: now, observed_since, step_seconds: STEP.as_secs(), rows, avoided, gaps: observation.gaps }
    }
}

/// The part of a caller's counts that the destination cannot have reported.
fn only_unreached(observed: &ObservedEdge) -> ObservedEdge {
    let part = |counts: &Counts| match counts.unreached {
        count if counts.requests > 0 => Counts { requests: count, failed_requests: count, ..Counts::default() },
        count => Counts { connections: count, failed_connections: count, ..Counts::default() },
    };
    ObservedEdge {
        counts: part(&observed.counts),
        current_requests: 0,
        current_connections: 0,
        series: observed.series.iter().map(|(start, counts)| (*start, part(counts))).collect(),
        ..observed.clone()
    }
}

#[derive(Default)]
struct Group {
    total: Sum,
    mtls_calls: u64,
    has_plain_text: bool,
    row: Row,
    series: BTreeMap<Timestamp, Sum>,
}

/// Counts of several edges, some of which count requests as calls, and some connections.
#[derive(Default)]
struct Sum {
    counts: Counts,
    calls: u64,
    failed: u64,
}

impl Group {
    fn add(&mut self, observed: &ObservedEdge) {
        let calls = self.total.add(&observed.counts);
        if observed.edge.is_mtls {
            self.mtls_calls = self.mtls_calls.saturating_add(calls);
        }
        self.has_plain_text |= !observed.edge.is_mtls;
        if observed.edge.direction == Direction::Inbound {
            self.row.reporter = Reporter::Destination;
        }
        self.row.last_seen = self.row.last_seen.max(observed.last_seen);
        for (start, counts) in &observed.series {
            self.series.entry(*start).or_default().add(counts);
        }
    }

    /// Counts the timeouts of a caller as failures of calls that the destination reports.
    fn add_timeouts(&mut self, observed: &ObservedEdge) {
        self.total.add_timeouts(&observed.counts);
        for (start, counts) in &observed.series {
            self.series.entry(*start).or_default().add_timeouts(counts);
        }

        self.has_plain_text |= !observed.edge.is_mtls;
        self.row.last_seen = self.row.last_seen.max(observed.last_seen);
    }

    fn into_row(self, steps: impl Iterator<Item = Timestamp>) -> Row {
        let mtls_share = match self.total.calls {
            // A connection that was opened before the window has only bytes in it.
            0 => f64::from(u8::from(!self.has_plain_text)),
            calls => self.mtls_calls as f64 / calls as f64,
        };
        let point = |time| Point { time, metrics: self.series.get(&time).map(Sum::metrics).unwrap_or_default() };
        let series = if self.series.is_empty() { Vec::new() } else { steps.map(point).collect() };
        Row { metrics: self.total.metrics(), mtls_share, series, ..self.row }
    }
}

impl Sum {
    /// Adds the counts of one edge, and returns its calls.
    fn add(&mut self, counts: &Counts) -> u64 {
        let failed = counts.failed_requests.saturating_add(counts.failed_connections);
        let calls = match counts.requests {
            0 => counts.connections,
            // A connection that failed has carried no request.
            requests => requests.saturating_add(counts.failed_connections),
        };
        // An edge with requests can also have connections that were denied before their first request.
        let calls = calls.max(failed.saturating_add(counts.denied));
        self.counts.add(counts);
        self.calls = self.calls.saturating_add(calls);
        self.failed = self.failed.saturating_add(failed);
        calls
    }

    fn add_timeouts(&mut self, counts: &Counts) {
        self.failed = self.failed.saturating_add(counts.timed_out.unwrap_or(0));
    }

    fn metrics(&self) -> Metrics {
        let Self { counts, calls, failed } = self;
        // The destination may report a timed-out call in a later step, or never if the connection was still opening.
        let calls = (*calls).max(failed.saturating_add(counts.denied));

        let millis = |quantile| counts.latency.quantile(quantile).map(|latency| latency.as_micros() as f64 / 1000.0);
        let succeeded = calls.saturating_sub(*failed).saturating_sub(counts.denied);
        Metrics {
            calls,
            failed: *failed,
            denied: counts.denied,
            audited: counts.audited,
            success_rate: (calls > 0).then(|| succeeded as f64 / calls as f64),
            requests: counts.requests,
            connections: counts.connections,
            request_bytes: counts.request_bytes,
            response_bytes: counts.response_bytes,
            p50_millis: millis(0.5),
            p95_millis: millis(0.95),
            p99_millis: millis(0.99),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Direction::{Inbound, Outbound};

    fn observed(service: &str, direction: Direction, peer: &str, counts: Counts) -> ObservedEdge {
        let edge = Edge::new(service, direction, peer, !peer.is_empty());
        ObservedEdge { edge, counts, last_seen: Timestamp(160_000), ..ObservedEdge::default() }
    }

    fn requests(requests: u64) -> Counts {
        Counts { requests, ..Counts::default() }
    }

    fn table(edges: Vec<ObservedEdge>, group_by: GroupBy) -> Vec<Row> {
        let (start, current_step, now) = (Timestamp(100_000), Timestamp(160_000), Timestamp(163_000));
        Table::of(Observation { start, current_step, now, edges, ..Observation::default() }, group_by).rows
    }

    #[test]
    fn call_that_both_sides_report_counts_once_and_unreached_calls_fail() {
        let sent = Counts { unreached: 10, failed_requests: 10, ..requests(100) };
        let edges = vec![
            observed("web", Outbound, "api", sent),
            observed("api", Inbound, "web", requests(90)),
            observed("web", Outbound, "envoy", requests(7)),
        ];
        let rows = table(edges, GroupBy::Edge);
        let summary: Vec<_> = rows.iter().map(|it| (it.reporter, it.metrics.calls, it.metrics.success_rate)).collect();
        assert_eq!(summary, [(Reporter::Destination, 100, Some(0.9)), (Reporter::Source, 7, Some(1.0))]);
    }

    #[test]
    fn call_that_its_caller_times_out_fails_once() {
        let sent = Counts { timed_out: Some(20), failed_requests: 25, ..requests(100) };
        let received = Counts { failed_requests: 5, ..requests(100) };
        // The caller's summary arrives one step before the destination's.
        let at = |time: u64, observed: ObservedEdge| ObservedEdge {
            series: [(Timestamp(time), observed.counts.clone())].into(),
            ..observed
        };
        let edges = vec![
            at(100_000, observed("web", Outbound, "api", sent)),
            at(110_000, observed("api", Inbound, "web", received)),
        ];

        for (name, group_by) in GroupBy::ALL.into_iter().filter(|(_, group_by)| *group_by != GroupBy::Node) {
            let [row] = &table(edges.clone(), group_by)[..] else { panic!("one row by {name}") };
            assert_eq!((row.metrics.calls, row.metrics.success_rate), (100, Some(0.75)), "{name}");
        }

        let series = &table(edges, GroupBy::Edge)[0].series;
        let steps = Vec::from_iter(series.iter().map(|point| (point.metrics.calls, point.metrics.failed)));
        assert_eq!(steps[..2], [(20, 20), (100, 5)]);
    }

    #[test]
    fn service_sums_http_and_tcp_callers() {
        let edges = vec![
            observed("api", Inbound, "web", Counts { connections: 2, denied: 20, ..requests(80) }),
            observed("api", Inbound, "", Counts { connections: 20, failed_connections: 5, ..Counts::default() }),
        ];
        let [row] = &table(edges, GroupBy::Service)[..] else { panic!("one service") };
        assert_eq!((row.metrics.calls, row.metrics.success_rate, row.mtls_share), (100, Some(0.75), 0.8));
    }

    #[test]
    fn failed_connection_of_an_http_edge_is_a_failed_call() {
        let counts = Counts { connections: 11, failed_connections: 10, unreached: 10, ..requests(90) };
        let rows = table(vec![observed("web", Outbound, "api", counts)], GroupBy::SourceNode);
        assert_eq!((rows[0].metrics.calls, rows[0].metrics.success_rate), (100, Some(0.9)));
    }

    #[test]
    fn equal_counts_give_equal_rates_whenever_the_calls_began() {
        let steady = ObservedEdge { current_requests: 50, ..observed("a", Inbound, "web", requests(630)) };
        let new = ObservedEdge { first_seen: Timestamp(155_000), ..observed("b", Inbound, "web", requests(630)) };
        let rates: Vec<_> = table(vec![steady, new], GroupBy::Edge).iter().map(|it| it.requests_per_second).collect();
        assert_eq!(rates, [10.0, 10.0]);
    }

    #[test]
    fn series_has_a_point_for_every_complete_step() {
        let series = [(Timestamp(110_000), requests(3)), (Timestamp(160_000), requests(1))].into();
        let rows = table(vec![ObservedEdge { series, ..observed("a", Inbound, "web", requests(4)) }], GroupBy::Service);
        assert_eq!(rows[0].series.iter().map(|it| it.metrics.requests).collect::<Vec<_>>(), [0, 3, 0, 0, 0, 0]);
    }

    #[test]
    fn rows_are_split_by_port_only_on_request() {
        let at = |source: &str, number: u16| {
            let mut inbound = observed("api", Inbound, source, requests(10));
            inbound.edge.port = Some(CalledPort::other(number));
            inbound
        };
        let unreached = |source: &str| observed(source, Outbound, "api", Counts { unreached: 1, ..requests(21) });
        let edges = vec![at("job", 80), unreached("job"), at("web", 80), at("web", 90), unreached("web")];
        let observation = Observation { edges, ..Observation::default() };
        let calls = |table: Table| {
            Vec::from_iter(table.rows.iter().map(|row| (row.port.map(|port| port.number), row.metrics.calls)))
        };

        assert_eq!(calls(Table::of(observation.clone(), GroupBy::Edge)), [(None, 11), (None, 21)]);
        assert_eq!(
            calls(Table::by_port(observation, GroupBy::Edge)),
            [(Some(80), 11), (None, 1), (Some(80), 10), (Some(90), 10)]
        );
    }
}
