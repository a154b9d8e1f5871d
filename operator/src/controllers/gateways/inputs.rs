//! Feeds what has changed in the caches to the [`State`].

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::select_all;
use lictor_gateway_api::{Kind, ObjectKey};
use serde_json::{Value, json};

use super::Context;
use super::placement::{Origin, namespace_facts};
use super::state::State;
use crate::k8s::cache::slices::CachedSlice;
use crate::k8s::cache::{CachedNamespace, CachedPod, CachedService, CachedServicePort, Caches, Updates};

/// What has changed in the caches.
struct Inputs {
    sources: Vec<(Kind, Updates<String>)>,
    namespaces: Updates<CachedNamespace>,
    services: Updates<CachedService>,
    pods: Updates<CachedPod>,
    slices: Updates<CachedSlice>,
}

/// Never returns.
pub(super) async fn run(context: &Context) {
    let (Caches { datacenters, namespaces, services, pods, slices, .. }, watches) = (&context.caches, &context.watches);
    tokio::join!(datacenters.synced(), namespaces.synced(), services.synced(), pods.synced(), slices.synced());
    context.caches.find_earlier_exits(&context.client).await;

    let inputs = Inputs {
        sources: watches.sources.iter().map(|source| (source.kind, source.objects.updates())).collect(),
        namespaces: namespaces.updates(),
        services: services.updates(),
        pods: pods.updates(),
        slices: slices.updates(),
    };
    // These also report a list that has no object.
    let mut lists: Vec<_> = watches.sources.iter().map(|source| source.objects.changes()).collect();
    let mut definition_changes = watches.definitions.changes();
    let mut datacenter_changes = datacenters.changes();
    loop {
        context.shared.update(|state| {
            state.is_listed = watches.is_listed();
            state.model.set_bundle_versions(watches.bundle_versions());
            inputs.apply_membership(context, state);
            inputs.apply_resources(state);
            inputs.apply_backends(&context.caches, state);
        });
        tokio::select! {
            _ = select_all(lists.iter_mut().map(|changes| Box::pin(changes.next()))) => {}
            () = definition_changes.next() => {}
            () = datacenter_changes.next() => {}
            () = inputs.namespaces.pending() => {}
            () = inputs.services.pending() => {}
            () = inputs.pods.pending() => {}
            () = inputs.slices.pending() => {}
        }
    }
}

/// The fields of a Service that the model reads, in the API server's form.
pub(crate) fn service_object(service: &CachedService) -> Value {
    let port = |it: &CachedServicePort| json!({ "name": it.name, "port": it.port, "appProtocol": service.app_protocol(it.port).unwrap_or_default() });
    let cluster_ip = service.cluster_ips.first().map(ToString::to_string).unwrap_or_default();
    json!({
        "metadata": { "namespace": service.namespace, "name": service.name, "uid": service.sync.uid },
        "spec": {
            "type": service.service_type(),
            "clusterIP": if service.is_headless { "None" } else { cluster_ip.as_str() },
            "externalName": service.external_name().unwrap_or_default(),
            "ports": service.ports.iter().map(port).collect::<Vec<_>>(),
        },
    })
}

impl Inputs {
    fn apply_membership(&self, context: &Context, state: &mut State) {
        let mut all = context.caches.datacenters.all();
        all.retain(|datacenter| datacenter.metadata.deletion_timestamp.is_none());
        let mut changed: BTreeMap<String, Option<Arc<CachedNamespace>>> =
            self.namespaces.take().into_iter().map(|((_, name), update)| (name, update.new)).collect();
        if state.set_datacenters(&all, &context.operator.image) {
            changed.extend(context.caches.namespaces.all().into_iter().map(|it| (it.name.clone(), Some(it))));
        }
        for (name, namespace) in changed {
            state.set_namespace(&name, namespace.map(|it| namespace_facts(&it, &all, &context.operator.namespace)));
        }
    }

    fn apply_resources(&self, state: &mut State) {
        for (kind, updates) in &self.sources {
            for ((namespace, name), update) in updates.take() {
                let key = ObjectKey::new(*kind, &namespace, &name);
                if matches!(kind, Kind::Secret | Kind::ConfigMap) {
                    state.notice(&key);
                    continue;
                }
                // The cache holds only what it has encoded itself.
                let object = update.new.and_then(|json| serde_json::from_str::<Value>(&json).ok());
                if let Some(version) = object.as_ref().and_then(|it| it["apiVersion"].as_str()?.rsplit('/').next()) {
                    state.versions.insert(*kind, version.to_owned());
                }
                match &object {
                    Some(object) => state.model.apply(*kind, object),
                    None => state.model.delete(&key),
                }
                if *kind == Kind::Gateway {
                    match object {
                        Some(object) => state.origins.insert(key, Origin::of(&object)),
                        None => state.origins.remove(&key),
                    };
                }
            }
        }
    }

    fn apply_backends(&self, caches: &Caches, state: &mut State) {
        for ((namespace, name), update) in self.services.take() {
            let key = ObjectKey::new(Kind::Service, &namespace, &name);
            match update.new {
                Some(service) => state.model.apply(Kind::Service, &service_object(&service)),
                None => state.model.delete(&key),
            }
            state.notice(&key);
        }
        let is_injected = |pod: &Arc<CachedPod>| pod.is_injected;
        for update in self.pods.take().into_values() {
            update.old.filter(is_injected).iter().for_each(|pod| state.backends.remove_pod(pod));
            update.new.filter(is_injected).iter().for_each(|pod| state.backends.insert_pod(pod));
        }

        for (key, update) in self.slices.take() {
            let exited = caches.exited_in(update.new.as_deref());
            state.backends.set_slice(key, update.new);
            state.backends.add_departed(&exited);
        }
        state.refresh_endpoints();
    }
}
