//! A cluster with pods and Services, and the job that syncs its entries.

use std::ops::Deref;

use k8s_openapi::api::core::v1::Service;
use lictor_types::namespaced::split;
use serde_json::json;

use crate::controllers::policy::enforcement::{SharedSurvey, Surveyor};
use crate::controllers::policy::entries::Entries;
use crate::controllers::policy::snapshot::Snapshot;
use crate::controllers::policy::testing::{Cluster, empty_caches, yaml};
use crate::k8s::cache::{CachedPod, CachedService, Caches};

pub(super) const KUBERNETES: &str = "profile: Kubernetes";

pub(super) struct MeshCluster {
    pub cluster: Cluster,
    pub caches: Caches,
    entries: Entries,
    surveyor: Surveyor,
}

impl MeshCluster {
    pub(super) fn new(spec: &str) -> Self {
        Self::of(Cluster::new(spec), empty_caches())
    }

    /// As a new leader finds them.
    pub(super) fn of(cluster: Cluster, caches: Caches) -> Self {
        let survey = SharedSurvey::default();
        Self { cluster, entries: Entries::new(survey.clone(), &caches), caches, surveyor: Surveyor::new(survey) }
    }

    /// Returns the writes, as `VERB KIND/NAME`.
    pub(super) async fn sync(&mut self) -> Vec<String> {
        self.cluster.settle(&mut self.surveyor).await;
        let writes = self.cluster.settle(&mut self.entries).await;
        writes.iter().map(|write| write.replace("/v1/config/", "")).collect()
    }

    /// Runs a single pass.
    pub(super) async fn pass_with(&mut self, snapshot: &Snapshot) {
        self.cluster.pass(&mut self.entries, snapshot).await.expect("a pass");
    }

    /// Starts a transparent pod of `service`, with the label `app` and the port 8080, which is named `web`. A global name
    /// runs in `shop`.
    pub(super) fn start(&self, service: &str) {
        self.start_with(service, service, |_| {});
    }

    pub(super) fn start_with(&self, name: &str, service: &str, change: impl FnOnce(&mut CachedPod)) {
        let (namespace, app) = split(service).unwrap_or(("shop", service));
        let mut pod = CachedPod {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: name.to_owned(),
            is_injected: true,
            is_transparent: true,
            datacenter: Some(("consul".to_owned(), "dc1".to_owned())),
            identity: Some(service.to_owned()),
            services: vec![(service.to_owned(), 8080)],
            labels: [("app".to_owned(), app.to_owned())].into(),
            named_ports: vec![("web".to_owned(), 8080)],
            ..CachedPod::default()
        };
        change(&mut pod);
        self.caches.pods.seed("", name, Some(pod));
    }

    pub(super) fn stop(&self, name: &str) {
        self.caches.pods.seed("", name, None);
    }

    /// Creates the Service `id`, which selects the label `app`. `ports` is YAML.
    pub(super) fn expose(&self, id: &str, app: &str, ports: &str) {
        let (namespace, name) = id.split_once('/').expect("a namespace");
        let spec = json!({ "selector": { "app": app }, "ports": yaml(ports) });
        let service = json!({ "metadata": { "namespace": namespace, "name": name }, "spec": spec });
        let service: Service = serde_json::from_value(service).expect("a Service");
        self.caches.services.seed(namespace, name, Some(CachedService::from(&service)));
    }

    /// The stored sources of `destination`, as `+allowed -denied ?by-request +of@peer`.
    pub(super) fn sources(&self, destination: &str) -> String {
        let entry = self.servers.entry(&format!("/v1/config/service-intentions/{destination}"));
        let sources = entry["Sources"].as_array().into_iter().flatten().map(|source| {
            let sign = source["Action"].as_str().map_or('?', |action| if action == "allow" { '+' } else { '-' });
            let peer = source["Peer"].as_str().map(|peer| format!("@{peer}")).unwrap_or_default();
            format!("{sign}{}{peer}", source["Name"].as_str().expect("a name"))
        });
        Vec::from_iter(sources).join(" ")
    }

    /// The stored protocol of `service`; empty if it has none.
    pub(super) fn protocol(&self, service: &str) -> String {
        let entry = self.servers.entry(&format!("/v1/config/service-defaults/{service}"));
        entry["Protocol"].as_str().unwrap_or_default().to_owned()
    }
}

impl Deref for MeshCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

/// The spec of a ServiceIntentions.
pub(super) fn intentions(destination: &str, sources: &str) -> String {
    format!("{{destination: {{{destination}}}, sources: [{sources}]}}")
}
