//! The Prometheus series of the calls at each declared port.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lictor_runtime::metrics::prometheus::{Encoder, Family};
use parking_lot::Mutex;

use super::CallResult;

/// The most ports that have series.
const PORTS_MAX: usize = 64;
const RESULTS: [&str; 3] = ["succeeded", "denied", "failed"];

const CALLS: Family =
    Family::new("lictor_sidecar_port_calls_total", "Inbound requests and TCP connections, by declared port.");

/// By local service and port.
#[derive(Default)]
pub(super) struct Ports(Mutex<BTreeMap<(String, u16), Arc<PortCalls>>>);

/// By each of [`RESULTS`].
#[derive(Default)]
pub(super) struct PortCalls([AtomicU64; RESULTS.len()]);

impl Ports {
    /// `None` at the limit.
    pub(super) fn get(&self, service: &str, port: u16) -> Option<Arc<PortCalls>> {
        let key = (service.to_owned(), port);
        let mut ports = self.0.lock();
        if ports.len() >= PORTS_MAX && !ports.contains_key(&key) {
            // No edge refers to a port that has had no call lately.
            ports.retain(|_, calls| Arc::strong_count(calls) > 1);
            if ports.len() >= PORTS_MAX {
                return None;
            }
        }

        Some(Arc::clone(ports.entry(key).or_default()))
    }

    /// Leaves out the results that have not occurred.
    pub(super) fn render(&self, out: &mut Encoder) {
        for ((service, port), calls) in &*self.0.lock() {
            for (result, counter) in RESULTS.into_iter().zip(&calls.0) {
                if let count @ 1.. = counter.load(Ordering::Relaxed) {
                    out.counter(CALLS, &[("service", service), ("port", &port.to_string()), ("result", result)], count);
                }
            }
        }
    }
}

impl PortCalls {
    pub(super) fn count(&self, result: CallResult) {
        let index = match result {
            CallResult::Succeeded => 0,
            CallResult::Denied => 1,
            CallResult::Failed | CallResult::Unreached | CallResult::TimedOut => 2,
        };
        self.0[index].fetch_add(1, Ordering::Relaxed);
    }
}
