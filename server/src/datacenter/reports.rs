//! Each server reports its load and its [sidecars](super::heard) to the leader, which counts silence only while all
//! servers can hear.

use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome, ExtendedResponse, Receipt, ServerReport, unsupported};
use lictor_rpc::forward::keepalive_batch::Keepalive;
use lictor_types::{Credential, encoding};
use tokio::time::{Instant, sleep};

use super::ServerDatacenter;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the leader lacks a part of the list.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);
/// From this many members on, sidecars send their heartbeats at a longer interval.
const LONG_INTERVAL_MEMBERS: u32 = 5_000;

/// Sends reports until cancelled.
pub(super) async fn run(datacenter: Arc<ServerDatacenter>) {
    let heard = &datacenter.heard;
    let mut was_idle = true;
    let mut interval = REPORT_INTERVAL;
    loop {
        sleep(std::mem::replace(&mut interval, REPORT_INTERVAL)).await;
        let mut report = ServerReport::default();
        report.server = datacenter.consensus.id().to_string();
        report.sidecars = datacenter.sidecars.count();
        report.is_busy = datacenter.load.is_busy() || datacenter.sidecars.is_stopping();
        // A busy server may not have read the heartbeats that have arrived.
        if !report.is_busy {
            heard.remove_silent();
        }
        let is_idle = report.sidecars == 0 && !report.is_busy && heard.is_empty();
        if std::mem::replace(&mut was_idle, is_idle) && is_idle {
            continue;
        }
        let has_more = heard.fill(&mut report, || datacenter.rng.next_u64());
        let ServerReport { list, sequence, .. } = report;
        let deadline = Instant::now() + datacenter.settings.hold;
        let command = ExtendedCommand::ReportServer(report);
        match datacenter.execute_at_leader(&Credential::anonymous(), command, deadline).await {
            Ok(ExtendedOutcome::Receipt(receipt)) => {
                if receipt.has_list {
                    heard.confirm(list, sequence);
                } else {
                    heard.discard_list(false);
                }
                if has_more || !receipt.has_list {
                    interval = CATCH_UP_INTERVAL;
                }
                datacenter.take_receipt(receipt);
            }
            result => {
                tracing::debug!(?result, "failed to report to the leader");
                heard.discard_list(result == Err(unsupported()));
            }
        }
    }
}

impl ServerDatacenter {
    pub(super) fn serve_report(&self, report: ServerReport) -> ExtendedResponse {
        // The sender has checked that each member opened its own stream.
        let opened = report.opened.iter().filter_map(|bytes| encoding::decode::<Keepalive>(bytes).ok());
        let opened = opened.filter(|(credential, member)| self.may_have_id(credential, member).is_ok());
        let opened = opened.map(|(_, member)| member).collect();
        let has_list = self.members.record_server_report(&report, opened, &self.published);
        let own_id = self.consensus.id().to_string();
        if report.server != own_id {
            self.sidecars.record_server(report.server, report.sidecars);
        }
        let mut receipt = Receipt::default();
        receipt.sidecars = self.sidecars.counts(own_id);
        receipt.is_any_busy = self.members.is_any_server_busy();
        receipt.has_list = has_list;
        receipt.members = self.members.count() as u32;
        receipt.has_long_interval = receipt.members >= LONG_INTERVAL_MEMBERS;
        Ok(ExtendedOutcome::Receipt(receipt))
    }

    fn take_receipt(&self, receipt: Receipt) {
        self.heard.set_servers(self.cluster.servers(), receipt.members);
        self.heard.set_long_interval(receipt.has_long_interval);
        self.sidecars.set_interval_extension(self.heard.interval_extension());
        if receipt.is_any_busy {
            self.sidecars.defer_levelling();
        }
        // The leader's own counts carry the times of the reports, by which a lost server expires.
        if !self.consensus.is_leader() {
            self.sidecars.set_counts(receipt.sidecars, &self.consensus.id().to_string());
        }
    }
}
