//! The settings that every watch of the operator has, and the age of what it has delivered.
//!
//! Invariants
//! - A watch whose connection is silent fails within [`SILENCE_LIMIT`], because the API server ends a healthy one sooner.
//! - A watch that keeps failing is repeated less and less often, also if its failure comes during a list.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource};
use lictor_runtime::{Backoff, Rng, SystemRng};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

/// The API server ends each watch after this long, and the watcher resumes it. kube's default is 290 s.
const WATCH_SECONDS: u32 = 25;
/// How long a watch may deliver nothing. kube would reconnect 2 s later, but without an error.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 3);
/// Objects per page of a list. A page is decoded in full before it is trimmed.
const PAGE_SIZE: u32 = 100;
/// Between the failures of one watch.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(15) };
/// A watch that has not failed for this long has recovered.
pub(super) const RECOVERED_AFTER: Duration = Duration::from_secs(60);
/// The environment variable with the chart's `relistInterval`.
const RELIST_VARIABLE: &str = "LICTOR_RELIST_INTERVAL";

/// How often a watch lists its objects again, which repairs what it has missed for an unknown cause. `None` for never.
static RELIST_INTERVAL: LazyLock<Option<Duration>> = LazyLock::new(|| {
    const DEFAULT: Duration = Duration::from_secs(3600);

    let Ok(value) = std::env::var(RELIST_VARIABLE) else { return Some(DEFAULT) };
    match lictor_types::duration::parse(&value) {
        Ok(interval) => Some(interval).filter(|interval| !interval.is_zero()),
        Err(error) => {
            tracing::warn!(%error, "{RELIST_VARIABLE} is not a duration such as 1h; using that");
            Some(DEFAULT)
        }
    }
});

/// The running watches of this process, and some that have ended.
static WATCHES: Mutex<Vec<Weak<Freshness>>> = Mutex::new(Vec::new());

tokio::task_local! {
    /// kube's watcher reports neither bookmarks nor the end of a watch, so the client notes them here.
    static FRESHNESS: Arc<Freshness>;
}

/// Until when a watch is known to have delivered every change.
pub(super) struct Freshness {
    /// The plural of its kind.
    resource: String,
    confirmed: Confirmations,
}

/// The last confirmation of a cache's objects, and the one before it. Clones share them.
#[derive(Clone)]
pub(super) struct Confirmations(Arc<Mutex<[Instant; 2]>>);

impl Default for Confirmations {
    fn default() -> Self {
        Self(Arc::new(Mutex::new([Instant::now(); 2])))
    }
}

impl Confirmations {
    /// Counts from now, for a cache that has no objects yet.
    pub(super) fn restart(&self) {
        *self.lock() = [Instant::now(); 2];
    }

    fn lock(&self) -> MutexGuard<'_, [Instant; 2]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Freshness {
    /// That of the watch that is sending a request, if a watch is.
    pub(super) fn of_caller() -> Option<Arc<Self>> {
        FRESHNESS.try_with(Arc::clone).ok()
    }

    /// Records that the API server has sent a part of the watch, or its regular end.
    pub(super) fn confirm(&self) {
        let mut confirmed = self.confirmed.lock();
        *confirmed = [Instant::now(), confirmed[0]];
    }

    fn age(&self) -> Duration {
        self.confirmed.lock()[0].elapsed()
    }

    /// Withdraws the last confirmation, which was an error event.
    fn retract(&self) {
        let mut confirmed = self.confirmed.lock();
        confirmed[0] = confirmed[1];
    }
}

/// For each resource, the age of its oldest watch.
pub(crate) fn cache_ages() -> BTreeMap<String, Duration> {
    let mut ages = BTreeMap::<_, Duration>::new();
    for watch in watches().iter().filter_map(Weak::upgrade) {
        let oldest = ages.entry(watch.resource.clone()).or_default();
        *oldest = watch.age().max(*oldest);
    }

    ages
}

fn watches() -> MutexGuard<'static, Vec<Weak<Freshness>>> {
    let mut watches = WATCHES.lock().unwrap_or_else(PoisonError::into_inner);
    watches.retain(|watch| watch.strong_count() > 0);

    watches
}

/// Lists and watches the objects that `config` selects. Errors are logged and retried, and the stream never ends.
pub(crate) fn events<K>(api: Api<K>, config: watcher::Config) -> BoxStream<'static, watcher::Result<Event<K>>>
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    events_after(Confirmations::default(), api, config)
}

/// Like [`events`], for a cache that still has the objects of an earlier watch, and so also their age.
pub(super) fn events_after<K>(
    confirmed: Confirmations,
    api: Api<K>,
    config: watcher::Config,
) -> BoxStream<'static, watcher::Result<Event<K>>>
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let resource = api.resource_url().rsplit('/').next().unwrap_or_default().to_owned();
    let freshness = Arc::new(Freshness { resource, confirmed });
    watches().push(Arc::downgrade(&freshness));

    let config = config.page_size(PAGE_SIZE).timeout(WATCH_SECONDS);
    let until_relist = move || watcher(api.clone(), config.clone()).take_until(relist_due());
    let mut events = stream::repeat_with(until_relist).flatten().backoff(WatchBackoff::default()).boxed();

    let scope = Arc::clone(&freshness);
    let scoped =
        stream::poll_fn(move |context| FRESHNESS.sync_scope(Arc::clone(&scope), || events.poll_next_unpin(context)));
    scoped
        .inspect(move |event| match event {
            Ok(Event::InitDone) => freshness.confirm(),
            Ok(_) => {}
            Err(error) => {
                if matches!(error, watcher::Error::WatchError(_)) {
                    freshness.retract();
                }
                tracing::warn!(resource = freshness.resource, %error, "watch failed; retrying");
            }
        })
        .boxed()
}

/// Waits for up to half of the interval more, so that the kinds are not listed at once.
async fn relist_due() {
    let Some(interval) = *RELIST_INTERVAL else { return std::future::pending().await };

    sleep(interval + Duration::from_millis(SystemRng.below(interval.as_millis() as u64 / 2 + 1))).await;
}

/// kube resets its own backoff at every event, and each attempt to list begins with one.
#[derive(Default)]
pub(crate) struct WatchBackoff {
    failures: u32,
    failed_at: Option<Instant>,
}

impl Iterator for WatchBackoff {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        if self.failed_at.replace(Instant::now()).is_some_and(|before| before.elapsed() > RECOVERED_AFTER) {
            self.failures = 0;
        }

        let delay = BACKOFF.after(self.failures, &SystemRng);
        self.failures = self.failures.saturating_add(1);
        Some(delay)
    }
}

impl kube::runtime::utils::Backoff for WatchBackoff {
    fn reset(&mut self) {}
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use http::Response;
    use k8s_openapi::api::core::v1::{Endpoints, Pod};
    use kube::Client;
    use kube::client::Body;

    use super::*;
    use crate::k8s::cache::Cache;
    use crate::testing::{FakeApi, run_for};

    #[tokio::test(start_paused = true)]
    async fn failing_list_is_repeated_less_and_less_often() {
        let lists = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&lists);
        let forbidding = tower::service_fn(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            async { Response::builder().status(403).body(Body::empty()) }
        });

        let pods = events(Api::<Pod>::all(Client::new(forbidding, "apps")), watcher::Config::default());
        run_for(Duration::from_secs(300), pods.count()).await;

        let lists = lists.load(Ordering::Relaxed);
        assert!((15..=50).contains(&lists), "{lists}");
    }

    #[tokio::test(start_paused = true)]
    async fn new_watch_keeps_the_age_of_the_objects_that_it_has_not_replaced() {
        let (api, cache) = (FakeApi::default(), Cache::<()>::default());
        let follow = || cache.follow(Api::<Endpoints>::all(api.client()), watcher::Config::default(), |_| Some(()));
        run_for(Duration::from_secs(1), Box::pin(follow())).await;
        tokio::time::advance(Duration::from_secs(300)).await;

        api.hang("/endpoints");
        let mut second = Box::pin(follow());
        run_for(Duration::from_secs(1), &mut second).await;
        assert!(cache_ages()["endpoints"] >= Duration::from_secs(300));
    }

    #[tokio::test(start_paused = true)]
    async fn objects_are_listed_again_without_a_failure() {
        let pods = events(Api::<Pod>::all(FakeApi::default().client()), watcher::Config::default());
        let started = Instant::now();

        let lists = pods.filter(|event| std::future::ready(matches!(event, Ok(Event::InitDone)))).take(2).count();
        tokio::time::timeout(Duration::from_secs(2 * 3600), lists).await.expect("a second list");
        assert!(started.elapsed() >= Duration::from_secs(3600));
    }
}
