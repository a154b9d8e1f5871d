//! Watch caches of the gateway resources, and of the metadata of Secrets and ConfigMaps.
//!
//! A custom kind is watched while its CRD exists, at the newest version that the cluster serves.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::core::PartialObjectMeta;
use kube::runtime::watcher;
use kube::{Api, Client, Resource, ResourceExt};
use lictor_gateway_api::Kind;
use lictor_runtime::Backoff;
use tokio::time::sleep;

use crate::k8s::cache::{Cache, Definition};
use crate::k8s::cluster::GatewaySettings;
use crate::k8s::error::brief;

/// The versions whose fields the model reads, newest first.
pub(crate) const GATEWAY_API_VERSIONS: [&str; 4] = ["v1", "v1beta1", "v1alpha3", "v1alpha2"];
/// The group of Gateway API. The kinds of all other groups have one version.
pub(crate) const GATEWAY_API_GROUP: &str = "gateway.networking.k8s.io";
/// An annotation that repeats the entire object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Between the searches for a served version. A new CRD serves none for a moment.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_millis(200), longest: Duration::from_secs(10) };

/// The caches of one tenure.
pub(super) struct Watches {
    pub definitions: Cache<Definition>,
    pub sources: Vec<Source>,
}

/// The objects of one kind in one namespace.
pub(super) struct Source {
    pub kind: Kind,
    /// Empty for all.
    pub namespace: String,
    /// A custom resource in JSON, which is a fraction of its decoded size. Otherwise the object's `resourceVersion`.
    pub objects: Cache<String>,
}

impl Watches {
    pub(super) fn new(settings: &GatewaySettings, definitions: Cache<Definition>) -> Self {
        let (mut sources, all) = (Vec::new(), [String::new()]);
        for kind in Kind::CUSTOM.iter().chain(&[Kind::Secret, Kind::ConfigMap]).copied() {
            let is_confined = kind.is_namespaced() && !settings.namespaces.is_empty();
            let namespaces = if is_confined { &settings.namespaces[..] } else { &all[..] };
            sources.extend(namespaces.iter().map(|it| Source {
                kind,
                namespace: it.clone(),
                objects: Cache::default(),
            }));
        }
        Self { definitions, sources }
    }

    /// Whether every kind that exists has a complete list.
    pub(super) fn is_listed(&self) -> bool {
        let is_absent = |it: &Source| it.is_custom() && self.definitions.get("", &definition_name(it.kind)).is_none();
        self.definitions.is_listed() && self.sources.iter().all(|it| it.objects.is_listed() || is_absent(it))
    }

    /// Fills the caches. Never returns.
    pub(super) async fn watch(&self, client: &Client) {
        // Only a watch that has an event is polled.
        let sources: FuturesUnordered<_> =
            self.sources.iter().map(|source| self.watch_source(client, source)).collect();
        sources.collect::<()>().await;
    }

    async fn watch_source(&self, client: &Client, source: &Source) {
        if !source.is_custom() {
            let metadata = api::<PartialObjectMeta<DynamicObject>>(client, &source.namespace, &of(source.kind, "v1"));
            return source.objects.follow(metadata, watcher::Config::default(), |it| it.resource_version()).await;
        }
        source.objects.while_defined(&self.definitions, &definition_name(source.kind), || source.follow(client)).await;
    }

    /// The releases that the installed CRDs of Gateway API are from.
    pub(super) fn bundle_versions(&self) -> BTreeSet<String> {
        let kinds = Kind::CUSTOM.iter().filter(|kind| kind.group() == GATEWAY_API_GROUP);
        kinds
            .filter_map(|kind| Some(self.definitions.get("", &definition_name(*kind))?.bundle_version.clone()))
            .collect()
    }
}

impl Source {
    pub(super) fn is_custom(&self) -> bool {
        !self.kind.group().is_empty()
    }

    async fn follow(&self, client: &Client) {
        let mut failures = 0_u32;
        loop {
            let error = match self.served(client).await {
                Ok(Some(objects)) => return self.objects.follow(objects, watcher::Config::default(), encode).await,
                Ok(None) => {
                    // An unusable kind must not hold up the others.
                    if !self.objects.is_listed() {
                        self.objects.list_nothing();
                    }
                    "its CRD serves no supported version".to_owned()
                }
                Err(error) => brief(&error),
            };
            if failures > 2 {
                tracing::warn!(kind = self.kind.name(), namespace = self.namespace, error, "list failed; retrying");
            }
            sleep(BACKOFF.delay(failures)).await;
            failures = failures.saturating_add(1);
        }
    }

    async fn served(&self, client: &Client) -> Result<Option<Api<DynamicObject>>, kube::Error> {
        let versions =
            if self.kind.group() == GATEWAY_API_GROUP { &GATEWAY_API_VERSIONS[..] } else { &["v1alpha1"][..] };
        for version in versions {
            let objects = api::<DynamicObject>(client, &self.namespace, &of(self.kind, version));
            match objects.list(&ListParams::default().limit(1)).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                listed => return listed.map(|_| Some(objects)),
            }
        }
        Ok(None)
    }
}

/// The name of the CRD of `kind`.
pub(super) fn definition_name(kind: Kind) -> String {
    format!("{}.{}", kind.plural(), kind.group())
}

/// A kind at one version.
pub(super) fn of(kind: Kind, version: &str) -> ApiResource {
    ApiResource::from_gvk_with_plural(
        &kube::core::GroupVersionKind::gvk(kind.group(), version, kind.name()),
        kind.plural(),
    )
}

/// The objects of one namespace, or of all if it is empty.
pub(super) fn api<K>(client: &Client, namespace: &str, resource: &ApiResource) -> Api<K>
where
    K: Resource<DynamicType = ApiResource, Scope = kube::core::DynamicResourceScope>,
{
    match namespace {
        "" => Api::all_with(client.clone(), resource),
        namespace => Api::namespaced_with(client.clone(), namespace, resource),
    }
}

fn encode(object: &DynamicObject) -> Option<String> {
    let mut object = object.clone();
    object.metadata.managed_fields = None;
    object.metadata.annotations.iter_mut().for_each(|annotations| drop(annotations.remove(LAST_APPLIED)));
    serde_json::to_string(&object).ok()
}
