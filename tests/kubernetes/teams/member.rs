//! A team with only the role `edit` runs the tutorial's second shop.

use serde_json::json;

use super::SHOP;
use crate::{
    Fixture,
    guide::Guide,
    harness::Outcome,
    manifests::{self, SYSTEM},
    plugin, seconds,
};

const PAGE: &str = "docs/reference/tasks/teams.md";
/// The team's user and its namespace.
const TEAM: &str = "staging";

/// Its intention lets a call through and names it in the history. It can neither change nor view anything else.
pub(crate) fn opens_only_its_own_service(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let shopper = harness.process_of(TEAM, "shopper")?;
    harness.kubectl(&["create", "rolebinding", "team", "-n", TEAM, "--clusterrole=edit", "--user", TEAM])?;
    harness.wait_for_failure(&shopper, "http://payments", "403")?;

    let sources = json!([{"name": "orders", "action": "allow"}, {"name": "shopper", "action": "allow"}]);
    let patch = format!("patch serviceintentions/payments --type=merge -p {}", json!({"spec": {"sources": sources}}));
    harness.eventually("the team's rights", seconds(30), || harness.as_team(TEAM, &patch))?;
    harness.wait_for_response(&shopper, "http://payments", "payments on payments-")?;

    let changes = format!("changes payments -n {TEAM} --as {TEAM}");
    let record = format!("update service-intentions payments.{TEAM}  by {TEAM} ");
    harness.eventually("the team's change", seconds(30), || plugin::check(harness, &changes, 0, &record))?;

    let mut foreign = manifests::allow(TEAM, "foreign", &["shopper"]);
    foreign["spec"]["destination"] = json!({"name": "payments", "namespace": SHOP});
    require_rejection(harness.apply_as(TEAM, [foreign]), "NotPermitted")?;
    require_rejection(harness.as_team(TEAM, &format!("label cdc/dc1 -n {SYSTEM} a=b")).map(drop), "Forbidden")?;
    plugin::check(harness, &format!("changes -n {SHOP} --as {TEAM}"), 1, "failed to view the namespace shop")?;

    // The tutorial has made the namespace a member, which is the guide's first step.
    let mut guide = Guide::open(harness, PAGE)?;
    guide.run("2. Give the team its role")?;
    guide.run("3. Set a quota")?;
    guide.run("Check")
}

fn require_rejection(outcome: Outcome, cause: &str) -> Outcome {
    match outcome {
        Err(error) if error.contains(cause) => Ok(()),
        other => Err(format!("expected a rejection with {cause:?}, not {other:?}")),
    }
}
