//! The leader's copy of each server's list of heartbeat streams.
//!
//! Invariant: a member counts as heard only when a report confirms a list that has it. So no lost report, server or
//! leader keeps a dead pod alive.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_rpc::extension::ServerReport;
use lictor_rpc::heartbeats::INTERVAL_EXTENSION;
use lictor_state::published::Published;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Member, MemberStatus, NodeName};
use tokio::time::Instant;

use super::MemberTable;
use crate::datacenter::heard::STREAM_SILENT_AFTER;
use crate::leader::catalog;

/// A sidecar of 0.4.0 that changes or tries servers closes one of its two streams, which a slow one does this much later.
const SETTLED_AFTER: Duration = Duration::from_secs(60);

/// What one server has reported.
pub(super) struct ReportingServer {
    pub(super) at: Instant,
    pub(super) has_sidecars: bool,
    pub(super) is_busy: bool,
    /// The ID and sequence number of the report that continues the list.
    next: Option<(u64, u64)>,
    /// The node id of each stream.
    streams: BTreeMap<NodeName, String>,
}

impl MemberTable {
    /// Records the leave that `server` has read from a stream, unless the name has passed to another node ID.
    ///
    /// # Errors
    /// Another server hears the node. That ends at once if it is the same process, and not if it has been restarted.
    pub(crate) fn record_late_leave(&self, node: &NodeName, id: &str, server: &str) -> Result<(), ApiError> {
        let mut members = self.members.lock();
        let Some(tracked) = members.edit(node).filter(|tracked| tracked.member.id.eq_ignore_ascii_case(id)) else {
            return Ok(());
        };

        let servers = &self.hearing.lock().servers;
        if servers.iter().any(|(other, reporting)| other != server && reporting.streams.contains_key(node)) {
            return Err(ApiError::new(ErrorKind::Unavailable, "another server hears its sidecar"));
        }

        tracked.member.status = MemberStatus::Left;
        tracked.at = Instant::now();
        self.changed.notify_one();
        Ok(())
    }

    /// Applies a report, whose new streams are those of `opened`. Returns whether it begins or continues a list.
    pub(crate) fn record_server_report(&self, report: &ServerReport, opened: Vec<Member>, state: &Published) -> bool {
        let now = Instant::now();
        let mut members = self.members.lock();
        let servers = &mut self.hearing.lock().servers;
        let continued = servers.remove(&report.server).filter(|it| it.next == Some((report.list, report.sequence)));
        let has_list = continued.is_some() || report.sequence == 0;
        let mut streams = continued.map(|server| server.streams).unwrap_or_default();
        for member in opened.into_iter().filter(|_| has_list) {
            streams.insert(member.name.clone(), member.id.clone());
            // The report may be older than a leave. A new leader may not have read the catalog yet.
            let is_member = match members.get(&member.name) {
                Some(tracked) => tracked.member.status != MemberStatus::Left,
                None => catalog::serf_health(&state.load(), &member.name).is_some(),
            };
            if is_member && let Err(error) = self.revive(&mut members, member) {
                tracing::debug!(%error, "rejected a heartbeat stream");
            }
        }

        let extension = if report.has_long_interval { INTERVAL_EXTENSION } else { Duration::ZERO };
        let silent_since = now.checked_sub(STREAM_SILENT_AFTER + extension).unwrap_or(now);
        for (nodes, heard_at, closed_at) in
            [(&report.silent, silent_since, None), (&report.closed, now, Some(now)), (&report.ended, now, None)]
        {
            for node in nodes {
                let has_moved = servers.values().any(|other| other.streams.contains_key(node));
                let id = streams.remove(node).filter(|_| !has_moved);
                let Some(tracked) = id.and_then(|id| members.timers(node, &id)) else { continue };
                tracked.at = tracked.keepalive_at.max(heard_at);
                if heard_at < now {
                    // Once for the later report, and once because pods that are cut off together fall silent over the
                    // longer interval. All of them must be silent before the first one fails.
                    tracked.uncounted = 2 * extension;
                }
                let has_stopped = report.stopped.as_ref().is_some_and(|stopped| stopped.contains(node));
                tracked.closed_at = closed_at.filter(|_| has_stopped || now - tracked.keepalive_at > SETTLED_AFTER);
            }
        }
        for (node, id) in &streams {
            let Some(tracked) = members.timers(node, id) else { continue };
            tracked.at = now;
            tracked.uncounted = Duration::ZERO;
            tracked.closed_at = None;
        }
        let next = has_list.then_some((report.list, report.sequence.wrapping_add(1)));
        let has_sidecars = report.sidecars > 0 || !streams.is_empty();
        let server = ReportingServer { at: now, has_sidecars, is_busy: report.is_busy, next, streams };
        servers.insert(report.server.clone(), server);
        has_list
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::member;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_leave_spares_a_successor() {
        let table = MemberTable::default();
        let pod = member("web-0", "new", "node");
        table.record_keepalive(pod.clone()).unwrap();
        let mut report = ServerReport::default();
        report.server = "b".into();
        table.record_server_report(&report, vec![pod.clone()], &Published::default());

        let leave = |id, server| (table.record_late_leave(&pod.name, id, server).is_ok(), table.list()[0].status);
        assert_eq!(leave("old", "a"), (true, MemberStatus::Alive), "another pod of the name");
        assert_eq!(leave("new", "a"), (false, MemberStatus::Alive), "a restarted container");
        assert_eq!(leave("new", "b"), (true, MemberStatus::Left));
    }
}
