//! One stream: admits it, authorizes its subscriptions, and turns marks into updates.
//!
//! Invariants
//! - A client gets no value that is older than the index that it has reported, unless the leader has no such index.
//! - While this server relays, it serves no stream: its own state may be outdated, and blocking queries are relayed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use lictor_rpc::limits::offload;
use lictor_rpc::stream::Topic;
use lictor_rpc::stream::patch::Patch;
use lictor_rpc::stream::wire::{Request, Requests, Response, Responses, SUBSCRIPTIONS_MAX, TOPIC_BYTES_MAX, Update};
use lictor_runtime::PeerIdentity;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Consistency, Credential, Index, encoding};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::feeds::{Feed, Key, Readers};
use super::topics::{self, Access, Priority};
use super::{Streams, Subscriber};
use crate::admission::{StreamGuard, WatchPermit};

/// A response ends with the update that passes this size, so urgent updates wait for no more than that.
const RESPONSE_BYTES: usize = 32 * 1024;
/// Timeout for the first request.
const OPEN_LIMIT: Duration = Duration::from_secs(10);

struct Session {
    streams: Arc<Streams>,
    subscriber: Arc<Subscriber>,
    credential: Credential,
    /// The node of the client's certificate.
    node: Option<String>,
    requests: Requests,
    subscriptions: BTreeMap<u32, Subscription>,
    /// Every value must include the state at this index.
    floor: Index,
    /// No value that was sent is newer than the state at this index.
    newest_sent: Index,
    /// How often the token's permissions have changed.
    generation: u64,
    _counted: StreamGuard,
}

struct Subscription {
    feed: Arc<Feed>,
    /// The version that the client has.
    version: Option<u64>,
    /// Whether the client has had a response, which it needs even if its version is current.
    is_confirmed: bool,
    _permit: WatchPermit,
}

/// Why a stream or a subscription ends.
enum End {
    Unsupported,
    Refused(ApiError),
}

impl From<ApiError> for End {
    fn from(error: ApiError) -> Self {
        Self::Refused(error)
    }
}

impl End {
    fn of_stream(self) -> Response {
        match self {
            Self::Unsupported => Response::Unsupported,
            Self::Refused(error) => Response::Refused(error),
        }
    }

    fn of_subscription(self) -> Update {
        match self {
            Self::Unsupported => Update::Unsupported,
            Self::Refused(error) => Update::Rejected(error),
        }
    }
}

impl Streams {
    /// Serves one stream of `peer`.
    pub(in crate::rpc) fn serve(self: Arc<Self>, peer: PeerIdentity, requests: Requests) -> Responses {
        let responses = stream::once(Box::pin(Session::open(self, peer, requests))).flat_map(|opened| {
            let (first, session) = match opened {
                Ok(session) => (Response::Accepted, Some(session)),
                Err(end) => (end.of_stream(), None),
            };
            let rest = stream::unfold(session, |session: Option<Box<Session>>| async move {
                let mut session = session?;
                match session.next().await {
                    Ok(updates) => Some((Response::Updates(updates?), Some(session))),
                    Err(end) => Some((end.of_stream(), None)),
                }
            });
            stream::iter([first]).chain(rest)
        });
        responses.boxed()
    }

    fn refuse_while_relaying(&self) -> Result<(), End> {
        if self.datacenter.wan_relay.is_active() { Err(End::Unsupported) } else { Ok(()) }
    }
}

impl Session {
    async fn open(streams: Arc<Streams>, peer: PeerIdentity, mut requests: Requests) -> Result<Box<Self>, End> {
        if !matches!(peer, PeerIdentity::Client { .. } | PeerIdentity::Server) {
            return Err(ApiError::permission_denied("only the agents of this datacenter may open a stream").into());
        }
        let first = timeout(OPEN_LIMIT, requests.next()).await.ok().flatten();
        let Some(Request { credential: Some(credential), at_least, .. }) = first else {
            return Err(ApiError::bad_request("the first request of a stream must carry its token").into());
        };
        let datacenter = &streams.datacenter;
        datacenter.server_metrics.requests.increment();
        streams.refuse_while_relaying()?;
        // Without a leader, a server that has all that the client has seen is as good as any.
        let is_new_enough = || at_least.is_some_and(|index| streams.index() >= index);
        let is_current = if !datacenter.cluster.is_led() && is_new_enough() {
            false
        } else {
            match datacenter.cluster.barrier(Consistency::Default).await {
                Err(error) if !is_new_enough() => return Err(error.into()),
                passed => passed.is_ok(),
            }
        };
        datacenter.cluster.wait_for_setup().await;
        streams.refuse_while_relaying()?;
        let lookup = (!credential.is_anonymous()).then(|| datacenter.seal.token_lookup(&credential.secret));
        // An outdated state may lack a valid token.
        let rules = streams.rules(lookup).map_err(|error| if is_current { error } else { ApiError::no_leader() })?;
        let id = streams.next_id.fetch_add(1, Ordering::Relaxed);
        let subscriber =
            Arc::new(Subscriber { id, lookup, rules: rules.into(), marks: Mutex::default(), wake: Notify::new() });
        streams.subscribers.lock().insert(id, Arc::clone(&subscriber));
        streams.note_viewer(&subscriber);
        Ok(Box::new(Self {
            _counted: datacenter.watches.open_stream(),
            subscriber,
            credential,
            node: if let PeerIdentity::Client { node } = peer { Some(node) } else { None },
            requests,
            subscriptions: BTreeMap::new(),
            floor: Index(0),
            newest_sent: Index(0),
            generation: 0,
            streams,
        }))
    }

    /// Waits for the next updates. `None` once the client has closed the stream.
    async fn next(&mut self) -> Result<Option<Vec<(u32, Update)>>, End> {
        loop {
            let request = tokio::select! {
                biased;
                request = self.requests.next() => match request {
                    Some(request) => Some(request),
                    None => return Ok(None),
                },
                () = self.subscriber.wake.notified() => None,
            };
            self.streams.refuse_while_relaying()?;
            let mut updates = Vec::new();
            // Boxed, because these rare paths would otherwise enlarge every idle stream.
            if let Some(request) = request {
                Box::pin(self.handle(request, &mut updates)).await?;
            }
            while self.refresh_rules()? {
                Box::pin(self.reauthorize(&mut updates)).await;
            }
            self.take_marks(&mut updates);
            if !updates.is_empty() {
                return Ok(Some(updates));
            }
        }
    }

    /// Returns whether the token's permissions have changed.
    fn refresh_rules(&mut self) -> Result<bool, ApiError> {
        let current = self.streams.rules(self.subscriber.lookup)?;
        let has_changed = {
            let mut rules = self.subscriber.rules.lock();
            std::mem::replace(&mut *rules, current) != *rules
        };

        if has_changed {
            self.streams.note_viewer(&self.subscriber);
        }
        Ok(has_changed)
    }

    async fn reauthorize(&mut self, updates: &mut Vec<(u32, Update)>) {
        self.generation += 1;
        // A subscription may move to a feed that was evaluated earlier than its last one.
        self.floor = self.floor.max(self.newest_sent);
        for id in self.subscriptions.keys().copied().collect::<Vec<_>>() {
            let Some(before) = self.subscriptions.get(&id).map(|it| Arc::clone(&it.feed)) else { continue };
            match self.join(id, Arc::clone(&before.key.topic), before.topic.clone()).await {
                Ok(feed) if Arc::ptr_eq(&feed, &before) => {}
                Ok(feed) => {
                    self.streams.feeds.leave(&before, (self.subscriber.id, id));
                    self.subscriptions.entry(id).and_modify(|subscription| subscription.feed = feed);
                }
                Err(end) => {
                    self.unsubscribe(id);
                    updates.push((id, end.of_subscription()));
                }
            }
        }
    }

    async fn handle(&mut self, request: Request, updates: &mut Vec<(u32, Update)>) -> Result<(), ApiError> {
        if self.refresh_rules()? {
            self.reauthorize(updates).await;
        }
        if let Some(at_least) = request.at_least {
            if self.streams.index() < at_least {
                self.streams.datacenter.cluster.barrier(Consistency::Default).await?;
            }
            // An index beyond the leader's is from a cluster that a restore has replaced.
            self.floor = self.floor.max(at_least.min(self.streams.index()));
        }
        request.unsubscribe.into_iter().for_each(|id| self.unsubscribe(id));
        for subscribe in request.subscribe {
            self.unsubscribe(subscribe.id);
            if let Err(end) = self.subscribe(subscribe.id, &subscribe.topic, subscribe.version).await {
                updates.push((subscribe.id, end.of_subscription()));
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    async fn subscribe(&mut self, id: u32, encoded: &[u8], version: Option<u64>) -> Result<(), End> {
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            let text = format!("this stream has reached the limit of {SUBSCRIPTIONS_MAX} subscriptions");
            return Err(ApiError::new(ErrorKind::TooMany, text).into());
        }
        if encoded.len() > TOPIC_BYTES_MAX {
            return Err(End::Unsupported);
        }
        let topic = encoding::decode(encoded).map_err(|_| End::Unsupported)?;
        let datacenter = &self.streams.datacenter;
        datacenter.admission.read()?;
        let permit = datacenter.watches.admit_subscription(self.node.as_deref(), &self.credential)?;
        let feed = self.join(id, encoded.into(), topic).await?;
        self.subscriptions.insert(id, Subscription { feed, version, is_confirmed: false, _permit: permit });
        Ok(())
    }

    /// Authorizes `topic` and joins the feed that the token's permissions select.
    async fn join(&mut self, id: u32, encoded: Arc<[u8]>, topic: Topic) -> Result<Arc<Feed>, End> {
        let (datacenter, subscriber) = (&self.streams.datacenter, &self.subscriber);
        let rules = subscriber.rules.lock().clone();
        let access = if let Topic::Routes(scope) = &topic {
            // A scope of a later release.
            scope.owner().ok_or(End::Unsupported)?;
            Access::Scope(datacenter.authorizer.authorize_scope(&rules, scope.clone())?)
        } else {
            let query = topics::guard(&topic).ok_or(End::Unsupported)?;
            datacenter.options.admit_query(&query)?;
            let is_expensive = Priority::of(&query) == Priority::Expensive;
            Access::Query(offload::run(is_expensive, || datacenter.authorizer.authorize_query(&rules, query)).await??)
        };
        let private = Readers::Private { subscriber: subscriber.id, generation: self.generation };
        let key = Key { topic: encoded, readers: access.audience().map_or(private, Readers::Shared) };
        Ok(self.streams.feeds.join(key, topic, access, subscriber, id))
    }

    fn unsubscribe(&mut self, id: u32) {
        if let Some(subscription) = self.subscriptions.remove(&id) {
            self.leave(&subscription.feed, id);
        }
    }

    fn leave(&self, feed: &Feed, id: u32) {
        self.streams.feeds.leave(feed, (self.subscriber.id, id));
        self.subscriber.marks.lock().remove(&(feed.priority, id));
    }

    /// Adds the updates of marked subscriptions, the most urgent first.
    fn take_marks(&mut self, updates: &mut Vec<(u32, Update)>) {
        let mut bytes = 0;
        while bytes < RESPONSE_BYTES {
            let Some((_, id)) = self.subscriber.marks.lock().pop_first() else { return };
            let Some(subscription) = self.subscriptions.get_mut(&id) else { continue };
            let Some(value) = subscription.feed.value(self.floor, (self.subscriber.id, id)) else { continue };
            let (version, patches) = (value.history.version(), value.history.since(subscription.version));
            if std::mem::replace(&mut subscription.is_confirmed, true) && patches.is_empty() {
                continue;
            }
            subscription.version = Some(version);
            self.newest_sent = self.newest_sent.max(value.not_after);
            bytes += patches.iter().map(Patch::bytes).sum::<usize>();
            updates.push((id, Update::Value { index: value.not_after, version, patches }));
        }
        self.subscriber.wake.notify_one();
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.streams.subscribers.lock().remove(&self.subscriber.id);
        self.streams.viewers.lock().remove(&self.subscriber.id);
        for (id, subscription) in &self.subscriptions {
            self.leave(&subscription.feed, *id);
        }
    }
}
