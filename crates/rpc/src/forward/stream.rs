//! The task that serves a client's subscriptions: by one stream, or by blocking queries where a server has none.
//!
//! Invariants
//! - One source at a time sets a topic's value, and a new stream learns the newest index only after the old source has
//!   stopped. So no value goes back.
//! - The stream follows the server of the keepalives. The old stream serves until the new one is accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use lictor_runtime::transport::Boxed;
use lictor_types::{ApiError, Consistency, Credential, encoding, rpc};
use tokio::sync::mpsc::OwnedPermit;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{CALL_SLACK, Forwarder, KEEPALIVE_INTERVAL, completion, prefixed, retry_spread};
use crate::blocking_query::{QueryWatcher, retry_pause};
use crate::connection::{ClientStream, RpcError};
use crate::datacenter::unexpected_answer;
use crate::limits::blocking_limit::is_server_full;
use crate::stream::subscriptions::Subscriptions;
use crate::stream::wire::{Request, Response, SUBSCRIBE_MAX, TOPIC_BYTES_MAX, Update};
use crate::stream::{Event, RestoredTopics, Subscription, Topic, TopicStore};

/// How long blocking queries serve before the stream is tried again. The server may have been upgraded, have stopped
/// relaying, or have room.
const UNSUPPORTED_RETRY: Duration = Duration::from_secs(30);
/// Timeout for a stream to be accepted. Opening another would only queue behind it.
const OPEN_LIMIT: Duration = Duration::from_secs(20);
/// A stream that ends sooner counts as a failed attempt.
const STABLE_AFTER: Duration = Duration::from_secs(1);

impl Forwarder {
    /// Serves the watches with this token by one stream from now on. Only the first call has an effect.
    pub fn stream_for(self: &Arc<Self>, token: &Arc<ArcSwap<Credential>>) {
        self.serve_by_stream(Subscriptions::new(Arc::clone(token)));
    }

    /// Like [`Self::stream_for`]. The watches begin with the values in `store`, which also gets all later ones.
    #[doc(hidden)]
    pub fn stream_with_store(
        self: &Arc<Self>,
        token: &Arc<ArcSwap<Credential>>,
        store: Arc<dyn TopicStore>,
    ) -> RestoredTopics {
        let (subscriptions, restored) = Subscriptions::restore(Arc::clone(token), store);
        self.serve_by_stream(subscriptions);
        restored
    }

    fn serve_by_stream(self: &Arc<Self>, subscriptions: Arc<Subscriptions>) {
        if self.subscriptions.set(Arc::clone(&subscriptions)).is_ok() {
            self.tasks.spawn(StreamTask::new(Arc::clone(self), subscriptions).run());
        }
    }

    fn leave_full_server(&self, server: &str) {
        let mut servers = self.servers.lock();
        servers.failed(server);
        servers.first().inspect(|next| self.contact.advise(next));
    }

    pub(super) fn subscription(&self, token: &Arc<ArcSwap<Credential>>, topic: &Topic) -> Option<Subscription> {
        self.subscriptions.get().filter(|it| Arc::ptr_eq(&it.token, token)).map(|it| it.subscribe(topic))
    }
}

struct StreamTask {
    forwarder: Arc<Forwarder>,
    subscriptions: Arc<Subscriptions>,
    source: Source,
    opening: Option<Boxed<'static, Attempt>>,
    /// When to check that the source is still the right one.
    due: Instant,
    /// Consecutive failed attempts to open a stream.
    failures: u32,
    /// The subscriptions that are not on the stream now. Each has a future in `background`.
    diverted: BTreeMap<u32, AbortHandle>,
    /// Blocking queries, and backoffs that yield the subscription to retry.
    background: FuturesUnordered<Abortable<Boxed<'static, u32>>>,
    /// Consecutive rejections of each subscription.
    rejections: BTreeMap<u32, u32>,
}

/// What serves the subscriptions.
enum Source {
    Nothing,
    Stream(Box<OpenStream>),
    BlockingQueries { server: String, since: Instant },
}

struct OpenStream {
    stream: ClientStream,
    server: String,
    credential: Credential,
    since: Instant,
    /// The subscriptions that the server has.
    subscribed: BTreeSet<u32>,
    /// Whether the server was sent the index of the newest value that came from elsewhere.
    knows_newest: bool,
    /// Whether `subscribed` may differ from the desired subscriptions.
    is_outdated: bool,
}

struct Attempt {
    server: String,
    credential: Credential,
    result: Result<Option<(ClientStream, Response)>, RpcError>,
}

enum Step {
    Opened(Box<Attempt>),
    Received(Result<Option<Response>, RpcError>),
    MaySend(OwnedPermit<Vec<u8>>),
    Retry(u32),
    Changed,
    Check,
}

impl StreamTask {
    fn new(forwarder: Arc<Forwarder>, subscriptions: Arc<Subscriptions>) -> Self {
        Self {
            forwarder,
            subscriptions,
            source: Source::Nothing,
            opening: None,
            due: Instant::now(),
            failures: 0,
            diverted: BTreeMap::new(),
            background: FuturesUnordered::new(),
            rejections: BTreeMap::new(),
        }
    }

    async fn run(mut self) {
        let mut reconnections = self.forwarder.reconnections();
        loop {
            let (is_opening, server) = (self.opening.is_some(), self.source.server().map(str::to_owned));
            let step = tokio::select! {
                biased;
                attempt = completion(self.opening.as_mut()) => Step::Opened(Box::new(attempt)),
                () = self.subscriptions.changed.notified() => Step::Changed,
                Ok(()) = reconnections.changed(), if !is_opening => Step::Check,
                () = completion(server.as_deref().map(|it| self.forwarder.contact.moved_from(it))), if !is_opening => Step::Check,
                () = sleep_until(self.due), if !is_opening => Step::Check,
                step = self.source.next() => step,
                Some(done) = self.background.next() => match done {
                    Ok(id) => Step::Retry(id),
                    Err(_aborted) => continue,
                },
            };
            match step {
                Step::Opened(attempt) => self.opened(*attempt),
                Step::Received(response) => self.received(response),
                Step::MaySend(permit) => self.send(permit),
                Step::Retry(id) => self.retry(id),
                Step::Changed => self.reconcile(),
                Step::Check => self.check_source(),
            }
        }
    }

    /// Starts to open a stream, unless the source is the preferred server already.
    fn check_source(&mut self) {
        self.due = Instant::now() + KEEPALIVE_INTERVAL;
        let chosen = self.forwarder.contact.server();
        let Some(preferred) = chosen.clone().ok().flatten().or_else(|| self.forwarder.servers.lock().first()) else {
            return;
        };
        let credential = Credential::clone(&self.subscriptions.token.load());
        let stays = |server: &String| *server == preferred || chosen.is_err();
        let is_current = match &self.source {
            Source::Nothing => false,
            Source::Stream(open) => stays(&open.server) && open.credential == credential,
            Source::BlockingQueries { server, since } => stays(server) && since.elapsed() < UNSUPPORTED_RETRY,
        };
        if is_current {
            return;
        }
        let forwarder = Arc::clone(&self.forwarder);
        let at_least = self.subscriptions.newest();
        let request = Request { credential: Some(credential.clone()), at_least, ..Request::default() };
        forwarder.calls.increment();
        self.opening = Some(Box::pin(async move {
            // In an outage, only the keepalive task dials.
            let server = loop {
                if let Ok(chosen) = forwarder.contact.await_server(KEEPALIVE_INTERVAL).await {
                    break chosen.unwrap_or(preferred);
                }
            };
            let result =
                forwarder.pool.open_stream(&server, request, OPEN_LIMIT.max(forwarder.hold + CALL_SLACK)).await;
            Attempt { server, credential, result }
        }));
    }

    fn opened(&mut self, Attempt { server, credential, result }: Attempt) {
        self.opening = None;
        match result {
            Ok(Some((stream, Response::Accepted))) => {
                tracing::debug!(server, "update stream opened");
                self.switch_to(Source::Stream(Box::new(OpenStream {
                    stream,
                    server,
                    credential,
                    since: Instant::now(),
                    subscribed: BTreeSet::new(),
                    knows_newest: false,
                    is_outdated: true,
                })));
                // The keepalives may have moved meanwhile.
                self.due = Instant::now();
            }
            Ok(None | Some((_, Response::Unsupported))) => self.fall_back(server),
            Ok(Some((_, Response::Refused(error)))) => self.failed(&server, Ok(error)),
            Ok(Some((_, Response::Updates(_)))) => self.failed(&server, Ok(unexpected_answer())),
            Err(error) => self.failed(&server, Err(error)),
        }
    }

    fn received(&mut self, response: Result<Option<Response>, RpcError>) {
        let Source::Stream(open) = &self.source else { return };
        let (server, is_stable) = (open.server.clone(), open.since.elapsed() >= STABLE_AFTER);
        let failure = match response {
            Ok(Some(Response::Updates(updates))) => {
                match updates.into_iter().try_for_each(|(id, update)| self.apply(&server, id, update)) {
                    Ok(()) => return,
                    Err(error) => Some(Ok(error)),
                }
            }
            Ok(Some(Response::Unsupported)) => return self.fall_back(server),
            Ok(Some(Response::Refused(error))) => Some(Ok(error)),
            Ok(Some(Response::Accepted)) => Some(Ok(unexpected_answer())),
            Ok(None) => None,
            Err(error) => Some(Err(error)),
        };
        self.switch_to(Source::Nothing);
        if is_stable {
            self.failures = 0;
        }
        match failure {
            Some(failure) => self.failed(&server, failure),
            // The agent's certificate has expired, or the server is stopping. The next attempt shows which.
            None => self.back_off(),
        }
    }

    fn apply(&mut self, server: &str, id: u32, update: Update) -> Result<(), ApiError> {
        let Source::Stream(open) = &mut self.source else { return Ok(()) };
        match update {
            Update::Value { index, version, patches } => {
                self.rejections.remove(&id);
                let patched = self.subscriptions.patch(id, index, version, &patches);
                patched.map_err(|error| ApiError::failed(format!("invalid update on the stream: {error}")))?;
            }
            Update::Rejected(error) if open.subscribed.remove(&id) => {
                if is_server_full(&error) {
                    // A blocking query tries the other servers, while the stream keeps the permits that it has.
                    if let Some(query) = self.blocking_query(id) {
                        self.divert(id, timeout(UNSUPPORTED_RETRY, query).map(drop));
                        return Ok(());
                    }
                    self.forwarder.leave_full_server(server);
                    self.due = self.due.min(Instant::now() + STABLE_AFTER);
                }
                self.subscriptions.interrupt(id, Event::Rejected(prefixed(error)));
                let rejections = self.rejections.entry(id).or_default();
                let backoff = retry_pause(*rejections, &*self.forwarder.rng);
                *rejections = rejections.saturating_add(1);
                self.divert(id, sleep(backoff));
            }
            Update::Unsupported if open.subscribed.remove(&id) => self.use_blocking_query(id),
            Update::Rejected(_) | Update::Unsupported => {}
        }
        Ok(())
    }

    /// Sends the difference between the desired subscriptions and the server's.
    fn send(&mut self, permit: OwnedPermit<Vec<u8>>) {
        let Source::Stream(open) = &mut self.source else { return };
        let desired = self.subscriptions.ids();
        let mut request = Request::default();
        request.unsubscribe.extend(open.subscribed.extract_if(.., |id| desired.binary_search(id).is_err()));
        let missing = desired.into_iter().filter(|id| !open.subscribed.contains(id) && !self.diverted.contains_key(id));
        let batch: Vec<_> = missing.filter_map(|id| self.subscriptions.request(id)).take(SUBSCRIBE_MAX).collect();
        open.is_outdated = batch.len() == SUBSCRIBE_MAX;
        let (subscribe, too_large): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|it| it.topic.len() <= TOPIC_BYTES_MAX);
        open.subscribed.extend(subscribe.iter().map(|it| it.id));
        request.subscribe = subscribe;
        if request != Request::default() {
            if !std::mem::replace(&mut open.knows_newest, true) {
                request.at_least = self.subscriptions.newest();
            }
            permit.send(encoding::encode(&request));
        }
        too_large.into_iter().for_each(|it| self.use_blocking_query(it.id));
    }

    /// Puts a subscription back on the stream.
    fn retry(&mut self, id: u32) {
        self.diverted.remove(&id);
        if let Source::Stream(open) = &mut self.source {
            // A blocking query may have had a newer result from another server.
            open.knows_newest = false;
        }
        self.reconcile();
    }

    /// Starts and stops whatever the desired subscriptions need.
    fn reconcile(&mut self) {
        let desired = self.subscriptions.ids();
        let is_desired = |id: &u32| desired.binary_search(id).is_ok();
        self.rejections.retain(|id, _| is_desired(id));
        self.diverted.extract_if(.., |id, _| !is_desired(id)).for_each(|(_, handle)| handle.abort());
        match &mut self.source {
            Source::Nothing => {}
            Source::Stream(open) => open.is_outdated = true,
            Source::BlockingQueries { .. } => {
                for id in desired {
                    if !self.diverted.contains_key(&id) {
                        self.use_blocking_query(id);
                    }
                }
            }
        }
    }

    fn switch_to(&mut self, source: Source) {
        self.source = source;
        self.diverted.clear();
        self.background.clear();
        self.reconcile();
    }

    fn fall_back(&mut self, server: String) {
        (self.failures, self.due) = (0, Instant::now() + KEEPALIVE_INTERVAL);
        let was_streaming = !matches!(self.source, Source::BlockingQueries { .. });
        let source = Source::BlockingQueries { server: server.clone(), since: Instant::now() };
        if was_streaming {
            tracing::info!(server, "server offers no update stream; using blocking queries");
            self.switch_to(source);
        } else {
            self.source = source;
        }
    }

    /// Serves a subscription without the stream, until the source changes.
    fn use_blocking_query(&mut self, id: u32) {
        let query = self.blocking_query(id);
        if query.is_none() {
            self.subscriptions.interrupt(id, Event::Unsupported);
        }
        self.divert(id, completion(query));
    }

    /// Follows the query of a subscription's topic, if it has one.
    fn blocking_query(&self, id: u32) -> Option<Boxed<'static, ()>> {
        let subscriptions = Arc::clone(&self.subscriptions);
        let topic: Topic = encoding::decode(&subscriptions.request(id)?.topic).ok()?;
        let query = topic.query()?.clone();
        let watcher = QueryWatcher {
            datacenter: Arc::clone(&self.forwarder) as _,
            token: Arc::clone(&subscriptions.token),
            rng: Arc::clone(&self.forwarder.rng),
        };
        Some(Box::pin(async move {
            let observe = |read| subscriptions.replace(id, &topic, read);
            watcher.follow_blocking(&topic.to_string(), query, Consistency::Default, observe).await;
        }))
    }

    /// Keeps a subscription off the stream until `until` completes.
    fn divert(&mut self, id: u32, until: impl Future<Output = ()> + Send + 'static) {
        let (handle, registration) = AbortHandle::new_pair();
        let future: Boxed<'static, u32> = Box::pin(async move {
            until.await;
            id
        });
        self.background.push(Abortable::new(future, registration));
        self.diverted.insert(id, handle);
    }

    /// Handles the server's error (`Ok`) or that of the connection.
    fn failed(&mut self, server: &str, failure: Result<ApiError, RpcError>) {
        let forwarder = &self.forwarder;
        forwarder.failed.increment();
        forwarder.record_rejection(&failure.clone().map(rpc::Response::Refused));
        if failure.as_ref().is_err_and(RpcError::is_disconnection) {
            forwarder.contact.observe(server, false);
        }
        let error = failure.unwrap_or_else(RpcError::into_refusal);
        if is_server_full(&error) {
            forwarder.leave_full_server(server);
        } else if error.may_retry() && !forwarder.contact.is_monitored() {
            forwarder.servers.lock().failed(server);
        }
        if self.failures == 0 {
            tracing::warn!(server, %error, "update stream failed; keeping the last results and retrying");
        } else {
            tracing::debug!(server, %error, failures = self.failures, "update stream is still failing");
        }
        self.back_off();
    }

    /// The first round over the servers is fast. After it, the keepalives search for a server, and a reconnection ends
    /// the backoff. Attempts continue, because a server without a leader fails keepalives but can serve a stream.
    fn back_off(&mut self) {
        let forwarder = &self.forwarder;
        let rounds = self.failures / forwarder.servers.lock().len().max(1) as u32;
        let mut backoff = retry_pause(rounds, &*forwarder.rng);
        if rounds > 0 && !*forwarder.is_reachable.borrow() {
            backoff += KEEPALIVE_INTERVAL + forwarder.jitter(retry_spread(*forwarder.members.borrow()));
        }
        self.failures = self.failures.saturating_add(1);
        self.due = Instant::now() + backoff;
    }
}

impl Source {
    fn server(&self) -> Option<&str> {
        match self {
            Self::Nothing => None,
            Self::Stream(open) => Some(&open.server),
            Self::BlockingQueries { server, .. } => Some(server),
        }
    }

    /// Waits for a response, or for room for a request that is needed. Cancel-safe.
    async fn next(&mut self) -> Step {
        let Self::Stream(open) = self else { return pending().await };
        let room = open.is_outdated.then(|| open.stream.requests.clone().reserve_owned());
        tokio::select! {
            biased;
            // Without a receiver the call has ended, and the responses show why.
            Ok(permit) = completion(room) => Step::MaySend(permit),
            response = open.stream.next() => Step::Received(response),
        }
    }
}

#[cfg(test)]
mod tests;
