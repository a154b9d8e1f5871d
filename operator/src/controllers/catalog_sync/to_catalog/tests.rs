//! Tests of the instances that Services become, and of the transactions that store them.

use std::sync::Arc;

use lictor_crds::v1alpha1::Naming;
use serde_json::{Value, json};

use super::plan::{Holder, Namespaces, Owners, Plan, Sources, Taken, plan};
use super::store::{Stored, next_transaction};
use crate::controllers::catalog_sync::job::{Direction, Job, SyncError};
use crate::controllers::catalog_sync::testing::{assert_problems, context, datacenter, service};
use crate::k8s::cache::sync_fields::CachedNode;
use crate::k8s::cache::{CachedNamespace, CachedService, slices};
use crate::testing::FakeApi;

/// The inputs of a plan. `shop/web` has a ready endpoint on `n1`, and unready ones on `n1` and `n2`.
#[derive(Default)]
struct Case {
    settings: Option<Value>,
    services: Vec<Arc<CachedService>>,
    naming: Option<Naming>,
    taken: Taken,
    owners: Owners,
}

impl Case {
    fn web(changes: Value) -> Self {
        Self { services: vec![service("shop/web", changes)], ..Self::default() }
    }

    fn with(self, settings: Value) -> Self {
        Self { settings: Some(settings), ..self }
    }

    fn plan(&self) -> Plan {
        let endpoint = |(last, node, ready)| json!({ "addresses": [format!("10.1.0.{last}")], "nodeName": node, "conditions": { "ready": ready } });
        let slice = json!({
            "metadata": { "namespace": "shop", "labels": { "kubernetes.io/service-name": "web" } },
            "addressType": "IPv4",
            "ports": [{ "name": "dns", "port": 5353, "protocol": "UDP" }, { "name": "http", "port": 8080 }],
            "endpoints": ([(1, "n1", true), (2, "n1", false), (3, "n2", false)].map(endpoint)),
        });
        let node = |name: &str| {
            let external_ip = (name == "n1").then(|| "203.0.113.1".to_owned());
            Some(Arc::new(CachedNode { external_ip, internal_ip: Some(format!("10.240.0.{}", &name[1..])) }))
        };
        plan(&Sources {
            settings: &serde_json::from_value(self.settings.clone().unwrap_or(json!({}))).unwrap(),
            naming: self.naming.unwrap_or(Naming::Service),
            services: &self.services,
            slices: &[Arc::new(slices::trim(&serde_json::from_value(slice).unwrap()).unwrap())],
            node: &node,
            taken: &self.taken,
            owners: &self.owners,
        })
    }

    /// The instances as `name address:port`, with `+` if ready and `-` if not.
    fn shown(&self) -> String {
        let mut shown = Vec::new();
        for synced in self.plan().services {
            let targets = synced.targets.iter().map(|(address, target)| {
                format!("{address}:{}{}", target.port, target.is_ready.map_or("", |it| if it { "+" } else { "-" }))
            });
            shown.push(format!("{} {}", synced.definition.name, Vec::from_iter(targets).join(" ")));
        }
        shown.join(", ")
    }
}

fn annotated(pairs: &[(&str, &str)]) -> Value {
    let pairs = pairs.iter().map(|(key, value)| (format!("consul.hashicorp.com/{key}"), json!(value)));
    json!({ "metadata": { "annotations": Value::from_iter(pairs) } })
}

/// A Service with one external IP, created in `year`.
fn external(path: &str, year: u16, name: Option<&str>) -> Arc<CachedService> {
    let mut changes = annotated(name.map(|name| ("service-name", name)).as_slice());
    changes["metadata"]["creationTimestamp"] = format!("{year}-01-01T00:00:00Z").into();
    changes["spec"] = json!({ "externalIPs": ["203.0.113.9"] });
    service(path, changes)
}

#[test]
fn instances_follow_the_type_of_the_service() {
    let endpoints = "web-shop 10.1.0.1:8080+ 10.1.0.2:8080- 10.1.0.3:8080-";
    let node_port = json!({ "spec": { "type": "NodePort" } });
    let ingress = json!({ "loadBalancer": { "ingress": [{ "ip": "203.0.113.7" }, { "hostname": "lb.example" }] } });
    let balancer = json!({ "spec": { "type": "LoadBalancer" }, "status": ingress });
    let external_name = |target: &str| json!({ "spec": { "type": "ExternalName", "externalName": target } });
    for (changes, settings, expected) in [
        (json!({}), json!({}), endpoints),
        (json!({}), json!({ "clusterIP": false }), ""),
        (json!({ "spec": { "clusterIP": "None", "ports": null } }), json!({}), &endpoints.replace("8080", "0")),
        (
            json!({ "spec": { "type": "NodePort", "externalIPs": ["203.0.113.9"] } }),
            json!({}),
            "web-shop 203.0.113.9:80",
        ),
        (node_port.clone(), json!({ "clusterIP": false }), "web-shop 10.240.0.2:30080- 203.0.113.1:30080+"),
        (node_port.clone(), json!({ "nodePortAddress": "ExternalOnly" }), "web-shop 203.0.113.1:30080+"),
        (node_port, json!({ "nodePortAddress": "InternalOnly" }), "web-shop 10.240.0.1:30080+ 10.240.0.2:30080-"),
        (balancer.clone(), json!({}), "web-shop 203.0.113.7:80 lb.example:80"),
        (balancer, json!({ "loadBalancerEndpoints": true }), endpoints),
        (external_name("db.example."), json!({ "prefix": "k-", "namespaceSuffix": false }), "k-web db.example:80"),
        (external_name("0.0.0.0"), json!({}), ""),
    ] {
        assert_eq!(Case::web(changes.clone()).with(settings.clone()).shown(), expected, "{changes} {settings}");
    }
}

#[test]
fn annotations_set_name_port_tags_meta_and_weight() {
    let mut changes = annotated(&[
        ("service-sync", "1"),
        ("service-name", "ignored"),
        ("service-port", "dns"),
        ("service-tags", r"a\,b, k8s,c"),
        ("service-meta-team", "blue"),
        ("service-weight", "7"),
    ]);
    changes["metadata"]["annotations"]["lictor.dev/service-name"] = " Store ".into();
    changes["spec"] =
        json!({ "ports": [{ "name": "http", "port": 80 }, { "name": "dns", "port": 53, "protocol": "UDP" }] });
    let case = Case::web(changes).with(json!({ "byDefault": false, "prefix": "k-" }));
    assert!(case.shown().starts_with("Store 10.1.0.1:5353+"), "{}", case.shown());
    let plan = case.plan();
    let definition = &plan.services[0].definition;
    assert_eq!((json!(definition.tags), definition.weight), (json!(["k8s", "a,b", "c"]), 7));
    let meta = json!({
        "external-source": "kubernetes", "external-k8s-ns": "shop", "lictor-sync": "true",
        "port-http": "80", "port-dns": "53", "team": "blue",
    });
    assert_eq!(json!(definition.meta), meta);
    assert_problems(&plan.outcome, &[]);

    assert!(Case::web(annotated(&[("service-port", "9000")])).shown().starts_with("web-shop 10.1.0.1:9000+"));
    assert_eq!(Case::web(annotated(&[("service-sync", "false")])).shown(), "");
    assert_eq!(Case::web(json!({})).with(json!({ "byDefault": false })).shown(), "");
}

#[test]
fn invalid_annotation_is_reported_and_changes_nothing() {
    let plain = Case::web(json!({}));
    for (key, value, cause) in [
        ("service-sync", "yes", "neither"),
        ("service-port", "grpc", "\"grpc\" is neither"),
        ("service-weight", "0", "it must be"),
        ("service-tags", &"t".repeat(256), "the limit"),
        ("service-meta-a.b", "c", "Key contains invalid characters"),
        ("service-meta-consul-version", "c", "Key prefix"),
        ("service-meta-note", &"n".repeat(513), "Value is too long"),
        ("service-meta-external-k8s-ns", "bank", "catalog sync sets"),
    ] {
        let case = Case::web(annotated(&[(key, value)]));
        assert_eq!(case.shown(), plain.shown());
        assert_eq!(case.plan().services[0].definition, plain.plan().services[0].definition);
        let (outcome, expected) = (case.plan().outcome, format!("shop/web: the annotation {key} is ignored: "));
        assert_problems(&outcome, &[&expected]);
        assert_problems(&outcome, &[cause]);
    }
    for name in ["", "*", "a\nb"] {
        let plan = Case::web(annotated(&[("service-name", name)])).plan();
        assert!(plan.services.is_empty());
        assert_problems(&plan.outcome, &["Skipped Service shop/web: not synced to the catalog: the annotation"]);
    }
}

#[test]
fn meta_stays_within_the_limit_of_the_catalog() {
    let ports: Vec<_> = (1..100).map(|port| json!({ "name": format!("p{port}"), "port": port })).collect();
    let plan = Case::web(json!({ "spec": { "ports": ports, "externalIPs": ["203.0.113.9"] } })).plan();
    assert_eq!(lictor_types::service::validate_meta("", &plan.services[0].definition.meta), Ok(()));
    assert_problems(&plan.outcome, &["port-p62 is left out"]);
}

#[test]
fn mirrors_and_aliases_of_catalog_names_are_not_synced() {
    let marks = json!({ "lictor.dev/sync-owner": "consul/dc2", "lictor.dev/sync-object": "shop/web", "lictor.dev/service-sync": "true" });
    assert_eq!(Case::web(json!({ "metadata": { "annotations": marks } })).shown(), "");
    let mut alias = annotated(&[]);
    alias["spec"] = json!({ "type": "ExternalName", "externalName": "web-shop.service.consul." });
    assert_eq!(Case::web(alias.clone()).shown(), "");
    assert_problems(&Case::web(alias.clone()).plan().outcome, &[]);
    alias["metadata"]["annotations"]["lictor.dev/service-sync"] = "true".into();
    assert_problems(&Case::web(alias).plan().outcome, &["already in the catalog"]);
}

#[test]
fn names_of_the_mesh_and_of_other_sources_are_skipped() {
    for (holder, cause) in [
        (Holder::Mesh("bank".into()), "\"Payments\" is a mesh service of the namespace \"bank\""),
        (Holder::Other, "\"Payments\" has instances that catalog sync did not register"),
    ] {
        let plan = Case {
            taken: [("payments".into(), holder)].into(),
            owners: [("payments".into(), "shop".into())].into(),
            ..Case::web(annotated(&[("service-name", "Payments")]))
        }
        .plan();
        assert!(plan.services.is_empty() && plan.owners.is_empty() && plan.outcome.services == 0);
        assert_problems(&plan.outcome, &[cause]);
    }
}

#[test]
fn a_name_belongs_to_one_namespace() {
    let registered = |services: &[&Arc<CachedService>], incumbent: Option<&str>| {
        let owners = incumbent.map(|namespace| ("web-shop".to_owned(), namespace.to_owned())).into_iter().collect();
        let plan = Case { services: services.iter().copied().cloned().collect(), owners, ..Case::default() }.plan();
        assert_eq!(plan.outcome.problems.len(), services.len() - plan.services.len());
        Vec::from_iter(plan.services.iter().map(|it| format!("{}/{}", it.service.namespace, it.service.name)))
    };
    let own = external("shop/web", 2025, None);
    let (old, new) = (external("old/a", 2020, Some("WEB-shop")), external("new/a", 2024, Some("web-shop")));
    assert_eq!(registered(&[&new, &old], None), ["old/a"]);
    assert_eq!(registered(&[&new, &old, &own], None), ["shop/web"]);
    assert_eq!(registered(&[&new, &old, &own], Some("new")), ["new/a"]);
    assert_eq!(registered(&[&new, &old], Some("shop")), ["old/a"], "the owner's Service is gone");
    assert_eq!(registered(&[&own, &external("shop/b", 2026, Some("web-shop"))], None), ["shop/web", "shop/b"]);

    let idle = Case { services: vec![service("blog/idle", json!({}))], ..Case::default() }.plan();
    assert!(idle.services.is_empty() && idle.owners["idle-blog"] == "blog", "a name is owned without instances");
}

#[test]
fn selector_replaces_the_default_namespaces() {
    let namespace = |name: &str| {
        let labels = [("name".to_owned(), name.to_owned())].into();
        Arc::new(CachedNamespace { name: name.to_owned(), labels, ..CachedNamespace::default() })
    };
    let select = |selector: Value| {
        let settings = serde_json::from_value(json!({ "namespaceSelector": selector })).unwrap();
        Namespaces::of(&settings).map(|it| json!(it.select(&["kube-system", "shop"].map(namespace))))
    };
    assert_eq!(select(Value::Null), Ok(json!(["shop"])));
    assert_eq!(select(json!({})), Ok(json!(["kube-system", "shop"])));
    assert_eq!(select(json!({ "matchLabels": { "name": "kube-system" } })), Ok(json!(["kube-system"])));
    assert!(select(json!({ "matchExpressions": [{ "key": "name", "operator": "In" }] })).is_err());
}

#[tokio::test(start_paused = true)]
async fn there_is_no_plan_before_every_list_is_complete() {
    let (api, datacenter) = (FakeApi::default(), datacenter(json!({ "sync": { "toCatalog": {} } })));
    api.hold("/api/v1/namespaces/shop", json!({ "metadata": { "name": "shop" } }));
    let web = json!({ "metadata": { "namespace": "shop", "name": "web" }, "spec": { "type": "NodePort" } });
    api.hold("/api/v1/namespaces/shop/services/web", web);
    let context = context(&api, &datacenter);
    let job = Job::new(&context, datacenter.clone(), Direction::ToCatalog);
    let missing = async || {
        let settings = datacenter.spec.sync_to_catalog().unwrap();
        match super::objects(&job, settings, &mut super::JobState::default()).await {
            Err(SyncError::NotListed(kind)) => kind,
            other => panic!("{other:?}"),
        }
    };
    let (caches, second) = (&context.caches, std::time::Duration::from_secs(1));
    assert_eq!(missing().await, "EndpointSlices");
    let _slices = caches.slices.demand();
    tokio::time::timeout(second, caches.watch_slices(api.client())).await.unwrap_err();
    assert_eq!(missing().await, "namespaces");
    tokio::time::timeout(second, caches.watch_for_admission(api.client())).await.unwrap_err();
    assert_eq!(missing().await, "nodes");
}

/// The transactions that turn the node with these rows into `plan`.
fn transactions(services: &[Value], checks: &[Value], plan: &Plan) -> Vec<Vec<Value>> {
    let listing = serde_json::from_value(json!({ "Node": { "Node": "k8s-sync" }, "Services": services })).unwrap();
    let mut stored = Stored::of("k8s-sync", listing, &serde_json::from_value::<Vec<_>>(json!(checks)).unwrap());
    let changes = stored.advance(plan);
    assert!(stored.advance(plan).is_empty() && !stored.lacks_name_of(plan), "a second pass writes nothing");
    let (mut rest, mut transactions) = (changes.as_slice(), Vec::new());
    while !rest.is_empty() {
        transactions.push(serde_json::from_str(&next_transaction("k8s-sync", &mut rest)).unwrap());
    }
    transactions
}

#[test]
fn only_own_instances_that_differ_are_written() {
    let plan = Case::web(json!({})).plan();
    let first = transactions(&[], &[], &plan).concat();
    let entries = |kind: &str| Vec::from_iter(first.iter().filter_map(|it| Some(it.get(kind)?[kind].clone())));
    let (mut services, mut checks) = (entries("Service"), entries("Check"));
    let shown = |services: &[Value], checks: &[Value], plan: &Plan| {
        let show = |operation: &Value| match operation.get("Service") {
            Some(it) => format!("{} {}", it["Verb"], it["Service"]["ID"]).replace('"', ""),
            None => format!("{} check", operation["Check"]["Verb"]).replace('"', ""),
        };
        Vec::from_iter(transactions(services, checks, plan).concat().iter().map(show)).join(", ")
    };
    assert_eq!(json!([checks[0]["Status"], checks[1]["Status"]]), json!(["passing", "critical"]));
    assert_eq!(shown(&services, &checks, &plan), "");

    let external_ip = Case::web(json!({ "spec": { "externalIPs": ["10.1.0.3"] } })).plan();
    let expected = "set web.shop.10.1.0.3, delete check, delete web.shop.10.1.0.1, delete web.shop.10.1.0.2";
    assert_eq!(shown(&services, &checks, &external_ip), expected);

    checks[0]["Status"] = "critical".into();
    services[1]["Tags"] = json!(["edited"]);
    // As consul-k8s or a user would register it.
    services[2]["Meta"].as_object_mut().unwrap().remove("lictor-sync");
    assert_eq!(shown(&services, &checks, &plan), "set web.shop.10.1.0.1, set check, set web.shop.10.1.0.2, set check");
    assert_eq!(shown(&services, &checks, &Plan::default()), "delete web.shop.10.1.0.1, delete web.shop.10.1.0.2");
}

#[test]
fn transactions_stay_within_the_limits_of_the_servers() {
    let sizes = |tags: &str| {
        let mut changes = annotated(&[("service-tags", tags)]);
        changes["spec"] = json!({ "externalIPs": Vec::from_iter((0..200).map(|last| format!("203.0.113.{last}"))) });
        let all = transactions(&[], &[], &Case::web(changes).plan());
        assert!(all.concat().len() == 200 && all.iter().all(|it| json!(it).to_string().len() < 300 * 1024));
        Vec::from_iter(all.iter().map(Vec::len))
    };
    assert_eq!(sizes(""), [128, 72]);
    assert!(sizes(&vec!["t".repeat(255); 20].join(",")).len() > 2);
}

#[test]
fn namespaced_mesh_names_cannot_be_taken_by_annotation() {
    let services = vec![external("blog/thief", 2020, Some("shop_api")), external("shop/api", 2021, None)];
    let global = Case { services, ..Case::default() };
    assert_eq!(Vec::from_iter(global.plan().owners.keys()), ["api-shop", "shop_api"]);
    let plan = Case { naming: Some(Naming::Namespaced), ..global }.plan();
    assert_eq!(Vec::from_iter(plan.owners.keys()), ["api-shop"]);
    assert_problems(&plan.outcome, &["\"shop_api\" is reserved for a mesh service of the namespace \"shop\""]);
}

#[test]
fn newer_service_beyond_the_namespaces_budget_is_skipped() {
    let large = |path: &str, year: u16| {
        let mut service = external(path, year, None);
        let addresses = (0..12_000).map(|number| std::net::Ipv4Addr::from(0x0a00_0001 + number).to_string());
        Arc::make_mut(&mut service).sync.external_ips = addresses.collect();
        service
    };
    let services =
        vec![large("blog/a", 2002), large("blog/b", 2001), external("blog/c", 2003, None), large("shop/d", 2004)];
    let plan = Case { services, ..Case::default() }.plan();
    assert_eq!(Vec::from_iter(plan.services.iter().map(|it| it.service.name.as_str())), ["b", "c", "d"]);
    assert!(plan.outcome.problems.iter().any(|it| it.message.contains("namespaceBudgets.syncedInstances")));
}
