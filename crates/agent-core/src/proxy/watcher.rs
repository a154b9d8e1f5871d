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
use super::subscription::{Question, Subscription};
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
    leaves: LeafCerts,
}

impl WatchContext {
    /// Creates the context, with empty ACL and leaf certificate caches.
    pub fn new(agent: &Arc<Agent>) -> Self {
        Self { agent: Arc::clone(agent), acl: AclResolver::new(Arc::clone(agent)), leaves: LeafCerts::default() }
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
    wanted: WatchRequest,
    known: Arc<watch::Sender<ProxyState>>,
    changed: watch::Receiver<ProxyState>,
    /// This agent's own services.
    local: watch::Receiver<u64>,
    asked: BTreeMap<Subscription, Asked>,
    answering: FuturesUnordered<Abortable<Keep>>,
    /// When the latest subscription started.
    asked_at: Instant,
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
type Keep = Pin<Box<dyn Future<Output = ()> + Send>>;

struct Asked {
    question: Question,
    keep: AbortHandle,
}

impl ProxyWatcher {
    /// Creates a watcher. It runs only while [`ProxyWatcher::next`] is awaited.
    pub fn new(context: Arc<WatchContext>, wanted: WatchRequest) -> Self {
        let known = Arc::new(watch::Sender::new(ProxyState::default()));
        let now = Instant::now();
        Self {
            changed: known.subscribe(),
            local: context.agent.local.changed(),
            asked: BTreeMap::new(),
            answering: FuturesUnordered::new(),
            asked_at: now,
            due: now,
            has_news: true,
            absent_since: None,
            left_out: BTreeMap::new(),
            exposed: None,
            context,
            wanted,
            known,
        }
    }

    /// Returns the next snapshot. Cancel-safe.
    ///
    /// # Errors
    /// The proxy does not exist, or the caller may not read its configuration.
    pub async fn next(&mut self) -> Result<ProxySnapshot, ApiError> {
        loop {
            self.ask();
            // The watch senders outlive this watcher.
            tokio::select! {
                _ = self.changed.changed() => self.soon(),
                _ = self.local.changed() => {
                    if self.exposes_others() {
                        self.soon();
                    }
                }
                Some(_) = self.answering.next() => {}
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
        let is_here = self.wanted.node.key() == self.context.agent.identity.node_name.key();
        self.context.agent.local.service(&self.wanted.id).filter(|_| is_here)
    }

    fn registration(&self) -> Option<NodeService> {
        self.held_here().or_else(|| self.known.borrow().registered(self.wanted.id.as_str()))
    }

    /// Reconciles the running subscriptions with those that the current state needs.
    fn ask(&mut self) {
        let here = self.context.agent.identity.datacenter.clone();
        let default_allow = self.context.agent.config.load().default_intention_allow;
        let held = self.held_here();
        let in_catalog = held.is_none().then(|| (Subscription::Node, of_node(&self.wanted.node, &here)));
        let proxy = held.or_else(|| self.known.borrow().registered(self.wanted.id.as_str()));
        // Start nothing new for a proxy that is briefly missing or is not a proxy.
        let found = proxy.and_then(|proxy| service_of(&proxy).ok().map(|service| (proxy, service)));
        let is_found = found.is_some();
        let (mut questions, of_upstreams) = found
            .map(|(proxy, service)| self.known.borrow().questions(proxy, &service, &here, default_allow))
            .unwrap_or_default();
        questions.extend(in_catalog);
        let are_upstreams_known = of_upstreams.is_some();
        let of_upstreams = of_upstreams.unwrap_or_default();
        let is_known = |topic: &Subscription| !topic.is_of_upstreams() || self.known.borrow().has(topic);
        let are_chains_known = are_upstreams_known && of_upstreams.keys().all(is_known);
        questions.extend(of_upstreams);
        // Keep a subscription that is unneeded only because the query it depends on is being re-run.
        let stays = |topic: &Subscription, asked: &Asked| match (questions.get(topic), topic) {
            (Some(question), _) => asked.question == *question,
            (None, Subscription::Instances(_) | Subscription::Gateways(_) | Subscription::Gateway(..)) => {
                !are_chains_known
            }
            (None, topic) if topic.is_of_upstreams() => !are_upstreams_known,
            (None, _) => !is_found,
        };
        let gone: Vec<Subscription> =
            self.asked.iter().filter(|(topic, asked)| !stays(topic, asked)).map(|(topic, _)| topic.clone()).collect();
        for topic in gone {
            let before = self.asked.remove(&topic);
            if let Some(asked) = &before {
                asked.keep.abort();
            }
            // A reconfigured upstream keeps its old chain until the new one arrives, so traffic continues.
            if let (Some(before), Some(next)) = (&before, questions.get(&topic))
                && next.is_of_same_upstream(&before.question)
            {
                continue;
            }
            self.known.send_if_modified(|known| {
                known.forget(&topic);
                false
            });
        }
        for (topic, question) in questions {
            if !self.asked.contains_key(&topic) {
                self.begin(topic, question);
            }
        }
    }

    fn begin(&mut self, topic: Subscription, question: Question) {
        let (context, known, credential) =
            (Arc::clone(&self.context), Arc::clone(&self.known), self.wanted.credential.clone());
        let keep: Keep = match question.clone() {
            Question::Leaf(service) => Box::pin(keep_leaf(context, credential, service, topic.clone(), known)),
            Question::Datacenters => Box::pin(keep_datacenters(context, credential, known)),
            Question::Read { datacenter, query } => {
                let what = format!("{topic} for Envoy of {}", self.wanted.id);
                let topic = topic.clone();
                Box::pin(async move {
                    let query_watcher = query_watcher(&context, credential, &datacenter, &what).await;
                    keep_answer(&query_watcher, &what, query, &topic, &known).await;
                })
            }
        };
        let (handle, registration) = AbortHandle::new_pair();
        self.answering.push(Abortable::new(keep, registration));
        self.asked.insert(topic, Asked { question, keep: handle });
        self.asked_at = Instant::now();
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
        let judged = {
            let mut judging = pin!(self.context.acl.denials(&self.wanted.credential, needed));
            loop {
                tokio::select! {
                    judged = &mut judging => break judged,
                    // Keep polling the subscriptions: other tasks may be waiting for something that one holds.
                    Some(_) = self.answering.next() => {}
                }
            }
        };
        match judged {
            Err(error) if error.may_retry() => {
                self.due = Instant::now() + AUTHZ_BACKOFF;
                return Ok(None);
            }
            judged => judged?.into_iter().flatten().next().map_or(Ok(()), Err)?,
        }
        self.expose_checks().await;
        // Set after the last await, so that a cancelled call is evaluated again immediately.
        self.due = Instant::now() + AUTHZ_INTERVAL;
        // An unread change may need new subscriptions first: an old chain could be at another upstream's index.
        let is_unread = self.changed.has_changed().unwrap_or_default();
        if !self.has_news || is_unread {
            return Ok(None);
        }
        let known = self.known.borrow();
        if self.asked_at.elapsed() < UPSTREAM_TIMEOUT && !self.asked.keys().all(|topic| known.has(topic)) {
            self.due = self.asked_at + UPSTREAM_TIMEOUT;
            return Ok(None);
        }
        let agent = &self.context.agent;
        let (here, default_allow) = (&agent.identity.datacenter, agent.config.load().default_intention_allow);
        let snapshot = known.snapshot(here, default_allow)?.map(|snapshot| ProxySnapshot {
            checks: self.exposed.clone().unwrap_or_default(),
            agent: agent.identity.address.clone(),
            ..snapshot
        });
        let left_out = known.left_out(here, default_allow);
        for (upstream, reason) in left_out.iter().filter(|(name, reason)| self.left_out.get(*name) != Some(*reason)) {
            tracing::warn!(proxy = %self.wanted.id, upstream, reason, "upstream omitted from Envoy configuration");
        }
        drop(known);
        self.left_out = left_out;
        self.has_news = snapshot.is_none();
        Ok(snapshot)
    }

    /// Routes checks through the proxy if it exposes them. Applies only to local proxies, since this agent runs the
    /// checks.
    async fn expose_checks(&mut self) {
        let completed = self.known.borrow().completed().map(Cow::into_owned);
        let Some(proxy) = completed.filter(|_| self.held_here().is_some()) else { return };
        let exposed = self.context.agent.local.expose_checks(&proxy).await;
        if exposed == self.exposed {
            return;
        }
        for ExposedCheck { path, .. } in exposed.iter().flatten().filter(|check| check.port == 0) {
            tracing::warn!(
            proxy = %self.wanted.id,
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
        self.exposed.as_ref().is_some_and(|exposed| *exposed != local.exposed_checks(&self.wanted.id))
    }

    fn unregistered(&self) -> ApiError {
        let WatchRequest { node, id, .. } = &self.wanted;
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

pub(super) async fn keep_answer(
    query_watcher: &QueryWatcher,
    what: &str,
    query: Query,
    topic: &Subscription,
    known: &watch::Sender<ProxyState>,
) {
    let observe = |read: Read| {
        known.send_if_modified(|known| {
            let is_news = known.answers.get(topic).is_none_or(|before| {
                (&before.answer, before.filtered_by_acls) != (&read.answer, read.filtered_by_acls)
            });
            known.answers.insert(topic.clone(), read);
            is_news
        });
    };
    if matches!(query, Query::PreparedQueryExecute(_)) {
        query_watcher.repeat(what, query, prepared_query::INTERVAL, observe).await;
    } else {
        query_watcher.follow(what, query, Consistency::Default, observe).await;
    }
}

/// Polls the list of datacenters, which does not support blocking.
async fn keep_datacenters(context: Arc<WatchContext>, credential: Credential, known: Arc<watch::Sender<ProxyState>>) {
    let (agent, mut failures) = (&context.agent, 0_u32);
    loop {
        let pause = match agent.datacenter.operate(&credential, Operation::Datacenters).await {
            Ok(Report::Datacenters(maps)) => {
                let found = Some(maps.into_iter().map(|map| map.datacenter).collect());
                known.send_if_modified(|known| std::mem::replace(&mut known.datacenters, found) != known.datacenters);
                failures = 0;
                DATACENTERS_INTERVAL
            }
            answered => {
                if failures == 0 {
                    let error = answered.err().map(|error| error.text);
                    tracing::warn!(error = error.as_deref(), "failed to list datacenters for mesh gateway; retrying");
                }
                failures = failures.saturating_add(1);
                retry_pause(failures, &*agent.rng)
            }
        };
        sleep(pause).await;
    }
}

/// Keeps a valid leaf certificate until aborted.
async fn keep_leaf(
    context: Arc<WatchContext>,
    credential: Credential,
    service: ServiceName,
    topic: Subscription,
    known: Arc<watch::Sender<ProxyState>>,
) {
    let (agent, mut changes, mut failures) = (&context.agent, known.subscribe(), 0);
    loop {
        let roots = known_roots(&mut changes).await;
        let root_id = roots.active_root_id.clone();
        let current = async {
            // Hold the slot only during issuance; the watcher keeps its own reference to the leaf.
            let slot = context.leaves.slot(&service, &credential)?;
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
        known.send_if_modified(|known| {
            let before = known.leaves.insert(topic.clone(), Arc::clone(&leaf));
            before.is_none_or(|before| !Arc::ptr_eq(&before, &leaf))
        });
        let has_other_root = |known: &ProxyState| known.roots().is_some_and(|roots| roots.active_root_id != root_id);
        let other_root = async { changes.wait_for(has_other_root).await.is_ok() };
        tokio::select! {
            () = sleep(left.min(CLOCK_STEP)) => {}
            // The old root stays trusted for a long time, so spread the renewals.
            _ = other_root => sleep(Duration::from_millis(agent.rng.below(ROOT_SPREAD.as_millis() as u64))).await,
        }
    }
}

async fn known_roots(changes: &mut watch::Receiver<ProxyState>) -> CaRoots {
    let roots = changes.wait_for(|known| known.roots().is_some()).await.ok().and_then(|known| known.roots().cloned());
    match roots {
        Some(roots) => roots,
        // The sender is gone, so this future is about to be dropped.
        None => std::future::pending().await,
    }
}
