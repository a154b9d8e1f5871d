//! A snapshot of the watched objects, and the rule that assigns each resource to a datacenter. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube::ResourceExt;
use lictor_crds::policy::{CONSUL_GROUP, Kind};
use lictor_crds::v1alpha1::{ConsulDatacenter, Mode, Secondary};

use super::resource::{DATACENTER, Problem, Reason, Resource, split_id};
use crate::k8s::advice::CREATE_DATACENTER;
use crate::k8s::assignment::oldest_first;
use crate::k8s::cache::CachedNamespace;

/// The watched objects at one moment.
#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    /// The datacenters that are not being deleted.
    pub datacenters: Vec<Arc<ConsulDatacenter>>,
    pub namespaces: BTreeMap<String, Arc<CachedNamespace>>,
    /// The kinds that have a CRD that is not terminating, and a complete list.
    pub kinds: BTreeMap<Kind, Listed>,
    /// Whether the CRD of ServiceIntentions is an earlier release's, which lacks `ports`.
    pub prunes_ports: bool,
}

/// The resources of one kind.
#[derive(Clone, Default)]
pub(crate) struct Listed {
    /// Whether the CRD is Lictor's rather than consul-k8s'.
    pub is_ours: bool,
    /// Sorted by namespace and name.
    pub resources: Vec<Arc<Resource>>,
}

/// What became of the resource that owns something on the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnerState {
    /// It still describes that target, validly or not.
    Held,
    /// It now describes another target, or belongs to another datacenter.
    Moved,
    /// The cache lacks it.
    Missing,
}

impl Snapshot {
    /// Of the datacenters that the resource or its namespace names, or else of all, selects the oldest that knows the
    /// namespace, else the only one. A primary stands for its secondaries, which replicate what it stores.
    pub(crate) fn datacenter_for<'a>(&'a self, resource: &Resource) -> Result<&'a Arc<ConsulDatacenter>, Problem> {
        if self.datacenters.is_empty() {
            return Err(Problem::new(Reason::NoDatacenter, format!("no ConsulDatacenter exists: {CREATE_DATACENTER}")));
        }
        let namespace = self.namespaces.get(&resource.namespace);
        let named = resource.datacenter.as_ref().or_else(|| namespace?.annotations.get(DATACENTER));
        // The catalog, peerings and the route table are not replicated.
        let is_of_own_servers = resource.kind.is_peering() || resource.kind == Kind::EgressPolicy;
        let is_local = resource.kind == Kind::Registration || is_of_own_servers;
        let stays = is_of_own_servers || is_local && (named.is_some() || resource.consul_datacenter.is_some());
        let is_named = |it: &ConsulDatacenter| match (named, &resource.consul_datacenter) {
            (Some(name), _) => it.name_any() == *name || full_name(it) == *name,
            (None, Some(name)) => it.spec.datacenter == *name,
            (None, None) => true,
        };
        let writer_of = |datacenter: &'a Arc<ConsulDatacenter>| {
            let primaries = self.datacenters.iter().filter(|other| !stays && is_secondary_of(datacenter, other));
            primaries.min_by(|one, other| oldest_first(one, other)).unwrap_or(datacenter)
        };
        let knows = |it: &ConsulDatacenter| {
            !resource.kind.is_namespaced() || is_admin(it, &resource.namespace) || self.admits(it, &resource.namespace)
        };
        let candidates = self.datacenters.iter().filter(|it| is_named(it));
        let oldest = candidates.clone().filter(|it| knows(it)).min_by(|one, other| oldest_first(one, other));
        let mut writers = candidates.map(writer_of);
        let sole = writers.next().filter(|first| writers.all(|other| Arc::ptr_eq(first, other)));
        if let Some(only) = oldest.map(writer_of).or(sole) {
            let Some(primary) = only.spec.federation.primary.as_ref().filter(|_| !is_local) else { return Ok(only) };
            let (secondary, primary) = (full_name(only), &primary.datacenter);
            let message = format!(
                "ConsulDatacenter {secondary} is a secondary: create this resource in the cluster of its primary, {primary}"
            );
            return Err(Problem::new(Reason::NoDatacenter, message));
        }
        let mut names: Vec<_> = self.datacenters.iter().map(|datacenter| full_name(datacenter)).collect();
        names.sort();
        let message =
            format!("no ConsulDatacenter matches: set the annotation {DATACENTER} to one of {}", names.join(", "));
        Err(Problem::new(Reason::NoDatacenter, message))
    }

    /// Whether the resource's namespace is a member of `datacenter`, or of one of its secondaries.
    pub(crate) fn is_member(&self, datacenter: &ConsulDatacenter, resource: &Resource) -> bool {
        resource.kind.is_namespaced() && self.has_member(datacenter, &resource.namespace)
    }

    /// The names of the secondaries of `primary` in this cluster that `namespace` is a member of.
    pub(crate) fn secondaries_with(&self, primary: &ConsulDatacenter, namespace: &str) -> Vec<&str> {
        let secondaries =
            self.datacenters.iter().filter(|it| is_secondary_of(it, primary) && self.admits(it, namespace));
        secondaries.map(|secondary| secondary.spec.datacenter.as_str()).collect()
    }

    /// Namespace and name of `primary`, and of its secondaries in this cluster.
    pub(super) fn federation_of(&self, primary: &ConsulDatacenter) -> Vec<(String, String)> {
        let members = self.datacenters.iter().filter(|it| is_same(it, primary) || is_secondary_of(it, primary));
        members.map(|it| (it.namespace().unwrap_or_default(), it.name_any())).collect()
    }

    /// Whether pods of `namespace` may join `datacenter`, or one of its secondaries.
    pub(super) fn has_member(&self, datacenter: &ConsulDatacenter, namespace: &str) -> bool {
        self.admits(datacenter, namespace) || !self.secondaries_with(datacenter, namespace).is_empty()
    }

    fn admits(&self, datacenter: &ConsulDatacenter, namespace: &str) -> bool {
        let none = BTreeMap::new();
        let labels = self.namespaces.get(namespace).map_or(&none, |namespace| &namespace.labels);
        datacenter.spec.is_member(namespace, labels)
    }

    /// Whether `datacenter` syncs this kind. By default it leaves consul-k8s' CRDs to consul-k8s.
    pub(crate) fn manages(&self, datacenter: &ConsulDatacenter, kind: Kind) -> bool {
        self.kinds.get(&kind).is_some_and(|listed| match datacenter.spec.config.mode {
            _ if kind.group() != CONSUL_GROUP => true,
            Some(mode) => mode == Mode::Manage,
            None => listed.is_ours,
        })
    }

    /// The resources of these kinds that `datacenter` syncs, with the mesh names that they have there.
    pub(crate) fn resources_of<'a>(
        &'a self,
        datacenter: &'a ConsulDatacenter,
        kinds: &'a [Kind],
    ) -> std::vec::IntoIter<&'a Arc<Resource>> {
        let mut resources = Vec::new();
        for kind in kinds.iter().filter(|kind| self.manages(datacenter, **kind)) {
            let is_here =
                |it: &&Arc<Resource>| self.datacenter_for(it).is_ok_and(|assigned| is_same(assigned, datacenter));
            let here = self.kinds[kind].resources.iter().filter(|it| !it.is_deleting).filter(is_here);
            resources.extend(here.map(|resource| resource.in_datacenter(datacenter)));
        }
        resources.into_iter()
    }

    /// Looks up the resource `owner`, which wrote something to `datacenter`. `describes` tests whether it still
    /// describes that. A resource that no datacenter can be selected for keeps what it has.
    pub(crate) fn owner_state(
        &self,
        datacenter: &ConsulDatacenter,
        kind: Kind,
        owner: &str,
        describes: &dyn Fn(&Resource) -> bool,
    ) -> OwnerState {
        if !self.kinds.contains_key(&kind) || !self.manages(datacenter, kind) {
            return OwnerState::Held;
        }
        let Some(resource) = self.resource(kind, owner) else { return OwnerState::Missing };
        let resource = resource.in_datacenter(datacenter);
        let is_reassigned = self.datacenter_for(resource).is_ok_and(|assigned| !is_same(assigned, datacenter));
        if is_reassigned || resource.desired.is_ok() && !describes(resource) {
            OwnerState::Moved
        } else {
            OwnerState::Held
        }
    }

    /// The resource `id`, unless it is deleted.
    pub(super) fn resource(&self, kind: Kind, id: &str) -> Option<&Arc<Resource>> {
        let resources = &self.kinds.get(&kind)?.resources;
        let position = resources.binary_search_by_key(&split_id(id), |it| (&it.namespace, &it.name)).ok()?;
        Some(&resources[position]).filter(|it| !it.is_deleting)
    }
}

/// Whether `namespace` may write everything to `datacenter`.
pub(crate) fn is_admin(datacenter: &ConsulDatacenter, namespace: &str) -> bool {
    datacenter.metadata.namespace.as_deref() == Some(namespace)
        || datacenter.spec.config.admin_namespaces.iter().any(|admin| admin == namespace)
}

/// `namespace/name`.
pub(crate) fn full_name(datacenter: &ConsulDatacenter) -> String {
    format!("{}/{}", datacenter.namespace().unwrap_or_default(), datacenter.name_any())
}

/// Whether the status of `primary` says that its secondary `name` responds. A request to one that does not would hold
/// up the pass.
pub(crate) fn reaches(primary: &ConsulDatacenter, name: &str) -> bool {
    primary.status.iter().flat_map(|status| &status.federation).any(|it| it.datacenter == name && it.reachable)
}

/// Both must name each other: anyone who may create a ConsulDatacenter can claim a primary.
fn is_secondary_of(secondary: &ConsulDatacenter, primary: &ConsulDatacenter) -> bool {
    let is_listed = |listed: &Secondary| {
        let namespace = listed.namespace.as_ref().or(primary.metadata.namespace.as_ref());
        listed.datacenter == secondary.spec.datacenter && namespace == secondary.metadata.namespace.as_ref()
    };
    secondary.spec.federation.primary.as_ref().is_some_and(|named| named.datacenter == primary.spec.datacenter)
        && primary.spec.federation.secondaries.iter().any(is_listed)
}

fn is_same(one: &ConsulDatacenter, other: &ConsulDatacenter) -> bool {
    (&one.metadata.namespace, &one.metadata.name) == (&other.metadata.namespace, &other.metadata.name)
}
