//! Tests of what the publisher stores, as the cluster grows and shrinks.

use std::collections::BTreeMap;
use std::sync::Mutex;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_types::address_table::{ExtendedHeader, prefetch_key};
use lictor_types::encoding::decode;

use super::*;
use crate::controllers::kv::{DIGEST_PATH, digest};
use crate::servers::testing::Backend;
use crate::servers::{Credentials, Servers};

/// Servers with a KV store, and the intentions of `api`.
#[derive(Default)]
struct Kv {
    entries: Mutex<BTreeMap<String, String>>,
    written: Mutex<Vec<String>>,
}

impl Kv {
    fn value(&self, key: &str) -> Option<Vec<u8>> {
        Some(STANDARD.decode(self.entries.lock().unwrap().get(key)?).unwrap())
    }

    fn on_demand_ranges(&self) -> Option<Vec<String>> {
        decode::<ExtendedHeader>(&self.value(HEADER_KEY).unwrap()).unwrap().on_demand_ranges
    }

    fn take_written(&self) -> Vec<String> {
        std::mem::take(&mut *self.written.lock().unwrap())
    }
}

impl Backend for Kv {
    fn respond(&self, call: Call<'_>) -> Result<Value, Fault> {
        let mut entries = self.entries.lock().unwrap();
        for operation in call.body.as_array().into_iter().flatten().map(|it| &it["KV"]) {
            let [key, value] = ["Key", "Value"].map(|field| operation[field].as_str().unwrap().to_owned());
            entries.remove(&key);
            entries.extend((operation["Verb"] == "set").then(|| (key.clone(), value)));
            self.written.lock().unwrap().push(key);
        }
        let intention = |source, action| json!({ "SourceName": source, "DestinationName": "web", "Action": action });
        Ok(match call.path {
            "/v1/kv/lictor/address-table/" => {
                entries.iter().map(|(key, it)| json!({ "Key": key, "Value": it })).collect()
            }
            "/v1/connect/intentions" => {
                json!([intention("api", "allow"), intention("job", "deny"), intention("*", "allow")])
            }
            DIGEST_PATH => digest(&entries).into(),
            "/v1/catalog/services" => json!({}),
            _ => json!([]),
        })
    }
}

#[tokio::test(start_paused = true)]
async fn large_table_is_marked_for_reading_on_demand_and_only_changes_are_written() {
    let (kv, caches, datacenter) = (Arc::new(Kv::default()), Caches::default(), datacenter(&FakeApi::default(), "dc1"));
    kv.entries.lock().unwrap().insert(row_key([10, 1, 9, 9].into()), "left over".into());
    let set_pod = |number: u8, exists: bool| {
        let datacenter = Some(("consul".to_owned(), "dc1".to_owned()));
        let pod = CachedPod { is_injected: true, datacenter, ..pod(number, &[("web", 8080)]) };
        caches.pods.seed("apps", &number.to_string(), exists.then_some(pod));
    };
    (1..=7).for_each(|number| set_pod(number, true));
    caches.services.seed("apps", "web", Some(web_service(&json!({}))));
    let names = crate::k8s::names::Names::new(&datacenter);
    let (reconciles, warnings) = (Reconciles::of_datacenter("publisher", BACKOFF, &names), watch::Sender::default());
    let credentials = Credentials::default();
    let servers = Servers::new(FakeServers::connector(kv.clone()), names, credentials, 1, REQUESTS);
    let (caches, datacenter, ranges) = (&caches, &datacenter, &ranges());
    let publisher =
        Publisher { caches, datacenter, ranges, complete_rows_max: 8, reconciles: &reconciles, warnings: &warnings };
    let mut running = Box::pin(async {
        loop {
            publisher.sync(Stored::read(&servers).await.unwrap(), || true).await.unwrap();
        }
    });
    let second = Duration::from_secs(1);
    run_for::<()>(second, &mut running).await;
    assert_eq!((kv.on_demand_ranges(), kv.entries.lock().unwrap().len()), (None, 9), "the rows and the header");

    let (damaged, _) = kv.entries.lock().unwrap().pop_first().unwrap();
    run_for::<()>(3 * second, &mut running).await;
    assert!(kv.value(&damaged).is_some(), "a deleted row is written again");

    kv.take_written();
    set_pod(8, true);
    run_for::<()>(second, &mut running).await;
    assert_eq!(kv.take_written(), [row_key([10, 1, 0, 8].into()), prefetch_key("api"), HEADER_KEY.to_owned()]);
    assert_eq!(kv.on_demand_ranges(), Some(vec!["10.1.0.0/20".to_owned()]), "no node publishes the pods' range");
    let prefetched: Vec<IpAddr> = decode(&kv.value(&prefetch_key("api")).unwrap()).unwrap();
    assert_eq!(prefetched, [CLUSTER_IP.parse::<IpAddr>().unwrap()]);

    (7..=8).for_each(|number| set_pod(number, false));
    run_for::<()>(130 * second, &mut running).await;
    assert_eq!(kv.take_written().len(), 2, "neither a smaller table near the limit nor a resync changes the rest");
    set_pod(6, false);
    run_for::<()>(60 * second, &mut running).await;
    assert_eq!((kv.on_demand_ranges(), kv.value(&prefetch_key("api"))), (None, None));
}

#[test]
fn header_merges_the_ranges_of_nodes_and_covers_what_lies_outside_them() {
    let pod_ranges = (0..8).map(|node| format!("10.1.{node}.0/24")).collect();
    let mut coverage = on_demand::Coverage::new(&Header { pod_ranges, ..ranges() }, 0, false);
    for (address, row) in [
        ("10.1.3.4", Row::PlainService),
        ("10.2.0.1", Row::PlainPod),
        ("10.97.0.1", Row::Service(Vec::new())),
        ("fd00::7", Row::Service(Vec::new())),
    ] {
        coverage.cover(address.parse().unwrap(), &row);
    }
    let header = coverage.header(4);
    assert_eq!(header.pod_ranges, ["10.1.0.0/21"]);
    assert_eq!(header.on_demand_ranges.as_deref().unwrap(), ["10.97.0.0/20", "fd00::/64"]);
}

#[tokio::test(start_paused = true)]
async fn routed_service_is_marked_and_a_new_leader_retains_the_mark_until_it_knows_better() {
    let gateways = Some(cluster::GatewaySettings::default());
    cluster::OF_TEST.set(Some(Box::leak(Box::new(cluster::Cluster { gateways, ..cluster::Cluster::default() }))));
    let (kv, datacenter, ranges) = (Arc::new(Kv::default()), &datacenter(&FakeApi::default(), "dc1"), &ranges());
    let names = crate::k8s::names::Names::new(datacenter);
    let (reconciles, warnings) = (&Reconciles::of_datacenter("publisher", BACKOFF, &names), &watch::Sender::default());
    let credentials = Credentials::default();
    let servers = Servers::new(FakeServers::connector(kv.clone()), names, credentials, 1, REQUESTS);
    let web = BTreeSet::from([("apps".to_owned(), "web".to_owned())]);
    for (routed, is_marked) in [(Some(web), true), (None, true), (Some(BTreeSet::new()), false)] {
        let caches = &Caches::default();
        caches.services.seed("apps", "web", Some(web_service(&json!({}))));
        caches.routed_services.seed("consul", "dc1", routed);
        let publisher = Publisher { caches, datacenter, ranges, complete_rows_max: 8, reconciles, warnings };
        run_for(Duration::from_secs(1), publisher.sync(Stored::read(&servers).await.unwrap(), || true)).await;
        let scope = RowOptions::of(&kv.value(&row_key(CLUSTER_IP.parse().unwrap())).unwrap()).route_scope;
        assert_eq!(scope.map(|it| it.to_string()), is_marked.then(|| "service/apps/web".to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn new_leader_publishes_no_plain_endpoint_for_a_pod_that_exited_before_its_term() {
    let (api, kv, caches) = (FakeApi::default(), Arc::new(Kv::default()), &Caches::default());
    api.hold("/api/v1/namespaces/apps/pods/plain", json!({ "metadata": { "name": "plain", "uid": "2" } }));
    let slice = serde_json::from_value(selected(8080, &[(1, true), (2, true)])).unwrap();
    caches.pods.list_nothing();
    caches.services.seed("apps", "web", Some(web_service(&json!({}))));
    caches.slices.seed("apps", "web", slices::trim(&slice));
    caches.find_earlier_exits(&api.client()).await;

    let (datacenter, ranges) = (&datacenter(&api, "dc1"), &ranges());
    let names = crate::k8s::names::Names::new(datacenter);
    let (reconciles, warnings) = (&Reconciles::of_datacenter("publisher", BACKOFF, &names), &watch::Sender::default());
    let servers = Servers::new(FakeServers::connector(kv.clone()), names, Credentials::default(), 1, REQUESTS);
    let publisher = Publisher { caches, datacenter, ranges, complete_rows_max: 8, reconciles, warnings };
    run_for(Duration::from_secs(1), publisher.sync(Stored::read(&servers).await.unwrap(), || true)).await;

    let row = |address: &str| kv.value(&row_key(address.parse().unwrap())).map(|value| decode::<Row>(&value).unwrap());
    let Some(Row::Service(ports)) = row(CLUSTER_IP) else { panic!("{:?}", row(CLUSTER_IP)) };
    assert_eq!(ports[0].groups[0].ready, [IpAddr::from([10, 1, 0, 2])]);
    assert_eq!((row("10.1.0.1"), row("10.1.0.2")), (None, Some(Row::PlainPod)));
}

#[tokio::test(start_paused = true)]
async fn restored_table_counts_as_synced_once_its_header_lists_the_synced_egress_policies() {
    use crate::k8s::cache::PolicyPart;

    let (kv, caches, datacenter) = (Arc::new(Kv::default()), Caches::default(), datacenter(&FakeApi::default(), "dc1"));
    let names = crate::k8s::names::Names::new(&datacenter);
    let (reconciles, warnings) = (Reconciles::of_datacenter("restored", BACKOFF, &names), watch::Sender::default());
    let servers = Servers::new(FakeServers::connector(kv.clone()), names.clone(), Credentials::default(), 1, REQUESTS);
    let (caches, datacenter, ranges) = (&caches, &datacenter, &ranges());
    let publisher =
        Publisher { caches, datacenter, ranges, complete_rows_max: 8, reconciles: &reconciles, warnings: &warnings };
    let mut running = Box::pin(async { publisher.sync(Stored::read(&servers).await.unwrap(), || true).await });
    let pending = || caches.restores.pending(&names, &PolicyPart::ALL);

    caches.restores.notify(&names);
    caches.restores.mark_synced(&names, PolicyPart::Entries);
    caches.restores.mark_synced(&names, PolicyPart::Routes);
    run_for(Duration::from_secs(1), &mut running).await;
    assert_eq!(pending(), [PolicyPart::Egress, PolicyPart::Addresses]);

    caches.egress_scopes.seed("consul", "dc1", Some(vec!["shop".to_owned()]));
    caches.restores.mark_synced(&names, PolicyPart::Egress);
    run_for(Duration::from_millis(500), &mut running).await;
    assert_eq!(pending(), []);
    assert!(String::from_utf8_lossy(&kv.value(HEADER_KEY).unwrap()).contains("shop"));
}
