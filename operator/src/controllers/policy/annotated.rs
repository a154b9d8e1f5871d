//! The namespaces whose annotation relaxes a rule while they join the mesh, and their services. Pure.
//!
//! Invariant: a service is listed before its first pod has a sidecar, so that this pod rejects no call. That needs
//! namespaced names: a Service must not relax the rules of a global name, which another namespace may own.

use std::collections::BTreeSet;

use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_types::namespaced::{join, split};

use super::authorize::{Owner, Owners, is_outside};
use super::snapshot::Snapshot;
use super::workloads::Workloads;

/// The namespaces with this annotation that are members, or that lack only the label for it.
pub(super) fn namespaces<'a>(
    snapshot: &'a Snapshot,
    datacenter: &ConsulDatacenter,
    key: &str,
    value: &str,
) -> BTreeSet<&'a str> {
    let mut annotated = BTreeSet::new();
    for namespace in snapshot.namespaces.values() {
        if namespace.annotations.get(key).is_none_or(|written| written != value) {
            continue;
        }
        if snapshot.has_member(datacenter, &namespace.name)
            || datacenter.spec.is_member_once_labelled(&namespace.name, &namespace.labels)
        {
            annotated.insert(namespace.name.as_str());
        }
    }
    annotated
}

/// The mesh services of `namespaces`. A pod that merely asks for another's global name does not add that name.
pub(super) fn services(namespaces: &BTreeSet<&str>, workloads: &Workloads, owners: &Owners) -> BTreeSet<String> {
    let running = workloads.mesh_services().filter(|(name, pods)| match (split(name), owners.get(*name)) {
        (_, Some(Owner::Outside)) => false,
        (Some((namespace, _)), _) => namespaces.contains(namespace),
        (None, Some(Owner::Namespace(owner))) => namespaces.contains(owner.as_str()),
        (None, None) => !pods.is_empty() && pods.iter().all(|pod| namespaces.contains(pod.namespace.as_str())),
    });
    let mut names: BTreeSet<String> = running.map(|(name, _)| name.clone()).collect();

    if workloads.is_namespaced() {
        let services = namespaces.iter().flat_map(|namespace| workloads.services_in(namespace));
        let naming = services.filter(|service| !service.is_ignored && !service.selector.is_empty());
        let expected = naming.map(|service| join(&service.namespace, &service.name));
        names.extend(expected.filter(|name| !is_outside(owners, name)));
    }
    names
}
