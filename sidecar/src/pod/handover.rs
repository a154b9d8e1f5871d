//! Keeps a terminating pod registered until its successor is healthy in the catalog.
//!
//! A Deployment deletes the old pod as soon as the kubelet reports the new one Ready, which can be a check interval
//! before the catalog does. Without this wait, a service with one replica would have no instance in between.
//!
//! If no successor comes, a service's last instance stays registered while its application shuts down, because
//! kube-proxy too uses a terminating pod when the Service has no other.

use std::time::Duration;

use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::extension::{ExtendedAnswer, ExtendedQuery};
use lictor_types::query::ServiceQuery;
use lictor_types::{Answer, CheckServiceNode, CheckStatus, NodeName, Query, QueryOptions, ServiceName};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The longest wait.
pub(crate) const HANDOVER_LIMIT: Duration = Duration::from_secs(3);
/// Timeout for asking whether a service has a failover.
const FAILOVER_LIMIT: Duration = Duration::from_millis(500);

/// Which successors are worth the wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaited {
    /// Also one that its controller has yet to start.
    AnySuccessor,
    /// Only one that is registered already. Every pod is, before the kubelet reports it Ready.
    StartedSuccessor,
}

/// Follows the instances of one service of a terminating pod.
pub(crate) struct Handover<'a> {
    watcher: &'a QueryWatcher,
    service: &'a ServiceName,
    /// Whether the pod was the only healthy instance in the servers' latest response. `None` before the first.
    is_only_instance: Mutex<Option<bool>>,
}

impl<'a> Handover<'a> {
    pub(crate) fn new(watcher: &'a QueryWatcher, service: &'a ServiceName) -> Self {
        Self { watcher, service, is_only_instance: Mutex::new(None) }
    }

    /// Returns true once the service has a successor, and false once there is none to wait for.
    pub(crate) async fn wait(&self, leaving: Leaving<'_>, awaited: Awaited) -> bool {
        let query = ServiceQuery { connect: true, ..ServiceQuery::all(self.service.clone()) };
        let (verdicts, mut first_verdict) = mpsc::channel(1);

        let following = self.watcher.follow_endpoints("successors", Query::HealthService(query), |read| {
            let Answer::CheckServiceNodes(instances) = &read.answer else { return };
            *self.is_only_instance.lock() = Some(leaving.is_only_instance(instances));

            if let Some(has_successor) = leaving.verdict(instances, awaited) {
                // A full channel has its verdict already.
                let _ = verdicts.try_send(has_successor);
            }
        });
        tokio::select! {
            () = following => true,
            verdict = first_verdict.recv() => verdict.unwrap_or(true),
        }
    }

    /// Whether the servers have listed the instances during a wait.
    pub(crate) fn has_response(&self) -> bool {
        self.is_only_instance.lock().is_some()
    }

    /// Whether callers have neither another instance nor a failover target. False if the servers do not confirm that.
    pub(crate) async fn has_no_alternative(&self) -> bool {
        if *self.is_only_instance.lock() != Some(true) {
            return false;
        }

        let (token, query) = (self.watcher.token(), ExtendedQuery::HasFailover(self.service.to_string()));
        let reading = self.watcher.datacenter.inquire(&token, query, QueryOptions::default());

        matches!(timeout(FAILOVER_LIMIT, reading).await, Ok(Ok(read)) if read.answer == ExtendedAnswer::HasFailover(false))
    }
}

/// The instance of a terminating pod.
#[derive(Clone, Copy)]
pub(crate) struct Leaving<'a> {
    pub(crate) node: &'a NodeName,
    /// Whether the application serves until the drain ends.
    pub(crate) is_held: bool,
}

impl Leaving<'_> {
    fn is_only_instance(&self, instances: &[CheckServiceNode]) -> bool {
        instances.iter().filter(|instance| is_healthy(instance)).all(|instance| instance.node.name == *self.node)
    }

    /// Whether there is a successor, or `None` while one may still come.
    ///
    /// Other instances may be terminating too, so a held application needs a newer one: the newest always stays until it
    /// has a successor. An application that may stop at any moment leaves as soon as there is any other.
    fn verdict(&self, instances: &[CheckServiceNode], awaited: Awaited) -> Option<bool> {
        let is_own = |instance: &&CheckServiceNode| instance.node.name == *self.node;
        // An unhealthy instance gets no calls that it could hand over.
        let Some(own) = instances.iter().filter(is_own).find(|own| is_healthy(own)) else { return Some(true) };
        let others = || instances.iter().filter(|instance| !is_own(instance));

        let succeeds =
            |other: &CheckServiceNode| !self.is_held || other.service.create_index >= own.service.create_index;
        if others().any(|other| is_healthy(other) && succeeds(other)) {
            return Some(true);
        }

        let may_come = awaited == Awaited::AnySuccessor || others().any(succeeds);
        if may_come { None } else { Some(false) }
    }
}

fn is_healthy(instance: &CheckServiceNode) -> bool {
    instance.checks.iter().all(|check| check.status == CheckStatus::Passing)
}

#[cfg(test)]
mod tests {
    use lictor_types::{HealthCheck, Index};

    use super::Awaited::{AnySuccessor, StartedSuccessor};
    use super::*;

    fn instance(index: u64, status: CheckStatus) -> CheckServiceNode {
        let mut instance = crate::testing::instance("web", "10.1.1.1:20000");
        instance.node.name = format!("pod-{index}").parse().unwrap();
        instance.service.create_index = Index(index);
        instance.checks = vec![HealthCheck::new("ready".parse().unwrap(), "", status, "")];
        instance
    }

    #[test]
    fn newest_healthy_instance_waits_for_a_successor_that_can_come() {
        let node = "pod-2".parse().unwrap();

        for (healthy, starting, is_held, awaited, expected) in [
            (vec![2], vec![], true, AnySuccessor, None),
            (vec![2], vec![], false, AnySuccessor, None),
            (vec![1, 2], vec![], true, AnySuccessor, None),
            (vec![1, 2], vec![], false, AnySuccessor, Some(true)),
            (vec![2, 3], vec![], true, AnySuccessor, Some(true)),
            (vec![], vec![], true, AnySuccessor, Some(true)),
            (vec![], vec![2], true, AnySuccessor, Some(true)),
            (vec![2], vec![], true, StartedSuccessor, Some(false)),
            (vec![1, 2], vec![], true, StartedSuccessor, Some(false)),
            (vec![2], vec![3], true, StartedSuccessor, None),
            (vec![2], vec![1], false, StartedSuccessor, None),
            (vec![2], vec![1], true, StartedSuccessor, Some(false)),
            (vec![2, 3], vec![4], true, StartedSuccessor, Some(true)),
        ] {
            let mut instances = Vec::from_iter(healthy.iter().map(|index| instance(*index, CheckStatus::Passing)));
            instances.extend(starting.iter().map(|index| instance(*index, CheckStatus::Critical)));

            let verdict = Leaving { node: &node, is_held }.verdict(&instances, awaited);
            assert_eq!(verdict, expected, "{healthy:?} {starting:?} {is_held} {awaited:?}");
        }
    }
}
