//! Route tables for tests, with a fake in place of the servers.

use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use lictor_identity::{Credentials, Tls};
use lictor_route_table::Row;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::testing::{FakeDatacenter, at};
use lictor_runtime::{Resolver, SeededRng, SystemClock, Tasks};
use lictor_types::{Answer, Credential};
use serde_json::json;

use super::{RouteContext, RouteTable};
use crate::ProxyDeps;
use crate::outbound::Dialer;
use crate::telemetry::Metrics;
use crate::testing::spiffe_id;

/// A dialer with `credentials`, whose calls count in `metrics`.
pub(crate) fn dialer(credentials: Credentials, metrics: &Metrics, tasks: &Tasks) -> Dialer {
    let deps = ProxyDeps::new(Arc::new(SystemClock), Arc::new(SeededRng::new(5)), Resolver::from_system());
    Dialer::new(Tls::new(Arc::new(SystemClock)), credentials, &deps, metrics, tasks.clone())
}

/// A watcher of `servers`.
pub(crate) fn watcher(servers: &Arc<FakeDatacenter>) -> QueryWatcher {
    let token = Arc::new(ArcSwap::from_pointee(Credential::anonymous()));
    QueryWatcher { datacenter: Arc::<FakeDatacenter>::clone(servers), token, rng: Arc::new(SeededRng::new(1)) }
}

/// An empty table whose catalog lists no pod.
pub(crate) fn table(dialer: Dialer) -> Arc<RouteTable> {
    let servers = FakeDatacenter::answering(at(1, Answer::Pod(None)));
    RouteTable::new(RouteContext::new(dialer, watcher(&servers), spiffe_id("api")))
}

/// The backend `id` with endpoints outside the mesh.
pub(crate) fn plain_backend(id: &str, addresses: &[SocketAddr]) -> Row {
    let groups: Vec<_> = addresses.iter().map(|it| json!({"port": it.port(), "addresses": [it.ip()]})).collect();
    Row::Backend(serde_json::from_value(json!({"id": id, "target": {"type": "Endpoints", "value": groups}})).unwrap())
}
