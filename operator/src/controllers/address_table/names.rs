//! Which namespace may have its Services lead to which mesh service. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_types::namespaced;

use crate::k8s::cache::CachedPod;

/// What the servers know about mesh names.
#[derive(Clone, Default)]
pub(super) struct MeshNames {
    /// The namespace that has claimed each name.
    pub claims: BTreeMap<String, String>,
    /// The namespace of the resource that has written each resolver.
    pub resolvers: BTreeMap<String, String>,
    /// The names whose resolver fails over to a peer.
    pub peered: BTreeSet<String>,
    /// The names, in lower case, that have mesh instances outside Kubernetes.
    pub external: BTreeSet<String>,
}

impl MeshNames {
    /// Whether the pods or a resolver of `namespace` use `name`, and it owns that name. `pods` are all with the name.
    pub(super) fn is_owned(&self, namespace: &str, name: &str, pods: &[Arc<CachedPod>]) -> bool {
        let is_owner = self.claims.get(name).map(|owner| owner == namespace);
        // An admin namespace may write the resolver of another namespace's service.
        let is_for_namespace =
            |writer: &String| namespaced::split(name).map_or(writer.as_str(), |it| it.0) == namespace;
        // The claims are polled. A pod that has registered has a claim; one that has not may be about to lose it.
        pods.iter().any(|pod| pod.namespace == namespace && is_owner.unwrap_or(pod.has_registered))
            || self.resolvers.get(name).is_some_and(is_for_namespace) && is_owner.unwrap_or(true)
    }

    /// The names about which `other` says something else.
    pub(super) fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a str> {
        let mut names: BTreeSet<_> = self.external.symmetric_difference(&other.external).map(String::as_str).collect();
        names.extend(self.peered.symmetric_difference(&other.peered).map(String::as_str));
        for (ours, theirs) in [(&self.claims, &other.claims), (&self.resolvers, &other.resolvers)] {
            if ours != theirs {
                let all = ours.keys().chain(theirs.keys());
                names.extend(all.filter(|name| ours.get(*name) != theirs.get(*name)).map(String::as_str));
            }
        }
        names
    }
}
