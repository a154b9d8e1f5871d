//! The addresses that the application uses, and that the sidecar therefore follows in a table that is read on demand.
//!
//! Invariants
//! - An address with an open connection does not expire.
//! - At most [`ADDRESSES_MAX`] addresses are in use. An application that dials many hosts does not displace its Services.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Table;

/// How long an address stays in use after its last connection. The upstream behind it is watched for as long.
pub(crate) const IDLE_LIMIT: Duration = Duration::from_secs(15 * 60);
/// Maximum addresses in use.
const ADDRESSES_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Usage {
    addresses: Mutex<BTreeMap<IpAddr, Use>>,
    /// Notified when [`Usage::followed`] may have changed.
    pub(super) changed: Notify,
    /// Notified when [`Usage::cluster_ips`] has gained an address.
    pub(super) added: Notify,
}

/// Keeps an address in use until it is dropped.
pub(super) struct InUse {
    _connection: Arc<()>,
}

struct Use {
    last: Instant,
    connections: Arc<()>,
    is_cluster_ip: bool,
    is_repeated: bool,
}

impl Usage {
    /// Records a use of `address`, which lasts until the result is dropped.
    pub(super) fn enter(&self, address: IpAddr, table: &Table) -> InUse {
        let (mut addresses, last) = (self.addresses.lock(), Instant::now());
        if let Some(used) = addresses.get_mut(&address) {
            used.last = last;
            if !std::mem::replace(&mut used.is_repeated, true) {
                self.changed.notify_one();
            }
            return InUse { _connection: Arc::clone(&used.connections) };
        }
        if addresses.len() >= ADDRESSES_MAX
            && let Some((&least, _)) = addresses.iter().min_by_key(|(_, it)| (it.is_cluster_ip, it.is_open(), it.last))
        {
            addresses.remove(&least);
        }
        let (connections, is_cluster_ip) = (Arc::new(()), table.is_in_service_range(address));
        addresses
            .insert(address, Use { last, connections: Arc::clone(&connections), is_cluster_ip, is_repeated: false });
        self.changed.notify_one();
        if is_cluster_ip {
            self.added.notify_one();
        }
        InUse { _connection: connections }
    }

    /// The ClusterIPs in use, sorted.
    pub(super) fn cluster_ips(&self) -> Vec<IpAddr> {
        self.addresses.lock().iter().filter(|(_, used)| used.is_cluster_ip).map(|(address, _)| *address).collect()
    }

    /// The addresses to subscribe to. One outside the cluster is worth a subscription from its second connection on.
    pub(super) fn followed(&self, table: &Table) -> Vec<IpAddr> {
        let addresses = self.addresses.lock();
        let followed = addresses.iter().filter(|(address, it)| it.is_repeated || table.may_lead_into_mesh(**address));
        followed.map(|(address, _)| *address).collect()
    }

    /// Forgets the addresses that have been idle for [`IDLE_LIMIT`].
    pub(super) fn expire(&self) {
        self.addresses.lock().retain(|_, used| {
            if used.is_open() {
                used.last = Instant::now();
            }
            used.last.elapsed() < IDLE_LIMIT
        });
    }
}

impl Use {
    fn is_open(&self) -> bool {
        Arc::strong_count(&self.connections) > 1
    }
}
