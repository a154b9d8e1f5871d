//! The job that syncs config entries: reads them, carries out the plan, and reports.
//!
//! Entries depend on each other, as a router does on its service's protocol. A pass that changed anything is followed
//! by another, which retries what the servers refused, so the order of applying does not matter.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use lictor_client::encode_path;
use lictor_crds::policy::{AUDIT, INTENTIONS_MODE, Kind, MTLS_MODE, PERMISSIVE};
use lictor_crds::v1alpha1::{ConsulDatacenter, Naming, Profile};
use lictor_runtime::transport::Boxed;
use lictor_types::namespace_wildcard;
use lictor_types::namespaced::join;
use serde_json::value::RawValue;
use tokio::time::Instant;

use super::annotated;
use super::authorize::{Owners, depends_on_owner, is_outside};
use super::bypass::Bypasses;
use super::effect::{self, Evidence, needs_mesh};
use super::enforcement::SharedSurvey;
use super::outdated_crd;
use super::owners::OwnerLookup;
use super::pass::{Job, Pass, Progress, split_rejection};
use super::permissive::{self, Basis, Permissive};
use super::plan::{self, Delete, ENTRY_KINDS, Entry, Inputs, Origin, Plan, Write};
use super::protocols::{self, Protocols};
use super::references::KnownServices;
use super::registrations;
use super::resource::{Problem, Resource};
use super::status::{Outcome, stored_in};
use super::stored::{self, Stored};
use super::wildcards;
use super::workloads::{WorkloadChanges, Workloads};
use crate::controllers::ReconcileError;
use crate::k8s::cache::{CachedService, Caches, Demand, PolicyPart};
use crate::servers::{Request, ServerError, User, decode};

/// Maximum writes per pass, so that a backlog delays no deletion.
const WRITES_MAX: usize = 25;
/// How long the servers may refuse a restriction before what it guards is closed. One `kubectl apply` may bring the
/// protocol that it needs a moment later.
const CLOSING_DELAY: Duration = Duration::from_secs(5);

/// The job, with what it remembers between passes.
pub(super) struct Entries {
    cache: EntryCache,
    owners: OwnerLookup,
    attempts: Attempts,
    survey: SharedSurvey,
    caches: Caches,
    changes: WorkloadChanges,
    workloads: Workloads,
    /// Whether `workloads` has taken over the services of the entries that an earlier leader expanded.
    is_resumed: bool,
    /// Whether entries depend on pods and Services. `Enforced` alone can wait for the next interval.
    follows_workloads: bool,
    /// Held while `Enforced` depends on the pods behind Services.
    slices: Option<Demand>,
    /// Whether the last pass has left nothing that another one could achieve.
    is_synced: bool,
}

/// The entries as last read. Hashes of their JSON spare parsing those that did not change.
#[derive(Default)]
struct EntryCache {
    entries: stored::Entries,
    /// The hash of each kind's list, and the name for the hash of each entry.
    hashes: BTreeMap<Kind, (u64, BTreeMap<u64, String>)>,
}

/// The steps that were attempted and are still planned, usually because the servers refused them.
#[derive(Default)]
struct Attempts {
    /// Numbers the attempts, so that refused writes are retried in turn and after new ones.
    count: u64,
    writes: BTreeMap<(Kind, String), Attempt>,
    deletes: BTreeMap<(Kind, String), Problem>,
    /// Whether an entry changed between the last pass's read and its deletion.
    has_outdated_delete: bool,
}

struct Attempt {
    number: u64,
    /// The hash of the entry.
    entry: u64,
    /// When this entry was first attempted.
    since: Instant,
    /// Whether the servers accepted the entry the last time.
    is_accepted: bool,
    /// Whether another attempt would change nothing: the servers refuse the entry and what it guards is closed, or
    /// another writer undoes it.
    is_final: bool,
}

impl Job for Entries {
    fn name(&self) -> &'static str {
        "config entries"
    }

    fn kinds(&self) -> &'static [Kind] {
        ENTRY_KINDS
    }

    fn changed(&mut self) -> Boxed<'_, ()> {
        if self.follows_workloads { Box::pin(self.changes.next()) } else { Box::pin(std::future::pending()) }
    }

    fn interval(&self) -> Duration {
        // Leaves a pass two seconds to repair drift within five.
        Duration::from_secs(3)
    }

    fn synced_part(&self) -> Option<PolicyPart> {
        self.is_synced.then_some(PolicyPart::Entries)
    }

    fn run<'a>(&'a mut self, pass: &'a Pass<'a>) -> Boxed<'a, Result<Progress, ReconcileError>> {
        Box::pin(self.sync(pass))
    }
}

impl Entries {
    pub(super) fn new(survey: SharedSurvey, caches: &Caches) -> Self {
        Self {
            cache: EntryCache::default(),
            owners: OwnerLookup::default(),
            attempts: Attempts::default(),
            survey,
            caches: caches.clone(),
            changes: WorkloadChanges::new(caches),
            workloads: Workloads::default(),
            is_resumed: false,
            follows_workloads: false,
            slices: None,
            is_synced: false,
        }
    }

    async fn sync(&mut self, pass: &Pass<'_>) -> Result<Progress, ReconcileError> {
        let Pass { snapshot, datacenter, reporter, .. } = *pass;
        self.is_synced = false;
        if snapshot.prunes_ports {
            let regarding = kube::Resource::object_ref(datacenter, &());
            reporter.events.warning(&regarding, outdated_crd::REASON, outdated_crd::DROPS_PORTS).await;
        }

        let is_namespaced = datacenter.spec.naming() == Naming::Namespaced;
        let reads_ports = datacenter.spec.profile == Profile::Kubernetes;
        let audited = annotated::namespaces(snapshot, datacenter, INTENTIONS_MODE, AUDIT);
        let permissive = annotated::namespaces(snapshot, datacenter, MTLS_MODE, PERMISSIVE);
        self.follows_workloads = is_namespaced || reads_ports || !audited.is_empty() || !permissive.is_empty();
        self.cache.read(pass).await?;
        let survey = self.survey.get();
        let others = survey.services().cloned().chain(self.resumed_services(datacenter));
        let has_workloads = self.workloads.update(&self.caches, snapshot, datacenter, others).is_some();
        if self.follows_workloads && !has_workloads {
            // An empty cache would delete every entry that comes from a wildcard, a Service or an annotation.
            return Ok(Progress::Done);
        }
        self.is_resumed = has_workloads && self.cache.entries.contains_key(&Kind::ServiceIntentions);
        let mut services: BTreeSet<_> = self.workloads.mesh_services().map(|(name, _)| name.clone()).collect();
        let owners = self.read_owners(pass, &services).await?;
        services.retain(|name| !is_outside(&owners, name));
        let protocols = if reads_ports {
            protocols::declared(&self.workloads, &owners, |namespace| snapshot.has_member(datacenter, namespace))
        } else {
            Protocols::new()
        };
        let audited = &annotated::services(&audited, &self.workloads, &owners);
        let permissive = &self.permissive(pass, &permissive, &owners).await?;
        let stores_wildcards = is_namespaced && self.may_store_wildcards(pass).await?;
        let (entries, owners, services, protocols) = (&self.cache.entries, &owners, &services, &protocols);
        let mut plan = plan::plan(Inputs {
            snapshot,
            datacenter,
            entries,
            owners,
            services,
            protocols,
            audited,
            permissive,
            stores_wildcards,
        });

        let is_deleted = self.attempts.delete(pass, &mut plan).await?;
        let (mut outcomes, has_more) = self.attempts.write(pass, &mut plan).await?;
        self.is_synced = !is_deleted && !has_more && self.attempts.are_final();
        outcomes.extend(plan.settled.into_iter().map(|(resource, synced)| Outcome::new(resource, synced)));
        let needs_slices = snapshot.resources_of(datacenter, ENTRY_KINDS).any(|resource| needs_mesh(resource));
        self.slices = needs_slices.then(|| self.slices.take().unwrap_or_else(|| self.caches.slices.demand()));
        let slices = self.caches.slices.listed().filter(|_| needs_slices && has_workloads);
        let pods = self.caches.pods.all();
        let bypasses = slices.map(|slices| Bypasses::find(&self.workloads, &pods, &slices, entries));
        let services = KnownServices {
            namespaces: &snapshot.namespaces,
            workloads: &self.workloads,
            pods: &pods,
            entries,
            catalog: &BTreeSet::new(),
        };
        let evidence = Evidence { survey: &survey, owners, bypasses: bypasses.as_ref(), services, has_workloads };
        effect::assess(pass, evidence, &mut outcomes).await;

        let reported = reporter.report(outcomes).await;
        Ok(if is_deleted || has_more { Progress::More } else { reported })
    }

    /// The owners of the names that a resource, a Service's port, audit mode or a wildcard would write an entry for.
    async fn read_owners(&mut self, pass: &Pass<'_>, services: &BTreeSet<String>) -> Result<Owners, ServerError> {
        let Pass { snapshot, datacenter, servers, .. } = *pass;
        let restricted = snapshot.resources_of(datacenter, ENTRY_KINDS).filter(|it| depends_on_owner(datacenter, it));
        let declaring = self.workloads.services().filter(|_| self.workloads.is_namespaced());
        let declaring: Vec<_> = declaring.map(|service| join(&service.namespace, &service.name)).collect();
        let followed = services.iter().chain(&declaring).filter(|_| self.follows_workloads);
        let mut names: BTreeSet<_> = restricted.map(|it| &it.target).chain(followed).map(String::as_str).collect();
        if self.workloads.is_namespaced() {
            // What an earlier release has registered gets its meta only in the next pass of that job.
            for resource in snapshot.resources_of(datacenter, &[Kind::Registration]) {
                names.remove(registrations::assigned_name(resource).unwrap_or_default().as_str());
            }
        }
        self.owners.owners(datacenter, servers, names).await
    }

    /// Whether the servers get `NAMESPACE_*` as it is. A federation does not: its datacenters are upgraded separately, and
    /// each knows only its own names.
    async fn may_store_wildcards(&self, pass: &Pass<'_>) -> Result<bool, ServerError> {
        let kind = Kind::ServiceIntentions;
        let stored = self.cache.entries.get(&kind).filter(|_| pass.datacenter.spec.federation.secondaries.is_empty());
        let Some(stored) = stored else { return Ok(false) };
        if stored.values().any(|entry| entry.may_have_patterns) {
            return Ok(true);
        }
        let has_wildcard = |resource: &Resource| {
            let body = resource.body().or_else(|| resource.salvaged.as_ref()?.body());
            resource.kind == kind && body.is_some_and(wildcards::may_occur_in)
        };
        if !pass.snapshot.resources_of(pass.datacenter, ENTRY_KINDS).any(|it| has_wildcard(it)) {
            return Ok(false);
        }
        all_servers_have(pass, namespace_wildcard::FEATURE).await
    }

    /// The services that the annotation of `namespaces` makes permissive. If it cannot, an Event says why.
    async fn permissive(
        &self,
        pass: &Pass<'_>,
        namespaces: &BTreeSet<&str>,
        owners: &Owners,
    ) -> Result<Permissive, ServerError> {
        if namespaces.is_empty() {
            return Ok(Permissive::none());
        }

        let obstacle = match permissive::obstacle(pass.snapshot, pass.datacenter) {
            Some(obstacle) => obstacle,
            None => match self.permissive_basis(pass).await? {
                Some(basis) => {
                    return Ok(Permissive {
                        services: annotated::services(namespaces, &self.workloads, owners),
                        basis,
                    });
                }
                None => format!(
                    "in a federation, and while a server is down or older than 0.7.0, it needs a Mesh with {}: true",
                    permissive::MESH_FIELD
                ),
            },
        };

        let namespaces = Vec::from_iter(namespaces.iter().copied()).join(", ");
        let note =
            format!("the annotation {MTLS_MODE}: {PERMISSIVE} has no effect: {obstacle}; namespaces: {namespaces}");
        let regarding = kube::Resource::object_ref(pass.datacenter, &());
        pass.reporter.events.warning(&regarding, permissive::NOT_APPLIED, &note).await;
        Ok(Permissive::none())
    }

    /// How the servers can be made to accept a permissive entry.
    async fn permissive_basis(&self, pass: &Pass<'_>) -> Result<Option<Basis>, ServerError> {
        // A secondary replicates the entry while it may have servers of two releases, which would apply it differently.
        let federation = &pass.datacenter.spec.federation;
        let is_federated = federation.primary.is_some() || !federation.secondaries.is_empty();

        if permissive::has_exempt_entry(&self.cache.entries)
            || !is_federated && all_servers_have(pass, lictor_types::permissive::FEATURE).await?
        {
            return Ok(Some(Basis::Exempt));
        }
        Ok(permissive::is_allowed_by_mesh(&self.cache.entries).then_some(Basis::Mesh))
    }

    /// The services in the stored expansions, once: their pods may be restarting while the leader changes.
    fn resumed_services(&self, datacenter: &ConsulDatacenter) -> Vec<String> {
        let stored = self.cache.entries.get(&Kind::ServiceIntentions).filter(|_| !self.is_resumed);
        let own = stored.into_iter().flat_map(BTreeMap::values).filter(|it| it.owner_in(datacenter).is_some());
        let bodies = own.filter_map(|stored| stored.body.as_deref()).filter(|body| wildcards::may_occur_in(body));
        bodies.flat_map(wildcards::expanded_services).collect()
    }
}

impl EntryCache {
    async fn read(&mut self, pass: &Pass<'_>) -> Result<(), ServerError> {
        for kind in ENTRY_KINDS {
            if !pass.snapshot.manages(pass.datacenter, *kind) {
                self.entries.remove(kind);
                self.hashes.remove(kind);
                continue;
            }
            let path = format!("/v1/config/{}", kind.entry_kind().unwrap_or_default());
            let list = pass.servers.send(Request::get(&path, &[])).await?.body;
            let list_hash = hash(&list);
            if self.hashes.get(kind).is_some_and(|(cached, _)| *cached == list_hash) {
                continue;
            }
            let (_, mut old_names) = self.hashes.remove(kind).unwrap_or_default();
            let mut old = self.entries.remove(kind).unwrap_or_default();
            let (mut names, mut entries) = (BTreeMap::new(), BTreeMap::new());
            for entry in decode::<Option<Vec<&RawValue>>>(&path, &list)?.unwrap_or_default() {
                let entry = entry.get().as_bytes();
                let entry_hash = hash(entry);
                let stored = match old_names.remove(&entry_hash).and_then(|name| old.remove(&name)) {
                    Some(stored) => stored,
                    None => Stored::parse(*kind, &decode(&path, entry)?),
                };
                names.insert(entry_hash, stored.name.to_ascii_lowercase());
                entries.insert(stored.name.to_ascii_lowercase(), stored);
            }
            self.entries.insert(*kind, entries);
            self.hashes.insert(*kind, (list_hash, names));
        }
        Ok(())
    }
}

impl Attempts {
    /// Carries out the deletions, and returns whether any succeeded.
    async fn delete(&mut self, pass: &Pass<'_>, plan: &mut Plan<'_>) -> Result<bool, ReconcileError> {
        let mut is_deleted = false;
        self.has_outdated_delete = false;
        let before = std::mem::take(&mut self.deletes);
        for Delete { kind, target, stored, owner, owner_state } in &plan.deletes {
            let key = (*kind, (*target).to_owned());
            // Another resource takes the entry over without a gap, unless the servers refuse its version.
            let successor = plan.writes.iter().position(|it| (it.kind, it.target) == (*kind, target));
            let is_untried = successor.is_some_and(|at| !self.has_tried(&plan.writes[at]));
            let derived = successor.filter(|at| !matches!(plan.writes[*at].origin, Origin::Resource(_)));
            if is_untried && derived.is_none() {
                continue;
            }
            if !pass.may_delete(*kind, owner, *owner_state).await? {
                // A wildcard or a Service must not replace the entry of a resource that the cache merely lacks.
                if let Some(at) = derived {
                    plan.writes.remove(at);
                }
                continue;
            }
            if is_untried {
                continue;
            }
            let entry_kind = kind.entry_kind().unwrap_or_default();
            let path = format!("/v1/config/{entry_kind}/{}", encode_path(&stored.name));
            let user = pass.user_of_deletion(*kind, owner).await;
            let cas = stored.modify_index.to_string();
            match split_rejection(pass.servers.delete(&path, &user.query(&[("cas", &cas)])).await)? {
                Ok(false) => self.has_outdated_delete = true,
                Ok(true) => {
                    tracing::info!(kind = entry_kind, name = stored.name, owner, "deleted config entry");
                    is_deleted = true;
                    if let Some(at) = successor {
                        plan.writes[at].cas = 0;
                    }
                }
                Err(problem) => {
                    if before.get(&key) != Some(&problem) {
                        let (name, error) = (&stored.name, &problem.message);
                        tracing::warn!(
                            kind = entry_kind,
                            name,
                            owner,
                            error,
                            "failed to delete config entry; retrying"
                        );
                    }
                    self.deletes.insert(key, problem);
                }
            }
        }
        Ok(is_deleted)
    }

    /// Carries out the next writes. Returns their outcomes, and whether another pass can make progress.
    async fn write<'a>(
        &mut self,
        pass: &Pass<'_>,
        plan: &mut Plan<'a>,
    ) -> Result<(Vec<Outcome<'a>>, bool), ServerError> {
        let key = |write: &Write<'_>| (write.kind, write.target.to_owned());
        let planned: BTreeSet<_> = plan.writes.iter().map(key).collect();
        self.writes.retain(|key, _| planned.contains(key));
        plan.writes.sort_by_cached_key(|write| self.writes.get(&key(write)).map(|attempt| attempt.number));
        // A repeated write is no progress, even if it succeeds: another writer may undo it each time.
        let has_more = plan.writes.iter().any(|write| !self.has_tried(write));
        let mut outcomes = Vec::new();
        for (at, write) in plan.writes.iter().enumerate() {
            let mut result = None;
            if at < WRITES_MAX {
                let user = user_of(pass, write, &plan.deletes).await;
                result = self.attempt(pass, write, &user, &mut outcomes).await?;
            }
            // A wildcard is synced only once all its entries are.
            let is_wildcard = |(it, synced): &(&Resource, Result<String, Problem>)| {
                synced.is_ok() && write.wildcard.is_some_and(|wildcard| std::ptr::eq(*it, wildcard))
            };
            match (result, plan.settled.iter().position(is_wildcard)) {
                (None, Some(at)) => drop(plan.settled.remove(at)),
                (Some(Err(problem)), Some(at)) => plan.settled[at].1 = Err(problem),
                _ => {}
            }
        }
        Ok((outcomes, has_more))
    }

    /// Writes one entry, or what stands in for it if the servers refuse it. Returns the result of the last write.
    async fn attempt<'a>(
        &mut self,
        pass: &Pass<'_>,
        write: &Write<'a>,
        user: &User,
        outcomes: &mut Vec<Outcome<'a>>,
    ) -> Result<Option<Result<(), Problem>>, ServerError> {
        let key = (write.kind, write.target.to_owned());
        let is_new = !self.has_tried(write);
        let since = self.writes.get(&key).filter(|_| !is_new).map_or_else(Instant::now, |earlier| earlier.since);
        let was_accepted = !is_new && self.writes.get(&key).is_some_and(|earlier| earlier.is_accepted);
        self.count += 1;
        let attempt =
            Attempt { number: self.count, entry: hash(&write.entry), since, is_accepted: false, is_final: false };
        self.writes.insert(key.clone(), attempt);

        let mut own = put(pass, write, &write.entry, user).await?;
        let mut last = own.clone();
        // An entry that is newly accepted may be what a refused one depends on.
        let is_accepted = own == Some(Ok(()));
        let mut is_final = is_accepted && was_accepted;
        if let Some(Err(problem)) = &mut own {
            let closing =
                write.closing.as_ref().filter(|(_, is_stored)| *is_stored || since.elapsed() >= CLOSING_DELAY);
            let mut is_closed = closing.is_some_and(|(_, is_stored)| *is_stored);
            if let Some((closing, false)) = closing {
                let entry = Entry { body: closing.body.clone(), owner: write.entry.owner.clone() };
                last = put(pass, write, &entry, user).await?;
                is_closed = last == Some(Ok(()));
            } else if let Some(fallback) = &write.fallback {
                last = put(pass, write, fallback, user).await?;
            }

            if let Some((closing, _)) = closing.filter(|_| is_closed) {
                *problem = closing.explain(problem.clone());
            }
            is_final = last.is_some() && closing.is_some() == write.closing.is_some();
        }
        if let Some(attempt) = self.writes.get_mut(&key) {
            attempt.is_accepted = is_accepted;
            attempt.is_final = is_final;
        }

        match (&write.origin, own) {
            (Origin::Resource(resource), Some(result)) => {
                let synced = result.map(|()| stored_in(pass.datacenter));
                // A service that appears rewrites many entries, which is no news about their resources.
                let is_written = synced.is_ok() && write.fallback.is_none();
                outcomes.push(Outcome { is_written, ..Outcome::new(resource, synced) });
            }
            (Origin::Service(service), Some(Err(problem))) if is_new => warn(pass, service, &problem).await,
            _ => {}
        }
        Ok(last)
    }

    /// Whether the planned writes and deletions have achieved all that they can.
    fn are_final(&self) -> bool {
        !self.has_outdated_delete && self.writes.values().all(|attempt| attempt.is_final)
    }

    fn has_tried(&self, write: &Write<'_>) -> bool {
        self.writes.get(&(write.kind, write.target.to_owned())).is_some_and(|it| it.entry == hash(&write.entry))
    }
}

async fn all_servers_have(pass: &Pass<'_>, feature: &str) -> Result<bool, ServerError> {
    // Earlier releases lack the endpoint.
    let features = split_rejection(pass.servers.get::<BTreeSet<String>>("/v1/internal/features", &[]).await)?;
    Ok(features.is_ok_and(|features| features.contains(feature)))
}

/// The user whose change causes `write`.
async fn user_of(pass: &Pass<'_>, write: &Write<'_>, deletes: &[Delete<'_>]) -> User {
    let own = match write.origin {
        Origin::Resource(resource) => Some(resource),
        // Its annotation may have changed the audit mode.
        _ => pass.snapshot.resource(write.kind, &write.entry.owner).map(AsRef::as_ref),
    };
    let user = pass.user_of_write(&Vec::from_iter(own.into_iter().chain(write.wildcard))).await;
    // The write may replace the entry of a deleted resource.
    match deletes.iter().find(|it| it.kind == write.kind && it.target == write.target) {
        Some(replaced) if user.0.is_none() => pass.user_of_deletion(replaced.kind, replaced.owner).await,
        _ => user,
    }
}

/// Writes `entry` for the target of `write`. `None` if the stored entry has changed since it was read.
async fn put(
    pass: &Pass<'_>,
    write: &Write<'_>,
    entry: &Entry,
    user: &User,
) -> Result<Option<Result<(), Problem>>, ServerError> {
    let request = stored::request(pass.datacenter, write, entry);
    let cas = write.cas.to_string();
    Ok(match split_rejection(pass.servers.put("/v1/config", &user.query(&[("cas", &cas)]), &request).await)? {
        Ok(applied) if applied != true => None,
        Ok(_) => {
            tracing::info!(kind = write.kind.name(), name = write.target, resource = entry.owner, "wrote config entry");
            Some(Ok(()))
        }
        Err(problem) => Some(Err(problem)),
    })
}

/// A Service has no condition, so an Event reports that its protocol was refused.
async fn warn(pass: &Pass<'_>, service: &CachedService, problem: &Problem) {
    let reference = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Service".to_owned()),
        namespace: Some(service.namespace.clone()),
        name: Some(service.name.clone()),
        uid: Some(service.sync.uid.to_string()),
        ..ObjectReference::default()
    };
    let note = format!(
        "the protocol of its port is not applied until the routes and L7 intentions of the service agree with it: {}",
        problem.message
    );
    pass.reporter.events.warning(&reference, "ProtocolRefused", &note).await;
}

fn hash(value: &(impl Hash + ?Sized)) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
