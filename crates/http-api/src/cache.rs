//! Response cache for `?cached` service discovery reads, for clients that prefer a stale response to an error.
//!
//! Every read goes to a server, so responses are never needlessly stale. The cached response is returned only when no
//! server responds, or when it satisfies the client's `Cache-Control: max-age`. A response that the server
//! confirms as unchanged is reported as a hit of age 0.
//!
//! Invariants
//! - A response is returned only to the token that fetched it, and never after a server has rejected that query.
//! - Of two responses, the one requested later is cached.
//! - The cache holds at most twice [`BYTES_MAX`], and each entry has at most one background refresh in flight.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use lictor_agent_core::acl::resolver::SERVER_TIMEOUT;
use lictor_rpc::SharedDatacenter;
use lictor_rpc::limits::fair_queue::Source;
use lictor_runtime::Tasks;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Credential, Query, QueryOptions, Read, encoding};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// Size of one generation, in encoded bytes of queries and responses. When it fills, entries that were not refreshed
/// since the previous rotation are evicted.
const BYTES_MAX: usize = 4 << 20;
/// Fixed overhead per entry.
const ENTRY_BYTES: usize = 256;
/// Maximum age of a response when the client sets none.
const AGE_MAX: Duration = Duration::from_secs(72 * 3600);

/// Cache status of a response.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cached {
    /// Fetched for this request.
    Miss,
    /// Served from the cache, with its age.
    Hit(Duration),
}

impl Cached {
    /// Sets `X-Cache` and `Age`, as Consul does.
    pub(crate) fn onto(self, headers: &mut HeaderMap) {
        let name = match self {
            Self::Miss => "MISS",
            Self::Hit(age) => {
                headers.insert(header::AGE, age.as_secs().into());
                "HIT"
            }
        };
        headers.insert(HeaderName::from_static("x-cache"), HeaderValue::from_static(name));
    }
}

/// The staleness that a client accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tolerance {
    /// Maximum age for a hit that contacts no server.
    without_refresh: Duration,
    /// Maximum age when no server responds.
    if_error: Duration,
    /// `?max_stale`: an overall limit, measured from the responding server's last contact with its leader.
    pub(crate) max_stale: Option<Duration>,
}

impl Tolerance {
    /// Parses `Cache-Control`: `max-age`, `must-revalidate`, and `stale-if-error` (RFC 5861).
    ///
    /// # Errors
    /// 400 if a directive's value is not a number of seconds.
    pub(crate) fn of(headers: &HeaderMap) -> Result<Self, ApiError> {
        let invalid = || ApiError::bad_request("Invalid Cache-Control header.");
        let (mut max_age, mut if_error, mut revalidates) = (None, None, false);
        for value in headers.get_all(header::CACHE_CONTROL) {
            for directive in value.to_str().map_err(|_| invalid())?.split(',') {
                let (name, seconds) = directive.split_once('=').unwrap_or((directive, "0"));
                let time = || seconds.trim().parse().map(Duration::from_secs).map_err(|_| invalid());
                match &*name.trim().to_ascii_lowercase() {
                    "max-age" => max_age = Some(time()?),
                    "stale-if-error" => if_error = Some(time()?),
                    "must-revalidate" => revalidates = true,
                    _ => {}
                }
            }
        }
        let max_age = if revalidates { Some(Duration::ZERO) } else { max_age };
        let (without_refresh, if_error) = (max_age.unwrap_or_default(), if_error.or(max_age).unwrap_or(AGE_MAX));
        Ok(Self { without_refresh, if_error, max_stale: None })
    }

    /// Whether `read` is too stale at this `age`, even if no server responds.
    fn rules_out(&self, read: &Read, age: Duration) -> bool {
        let staleness = age + Duration::from_millis(read.last_contact_millis);
        age >= self.without_refresh.max(self.if_error) || self.max_stale.is_some_and(|limit| staleness > limit)
    }
}

/// Whether responses to `query` are cached. Consul agents cache the same queries.
pub(crate) fn is_cacheable(query: &Query) -> bool {
    match query {
        Query::Selected(selected) => is_cacheable(&selected.query),
        Query::Services(_)
        | Query::ServiceNodes(_)
        | Query::HealthService(_)
        | Query::HealthIngress(_)
        | Query::DiscoveryChain(_)
        | Query::IntentionMatch(_)
        | Query::PreparedQueryExecute(_)
        | Query::CaRoots => true,
        _ => false,
    }
}

/// Whether an error is transient: it reflects the servers' state, not the query.
fn is_transient(error: &ApiError) -> bool {
    error.may_retry() || matches!(error.kind, ErrorKind::TooMany | ErrorKind::Overloaded)
}

/// An owned read request, so that it can outlive its caller.
pub(crate) struct ReadRequest {
    pub(crate) datacenter_name: String,
    pub(crate) datacenter: SharedDatacenter,
    pub(crate) credential: Credential,
    pub(crate) query: Query,
    pub(crate) freshness: QueryOptions,
}

/// The encoded datacenter, token and query.
type Key = Box<[u8]>;

#[derive(Clone)]
struct Entry {
    /// `None` if the query was rejected or the response is too large.
    read: Option<Arc<Read>>,
    bytes: usize,
    /// When the response was last known to be current.
    at: Instant,
    /// Held while a slow refresh runs in the background.
    in_time: Arc<Semaphore>,
}

/// The response cache.
#[derive(Default)]
pub(crate) struct Cache(Mutex<Generations>);

#[derive(Default)]
struct Generations {
    young: HashMap<Key, Entry>,
    young_bytes: usize,
    old: HashMap<Key, Entry>,
}

impl Cache {
    /// Returns the servers' response, or the cached one if `tolerance` allows it. A slow refresh continues on `tasks`.
    pub(crate) async fn read(
        self: &Arc<Self>,
        request: ReadRequest,
        tolerance: Tolerance,
        tasks: &Tasks,
    ) -> Result<(Read, Cached), ApiError> {
        let key: Key = encoding::encode(&(&request.datacenter_name, &request.credential, &request.query)).into();
        let (last, block) = (self.last(&key), request.freshness.block);
        let mut refresh = Box::pin(Arc::clone(self).fetch(key, request));
        let miss = |read| (read, Cached::Miss);
        let Some(Entry { read: Some(read), at, in_time, .. }) = last else { return refresh.await.map(miss) };
        // A blocking query has no use for an index that it has already seen.
        let is_seen = block.is_some_and(|block| read.index <= block.after);
        if is_seen || tolerance.rules_out(&read, at.elapsed()) {
            return refresh.await.map(miss);
        }
        if at.elapsed() >= tolerance.without_refresh && in_time.available_permits() > 0 {
            match timeout(SERVER_TIMEOUT, &mut refresh).await {
                Ok(Err(error)) if is_transient(&error) => {}
                Ok(Ok(fresh)) if fresh.index == read.index => return Ok((fresh, Cached::Hit(Duration::ZERO))),
                Ok(result) => return result.map(miss),
                Err(_) => {
                    if let Ok(late) = in_time.try_acquire_owned() {
                        // The read may be waiting in the fair queue, which needs a request source.
                        tasks.spawn(Source::default().works(async move { drop((refresh.await, late)) }));
                    }
                }
            }
        }
        Ok((Read::clone(&read), Cached::Hit(at.elapsed())))
    }

    async fn fetch(self: Arc<Self>, key: Key, request: ReadRequest) -> Result<Read, ApiError> {
        let ReadRequest { datacenter, credential, query, freshness, .. } = request;
        let begun = Instant::now();
        let result = datacenter.read(&credential, query, freshness).await;
        if !result.as_ref().is_err_and(is_transient) {
            // A blocking query reflects the state at the time it returns.
            self.insert(key, result.as_ref().ok(), if freshness.block.is_some() { Instant::now() } else { begun });
        }
        result
    }

    fn last(&self, key: &[u8]) -> Option<Entry> {
        let generations = self.0.lock();
        generations.young.get(key).or_else(|| generations.old.get(key)).cloned()
    }

    fn insert(&self, key: Key, read: Option<&Read>, at: Instant) {
        let sized = read.map(|read| (read, encoding::encode(read).len())).filter(|(_, bytes)| *bytes < BYTES_MAX / 2);
        let bytes = ENTRY_BYTES + key.len() + sized.map_or(0, |(_, bytes)| bytes);
        let read = sized.map(|(read, _)| Arc::new(read.clone()));
        let generations = &mut *self.0.lock();
        let in_time = match generations.young.get(&key).or_else(|| generations.old.get(&key)) {
            Some(last) if last.at > at => return,
            Some(last) => Arc::clone(&last.in_time),
            // A rejected query must not evict other entries.
            None if read.is_none() => return,
            None => Arc::new(Semaphore::new(1)),
        };
        generations.young_bytes -= generations.young.remove(&key).map_or(0, |last| last.bytes);
        if generations.young_bytes + bytes > BYTES_MAX {
            (generations.old, generations.young_bytes) = (std::mem::take(&mut generations.young), 0);
        }
        generations.young_bytes += bytes;
        generations.young.insert(key, Entry { read, bytes, at, in_time });
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use http::Request;
    use lictor_rpc::testing::{FakeDatacenter, at};
    use lictor_types::{Answer, Rows};
    use tokio::time::sleep;

    use super::*;
    use crate::testing::Tested;

    const WEB: &str = "/v1/health/service/web?cached";

    fn instances(index: u64) -> Result<Read, ApiError> {
        at(index, Answer::CheckServiceNodes(Rows::default()))
    }

    /// Returns the response's status, index, `X-Cache` and `Age`, where present, while the servers respond with `response`.
    async fn got(api: &Tested, response: Result<Read, ApiError>, path: &str, control: &str) -> String {
        *api.fake.reads.lock() = vec![response];
        let got = api.send(Request::get(path).header("cache-control", control).body(Body::empty()).unwrap()).await;
        let parts = [got.status.as_str(), got.header("x-consul-index"), got.header("x-cache"), got.header("age")];
        parts.join(" ").trim_end().to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn cached_response_is_served_on_outage_or_within_max_age() {
        let api = Tested::responding(instances(1));
        assert_eq!(got(&api, instances(1), WEB, "").await, "200 1 MISS");
        assert_eq!(got(&api, instances(1), WEB, "").await, "200 1 HIT 0");
        assert_eq!(got(&api, instances(2), WEB, "").await, "200 2 MISS");
        sleep(Duration::from_secs(20)).await;
        assert_eq!(got(&api, instances(3), WEB, "Max-Age=30").await, "200 2 HIT 20");
        assert_eq!(got(&api, Err(ApiError::new(ErrorKind::TooMany, "later")), WEB, "").await, "200 2 HIT 20");
        for (path, control, expected) in [
            (WEB, "", "200 2 HIT 20"),
            (WEB, "max-age=10", "500"),
            (WEB, "max-age=10, stale-if-error=30", "200 2 HIT 20"),
            (WEB, "stale-if-error=10", "500"),
            (WEB, "must-revalidate, max-age=30", "500"),
            (WEB, "max-age=soon", "400"),
            ("/v1/health/service/web?cached&max_stale=30s", "", "200 2 HIT 20"),
            ("/v1/health/service/web?cached&max_stale=10s", "max-age=30", "500"),
            ("/v1/health/service/web?cached&index=1", "", "200 2 HIT 20"),
            ("/v1/health/service/web?cached&index=2", "", "500"),
            ("/v1/health/service/web?cached&token=another", "", "500"),
            ("/v1/health/service/web?cached&passing", "", "500"),
            ("/v1/health/service/web", "max-age=30", "500"),
        ] {
            assert_eq!(got(&api, Err(ApiError::no_leader()), path, control).await, expected, "{path} {control}");
        }
        assert_eq!(got(&api, Err(ApiError::acl_not_found()), WEB, "").await, "403");
        assert_eq!(got(&api, Err(ApiError::no_leader()), WEB, "max-age=30").await, "500", "its token has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn staleness_is_last_contact_plus_age() {
        let fake = FakeDatacenter::answering(instances(1).map(|read| Read { last_contact_millis: 5_000, ..read }));
        let (cache, tasks) = (Arc::new(Cache::default()), Tasks::new());
        let is_served = async |max_stale: u64| {
            let request = ReadRequest {
                datacenter_name: "dc1".into(),
                datacenter: fake.clone(),
                credential: Credential::anonymous(),
                query: Query::CaRoots,
                freshness: QueryOptions::default(),
            };
            let mut tolerance = Tolerance::of(&HeaderMap::new()).unwrap();
            tolerance.max_stale = Some(Duration::from_secs(max_stale));
            cache.read(request, tolerance, &tasks).await.is_ok()
        };
        assert!(is_served(10).await);
        *fake.reads.lock() = vec![Err(ApiError::no_leader())];
        sleep(Duration::from_secs(20)).await;
        assert_eq!((is_served(25).await, is_served(24).await), (true, false));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_server_delays_one_request_and_refreshes_in_background() {
        let api = Tested::responding(instances(1));
        got(&api, instances(1), WEB, "").await;
        *api.fake.read_time.lock() = Duration::from_secs(3);
        let begun = Instant::now();
        for _ in 0..3 {
            assert_eq!(got(&api, instances(2), WEB, "").await, "200 1 HIT 0");
        }
        assert_eq!((begun.elapsed(), api.fake.asked.lock().reads.len()), (SERVER_TIMEOUT, 2));
        sleep(Duration::from_secs(3)).await;
        assert_eq!(got(&api, instances(3), WEB, "").await, "200 2 HIT 4");
    }

    #[tokio::test]
    async fn kv_reads_and_disabled_cache_are_not_cached() {
        for (fragment, path, response) in [
            ("", "/v1/kv/?keys&cached", at(1, Answer::Keys(Vec::new()))),
            ("http_config { use_cache = false }", WEB, instances(1)),
            ("acl { enabled = true down_policy = \"deny\" }", WEB, instances(1)),
        ] {
            let api = Tested::configured(response.clone(), fragment);
            assert_eq!(got(&api, response, path, "").await, "200 1", "{fragment}");
            assert_eq!(got(&api, Err(ApiError::no_leader()), path, "").await, "500", "{fragment}");
        }
    }

    #[tokio::test]
    async fn authorize_never_uses_cached_intentions() {
        let api = Tested::responding(at(1, Answer::Intentions(Vec::new())));
        api.fake.reads.lock().push(Err(ApiError::no_leader()));
        let call = r#"{"Target": "db", "ClientCertURI": "spiffe://11111111-2222-3333-4444-555555555555.consul/ns/default/dc/dc1/svc/web"}"#;
        for status in [200, 500] {
            assert_eq!(api.call("POST", "/v1/agent/connect/authorize?cached", call).await.status, status);
        }
    }

    #[test]
    fn oldest_entries_are_evicted_and_refresh_takes_no_space() {
        let (cache, now) = (Cache::default(), Instant::now());
        let large = at(1, Answer::Keys(vec!["k".repeat(BYTES_MAX / 4)])).unwrap();
        let insert = |key: u8| cache.insert([key].into(), Some(&large), now);
        let cached = || (0..9).filter(|key| cache.last(&[*key]).is_some()).collect::<Vec<_>>();
        std::iter::once(0).chain([1; 9]).for_each(insert);
        assert_eq!(cached(), [0, 1]);
        (2..9).for_each(insert);
        assert_eq!(cached(), [3, 4, 5, 6, 7, 8]);
    }
}
