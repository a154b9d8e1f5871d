//! Connections that leave the cluster: names their hosts, and applies egress policies. Internal.
//!
//! ```text
//! DNS responses ─> addresses ─┐
//! first bytes ───> greeting ──┼─> verdict ─> the dialled address, the host's own address, or a reset
//! policies ───────────────────┘
//! ```
//!
//! Invariants
//! - Unless a policy is enforced, no connection waits or is redirected.
//! - A site never receives a complete ClientHello or `Host` header that a policy denies.
//! - The expiry of an address closes no connection. A change of the policies closes those that it denies.

mod addresses;
mod call;
mod greeting;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use lictor_route_table::egress::{Lookup, Selected};
use lictor_runtime::transport::Boxed;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::FallbackLog;
use crate::telemetry::access_log::AccessLog;
use addresses::Addresses;
pub use addresses::SHARDS;
pub use call::EgressCall;

/// What a sidecar knows about the hosts outside the cluster.
#[derive(Default)]
#[non_exhaustive]
pub struct EgressGuard {
    policies: watch::Sender<Arc<Selected>>,
    addresses: Mutex<Addresses>,
    /// Locked while it saves, so that an older state never replaces a newer one.
    store: Mutex<Option<Arc<dyn AddressStore>>>,
    access_log: ArcSwapOption<AccessLog>,
    /// Limits the lines about audited and redirected connections.
    log: FallbackLog,
}

/// The network outside the cluster.
pub trait Outside: Send + Sync {
    fn contains(&self, address: IpAddr) -> bool;

    fn resolve<'a>(&'a self, host: &'a str) -> Boxed<'a, io::Result<Vec<IpAddr>>>;

    fn dial(&self, address: SocketAddr) -> Boxed<'_, io::Result<TcpStream>>;
}

/// Holds the addresses of allowed names for the sidecar's next process, in [`SHARDS`] parts.
pub trait AddressStore: Send + Sync {
    fn save(&self, shard: u8, addresses: Vec<(IpAddr, Lookup)>);

    fn load(&self, shard: u8) -> Vec<(IpAddr, Lookup)>;
}

impl EgressGuard {
    /// Loads the addresses of the previous process, and saves from now on.
    pub fn restore(&self, store: Arc<dyn AddressStore>) {
        let policies = self.policies();
        for (address, lookup) in (0..SHARDS).flat_map(|shard| store.load(shard)) {
            self.addresses.lock().insert(address, lookup, Duration::ZERO, &policies);
        }

        *self.store.lock() = Some(store);
    }

    pub fn policies(&self) -> Arc<Selected> {
        Arc::clone(&self.policies.borrow())
    }

    pub fn set_policies(&self, policies: Selected) {
        self.addresses.lock().rank(&policies);
        self.save(0..SHARDS);
        self.policies.send_replace(Arc::new(policies));
    }

    pub fn set_access_log(&self, settings: Option<lictor_proxy_config::AccessLog>) {
        self.access_log.store(AccessLog::of(settings, self.access_log.load_full().as_ref()));
    }

    /// Records that DNS has returned `address`. Call it before the application gets the response.
    pub fn record(&self, address: IpAddr, lookup: Lookup, ttl: Duration) {
        let changed_shard = self.addresses.lock().insert(address, lookup, ttl, &self.policies());

        self.save(changed_shard);
    }

    /// The lookups that have returned `address`, newest last.
    pub fn lookups_at(&self, address: IpAddr) -> Vec<Lookup> {
        self.addresses.lock().get(address)
    }

    /// Frees the expired addresses.
    pub fn expire(&self) {
        let has_changed = self.addresses.lock().expire();

        if has_changed {
            self.save(0..SHARDS);
        }
    }

    fn save(&self, shards: impl IntoIterator<Item = u8>) {
        let Some(store) = &*self.store.lock() else { return };

        for shard in shards {
            let listed = self.addresses.lock().listed(shard);
            store.save(shard, listed);
        }
    }
}
