//! The job that syncs config entries: reads them, carries out the plan, and reports.
//!
//! Entries depend on each other, as a router does on its service's protocol. A pass that changed anything is followed
//! by another, which retries what the servers refused, so the order of applying does not matter.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use lictor_client::encode_path;
use lictor_crds::policy::Kind;
use lictor_runtime::transport::Boxed;
use serde_json::value::RawValue;

use super::authorize::depends_on_owner;
use super::enforcement::SharedSurvey;
use super::owners::OwnerLookup;
use super::pass::{Job, Pass, Progress, split_rejection};
use super::plan::{self, Delete, ENTRY_KINDS, Plan, Stored};
use super::resource::Problem;
use super::status::{Outcome, stored_in};
use crate::controllers::ReconcileError;
use crate::servers::{Request, ServerError, decode};

/// Maximum writes per pass, so that a backlog delays no deletion.
const WRITES_MAX: usize = 25;

/// The job, with what it remembers between passes.
pub(super) struct Entries {
    cache: EntryCache,
    owners: OwnerLookup,
    attempts: Attempts,
    survey: SharedSurvey,
}

/// The entries as last read. Hashes of their JSON spare parsing those that did not change.
#[derive(Default)]
struct EntryCache {
    entries: plan::Entries,
    /// The hash of each kind's list, and the name for the hash of each entry.
    hashes: BTreeMap<Kind, (u64, BTreeMap<u64, String>)>,
}

/// The steps that were attempted and are still planned, usually because the servers refused them.
#[derive(Default)]
struct Attempts {
    /// Numbers the attempts, so that refused writes are retried in turn and after new ones.
    count: u64,
    writes: BTreeMap<(Kind, String), u64>,
    deletes: BTreeMap<(Kind, String), Problem>,
}

impl Job for Entries {
    fn name(&self) -> &'static str {
        "config entries"
    }

    fn kinds(&self) -> &'static [Kind] {
        ENTRY_KINDS
    }

    fn interval(&self) -> Duration {
        // Leaves a pass two seconds to repair drift within five.
        Duration::from_secs(3)
    }

    fn run<'a>(&'a mut self, pass: &'a Pass<'a>) -> Boxed<'a, Result<Progress, ReconcileError>> {
        Box::pin(self.sync(pass))
    }
}

impl Entries {
    pub(super) fn new(survey: SharedSurvey) -> Self {
        Self { cache: EntryCache::default(), owners: OwnerLookup::default(), attempts: Attempts::default(), survey }
    }

    async fn sync(&mut self, pass: &Pass<'_>) -> Result<Progress, ReconcileError> {
        let Pass { snapshot, datacenter, servers, reporter } = *pass;
        self.cache.read(pass).await?;
        let restricted = snapshot.resources_of(datacenter, ENTRY_KINDS).filter(|it| depends_on_owner(datacenter, it));
        let names = restricted.map(|resource| resource.target.as_str()).collect();
        let owners = self.owners.owners(datacenter, servers, names).await?;
        let mut plan = plan::plan(snapshot, datacenter, &self.cache.entries, &owners);

        let is_deleted = self.attempts.delete(pass, &mut plan).await?;
        let (mut outcomes, has_more) = self.attempts.write(pass, &mut plan).await?;
        outcomes.extend(plan.settled.into_iter().map(|(resource, synced)| Outcome::new(resource, synced)));
        let survey = self.survey.get();
        for outcome in outcomes.iter_mut().filter(|outcome| outcome.synced.is_ok()) {
            outcome.enforced = survey.enforcement(outcome.resource);
        }
        let reported = reporter.report(outcomes).await;
        Ok(if is_deleted || has_more { Progress::More } else { reported })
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
        let before = std::mem::take(&mut self.deletes);
        for Delete { kind, target, stored, owner, owner_state } in &plan.deletes {
            let key = (*kind, (*target).to_owned());
            // Another resource takes the entry over without a gap, unless the servers refuse its version.
            let successor = plan.writes.iter().position(|(it, _)| (it.kind, it.target.as_str()) == (*kind, target));
            if successor.is_some() && !self.writes.contains_key(&key)
                || !pass.may_delete(*kind, owner, *owner_state).await?
            {
                continue;
            }
            let entry_kind = kind.entry_kind().unwrap_or_default();
            let path = format!("/v1/config/{entry_kind}/{}", encode_path(&stored.name));
            match split_rejection(pass.servers.delete(&path, &[("cas", &stored.modify_index.to_string())]).await)? {
                Ok(false) => {}
                Ok(true) => {
                    tracing::info!(kind = entry_kind, name = stored.name, owner, "deleted config entry");
                    is_deleted = true;
                    if let Some(at) = successor {
                        plan.writes[at].1 = 0;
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
        let before = std::mem::take(&mut self.writes);
        let keys = plan.writes.iter().map(|(resource, _)| (resource.kind, resource.target.clone()));
        self.writes = keys.filter_map(|key| before.get(&key).map(|attempt| (key, *attempt))).collect();
        plan.writes.sort_by_cached_key(|(it, _)| self.writes.get(&(it.kind, it.target.clone())).copied());
        let (mut outcomes, mut has_more) = (Vec::new(), false);
        for (resource, cas) in plan.writes.iter().take(WRITES_MAX) {
            let (key, request) = ((resource.kind, resource.target.clone()), plan::request(pass.datacenter, resource));
            let result = split_rejection(pass.servers.put("/v1/config", &[("cas", &cas.to_string())], &request).await)?;
            self.count += 1;
            // A repeated write is no progress, even if it succeeds: another writer may undo it each time.
            has_more |= self.writes.insert(key, self.count).is_none();
            match result {
                // The entry changed since it was read.
                Ok(applied) if applied != true => {}
                Ok(_) => {
                    tracing::info!(kind = resource.kind.name(), resource = resource.id(), "wrote config entry");
                    outcomes
                        .push(Outcome { is_written: true, ..Outcome::new(resource, Ok(stored_in(pass.datacenter))) });
                }
                Err(problem) => outcomes.push(Outcome::new(resource, Err(problem))),
            }
        }
        Ok((outcomes, has_more))
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    hasher.finish()
}
