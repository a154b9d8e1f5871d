//! Builds one proxy's snapshot and keeps it current.
//!
//! ```text
//! registration ─> its service ─> leaf, intentions      registration ─> upstreams ─> chains ─> targets ─> instances
//! ```
//!
//! Subscriptions are derived from the current state (`ProxyState`), so they are reconciled after every result.
//!
//! Invariants
//! - Losing the servers changes nothing: the last snapshot stays in effect.
//! - A snapshot is sent only if the stream's token has write permission on the proxy's service at that time.
//! - Subscriptions are futures, not tasks, so they end with the stream.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use crate::leaf_certs::{self, LeafCerts};
use arc_swap::ArcSwap;
use futures_util::StreamExt;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::FuturesUnordered;
use lictor_proxy_config::ProxySnapshot;
use lictor_rpc::blocking_query::{QueryWatcher, retry_pause};
use lictor_types::check::ExposedCheck;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{
    ApiError, CaRoots, Consistency, Credential, Index, NodeName, NodeService, Query, Read, Requirement, Resource,
    ServiceId, ServiceName, Timestamp,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::prepared_query;
use super::state::{ProxyState, of_node, service_of};
use super::subscription::{Detail, Subscription, WatchSpec};
use crate::Agent;
use crate::acl::resolver::AclResolver;

/// Changes within this interval are sent together.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// How long a snapshot waits for upstream results, whose datacenter may be unreachable.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a proxy may be unregistered: Envoy may start first, or during a re-registration.
const REGISTRATION_LIMIT: Duration = Duration::from_secs(10);
/// Maximum interval between authorization checks.
const AUTHZ_INTERVAL: Duration = Duration::from_secs(60);
/// Backoff after an authorization check fails with a retryable error.
const AUTHZ_BACKOFF: Duration = Duration::from_secs(1);
/// How often a mesh gateway looks for other datacenters.
const DATACENTERS_INTERVAL: Duration = Duration::from_secs(30);
/// The time over which renewals are spread after a change of roots; Consul's default.
const ROOT_SPREAD: Duration = Duration::from_secs(30);
/// The longest single sleep before a renewal. The wall clock is then read again, since hosts suspend and clocks jump.
const CLOCK_STEP: Duration = Duration::from_secs(60);

/// What the watchers of one agent share.
pub struct WatchContext {
    agent: Arc<Agent>,
    acl: Arc<AclResolver>,
    certificates: LeafCerts,
}

impl WatchContext {
    /// Creates the context, with empty ACL and leaf certificate caches.
    pub fn new(agent: &Arc<Agent>) -> Self {
        Self { agent: Arc::clone(agent), acl: AclResolver::new(Arc::clone(agent)), certificates: LeafCerts::default() }
    }
}

/// The proxy to watch and the caller's token.
pub struct WatchRequest {
    /// The proxy's node.
    pub node: NodeName,
    /// Its id there.
    pub id: ServiceId,
    /// The stream's token. The agent's own tokens are never substituted.
    pub credential: Credential,
}

/// Maintains one proxy's snapshot.
pub struct ProxyWatcher {
    context: Arc<WatchContext>,
    request: WatchRequest,
    state: Arc<watch::Sender<ProxyState>>,
    changed: watch::Receiver<ProxyState>,
    /// This agent's own services.
    local: watch::Receiver<u64>,
    subscriptions: BTreeMap<Subscription, RunningSubscription>,
    tasks: FuturesUnordered<Abortable<SubscriptionTask>>,
    /// When the latest subscription started.
    subscribed_at: Instant,
    /// When the snapshot is next evaluated.
    due: Instant,
    /// Whether there are unsent changes.
    has_news: bool,
    absent_since: Option<Instant>,
    /// The skipped upstreams and reasons that were already logged.
    left_out: BTreeMap<String, String>,
    /// The checks exposed through the proxy, or `None` if it exposes none.
    exposed: Option<Vec<ExposedCheck>>,
}

/// Keeps one result current until aborted.
type SubscriptionTask = Pin<Box<dyn Future<Output = ()> + Send>>;

struct RunningSubscription {
    spec: WatchSpec,
    abort_handle: AbortHandle,
}

impl ProxyWatcher {
    /// Creates a watcher. It runs only while [`ProxyWatcher::next`] is awaited.
    pub fn new(context: Arc<WatchContext>, request: WatchRequest) -> Self {
        let state = Arc::new(watch::Sender::new(ProxyState::default()));
        let now = Instant::now();
        Self {
            changed: state.subscribe(),
            local: context.agent.local.changed(),
            subscriptions: BTreeMap::new(),
            tasks: FuturesUnordered::new(),
            subscribed_at: now,
            due: now,
            has_news: true,
            absent_since: None,
            left_out: BTreeMap::new(),
            exposed: None,
            context,
            request,
            state,
        }
    }

    /// Returns the next snapshot. Cancel-safe.
    ///
    /// # Errors
    /// The proxy does not exist, or the caller may not read its configuration.
    pub async fn next(&mut self) -> Result<ProxySnapshot, ApiError> {
        loop {
            self.reconcile_subscriptions();
            // The watch senders outlive this watcher.
            tokio::select! {
                _ = self.changed.changed() => self.soon(),
                _ = self.local.changed() => {
                    if self.exposes_others() {
                        self.soon();
                    }
                }
                Some(_) = self.tasks.next() => {}
                () = sleep_until(self.due) => {
                    if let Some(snapshot) = self.look().await? {
                        return Ok(snapshot);
                    }
                }
            }
        }
    }

    fn soon(&mut self) {
        self.has_news = true;
        self.due = self.due.min(Instant::now() + DEBOUNCE);
    }

    /// The proxy's local registration, which may not have reached the catalog yet.
    fn held_here(&self) -> Option<NodeService> {
        let is_here = self.request.node.key() == self.context.agent.identity.node_name.key();
        self.context.agent.local.service(&self.request.id).filter(|_| is_here)
    }

    fn registration(&self) -> Option<NodeService> {
        self.held_here().or_else(|| self.state.borrow().registered(self.request.id.as_str()))
    }

    /// Reconciles the running subscriptions with those that the current state needs.
    fn reconcile_subscriptions(&mut self) {
        let here = self.context.agent.identity.datacenter.clone();
        let default_allow = self.context.agent.config.load().default_intention_allow;
        let held = self.held_here();
        let in_catalog = held.is_none().then(|| (Subscription::Node, of_node(&self.request.node, &here)));
        let proxy = held.or_else(|| self.state.borrow().registered(self.request.id.as_str()));
        // Start nothing new for a proxy that is briefly missing or is not a proxy.
        let registration = proxy.and_then(|proxy| service_of(&proxy).ok().map(|service| (proxy, service)));
        let is_registered = registration.is_some();
        let (mut specs, of_upstreams) = registration
            .map(|(proxy, service)| self.state.borrow().specs(proxy, &service, &here, default_allow))
            .unwrap_or_default();
        specs.extend(in_catalog);
        let are_upstreams_loaded = of_upstreams.is_some();
        let of_upstreams = of_upstreams.unwrap_or_default();
        let is_loaded = |topic: &Subscription| !topic.is_of_upstreams() || self.state.borrow().has(topic);
        let are_chains_loaded = are_upstreams_loaded && of_upstreams.keys().all(is_loaded);
        specs.extend(of_upstreams);
        // Keep a subscription that is unneeded only because the query it depends on is being re-run.
        let stays = |topic: &Subscription, running: &RunningSubscription| match (specs.get(topic), topic) {
            (Some(spec), _) => running.spec == *spec,
            (None, Subscription::Instances(_) | Subscription::Gateways(_) | Subscription::Gateway(..)) => {
                !are_chains_loaded
            }
            (None, topic) if topic.is_of_upstreams() => !are_upstreams_loaded,
            (None, _) => !is_registered,
        };
        let gone: Vec<Subscription> = self
            .subscriptions
            .iter()
            .filter(|(topic, running)| !stays(topic, running))
            .map(|(topic, _)| topic.clone())
            .collect();
        for topic in gone {
            let before = self.subscriptions.remove(&topic);
            if let Some(running) = &before {
                running.abort_handle.abort();
            }
            // A reconfigured upstream keeps its old chain until the new one arrives, so traffic continues.
            if let (Some(before), Some(next)) = (&before, specs.get(&topic))
                && next.is_of_same_upstream(&before.spec)
            {
                continue;
            }
            self.state.send_if_modified(|state| {
                state.forget(&topic);
                false
            });
        }
        for (topic, spec) in specs {
            if !self.subscriptions.contains_key(&topic) {
                self.begin(topic, spec);
            }
        }
    }

    fn begin(&mut self, topic: Subscription, spec: WatchSpec) {
        let (context, state, credential) =
            (Arc::clone(&self.context), Arc::clone(&self.state), self.request.credential.clone());
        let task: SubscriptionTask = match spec.clone() {
            WatchSpec::Leaf(service) => Box::pin(renew_leaf(context, credential, service, topic.clone(), state)),
            WatchSpec::Peer(_) => Box::pin(std::future::pending()),
            WatchSpec::Datacenters => Box::pin(poll_datacenters(context, credential, state)),
            WatchSpec::Read { datacenter, query } => {
                let what = format!("{topic} for Envoy of {}", self.request.id);
                let topic = topic.clone();
                Box::pin(async move {
                    let query_watcher = query_watcher(&context, credential, &datacenter, &what).await;
                    watch_query(&query_watcher, &what, (query, Detail::Full), &topic, &state).await;
                })
            }
        };
        let (handle, registration) = AbortHandle::new_pair();
        self.tasks.push(Abortable::new(task, registration));
        self.subscriptions.insert(topic, RunningSubscription { spec, abort_handle: handle });
        self.subscribed_at = Instant::now();
        self.soon();
    }

    /// Returns the snapshot if it has changed and the caller is authorized.
    async fn look(&mut self) -> Result<Option<ProxySnapshot>, ApiError> {
        let Some(proxy) = self.registration() else {
            let since = *self.absent_since.get_or_insert_with(Instant::now);
            self.due = since + REGISTRATION_LIMIT;
            return if since.elapsed() < REGISTRATION_LIMIT { Ok(None) } else { Err(self.unregistered()) };
        };
        self.absent_since = None;
        let service = service_of(&proxy)?;
        let needed = vec![
            Requirement::write(Resource::Service, service.as_str()),
            Requirement::read(Resource::Intention, service.as_str()),
        ];
        let denials = {
            let mut authorization = pin!(self.context.acl.denials(&self.request.credential, needed));
            loop {
                tokio::select! {
                    denials = &mut authorization => break denials,
                    // Keep polling the subscriptions: other tasks may be waiting for something that one holds.
                    Some(_) = self.tasks.next() => {}
                }
            }
        };
        match denials {
            Err(error) if error.may_retry() => {
                self.due = Instant::now() + AUTHZ_BACKOFF;
                return Ok(None);
            }
            denials => denials?.into_iter().flatten().next().map_or(Ok(()), Err)?,
        }
        self.expose_checks().await;
        // Set after the last await, so that a cancelled call is evaluated again immediately.
        self.due = Instant::now() + AUTHZ_INTERVAL;
        // An unread change may need new subscriptions first: an old chain could be at another upstream's index.
        let is_unread = self.changed.has_changed().unwrap_or_default();
        if !self.has_news || is_unread {
            return Ok(None);
        }
        let state = self.state.borrow();
        if self.subscribed_at.elapsed() < UPSTREAM_TIMEOUT && !self.subscriptions.keys().all(|topic| state.has(topic)) {
            self.due = self.subscribed_at + UPSTREAM_TIMEOUT;
            return Ok(None);
        }
        let agent = &self.context.agent;
        let (here, default_allow) = (&agent.identity.datacenter, agent.config.load().default_intention_allow);
        let snapshot = state.snapshot(here, default_allow)?.map(|snapshot| ProxySnapshot {
            checks: self.exposed.clone().unwrap_or_default(),
            agent: agent.identity.address.clone(),
            ..snapshot
        });
        let left_out = state.left_out(here, default_allow);
        for (upstream, reason) in left_out.iter().filter(|(name, reason)| self.left_out.get(*name) != Some(*reason)) {
            tracing::warn!(proxy = %self.request.id, upstream, reason, "upstream omitted from Envoy configuration");
        }
        drop(state);
        self.left_out = left_out;
        self.has_news = snapshot.is_none();
        Ok(snapshot)
    }

    /// Routes checks through the proxy if it exposes them. Applies only to local proxies, since this agent runs the
    /// checks.
    async fn expose_checks(&mut self) {
        let completed = self.state.borrow().completed().map(Cow::into_owned);
        let Some(proxy) = completed.filter(|_| self.held_here().is_some()) else { return };
        let exposed = self.context.agent.local.expose_checks(&proxy).await;
        if exposed == self.exposed {
            return;
        }
        for ExposedCheck { path, .. } in exposed.iter().flatten().filter(|check| check.port == 0) {
            tracing::warn!(
            proxy = %self.request.id,
            path,
            "no port left to expose a check through Envoy; widen ports.expose_min_port to expose_max_port"
            );
        }
        self.exposed = exposed;
        self.has_news = true;
    }

    /// Whether the set of exposed checks has changed since the last snapshot.
    fn exposes_others(&self) -> bool {
        let local = &self.context.agent.local;
        self.exposed.as_ref().is_some_and(|exposed| *exposed != local.exposed_checks(&self.request.id))
    }

    fn unregistered(&self) -> ApiError {
        let WatchRequest { node, id, .. } = &self.request;
        ApiError::not_found(format!(
            "no proxy {:?} is registered at node {:?}, or the token may not see it: register its service with connect {{ \
             sidecar_service {{}} }}, and name the proxy by its own id",
            id.as_str(),
            node.as_str()
        ))
    }
}

/// Returns a watcher for `datacenter`, retrying until there is a route to it.
async fn query_watcher(context: &WatchContext, credential: Credential, datacenter: &str, what: &str) -> QueryWatcher {
    let (agent, mut failures) = (&context.agent, 0);
    loop {
        match agent.datacenter_named(datacenter) {
            Ok(datacenter) => {
                let token = Arc::new(ArcSwap::from_pointee(credential));
                return QueryWatcher { datacenter, token, rng: Arc::clone(&agent.rng) };
            }
            Err(error) => {
                if failures == 0 {
                    tracing::warn!(what, datacenter, %error, "failed to reach remote datacenter; retrying");
                }
                sleep(retry_pause(failures, &*agent.rng)).await;
                failures = failures.saturating_add(1);
            }
        }
    }
}

pub(super) async fn watch_query(
    query_watcher: &QueryWatcher,
    what: &str,
    (query, detail): (Query, Detail),
    topic: &Subscription,
    state: &watch::Sender<ProxyState>,
) {
    let observe = |read: Read| {
        state.send_if_modified(|state| {
            let is_news = state.reads.get(topic).is_none_or(|before| {
                (&before.answer, before.filtered_by_acls) != (&read.answer, read.filtered_by_acls)
            });
            state.reads.insert(topic.clone(), read);
            is_news
        });
    };
    if matches!(query, Query::PreparedQueryExecute(_)) {
        query_watcher.repeat(what, query, prepared_query::INTERVAL, observe).await;
    } else if detail == Detail::Endpoints {
        query_watcher.follow_endpoints(what, query, observe).await;
    } else {
        query_watcher.follow(what, query, Consistency::Default, observe).await;
    }
}

/// Polls the list of datacenters, which does not support blocking.
async fn poll_datacenters(context: Arc<WatchContext>, credential: Credential, state: Arc<watch::Sender<ProxyState>>) {
    let (agent, mut failures) = (&context.agent, 0_u32);
    loop {
        let delay = match agent.datacenter.operate(&credential, Operation::Datacenters).await {
            Ok(Report::Datacenters(maps)) => {
                let datacenters = Some(maps.into_iter().map(|map| map.datacenter).collect());
                state.send_if_modified(|state| {
                    std::mem::replace(&mut state.datacenters, datacenters) != state.datacenters
                });
                failures = 0;
                DATACENTERS_INTERVAL
            }
            result => {
                if failures == 0 {
                    let error = result.err().map(|error| error.text);
                    tracing::warn!(error = error.as_deref(), "failed to list datacenters for mesh gateway; retrying");
                }
                failures = failures.saturating_add(1);
                retry_pause(failures, &*agent.rng)
            }
        };
        sleep(delay).await;
    }
}

/// Keeps a valid leaf certificate until aborted.
async fn renew_leaf(
    context: Arc<WatchContext>,
    credential: Credential,
    service: ServiceName,
    topic: Subscription,
    state: Arc<watch::Sender<ProxyState>>,
) {
    let (agent, mut changes, mut failures) = (&context.agent, state.subscribe(), 0);
    loop {
        let roots = wait_for_roots(&mut changes).await;
        let root_id = roots.active_root_id.clone();
        let current = async {
            // Hold the slot only during issuance; the watcher keeps its own reference to the leaf.
            let slot = context.certificates.slot(&service, &credential)?;
            leaf_certs::current(agent, &credential, &service, &slot, async { Ok((Index(0), roots)) }).await
        };
        let leaf = match current.await {
            Ok(current) => current.leaf,
            Err(error) => {
                tracing::warn!(%service, %error, attempt = failures + 1, "failed to get leaf certificate for Envoy; retrying");
                sleep(retry_pause(failures, &*agent.rng)).await;
                failures = failures.saturating_add(1);
                continue;
            }
        };
        failures = 0;
        let left = leaf.renew_at.since(Timestamp::from(agent.clock.now()));
        state.send_if_modified(|state| {
            let before = state.certificates.insert(topic.clone(), Arc::clone(&leaf));
            before.is_none_or(|before| !Arc::ptr_eq(&before, &leaf))
        });
        let has_other_root = |state: &ProxyState| state.roots().is_some_and(|roots| roots.active_root_id != root_id);
        let other_root = async { changes.wait_for(has_other_root).await.is_ok() };
        tokio::select! {
            () = sleep(left.min(CLOCK_STEP)) => {}
            // The old root stays trusted for a long time, so spread the renewals.
            _ = other_root => sleep(Duration::from_millis(agent.rng.below(ROOT_SPREAD.as_millis() as u64))).await,
        }
    }
}

async fn wait_for_roots(changes: &mut watch::Receiver<ProxyState>) -> CaRoots {
    let roots = changes.wait_for(|state| state.roots().is_some()).await.ok().and_then(|state| state.roots().cloned());
    match roots {
        Some(roots) => roots,
        // The sender is gone, so this future is about to be dropped.
        None => std::future::pending().await,
    }
}
