//! What the catalog says about a dialled address: the pod that is registered there, or the owner of a virtual IP.
//!
//! A sidecar registers before its application starts, so the catalog lists a pod before anything can be sent to it. The
//! address table cannot promise that: it follows Kubernetes with a lag, and stops with the operator.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use lictor_rpc::blocking_query::QueryWatcher;
use lictor_types::address_table::MeshPod;
use lictor_types::{Answer, Consistency, Query, QueryOptions, ServiceName};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::recent::Recent;

/// Timeout of a lookup.
const LOOKUP_LIMIT: Duration = Duration::from_millis(750);
/// How long an address that accepted a plain connection counts as outside the mesh without a new lookup. To be wrong,
/// its owner must exit, and a new pod get the address, register and start, all unseen by the address table.
const OUTSIDE_FOR: Duration = Duration::from_secs(2);
/// The same while a subscription to the address would report a new pod. Each accepted connection then renews it.
const VACANT_FOR: Duration = Duration::from_secs(10);
/// How long a pod that was found in place of the listed one counts as the address's owner.
const SUCCESSOR_FOR: Duration = Duration::from_secs(10);
/// How long a sidecar that accepts every port counts as such without a new lookup. An error only fails a handshake.
const ANY_PORT_FOR: Duration = Duration::from_secs(10);
/// During an outage, the interval between lookups that a connection waits for although it could do without.
const OUTAGE_RETRY: Duration = Duration::from_secs(5);

/// What is at an address.
#[non_exhaustive]
pub enum Registered {
    /// A live pod of the mesh.
    Pod(MeshPod),
    /// No live pod of the mesh, as of now.
    Nothing,
    /// No pod of the mesh when that was last known, which is recent enough or the best there is.
    Remembered,
    /// The servers did not respond.
    Unknown,
}

/// What has shown that the catalog has no pod at an address.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Evidence {
    /// A query.
    Lookup,
    /// It counts only while the subscription still reports no pod.
    Subscription,
}

/// Looks addresses up, and briefly caches the results.
pub struct Catalog {
    watcher: QueryWatcher,
    /// Addresses outside the mesh, from the time at which that was confirmed.
    outside: Mutex<Recent<IpAddr, Evidence>>,
    /// Whether the sidecar at an address accepted every port at the last lookup.
    any_port: Mutex<Recent<IpAddr, bool>>,
    /// The pods that have the address of one which the table still lists.
    successors: Mutex<Recent<IpAddr, MeshPod>>,
    /// During an outage, the time of the next lookup.
    retry_at: Mutex<Option<Instant>>,
    virtual_addresses: watch::Sender<BTreeMap<IpAddr, ServiceName>>,
    virtual_address_dialled: Notify,
}

impl Catalog {
    /// An empty cache whose lookups go to `watcher`.
    pub fn new(watcher: QueryWatcher) -> Self {
        Self {
            watcher,
            outside: Mutex::default(),
            any_port: Mutex::default(),
            successors: Mutex::default(),
            retry_at: Mutex::default(),
            virtual_addresses: watch::Sender::default(),
            virtual_address_dialled: Notify::new(),
        }
    }

    /// Looks `address` up. During an outage this returns at once, unless the connection `depends` on the result.
    pub async fn at(&self, address: IpAddr, depends: bool) -> Registered {
        let confirmed = self.outside.lock().get(address);
        let without_servers = if confirmed.is_some() { Registered::Remembered } else { Registered::Unknown };
        let is_recent = confirmed.is_some_and(|(evidence, age)| evidence == Evidence::Lookup && age < OUTSIDE_FOR);
        if is_recent || (self.is_backing_off() && (confirmed.is_some() || !depends)) {
            return without_servers;
        }
        let token = self.watcher.token();
        let read = self.watcher.datacenter.read(&token, Query::PodAt(address), QueryOptions::default());
        let answer = timeout(LOOKUP_LIMIT, read).await.ok().and_then(Result::ok).map(|read| read.answer);
        let Some(Answer::Pod(pod)) = answer else {
            tracing::debug!(%address, "failed to look up address in the catalog");
            *self.retry_at.lock() = Some(Instant::now() + OUTAGE_RETRY);
            return without_servers;
        };
        *self.retry_at.lock() = None;
        if let Some(pod) = &pod {
            self.outside.lock().remove(address);
            self.any_port.lock().insert(address, pod.accepts_any_port());
        }
        pod.map_or(Registered::Nothing, Registered::Pod)
    }

    /// Whether the sidecar of a transparent pod accepts mTLS for every port. If no lookup has found the pod, it counts as
    /// doing so: neither an outage nor a node that is wrongly marked as failed must cause plain text.
    pub async fn accepts_any_port(&self, pod: IpAddr) -> bool {
        let last = self.any_port.lock().get(pod);
        if last.is_some_and(|(accepts, age)| accepts && age < ANY_PORT_FOR) {
            return true;
        }
        match self.at(pod, false).await {
            Registered::Pod(pod) => pod.accepts_any_port(),
            Registered::Remembered => false,
            Registered::Nothing | Registered::Unknown => last.is_none_or(|(accepts, _)| accepts),
        }
    }

    /// Whether `address` has lately accepted a connection while the catalog had no pod there.
    pub fn was_outside_lately(&self, address: IpAddr) -> bool {
        self.outside.lock().get(address).is_some_and(|(_, age)| age < VACANT_FOR)
    }

    /// Looks up the pod at `address`, after one has presented another identity than the table lists.
    pub async fn find_successor(&self, address: IpAddr) -> Option<MeshPod> {
        self.successors.lock().remove(address);
        let Registered::Pod(pod) = self.at(address, false).await else { return None };
        self.successors.lock().insert(address, pod.clone());
        Some(pod)
    }

    /// The result of a recent [`Catalog::find_successor`].
    pub fn successor(&self, address: IpAddr) -> Option<MeshPod> {
        self.successors.lock().get(address).filter(|(_, age)| *age < SUCCESSOR_FOR).map(|(pod, _)| pod)
    }

    /// Whether lookups are suspended. The first caller after the interval gets to try.
    fn is_backing_off(&self) -> bool {
        let now = Instant::now();
        let mut retry_at = self.retry_at.lock();
        let Some(at) = retry_at.as_mut() else { return false };
        let is_early = now < *at;
        if !is_early {
            *at = now + OUTAGE_RETRY;
        }
        is_early
    }

    /// Records that `address` accepted a connection while the catalog had no pod there. An address that refused one
    /// may belong to a pod that is about to register.
    pub fn confirm_outside(&self, address: IpAddr, evidence: Evidence) {
        self.outside.lock().insert(address, evidence);
    }

    /// Waits until a service has the virtual IP `address`.
    pub async fn owner_of(&self, address: IpAddr) -> Option<ServiceName> {
        self.virtual_address_dialled.notify_one();
        let mut owners = self.virtual_addresses.subscribe();
        owners.wait_for(|owners| owners.contains_key(&address)).await.ok()?.get(&address).cloned()
    }

    /// Watches the virtual IPs from the first call to one, until cancelled. Most applications never dial one.
    pub async fn watch_virtual_addresses(&self) {
        self.virtual_address_dialled.notified().await;
        let observe = |read: lictor_types::Read| match read.answer {
            Answer::VirtualAddresses(rows) => {
                let owners = rows.iter().filter_map(|row| Some((row.address().into(), row.service.parse().ok()?)));
                self.virtual_addresses.send_replace(owners.collect());
            }
            _ => tracing::error!("unexpected response to virtual addresses query"),
        };
        self.watcher.follow("virtual addresses", Query::VirtualAddresses, Consistency::Default, observe).await;
    }
}
