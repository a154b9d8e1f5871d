//! Calls to mesh services that are not declared as upstreams. An upstream is created at its first use.
//!
//! Invariants
//! - At most [`UPSTREAMS_MAX`] upstreams are watched besides those of open connections and of route tables, and an unused one is dropped.
//! - A call with selected instances can be the first to its service while the servers are down.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::proxy::plans::{PlanWatcher, registration};
use lictor_identity::SpiffeId;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use lictor_types::{ServiceName, service};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::OutboundConnection;
use super::dialer::{ConnectError, Dialer};
use super::provisional::Provisional;
use super::selection::{Dialled, Selected, Selection};
use super::upstream::Upstream;
use crate::plans::PlanSource;

/// Maximum watched upstreams. Beyond it, the least recently used one is dropped.
const UPSTREAMS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// How long an upstream is watched after its last new connection.
const IDLE_LIMIT: Duration = Duration::from_secs(15 * 60);
/// How long after an upstream's creation calls wait for the catalog, before they use the selected instances.
const CATALOG_WAIT: Duration = Duration::from_millis(500);
/// How long a call waits for a healthy instance. It bridges the moment between two instances of a rolling update.
const INSTANCE_WAIT: Duration = Duration::from_secs(1);
/// How long after the start of a watch a call waits for its first result, if nothing can replace that.
pub(super) const PLAN_WAIT: Duration = Duration::from_secs(2);

/// A call to a mesh service.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceCall {
    /// The service.
    pub service: ServiceName,
    /// The application's port, unless it is the main port.
    pub port: Option<u16>,
    /// Whether that other port is declared to have HTTP.
    #[doc(hidden)]
    pub is_http_port: bool,
    /// The instances that the dialled address selects. `None` allows all.
    pub selected: Option<Selected>,
}

/// The upstreams that the application has dialled.
pub struct OnDemand {
    pub(super) dialer: Dialer,
    plans: Arc<dyn PlanSource>,
    /// The application's identity, whose trust domain and datacenter the upstreams share.
    own: SpiffeId,
    /// Each with the time of its last new connection.
    upstreams: Mutex<LruCache<ServiceName, (Arc<Watched>, Instant)>>,
}

/// An upstream and its watch. Open connections keep it alive, because their next requests need current instances.
struct Watched {
    upstream: Arc<Upstream>,
    watch: Tasks,
    created: Instant,
}

/// An upstream that is not tied to one connection of the application.
pub(super) struct HeldUpstream {
    pub(super) outbound: OutboundConnection,
    watched: Arc<Watched>,
}

impl HeldUpstream {
    /// Whether the upstream has a plan, after waiting for it if the upstream is new.
    pub(super) async fn has_plan(&self) -> bool {
        let Watched { upstream, created, .. } = &*self.watched;
        upstream.is_loaded() || Box::pin(timeout_at(*created + PLAN_WAIT, upstream.loaded())).await.is_ok()
    }
}

impl ServiceCall {
    /// A call to the main port of any instance of `service`.
    pub fn to(service: ServiceName) -> Self {
        Self { service, port: None, is_http_port: false, selected: None }
    }
}

impl OnDemand {
    /// An empty set, whose upstreams `watcher` will query. `own` is the application's identity.
    pub fn new(dialer: Dialer, watcher: QueryWatcher, own: SpiffeId) -> Self {
        // Only inbound plans have a default policy.
        let plans = PlanWatcher { queries: watcher, datacenter: names(&own).1.into(), default_allow: false };
        Self::with_plans(dialer, Arc::new(plans), own)
    }

    /// An empty set, whose upstreams will follow `plans`.
    pub fn with_plans(dialer: Dialer, plans: Arc<dyn PlanSource>, own: SpiffeId) -> Self {
        Self { dialer, plans, own, upstreams: Mutex::new(LruCache::sparse(UPSTREAMS_MAX)) }
    }

    /// The identity that instances of `service` must present.
    pub fn identity_of(&self, service: &ServiceName) -> Result<SpiffeId, ConnectError> {
        let SpiffeId::Service { trust_domain, datacenter, .. } = &self.own else {
            return Err(ConnectError::NoCertificate);
        };
        SpiffeId::service(trust_domain, datacenter.as_str(), service.as_str())
            .map_err(|_| ConnectError::Refused("the service's name is not valid in a certificate"))
    }

    /// Proxies the application's connection to the service.
    pub fn proxy(
        &self,
        application: TcpStream,
        caller: SocketAddr,
        call: ServiceCall,
        dialled: Dialled,
    ) -> Boxed<'_, ()> {
        Box::pin(async move {
            let Some(_permit) = self.dialer.admit(&application, Some(&call.service)) else { return };
            let watched = match self.watch(&call.service) {
                Ok(watched) => watched,
                Err(error) => return self.dialer.report(caller, Some(&call.service), Some(dialled.address), &error),
            };
            let outbound = tokio::select! {
                biased;
                () = self.dialer.tasks.stopping() => return,
                outbound = Box::pin(self.connection(&watched, call, dialled)) => outbound,
            };
            if outbound.selection.is_none() || outbound.upstream.is_loaded() {
                return outbound.proxy(application, caller).await;
            }
            let direct = Upstream::new(outbound.upstream.service().clone(), self.own.clone());
            Box::pin(Provisional::new(outbound, direct).proxy(application, caller)).await;
        })
    }

    /// The upstream that a call to `service` would use. Like a call, this starts or prolongs its watch.
    pub fn upstream(&self, service: &ServiceName) -> Result<Arc<Upstream>, ConnectError> {
        self.watch(service).map(|watched| Arc::clone(&watched.upstream))
    }

    /// Drops idle upstreams until cancelled.
    pub async fn drop_idle(&self) {
        loop {
            tokio::time::sleep(IDLE_LIMIT / 4).await;
            self.upstreams
                .lock()
                .retain(|_, (watched, last_used)| Arc::strong_count(watched) > 1 || last_used.elapsed() < IDLE_LIMIT);
        }
    }

    /// Waits for the upstream's first plan; only briefly if the selected instances can stand in for it.
    async fn connection(&self, watched: &Watched, call: ServiceCall, dialled: Dialled) -> OutboundConnection {
        let Dialled { address, reselect, affinity, rerouted } = dialled;
        let upstream = Arc::clone(&watched.upstream);
        let has_plan = timeout_at(watched.created + CATALOG_WAIT, upstream.loaded()).await.is_ok();
        if !has_plan && call.selected.is_none() {
            // After the timeout, the connect reports that there is no instance.
            let _ = timeout(INSTANCE_WAIT, upstream.loaded()).await;
        }
        let selection = call.selected.map(|it| Mutex::new(Selection::new(it, reselect)));
        OutboundConnection {
            upstream,
            dialer: self.dialer.clone(),
            port: call.port,
            is_http_port: call.is_http_port,
            selection,
            dialled: Some(address),
            affinity,
            instance_wait: INSTANCE_WAIT,
            rerouted: Mutex::new(rerouted),
            reach: None,
            transit: None,
        }
    }

    /// The upstream of `service`, which stays watched until the result is dropped.
    pub(super) fn hold(&self, service: &ServiceName) -> Result<HeldUpstream, ConnectError> {
        let watched = self.watch(service)?;
        let explicit = OutboundConnection::explicit(Arc::clone(&watched.upstream), self.dialer.clone());
        Ok(HeldUpstream { outbound: OutboundConnection { instance_wait: INSTANCE_WAIT, ..explicit }, watched })
    }

    /// The application's service and datacenter.
    pub(super) fn own_names(&self) -> (&str, &str) {
        names(&self.own)
    }

    /// The service's upstream, which is watched from its first use.
    fn watch(&self, service: &ServiceName) -> Result<Arc<Watched>, ConnectError> {
        let (mut upstreams, now) = (self.upstreams.lock(), Instant::now());
        if let Some((watched, last_used)) = upstreams.get_mut(service) {
            *last_used = now;
            return Ok(Arc::clone(watched));
        }

        let upstream = Arc::new(Upstream::new(service.clone(), self.identity_of(service)?));
        let (own, _) = names(&self.own);
        let mut proxy = registration(&own.parse().map_err(|_| ConnectError::NoCertificate)?);
        proxy.locality = self.dialer.locality.as_deref().cloned();
        let plans = Arc::clone(&self.plans);
        let watch = self.dialer.tasks.child();
        watch.spawn(Arc::clone(&upstream).follow(plans, proxy, service::Upstream::new(service.to_string())));
        self.dialer.counters.observe(&upstream);
        let watched = Arc::new(Watched { upstream, watch, created: now });
        upstreams.put(service.clone(), (Arc::clone(&watched), now));
        Ok(watched)
    }
}

/// The service and datacenter of an identity.
fn names(id: &SpiffeId) -> (&str, &str) {
    match id {
        SpiffeId::Service { service, datacenter, .. } => (service.as_str(), datacenter.as_str()),
        _ => ("", ""),
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.watch.cancel();
    }
}
