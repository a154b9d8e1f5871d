//! Alias checks, which mirror the health of another instance or node.
//!
//! A local target is re-evaluated on every local change. A remote target is watched with blocking queries.

use std::sync::Arc;
use std::time::Duration;

use lictor_config::CheckDefinition;
use lictor_rpc::datacenter::unexpected_answer;
use lictor_runtime::Backoff;
use lictor_types::{
    Answer, ApiError, Block, CheckId, CheckStatus, Consistency, Credential, HealthCheck, Index, NodeName, Query,
    QueryOptions,
};

use super::Local;
use super::check_results::cut;
use super::probe::Finding;

/// Debounce delay after a local change.
const SETTLE: Duration = Duration::from_millis(50);
/// Wait time of each blocking query.
const WAIT: Duration = Duration::from_secs(60);
/// Minimum interval between catalog queries.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum output copied from the target, so that a cycle of aliases cannot grow it without bound.
const OUTPUT_BYTES_MAX: usize = 1024;
/// The check type.
const ALIAS: &str = "alias";
/// Backoff between failed catalog reads.
const RETRY: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(30) };

/// The target of an alias check.
pub(super) struct Alias {
    /// The target node; `None` for the local one.
    node: Option<NodeName>,
    /// The target instance; empty for the node itself.
    service: String,
    token: Credential,
}

impl Alias {
    /// Returns the definition's target relative to the local node `own`, or `None` if it is not an alias check.
    pub(super) fn of(definition: &CheckDefinition, own: &NodeName) -> Option<Self> {
        let node = definition.alias_node.parse::<NodeName>().ok();
        let node = node.filter(|node| !node.as_str().eq_ignore_ascii_case(own.as_str()));
        let (service, token) = (definition.alias_service.clone(), definition.token.clone());
        definition.is_alias().then_some(Self { node, service, token })
    }

    /// The ID of the target instance, or an empty one for the node. `None` if the target is on another node.
    pub(super) fn local_target(&self) -> Option<&str> {
        self.node.is_none().then_some(&self.service)
    }
}

/// Keeps the check `id` in sync with its target.
pub(super) async fn follow(local: Arc<Local>, id: CheckId, alias: Alias) {
    match &alias.node {
        None => follow_here(local, id, &alias.service).await,
        Some(node) => follow_there(local, id, node, &alias).await,
    }
}

async fn follow_here(local: Arc<Local>, id: CheckId, service: &str) {
    let mut changed = local.changed();
    let node = local.identity.node_name.as_str();
    loop {
        changed.borrow_and_update();
        let (status, output) = {
            let state = local.state.lock();
            let exists = service.is_empty() || state.services.keys().any(|it| it.as_str() == service);
            let others = state.checks.iter().filter(|(other, _)| **other != id).map(|(_, entry)| &entry.check);
            health_of(others, service, exists, node)
        };
        local.observe(&id, status, &output).await;
        if changed.changed().await.is_err() {
            return;
        }
        tokio::time::sleep(SETTLE).await;
    }
}

async fn follow_there(local: Arc<Local>, id: CheckId, node: &NodeName, alias: &Alias) {
    let (mut after, mut retry) = (Index(0), RETRY.shortest);
    loop {
        match look(&local, node, alias, after).await {
            Ok((index, (status, output))) => {
                (after, retry) = (index, RETRY.shortest);
                local.observe(&id, status, &output).await;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => {
                // Tolerate one failure: it says nothing about the target, and a critical check invalidates sessions.
                if retry > RETRY.shortest {
                    let output = format!("Failure checking the health of node {node}: {error}");
                    local.observe(&id, CheckStatus::Critical, &output).await;
                }
                after = Index(0);
                tokio::time::sleep(retry + Duration::from_millis(local.rng.below(retry.as_millis() as u64))).await;
                retry = RETRY.next(retry);
            }
        }
    }
}

/// Runs a blocking query for the remote target's health.
async fn look(local: &Local, node: &NodeName, alias: &Alias, after: Index) -> Result<(Index, Finding), ApiError> {
    let datacenter = local.datacenter().await;
    let token = if alias.token.is_anonymous() { local.tokens.default() } else { alias.token.clone() };
    let block = (after > Index(0)).then_some(Block { after, wait_millis: WAIT.as_millis() as u64 });
    let freshness = QueryOptions { consistency: Consistency::Stale, block };
    let read = datacenter.read(&token, Query::HealthNode(node.clone()), freshness).await?;
    let Answer::Checks(checks) = read.answer else { return Err(unexpected_answer()) };
    let has_checks = checks.iter().any(|check| check.service_id == alias.service);
    let exists = alias.service.is_empty() || has_checks || {
        let now = QueryOptions { block: None, ..freshness };
        match datacenter.read(&token, Query::NodeServices(node.clone()), now).await?.answer {
            Answer::NodeServices(node_services) => {
                node_services.is_some_and(|node_services| node_services.services.contains_key(&alias.service))
            }
            _ => return Err(unexpected_answer()),
        }
    };
    Ok((read.index, health_of(checks.iter(), &alias.service, exists, node.as_str())))
}

/// Returns the worst status among the checks of an instance and its node, with Consul's output. Node-level aliases are
/// skipped, because two of them would keep each other critical forever.
fn health_of<'a>(checks: impl Iterator<Item = &'a HealthCheck>, service: &str, exists: bool, node: &str) -> Finding {
    if !exists {
        return (CheckStatus::Critical, format!("Service {service} could not be found on node {node}"));
    }
    let about = checks.filter(|check| match check.service_id.as_str() {
        "" => check.kind != ALIAS,
        id => id == service,
    });
    let mut result = (CheckStatus::Passing, "No checks found.".to_owned());
    for check in about {
        if check.status > result.0 {
            let output = cut(&check.output, OUTPUT_BYTES_MAX);
            result = (check.status, format!("Aliased check {:?} failing: {output}", check.name));
        } else if result.0 == CheckStatus::Passing {
            "All checks passing.".clone_into(&mut result.1);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_reports_worst_check_of_instance_and_node() {
        let check = |name: &str, service: &str, status| HealthCheck {
            service_id: service.into(),
            ..HealthCheck::new(name.parse().unwrap(), name, status, "out")
        };
        let checks = [
            check("a", "web", CheckStatus::Passing),
            check("b", "", CheckStatus::Warning),
            check("c", "other", CheckStatus::Critical),
        ];
        let shown = |checks: &[HealthCheck], exists| health_of(checks.iter(), "web", exists, "n1");
        assert_eq!(shown(&checks, true), (CheckStatus::Warning, "Aliased check \"b\" failing: out".into()));
        let alias = HealthCheck { kind: ALIAS.into(), ..checks[1].clone() };
        assert_eq!(shown(&[alias], true), (CheckStatus::Passing, "No checks found.".into()));
        assert_eq!(shown(&checks[..1], true), (CheckStatus::Passing, "All checks passing.".into()));
        assert_eq!(shown(&[], true), (CheckStatus::Passing, "No checks found.".into()));
        let absent = (CheckStatus::Critical, "Service web could not be found on node n1".into());
        assert_eq!(shown(&checks, false), absent);
    }
}
