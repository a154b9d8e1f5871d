//! Proxy metrics and their Prometheus text encoding.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::copy::Traffic;

/// Counters for one direction (inbound or outbound), shared by its listeners.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Connections proxied.
    pub(crate) carried: AtomicU64,
    /// Connections proxied without mTLS, in transparent mode.
    pub(crate) plaintext: AtomicU64,
    /// Connections rejected because the certificate or the intentions were not loaded.
    pub(crate) closed: AtomicU64,
    /// Connections rejected at the connection limit.
    pub(crate) full: AtomicU64,
    /// Handshakes that failed or timed out.
    pub(crate) handshake_failed: AtomicU64,
    /// Connections denied by intentions, new and open ones.
    pub(crate) denied: AtomicU64,
    /// Connections whose far end (application or instance) could not be reached.
    pub(crate) unreachable: AtomicU64,
    /// Bytes proxied.
    pub(crate) traffic: Traffic,
    /// The size of the address table. Outbound in transparent mode only, and otherwise 0.
    pub(crate) addresses: AtomicU64,
}

/// Increments `counter`.
pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Counters {
    /// Appends the counters in Prometheus text format, labelled with `direction`.
    pub(crate) fn render(&self, direction: &str, text: &mut String) {
        let Self { carried, plaintext, closed, full, handshake_failed, denied, unreachable, traffic, addresses } = self;
        for (outcome, counter) in [
            ("carried", carried),
            ("plaintext", plaintext),
            ("closed", closed),
            ("full", full),
            ("handshake_failed", handshake_failed),
            ("denied", denied),
            ("unreachable", unreachable),
        ] {
            let value = counter.load(Ordering::Relaxed);
            // Writing to a String cannot fail.
            let _ = writeln!(
                text,
                "lictor_sidecar_connections_total{{direction=\"{direction}\",outcome=\"{outcome}\"}} {value}"
            );
        }
        for (way, counter) in [("forth", &traffic.forth), ("back", &traffic.back)] {
            let value = counter.load(Ordering::Relaxed);
            let _ = writeln!(text, "lictor_sidecar_bytes_total{{direction=\"{direction}\",way=\"{way}\"}} {value}");
        }
        if let value @ 1.. = addresses.load(Ordering::Relaxed) {
            let _ = writeln!(text, "lictor_sidecar_address_table_rows {value}");
        }
    }
}
