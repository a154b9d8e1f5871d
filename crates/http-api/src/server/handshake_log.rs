//! Logs failed TLS handshakes. A client whose certificate is rejected sees only an alert, so the cause is a warning.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum interval between warnings, which any client can cause.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

static WARNED_AT: Mutex<Option<Instant>> = Mutex::new(None);

pub(super) fn failed(error: &io::Error, peer: IpAddr) {
    tracing::debug!(%error, %peer, "TLS handshake failed");
    let Some(cause) = lictor_identity::trust::explain_client_certificate(error) else { return };

    let mut warned_at = WARNED_AT.lock();
    if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
        *warned_at = Some(Instant::now());
        tracing::warn!(%peer, "rejected a client certificate: {cause}");
    }
}
