//! Makes the pod's rules refuse connections to a Service without a ready endpoint, as kube-proxy would.
//!
//! A redirected `connect` succeeds whatever its destination, so a client that waits for its database would not wait.
//! The sidecar marks such a ClusterIP before it returns it in a DNS response, and for as long as the pod uses it.
//!
//! Invariants
//! - Unknown is not unready. Without servers, or with a route or a failover that could serve, nothing is marked.
//! - A Service that is left to kube-proxy is marked only while kube-proxy does not connect it either.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_proxy::io::socket;
use lictor_proxy::outbound::{OnDemand, ServiceCall, Upstream};
use lictor_proxy::telemetry::{Counters, FailureCause};
use lictor_types::address_table::{Row, ServicePort};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Table;
use super::outbound::Origin;
use super::policy::Policy;
use super::route::{Route, route};
use super::usage::Usage;

/// How long a DNS response waits for a new ClusterIP's row and plan. The connection that follows would wait for them too.
const LOOKUP_LIMIT: Duration = Duration::from_millis(500);
/// How often a Service without endpoints is examined, and its mark renewed.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a Service that has lost its last endpoint stays unmarked. Meanwhile a call waits for the next pod of a rollout.
const ROLLOUT_GRACE: Duration = Duration::from_secs(2);
/// Connect timeout of the probe of kube-proxy, whose rejections the node's kernel limits to one a second.
const PROBE_LIMIT: Duration = Duration::from_millis(200);

const REFUSING: &str = "the Service has no ready endpoints, so connections to it are refused";

/// Marks the unready Services that the pod uses.
pub(super) struct UnreadyServices {
    /// Sets or clears the mark of an address.
    pub(super) mark: Box<dyn Fn(IpAddr, bool) + Send + Sync>,
    pub(super) has_servers: Box<dyn Fn() -> bool + Send + Sync>,
    pub(super) table: watch::Receiver<Table>,
    pub(super) usage: Arc<Usage>,
    pub(super) policy: watch::Receiver<Policy>,
    pub(super) origin: Origin,
    pub(super) on_demand: Arc<OnDemand>,
    pub(super) counters: Arc<Counters>,
    /// Only of the ClusterIPs in use.
    pub(super) states: Mutex<BTreeMap<IpAddr, State>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Nothing is known yet.
    Undecided,
    /// The same, after a lookup has waited in vain.
    Late,
    Serving,
    /// It has had no endpoint since then.
    Lost(Instant),
    Marked,
    /// kube-proxy has connected it, although its row lists no endpoint.
    Contradicted,
}

/// What the address table and the catalog show about a ClusterIP.
enum Finding {
    /// Its row has ready endpoints or routes.
    Ready,
    /// Its row has no ready endpoint, but something else may serve.
    Possible,
    AwaitsRow,
    AwaitsPlan(Arc<Upstream>),
    Vacant,
    /// It is left to kube-proxy, has this port, and had no endpoint when the operator last ran.
    ReportedVacant(u16),
}

impl UnreadyServices {
    /// Decides on a ClusterIP that the application is about to learn, unless that has happened before.
    pub(super) async fn look_up(&self, address: IpAddr) {
        let is_decided = self.states.lock().get(&address).is_some_and(|state| *state != State::Undecided);
        if is_decided || !self.is_active() {
            return;
        }

        let mut table = self.table.clone();
        let loaded = async {
            loop {
                table.mark_unchanged();
                match self.examine(address) {
                    Finding::AwaitsRow if table.changed().await.is_ok() => {}
                    Finding::AwaitsPlan(upstream) => upstream.loaded().await,
                    _ => return,
                }
            }
        };
        let is_late = timeout(LOOKUP_LIMIT, loaded).await.is_err();

        self.update(address).await;
        // Further lookups do not wait for it again.
        if is_late {
            let mut states = self.states.lock();
            if let Some(state @ State::Undecided) = states.get_mut(&address) {
                *state = State::Late;
            }
        }
    }

    /// Keeps the marks current until cancelled.
    pub(super) async fn run(self: Arc<Self>) {
        let mut table = self.table.clone();
        loop {
            table.mark_unchanged();
            let used = self.usage.cluster_ips();
            // The mark of an address that is no longer in use expires.
            self.states.lock().retain(|address, _| used.binary_search(address).is_ok());

            let are_ready = join_all(used.into_iter().map(|address| self.update(address))).await;
            tokio::select! {
                changed = table.changed() => if changed.is_err() { return },
                () = self.usage.added.notified() => {}
                () = sleep(INTERVAL), if are_ready.contains(&false) => {}
            }
        }
    }

    fn is_active(&self) -> bool {
        (self.has_servers)() && !self.policy.borrow().always_accepts_connections()
    }

    /// Sets, renews or clears the mark of `address`. Returns whether only a change of its row can make it unready.
    async fn update(&self, address: IpAddr) -> bool {
        let state = || self.states.lock().get(&address).copied().unwrap_or(State::Undecided);
        let finding = self.examine(address);

        let next = match finding {
            Finding::Ready | Finding::Possible => State::Serving,
            // The Service has got its first pod, which is not ready yet.
            Finding::AwaitsPlan(_) if state() == State::Marked && self.is_active() => State::Marked,
            Finding::AwaitsRow | Finding::AwaitsPlan(_) if state() == State::Marked => State::Serving,
            Finding::AwaitsRow | Finding::AwaitsPlan(_) => state(),
            _ if !self.is_active() => State::Serving,
            Finding::Vacant => state().without_endpoints(),
            // One probe is enough, because the application behind the Service sees each.
            Finding::ReportedVacant(_) if state() == State::Contradicted => State::Contradicted,
            Finding::ReportedVacant(port) => match socket::dial(SocketAddr::new(address, port), PROBE_LIMIT).await {
                Ok(_) => State::Contradicted,
                Err(_) => state().without_endpoints(),
            },
        };

        self.enter(address, next);
        matches!(finding, Finding::Ready | Finding::AwaitsRow)
    }

    fn enter(&self, address: IpAddr, state: State) {
        let was_marked = self.states.lock().insert(address, state) == Some(State::Marked);
        let is_marked = state == State::Marked;
        if is_marked || was_marked {
            (self.mark)(address, is_marked);
        }

        // The sidecar never sees the connections that the rules refuse.
        if is_marked && !was_marked {
            tracing::warn!(%address, "{REFUSING}");
            self.counters.failures.record("", Some(address), 0, FailureCause::NoEndpoint, &REFUSING);
        }
    }

    fn examine(&self, address: IpAddr) -> Finding {
        let calls = {
            let table = self.table.borrow();
            let options = table.options(address);

            match table.row(address) {
                None => return Finding::AwaitsRow,
                _ if options.route_scope.is_some() => return Finding::Ready,
                Some(Ok(Row::PlainService)) => {
                    // Such a mesh allows the sidecar no probe.
                    let port = options.vacant_port.filter(|_| !self.policy.borrow().is_mesh_only());
                    return port.map_or(Finding::Ready, Finding::ReportedVacant);
                }
                Some(Ok(Row::NamedService(service))) => vec![ServiceCall::to(service)],
                Some(Ok(Row::Service(ports))) if is_without_endpoints(&ports) => self.calls(&table, address, &ports),
                Some(_) => return Finding::Ready,
            }
        };

        // The catalog may know of an instance before the table does, and a resolver may lead to another service.
        for call in calls {
            let Ok(upstream) = self.on_demand.upstream(&call.service) else { return Finding::Possible };
            if !upstream.is_loaded() {
                return Finding::AwaitsPlan(upstream);
            }
            if !upstream.is_vacant(call.selected.as_ref()) {
                return Finding::Possible;
            }
        }
        Finding::Vacant
    }

    /// The calls of mesh services that connections to `ports` would be.
    fn calls(&self, table: &Table, address: IpAddr, ports: &[ServicePort]) -> Vec<ServiceCall> {
        let routes = ports.iter().map(|port| route(table, SocketAddr::new(address, port.port), &self.origin));

        routes.filter_map(|route| if let Route::Service(call) = route { Some(call) } else { None }).collect()
    }
}

impl State {
    /// The next state of a Service that has no endpoint now.
    fn without_endpoints(self) -> Self {
        match self {
            Self::Serving | Self::Contradicted => Self::Lost(Instant::now()),
            Self::Lost(since) if since.elapsed() < ROLLOUT_GRACE => self,
            Self::Undecided | Self::Late | Self::Lost(_) | Self::Marked => Self::Marked,
        }
    }
}

fn is_without_endpoints(ports: &[ServicePort]) -> bool {
    !ports.is_empty() && ports.iter().flat_map(|port| &port.groups).all(|group| group.ready.is_empty())
}
