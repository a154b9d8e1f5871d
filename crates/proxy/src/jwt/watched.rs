//! Follows the providers that a service's intentions name.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Provider, ProviderCache};
use crate::plans::PlanSource;

/// How long a request waits for a provider that an intention has only just named.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);

/// The providers of one service. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct WatchedProviders(watch::Sender<State>);

#[derive(Default)]
struct State {
    names: BTreeSet<String>,
    /// `None` for one that is missing or invalid.
    loaded: BTreeMap<String, Option<Arc<Provider>>>,
}

impl WatchedProviders {
    /// Sets the providers to follow.
    pub(crate) fn select(&self, names: BTreeSet<String>) {
        self.0.send_modify(|state| {
            state.loaded.retain(|name, _| names.contains(name));
            state.names = names;
        });
    }

    /// The valid providers, once all have loaded.
    pub(crate) async fn current(&self) -> Vec<Arc<Provider>> {
        let mut state = self.0.subscribe();
        // One that is still unknown then accepts no token.
        _ = timeout(LOAD_TIMEOUT, async { state.wait_for(|it| it.loaded.len() == it.names.len()).await.is_ok() }).await;
        self.0.borrow().loaded.values().flatten().cloned().collect()
    }

    /// Watches the selected providers. Never returns.
    pub(crate) async fn follow(&self, source: &dyn PlanSource) {
        let (cache, mut state) = (ProviderCache::default(), self.0.subscribe());
        loop {
            let names = state.borrow_and_update().names.clone();
            let watches = async {
                join_all(names.iter().map(|name| self.follow_one(source, name, &cache))).await;
                pending::<()>().await;
            };
            tokio::select! {
                () = watches => {}
                // Cannot fail: `self` is the sender.
                _ = async { state.wait_for(|it| it.names != names).await.is_ok() } => {}
            }
        }
    }

    async fn follow_one(&self, source: &dyn PlanSource, name: &str, cache: &ProviderCache) {
        let mut publish = |entry: Option<Value>| {
            let provider =
                entry.ok_or_else(|| "its config entry does not exist".into()).and_then(|it| cache.compile(&it));
            if let Err(error) = &provider {
                tracing::warn!(provider = name, error, "JWT provider is unusable; denying the requests that need it");
            }
            self.0.send_modify(|state| {
                if state.names.contains(name) {
                    state.loaded.insert(name.to_owned(), provider.ok());
                }
            });
        };
        source.jwt_provider(name, &mut publish).await;
    }
}
