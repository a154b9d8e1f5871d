//! Follows the egress policies that select the pod, and gives the proxy the pod's view of what is outside the cluster.
//!
//! Invariants
//! - The application starts only once the sidecar has the policies that the address table announces.
//! - A pod whose namespace has no policy subscribes to nothing here, unless an admin namespace has one.
//! - While the servers are unreachable, or a row does not decode, the last valid policy stays.

mod explain;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use lictor_proxy::io::socket;
use lictor_proxy::outbound::egress::{EgressGuard, Outside};
use lictor_proxy::outbound::{Catalog, Evidence};
use lictor_route_table::egress::{self, ADMIN_SCOPE, Policy, ROW_PREFIX, Selected};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::Resolver;
use lictor_runtime::transport::Boxed;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep;

use super::outbound::{Origin, PLAIN_CONNECT_LIMIT};
use super::{Table, dns};

/// Interval at which expired addresses are freed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The egress of one pod.
pub(crate) struct Egress {
    pub(super) guard: Arc<EgressGuard>,
    table: watch::Receiver<Table>,
    origin: Origin,
    /// The pod's mesh services.
    services: Vec<String>,
    pub(super) name_servers: Vec<SocketAddr>,
    pub(super) service_domain: Option<String>,
    /// The policies of the pod's namespace, and those of the admin namespaces. Each is `None` until it is known.
    levels: watch::Sender<[Option<Vec<Arc<Policy>>>; 2]>,
}

/// The network outside the cluster, for one connection.
pub(super) struct PodNetwork {
    pub(super) table: watch::Receiver<Table>,
    pub(super) resolver: Resolver,
    pub(super) catalog: Arc<Catalog>,
    /// Set if the catalog has just listed no pod at that address.
    pub(super) evidence: Option<(IpAddr, Evidence)>,
}

impl Egress {
    pub(super) fn new(table: watch::Receiver<Table>, origin: Origin, services: Vec<String>) -> Self {
        let resolv_conf = dns::resolv_conf();

        Self {
            guard: Arc::default(),
            table,
            origin,
            services,
            name_servers: dns::name_servers(&resolv_conf),
            service_domain: dns::service_domain(&resolv_conf),
            levels: watch::Sender::default(),
        }
    }

    /// Whether policies apply to a plain connection to `address`. A pod can always reach its own name servers.
    pub(super) fn governs(&self, address: SocketAddr) -> bool {
        self.table.borrow().is_outside_cluster(address.ip()) && !self.name_servers.contains(&address)
    }

    /// Follows the policies until cancelled.
    pub(super) async fn run(self: Arc<Self>, watcher: QueryWatcher) {
        let expire = async {
            loop {
                sleep(EXPIRY_INTERVAL).await;
                self.guard.expire();
            }
        };

        tokio::join!(self.follow(0, &self.origin.namespace, &watcher), self.follow(1, ADMIN_SCOPE, &watcher), expire);
    }

    pub(super) async fn loaded(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.levels.subscribe().wait_for(|levels| levels.iter().all(Option::is_some)).await;
    }

    /// Follows the scope `name` while the address table lists it.
    async fn follow(&self, level: usize, name: &str, watcher: &QueryWatcher) {
        self.until(Table::is_loaded).await;

        loop {
            if !self.table.borrow().has_egress_scope(name) {
                self.set_level(level, Vec::new());
                self.until(|table| table.has_egress_scope(name)).await;
            }

            tokio::select! {
                () = Box::pin(self.follow_rows(level, name, watcher)) => {}
                () = self.until(|table| !table.has_egress_scope(name)) => {}
            }
        }
    }

    async fn until(&self, condition: impl Fn(&Table) -> bool) {
        // The table closes only when the sidecar stops.
        if self.table.clone().wait_for(condition).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Never returns.
    async fn follow_rows(&self, level: usize, name: &str, watcher: &QueryWatcher) {
        let mut failures = 0_u32;
        let mut follower = loop {
            if let Some(follower) = watcher.follow_scope(egress::scope(name)) {
                break follower;
            }
            if failures == 0 {
                tracing::warn!(scope = name, "no update stream for egress policies; retrying");
            }
            watcher.pause_before_retry(failures).await;
            failures = failures.saturating_add(1);
        };

        let mut policies = BTreeMap::new();
        loop {
            let changes = follower.next().await;
            for (row, value) in changes.changed {
                apply_row(&mut policies, row, &value);
            }
            for row in changes.deleted {
                policies.remove(&row);
            }

            self.set_level(level, policies.values().cloned().collect());
        }
    }

    pub(super) fn set_level(&self, level: usize, policies: Vec<Arc<Policy>>) {
        self.levels.send_modify(|levels| {
            levels[level] = Some(policies);

            // With one level missing, the guard would drop the saved addresses that only that level lists.
            if let [Some(own), Some(admin)] = levels {
                self.guard.set_policies(Selected::new([own, admin], &self.origin.namespace, &self.services));
            }
        });
    }
}

fn apply_row(policies: &mut BTreeMap<String, Arc<Policy>>, row: String, value: &[u8]) {
    let Some(id) = row.strip_prefix(ROW_PREFIX) else { return };

    let policy = match Policy::decode(id, value) {
        Ok(policy) => policy,
        Err(error) if policies.contains_key(&row) => {
            return tracing::error!(policy = id, %error, "failed to decode an egress policy; keeping the previous one");
        }
        Err(error) => {
            tracing::error!(policy = id, %error, "failed to decode an egress policy; it allows nothing");
            Policy::closed_like(id, value)
        }
    };
    policies.insert(row, Arc::new(policy));
}

impl Outside for PodNetwork {
    fn contains(&self, address: IpAddr) -> bool {
        self.table.borrow().is_outside_cluster(address)
    }

    fn resolve<'a>(&'a self, host: &'a str) -> Boxed<'a, io::Result<Vec<IpAddr>>> {
        // The final dot turns the search domains off.
        Box::pin(async move { self.resolver.resolve_host(&format!("{host}.")).await })
    }

    fn dial(&self, address: SocketAddr) -> Boxed<'_, io::Result<TcpStream>> {
        Box::pin(async move {
            let stream = socket::dial(address, PLAIN_CONNECT_LIMIT).await?;

            if let Some((confirmed, evidence)) = self.evidence.filter(|(confirmed, _)| *confirmed == address.ip()) {
                self.catalog.confirm_outside(confirmed, evidence);
            }
            Ok(stream)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecodable_row_keeps_the_last_policy_or_allows_nothing() {
        let valid = br#"{"services":[],"mode":"Enforce","allow":[{"hosts":["a.example"]}]}"#;
        let mut policies = BTreeMap::new();

        for (row, value) in
            [("header", &b"{}"[..]), ("policy/shop/a", valid), ("policy/shop/a", b"?"), ("policy/shop/b", b"?")]
        {
            apply_row(&mut policies, row.to_owned(), value);
        }

        let summary = policies.values().map(|policy| (policy.destinations(), policy.selects("shop", "web")));
        assert_eq!(Vec::from_iter(summary), [(1, false), (0, true)]);
    }
}
