//! The job that publishes `EgressPolicy` resources in the route table (design/decisions/0120).
//!
//! ```text
//! resources ─> plan ─> rows ─> the list of scopes, for the address table's header ─> status
//! ```
//!
//! Invariant: a scope is listed only after it is complete, so no sidecar waits for one that does not exist.

mod effect;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use kube::ResourceExt;
use lictor_crds::policy::Kind;
use lictor_route_table::egress::KEY_PREFIX;
use lictor_runtime::transport::Boxed;
use lictor_types::features;
use serde_json::Value;
use tokio::time::Instant;

use self::effect::{Pods, Sidecars};
use self::plan::{Plan, Rows};
use super::catalog;
use super::enforcement::{OLD_SIDECARS, SURVEY_TTL};
use super::pass::{Job, Pass, Progress};
use super::resource::{Problem, Reason};
use super::snapshot::full_name;
use super::status::{Outcome, stored_in};
use super::workloads::Workloads;
use crate::controllers::{ReconcileError, kv};
use crate::k8s::cache::{Caches, Demand, PolicyPart};
use crate::servers::{ServerError, Servers};

const KINDS: &[Kind] = &[Kind::EgressPolicy];
/// Interval at which the rows are read although nothing shows a change.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// The job, with what it remembers between passes.
pub(super) struct EgressPolicies {
    caches: Caches,
    /// The stored rows, and when they were read. `None` if they are unknown, as after a failed write.
    stored: Option<(Rows, Instant)>,
    workloads: Workloads,
    /// With the time at which they were listed.
    sidecars: Option<(Sidecars, Instant)>,
    /// Has the EndpointSlices cached while there is a policy.
    slices: Option<Demand>,
    /// Whether a server has reported that it serves the route table.
    has_route_table: bool,
}

impl Job for EgressPolicies {
    fn name(&self) -> &'static str {
        "egress policies"
    }

    fn kinds(&self) -> &'static [Kind] {
        KINDS
    }

    fn interval(&self) -> Duration {
        kv::CHECK_INTERVAL
    }

    fn synced_part(&self) -> Option<PolicyPart> {
        Some(PolicyPart::Egress)
    }

    fn run<'a>(&'a mut self, pass: &'a Pass<'a>) -> Boxed<'a, Result<Progress, ReconcileError>> {
        Box::pin(self.sync(pass))
    }
}

impl EgressPolicies {
    pub(super) fn new(caches: &Caches) -> Self {
        let workloads = Workloads::default();

        Self { caches: caches.clone(), stored: None, workloads, sidecars: None, slices: None, has_route_table: false }
    }

    async fn sync(&mut self, pass: &Pass<'_>) -> Result<Progress, ReconcileError> {
        let Pass { snapshot, datacenter, servers, reporter } = *pass;
        let resources = Vec::from_iter(snapshot.resources_of(datacenter, KINDS));
        if !resources.is_empty() && !self.has_route_table(servers).await? {
            let fix = format!("update or remove spec.image of ConsulDatacenter {}", full_name(datacenter));
            let problem = Problem::new(Reason::ConsulAgentError, format!("the servers are older than 0.3.0: {fix}"));
            let outcomes = resources.iter().map(|resource| Outcome::new(resource, Err(problem.clone())));
            return Ok(reporter.report(outcomes.collect()).await);
        }

        let (stored, read_at) = self.take_stored(servers, !resources.is_empty()).await?;
        let mut plan = Plan::new(snapshot, datacenter, &stored);
        for (key, owner) in plan.orphans(&stored) {
            let owner_state = snapshot.owner_state(datacenter, Kind::EgressPolicy, owner, &|_| true);
            if !pass.may_delete(Kind::EgressPolicy, owner, owner_state).await? {
                plan.rows.insert(key.clone(), stored[key].clone());
            }
        }

        let rows = plan::with_headers(std::mem::take(&mut plan.rows));
        let changes = plan::changes(&stored, &rows);
        for operations in kv::transactions(changes.iter().map(|(key, value)| (key, value)).collect()) {
            kv::commit(servers, operations).await?;
        }
        let namespace = datacenter.namespace().unwrap_or_default();
        self.caches.egress_scopes.seed(&namespace, &datacenter.name_any(), Some(plan::scopes(&rows)));
        self.stored = Some((rows, read_at));

        let demand = self.slices.take();
        if !resources.is_empty() {
            self.slices = Some(demand.unwrap_or_else(|| self.caches.slices.demand()));
        }

        let pods = if resources.is_empty() { None } else { self.survey(pass).await? };
        let outcomes = plan.decisions.into_iter().map(|decision| {
            let enforced = decision.policy.as_ref().ok().zip(pods.as_ref()).map(|(policy, pods)| pods.check(policy));
            let is_written = decision.policy.is_ok() && changes.iter().any(|(key, _)| *key == decision.key);
            let synced = decision.policy.map(|_| stored_in(datacenter));
            Outcome { enforced, is_written, ..Outcome::new(decision.resource, synced) }
        });
        Ok(reporter.report(outcomes.collect()).await)
    }

    async fn has_route_table(&mut self, servers: &Servers) -> Result<bool, ServerError> {
        if !self.has_route_table {
            let agent: Value = servers.get("/v1/agent/self", &[]).await?;
            let reported = agent["Stats"]["build"]["features"].as_str().unwrap_or_default();
            self.has_route_table = features::has(reported, features::ROUTE_TABLE);
        }

        Ok(self.has_route_table)
    }

    /// The rows that the servers have. They are unknown until the caller puts them back.
    async fn take_stored(&mut self, servers: &Servers, has_resources: bool) -> Result<(Rows, Instant), ServerError> {
        if let Some((rows, read_at)) = self.stored.take().filter(|(_, read_at)| read_at.elapsed() < RESYNC_INTERVAL) {
            // Most datacenters have no policy, and need no request.
            let is_idle = rows.is_empty() && !has_resources;
            if is_idle || !kv::is_damaged(servers, KEY_PREFIX, &rows).await? {
                return Ok((rows, read_at));
            }
        }

        Ok((kv::read_tree(servers, KEY_PREFIX).await?, Instant::now()))
    }

    /// What `Enforced` depends on. `None` until the caches have their lists.
    async fn survey(&mut self, pass: &Pass<'_>) -> Result<Option<Pods<'_>>, ServerError> {
        if self.sidecars.as_ref().is_none_or(|(_, listed_at)| listed_at.elapsed() >= SURVEY_TTL) {
            let sidecars =
                Sidecars { old: old_sidecars(pass.servers).await?, silent: silent_pods(pass.servers).await? };
            self.sidecars = Some((sidecars, Instant::now()));
        }

        let is_listed =
            self.workloads.update(&self.caches, pass.snapshot, pass.datacenter, std::iter::empty()).is_some();
        let slices = self.caches.slices.listed().filter(|_| is_listed);
        let listed = slices.zip(self.sidecars.as_ref());

        Ok(listed.map(|(slices, (sidecars, _))| {
            Pods::new(&self.caches, pass.datacenter, &self.workloads, &slices, sidecars)
        }))
    }
}

async fn old_sidecars(servers: &Servers) -> Result<BTreeSet<String>, ServerError> {
    let filter = OLD_SIDECARS.replace(r#""http""#, &format!("{:?}", lictor_pod::egress::FEATURE));
    let proxies = catalog::search(servers, &filter).await?;

    Ok(proxies.iter().filter_map(|proxy| proxy.pod()).map(|(namespace, name)| format!("{namespace}/{name}")).collect())
}

async fn silent_pods(servers: &Servers) -> Result<BTreeSet<String>, ServerError> {
    let nodes: Vec<String> = match servers.get("/v1/internal/pod-report", &[]).await {
        // Servers of 0.6.0 or earlier do not list them.
        Err(ServerError::Refused { status: 404 | 405, .. }) => Vec::new(),
        other => other?,
    };
    let pods = nodes.iter().filter_map(|node| node.rsplit_once('.'));

    Ok(pods.map(|(name, namespace)| format!("{namespace}/{name}")).collect())
}
