//! Where each Gateway runs: its datacenter and mesh name, or why it cannot run. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use lictor_crds::v1alpha1::{ConsulDatacenter, Mode, Naming};
use lictor_gateway_api::{Kind, Namespace, ObjectKey, Problem, Workload, WorkloadState};
use lictor_identity::SealKey;
use lictor_types::namespaced;
use serde_json::Value;

use super::state::State;
use super::workload::{Login, key_secret};
use crate::controllers::policy::snapshot::is_admin;
use crate::controllers::service_names::{Account, NameError};
use crate::k8s::advice::JOIN_ANY;
use crate::k8s::assignment::holder_of;
use crate::k8s::cache::sync_fields::ServiceKind;
use crate::k8s::cache::{CachedNamespace, CachedService};
use crate::k8s::names::Names;

const RENAME: &str = "give this Gateway another name with the annotation lictor.dev/name";

/// A Gateway that is served.
pub(super) struct Gateway {
    pub workload: Workload,
    /// The revision of its current header.
    pub revision: String,
    /// Set while it may run and has its scope.
    pub placement: Option<Placement>,
    /// `None` until its objects were reconciled under their current name.
    pub applied: Option<Applied>,
    /// Whether it may have objects that are no longer desired.
    pub needs_pruning: bool,
    /// What the model last got.
    reported: Option<WorkloadState>,
}

/// A Gateway's identity in its datacenter.
#[derive(Clone, PartialEq)]
pub(super) struct Placement {
    /// `NAMESPACE/NAME`.
    pub datacenter: String,
    pub mesh_name: String,
    pub login: Arc<Login>,
    pub is_paused: bool,
}

/// The result of a reconcile of a Gateway's objects.
pub(super) struct Applied {
    /// `None` if the Gateway cannot have its key Secret.
    pub key: Option<Arc<SealKey>>,
    pub problem: Option<Problem>,
}

/// The creation of a Gateway. The older one, which sorts first, gets a contested name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Origin {
    /// In RFC 3339 and UTC.
    time: String,
    pub uid: String,
}

/// What the model needs to know of a namespace. `own_namespace` is the operator's.
pub(crate) fn namespace_facts(
    namespace: &CachedNamespace,
    all: &[Arc<ConsulDatacenter>],
    own_namespace: &str,
) -> Namespace {
    let (mut facts, datacenter) = (Namespace::default(), holder_of(namespace, all));
    facts.labels.clone_from(&namespace.labels);
    facts.datacenter = datacenter.map(|it| Names::new(it).full_name());
    let administered = all.iter().filter(|it| is_admin(it, &namespace.name)).map(|it| Names::new(it).full_name());
    facts.admin_of = (namespace.name != own_namespace).then(|| administered.collect());
    facts.is_admin = facts.admin_of.as_ref().is_none_or(|datacenters| !datacenters.is_empty());
    facts.has_namespaced_names = datacenter.is_some_and(|it| it.spec.naming() == Naming::Namespaced);
    facts.serves_consul_class = datacenter.is_some_and(|it| it.spec.config.mode == Some(Mode::Manage));
    facts
}

impl Origin {
    pub(super) fn of(gateway: &Value) -> Self {
        let field = |name: &str| gateway["metadata"][name].as_str().unwrap_or_default().to_owned();
        Self { time: field("creationTimestamp"), uid: field("uid") }
    }
}

impl Gateway {
    pub(super) fn key(&self) -> Option<&Arc<SealKey>> {
        self.applied.as_ref()?.key.as_ref()
    }

    /// Whether a ready pod has yet to report the current header.
    pub(super) fn awaits_revision(&self) -> bool {
        self.placement.is_some() && self.reported.as_ref().is_none_or(|it| !it.ready_revisions.contains(&self.revision))
    }

    /// A Gateway that has its objects retains its name, and one that was refused them comes last.
    fn rank(&self) -> u8 {
        self.applied.as_ref().map_or(1, |applied| if applied.key.is_some() { 0 } else { 2 })
    }
}

impl State {
    pub(super) fn set_workload(&mut self, key: ObjectKey, workload: Option<Workload>) {
        let is_same =
            |old: &Workload| workload.as_ref().is_some_and(|new| (&old.uid, &old.name) == (&new.uid, &new.name));
        let mut before = None;
        if self.gateways.get(&key).is_some_and(|old| !is_same(&old.workload)) {
            self.invalidate_scope(&key);
            before = self.gateways.remove(&key);
        }
        if let Some(old) = before.as_ref().filter(|old| workload.as_ref().is_none_or(|new| new.uid != old.workload.uid))
        {
            self.retired.entry(key.clone()).or_default().insert(old.workload.uid.clone());
        }
        match (workload, self.gateways.get_mut(&key)) {
            (Some(workload), Some(gateway)) => (gateway.workload, gateway.needs_pruning) = (workload, true),
            (Some(workload), None) => {
                self.forget_retired(&key, &workload.uid);
                let revision = before.map(|it| it.revision).unwrap_or_default();
                let gateway =
                    Gateway { workload, revision, placement: None, applied: None, needs_pruning: true, reported: None };
                self.gateways.insert(key.clone(), gateway);
            }
            (None, _) => self.model.set_workload(&key, None),
        }
        self.queues.workloads.add(&key);
        self.needs_placement = true;
    }

    pub(super) fn forget_retired(&mut self, key: &ObjectKey, uid: &str) {
        if let Some(uids) = self.retired.get_mut(key) {
            uids.remove(uid);
        }
        self.retired.retain(|_, uids| !uids.is_empty());
    }

    /// Takes the result of reconciling the objects of `source`, unless the Gateway has others by now.
    pub(super) fn set_applied(&mut self, key: &ObjectKey, source: &Workload, applied: Applied, is_pruned: bool) {
        let is_same = |it: &&mut Gateway| (&it.workload.uid, &it.workload.name) == (&source.uid, &source.name);
        let Some(gateway) = self.gateways.get_mut(key).filter(is_same) else { return };
        gateway.needs_pruning &= !(is_pruned && gateway.workload == *source);
        let key_id = |it: &Applied| it.key.as_ref().map(|key| key.id().to_owned());
        let has_new_key = gateway.applied.as_ref().is_none_or(|old| key_id(old) != key_id(&applied));
        self.needs_placement |=
            has_new_key || gateway.applied.as_ref().is_some_and(|old| old.problem != applied.problem);
        gateway.applied = Some(applied);
        if has_new_key {
            self.invalidate_scope(key);
        }
    }

    /// Whether the servers and the objects of every Gateway have been looked at.
    pub(super) fn is_observed(&self) -> bool {
        let is_applied = |it: &Gateway| it.applied.is_some() || it.placement.as_ref().is_none_or(|it| it.is_paused);
        self.datacenters.values().all(|it| it.survey.is_some() && it.revisions.is_some())
            && self.datacenters.iter().all(|(id, it)| it.is_recovered || !self.may_publish(id))
            && self.gateways.values().all(is_applied)
    }

    /// Places every Gateway again, and reports their state to the model.
    pub(super) fn place(&mut self) {
        let mut order: Vec<_> = self.gateways.iter().map(|(key, it)| (it.rank(), self.origins.get(key), key)).collect();
        order.sort();
        let order: Vec<ObjectKey> = order.into_iter().map(|(.., key)| key.clone()).collect();
        let mut holders: BTreeMap<(String, String), ObjectKey> = BTreeMap::new();
        self.owners.clear();
        for key in order {
            let Some(name) = self.gateways.get(&key).map(|it| it.workload.name.clone()) else { continue };
            let placement = self.admit(&key.namespace, &name).and_then(|it| {
                let holder =
                    holders.entry((it.datacenter.clone(), it.mesh_name.clone())).or_insert_with(|| key.clone());
                let taken = || format!("{holder} has the mesh name {:?}: {RENAME}", it.mesh_name);
                if *holder == key { Ok(it) } else { Err(Problem::new("Invalid", taken())) }
            });
            if placement.is_ok() {
                for (kind, name) in [(Kind::Secret, key_secret(&name)), (Kind::Service, name)] {
                    self.owners.insert(ObjectKey::new(kind, &key.namespace, &name), key.clone());
                }
            }
            self.set_placement(&key, placement);
        }
    }

    fn set_placement(&mut self, key: &ObjectKey, placement: Result<Placement, Problem>) {
        if self.gateways.get(key).is_some_and(|it| it.placement.as_ref() != placement.as_ref().ok()) {
            self.invalidate_scope(key);
            if let Some(gateway) = self.gateways.get_mut(key) {
                gateway.placement = placement.as_ref().ok().cloned();
            }
            self.invalidate_scope(key);
            self.queues.workloads.add(key);
        }
        let Some(observed) = self.gateways.get(key).map(|gateway| self.observe(key, gateway, placement)) else {
            return;
        };
        if let Some(gateway) = self.gateways.get_mut(key).filter(|it| it.reported.as_ref() != Some(&observed)) {
            gateway.reported = Some(observed.clone());
            self.model.set_workload(key, Some(observed));
        }
    }

    /// Mirrors the servers' login check for the ServiceAccount `name`.
    fn admit(&self, namespace: &str, name: &str) -> Result<Placement, Problem> {
        let facts = self.namespaces.get(namespace);
        let Some((id, datacenter)) = facts.and_then(|it| self.datacenters.get_key_value(it.datacenter.as_ref()?))
        else {
            return Err(Problem::new(
                "Invalid",
                format!("namespace {namespace} is a member of no ConsulDatacenter: {JOIN_ANY}"),
            ));
        };
        let (Some(login), Some(survey)) = (&datacenter.login, &datacenter.survey) else {
            return Err(Problem::new("Pending", format!("waiting for the servers of ConsulDatacenter {id}")));
        };
        if let Some(cause) = &survey.unsupported {
            return Err(Problem::new("Pending", cause.clone()));
        }
        let (spec, account) =
            (&datacenter.resource.spec, Account { datacenter: &datacenter.resource, namespace, name });
        let mesh_name =
            if spec.naming() == Naming::Namespaced { namespaced::join(namespace, name) } else { name.to_owned() };
        if name == "default" {
            return Err(Problem::new("Invalid", format!("the ServiceAccount \"default\" gets no identity: {RENAME}")));
        }
        if !facts.is_some_and(|facts| spec.selects(namespace, &facts.labels)) && !account.is_bound(&mesh_name) {
            let binding = account.binding(&[&mesh_name]);
            let fix = format!("add {binding} to spec.inject.bindings of ConsulDatacenter {id}");
            return Err(Problem::new("Invalid", format!("namespace {namespace} may use only bound names: {fix}")));
        }
        if let Err(error) = account.check_name(&mesh_name, &survey.names) {
            let message = match error {
                NameError::Claimed { claim, owner, .. } => format!(
                    "the mesh name {mesh_name:?} belongs to namespace {owner}: {RENAME}, or, once the owner's pods are \
                     gone, run 'kubectl lictor release {claim}'"
                ),
                _ => format!("the mesh name {mesh_name:?} is reserved: {RENAME}"),
            };
            return Err(Problem::new("Invalid", message));
        }
        Ok(Placement { datacenter: id.clone(), mesh_name, login: login.clone(), is_paused: spec.paused })
    }

    fn observe(&self, key: &ObjectKey, gateway: &Gateway, placement: Result<Placement, Problem>) -> WorkloadState {
        let (mut state, name) = (WorkloadState::default(), &gateway.workload.name);
        let Placement { datacenter, mesh_name, is_paused, .. } = match placement {
            Ok(placement) => placement,
            Err(problem) => {
                state.problem = Some(problem);
                return state;
            }
        };
        let paused = || Problem::new("Pending", format!("ConsulDatacenter {datacenter} has spec.paused"));
        state.problem = gateway.applied.as_ref().map_or_else(|| is_paused.then(paused), |it| it.problem.clone());

        let groups = self.backends.of(&key.namespace, name).into_values().flatten();
        let ready_pods = BTreeSet::from_iter(groups.flat_map(|group| group.addresses));
        let is_in_host_network = gateway.workload.parameters["podTemplate"]["spec"]["hostNetwork"] == true;
        // Otherwise the Service of this name may be a foreign one.
        if gateway.key().is_some() && state.problem.as_ref().is_none_or(|it| it.reason != "Invalid") {
            let service = self.services.get(&key.namespace, name);
            let nodes = is_in_host_network.then_some(&ready_pods);
            state.addresses = service.map(|service| addresses(&service, nodes)).unwrap_or_default();
        }

        let datacenter = self.datacenters.get(&datacenter);
        if is_in_host_network {
            state.isolation = datacenter.and_then(|datacenter| isolation(&datacenter.resource));
            if state.addresses.is_empty() && ready_pods.is_empty() {
                state
                    .problem
                    .get_or_insert_with(|| Problem::new("Pending", "no pod is ready, so no node serves the Gateway"));
            }
        }

        // A pod reports its revision before the kubelet has seen it ready.
        let reports = datacenter.and_then(|datacenter| datacenter.revisions.as_ref()?.get(&mesh_name));
        if let Some(reports) = reports.filter(|_| !ready_pods.is_empty()) {
            state.ready_revisions.clone_from(&reports.revisions);
            state.failed_listeners.clone_from(&reports.failed_listeners);
        }
        state.mesh_name = mesh_name;
        state
    }
}

/// Where clients reach a Gateway. `nodes` are the addresses of its ready pods, if those are in the hosts' network.
fn addresses(service: &CachedService, nodes: Option<&BTreeSet<IpAddr>>) -> Vec<String> {
    match (&service.sync.kind, nodes) {
        (ServiceKind::LoadBalancer(ingress), _) => ingress.to_vec(),
        _ if !service.sync.external_ips.is_empty() => service.sync.external_ips.to_vec(),
        (_, Some(nodes)) => nodes.iter().map(ToString::to_string).collect(),
        (_, None) => service.cluster_ips.iter().map(ToString::to_string).collect(),
    }
}

/// Why the servers' NetworkPolicy keeps out pods in the hosts' network. The operator cannot admit them by itself: which
/// source address a node uses depends on the network plugin.
fn isolation(datacenter: &ConsulDatacenter) -> Option<Problem> {
    let message = format!(
        "no selector of the servers' NetworkPolicy matches a pod in the host's network: add the nodes' addresses to \
         spec.servers.allowedCIDRs of ConsulDatacenter {}",
        Names::new(datacenter).full_name()
    );
    datacenter.spec.servers.allowed_cidrs.is_empty().then(|| Problem::new("NetworkPolicy", message))
}
