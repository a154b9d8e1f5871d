//! Calls to mesh services that no upstream annotation names. An upstream is created at its first use.
//!
//! Invariants
//! - At most [`UPSTREAMS_MAX`] upstreams are watched, and an unused one is dropped.
//! - A Kubernetes Service can be called for the first time while the servers are down.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::SpiffeId;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::Tasks;
use lictor_types::ServiceName;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use crate::balance::Endpoint;
use crate::outbound::{CallError, Dialer, Remote};
use crate::upstream::Upstream;

/// Maximum watched upstreams. Beyond it, the least recently used one is dropped.
const UPSTREAMS_MAX: usize = 256;
/// How long an upstream is watched after its last new connection.
const IDLE_LIMIT: Duration = Duration::from_secs(15 * 60);
/// How long after an upstream's creation calls wait for the catalog, before they use the address table's endpoints.
const CATALOG_WAIT: Duration = Duration::from_millis(500);
/// How long a call waits for a healthy instance. It bridges the moment between two pods of a rolling update.
const INSTANCE_WAIT: Duration = Duration::from_secs(1);

/// A call to a mesh service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceCall {
    pub(crate) service: ServiceName,
    /// The application's port, unless it is the main port.
    pub(crate) port: Option<u16>,
    /// The instances that the dialled Kubernetes Service selects. `None` allows all.
    pub(crate) selected: Option<Selected>,
}

/// The mTLS addresses of a Service's pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Selected {
    pub(crate) ready: Vec<SocketAddr>,
    /// Used only if no ready pod is healthy: the catalog learns of a change before the address table does.
    pub(crate) unready: Vec<SocketAddr>,
}

/// The upstreams that the application has dialled.
pub(crate) struct OnDemand {
    dialer: Dialer,
    watcher: QueryWatcher,
    /// The application's identity, whose trust domain and datacenter the upstreams share.
    own: SpiffeId,
    upstreams: Mutex<BTreeMap<ServiceName, Watched>>,
}

struct Watched {
    upstream: Arc<Upstream>,
    watch: Tasks,
    created: Instant,
    last_used: Instant,
}

impl OnDemand {
    pub(crate) fn new(dialer: Dialer, watcher: QueryWatcher, own: SpiffeId) -> Self {
        Self { dialer, watcher, own, upstreams: Mutex::default() }
    }

    /// The identity that instances of `service` must present.
    pub(crate) fn identity_of(&self, service: &ServiceName) -> Result<SpiffeId, CallError> {
        let SpiffeId::Service { trust_domain, datacenter, .. } = &self.own else {
            return Err(CallError::NoCertificate);
        };
        SpiffeId::service(trust_domain, datacenter.as_str(), service.as_str())
            .map_err(|_| CallError::Refused("the service's name is not valid in a certificate"))
    }

    /// Proxies the application's connection to an instance of the service.
    pub(crate) async fn carry(&self, application: TcpStream, caller: SocketAddr, call: ServiceCall) {
        let service = call.service.clone();
        self.dialer.carry(application, caller, &service, Box::pin(self.connect(call))).await;
    }

    /// Drops idle upstreams until cancelled.
    pub(crate) async fn drop_idle(&self) {
        loop {
            tokio::time::sleep(IDLE_LIMIT / 4).await;
            self.upstreams.lock().retain(|_, watched| watched.last_used.elapsed() < IDLE_LIMIT);
        }
    }

    async fn connect(&self, call: ServiceCall) -> Result<Remote, CallError> {
        let (upstream, created) = self.upstream(&call.service)?;
        let is_known = timeout_at(created + CATALOG_WAIT, upstream.known()).await.is_ok();
        let endpoints = || match &call.selected {
            None => upstream.endpoints(),
            Some(selected) if is_known => Arc::new(selected.among(&upstream.endpoints())),
            Some(selected) => {
                Arc::new(selected.ready.iter().map(|address| Arc::new(Endpoint::new(address.to_string()))).collect())
            }
        };
        // After the timeout, the connect reports that there is no instance.
        let _ = timeout(INSTANCE_WAIT, upstream.until(|| !endpoints().is_empty())).await;
        self.dialer.connect(endpoints, upstream.expected(), call.port).await
    }

    /// The service's upstream and the time of its creation.
    fn upstream(&self, service: &ServiceName) -> Result<(Arc<Upstream>, Instant), CallError> {
        let (mut upstreams, now) = (self.upstreams.lock(), Instant::now());
        if let Some(watched) = upstreams.get_mut(service) {
            watched.last_used = now;
            return Ok((Arc::clone(&watched.upstream), watched.created));
        }
        if upstreams.len() >= UPSTREAMS_MAX
            && let Some(oldest) = upstreams.iter().min_by_key(|(_, it)| it.last_used).map(|(name, _)| name.clone())
        {
            upstreams.remove(&oldest);
        }
        let upstream = Arc::new(Upstream::new(service.clone(), self.identity_of(service)?));
        let watch = self.dialer.tasks.child();
        watch.spawn(Arc::clone(&upstream).keep(self.watcher.clone()));
        let watched = Watched { upstream: Arc::clone(&upstream), watch, created: now, last_used: now };
        upstreams.insert(service.clone(), watched);
        Ok((upstream, now))
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.watch.cancel();
    }
}

impl Selected {
    /// The healthy instances that the Service selects.
    fn among(&self, healthy: &[Arc<Endpoint>]) -> Vec<Arc<Endpoint>> {
        let within = |addresses: &[SocketAddr]| -> Vec<Arc<Endpoint>> {
            let mut addresses = addresses.to_vec();
            addresses.sort_unstable();
            let is_listed =
                |it: &&Arc<Endpoint>| it.address().parse().is_ok_and(|it| addresses.binary_search(&it).is_ok());
            healthy.iter().filter(is_listed).cloned().collect()
        };
        Some(within(&self.ready)).filter(|ready| !ready.is_empty()).unwrap_or_else(|| within(&self.unready))
    }
}
