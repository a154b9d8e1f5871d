//! The instances that the catalog should have, and which namespace gets a name. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kube::core::{Selector, SelectorExt};
use lictor_crds::v1alpha1::{Naming, ToCatalog};

use super::definition::{self, Definition};
use super::instances::{Target, targets};
use crate::controllers::catalog_sync::report::{Outcome, Problem, Severity, Subject};
use crate::k8s::cache::slices::CachedSlice;
use crate::k8s::cache::sync_fields::CachedNode;
use crate::k8s::cache::{CachedNamespace, CachedService};
use crate::k8s::cluster;

/// The namespaces that are not synced without a selector.
const SYSTEM_NAMESPACES: [&str; 2] = ["kube-system", "kube-public"];

/// The namespace of each synced name, in lower case.
pub(super) type Owners = BTreeMap<String, String>;

/// The names, in lower case, that no Service can have.
pub(super) type Taken = BTreeMap<String, Holder>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    /// Pods of this namespace have claimed the name.
    Mesh(String),
    /// The name has instances that the sync did not register.
    Other,
}

/// Selects the synced namespaces.
pub(super) struct Namespaces(Option<Selector>);

pub(super) struct Sources<'a> {
    pub settings: &'a ToCatalog,
    pub naming: Naming,
    /// The Services of the synced namespaces.
    pub services: &'a [Arc<CachedService>],
    pub slices: &'a [Arc<CachedSlice>],
    pub node: &'a dyn Fn(&str) -> Option<Arc<CachedNode>>,
    pub taken: &'a Taken,
    /// The owners so far.
    pub owners: &'a Owners,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub services: Vec<Synced>,
    /// Also has the names without instances, so that a Service keeps its name while it is scaled to zero.
    pub owners: Owners,
    pub outcome: Outcome,
    /// The number of instances of each namespace.
    instances: BTreeMap<String, usize>,
}

/// A Service with at least one instance.
#[derive(Debug)]
pub(super) struct Synced {
    pub service: Arc<CachedService>,
    pub definition: Definition,
    /// By address.
    pub targets: BTreeMap<String, Target>,
}

impl Namespaces {
    /// # Errors
    /// Why the selector is invalid.
    pub(super) fn of(settings: &ToCatalog) -> Result<Self, String> {
        settings.namespace_selector.clone().map(Selector::try_from).transpose().map(Self).map_err(|it| it.to_string())
    }

    pub(super) fn contains(&self, namespace: &CachedNamespace) -> bool {
        match &self.0 {
            Some(selector) => selector.matches(&namespace.labels),
            None => !SYSTEM_NAMESPACES.contains(&namespace.name.as_str()),
        }
    }

    pub(super) fn select(&self, all: &[Arc<CachedNamespace>]) -> BTreeSet<String> {
        all.iter().filter(|namespace| self.contains(namespace)).map(|namespace| namespace.name.clone()).collect()
    }
}

pub(super) fn plan(sources: &Sources<'_>) -> Plan {
    let mut slices: BTreeMap<(&str, &str), Vec<&CachedSlice>> = BTreeMap::new();
    for slice in sources.slices {
        slices.entry((&slice.namespace, &slice.service)).or_default().push(slice);
    }
    let mut plan = Plan::default();
    let mut candidates: BTreeMap<String, Vec<(&Arc<CachedService>, String)>> = BTreeMap::new();
    for service in sources.services {
        plan.note(service, Severity::Incomplete, definition::invalid_switch(service));
        if definition::is_selected(service, sources.settings) {
            let name = definition::name(service, sources.settings);
            match name.and_then(|name| definition::check_unreserved(&name, sources.naming).map(|()| name)) {
                Ok(name) => candidates.entry(name.to_ascii_lowercase()).or_default().push((service, name)),
                Err(cause) => plan.skip(service, &cause),
            }
        }
    }
    let mut accepted = Vec::new();
    for (key, candidates) in candidates {
        if let Some(holder) = sources.taken.get(&key) {
            let cause = match holder {
                Holder::Mesh(namespace) => format!("is a mesh service of the namespace {namespace:?}"),
                Holder::Other => "has instances that catalog sync did not register".to_owned(),
            };
            candidates.iter().for_each(|(service, name)| plan.skip(service, &conflict(name, &cause)));
            continue;
        }
        let Some(owner) = owner(candidates.iter().map(|(service, _)| &***service), sources.owners.get(&key)) else {
            continue;
        };
        for (service, name) in candidates {
            if service.namespace == owner {
                accepted.push((service, name));
            } else {
                plan.skip(service, &conflict(&name, &format!("belongs to the namespace {owner:?}")));
            }
        }
        plan.owners.insert(key, owner);
    }
    // Older Services get the namespace's budget first.
    accepted.sort_by_key(|(service, _)| service.sync.created_at);
    for (service, name) in accepted {
        let slices = slices.get(&(service.namespace.as_str(), service.name.as_str()));
        plan.add(service, name, slices.map_or(&[], Vec::as_slice), sources);
    }
    plan.services.sort_by_cached_key(|it| it.definition.name.to_ascii_lowercase());
    plan
}

/// The namespace that gets a name: the one that has it, else that of a Service whose own name it is, else of the oldest.
fn owner<'a>(candidates: impl Iterator<Item = &'a CachedService>, incumbent: Option<&String>) -> Option<String> {
    let first = candidates.min_by_key(|service| {
        let is_renamed = service.sync.annotations.contains_key("service-name");
        (incumbent != Some(&service.namespace), is_renamed, service.sync.created_at)
    });
    first.map(|service| service.namespace.clone())
}

fn conflict(name: &str, cause: &str) -> String {
    format!("the name {name:?} {cause}; set the annotation service-name to another, or service-sync to \"false\"")
}

impl Plan {
    fn add(&mut self, service: &Arc<CachedService>, name: String, slices: &[&CachedSlice], sources: &Sources<'_>) {
        let mut warnings = Vec::new();
        let definition = definition::define(service, name, sources.settings, &mut warnings);
        let port = definition::port(service, &mut warnings);
        let targets = targets(service, slices, port, sources, &mut warnings);
        let limit = cluster::current().budgets.synced_instances;
        let instances = self.instances.entry(service.namespace.clone()).or_default();
        if *instances + targets.len() > limit {
            let fix = "sync fewer Services, or raise the chart value namespaceBudgets.syncedInstances";
            return self.skip(service, &format!("the namespace would have more than {limit} instances; {fix}"));
        }
        *instances += targets.len();
        self.note(service, Severity::Incomplete, warnings);
        self.outcome.services += 1;
        if !targets.is_empty() {
            self.services.push(Synced { service: Arc::clone(service), definition, targets });
        }
    }

    fn skip(&mut self, service: &CachedService, cause: &str) {
        self.note(service, Severity::Skipped, [format!("not synced to the catalog: {cause}")]);
    }

    fn note(&mut self, service: &CachedService, severity: Severity, messages: impl IntoIterator<Item = String>) {
        for message in messages {
            let (namespace, name, uid) =
                (service.namespace.clone(), service.name.clone(), service.sync.uid.to_string());
            let subject = Subject::Service { namespace, name, uid };
            self.outcome.problems.insert(Problem { severity, subject, message });
        }
    }
}
