//! Which datacenter gets a namespace that several list.
//!
//! Invariants
//! - Creating a datacenter takes no namespace from one that exists.
//! - A datacenter outside the chart's `datacenterNamespaces` gets none.

use std::cmp::Ordering;
use std::sync::Arc;

use lictor_crds::v1alpha1::ConsulDatacenter;

use super::cache::CachedNamespace;
use super::cluster;
use super::names::Names;

/// The annotation by which a namespace, pod or policy resource chooses its datacenter.
const ANNOTATION: &str = "lictor.dev/datacenter";
/// The most namespaces that a message lists.
const LISTED_MAX: usize = 5;

/// Whether the chart allows a datacenter in this one's namespace.
pub(crate) fn is_in_scope(datacenter: &ConsulDatacenter) -> bool {
    let allowed = &cluster::current().datacenter_namespaces;
    allowed.is_empty() || datacenter.metadata.namespace.as_ref().is_some_and(|namespace| allowed.contains(namespace))
}

/// Orders by creation, and within one second by namespace and name. A manifest that is not applied yet comes last.
pub(crate) fn oldest_first(one: &ConsulDatacenter, other: &ConsulDatacenter) -> Ordering {
    let [one, other] = [one, other].map(|datacenter| {
        let metadata = &datacenter.metadata;
        (metadata.creation_timestamp.is_none(), &metadata.creation_timestamp, &metadata.namespace, &metadata.name)
    });
    one.cmp(&other)
}

/// The datacenter that the pods of `namespace` join: the oldest that lists it, of those that its annotation names.
pub fn holder_of<'a>(namespace: &CachedNamespace, all: &'a [Arc<ConsulDatacenter>]) -> Option<&'a ConsulDatacenter> {
    let chosen = namespace.annotations.get(ANNOTATION).map(|name| name.trim());
    let is_chosen = |names: Names| chosen.is_none_or(|name| name == names.name || name == names.full_name());
    let live = all.iter().map(AsRef::as_ref).filter(|it| it.metadata.deletion_timestamp.is_none());
    let members = live.filter(|datacenter| {
        is_chosen(Names::new(datacenter)) && datacenter.spec.is_member(&namespace.name, &namespace.labels)
    });
    members.min_by(|one, other| oldest_first(one, other))
}

/// The datacenters of `all` that exist since before `datacenter`, oldest first.
pub(crate) fn older_than<'a>(
    datacenter: &ConsulDatacenter,
    all: &'a [Arc<ConsulDatacenter>],
) -> Vec<&'a ConsulDatacenter> {
    let live = all.iter().map(AsRef::as_ref).filter(|it| it.metadata.deletion_timestamp.is_none() && is_in_scope(it));
    let mut older: Vec<_> = live.filter(|it| oldest_first(it, datacenter).is_lt()).collect();
    older.sort_by(|one, other| oldest_first(one, other));
    older
}

/// Names the member namespaces of `datacenter` that an older one has, unless their annotation chooses between them.
pub(crate) fn conflict(
    datacenter: &ConsulDatacenter,
    all: &[Arc<ConsulDatacenter>],
    namespaces: &[Arc<CachedNamespace>],
) -> Option<String> {
    let older = older_than(datacenter, all);
    let taken = |namespace: &Arc<CachedNamespace>| {
        let is_member = |it: &ConsulDatacenter| it.spec.is_member(&namespace.name, &namespace.labels);
        let (own, chosen) = (Names::new(datacenter), namespace.annotations.get(ANNOTATION).map(|name| name.trim()));
        // A name without a namespace can match both datacenters.
        let is_rival =
            |it: &ConsulDatacenter| chosen.is_none_or(|name| name == own.name && name == Names::new(it).name);
        let holder = older.iter().find(|it| is_member(datacenter) && is_member(it) && is_rival(it))?;
        Some(format!("{} stays with {}", namespace.name, Names::new(holder).full_name()))
    };
    let mut taken: Vec<String> = namespaces.iter().filter_map(taken).collect();
    if taken.len() > LISTED_MAX {
        let more = taken.split_off(LISTED_MAX).len();
        taken.push(format!("and {more} more"));
    }
    (!taken.is_empty()).then(|| {
        format!(
            "an older ConsulDatacenter lists the same namespaces ({}): remove them from one spec.inject, or annotate \
             them with {ANNOTATION}=NAMESPACE/NAME",
            taken.join(", ")
        )
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;
    use crate::k8s::cluster::{Cluster, OF_TEST};

    /// `NAMESPACE/dc1`, created in this year, with the member namespace `demo`.
    pub(crate) fn created(namespace: &str, year: u32) -> Arc<ConsulDatacenter> {
        let time = format!("{year}-01-01T00:00:00Z");
        let metadata = json!({ "namespace": namespace, "name": "dc1", "uid": namespace, "creationTimestamp": time });
        let datacenter = json!({ "metadata": metadata, "spec": { "inject": { "namespaces": ["demo"] } } });
        Arc::new(serde_json::from_value(datacenter).expect("a datacenter"))
    }

    /// Sets the chart's `datacenterNamespaces` for this test.
    pub(crate) fn confine_to(namespace: &str) {
        let cluster = Cluster { datacenter_namespaces: vec![namespace.to_owned()], ..Cluster::default() };
        OF_TEST.set(Some(Box::leak(Box::new(cluster))));
    }

    /// The namespace `demo`, which chooses this datacenter.
    pub(crate) fn demo(chosen: Option<&str>) -> CachedNamespace {
        let annotations = chosen.map(|name| (ANNOTATION.to_owned(), name.to_owned())).into_iter().collect();
        CachedNamespace { name: "demo".to_owned(), annotations, ..CachedNamespace::default() }
    }

    #[test]
    fn only_the_newer_datacenter_has_a_conflict_until_the_namespace_chooses() {
        let all = [created("a-drill", 2031), created("consul", 2030)];
        let of = |at: usize, chosen| conflict(&all[at], &all, &[Arc::new(demo(chosen))]);
        for chosen in [None, Some("dc1")] {
            assert!(of(0, chosen).is_some_and(|message| message.contains("(demo stays with consul/dc1)")));
            assert_eq!(of(1, chosen), None);
        }
        assert_eq!(of(0, Some("a-drill/dc1")), None);
        confine_to("a-drill");
        assert_eq!(of(0, None), None);
    }
}
