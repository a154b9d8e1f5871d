//! The sidecars whose heartbeat streams this server hears, and how much of that list the leader has.
//!
//! Invariants
//! - A report carries only changes, so idle sidecars cost the leader no message.
//! - After any doubt the list begins again, with an empty report. A leader that does not respond is sent nothing large.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::extension::ServerReport;
use lictor_rpc::heartbeats::INTERVAL_EXTENSION;
use lictor_types::NodeName;
use lictor_types::rpc::{Report, ServerAddress};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A stream is silent after this long: one interval, and a late heartbeat.
pub(crate) const STREAM_SILENT_AFTER: Duration = Duration::from_secs(7);
/// A report ends with the change that passes this size.
const REPORT_BYTES: usize = 256 * 1024;
/// How long after a receipt heartbeats are acknowledged without a leader. It covers an election.
const RECEIPT_LIFETIME_LEADERLESS: Duration = Duration::from_secs(3);
/// The same with a leader, which may be slow.
const RECEIPT_LIFETIME: Duration = Duration::from_secs(10);
/// Sidecars scale their backoff by the number of members, so they need it only when it has changed by this fraction.
const MEMBERS_TOLERANCE_DIVISOR: u32 = 8;

#[derive(Default)]
pub(crate) struct HeardSidecars(Mutex<Table>);

#[derive(Default)]
struct Table {
    open: BTreeMap<NodeName, Stream>,
    /// The list's ID and next sequence number, while the leader has its earlier reports.
    list: Option<(u64, u64)>,
    /// What the leader's copy of the list lacks. Empty without a list.
    changes: BTreeMap<NodeName, Change>,
    receipt_at: Option<Instant>,
    /// Whether the leader is of a release without reports.
    needs_keepalives: bool,
    /// The response to a keepalive, as of the last receipt.
    servers: Option<Arc<Report>>,
    /// Whether the last receipt allows the long interval.
    has_long_interval: bool,
    /// When a receipt last withdrew that.
    long_interval_ended_at: Option<Instant>,
}

struct Stream {
    /// Encoded. Its address identifies the stream, since a node's next one may open before this one ends.
    keepalive: Arc<[u8]>,
    heard_at: Instant,
}

/// See the fields of [`ServerReport`].
pub(crate) enum Change {
    Opened(Arc<[u8]>),
    Silent,
    Closed,
    Stopped,
    Ended,
}

impl Table {
    fn change(&mut self, node: NodeName, change: Change) {
        if self.list.is_some() {
            self.changes.insert(node, change);
        }
    }

    fn interval_extension(&self) -> Duration {
        // Sidecars still wait out the last long interval that they were granted.
        let is_ending =
            self.long_interval_ended_at.is_some_and(|at| at.elapsed() <= STREAM_SILENT_AFTER + INTERVAL_EXTENSION);

        if self.has_long_interval || is_ending { INTERVAL_EXTENSION } else { Duration::ZERO }
    }
}

impl HeardSidecars {
    /// Records a heartbeat on the stream that began with `keepalive`.
    pub(crate) fn record(&self, node: &NodeName, keepalive: &Arc<[u8]>) {
        let mut table = self.0.lock();
        if let Some(stream) = table.open.get_mut(node).filter(|it| Arc::ptr_eq(&it.keepalive, keepalive)) {
            stream.heard_at = Instant::now();
            return;
        }
        table.open.insert(node.clone(), Stream { keepalive: Arc::clone(keepalive), heard_at: Instant::now() });
        table.change(node.clone(), Change::Opened(Arc::clone(keepalive)));
    }

    /// Records the end of a stream. That of a silent one is no news: either side may have given up on the other.
    pub(crate) fn remove(&self, node: &NodeName, keepalive: &Arc<[u8]>, change: Change) {
        let mut table = self.0.lock();
        if table.open.get(node).is_some_and(|it| Arc::ptr_eq(&it.keepalive, keepalive)) {
            table.open.remove(node);
            table.change(node.clone(), change);
        }
    }

    pub(super) fn remove_silent(&self) {
        let now = Instant::now();
        let mut table = self.0.lock();
        let limit = STREAM_SILENT_AFTER + table.interval_extension();

        let silent: Vec<_> = table.open.extract_if(.., |_, stream| now - stream.heard_at > limit).collect();
        for (node, _) in silent {
            table.change(node, Change::Silent);
        }
    }

    pub(super) fn set_long_interval(&self, is_allowed: bool) {
        let mut table = self.0.lock();
        if std::mem::replace(&mut table.has_long_interval, is_allowed) && !is_allowed {
            table.long_interval_ended_at = Some(Instant::now());
        }
    }

    pub(crate) fn grants_long_interval(&self) -> bool {
        self.0.lock().has_long_interval
    }

    /// What this server adds to the timeouts that depend on the interval of heartbeats.
    pub(crate) fn interval_extension(&self) -> Duration {
        self.0.lock().interval_extension()
    }

    pub(crate) fn has(&self, node: &NodeName) -> bool {
        self.0.lock().open.contains_key(node)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().open.is_empty()
    }

    /// Adds the next changes to `report`, or begins a list with the ID from `new_list`. Returns whether more may follow.
    pub(super) fn fill(&self, report: &mut ServerReport, new_list: impl FnOnce() -> u64) -> bool {
        let mut table = self.0.lock();
        (report.list, report.sequence) = table.list.unwrap_or_else(|| (new_list(), 0));
        report.has_long_interval = !table.interval_extension().is_zero();

        let mut bytes = 0;
        while bytes < REPORT_BYTES {
            let Some((node, change)) = table.changes.pop_first() else { return table.list.is_none() };
            bytes += node.as_str().len();
            match change {
                Change::Opened(keepalive) => {
                    bytes += keepalive.len();
                    report.opened.push(keepalive.to_vec().into());
                }
                Change::Silent => report.silent.push(node),
                Change::Closed => report.closed.push(node),
                Change::Stopped => {
                    report.stopped.get_or_insert_default().insert(node.clone());
                    report.closed.push(node);
                }
                Change::Ended => report.ended.push(node),
            }
        }
        true
    }

    /// Records that the leader has the report `sequence` of `list`, and all before it.
    pub(super) fn confirm(&self, list: u64, sequence: u64) {
        let mut table = self.0.lock();
        table.receipt_at = Some(Instant::now());
        table.needs_keepalives = false;
        if table.list.replace((list, sequence + 1)).is_none() {
            let all = table.open.iter().map(|(node, it)| (node.clone(), Change::Opened(Arc::clone(&it.keepalive))));
            table.changes = all.collect();
        }
    }

    /// Records that the leader may lack a report.
    pub(super) fn discard_list(&self, is_unsupported: bool) {
        let mut table = self.0.lock();
        table.list = None;
        table.changes.clear();
        table.needs_keepalives |= is_unsupported;
    }

    pub(super) fn set_servers(&self, servers: Vec<ServerAddress>, members: u32) {
        let mut table = self.0.lock();
        let is_current = matches!(table.servers.as_deref(), Some(Report::Servers(cached, Some(count)))
            if *cached == servers && count.abs_diff(members) <= count / MEMBERS_TOLERANCE_DIVISOR);
        if !is_current {
            table.servers = Some(Arc::new(Report::Servers(servers, Some(members))));
        }
    }

    pub(crate) fn needs_keepalives(&self) -> bool {
        self.0.lock().needs_keepalives
    }

    /// The response to a heartbeat, if the leader has recently confirmed the list.
    pub(crate) fn acknowledgement(&self, is_led: bool) -> Option<Arc<Report>> {
        let table = self.0.lock();
        let lifetime = if is_led { RECEIPT_LIFETIME } else { RECEIPT_LIFETIME_LEADERLESS };
        table.receipt_at.filter(|at| at.elapsed() < lifetime).and(table.servers.clone())
    }
}
