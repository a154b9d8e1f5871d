//! One round of requests and of bulk transfer on connections that stay open.

use std::time::Duration;

use super::pair::Pair;
use super::traffic::Shape;
use super::{BULK, SMALL};

/// What a pair of proxies achieved and spent in one round.
pub(super) struct Round {
    pub(super) requests_per_second: f64,
    pub(super) cpu_micros_per_request: f64,
    pub(super) cpu_millis_per_gb: f64,
    pub(super) failed: f64,
}

/// Sends small requests on 64 connections and then large responses on one, each for `duration`.
pub(super) fn measure(pair: &Pair, duration: Duration) -> anyhow::Result<Round> {
    let measure = |shape: Shape| pair.measure(|upstream| shape.run(upstream, duration));
    let usual = Shape { connections: 1, response_bytes: SMALL, interval: None, reconnects: false };

    let (busy, busy_cpu) = measure(Shape { connections: 64, ..usual })?;
    let (bulk, bulk_cpu) = measure(Shape { response_bytes: BULK, ..usual })?;

    Ok(Round {
        requests_per_second: busy.rate(),
        cpu_micros_per_request: busy_cpu / busy.count() * 1e6,
        cpu_millis_per_gb: bulk_cpu / (bulk.count() * BULK as f64) * 1e12,
        failed: (busy.failed + bulk.failed).into(),
    })
}
