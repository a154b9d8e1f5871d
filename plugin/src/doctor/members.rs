//! Checks the relations among the pods of one service: members that deny each other, and strangers with their name.

use std::collections::BTreeSet;

use lictor_operator::shared::{denied_members_note, shared_identities};
use lictor_types::namespaced;
use lictor_types::traffic::Table;
use serde_json::json;

use crate::Result;
use crate::checks::Check;
use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::servers::Servers;
use crate::sidecar::Sidecar;
use crate::traffic;

pub(super) const NAME: &str = "members";
/// Members retry all the time, and a longer window would outlast the fix.
const WINDOW: &str = "1m";

/// Examines `sidecars`, which are of `datacenter`.
pub(super) async fn check(cluster: &Cluster, datacenter: &Datacenter, sidecars: &[Sidecar]) -> Result<Vec<Check>> {
    let shared = shared_identities(sidecars.iter().map(|sidecar| &sidecar.pod));
    let mut checks = Vec::from_iter(shared.iter().map(|(namespace, note)| finding(namespace, note, "; ")));
    if sidecars.len() < 2 || datacenter.status.leader.is_none() {
        return Ok(checks);
    }

    // Servers of an earlier release, or without `enable_recent_traffic`, have no such table.
    let servers = Servers::connect(cluster, datacenter).await?;
    let table: Option<Table> = servers.find(traffic::PATH, &[("window", WINDOW)]).await?;

    checks.extend(denied(&table.unwrap_or_default(), sidecars));
    Ok(checks)
}

fn denied(table: &Table, sidecars: &[Sidecar]) -> Vec<Check> {
    let mut services = BTreeSet::new();
    for row in table.rows.iter().filter(|row| row.metrics.denied > 0) {
        if let (Some(source), Some(destination)) = (&row.source, &row.destination)
            && source.service == destination.service
            && let Some(member) = sidecars.iter().find(|sidecar| sidecar.service() == source.service)
        {
            services.insert((member.namespace(), member.service()));
        }
    }

    let check = |(namespace, service): (&str, &str)| {
        let name = namespaced::split(service).map_or(service, |(_, short)| short);
        let intention = json!({
            "apiVersion": "consul.hashicorp.com/v1alpha1",
            "kind": "ServiceIntentions",
            "metadata": {"name": name, "namespace": namespace},
            "spec": {"destination": {"name": name}, "sources": [{"name": name, "action": "allow"}]},
        });

        let mut check = finding(namespace, &denied_members_note(service), ": ");
        check.fix = check.fix.map(|fix| format!("{fix}; if there is none yet, apply this"));
        check.with_manifest(&intention)
    };
    services.into_iter().map(check).collect()
}

/// Splits the note of an Event at its first `separator`, which precedes the fix.
fn finding(namespace: &str, note: &str, separator: &str) -> Check {
    let (message, fix) = note.split_once(separator).unwrap_or((note, ""));

    Check::warning(NAME, format!("in {namespace}, {message}"), fix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, assert_has};

    #[test]
    fn service_that_denies_itself_gets_the_intention() {
        let sidecars = [Sidecar::of(testing::pod("demo_nats", &[], None)).unwrap()];
        let report = |source: &str, denied_calls: u64| {
            let row =
                json!({"Source": {"Service": source}, "Destination": {"Service": "demo_nats"}, "Denied": denied_calls});
            let table = serde_json::from_value(json!({"Rows": [row]})).unwrap();
            String::from_iter(denied(&table, &sidecars).iter().map(Check::text))
        };

        assert_has(&report("demo_nats", 3), "in demo, intentions deny the calls between the pods of \"nats\"");
        assert_has(&report("demo_nats", 3), "kind: ServiceIntentions");
        assert_eq!(report("demo_nats", 0) + &report("demo_web", 3), "");
    }
}
