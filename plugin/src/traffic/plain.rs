//! Finds the callers without mTLS, which a strict service resets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use lictor_client::Client;
use lictor_operator::shared::INJECTED_LABEL;
use lictor_types::traffic::{Row, Table, Workload};

use super::names::{LOOKUPS_MAX, describe, pod_at};
use super::{age, fetch, name};
use crate::Result;
use crate::cluster::Cluster;
use crate::output::some_of;

/// A row retains only its first few addresses. Over a long window, those belong to pods that a rollout has replaced.
const RECENT: Duration = Duration::from_secs(60);

/// What keeps these calls working.
pub(crate) const FIX: &str = "give each caller a sidecar and an intention, or list the called port in the pod \
    annotation lictor.dev/transparent-proxy-exclude-inbound-ports";

/// The calls without mTLS to one service.
pub(crate) struct PlainCalls {
    destination: String,
    /// Workloads without a sidecar that still exist, and the addresses of other recent callers.
    pub callers: BTreeSet<String>,
    age: Duration,
}

impl std::fmt::Display for PlainCalls {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (destination, age) = (&self.destination, age(self.age));
        if self.callers.is_empty() {
            return write!(
                formatter,
                "{destination} had plain-text calls until {age} ago, from addresses that no pod without a sidecar has \
                 now: from replaced pods, from a finished Job, or from outside the cluster"
            );
        }

        let callers = some_of(&self.callers);
        write!(
            formatter,
            "{destination} has plain-text calls, last {age} ago, which strict mTLS resets, from {callers}"
        )
    }
}

/// The services of `namespace`, or of all, that were called without mTLS within `window`.
pub(crate) async fn find(
    cluster: &Cluster,
    client: &Client,
    namespace: Option<&str>,
    window: Duration,
) -> Result<Vec<PlainCalls>> {
    let all = edges(client, namespace, window).await?;
    let recent = edges(client, namespace, RECENT.min(window)).await?;

    // The recent addresses come first, in case there are too many.
    let mut pods = BTreeMap::new();
    for (_, row) in plain_rows(&recent, namespace).chain(plain_rows(&all, namespace)) {
        for address in &row.addresses {
            if pods.len() < LOOKUPS_MAX && !pods.contains_key(address) {
                pods.insert(address.clone(), pod_at(cluster, address).await);
            }
        }
    }

    Ok(summarize(&all, &recent, &pods, namespace))
}

async fn edges(client: &Client, namespace: Option<&str>, window: Duration) -> Result<Table> {
    let window = format!("{}s", window.as_secs());
    let mut query = vec![("window", window.as_str())];
    query.extend(namespace.map(|namespace| ("namespace", namespace)));
    fetch(client, &query).await
}

/// The rows of calls without mTLS, each with its destination.
fn plain_rows<'a>(table: &'a Table, namespace: Option<&'a str>) -> impl Iterator<Item = (&'a Workload, &'a Row)> {
    let plain = table.rows.iter().filter(|row| row.mtls_share == 0.0);
    plain.filter_map(|row| Some((row.destination.as_ref()?, row))).filter(move |(destination, _)| {
        !destination.service.is_empty() && namespace.is_none_or(|namespace| namespace == destination.namespace)
    })
}

/// `pods` has the result for each address that was looked up.
fn summarize(
    all: &Table,
    recent: &Table,
    pods: &BTreeMap<String, Option<Pod>>,
    namespace: Option<&str>,
) -> Vec<PlainCalls> {
    let mut by_service = BTreeMap::<&Workload, PlainCalls>::new();

    for (table, is_recent) in [(all, false), (recent, true)] {
        for (destination, row) in plain_rows(table, namespace) {
            let age = table.end.since(row.last_seen);
            let new = || PlainCalls { destination: name(destination, namespace), callers: BTreeSet::new(), age };
            let calls = by_service.entry(destination).or_insert_with(new);
            calls.age = calls.age.min(age);

            for address in &row.addresses {
                let caller = match pods.get(address) {
                    // A pod with a sidecar may have got the address of the pod that it replaced.
                    Some(Some(pod)) if is_recent || !pod.labels().contains_key(INJECTED_LABEL) => describe(pod),
                    Some(_) if !is_recent => continue,
                    Some(_) => format!("{address} (a replaced pod, or no pod)"),
                    None => address.clone(),
                };
                calls.callers.insert(caller);
            }
        }
    }

    by_service.into_values().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn table(rows: &[(&str, &[&str])]) -> Table {
        let row = |(service, addresses): &(&str, &[&str])| {
            let destination = json!({"Service": format!("shop_{service}"), "Namespace": "shop"});
            json!({"Source": {"Service": ""}, "Destination": destination, "Addresses": addresses})
        };
        serde_json::from_value(json!({"Rows": Value::from_iter(rows.iter().map(row))})).unwrap()
    }

    fn pod(name: &str, labels: &Value) -> Option<Pod> {
        serde_json::from_value(json!({"metadata": {"name": name, "namespace": "legacy", "labels": labels}})).ok()
    }

    #[test]
    fn callers_that_remain_are_named_and_replaced_pods_are_not() {
        let all = table(&[("api", &["10.0.0.1", "10.0.0.2", "10.0.0.3"]), ("db", &["10.0.0.1", "10.0.0.2"])]);
        let recent = table(&[("api", &["10.0.0.4", "192.0.2.1"])]);
        let pods = [
            ("10.0.0.1", None),
            ("10.0.0.2", pod("successor", &json!({INJECTED_LABEL: "true"}))),
            ("10.0.0.3", pod("hourly", &json!({}))),
            ("10.0.0.4", pod("steady", &json!({}))),
            ("192.0.2.1", None),
        ];

        let calls =
            summarize(&all, &recent, &pods.map(|(address, pod)| (address.to_owned(), pod)).into(), Some("shop"));

        let [api, db] = &calls[..] else { panic!("{} services", calls.len()) };
        assert_eq!(
            Vec::from_iter(&api.callers),
            ["192.0.2.1 (a replaced pod, or no pod)", "pod/hourly.legacy", "pod/steady.legacy"]
        );
        assert!(db.to_string().starts_with("db had plain-text calls until"), "{db}");
    }
}
