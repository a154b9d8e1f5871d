//! Each server reports its load to the leader, which counts silence only while all servers can hear.

use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome, ExtendedResponse, ServerReport};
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
        report.is_busy = datacenter.load.is_busy();
        if std::mem::replace(&mut reported, report.sidecars) == 0 && report.sidecars == 0 && !report.is_busy {
            continue;
        }
        let deadline = Instant::now() + datacenter.settings.hold;
        let command = ExtendedCommand::ReportServer(report);
        if let Err(error) = datacenter.execute_at_leader(&Credential::anonymous(), command, deadline).await {
            tracing::debug!(%error, "failed to report to the leader");
        }
    }
}

impl ServerDatacenter {
    pub(super) fn serve_report(&self, report: ServerReport) -> ExtendedResponse {
        self.members.record_server_report(&report);
        Ok(ExtendedOutcome::Done)
    }
}
