//! Routes to the servers of remote datacenters, discovered through the WAN pool.
//!
//! A request for a remote datacenter is forwarded to one of its servers over mTLS. That server authorizes the
//! request's token, which only `upstreams` replaces.
//!
//! Invariant
//! - A request from a remote datacenter is never forwarded to a third one, which prevents loops.

pub(crate) mod dialer;
pub(crate) mod gateways;
mod tunnel;
mod upstreams;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_agent_core::serf::{self, Pools, ServersByDatacenter};
use lictor_rpc::datacenter::no_path;
use lictor_rpc::forward::{Forwarder, FoundServer, RpcPool};
use lictor_runtime::transport::SharedTransport;
use lictor_runtime::{Rng, Tasks};
use lictor_types::ApiError;
use lictor_types::rpc::Report;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::datacenter::ServerDatacenter;

/// Relayed requests that this server forwards for one datacenter at once. They fit the streams of one connection.
const FORWARDING_MAX: usize = 4_000;

/// Creates the transport to a datacenter's servers. Returns `None` for an invalid datacenter name.
pub type Dial = Box<dyn Fn(&str) -> Option<SharedTransport> + Send + Sync>;

/// The other datacenters.
pub(crate) struct OtherDatacenters {
    dial: Dial,
    hold: Duration,
    rng: Arc<dyn Rng>,
    tasks: Tasks,
    ways: Mutex<BTreeMap<String, Way>>,
    /// Whether `ways` has an entry.
    exist: watch::Sender<bool>,
    pub(crate) tunnel: OnceLock<Arc<tunnel::GossipTunnel>>,
}

/// Another datacenter, as the relay uses it. Clones share the connections and the limit.
#[derive(Clone)]
pub(crate) struct Neighbor {
    pub(crate) name: Arc<str>,
    /// Its servers that have not left.
    pub(crate) servers: Arc<[FoundServer]>,
    /// Separate from the forwarder's connections, so that relayed requests cannot starve `?dc=` requests.
    pub(crate) pool: Arc<RpcPool>,
    pub(crate) forwarding: Arc<Semaphore>,
}

struct Way {
    forwarder: Arc<Forwarder>,
    neighbor: Neighbor,
    /// Whether gossip reports a live server there.
    is_open: bool,
}

impl OtherDatacenters {
    /// Creates an empty route table. A request waits up to `hold` for a server.
    pub(crate) fn new(dial: Dial, hold: Duration, rng: Arc<dyn Rng>, tasks: &Tasks) -> Self {
        Self {
            dial,
            hold,
            rng,
            tasks: tasks.child(),
            ways: Mutex::default(),
            exist: watch::Sender::new(false),
            tunnel: OnceLock::new(),
        }
    }

    /// Whether the WAN pool has another datacenter.
    pub(crate) fn exist(&self) -> bool {
        *self.exist.borrow()
    }

    pub(crate) async fn until_one_exists(&self) {
        // This fails only without a sender, and `self` holds it.
        let _ = self.exist.subscribe().wait_for(|exist| *exist).await;
    }

    pub(crate) fn neighbors(&self) -> Vec<Neighbor> {
        self.ways.lock().values().map(|way| way.neighbor.clone()).collect()
    }

    /// Returns the forwarder for a datacenter.
    ///
    /// # Errors
    /// The WAN pool does not know it, or none of its servers.
    pub(crate) fn way_to(&self, datacenter: &str) -> Result<Arc<Forwarder>, ApiError> {
        let ways = self.ways.lock();
        let way = ways.iter().find(|(name, _)| name.eq_ignore_ascii_case(datacenter));
        match way {
            None => Err(no_path()),
            Some((_, way)) if way.is_open => Ok(Arc::clone(&way.forwarder)),
            // Not retryable: gossip reports when a server is reachable again.
            Some(_) => Err(ApiError::failed("Remote DC has no server currently reachable")),
        }
    }

    /// Updates the routes from the servers in the WAN pool.
    fn found(&self, own: &str, found: &ServersByDatacenter, rebalance: bool) {
        let others = found.iter().filter(|(name, servers)| *name != own && servers.iter().any(|it| !it.has_left));
        let mut ways = self.ways.lock();
        let mut updated = BTreeMap::new();
        for (name, servers) in others {
            let (forwarder, mut neighbor) = match ways.remove(name) {
                Some(way) => (way.forwarder, way.neighbor),
                None => {
                    let Some(transport) = (self.dial)(name) else { continue };
                    tracing::info!(datacenter = name, "discovered a remote datacenter");
                    let neighbor = Neighbor {
                        name: name.as_str().into(),
                        servers: Arc::default(),
                        pool: Arc::new(RpcPool::new(Arc::clone(&transport), &self.tasks)),
                        forwarding: Arc::new(Semaphore::new(FORWARDING_MAX)),
                    };
                    (Forwarder::new(transport, Vec::new(), self.hold, Arc::clone(&self.rng), &self.tasks), neighbor)
                }
            };
            forwarder.found(servers, rebalance);
            neighbor.servers = servers.iter().filter(|it| !it.has_left).cloned().collect();
            updated.insert(name.clone(), Way { forwarder, neighbor, is_open: servers.iter().any(|it| it.answers) });
        }
        self.exist.send_replace(!updated.is_empty());
        *ways = updated;
    }

    /// The datacenters of the WAN pool, once each has its route. The routes follow the pool with a short lag.
    pub(crate) async fn list(&self, pools: &Pools, own: &str) -> Report {
        const LAG_MAX: Duration = Duration::from_millis(500);
        let maps = pools.datacenters(own).await;
        let mut updates = self.exist.subscribe();
        let others = || maps.iter().map(|map| &map.datacenter).filter(|name| name.as_str() != own);
        let waiting = async {
            while !others().all(|name| self.ways.lock().contains_key(name)) && updates.changed().await.is_ok() {}
        };
        // One that cannot be dialled never gets a route, and is listed all the same.
        let _ = tokio::time::timeout(LAG_MAX, waiting).await;
        Report::Datacenters(maps)
    }
}

impl ServerDatacenter {
    /// Sets the servers of all datacenters, as the WAN pool reports them. With `rebalance`, picks new preferred ones.
    pub fn set_wan_servers(&self, found: &ServersByDatacenter, rebalance: bool) {
        self.remote_datacenters.found(&self.settings.datacenter, found, rebalance);
    }
}

/// Keeps the routes in sync with the WAN pool until dropped.
pub(crate) async fn follow(datacenter: Arc<ServerDatacenter>) {
    let pool = datacenter.pools.wan_opened().await;
    let update = |found: &ServersByDatacenter, rebalance| datacenter.set_wan_servers(found, rebalance);
    serf::follow_servers(&pool, &*datacenter.rng, update).await;
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SeededRng;

    use super::*;
    use crate::testing::Nowhere;

    #[tokio::test]
    async fn unreachable_datacenter_fails_immediately_with_consuls_error() {
        let dial: Dial = Box::new(|_| Some(Arc::new(Nowhere) as SharedTransport));
        let tasks = Tasks::new();
        let others = OtherDatacenters::new(dial, Duration::from_secs(7), Arc::new(SeededRng::new(1)), &tasks);
        let refused = |datacenter: &str| others.way_to(datacenter).err();
        for (answers, error) in
            [(true, None), (false, Some(ApiError::failed("Remote DC has no server currently reachable")))]
        {
            let address = "10.0.0.1:8300".to_owned();
            let server = FoundServer { address, answers, has_left: false, round_trip: None };
            others.found("dc1", &ServersByDatacenter::from([("dc2".to_owned(), vec![server])]), false);
            assert_eq!((refused("DC2"), refused("dc3")), (error, Some(no_path())));
        }
        let silent = refused("dc2").unwrap();
        assert!(silent.status() == 500 && !silent.may_retry(), "a client would retry for its entire hold time");
    }
}
