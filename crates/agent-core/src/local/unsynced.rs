//! Reports the failures that a client agent cannot write to the catalog, for example because its token was deleted.
//!
//! The report is a tag of the agent's member, which needs no token. The leader adds a critical check for each of its
//! entries, and removes that check when the entry is withdrawn. Decision 0123 has the reasons.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::forward::Forwarder;
use tokio::time::{Instant, sleep, timeout};

use crate::agent::Agent;

/// The member tag. Its value is a list of [`digest`]s, separated by commas.
pub const TAG: &str = "unsynced";
/// The ID of the leader's check is this prefix and a [`digest`].
pub const CHECK_PREFIX: &str = "_lictor_unsynced:";

/// A failure is reported after this long, so that an ordinary sync or an election changes no tag.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The entries in gossip, which has 512 bytes for all tags.
const GOSSIPED_MAX: usize = 32;
/// The entries in a keepalive.
const REPORTED_MAX: usize = 1_024;

/// Identifies an instance in a report. The empty ID stands for the node's own checks.
pub fn digest(service_id: &str) -> String {
    format!("{:08x}", crc32fast::hash(service_id.as_bytes()))
}

/// The unsynced failures by digest, each with the time of the scan that first saw it.
#[derive(Default)]
struct Failures(BTreeMap<String, Instant>);

impl Failures {
    fn update(&mut self, digests: impl IntoIterator<Item = String>, now: Instant) {
        let with_time = |digest: String| {
            let since = self.0.get(&digest).copied().unwrap_or(now);
            (digest, since)
        };

        self.0 = digests.into_iter().map(with_time).collect();
    }

    /// The tag with at most `limit` entries, if there is anything to report. The node's digest is 0, and so first.
    fn tag(&self, limit: usize, now: Instant) -> Option<(String, String)> {
        let due = self.0.iter().filter(|(_, since)| now.duration_since(**since) >= REPORTED_AFTER);
        let digests: Vec<&str> = due.take(limit).map(|(digest, _)| digest.as_str()).collect();

        (!digests.is_empty()).then(|| (TAG.to_owned(), digests.join(",")))
    }
}

/// Maintains the tag in the agent's keepalives and in gossip, until dropped.
pub async fn report(agent: Arc<Agent>, forwarder: Arc<Forwarder>) {
    let mut failures = Failures::default();
    let mut gossiped = None;

    loop {
        sleep(SCAN_INTERVAL).await;
        let now = Instant::now();
        let digests = agent.local.state.lock().unsynced_failures(now);
        failures.update(digests, now);

        forwarder.set_keepalive_tag(failures.tag(REPORTED_MAX, now));

        let tag = failures.tag(GOSSIPED_MAX, now);
        if tag != gossiped
            && let Some(pool) = agent.pools.lan()
        {
            let tags = agent.identity.member().tags.into_iter().chain(tag.clone()).collect();
            // After a timeout the tags are set, and their broadcast goes on.
            if let Ok(Err(error)) = timeout(SCAN_INTERVAL, pool.set_tags(tags)).await {
                tracing::warn!(%error, "failed to gossip the failures that the catalog lacks");
            }
            gossiped = tag;
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_config::ServiceDefinition;
    use lictor_types::{CheckStatus, Credential};
    use serde_json::json;

    use super::super::diff::Difference;
    use super::super::state::LocalState;
    use super::*;

    #[test]
    fn failure_is_reported_late_and_withdrawn_at_once() {
        let start = Instant::now();
        let due = start + REPORTED_AFTER;
        let mut failures = Failures::default();

        failures.update(["web", ""].map(digest), start);
        assert_eq!(failures.tag(9, start), None);

        failures.update(["web", "", "new"].map(digest), due);
        assert_eq!(failures.tag(9, due).unwrap().1, format!("00000000,{}", digest("web")));
        assert_eq!(failures.tag(1, due).unwrap().1, digest(""));

        failures.update([], due);
        assert_eq!(failures.tag(9, due), None);
    }

    #[test]
    fn only_a_failure_or_removal_that_the_catalog_lacks_is_reported() {
        let now = Instant::now();
        let service = ServiceDefinition::from_json(&json!({"Name": "web", "Check": {"TTL": "10s"}})).unwrap();
        let definition = service.all_checks().remove(0);
        let check = definition.to_health_check("service:web".parse().unwrap());
        let id = check.check_id.clone().unwrap();
        let mut state = LocalState::default();
        state.put_service("web".parse().unwrap(), service.to_node_service().unwrap(), Credential::default());
        state.put_check(&"n1".parse().unwrap(), check, definition, Credential::default(), true);
        let reject = |state: &mut LocalState| state.pending(now).iter().for_each(|job| state.refused(job));
        let web = [digest("web")].into();

        reject(&mut state);
        assert!(state.unsynced_failures(now).is_empty(), "the check has no result yet");

        state.observe(&id, CheckStatus::Critical, "down", now, Duration::ZERO);
        assert_eq!(state.unsynced_failures(now), web);
        reject(&mut state);
        assert_eq!(state.unsynced_failures(now), web);

        state.apply(Difference { checks: vec![id], ..Difference::default() });
        state.pending(now).iter().for_each(|job| state.mark_synced(job));
        assert!(state.unsynced_failures(now).is_empty());

        state.apply(Difference { unknown_services: vec!["foreign".parse().unwrap()], ..Difference::default() });
        state.remove_service(&"web".parse().unwrap());
        reject(&mut state);
        assert_eq!(state.unsynced_failures(now), web, "the agent knows nothing of the other instance's health");
    }
}
