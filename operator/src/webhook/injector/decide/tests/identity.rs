//! Datacenters, service names and ports.

use super::*;

#[test]
fn lictor_and_consul_annotations_are_equivalent() {
    for (annotations, services, upstreams) in [
        (
            json!({ "lictor.dev/services": "web:8080, web-admin:9090", "lictor.dev/upstreams": "api:9191, api:9192:dc2" }),
            vec!["web:8080", "web-admin:9090"],
            vec!["api:9191", "api:9192:dc2"],
        ),
        (json!({ "lictor.dev/services": "web:admin" }), vec!["web:9090"], vec![]),
        (
            json!({ "connect-service": "web", "connect-service-port": "http",
                    "connect-service-upstreams": "api:1234,store.svc:1235,api:1236:dc2,store.svc.dc2.dc:1237" }),
            vec!["web:8080"],
            vec!["api:1234", "store:1235", "api:1236:dc2", "store:1237:dc2"],
        ),
        (
            json!({ "connect-service": "web,web-admin", "connect-service-port": "8080,admin" }),
            vec!["web:8080", "web-admin:9090"],
            vec![],
        ),
        (json!({ "connect-service-port": "1", "lictor.dev/connect-service-port": "2" }), vec!["web:2"], vec![]),
        (
            json!({ "connect-service-upstreams": "a.default:http,b.svc.default.ns.default.ap:2:mesh_gateway_mode=none" }),
            vec!["web:9090"],
            vec!["a:8080", "b:2"],
        ),
    ] {
        let admitted = Case::new().annotations(annotations.clone()).admit();
        assert_eq!((admitted.flags("-service"), admitted.flags("-upstream")), (services, upstreams), "{annotations}");
        assert!(admitted.warnings.is_empty(), "{:?}", admitted.warnings);
    }
    let query = Case::new().annotations(json!({ "connect-service-upstreams": "a:1,prepared_query:near:2" })).admit();
    assert_eq!((query.flags("-upstream"), &query.config()["preparedQueries"]), (vec!["a:1", "near:2"], &json!([2])));
    let bound = Case::new().annotations(json!({ "connect-service-upstreams": "a:1:local_bind_address=[::1]" })).admit();
    assert_eq!(bound.config()["upstreamAddresses"], json!({ "1": "::1" }));
}

#[test]
fn invalid_names_and_ports_are_rejected_with_fix() {
    for (key, value, expected) in [
        ("lictor.dev/services", "Web:80", "invalid service name \"Web\""),
        ("lictor.dev/services", "web:https", "invalid port \"https\""),
        ("lictor.dev/services", "web:0", "invalid port \"0\""),
        ("lictor.dev/services", "", "name at least one service"),
        ("lictor.dev/services", "web:1,web:2", "service \"web\" is used twice"),
        ("lictor.dev/services", "web:20000", "port 20000 is reserved for the sidecar"),
        ("lictor.dev/services", "other", "services: [other]"),
        ("lictor.dev/upstreams", "api", "invalid entry \"api\": expected NAME:PORT"),
        ("lictor.dev/upstreams", "api:20000", "port 20000 is reserved for the sidecar"),
        ("lictor.dev/upstreams", "api:8080", "which is also a service port"),
        ("lictor.dev/upstreams", "api:1:dc 2", "invalid datacenter name \"dc 2\""),
        ("lictor.dev/upstreams", "api:1:dc2,api:2:dc2", "service \"api\" is used twice"),
        ("connect-service-upstreams", "api.svc.east.peer:1:dc2", "a peer excludes a datacenter"),
        ("connect-service-upstreams", "api.team:1", "other than \"default\""),
        ("connect-service-upstreams", "api:1:local_bind_address=0.0.0.0", "must be on loopback"),
        ("connect-service", "web,admin", "give one port for each service"),
        ("lictor.dev/datacenter", "dc9", "one of: consul/dc1"),
    ] {
        Case::new().annotations(json!({ key: value })).assert_refused(expected);
    }
}

#[test]
fn identity_depends_on_service_account_and_namespace() {
    let outsider = Case::new().namespace(json!({ "name": "elsewhere", "labels": { "mesh": "on", INJECT: "enabled" } }));
    outsider.assert_refused("add it to spec.inject.namespaces");
    outsider.assert_refused("{namespace: elsewhere, serviceAccount: web, services: [web]}");
    let selected =
        outsider.datacenter(json!({ "inject": { "namespaceSelector": { "matchLabels": { "mesh": "on" } } } }));
    assert_eq!(selected.admit().flags("-service"), ["web:8080"]);

    let other = Case::new().namespace(json!({ "name": "other" }));
    other.assert_refused("is not bound to service \"web\"");
    other.clone().consul_profile().assert_refused("is not bound to service \"web\"");
    let batch = other.spec(json!({ "serviceAccountName": "batch" })).annotations(json!({ "connect-service": "jobs" }));
    assert_eq!(batch.admit().flags("-service"), ["jobs:8080"]);
    batch.namespace(json!({ "name": "apps" })).assert_refused("is not bound to service \"jobs\"");

    for account in [Value::Null, json!("default")] {
        Case::new().spec(json!({ "serviceAccountName": account })).assert_refused("'default' has no identity");
    }
}

#[test]
fn datacenter_is_selected_by_annotation_or_namespace() {
    let east = datacenter("east", &json!({ "namespaces": ["apps"] }));
    let west = datacenter("west", &json!({ "namespaces": ["shops"] }));
    let both = datacenter("both", &json!({ "namespaces": ["apps", "shops"] }));
    let among =
        |datacenters: &[&Value]| Case { datacenters: datacenters.iter().copied().cloned().collect(), ..Case::new() };
    assert_eq!(among(&[&east, &west]).admit().audience(), "lictor://consul/east");
    let ambiguous = among(&[&east, &both]);
    assert_eq!(ambiguous.admit().audience(), "lictor://consul/both", "of equal age, the first by name");
    let other = datacenter("other", &json!({}));
    among(&[&west, &other]).assert_refused("consul/other, consul/west");
    let by_namespace = ambiguous.namespace(json!({ "annotations": { DATACENTER: "east" } }));
    assert_eq!(by_namespace.admit().audience(), "lictor://consul/east");
    assert_eq!(
        by_namespace.annotations(json!({ DATACENTER: "consul/both" })).admit().audience(),
        "lictor://consul/both"
    );
    among(&[]).assert_refused("datacenter.create=true");

    let mut young = Case::new();
    young.datacenters[0]["status"] = Value::Null;
    young.assert_refused("is not ready: it has no server CA");
}

#[test]
fn service_naming_takes_the_first_source_that_has_a_name() {
    let anonymous = Case::new().consul_profile().spec(json!({ "serviceAccountName": "default" }));
    let headless = json!({ "spec": { "clusterIP": "None" } });
    let ignored = json!({ "metadata": { "labels": { "consul.hashicorp.com/service-ignore": "true" } } });
    let several = anonymous
        .clone()
        .service("a-ignored", json!([1]), ignored)
        .service("a-headless", json!([2]), headless)
        .service("b", json!(["admin"]), json!({}))
        .service("web", json!([4]), json!({}))
        .service("a-other", json!([5]), json!({ "spec": { "selector": { "app": "other" } } }));
    for (case, expected, awaits) in [
        (several.clone().annotations(json!({ "connect-service": "own" })), "own:9090", false),
        (several.clone().annotations(json!({ "kubernetes-service": "a-headless" })), "a-headless:2", false),
        (several.clone().spec(json!({ "serviceAccountName": "web" })), "web:4", false),
        (several, "b:9090", false),
        (Case::new().consul_profile(), "web:8080", true),
        (anonymous.clone(), "shop:8080", true),
        (anonymous.clone().pod(json!({ "metadata": { "labels": { "app": "Not_a_name" } } })), "main:8080", true),
    ] {
        let admitted = case.admit();
        assert_eq!((admitted.flags("-service"), case.review().awaits_service), (vec![expected], awaits));
        let name = expected.split(':').next().expect("a name");
        assert_eq!(*admitted.audience(), format!("lictor://consul/dc1/services/{name}"));
    }
    let two = anonymous.clone().annotations(json!({ "lictor.dev/services": "z:1,a:2" }));
    assert_eq!(two.admit().audience(), "lictor://consul/dc1/services/a,z");
    let owner = json!({ "apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "u" });
    assert!(!anonymous.pod(json!({ "metadata": { "ownerReferences": [owner] } })).review().awaits_service);
}

#[test]
fn pod_without_port_is_a_pure_client_unless_a_service_has_one() {
    let portless = Case::new().container(json!({ "ports": null }));
    let client = portless.admit();
    assert_eq!((&client.config()["isClientOnly"], &client.application()["lifecycle"]), (&json!(true), &Value::Null));
    let served = portless.clone().service("any", json!([7000]), json!({})).admit();
    assert_eq!((served.flags("-service"), &served.config()["isClientOnly"]), (vec!["web:7000"], &Value::Null));
    portless.annotations(json!({ "lictor.dev/services": "web:1,web-admin" })).assert_refused("\"web-admin:PORT\"");
}

#[test]
fn service_for_the_sidecars_metrics_gives_the_pod_no_port() {
    let client = Case::new().consul_profile().container(json!({ "ports": null }));
    let config = client
        .service("web", json!([20200]), json!({}))
        .annotations(json!({ "enable-metrics": "true" }))
        .admit()
        .config();
    assert_eq!((&config["isClientOnly"], &config["metrics"]["port"]), (&json!(true), &json!(20200)));
}

#[test]
fn one_service_may_have_several_ports() {
    let annotations = json!({ "connect-service-port": "http,admin", "connect-service-default-port": "admin" });
    let case = Case::new().annotations(annotations).service("more", json!([7000, 9191]), json!({}));
    assert_eq!(case.admit().flags("-service"), ["web:9090"]);
    assert_eq!(case.admit().config()["meshPorts"], json!([8080]));
    let transparent = case.annotations(json!({ "transparent-proxy": "true", "lictor.dev/upstreams": "api:9191" }));
    assert_eq!(transparent.admit().config()["meshPorts"], json!([7000, 8080]), "never a listener of the sidecar");
}
