//! A cache whose watch runs only while a task needs it.

use std::fmt::Debug;
use std::ops::Deref;

use kube::runtime::watcher;
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::Cache;

/// The cache, and the number of tasks that need it. Clones share both.
pub(crate) struct OnDemand<T> {
    cache: Cache<T>,
    users: watch::Sender<usize>,
}

/// Keeps a watch running until it is dropped.
#[must_use]
pub(crate) struct Demand(watch::Sender<usize>);

impl<T: PartialEq> OnDemand<T> {
    /// Starts the watch unless it is running. The cache is empty until [`Cache::synced`].
    pub(crate) fn demand(&self) -> Demand {
        self.users.send_modify(|users| *users += 1);
        Demand(self.users.clone())
    }

    /// Runs the watch whenever there is a [`Demand`], and frees the cache in between. Never returns.
    pub(crate) async fn serve<K>(&self, api: Api<K>, trim: fn(&K) -> Option<T>)
    where
        K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
    {
        loop {
            self.wait_until_needed(true).await;
            tokio::select! {
                () = self.cache.follow(api.clone(), watcher::Config::default(), trim) => {}
                () = self.wait_until_needed(false) => {}
            }
            self.cache.clear();
        }
    }

    async fn wait_until_needed(&self, is_needed: bool) {
        // Cannot fail: `self` owns the sender.
        let _ = self.users.subscribe().wait_for(|users| (*users > 0) == is_needed).await;
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        self.0.send_modify(|users| *users -= 1);
    }
}

impl<T> Deref for OnDemand<T> {
    type Target = Cache<T>;

    fn deref(&self) -> &Cache<T> {
        &self.cache
    }
}

impl<T> Default for OnDemand<T> {
    fn default() -> Self {
        Self { cache: Cache::default(), users: watch::Sender::new(0) }
    }
}

impl<T> Clone for OnDemand<T> {
    fn clone(&self) -> Self {
        Self { cache: self.cache.clone(), users: self.users.clone() }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::core::v1::Node;
    use serde_json::json;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn watch_runs_only_while_demanded() {
        let requests = watch::Sender::new(0);
        let counted = requests.clone();
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            counted.send_modify(|count| *count += 1);
            async move {
                if request.uri().query().is_some_and(|query| query.contains("watch=true")) {
                    std::future::pending::<()>().await;
                }
                let list =
                    json!({ "metadata": { "resourceVersion": "1" }, "items": [{ "metadata": { "name": "n1" } }] });
                http::Response::builder().body(kube::client::Body::from(list.to_string().into_bytes()))
            }
        });
        let nodes = OnDemand::<()>::default();
        let mut serving = Box::pin(nodes.serve(Api::<Node>::all(kube::Client::new(service, "default")), |_| Some(())));
        let mut listed = async || {
            timeout(Duration::from_secs(1), &mut serving).await.expect_err("it never returns");
            nodes.listed().map(|all| all.len())
        };
        assert_eq!((listed().await, *requests.borrow()), (None, 0));
        let (first, second) = (nodes.demand(), nodes.demand());
        assert_eq!(listed().await, Some(1));
        drop(first);
        assert_eq!(listed().await, Some(1));
        drop(second);
        assert_eq!(listed().await, None);
    }
}
