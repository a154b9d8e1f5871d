//! Limits the watches of a server, in total and per Kubernetes namespace. A watch is a blocking query or a subscription
//! of a stream. The limits are in blocking queries, and a subscription counts as a fraction of one.
//!
//! Invariants
//! - An excess watch is rejected immediately, with the limit and its setting.
//! - Lowering a limit ends no watch.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_config::Extensions;
use lictor_rpc::limits::blocking_limit::{ELSEWHERE, WATCHES};
use lictor_runtime::PeerIdentity;
use lictor_runtime::metrics::Counter;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Credential};
use parking_lot::{Mutex, RwLock};

use crate::namespaces::Namespaces;
use crate::shared::Shared;

/// Memory per allowed watch. A blocking query of a sidecar takes about 10 KiB, and the state needs the rest.
const BYTES_PER_WATCH: u64 = 24 * 1024;
/// A blocking query weighs as much as this many subscriptions, which have no task and share their topic's value.
const QUERY_WEIGHT: usize = 8;
/// The limit if the memory is unknown.
const DEFAULT_MAX: usize = 65_536;
/// The lowest limit that follows from memory: what one agent may open.
const DERIVED_MIN: usize = 4_096;
/// By default a namespace must leave one in this many watches to the others.
const RESERVED_ONE_IN: usize = 4;

tokio::task_local! {
    static NODE: Option<String>;
}

/// Runs a request that arrived on a connection of `peer`.
pub(crate) fn on_behalf_of<F: Future>(peer: PeerIdentity, request: F) -> impl Future<Output = F::Output> {
    NODE.scope(if let PeerIdentity::Client { node } = peer { Some(node) } else { None }, request)
}

#[derive(Default)]
struct Counts {
    memory_bytes: Option<u64>,
    watches: usize,
    /// The watches that are blocking queries.
    queries: usize,
    /// The weight of all watches.
    total: usize,
    /// The weight of each namespace that has watches.
    namespaces: BTreeMap<Arc<str>, usize>,
    streams: usize,
}

/// Counts one watch until dropped.
pub(crate) struct WatchPermit {
    counts: Arc<Mutex<Counts>>,
    namespace: Option<Arc<str>>,
    weight: usize,
}

/// Counts one stream until dropped.
pub(crate) struct StreamGuard(Arc<Mutex<Counts>>);

/// The limit that a watch would exceed.
#[derive(Clone, Debug)]
pub(crate) enum Excess {
    Total(usize),
    Namespace(Arc<str>, usize),
}

/// The open watches and streams.
pub(crate) struct WatchLimit {
    counts: Arc<Mutex<Counts>>,
    over_total: Counter,
    over_namespace: Counter,
    namespaces: Arc<Namespaces>,
    extensions: Arc<RwLock<Extensions>>,
}

impl WatchLimit {
    pub(crate) fn new(shared: &Shared, namespaces: &Arc<Namespaces>) -> Self {
        let exceeded =
            |limit| shared.server_metrics.metrics.counter("rpc.rate_limit.exceeded", &[("limit_type", limit)]);

        Self {
            counts: Arc::default(),
            over_total: exceeded("parked"),
            over_namespace: exceeded("namespace/watches"),
            namespaces: Arc::clone(namespaces),
            extensions: Arc::clone(&shared.options.extensions),
        }
    }

    /// Sets the memory that the default limit on watches follows from.
    pub(crate) fn set_memory_limit(&self, bytes: Option<u64>) {
        self.counts.lock().memory_bytes = bytes;
    }

    pub(crate) fn open_stream(&self) -> StreamGuard {
        self.counts.lock().streams += 1;
        StreamGuard(Arc::clone(&self.counts))
    }

    /// Admits a subscription that arrived on a connection of the agent `node`.
    ///
    /// # Errors
    /// 429: the server or the caller's namespace is at its limit.
    pub(crate) fn admit_subscription(
        &self,
        node: Option<&str>,
        credential: &Credential,
    ) -> Result<WatchPermit, ApiError> {
        self.try_watch(self.namespace_of_watch(node, credential), 1).map_err(|excess| self.reject(&excess))
    }

    /// Like `admit_watch`, for a blocking query. A failure does not count as a rejection yet.
    pub(crate) fn admit_blocking_query(&self, credential: &Credential) -> Result<WatchPermit, Excess> {
        let node = NODE.try_with(Option::clone).ok().flatten();
        self.try_watch(self.namespace_of_watch(node.as_deref(), credential), QUERY_WEIGHT)
    }

    /// The connection comes first, because an application can send any token through its sidecar, or none.
    fn namespace_of_watch(&self, node: Option<&str>, credential: &Credential) -> Option<Arc<str>> {
        node.and_then(|node| self.namespaces.by_node(node)).or_else(|| self.namespaces.by_token(credential))
    }

    fn try_watch(&self, namespace: Option<Arc<str>>, weight: usize) -> Result<WatchPermit, Excess> {
        let mut counts = self.counts.lock();
        let (total_max, namespace_max) = self.limits(&counts);
        if let Some(namespace) = &namespace
            && counts.namespaces.get(namespace).is_some_and(|count| count + weight > namespace_max * QUERY_WEIGHT)
            && namespace_max < total_max
        {
            return Err(Excess::Namespace(Arc::clone(namespace), namespace_max));
        }
        if counts.total + weight > total_max * QUERY_WEIGHT {
            return Err(Excess::Total(total_max));
        }
        counts.watches += 1;
        counts.queries += usize::from(weight == QUERY_WEIGHT);
        counts.total += weight;
        if let Some(namespace) = &namespace {
            *counts.namespaces.entry(Arc::clone(namespace)).or_default() += weight;
        }
        Ok(WatchPermit { counts: Arc::clone(&self.counts), namespace, weight })
    }

    /// Counts a rejection and returns its error.
    pub(crate) fn reject(&self, excess: &Excess) -> ApiError {
        let reason = match excess {
            Excess::Total(limit) => {
                self.over_total.increment();
                format!(
                    "reached the limit of {limit} {WATCHES} on this server, with {QUERY_WEIGHT} subscriptions \
                     counting as one (limits.max_watches; by default it follows from the server's memory limit)"
                )
            }
            Excess::Namespace(namespace, limit) => {
                self.over_namespace.increment();
                format!(
                    "the namespace {namespace:?} reached its limit of {limit} {WATCHES} on this server, with \
                     {QUERY_WEIGHT} subscriptions counting as one (limits.namespace.max_watches)"
                )
            }
        };
        ApiError::new(ErrorKind::TooMany, format!("{ELSEWHERE}: {reason}"))
    }

    /// The limits of the server and of one namespace.
    fn limits(&self, counts: &Counts) -> (usize, usize) {
        let settings = self.extensions.read();
        let derived = || counts.memory_bytes.map_or(DEFAULT_MAX, |it| DERIVED_MIN.max((it / BYTES_PER_WATCH) as usize));
        let total = settings.max_watches.filter(|it| *it > 0).map_or_else(derived, |it| it as usize);
        let namespace = match settings.namespace_limits.max_watches {
            None => total - total / RESERVED_ONE_IN,
            Some(0) => total,
            Some(limit) => total.min(limit as usize),
        };
        (total, namespace)
    }

    pub(crate) fn gauges(&self) -> [(&'static str, f64); 7] {
        let counts = self.counts.lock();
        let (total_max, namespace_max) = self.limits(&counts);
        let load = |weight: usize| weight as f64 / QUERY_WEIGHT as f64;
        [
            ("rpc.watches.load", load(counts.total)),
            ("rpc.watches.limit", total_max as f64),
            ("rpc.watches.largest_namespace", load(counts.namespaces.values().max().copied().unwrap_or_default())),
            ("rpc.watches.namespace_limit", namespace_max as f64),
            ("rpc.streams", counts.streams as f64),
            ("rpc.watches", counts.watches as f64),
            ("rpc.queries_blocking", counts.queries as f64),
        ]
    }
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.watches -= 1;
        counts.queries -= usize::from(self.weight == QUERY_WEIGHT);
        counts.total -= self.weight;
        if let Some(namespace) = &self.namespace
            && let Some(count) = counts.namespaces.get_mut(namespace)
        {
            *count -= self.weight;
            if *count == 0 {
                counts.namespaces.remove(namespace);
            }
        }
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.lock().streams -= 1;
    }
}

#[cfg(test)]
mod tests {
    use lictor_rpc::limits::blocking_limit::is_server_full;

    use super::*;
    use crate::datacenter::ServerDatacenter;

    /// Opens watches until one is rejected.
    fn fill(datacenter: &ServerDatacenter, namespace: Option<&str>) -> (Vec<WatchPermit>, ApiError) {
        let watch = || datacenter.watches.try_watch(namespace.map(Arc::from), QUERY_WEIGHT);
        let permits = std::iter::from_fn(|| watch().ok()).collect();
        (permits, datacenter.watches.reject(&watch().err().unwrap()))
    }

    fn gauges(datacenter: &ServerDatacenter) -> [usize; 7] {
        datacenter.watches.gauges().map(|(_, value)| value as usize)
    }

    #[tokio::test(start_paused = true)]
    async fn namespace_at_its_limit_leaves_room_for_others() {
        let server = crate::testing::server().await;
        let datacenter = &server.datacenter;
        datacenter.options.extensions.write().max_watches = Some(8);
        let (shop, error) = fill(datacenter, Some("shop"));
        assert_eq!((shop.len(), error.status(), is_server_full(&error)), (6, 429, true));
        assert!(error.text.contains("\"shop\" reached its limit of 6"), "{error}");
        assert!(error.text.ends_with("(limits.namespace.max_watches)"), "{error}");
        let ((bank, error), stream) = (fill(datacenter, Some("bank")), datacenter.watches.open_stream());
        assert_eq!((bank.len(), is_server_full(&error)), (2, true));
        assert!(error.text.contains("limit of 8") && error.text.contains("(limits.max_watches"), "{error}");
        assert_eq!(gauges(datacenter), [8, 8, 6, 6, 1, 8, 8]);
        let watches = &datacenter.watches;
        assert_eq!((watches.over_namespace.total(), watches.over_total.total()), (1, 1));
        drop((shop, bank, stream));
        assert_eq!(gauges(datacenter), [0, 8, 0, 6, 0, 0, 0]);
        assert!(watches.counts.lock().namespaces.is_empty());
        assert_eq!(fill(datacenter, None).0.len(), 8, "a caller that is no pod has no namespace limit");
        for (setting, expected) in [(3, 3), (0, 8), (100, 8)] {
            datacenter.options.extensions.write().namespace_limits.max_watches = Some(setting);
            assert_eq!(fill(datacenter, Some("shop")).0.len(), expected, "limit {setting}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn subscriptions_count_as_a_fraction_of_a_blocking_query() {
        let server = crate::testing::server().await;
        let (datacenter, anonymous) = (&server.datacenter, Credential::anonymous());
        datacenter.options.extensions.write().max_watches = Some(3);
        let _query = datacenter.watches.admit_blocking_query(&anonymous).unwrap();
        let subscriptions: Vec<_> =
            std::iter::from_fn(|| datacenter.watches.admit_subscription(None, &anonymous).ok()).collect();
        assert_eq!((subscriptions.len(), gauges(datacenter)), (16, [3, 3, 0, 3, 0, 17, 1]));
    }

    #[tokio::test(start_paused = true)]
    async fn default_limit_follows_from_memory() {
        let server = crate::testing::server().await;
        for (memory, limit) in [(None, 65_536), (Some(4 << 30), 174_762), (Some(64 << 20), 4_096)] {
            server.datacenter.watches.set_memory_limit(memory);
            assert_eq!(gauges(&server.datacenter)[1], limit, "{memory:?}");
        }
    }
}
