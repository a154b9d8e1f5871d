//! The routes on the Services that the application has dialled. A Service's scope is followed from its first call.
//!
//! Invariants
//! - At most [`SCOPES_MAX`] scopes are followed besides those of open connections, and an unused one is dropped.
//! - A sidecar that dials no Service with routes subscribes to nothing here.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use lictor_proxy::outbound::{RouteContext, RoutedPort, ServiceRoutes};
use lictor_runtime::Tasks;
use lictor_types::route_table::Scope;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum followed scopes. Beyond it, the least recently used one is dropped.
const SCOPES_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// How long a scope is followed after its last new connection.
const IDLE_LIMIT: Duration = Duration::from_secs(15 * 60);
/// How long after a scope's first call further ones wait for its rows. Then they go to the Service's own endpoints.
const ROWS_WAIT: Duration = Duration::from_secs(2);

pub(super) struct Scopes {
    context: Arc<RouteContext>,
    /// The pod's namespace.
    namespace: String,
    /// Each with the time of its last new connection.
    followed: Mutex<LruCache<Scope, (Arc<Followed>, Instant)>>,
    first_use: Notify,
    tasks: Tasks,
}

/// A scope and its watch. Open connections keep it alive.
pub(super) struct Followed {
    pub(super) scope: Scope,
    pub(super) routes: Arc<ServiceRoutes>,
    watch: Tasks,
    created: Instant,
}

impl Scopes {
    pub(super) fn new(context: Arc<RouteContext>, namespace: String, tasks: Tasks) -> Self {
        Self { context, namespace, followed: Mutex::new(LruCache::sparse(SCOPES_MAX)), first_use: Notify::new(), tasks }
    }

    /// Starts or prolongs the watch of `scope`.
    pub(super) fn follow(&self, scope: Scope) -> Arc<Followed> {
        let (mut followed, now) = (self.followed.lock(), Instant::now());
        if let Some((existing, last_used)) = followed.get_mut(&scope) {
            *last_used = now;
            return Arc::clone(existing);
        }

        self.first_use.notify_one();
        let routes = Arc::new(ServiceRoutes::new(Arc::clone(&self.context), self.namespace.clone()));
        let (watch, filled, name) = (self.tasks.child(), Arc::clone(&routes), scope.clone());
        watch.spawn(async move { filled.follow(name).await });
        let new = Arc::new(Followed { scope: scope.clone(), routes, watch, created: now });
        followed.put(scope, (Arc::clone(&new), now));
        new
    }

    /// From the first scope on, follows the proxy's defaults and drops idle scopes. Runs until cancelled.
    pub(super) async fn run(&self) {
        self.first_use.notified().await;
        let drop_idle = async {
            loop {
                sleep(IDLE_LIMIT / 4).await;
                let mut followed = self.followed.lock();
                followed.retain(|_, (it, last_used)| Arc::strong_count(it) > 1 || last_used.elapsed() < IDLE_LIMIT);
            }
        };
        tokio::join!(self.context.follow_access_log(), drop_idle);
    }
}

impl Followed {
    /// The routes of `port`, after waiting for the rows of a new scope.
    pub(super) async fn port(&self, port: u16) -> Option<RoutedPort> {
        if timeout_at(self.created + ROWS_WAIT, self.routes.loaded()).await.is_err() {
            tracing::debug!(scope = %self.scope, "routes of a Service are not loaded; calling its endpoints");
        }
        self.routes.port(port)
    }
}

impl Drop for Followed {
    fn drop(&mut self) {
        self.watch.cancel();
    }
}
