//! Endpoint discovery for one upstream service.
//!
//! Invariants
//! - While the servers are unreachable, the last known endpoints are used.
//! - An endpoint keeps its load and ejection state across updates.

use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use lictor_identity::SpiffeId;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_types::query::ServiceQuery;
use lictor_types::{Answer, CheckServiceNode, Consistency, Query, Read, ServiceName};
use tokio::sync::watch;

use crate::balance::Endpoint;

/// A service that the application calls.
#[derive(Debug)]
pub(crate) struct Upstream {
    service: ServiceName,
    expected: SpiffeId,
    endpoints: ArcSwap<Vec<Arc<Endpoint>>>,
    /// The number of endpoints; `None` until the first response from the servers.
    known: watch::Sender<Option<usize>>,
}

impl Upstream {
    /// Creates an upstream with no endpoints, whose instances must present the identity `expected`.
    pub(crate) fn new(service: ServiceName, expected: SpiffeId) -> Self {
        Self { service, expected, endpoints: ArcSwap::default(), known: watch::Sender::new(None) }
    }

    /// The service.
    pub(crate) fn service(&self) -> &ServiceName {
        &self.service
    }

    /// The identity that instances must present.
    pub(crate) fn expected(&self) -> &SpiffeId {
        &self.expected
    }

    /// The current endpoints.
    pub(crate) fn endpoints(&self) -> Arc<Vec<Arc<Endpoint>>> {
        self.endpoints.load_full()
    }

    /// Waits for the first response from the servers.
    pub(crate) async fn known(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.known.subscribe().wait_for(Option::is_some).await;
    }

    /// Waits until there is an instance to call.
    pub(crate) async fn reachable(&self) {
        // As above.
        let _ = self.known.subscribe().wait_for(|known| known.is_some_and(|count| count > 0)).await;
    }

    /// Waits until `is_met` holds, which is evaluated again after each update.
    pub(crate) async fn until(&self, is_met: impl Fn() -> bool) {
        // As above.
        let _ = self.known.subscribe().wait_for(|_| is_met()).await;
    }

    /// Replaces the endpoints with those in `rows`.
    pub(crate) fn update(&self, rows: &[CheckServiceNode]) {
        let before = self.endpoints();
        let mut after: Vec<Arc<Endpoint>> = Vec::with_capacity(rows.len());
        for address in rows.iter().filter_map(address_of) {
            if after.iter().any(|endpoint| endpoint.address() == address) {
                continue;
            }
            let stays = before.iter().find(|endpoint| endpoint.address() == address);
            after.push(stays.map_or_else(|| Arc::new(Endpoint::new(address)), Arc::clone));
        }
        match (before.is_empty(), after.is_empty()) {
            (true, false) => tracing::info!(service = %self.service, instances = after.len(), "upstream has instances"),
            (false, true) => tracing::warn!(service = %self.service, "upstream has no healthy instances"),
            _ => tracing::debug!(service = %self.service, instances = after.len(), "updated upstream instances"),
        }
        let count = after.len();
        self.endpoints.store(Arc::new(after));
        self.known.send_replace(Some(count));
    }

    /// Watches the upstream's healthy instances until cancelled.
    pub(crate) async fn keep(self: Arc<Self>, watcher: QueryWatcher) {
        let query = ServiceQuery { passing: true, connect: true, ..ServiceQuery::all(self.service.clone()) };
        let what = format!("instances of {}", self.service);
        watcher
            .follow(&what, Query::HealthService(query), Consistency::Default, |read| match read {
                Read { answer: Answer::CheckServiceNodes(rows), filtered_by_acls, .. } => {
                    if filtered_by_acls {
                        tracing::warn!(service = %self.service,
                            "upstream instances are filtered by ACLs; login tokens are valid only in their own datacenter");
                    }
                    self.update(&rows);
                }
                _ => tracing::error!(service = %self.service, "unexpected response to service health query"),
            })
            .await;
    }
}

/// The instance's address, falling back to its node's. `None` if it has no port.
fn address_of(row: &CheckServiceNode) -> Option<String> {
    let host = if row.service.address.is_empty() { &row.node.address } else { &row.service.address };
    if host.is_empty() || row.service.port == 0 {
        return None;
    }
    let port = row.service.port;
    Some(match host.parse::<IpAddr>() {
        Ok(IpAddr::V6(ip)) => format!("[{ip}]:{port}"),
        _ => format!("{host}:{port}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{instance, spiffe_id};

    #[test]
    fn instance_address_falls_back_to_node_address() {
        let mut row = instance("web", "10.1.1.1:20000");
        assert_eq!(address_of(&row).as_deref(), Some("10.1.1.1:20000"));
        row.service.address = String::new();
        row.node.address = "fd00::1".into();
        assert_eq!(address_of(&row).as_deref(), Some("[fd00::1]:20000"));
        row.service.port = 0;
        assert_eq!(address_of(&row), None);
    }

    #[test]
    fn update_preserves_remaining_endpoints_and_drops_others() {
        let upstream = Upstream::new("web".parse().unwrap(), spiffe_id("web"));
        let (first, second) = (instance("web", "10.1.1.1:20000"), instance("web", "10.1.1.2:20000"));
        upstream.update(&[first.clone(), first.clone(), second]);
        let before = upstream.endpoints();
        assert_eq!(before.len(), 2);
        upstream.update(&[first]);
        let after = upstream.endpoints();
        assert_eq!(after.len(), 1);
        assert!(Arc::ptr_eq(&before[0], &after[0]));
        upstream.update(&[]);
        assert!(upstream.endpoints().is_empty());
    }
}
