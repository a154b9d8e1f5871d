//! The local services and checks, and their sync status with the catalog. Does no I/O; time is a parameter.
//!
//! Invariants
//! - A row is in sync only if the catalog has its current revision. A change during a sync leaves it out of sync.
//! - A removed row remains as a tombstone until the catalog has removed it too.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use lictor_config::CheckDefinition;
use lictor_config::reserved::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};
use lictor_types::{CheckId, CheckStatus, Credential, HealthCheck, NodeName, NodeService, ServiceId};
use tokio::time::Instant;

use super::alias::Alias;
use super::diff::Difference;
use super::unsynced::digest;

/// A local instance.
pub(super) struct ServiceEntry {
    pub(super) service: NodeService,
    pub(super) token: Credential,
    pub(super) in_sync: bool,
    pub(super) revision: u64,
}

/// A local check.
pub(super) struct CheckEntry {
    pub(super) check: HealthCheck,
    pub(super) definition: CheckDefinition,
    pub(super) token: Credential,
    /// Whether the check was registered through the API and is therefore persisted.
    pub(super) is_persisted: bool,
    pub(super) in_sync: bool,
    pub(super) revision: u64,
    /// When an output-only change is due to be synced.
    pub(super) deferred_until: Option<Instant>,
    /// Since when the check has been critical. `None` until it has a result, whatever its initial status.
    pub(super) critical_since: Option<Instant>,
    /// Whether the catalog rejected its last write. It then counts as in sync until the next comparison.
    is_rejected: bool,
    /// When the API last rejected an update that would have renewed its TTL.
    pub(super) renewal_rejected_at: Option<Instant>,
}

impl CheckEntry {
    /// Whether it is critical for a reason, and not only until its first result or because its renewals are rejected.
    fn has_failed(&self, id: &CheckId, now: Instant) -> bool {
        if let (Some(rejected_at), Some(ttl)) = (self.renewal_rejected_at, self.definition.ttl)
            && now.duration_since(rejected_at) < ttl
        {
            return false;
        }

        let is_maintenance = || id.as_str() == NODE_MAINTENANCE || id.as_str().starts_with(SERVICE_MAINTENANCE);

        self.check.status == CheckStatus::Critical && (self.critical_since.is_some() || is_maintenance())
    }
}

/// A tombstone: removed locally, but not yet from the catalog.
#[derive(Default)]
struct Gone {
    /// Its own token; anonymous when it had none.
    token: Credential,
    /// Whether the catalog rejected the removal. It is retried after the next full sync.
    refused: bool,
    /// The instance's checks, which the catalog removes with it.
    checks: Vec<CheckId>,
    /// Whether this agent had the entry, which otherwise only the catalog had.
    was_local: bool,
}

impl Gone {
    fn with(token: Credential) -> Self {
        Self { token, was_local: true, ..Self::default() }
    }
}

/// A pending catalog write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Job {
    /// The node itself.
    Node(u64),
    /// An instance, with those of its checks that share its token.
    Service(ServiceId, u64, Vec<(CheckId, u64)>),
    /// Checks that share a token.
    Checks(Vec<(CheckId, u64)>),
    /// The removal of an instance.
    ServiceGone(ServiceId),
    /// The removal of a check.
    CheckGone(CheckId),
}

/// Describes the job for log messages.
impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(_) => f.write_str("node info"),
            Self::Service(id, ..) => write!(f, "service {id}"),
            Self::Checks(checks) => {
                let ids: Vec<&str> = checks.iter().map(|(id, _)| id.as_str()).collect();
                write!(f, "check {}", ids.join(", "))
            }
            Self::ServiceGone(id) => write!(f, "removal of service {id}"),
            Self::CheckGone(id) => write!(f, "removal of check {id}"),
        }
    }
}

/// Maximum checks per catalog write.
const BATCH_MAX: usize = 64;

impl Job {
    /// Adjacent jobs of one stage are independent. A job may depend on an earlier one of another stage.
    pub(super) fn stage(&self) -> u8 {
        match self {
            Self::Node(_) => 0,
            Self::Service(..) | Self::ServiceGone(_) | Self::CheckGone(_) => 1,
            Self::Checks(_) => 2,
        }
    }

    /// Splits a denied batch into single checks, so that one forbidden check does not block the others.
    pub(super) fn pieces(&self) -> Vec<Self> {
        match self {
            Self::Checks(checks) if checks.len() > 1 => {
                checks.iter().map(|check| Self::Checks(vec![check.clone()])).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// All rows.
#[derive(Default)]
pub(super) struct LocalState {
    pub(super) node_in_sync: bool,
    /// Whether the last comparison found no node in the catalog, and none was written since.
    pub(super) is_node_absent: bool,
    /// Whether the catalog has ever rejected a job, whose entries then count as synced until the next comparison.
    pub(super) has_been_refused: bool,
    node_revision: u64,
    pub(super) services: BTreeMap<ServiceId, ServiceEntry>,
    pub(super) checks: BTreeMap<CheckId, CheckEntry>,
    gone_services: BTreeMap<ServiceId, Gone>,
    gone_checks: BTreeMap<CheckId, Gone>,
    revisions: u64,
}

impl LocalState {
    fn revision(&mut self) -> u64 {
        self.revisions += 1;
        self.revisions
    }

    /// Marks the node as out of sync.
    pub(super) fn node_changed(&mut self) {
        self.node_revision = self.revision();
        self.node_in_sync = false;
    }

    /// Adds or replaces an instance.
    pub(super) fn put_service(&mut self, id: ServiceId, service: NodeService, token: Credential) {
        if let Some(gone) = self.gone_services.remove(&id) {
            // The instance's pending removal is cancelled, so its old checks need their own tombstones.
            let checks = gone.checks.into_iter().filter(|check| !self.checks.contains_key(check));
            self.gone_checks.extend(checks.map(|check| (check, Gone::with(gone.token.clone()))));
        }
        let revision = self.revision();
        for entry in self.checks.values_mut().filter(|entry| entry.check.service_id == id.as_str()) {
            service.name.as_str().clone_into(&mut entry.check.service_name);
            entry.check.service_tags.clone_from(&service.tags);
        }
        self.services.insert(id, ServiceEntry { service, token, in_sync: false, revision });
    }

    /// Adds or replaces a check. As in Consul, an existing check keeps its status and output; the definition's status
    /// is only the initial one.
    pub(super) fn put_check(
        &mut self,
        node: &NodeName,
        mut check: HealthCheck,
        definition: CheckDefinition,
        token: Credential,
        is_persisted: bool,
    ) {
        let Some(id) = check.check_id.clone() else { return };
        self.gone_checks.remove(&id);
        check.node = Some(node.clone());
        if let Some(service) = self.service_of(&check) {
            service.service.name.as_str().clone_into(&mut check.service_name);
            check.service_tags.clone_from(&service.service.tags);
        }
        let before = self.checks.get(&id);
        // Keep the exposed port until the proxy sees the change and re-evaluates it.
        let exposed = before.map(|before| &before.check).filter(|before| before.service_id == check.service_id);
        check.exposed_port = exposed.map_or(0, |before| before.exposed_port);
        if let Some(before) = before {
            check.status = before.check.status;
            check.output.clone_from(&before.check.output);
        }
        let revision = self.revision();
        let entry = CheckEntry {
            check,
            definition,
            token,
            is_persisted,
            in_sync: false,
            revision,
            deferred_until: None,
            critical_since: None,
            is_rejected: false,
            renewal_rejected_at: None,
        };
        self.checks.insert(id, entry);
    }

    /// Sets the exposed ports of these checks; 0 means not exposed.
    pub(super) fn set_exposed_ports(&mut self, ports: &BTreeMap<CheckId, u16>) {
        let revision = self.revision();
        for (id, port) in ports {
            if let Some(entry) = self.checks.get_mut(id) {
                entry.check.exposed_port = *port;
                (entry.in_sync, entry.revision) = (false, revision);
            }
        }
    }

    fn service_of(&self, check: &HealthCheck) -> Option<&ServiceEntry> {
        self.services.get(&check.service_id.parse::<ServiceId>().ok()?)
    }

    /// Removes an instance and its checks, and returns the checks' ids.
    pub(super) fn remove_service(&mut self, id: &ServiceId) -> Option<Vec<CheckId>> {
        // If it is a proxy, its checks are no longer exposed.
        let open = self.checks_behind(id).filter(|(_, entry)| entry.check.exposed_port != 0);
        let closed: BTreeMap<CheckId, u16> = open.map(|(check, _)| (check.clone(), 0)).collect();
        self.set_exposed_ports(&closed);
        let entry = self.services.remove(id)?;
        let of_it = self.checks.iter().filter(|(_, entry)| entry.check.service_id == id.as_str());
        let checks: Vec<CheckId> = of_it.map(|(check, _)| check.clone()).collect();
        for check in &checks {
            // The catalog removes them with the instance.
            self.checks.remove(check);
        }
        self.gone_services.insert(id.clone(), Gone { checks: checks.clone(), ..Gone::with(entry.token) });
        Some(checks)
    }

    /// Removes a check and returns whether it existed.
    pub(super) fn remove_check(&mut self, id: &CheckId) -> bool {
        let Some(entry) = self.checks.remove(id) else { return false };
        self.gone_checks.insert(id.clone(), Gone::with(entry.token));
        true
    }

    /// Records a check result. An output-only change is synced after `defer`. Returns whether anything changed, and
    /// whether the status did.
    pub(super) fn observe(
        &mut self,
        id: &CheckId,
        status: CheckStatus,
        output: &str,
        now: Instant,
        defer: Duration,
    ) -> (bool, bool) {
        let revision = self.revision();
        let Some(entry) = self.checks.get_mut(id) else { return (false, false) };
        entry.critical_since = (status == CheckStatus::Critical).then(|| entry.critical_since.unwrap_or(now));
        let status_changed = entry.check.status != status;
        if !status_changed && entry.check.output == output {
            return (false, false);
        }
        entry.check.status = status;
        output.clone_into(&mut entry.check.output);
        entry.revision = revision;
        if status_changed || defer.is_zero() {
            entry.in_sync = false;
            entry.deferred_until = None;
        } else if entry.in_sync && entry.deferred_until.is_none() {
            entry.deferred_until = Some(now + defer);
        }
        (true, status_changed)
    }

    /// Restores a result from before a restart. The critical timer starts only at the next critical result, because a
    /// healthy service has not had time to report yet.
    pub(super) fn restore(&mut self, id: &CheckId, status: CheckStatus, output: &str, now: Instant) {
        self.observe(id, status, output, now, Duration::ZERO);
        if let Some(entry) = self.checks.get_mut(id) {
            entry.critical_since = None;
        }
    }

    /// Returns the pending catalog writes, in the order in which their stages must run.
    pub(super) fn pending(&self, now: Instant) -> Vec<Job> {
        let mut jobs = Vec::new();
        if !self.node_in_sync {
            jobs.push(Job::Node(self.node_revision));
        }
        let due = |entry: &CheckEntry| !entry.in_sync || entry.deferred_until.is_some_and(|at| at <= now);

        // A new instance on a failing node would otherwise be passing until the node's check arrives.
        let has_services = self.services.values().any(|entry| !entry.in_sync);
        let precedes_services = |entry: &CheckEntry| {
            has_services && entry.check.service_id.is_empty() && entry.check.status != CheckStatus::Passing
        };
        jobs.extend(self.check_jobs(|_, entry| due(entry) && precedes_services(entry)));

        let mut with_service = BTreeSet::new();
        for (id, entry) in self.services.iter().filter(|(_, entry)| !entry.in_sync) {
            let checks = self
                .checks
                .iter()
                .filter(|(_, check)| due(check) && check.check.service_id == id.as_str() && check.token == entry.token);
            let checks: Vec<(CheckId, u64)> = checks.map(|(check, entry)| (check.clone(), entry.revision)).collect();
            with_service.extend(checks.iter().map(|(check, _)| check.clone()));
            jobs.push(Job::Service(id.clone(), entry.revision, checks));
        }
        jobs.extend(pending_removals(&self.gone_services).map(Job::ServiceGone));
        jobs.extend(pending_removals(&self.gone_checks).map(Job::CheckGone));

        jobs.extend(self.check_jobs(|id, entry| due(entry) && !precedes_services(entry) && !with_service.contains(id)));
        jobs
    }

    /// Returns the writes of the selected checks, in batches with one token each.
    fn check_jobs(&self, is_selected: impl Fn(&CheckId, &CheckEntry) -> bool) -> Vec<Job> {
        let mut by_token: BTreeMap<&str, Vec<(CheckId, u64)>> = BTreeMap::new();
        for (id, entry) in self.checks.iter().filter(|(id, entry)| is_selected(id, entry)) {
            by_token.entry(&self.token_of_check(entry).secret).or_default().push((id.clone(), entry.revision));
        }

        let batches = by_token.values().flat_map(|checks| checks.chunks(BATCH_MAX));
        batches.map(|batch| Job::Checks(batch.to_vec())).collect()
    }

    /// Returns the token that syncs a check: its own, else its instance's.
    pub(super) fn token_of_check<'r>(&'r self, entry: &'r CheckEntry) -> &'r Credential {
        match self.service_of(&entry.check) {
            Some(service) if entry.token.is_anonymous() => &service.token,
            _ => &entry.token,
        }
    }

    /// When the next deferred output is due.
    pub(super) fn next_deferred(&self) -> Option<Instant> {
        self.checks.values().filter_map(|entry| entry.deferred_until).min()
    }

    /// Returns the token of a removed row; anonymous if it had none.
    pub(super) fn token_of_gone(&self, job: &Job) -> Credential {
        match job {
            Job::ServiceGone(id) => self.gone_services.get(id),
            Job::CheckGone(id) => self.gone_checks.get(id),
            Job::Node(_) | Job::Service(..) | Job::Checks(_) => None,
        }
        .map(|gone| gone.token.clone())
        .unwrap_or_default()
    }

    /// Records that the catalog rejected `job`. It is not retried until the next full sync.
    pub(super) fn refused(&mut self, job: &Job) {
        self.has_been_refused = true;
        let gone = match job {
            Job::ServiceGone(id) => self.gone_services.get_mut(id),
            Job::CheckGone(id) => self.gone_checks.get_mut(id),
            Job::Node(_) => return self.mark_synced(job),
            Job::Service(_, _, checks) | Job::Checks(checks) => {
                self.mark_synced(job);
                for (id, _) in checks {
                    if let Some(entry) = self.checks.get_mut(id) {
                        entry.is_rejected = true;
                    }
                }
                return;
            }
        };

        if let Some(gone) = gone {
            gone.refused = true;
        }
    }

    /// The digests of the instances that have failed or were removed here, while the catalog may still serve them. A
    /// failed node check counts as the instance with the empty ID.
    pub(super) fn unsynced_failures(&self, now: Instant) -> BTreeSet<String> {
        let unsynced = self.checks.iter().filter(|(_, entry)| !entry.in_sync || entry.is_rejected);
        let failed = unsynced.filter(|(id, entry)| entry.has_failed(id, now) && !self.is_unfounded_alias(entry, now));
        let failed = failed.map(|(_, entry)| &*entry.check.service_id);
        let removed = self.gone_services.iter().filter(|(_, gone)| gone.was_local).map(|(id, _)| id.as_str());

        failed.chain(removed).map(digest).collect()
    }

    /// Whether `entry` is an alias check whose target is not known to have failed.
    fn is_unfounded_alias(&self, entry: &CheckEntry, now: Instant) -> bool {
        let Some(alias) = entry.check.node.as_ref().and_then(|node| Alias::of(&entry.definition, node)) else {
            return false;
        };
        // The health of another node is read from the catalog, which fails for the same reasons as a sync.
        let Some(target) = alias.local_target() else { return true };

        let exists = target.is_empty() || self.services.keys().any(|id| id.as_str() == target);
        let is_cause = |(id, other): (&CheckId, &CheckEntry)| {
            ["", target].contains(&&*other.check.service_id)
                && !other.definition.is_alias()
                && other.has_failed(id, now)
        };

        exists && !self.checks.iter().any(is_cause)
    }

    /// Records that `job` was synced.
    pub(super) fn mark_synced(&mut self, job: &Job) {
        match job {
            Job::Node(revision) => {
                self.node_in_sync |= self.node_revision == *revision;
                self.is_node_absent = false;
            }
            Job::Service(id, revision, checks) => {
                if let Some(entry) = self.services.get_mut(id).filter(|entry| entry.revision == *revision) {
                    entry.in_sync = true;
                }
                for (check, revision) in checks {
                    self.mark_check_synced(check, *revision);
                }
            }
            Job::Checks(checks) => checks.iter().for_each(|(check, revision)| self.mark_check_synced(check, *revision)),
            Job::ServiceGone(id) => {
                self.gone_services.remove(id);
            }
            Job::CheckGone(id) => {
                self.gone_checks.remove(id);
            }
        }
    }

    fn mark_check_synced(&mut self, id: &CheckId, revision: u64) {
        if let Some(entry) = self.checks.get_mut(id).filter(|entry| entry.revision == revision) {
            entry.in_sync = true;
            entry.is_rejected = false;
            entry.deferred_until = None;
        }
    }

    /// Applies the result of a comparison with the catalog.
    pub(super) fn apply(&mut self, difference: Difference) {
        self.node_in_sync = !difference.node;
        let revision = self.revision();
        for (id, tags) in difference.tags {
            if let Some(entry) = self.services.get_mut(&id) {
                entry.service.tags = tags;
                entry.revision = revision;
            }
        }
        for (id, entry) in &mut self.services {
            entry.in_sync = !difference.services.contains(id);
        }
        for (id, entry) in &mut self.checks {
            entry.in_sync = !difference.checks.contains(id);
            entry.is_rejected = false;
        }
        let unknown = difference.unknown_services.into_iter().filter(|id| !self.services.contains_key(id));
        reconcile_tombstones(&mut self.gone_services, unknown);
        let unknown = difference.unknown_checks.into_iter().filter(|id| !self.checks.contains_key(id));
        reconcile_tombstones(&mut self.gone_checks, unknown);
    }

    /// The instances whose check has been critical longer than its definition allows.
    pub(super) fn to_reap(&self, now: Instant) -> Vec<ServiceId> {
        let overdue = |entry: &CheckEntry| {
            let limit = entry.definition.deregister_critical_service_after.filter(|limit| !limit.is_zero())?;
            let limit = limit.max(REAP_AFTER_MIN);
            let overdue = now.duration_since(entry.critical_since?) >= limit;
            if overdue { entry.check.service_id.parse().ok() } else { None }
        };
        let mut ids: Vec<ServiceId> = self.checks.values().filter_map(overdue).collect();
        ids.dedup();
        ids.retain(|id| self.services.contains_key(id));
        ids
    }
}

fn pending_removals<Id: Clone>(gone: &BTreeMap<Id, Gone>) -> impl Iterator<Item = Id> {
    gone.iter().filter(|(_, gone)| !gone.refused).map(|(id, _)| id.clone())
}

/// Adds or re-arms tombstones for entries that exist only in the catalog, and drops rejected tombstones whose entry is
/// gone.
fn reconcile_tombstones<Id: Ord>(gone: &mut BTreeMap<Id, Gone>, unknown: impl Iterator<Item = Id>) {
    for id in unknown {
        gone.entry(id).or_default().refused = false;
    }
    gone.retain(|_, gone| !gone.refused);
}

/// Minimum for `DeregisterCriticalServiceAfter`.
pub(super) const REAP_AFTER_MIN: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use lictor_config::ServiceDefinition;
    use serde_json::json;

    use super::*;

    const DEFER: Duration = Duration::from_secs(150);

    fn state() -> LocalState {
        removed_after("90s")
    }

    fn removed_after(limit: &str) -> LocalState {
        let mut state = LocalState { node_in_sync: true, ..LocalState::default() };
        let written = json!({"Name": "web", "Check": {"TTL": "10s", "DeregisterCriticalServiceAfter": limit}});
        let service = ServiceDefinition::from_json(&written).unwrap();
        let check = service.all_checks().remove(0);
        let node = "n1".parse().unwrap();
        state.put_service("web".parse().unwrap(), service.to_node_service().unwrap(), Credential::default());
        let health = check.to_health_check("service:web".parse().unwrap());
        state.put_check(&node, health, check, Credential::default(), true);
        state
    }

    fn sync_all(state: &mut LocalState, now: Instant) {
        for job in state.pending(now) {
            state.mark_synced(&job);
        }
    }

    #[test]
    fn job_display_names_the_id() {
        let (service, check) = ("web-1".parse::<ServiceId>().unwrap(), |id: &str| (id.parse::<CheckId>().unwrap(), 7));
        let service_with_check = Job::Service(service.clone(), 7, vec![check("ping")]);
        assert_eq!(service_with_check.to_string(), "service web-1");
        assert_eq!(Job::Checks(vec![check("ping"), check("disk")]).to_string(), "check ping, disk");
        assert_eq!(Job::ServiceGone(service).to_string(), "removal of service web-1");
    }

    #[tokio::test(start_paused = true)]
    async fn instance_is_synced_once_with_its_checks() {
        let now = Instant::now();
        let mut state = state();
        let jobs = state.pending(now);
        assert!(
            matches!(&jobs[..], [Job::Service(id, _, checks)] if id.as_str() == "web" && checks.len() == 1),
            "{jobs:?}"
        );
        sync_all(&mut state, now);
        assert_eq!(state.pending(now), []);
    }

    #[tokio::test(start_paused = true)]
    async fn change_during_sync_is_synced_again() {
        let now = Instant::now();
        let mut state = state();
        let jobs = state.pending(now);
        state.observe(&"service:web".parse().unwrap(), CheckStatus::Passing, "ok", now, DEFER);
        state.mark_synced(&jobs[0]);
        let again = state.pending(now);
        assert!(matches!(&again[..], [Job::Checks(_)]), "{again:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn checks_are_batched_by_token_and_can_be_split() {
        let now = Instant::now();
        let mut state = state();
        for number in 0..100 {
            let token = Credential::new(if number < 70 { "one" } else { "two" });
            let written = json!({"Name": format!("c{number}"), "TTL": "10s"});
            let check = CheckDefinition::from_json(&written).unwrap();
            let health = check.to_health_check(check.name.parse().unwrap());
            state.put_check(&"n1".parse().unwrap(), health, check, token, true);
        }
        let sizes = |jobs: &[Job]| -> Vec<usize> {
            jobs.iter()
                .filter_map(|job| if let Job::Checks(checks) = job { Some(checks.len()) } else { None })
                .collect()
        };
        let jobs = state.pending(now);
        assert_eq!(sizes(&jobs), [64, 6, 30]);
        assert_eq!(jobs[1].pieces().len(), 6);
        sync_all(&mut state, now);
        assert_eq!(state.pending(now), []);
    }

    #[tokio::test(start_paused = true)]
    async fn output_change_is_deferred_and_status_change_is_not() {
        let now = Instant::now();
        let id: CheckId = "service:web".parse().unwrap();
        let mut state = state();
        sync_all(&mut state, now);
        assert_eq!(state.observe(&id, CheckStatus::Critical, "one", now, DEFER), (true, false));
        assert_eq!(state.pending(now), []);
        assert_eq!(state.next_deferred(), Some(now + DEFER));
        assert_eq!(state.pending(now + DEFER).len(), 1);
        assert_eq!(state.observe(&id, CheckStatus::Passing, "two", now, DEFER), (true, true));
        assert_eq!(state.pending(now).len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn tombstone_remains_until_synced() {
        let now = Instant::now();
        let mut state = state();
        sync_all(&mut state, now);
        state.remove_service(&"web".parse().unwrap()).unwrap();
        assert_eq!(state.pending(now), [Job::ServiceGone("web".parse().unwrap())]);
        sync_all(&mut state, now);
        assert_eq!(state.pending(now), []);
    }

    #[tokio::test(start_paused = true)]
    async fn reregistered_instance_leaves_no_old_check_in_catalog() {
        let now = Instant::now();
        let (web, id): (ServiceId, CheckId) = ("web".parse().unwrap(), "service:web".parse().unwrap());
        let mut state = state();
        sync_all(&mut state, now);
        let service = state.services[&web].service.clone();
        let (check, definition) = (state.checks[&id].check.clone(), state.checks[&id].definition.clone());
        state.remove_service(&web).unwrap();
        state.put_service(web, service, Credential::default());
        let gone = Job::CheckGone(id);
        assert!(state.pending(now).contains(&gone), "{:?}", state.pending(now));
        state.put_check(&"n1".parse().unwrap(), check, definition, Credential::default(), true);
        assert!(!state.pending(now).contains(&gone), "it is back too");
    }

    #[tokio::test(start_paused = true)]
    async fn instance_is_reaped_after_being_critical_too_long() {
        let begin = Instant::now();
        let later = |seconds| begin + Duration::from_secs(seconds);
        let id = "service:web".parse().unwrap();
        let (mut state, mut retained) = (state(), removed_after("0s"));
        assert_eq!(state.to_reap(later(3600)), [], "its check has no result yet");
        for at in [100, 150] {
            // The result equals the initial status and output.
            state.observe(&id, CheckStatus::Critical, "", later(at), DEFER);
            retained.observe(&id, CheckStatus::Critical, "", later(at), DEFER);
        }
        assert_eq!(state.to_reap(later(189)), []);
        assert_eq!(state.to_reap(later(190)), ["web".parse().unwrap()]);
        assert_eq!(retained.to_reap(later(3600)), [], "zero disables reaping");
    }

    #[tokio::test(start_paused = true)]
    async fn failing_node_check_is_synced_before_a_new_instance() {
        let now = Instant::now();
        let mut state = state();
        let check = CheckDefinition::from_json(&json!({"Name": "disk", "TTL": "10s"})).unwrap();
        let health = check.to_health_check("disk".parse().unwrap());
        state.put_check(&"n1".parse().unwrap(), health, check, Credential::default(), false);
        let order = |state: &LocalState| Vec::from_iter(state.pending(now).iter().map(Job::to_string));

        assert_eq!(order(&state), ["check disk", "service web"]);
        state.observe(&"disk".parse().unwrap(), CheckStatus::Passing, "", now, DEFER);
        assert_eq!(order(&state), ["service web", "check disk"]);
    }
}
