//! The CRDs, and watches of the kinds whose CRD may be missing: `helm upgrade` installs none.

use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use lictor_crds::policy::REVISION_ANNOTATION;

use super::{Cache, Caches};

/// The groups whose CRDs are cached.
const GROUPS: [&str; 3] = ["lictor.dev", "consul.hashicorp.com", "gateway.networking.k8s.io"];
/// How long an API server may take to serve a changed CRD. A watch that starts earlier prunes by the previous schema.
const SCHEMA_DELAY: Duration = Duration::from_secs(2);

/// What the operator reads of a CRD.
#[derive(Default, PartialEq)]
pub(crate) struct Definition {
    pub generation: i64,
    /// Whether Lictor has installed it, and not consul-k8s.
    pub is_ours: bool,
    /// Which of Lictor's it is; 0 if that is unknown.
    pub revision: u32,
    pub is_terminating: bool,
    /// The release of Gateway API that it is from; empty if it names none.
    pub bundle_version: String,
}

impl Caches {
    /// Fills the cache of CRDs. Runs on every replica and never returns.
    pub(crate) async fn watch_definitions(&self, client: Client) {
        let trim = |crd: &PartialObjectMeta<CustomResourceDefinition>| {
            GROUPS.contains(&crd.name_any().split_once('.')?.1).then(|| Definition {
                generation: crd.metadata.generation.unwrap_or_default(),
                is_ours: crd.annotations().contains_key(REVISION_ANNOTATION),
                revision: crd.annotations().get(REVISION_ANNOTATION).and_then(|value| value.parse().ok()).unwrap_or(0),
                is_terminating: crd.metadata.deletion_timestamp.is_some(),
                bundle_version: crd
                    .annotations()
                    .get("gateway.networking.k8s.io/bundle-version")
                    .cloned()
                    .unwrap_or_default(),
            })
        };
        self.definitions.follow(Api::all(client), watcher::Config::default(), trim).await;
    }
}

impl<T: PartialEq> Cache<T> {
    /// Runs `follow`, which fills this cache, while the CRD `name` exists. Without it, the cache has no list. Never
    /// returns.
    pub(crate) async fn while_defined<F: Future<Output = ()>>(
        &self,
        definitions: &Cache<Definition>,
        name: &str,
        follow: impl Fn() -> F,
    ) {
        let current = || definitions.get("", name).map(|it| it.generation);
        let mut changes = definitions.changes();
        let mut previous = None;
        loop {
            let generation = current();
            if generation.is_none() && self.is_listed() {
                self.clear();
            }

            let is_update = std::mem::replace(&mut previous, generation).is_some();
            let following = async {
                if is_update {
                    tokio::time::sleep(SCHEMA_DELAY).await;
                }
                follow().await;
            };
            let changed = async {
                while current() == generation {
                    changes.next().await;
                }
            };

            // A changed CRD may serve other versions and fields. The objects stay until the next list replaces them.
            tokio::select! {
                () = following, if generation.is_some() => {}
                () = changed => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::testing::run_for;

    #[tokio::test(start_paused = true)]
    async fn changed_crd_is_watched_only_once_the_api_server_has_its_schema() {
        let (definitions, cache, starts) = (Cache::default(), Cache::<()>::default(), Cell::new(0));
        let define = |generation| definitions.seed("", "crd", Some(Definition { generation, ..Definition::default() }));
        let follow = async || {
            starts.set(starts.get() + 1);
            std::future::pending().await
        };
        let mut running = Box::pin(cache.while_defined(&definitions, "crd", follow));

        for (generation, expected) in [(1, 1), (2, 1), (2, 2)] {
            define(generation);
            run_for(SCHEMA_DELAY * 3 / 4, &mut running).await;
            assert_eq!(starts.get(), expected);
        }
    }
}
