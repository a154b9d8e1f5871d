//! Tests of the mirrors, against a fake API server.

use serde_json::{Value, json};

use super::*;
use crate::controllers::catalog_sync::report::Outcome;
use crate::controllers::catalog_sync::testing::{assert_problems, cached, datacenter};
use crate::k8s::cache::slices;
use crate::testing::FakeApi;

const SERVICES: &str = "/api/v1/namespaces/consul/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/consul/endpointslices";

#[derive(Default)]
struct Mirrors {
    api: FakeApi,
    writer: Writer,
    is_namespaced: bool,
    is_retained: bool,
}

impl Mirrors {
    /// Plans from the stored objects.
    fn plan(&self, settings: &Value, catalog: &Catalog) -> plan::Plan {
        let objects = self.api.objects();
        let under =
            |path: &'static str| objects.iter().filter(move |(at, _)| at.starts_with(path)).map(|it| it.1.clone());
        let slice = |slice| Arc::new(slices::trim(&serde_json::from_value(slice).unwrap()).unwrap());
        plan::plan(&Sources {
            datacenter: &datacenter(json!({
                "inject": { "naming": self.is_namespaced.then_some("Namespaced") },
                "deletionPolicy": if self.is_retained { "Retain" } else { "Delete" },
            })),
            settings: &serde_json::from_value(settings.clone()).unwrap(),
            namespace: "consul",
            catalog,
            services: &Vec::from_iter(under(SERVICES).map(cached)),
            slices: &Vec::from_iter(under(SLICES).map(slice)),
            is_namespace: &|name| name == "shop",
        })
    }

    async fn apply(&mut self, plan: plan::Plan) -> (Vec<String>, Outcome) {
        let outcome = self.writer.apply(&self.api.client(), "consul", plan).await;
        let short = |write: String| write.replace(&format!("{SERVICES}/"), "").replace(&format!("{SLICES}/"), "");
        let mut writes = Vec::from_iter(self.api.take_writes().into_iter().map(short));
        writes.sort();
        (writes, outcome)
    }

    /// Runs passes until one writes nothing. Returns the writes, and the last outcome.
    async fn settle(&mut self, settings: &Value, catalog: &Catalog) -> (String, Outcome) {
        let mut all = Vec::new();
        for _ in 0..4 {
            let (writes, outcome) = self.apply(self.plan(settings, catalog)).await;
            if writes.is_empty() {
                return (all.join(", "), outcome);
            }
            all.extend(writes);
        }
        panic!("the writes do not stop: {all:?}");
    }

    fn edit(&self, name: &str, changes: Value) {
        let path = format!("{SERVICES}/{name}");
        let mut service =
            self.api.object(&path).unwrap_or(json!({ "metadata": { "namespace": "consul", "name": name } }));
        json_patch::merge(&mut service, &changes);
        self.api.hold(&path, service);
    }

    fn service(&self, name: &str) -> Value {
        self.api.object(&format!("{SERVICES}/{name}")).unwrap()
    }
}

fn names(names: &[&str]) -> Catalog {
    names.iter().map(|name| ((*name).to_owned(), Vec::new())).collect()
}

fn db(instances: &[(&str, u16, bool)]) -> Catalog {
    let instance = |&(address, port, is_passing): &(&str, u16, bool)| catalog::Instance {
        address: address.to_owned(),
        port,
        is_passing,
    };
    [("db".to_owned(), instances.iter().map(instance).collect())].into()
}

#[tokio::test]
async fn external_names_follow_the_catalog() {
    let (mut mirrors, settings) = (Mirrors::default(), json!({ "prefix": "vm-" }));
    let (writes, outcome) = mirrors.settle(&settings, &names(&["db", "9lives", "no_label"])).await;
    assert_eq!((writes.as_str(), outcome.services), ("POST vm-9lives, POST vm-db", 2));
    assert_problems(
        &outcome,
        &["Skipped catalog service \"no_label\": not synced to Kubernetes: \"vm-no_label\" is not"],
    );
    let Value::Object(mirror) = mirrors.service("vm-db") else { panic!() };
    assert_eq!(mirror["spec"]["externalName"], "db.service.consul");
    assert_eq!(mirror["metadata"]["labels"], json!({ "consul": "true" }));
    assert_eq!(mirror["metadata"]["annotations"]["consul.hashicorp.com/service-sync"], "false");
    assert_eq!(mirror["metadata"]["ownerReferences"][0]["uid"], "dc1-uid");

    for edit in [json!({ "spec": { "externalName": "other.example" } }), json!({ "metadata": { "labels": null } })] {
        mirrors.edit("vm-db", edit);
        assert_eq!(mirrors.settle(&settings, &names(&["db", "9lives"])).await.0, "PATCH vm-db");
    }
    assert_eq!(mirrors.settle(&settings, &names(&["db"])).await.0, "DELETE vm-9lives");
    assert_eq!(mirrors.settle(&json!({}), &names(&["db"])).await.0, "DELETE vm-db, POST db");
}

#[tokio::test]
async fn foreign_services_are_never_written() {
    let (mut mirrors, settings) = (Mirrors::default(), json!({}));
    mirrors.settle(&settings, &names(&["adopted"])).await;
    let marks = mirrors.service("adopted")["metadata"]["annotations"].clone();
    mirrors.edit("adopted", json!({ "spec": { "selector": { "app": "web" } } }));
    mirrors.edit("copy", json!({ "metadata": { "annotations": marks } }));
    mirrors.edit("theirs", json!({ "metadata": { "labels": { "consul": "true" } } }));
    let other = json!({ "lictor.dev/sync-owner": "consul/dc2", "lictor.dev/sync-object": "consul/other" });
    mirrors.edit("other", json!({ "metadata": { "annotations": other } }));

    let (writes, outcome) = mirrors.settle(&settings, &names(&["adopted", "copy", "dc1-dns", "other", "theirs"])).await;
    assert_eq!((writes.as_str(), outcome.services), ("", 0));
    assert_problems(&outcome, &["is another Service's"; 5]);
    assert_eq!(mirrors.settle(&settings, &names(&[])).await.0, "");
}

#[tokio::test]
async fn service_that_changed_since_the_plan_is_not_overwritten() {
    let (mut mirrors, settings) = (Mirrors::default(), json!({}));
    let plan = mirrors.plan(&settings, &names(&["db"]));
    mirrors.edit("db", json!({ "spec": { "selector": { "app": "db" } } }));
    let before = mirrors.service("db");
    assert_problems(&mirrors.apply(plan).await.1, &[]);
    assert_eq!(mirrors.service("db"), before);

    mirrors.settle(&settings, &names(&["web"])).await;
    mirrors.edit("web", json!({ "metadata": { "labels": null } }));
    let plan = mirrors.plan(&settings, &names(&["web"]));
    mirrors.edit("web", json!({ "spec": { "selector": { "app": "web" } } }));
    let before = mirrors.service("web");
    assert_eq!(mirrors.apply(plan).await.0, ["PATCH web"]);
    assert_eq!(mirrors.service("web"), before);
}

#[tokio::test]
async fn cluster_ip_has_slices_of_the_passing_instances() {
    let (mut mirrors, settings) = (Mirrors::default(), json!({ "type": "ClusterIP" }));
    mirrors.settle(&json!({}), &names(&["db"])).await;
    let mut instances = vec![
        ("10.0.0.2", 5432, true),
        ("10.0.0.1", 5432, true),
        ("10.0.0.3", 5432, false),
        ("fd00::1", 15, true),
        ("db.example", 5432, true),
        ("127.0.0.1", 5432, true),
    ];
    let (writes, outcome) = mirrors.settle(&settings, &db(&instances)).await;
    assert_eq!(writes, "DELETE db, POST db, POST db.ipv4-5432-0, POST db.ipv6-15-0");
    assert_problems(&outcome, &["Incomplete catalog service \"db\": an instance is left out"]);
    assert_eq!(mirrors.service("db")["spec"]["ports"], json!([{ "port": 5432 }]));
    let slice = mirrors.api.object(&format!("{SLICES}/db.ipv4-5432-0")).unwrap();
    let addresses = Vec::from_iter(slice["endpoints"].as_array().unwrap().iter().map(|it| &it["addresses"][0]));
    assert_eq!(addresses, ["10.0.0.1", "10.0.0.2"]);
    assert_eq!(slice["metadata"]["ownerReferences"][0]["uid"], mirrors.service("db")["metadata"]["uid"]);

    (instances[2].2, instances[3].2) = (true, false);
    assert_eq!(mirrors.settle(&settings, &db(&instances)).await.0, "DELETE db.ipv6-15-0, PATCH db.ipv4-5432-0");
    let moving = [("10.0.0.1", 5432, false), ("10.0.0.2", 6432, true), ("10.0.0.3", 6432, true)];
    assert_eq!(mirrors.settle(&settings, &db(&moving)).await.0, "DELETE db.ipv4-5432-0, POST db.ipv4-6432-0");
    assert_eq!(mirrors.settle(&settings, &db(&moving[1..])).await.0, "PATCH db", "no instance has the old port");

    mirrors.edit("db", json!({ "spec": { "selector": { "app": "db" } } }));
    assert_eq!(mirrors.settle(&settings, &db(&moving)).await.0, "DELETE db.ipv4-6432-0", "a user has taken it over");
    assert_problems(
        &Mirrors::default().plan(&settings, &db(&[("10.0.0.1", 0, true)])).outcome,
        &["no instance has a port"],
    );
}

#[tokio::test(start_paused = true)]
async fn rejected_write_is_reported_and_retried_after_a_backoff() {
    let (mut mirrors, settings, catalog) = (Mirrors::default(), json!({}), names(&["db", "web"]));
    mirrors.api.refuse(&format!("{SERVICES}/db"), "exceeded quota");
    let (writes, outcome) = mirrors.settle(&settings, &catalog).await;
    assert_eq!((writes.as_str(), outcome.services), ("POST db, POST web", 1));
    assert_problems(&outcome, &["Skipped catalog service \"db\": failed to write Service consul/db: exceeded quota"]);
    assert!(!mirrors.writer.is_due(Instant::now()));
    tokio::time::advance(Duration::from_secs(30)).await;
    assert!(mirrors.writer.is_due(Instant::now()));
    assert_eq!(mirrors.settle(&settings, &catalog).await.0, "POST db");
}

#[tokio::test(start_paused = true)]
async fn write_is_not_repeated_while_the_cache_is_behind() {
    let mut mirrors = Mirrors::default();
    let [first, stale] = [(); 2].map(|()| mirrors.plan(&json!({}), &names(&["db"])));
    assert_eq!(mirrors.apply(first).await.0, ["POST db"]);
    assert_eq!(mirrors.apply(stale).await.0, [""; 0]);
}

#[test]
fn catalog_omits_tagged_services_and_proxies_and_is_never_empty() {
    let decode = |body: Value, service_type| catalog::decode(body.to_string().as_bytes(), service_type, "k8s");
    let listed = decode(json!({ "DB": [], "web": ["v1", "K8S"] }), SyncedServiceType::ExternalName);
    assert_eq!(listed.unwrap(), names(&["db"]));

    let entry = |id: &str, name: &str, more: Value| {
        let mut entry = json!({ "ID": id, "Service": name, "Address": "", "Port": 5432 });
        json_patch::merge(&mut entry, &more);
        entry
    };
    let services = [
        entry("a", "db", json!({})),
        entry("b", "db", json!({ "Address": "10.0.0.9" })),
        entry("c", "db-proxy", json!({ "Kind": "connect-proxy" })),
        entry("d", "synced", json!({ "Meta": { "lictor-sync": "true" } })),
        entry("e", "tagged", json!({ "Tags": ["k8s"] })),
    ];
    let nodes = json!([
        { "Address": "10.0.0.1", "Services": services, "Checks": [{ "ServiceID": "b", "Status": "warning" }] },
        { "Address": "10.0.0.2", "Services": [services[0]], "Checks": [{ "ServiceID": "", "Status": "critical" }] },
    ]);
    let expected = db(&[("10.0.0.1", 5432, true), ("10.0.0.9", 5432, false), ("10.0.0.2", 5432, false)]);
    assert_eq!(decode(nodes, SyncedServiceType::ClusterIp).unwrap(), expected);

    assert!(matches!(decode(json!({}), SyncedServiceType::ExternalName), Err(SyncError::EmptyCatalog)));
    assert!(matches!(decode(json!([]), SyncedServiceType::ClusterIp), Err(SyncError::EmptyCatalog)));
}

#[tokio::test]
async fn mirror_is_an_orphan_unless_its_datacenter_wants_it_or_is_paused() {
    let mut mirrors = Mirrors::default();
    mirrors.settle(&json!({}), &names(&["db"])).await;
    let mirror = cached(mirrors.service("db"));
    for (spec, expected) in [
        (json!({ "sync": { "toKubernetes": {} } }), false),
        (json!({ "sync": { "toKubernetes": { "namespace": "vms" } } }), true),
        (json!({ "sync": { "toCatalog": {} } }), true),
        (json!({ "paused": true }), false),
    ] {
        assert_eq!(is_orphan(&mirror, &destinations(&[datacenter(spec.clone())])), expected, "{spec}");
    }
    assert!(is_orphan(&mirror, &Destinations::new()));
    mirrors.edit("db", json!({ "metadata": { "namespace": "copied" } }));
    assert!(!is_orphan(&cached(mirrors.service("db")), &Destinations::new()));
}

#[tokio::test]
async fn namespaced_mesh_services_are_left_out_without_a_warning() {
    let mut mirrors = Mirrors { is_namespaced: true, ..Mirrors::default() };
    let (writes, outcome) = mirrors.settle(&json!({}), &names(&["db", "shop_api", "old_db"])).await;
    assert_eq!(writes, "POST db");
    assert_problems(&outcome, &["\"old_db\" is not a valid name"]);
}

#[tokio::test]
async fn mirror_outlives_its_datacenter_only_under_retain() {
    let mut mirrors = Mirrors::default();
    mirrors.settle(&json!({}), &names(&["db"])).await;
    for is_retained in [true, false] {
        mirrors.is_retained = is_retained;
        assert_eq!(mirrors.settle(&json!({}), &names(&["db"])).await.0, "PATCH db");
        assert_eq!(mirrors.service("db")["metadata"]["ownerReferences"].is_null(), is_retained);
        let mirror = cached(mirrors.service("db"));
        assert_eq!(is_orphan(&mirror, &Destinations::new()), !is_retained);
        assert!(is_orphan(&mirror, &destinations(&[datacenter(json!({}))])), "the sync is off");
    }
}
