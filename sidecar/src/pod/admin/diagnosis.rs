//! What `kubectl lictor why` reads from the health port: recent failures, listening sockets and egress decisions.
//!
//! Invariant
//! - Only loopback clients get them, because they name the pod's peers and ports.

use std::net::IpAddr;

use hyper::StatusCode;
use lictor_pod::egress::Decisions;
use lictor_pod::failures::{self, Cause, Failure};
use lictor_proxy::telemetry::{FailureCause, Metrics, RecentFailure};
use serde_json::json;

use super::{Health, Reply};
use crate::pod::listeners;

impl Health {
    /// Serves a GET on the health port, if `path` is one of those.
    pub(super) async fn serve_diagnosis(&self, path: &str, from: IpAddr) -> Option<Reply> {
        let destination = path.strip_prefix(lictor_pod::egress::PATH).and_then(|destination| {
            let (host, port) = destination.rsplit_once(':')?;
            Some((host, port.parse().ok()?))
        });
        if destination.is_none() && ![failures::PATH, lictor_pod::listeners::PATH].contains(&path) {
            return None;
        }
        if !from.to_canonical().is_loopback() {
            let body = format!("{path} is only available on loopback: run 'kubectl lictor why'\n");
            return Some(Reply { status: StatusCode::FORBIDDEN, body });
        }

        let body = match (destination, self.pod.egress.get()) {
            (Some((host, port)), Some(egress)) => Ok(json!(Box::pin(egress.explain(host, port)).await)),
            // The pod is not transparent.
            (Some(_), None) => Ok(json!(Decisions::default())),
            (None, _) if path == failures::PATH => Ok(json!(recent_failures(&self.metrics))),
            (None, _) => listeners::list().map(|listeners| json!(listeners)),
        };
        Some(match body {
            Ok(body) => Reply { status: StatusCode::OK, body: format!("{body}\n") },
            Err(error) => Reply { status: StatusCode::SERVICE_UNAVAILABLE, body: format!("{error}\n") },
        })
    }
}

/// The failures of both directions, newest first.
fn recent_failures(metrics: &Metrics) -> Vec<Failure> {
    let directions = [(true, &metrics.inbound), (false, &metrics.outbound)].into_iter();
    let listed = directions.flat_map(|(is_inbound, direction)| {
        direction.counters.failures.list().into_iter().map(move |recent| (is_inbound, recent))
    });
    let mut all: Vec<_> = listed.collect();
    all.sort_by_key(|(_, recent)| std::cmp::Reverse(recent.at));
    all.into_iter().map(|(is_inbound, recent)| convert(is_inbound, recent)).collect()
}

fn convert(is_inbound: bool, recent: RecentFailure) -> Failure {
    let mut failure = Failure::default();
    failure.is_inbound = is_inbound;
    failure.peer_service = recent.service;
    failure.peer_address = recent.address.map(|address| address.to_string()).unwrap_or_default();
    failure.port = recent.port;
    failure.cause = match recent.cause {
        FailureCause::ClosedPort => Cause::ClosedPort,
        FailureCause::Denied => Cause::Denied,
        FailureCause::PlainText => Cause::PlainText,
        FailureCause::NoEndpoint => Cause::NoEndpoint,
        FailureCause::Unreachable => Cause::Unreachable,
        _ => Cause::Other,
    };
    failure.message = recent.message;
    failure.count = recent.count;
    failure.seconds_ago = recent.at.elapsed().as_secs();
    failure
}
