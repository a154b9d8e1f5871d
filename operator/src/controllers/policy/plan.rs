//! Compares the resources with the stored config entries, and lists the writes and deletions. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_crds::policy::{AUDIT, Kind};
use lictor_crds::v1alpha1::{ConsulDatacenter, Naming};
use lictor_types::namespaced::{dotted, split};

use super::audit::AUDIT_OWNER;
use super::authorize::{Decision, Owners, authorize, check_scope};
use super::budget;
use super::closing::Closing;
use super::entry;
use super::intentions::Intentions;
use super::peer_sources;
use super::permissive::{self, Basis, PERMISSIVE_OWNER, Permissive};
use super::protocols::{Declared, Protocols};
use super::resource::{MIGRATE_ENTRY, Problem, Reason, Resource};
use super::snapshot::{OwnerState, Snapshot};
use super::status::stored_in;
use super::stored::{Entries, Stored};
use super::wildcards::{Sources, in_namespace, namespace_of};
use crate::k8s::cache::CachedService;
use crate::k8s::cluster;

/// The kinds that become config entries.
pub(crate) const ENTRY_KINDS: &[Kind] = Kind::ALL.split_at(11).0;

/// Precedes `namespace/name` in the owner of an entry that comes from a Service's port.
pub(crate) const SERVICE_OWNER: &str = "Service ";

/// What a plan is made from.
#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub snapshot: &'a Snapshot,
    pub datacenter: &'a ConsulDatacenter,
    pub entries: &'a Entries,
    pub owners: &'a Owners,
    /// The mesh services that exist.
    pub services: &'a BTreeSet<String>,
    pub protocols: &'a Protocols,
    /// The services of the namespaces that are in audit mode.
    pub audited: &'a BTreeSet<String>,
    /// The services of the namespaces that are permissive.
    pub permissive: &'a Permissive,
    /// Whether the servers get `NAMESPACE_*` as it is.
    pub stores_wildcards: bool,
}

/// The steps of one pass.
#[derive(Default)]
pub(super) struct Plan<'a> {
    /// Resources that need no write, with the message or the problem for `Synced`.
    pub settled: Vec<(&'a Resource, Result<String, Problem>)>,
    pub writes: Vec<Write<'a>>,
    /// Entries to delete, those that others depend on last.
    pub deletes: Vec<Delete<'a>>,
}

/// A config entry as it should be.
#[derive(Hash)]
pub(super) struct Entry {
    /// Normalized JSON.
    pub body: String,
    pub owner: String,
}

/// An entry that differs from the stored one.
pub(super) struct Write<'a> {
    pub kind: Kind,
    pub target: &'a str,
    pub entry: Entry,
    /// The index for check-and-set.
    pub cas: u64,
    pub origin: Origin<'a>,
    /// What to write if the servers refuse `entry`, so that one resource's bad spec holds up no wildcard's change.
    pub fallback: Option<Entry>,
    /// What to write if the servers go on refusing `entry`, and whether it is stored already.
    pub closing: Option<(Closing, bool)>,
    /// The resource for all services of the namespace, if its change waits for this write.
    pub wildcard: Option<&'a Resource>,
    /// Whether the entry gets the source of audit mode.
    pub is_audited: bool,
    /// Set if the entry gets the permissive mode of its namespace.
    pub permissive_basis: Option<Basis>,
}

/// What learns the result of a write.
pub(super) enum Origin<'a> {
    Resource(&'a Resource),
    /// The Service that declares the protocol.
    Service(&'a Arc<CachedService>),
    /// At most [`Write::wildcard`].
    Expansion,
}

/// The state of one run of [`plan`].
struct Planner<'a> {
    inputs: Inputs<'a>,
    /// `None` unless the naming is `Namespaced`.
    intentions: Option<Intentions<'a, 'a>>,
    /// The targets of the accepted resources.
    accepted: BTreeSet<(Kind, &'a str)>,
    /// The resources that may not keep what they wrote.
    trespassers: BTreeSet<(Kind, String)>,
    /// The targets that should have no entry, although their resource exists.
    emptied: BTreeSet<(Kind, &'a str)>,
    /// What is expanded in place of an invalid wildcard, by its resource's ID.
    closed_wildcards: BTreeMap<String, Closing>,
    plan: Plan<'a>,
}

/// An entry whose resource no longer accounts for it.
pub(super) struct Delete<'a> {
    pub kind: Kind,
    pub target: &'a str,
    pub stored: &'a Stored,
    pub owner: &'a str,
    pub owner_state: OwnerState,
}

/// Plans a pass.
pub(super) fn plan(inputs: Inputs<'_>) -> Plan<'_> {
    let Inputs { snapshot, datacenter, owners, services, .. } = inputs;
    let intentions = (datacenter.spec.naming() == Naming::Namespaced)
        .then(|| Intentions::new(services, owners, inputs.stores_wildcards));
    let (accepted, trespassers, emptied) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let closed_wildcards = BTreeMap::new();
    let mut planner =
        Planner { inputs, intentions, accepted, trespassers, emptied, closed_wildcards, plan: Plan::default() };
    let holds = |it: &Resource| match inputs.wildcard_namespace(it) {
        Some(_) => it.status.has_synced(),
        None => inputs.owner(it.kind, &it.target) == Some(&it.id()),
    };
    let mut decisions = authorize(snapshot, datacenter, ENTRY_KINDS, owners, &holds);
    budget::apply(&mut decisions, datacenter, inputs.entries, cluster::current().budgets.config_entries_mib);
    let trespassers = decisions.iter().filter(|it| it.is_foreign_target);
    planner.trespassers = trespassers.map(|it| (it.resource.kind, it.resource.id())).collect();
    planner.add_wildcards(&decisions);
    planner.close_expanded_wildcards(&decisions);
    let audited = inputs.audited_targets(&decisions, &holds);
    let mut invalid = Vec::new();
    for Decision { resource, verdict, .. } in decisions {
        match verdict {
            Ok(()) if inputs.wildcard_namespace(resource).is_none() => planner.add_resource(resource),
            Err(problem) if problem.reason == Reason::BudgetExceeded => {
                planner.add_closing(resource, resource, problem)
            }
            Err(problem) if problem.needs_an_edit() => invalid.push((resource, problem)),
            verdict => planner.plan.settled.push((resource, verdict.map(|()| stored_in(datacenter)))),
        }
    }
    // After the others, so that an invalid resource takes the target of none.
    for (resource, problem) in invalid {
        planner.add_invalid(resource, problem);
    }
    planner.add_expansions();
    planner.add_protocols();
    planner.add_deletes();
    planner.add_audit_mode(&audited);
    permissive::complete(&mut planner.plan, inputs);
    planner.plan
}

impl<'a> Inputs<'a> {
    pub(super) fn stored(&self, kind: Kind, target: &str) -> Option<&'a Stored> {
        self.entries.get(&kind)?.get(target)
    }

    /// The owner of a stored entry, if this operator wrote it.
    pub(super) fn owner(&self, kind: Kind, target: &str) -> Option<&'a str> {
        self.stored(kind, target)?.owner_in(self.datacenter)
    }

    /// The body of a stored entry, if this operator wrote it.
    fn own_body(&self, kind: Kind, target: &str) -> Option<&'a str> {
        self.owner(kind, target).and(self.stored(kind, target)?.body.as_deref())
    }

    fn is_stored(&self, kind: Kind, target: &str, entry: &Entry) -> bool {
        self.owner(kind, target) == Some(&entry.owner) && self.own_body(kind, target) == Some(&entry.body)
    }

    /// The namespace whose services are all the destination of `resource`.
    fn wildcard_namespace<'r>(&self, resource: &'r Resource) -> Option<&'r str> {
        let applies = resource.kind == Kind::ServiceIntentions && self.datacenter.spec.naming() == Naming::Namespaced;
        namespace_of(&resource.target).filter(|_| applies)
    }

    /// What the wildcard `resource` has given to the stored entries, as one entry.
    fn last_good_wildcard(&self, namespace: &str, resource: &Resource) -> Option<String> {
        let (kind, target) = (resource.kind, resource.target.as_str());
        let entries = in_namespace(self.services, namespace).filter_map(|service| self.own_body(kind, service));

        Sources::recover_all(entries.chain(self.own_body(kind, target)), target).unexpanded()
    }

    /// The sources to expand in place of those of the invalid `resource`, if it restricts more than it did.
    fn expanded_closing(&self, resource: &Resource, last_good: Option<&str>) -> Option<Closing> {
        let salvaged =
            resource.salvaged.as_deref().filter(|salvaged| check_scope(self.datacenter, salvaged).is_ok())?;

        match salvaged.body() {
            Some(body) => Closing::invalid(resource.kind, &resource.target, body, last_good),
            None => Closing::without_sources(&resource.target, last_good?, Some),
        }
    }

    pub(super) fn write(&self, kind: Kind, target: &'a str, entry: Entry, origin: Origin<'a>) -> Write<'a> {
        let cas = self.stored(kind, target).map_or(0, |stored| stored.modify_index);
        Write {
            kind,
            target,
            entry,
            cas,
            origin,
            fallback: None,
            closing: None,
            wildcard: None,
            is_audited: false,
            permissive_basis: None,
        }
    }

    /// The destinations in audit mode. The annotation of a service's resource overrides that of its namespace's
    /// wildcard, and both override that of the Namespace. A resource keeps its mode through a bad update of its spec.
    fn audited_targets(&self, decisions: &[Decision<'a>], holds: &dyn Fn(&Resource) -> bool) -> BTreeSet<&'a str> {
        let mut targets: BTreeSet<&'a str> = self.audited.iter().map(String::as_str).collect();
        let counts = |it: &&Decision<'a>| {
            let is_in_scope = || {
                self.datacenter.spec.naming() != Naming::Namespaced || check_scope(self.datacenter, it.resource).is_ok()
            };
            let is_held = || !it.is_foreign_target && is_in_scope() && holds(it.resource);
            it.resource.kind == Kind::ServiceIntentions && (it.verdict.is_ok() || is_held())
        };
        let mut resources: Vec<&'a Resource> = decisions.iter().filter(counts).map(|it| &**it.resource).collect();
        resources.sort_by_key(|resource| self.wildcard_namespace(resource).is_none());
        for resource in resources {
            let Some(mode) = &resource.intentions_mode else { continue };
            let covered: Vec<&'a String> = match self.wildcard_namespace(resource) {
                Some(namespace) => {
                    in_namespace(self.services, namespace).chain(in_namespace(self.audited, namespace)).collect()
                }
                None => vec![&resource.target],
            };
            for target in covered {
                if mode == AUDIT {
                    targets.insert(target);
                } else {
                    targets.remove(target.as_str());
                }
            }
        }
        targets
    }
}

impl<'a> Planner<'a> {
    /// A wildcard that is rejected, or that no datacenter can be selected for, keeps what it has.
    fn add_wildcards(&mut self, decisions: &[Decision<'a>]) {
        let (inputs, Some(intentions)) = (self.inputs, &mut self.intentions) else { return };
        let Inputs { snapshot, datacenter, .. } = inputs;
        let listed = snapshot.kinds.get(&Kind::ServiceIntentions).into_iter().flat_map(|listed| &listed.resources);
        let unassigned = listed.filter(|it| !it.is_deleting && snapshot.datacenter_for(it).is_err());
        let unassigned = unassigned.map(|resource| (resource.in_datacenter(datacenter), false));
        for (resource, is_accepted) in decisions.iter().map(|it| (it.resource, it.verdict.is_ok())).chain(unassigned) {
            let Some(namespace) = inputs.wildcard_namespace(resource) else { continue };
            // One that was never valid may own the entry that closes what it guards.
            let has_entry =
                resource.status.has_synced() || inputs.owner(resource.kind, &resource.target) == Some(&resource.id());
            if is_accepted || has_entry && check_scope(datacenter, resource).is_ok() {
                intentions.add(
                    datacenter,
                    namespace,
                    resource,
                    is_accepted,
                    inputs.own_body(resource.kind, &resource.target),
                );
            }
        }
    }

    /// Closes what the invalid wildcards guard, for servers that do not store them.
    fn close_expanded_wildcards(&mut self, decisions: &[Decision<'a>]) {
        let inputs = self.inputs;
        let Some(intentions) = self.intentions.as_mut().filter(|_| !inputs.stores_wildcards) else { return };

        for decision in decisions.iter().filter(|decision| decision.verdict.as_ref().is_err_and(Problem::needs_an_edit))
        {
            let resource: &'a Resource = decision.resource;
            let Some(namespace) = inputs.wildcard_namespace(resource) else { continue };
            let last_good = inputs.last_good_wildcard(namespace, resource);
            let Some(closing) = inputs.expanded_closing(resource, last_good.as_deref()) else {
                // A new service has no entry from which to recover these sources.
                if let Some(body) = &last_good {
                    intentions.replace_sources(namespace, resource, body);
                }
                continue;
            };

            // One that was never valid has not been added. Another resource for the namespace stays.
            intentions.add(inputs.datacenter, namespace, resource, false, None);
            if intentions.replace_sources(namespace, resource, &closing.body) {
                self.closed_wildcards.insert(resource.id(), closing);
            }
        }
    }

    /// Plans the entry of an accepted resource.
    fn add_resource(&mut self, resource: &'a Resource) {
        let (inputs, kind, target) = (self.inputs, resource.kind, resource.target.as_str());
        self.accepted.insert((kind, target));
        let Some(body) = self.desired_body(resource) else {
            self.emptied.insert((kind, target));
            let message = if resource.body().is_some() {
                "no service matches its sources yet"
            } else {
                "no source can be stored"
            };
            return self.plan.settled.push((resource, Ok(message.to_owned())));
        };
        if let Some(synced) = inputs.stored(kind, target).and_then(|it| compare(inputs.datacenter, resource, &body, it))
        {
            return self.plan.settled.push((resource, synced));
        }
        let mut write = inputs.write(kind, target, Entry { body, owner: resource.id() }, Origin::Resource(resource));
        let is_writable = inputs.stored(kind, target).is_none() || inputs.owner(kind, target).is_some();
        if let Some(intentions) = self.intentions.as_ref().filter(|_| kind == Kind::ServiceIntentions && is_writable) {
            let last_good = intentions.without(target, inputs.own_body(kind, target), self.holder(target));
            write.fallback = last_good.filter(|entry| !inputs.is_stored(kind, target, entry));
            write.wildcard = write.fallback.as_ref().and(intentions.wildcard_of(target));
        }
        if let Some(body) = entry::with_jwt_denied(&write.entry.body).filter(|_| kind == Kind::ServiceIntentions) {
            let denying = Entry { body, owner: resource.id() };
            write.fallback = (!inputs.is_stored(kind, target, &denying)).then_some(denying);
        }
        if let Some(closing) = Closing::rejected(kind, target, &write.entry.body, inputs.own_body(kind, target)) {
            let is_stored = inputs.own_body(kind, target) == Some(&closing.body);
            write.closing = is_writable.then_some((closing, is_stored));
        }
        self.plan.writes.push(write);
    }

    /// The entry of a valid resource, with what wildcards and Services add to it. `None` if there is nothing to store.
    fn desired_body(&self, resource: &Resource) -> Option<String> {
        let (inputs, kind, target) = (self.inputs, resource.kind, resource.target.as_str());
        let intentions = self.intentions.as_ref().filter(|_| kind == Kind::ServiceIntentions);
        let body = match (intentions, inputs.protocols.get(target).filter(|_| kind == Kind::ServiceDefaults)) {
            (Some(intentions), _) => intentions.with(resource, inputs.own_body(kind, target)),
            (None, declared) => declared
                .and_then(|declared| entry::with_protocol(target, resource.body(), declared.protocol))
                .or_else(|| resource.body().map(str::to_owned)),
        };

        peer_sources::add(target, body, &peer_sources::desired(inputs.datacenter, resource))
    }

    /// Closes what an invalid resource guards, unless another resource has its target.
    fn add_invalid(&mut self, resource: &'a Resource, problem: Problem) {
        let (inputs, kind, target) = (self.inputs, resource.kind, resource.target.as_str());
        if let Some(closing) = self.closed_wildcards.get(&resource.id()).filter(|_| kind == Kind::ServiceIntentions) {
            return self.plan.settled.push((resource, Err(closing.explain(problem))));
        }

        let is_foreign = |owner: &str| {
            let other = inputs.snapshot.resource(kind, owner).filter(|_| owner != resource.id());
            other.is_some_and(|other| other.in_datacenter(inputs.datacenter).target == target)
        };
        let is_taken = self.accepted.contains(&(kind, target)) || inputs.owner(kind, target).is_some_and(is_foreign);

        // The scope of an invalid resource has not been checked, and older servers store no `NAMESPACE_*`.
        let may_write = |salvaged: &&Resource| {
            let is_in_scope = inputs.datacenter.spec.naming() != Naming::Namespaced
                || check_scope(inputs.datacenter, salvaged).is_ok();
            !is_taken && is_in_scope && (inputs.stores_wildcards || inputs.wildcard_namespace(resource).is_none())
        };
        match resource.salvaged.as_deref().filter(may_write) {
            Some(salvaged) => self.add_closing(resource, salvaged, problem),
            None => self.plan.settled.push((resource, Err(problem))),
        }
    }

    /// Plans the entry that closes what `resource` guards while it cannot be stored. `valid` has its restrictions.
    fn add_closing(&mut self, resource: &'a Resource, valid: &Resource, problem: Problem) {
        let (inputs, kind, target) = (self.inputs, resource.kind, resource.target.as_str());
        let is_writable = inputs.stored(kind, target).is_none() || inputs.owner(kind, target).is_some();
        let desired = self.desired_body(valid).filter(|_| is_writable);
        let close = if problem.needs_an_edit() { Closing::invalid } else { Closing::over_budget };
        let has_sources =
            valid.desired.as_ref().is_ok_and(|valid| valid.body.is_some() || !valid.peer_sources.is_empty());
        let closing = if kind == Kind::ServiceIntentions && problem.needs_an_edit() && !has_sources {
            self.closing_without_sources(resource)
        } else {
            desired.and_then(|body| close(kind, target, &body, inputs.own_body(kind, target)))
        };
        let Some(closing) = closing else { return self.plan.settled.push((resource, Err(problem))) };

        self.accepted.insert((kind, target));
        self.plan.settled.push((resource, Err(closing.explain(problem))));
        let entry = Entry { body: closing.body, owner: resource.id() };
        if !inputs.is_stored(kind, target, &entry) {
            self.plan.writes.push(inputs.write(kind, target, entry, Origin::Expansion));
        }
    }

    /// `None` if the stored entry is not that of `resource`, which then has removed nothing.
    fn closing_without_sources(&self, resource: &Resource) -> Option<Closing> {
        let (kind, target, owner) = (resource.kind, resource.target.as_str(), resource.id());
        let stored = self.inputs.own_body(kind, target).filter(|_| self.inputs.owner(kind, target) == Some(&owner))?;

        Closing::without_sources(target, stored, |denied| match &self.intentions {
            Some(intentions) if namespace_of(target).is_none() => {
                Some(intentions.without(target, Some(&denied), Some(&owner))?.body)
            }
            _ => Some(denied),
        })
    }

    /// Plans the intentions of the destinations that have no accepted resource.
    fn add_expansions(&mut self) {
        let (inputs, kind, Some(intentions)) = (self.inputs, Kind::ServiceIntentions, &self.intentions) else { return };
        let Some(stored) = inputs.entries.get(&kind) else { return };
        let own = stored.keys().filter(|target| inputs.own_body(kind, target).is_some());
        let destinations: BTreeSet<&'a String> =
            own.chain(intentions.destinations()).chain(intentions.patterns()).collect();
        for target in destinations.into_iter().filter(|target| !self.accepted.contains(&(kind, target.as_str()))) {
            let wildcard = intentions.wildcard_of(target);
            if let Some(foreign) = stored.get(target).filter(|_| inputs.owner(kind, target).is_none()) {
                // The servers apply the wildcard beside such an entry.
                if inputs.stores_wildcards && foreign.may_have_patterns && namespace_of(target).is_none() {
                    continue;
                }
                let settled = self.plan.settled.iter_mut().filter(|(_, synced)| synced.is_ok());
                for (_, synced) in
                    settled.filter(|(it, _)| wildcard.is_some_and(|wildcard| std::ptr::eq(*it, wildcard)))
                {
                    let target = dotted(target);
                    let message = format!(
                        "it does not apply to {target:?}, whose service-intentions entry no resource has written: delete \
                         that entry"
                    );
                    *synced = Err(Problem::new(Reason::ExternallyManagedConfigError, message));
                }
                continue;
            }
            match intentions.without(target, inputs.own_body(kind, target), self.holder(target)) {
                None => drop(self.emptied.insert((kind, target))),
                Some(entry) if inputs.is_stored(kind, target, &entry) => {}
                Some(entry) => {
                    self.plan.writes.push(Write { wildcard, ..inputs.write(kind, target, entry, Origin::Expansion) });
                }
            }
        }
        for wildcard in self.plan.writes.iter().filter_map(|write| write.wildcard) {
            self.emptied.remove(&(kind, wildcard.target.as_str()));
        }
    }

    /// Plans the defaults of the services that have a declared protocol, and no defaults from a resource or the API.
    fn add_protocols(&mut self) {
        let (inputs, kind) = (self.inputs, Kind::ServiceDefaults);
        for (target, Declared { protocol, service }) in inputs.protocols {
            let is_free = match inputs.owner(kind, target) {
                Some(owner) => {
                    owner.starts_with(SERVICE_OWNER) || self.owner_state(kind, target, owner) != OwnerState::Held
                }
                None => inputs.entries.get(&kind).is_some_and(|stored| !stored.contains_key(target)),
            };
            if !is_free || self.accepted.contains(&(kind, target.as_str())) {
                continue;
            }
            let owner = format!("{SERVICE_OWNER}{}/{}", service.namespace, service.name);
            let entry = entry::with_protocol(target, None, protocol).map(|body| Entry { body, owner });
            if let Some(entry) = entry.filter(|entry| !inputs.is_stored(kind, target, entry)) {
                self.plan.writes.push(inputs.write(kind, target, entry, Origin::Service(service)));
            }
        }
        // Routes and L7 intentions need the protocol first.
        self.plan.writes.sort_by_key(|write| write.kind);
    }

    fn add_deletes(&mut self) {
        for (kind, entries) in self.inputs.entries.iter().rev() {
            for (target, stored) in entries {
                let Some(owner) = stored.owner_in(self.inputs.datacenter) else { continue };
                let owner_state = match self.owner_state(*kind, target, owner) {
                    OwnerState::Held if self.emptied.contains(&(*kind, target.as_str())) => OwnerState::Moved,
                    OwnerState::Held => continue,
                    owner_state => owner_state,
                };
                self.plan.deletes.push(Delete { kind: *kind, target, stored, owner, owner_state });
            }
        }
    }

    /// Adds or removes the source of audit mode. An entry that was written through the API stays as it is.
    fn add_audit_mode(&mut self, audited: &BTreeSet<&'a str>) {
        let (inputs, kind) = (self.inputs, Kind::ServiceIntentions);
        let Some(entries) = inputs.entries.get(&kind) else { return };
        let Plan { writes, deletes, .. } = &mut self.plan;
        deletes.retain(|it| !(it.kind == kind && it.owner == AUDIT_OWNER && audited.contains(it.target)));
        let written: BTreeSet<_> = writes.iter().filter(|it| it.kind == kind).map(|it| it.target).collect();
        let deleted: BTreeSet<_> = deletes.iter().filter(|it| it.kind == kind).map(|it| it.target).collect();
        let marked = entries.iter().filter(|(_, stored)| stored.is_audited).map(|(target, _)| target.as_str());
        let targets: BTreeSet<&'a str> = marked.chain(audited.iter().copied()).collect();
        for &target in targets.difference(&written) {
            let is_audited = audited.contains(target);
            let entry = match entries.get(target).filter(|_| !deleted.contains(target)) {
                None if is_audited => Some((entry::intentions_json(target, "[]"), AUDIT_OWNER)),
                Some(stored) if stored.is_audited != is_audited => stored.body.clone().zip(inputs.owner(kind, target)),
                _ => None,
            };
            let entry = entry.map(|(body, owner)| Entry { body, owner: owner.to_owned() });
            writes.extend(entry.map(|entry| inputs.write(kind, target, entry, Origin::Expansion)));
        }
        for write in writes.iter_mut().filter(|write| write.kind == kind) {
            write.is_audited = audited.contains(write.target);
        }
    }

    /// The resource that owns the stored intentions of `target`, if it may keep them.
    fn holder(&self, target: &str) -> Option<&'a str> {
        let kind = Kind::ServiceIntentions;
        self.inputs.owner(kind, target).filter(|owner| self.owner_state(kind, target, owner) == OwnerState::Held)
    }

    fn owner_state(&self, kind: Kind, target: &str, owner: &str) -> OwnerState {
        let Inputs { snapshot, datacenter, protocols, .. } = self.inputs;
        if kind == Kind::ServiceDefaults && owner.starts_with(SERVICE_OWNER) {
            let is_needed = protocols.contains_key(target) || self.accepted.contains(&(kind, target));
            return if is_needed { OwnerState::Held } else { OwnerState::Moved };
        }
        if owner == AUDIT_OWNER || owner == PERMISSIVE_OWNER {
            return OwnerState::Moved;
        }
        let describes = |resource: &Resource| match self.inputs.wildcard_namespace(resource) {
            Some(namespace) => split(target).is_some_and(|(of, _)| of == namespace),
            None => resource.target == target,
        };
        match snapshot.owner_state(datacenter, kind, owner, &describes) {
            OwnerState::Held if self.trespassers.contains(&(kind, owner.to_owned())) => OwnerState::Moved,
            owner_state => owner_state,
        }
    }
}

/// Returns `None` if `body` must overwrite the stored entry, and else the `Synced` condition of its resource.
fn compare(
    datacenter: &ConsulDatacenter,
    resource: &Resource,
    body: &str,
    stored: &Stored,
) -> Option<Result<String, Problem>> {
    let is_equal = stored.body.as_deref() == Some(body);
    let is_ours = match &stored.source {
        Some(source) => *source == datacenter.spec.datacenter,
        None => resource.status.was_stored_in(datacenter),
    };
    if is_equal && stored.owner_in(datacenter) == Some(&resource.id()) {
        return Some(Ok(stored_in(datacenter)));
    }
    // A user can make the spec equal, but not what a wildcard or a Service adds to it.
    if is_ours || resource.migrates && (is_equal || stored.body.as_deref() == resource.body()) {
        return None;
    }
    let writer =
        stored.source.as_ref().map_or_else(|| "through the API".to_owned(), |it| format!("by datacenter {it}"));
    let entry = format!("the {} entry {:?} was written {writer}", resource.kind.entry_kind()?, stored.name);
    Some(match (is_equal, resource.migrates) {
        (true, _) => Ok(format!("{entry} and is equal; to manage it, set the annotation {MIGRATE_ENTRY}: \"true\"")),
        (false, true) => {
            let message = format!("{entry} and differs: make the spec equal to it (see 'lictor config read')");
            Err(Problem::new(Reason::MigrationFailedError, message))
        }
        (false, false) => {
            let fix = format!("delete it, or make the spec equal and set the annotation {MIGRATE_ENTRY}: \"true\"");
            Err(Problem::new(Reason::ExternallyManagedConfigError, format!("{entry} and differs: {fix}")))
        }
    })
}
