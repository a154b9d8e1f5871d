//! Warns when many instances of a service turn critical at once, which only the catalog can see. Results of active
//! checks are never held back, because that would serve dead instances. A TTL expiry is only silence, so agents consult
//! the leader first, and a mass expiry gets one grace period.
//!
//! This adds no cost to writes: twice per [`Expiries::WINDOW`], the checks are diffed against those of one window
//! earlier, in time proportional to the changes.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_agent_core::local::{Expiries, Verdict};
use lictor_state::{Checks, Store, TurnedCritical};
use lictor_types::{ApiError, Credential, Requirement, Resource, ServiceName};
use tokio::time::Instant;

use crate::datacenter::ServerDatacenter;

/// A service is reported again after this long without a mass failure.
const OVER_AFTER: Duration = Duration::from_secs(60);

/// Recent snapshots of the checks, for the current leadership term.
struct CheckHistory {
    /// The checks two scans ago.
    before: Checks,
    last: Checks,
    /// The reported services, with the time of each one's latest mass failure.
    reported: BTreeMap<String, Instant>,
}

impl CheckHistory {
    fn new(store: &Store) -> Self {
        Self { before: store.checks(), last: store.checks(), reported: BTreeMap::new() }
    }

    /// Returns the services to report.
    fn look(&mut self, store: &Store) -> Vec<TurnedCritical> {
        let now = Instant::now();
        self.reported.retain(|_, seen| now.duration_since(*seen) < OVER_AFTER);
        let mut found = store.turned_critical(&self.before);
        self.before = std::mem::replace(&mut self.last, store.checks());
        found.retain(|it| {
            Expiries::is_mass(it.critical, it.instances) && self.reported.insert(it.service.clone(), now).is_none()
        });
        found
    }
}

impl ServerDatacenter {
    /// Counts an expired TTL check of `service` and returns whether its agent should hold back the result.
    pub(crate) fn count_expiry(&self, credential: &Credential, service: &ServiceName) -> Result<bool, ApiError> {
        self.cluster.require_leader()?;
        self.permissions.require(credential, &[Requirement::write(Resource::Service, service.as_str())])?;
        let instances = self.published.load().instance_count(&service.key());
        // Keep no state for services that are unknown or too small for a mass failure.
        if !Expiries::is_mass(instances, instances) {
            return Ok(false);
        }
        // The agent decides the length of the grace period.
        let verdict = self.expiries.lock().judge(&[(service.key(), instances)], Duration::ZERO, false, Instant::now());
        if matches!(verdict, Verdict::Held { first: true, .. }) {
            tracing::warn!(
                %service,
                instances,
                "many TTL checks of one service expired at once; agents grant the rest one grace period"
            );
        }
        Ok(verdict != Verdict::Expired)
    }
}

/// Scans for mass failures while this server is the leader.
pub(crate) async fn report(datacenter: &ServerDatacenter) {
    let mut looks = CheckHistory::new(&datacenter.published.load());
    loop {
        tokio::time::sleep(Expiries::WINDOW / 2).await;
        for found in looks.look(&datacenter.published.load()) {
            datacenter.server_metrics.mass_failures.increment();
            tracing::warn!(
                service = found.service,
                critical = found.critical,
                instances = found.instances,
                nodes = found.nodes,
                seconds = Expiries::WINDOW.as_secs(),
                "many instances of one service turned critical at once; check for a common cause such as a new \
                 release, a configuration change, a dependency or the network"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use lictor_state::access::Authorizer;
    use lictor_types::command::Effect;
    use lictor_types::{Command, Envelope, Timestamp};

    use super::*;
    use crate::testing;

    /// Sets the check status of `web` instances, each on its own node.
    fn say(store: &mut Store, instances: Range<usize>, status: &str, output: &str) {
        for number in instances {
            let registration = serde_json::json!({
                "Node": format!("n{number}"),
                "Address": "10.0.0.1",
                "Service": {"Service": "web"},
                "Check": {"CheckID": "alive", "Name": "alive", "ServiceID": "web", "Status": status, "Output": output},
            });
            let command = Command::Register(serde_json::from_value(registration).unwrap());
            let request_id = (u128::from(store.index().0) + 1).to_be_bytes();
            let envelope = Envelope { request_id, leader_time: Timestamp(0), command, ahead: None };
            assert_eq!(store.apply(&envelope).outcome.effect, Effect::Applied);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn expiries_are_counted_across_agents_and_need_service_write() {
        for (acl_enabled, expected) in [(false, (6, 34)), (true, (0, 0))] {
            let server =
                testing::guarded(Authorizer { acl_enabled, default_allow: false, ..Authorizer::default() }).await;
            let mut store = Store::clone(&server.datacenter.published.load());
            say(&mut store, 0..40, "passing", "");
            server.datacenter.published.replace(store);
            let is_held_back =
                |_| server.datacenter.count_expiry(&Credential::anonymous(), &"Web".parse().unwrap()).ok();
            let (held, expired): (Vec<bool>, Vec<bool>) = (0..40).filter_map(is_held_back).partition(|held| *held);
            assert_eq!((expired.len(), held.len()), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn mass_failure_is_reported_once() {
        let mut store = Store::new();
        say(&mut store, 0..100, "passing", "");
        let mut looks = CheckHistory::new(&store);
        say(&mut store, 0..10, "critical", "");
        assert_eq!(looks.look(&store), [], "a few");
        say(&mut store, 10..20, "critical", "");
        let of_both_looks = TurnedCritical { service: "web".into(), critical: 20, nodes: 20, instances: 100 };
        assert_eq!(looks.look(&store), [of_both_looks]);
        say(&mut store, 20..60, "critical", "");
        assert_eq!(looks.look(&store), [], "the same failure continues");
        tokio::time::advance(OVER_AFTER).await;
        say(&mut store, 0..100, "passing", "");
        assert_eq!((looks.look(&store), looks.look(&store)), (vec![], vec![]));
        say(&mut store, 0..30, "critical", "");
        assert_eq!(looks.look(&store).len(), 1, "another failure");
    }

    #[tokio::test(start_paused = true)]
    async fn new_already_critical_or_gradual_failures_are_not_reported() {
        let mut store = Store::new();
        let mut looks = CheckHistory::new(&store);
        say(&mut store, 0..100, "critical", "has not run yet");
        assert_eq!(looks.look(&store), []);
        assert_eq!(looks.look(&store), []);
        say(&mut store, 0..100, "critical", "refused");
        assert_eq!(looks.look(&store), []);
        say(&mut store, 0..100, "passing", "");
        for ten in 0..10 {
            assert_eq!((looks.look(&store), looks.look(&store)), (vec![], vec![]));
            say(&mut store, ten * 10..(ten + 1) * 10, "critical", "");
        }
    }
}
