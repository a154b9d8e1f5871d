//! Each server reports its load to the leader, which counts silence only while all servers can hear.

use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome, ExtendedResponse, Receipt, ServerReport};
use lictor_types::Credential;
use tokio::time::{Instant, sleep};

use super::ServerDatacenter;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Sends reports until cancelled.
pub(super) async fn run(datacenter: Arc<ServerDatacenter>) {
    let mut reported = 0;
    loop {
        sleep(REPORT_INTERVAL).await;
        let mut report = ServerReport::default();
        report.server = datacenter.consensus.id().to_string();
        report.sidecars = datacenter.sidecars.count();
        report.is_busy = datacenter.load.is_busy() || datacenter.sidecars.is_stopping();
        if std::mem::replace(&mut reported, report.sidecars) == 0 && report.sidecars == 0 && !report.is_busy {
            continue;
        }
        let deadline = Instant::now() + datacenter.settings.hold;
        let command = ExtendedCommand::ReportServer(report);
        match datacenter.execute_at_leader(&Credential::anonymous(), command, deadline).await {
            Ok(ExtendedOutcome::Receipt(receipt)) => datacenter.take_receipt(receipt),
            result => tracing::debug!(?result, "failed to report to the leader"),
        }
    }
}

impl ServerDatacenter {
    pub(super) fn serve_report(&self, report: ServerReport) -> ExtendedResponse {
        self.members.record_server_report(&report);
        let own_id = self.consensus.id().to_string();
        if report.server != own_id {
            self.sidecars.record_server(report.server, report.sidecars);
        }
        let mut receipt = Receipt::default();
        receipt.sidecars = self.sidecars.counts(own_id);
        receipt.is_any_busy = self.members.is_any_server_busy();
        Ok(ExtendedOutcome::Receipt(receipt))
    }

    fn take_receipt(&self, receipt: Receipt) {
        if receipt.is_any_busy {
            self.sidecars.defer_levelling();
        }
        // The leader's own counts carry the times of the reports, by which a lost server expires.
        if !self.consensus.is_leader() {
            self.sidecars.set_counts(receipt.sidecars, &self.consensus.id().to_string());
        }
    }
}
