//! What names mean under `Namespaced` naming, in the controller and at admission.

use std::sync::Arc;

use lictor_crds::policy::Kind::{self, *};
use lictor_crds::v1alpha1::Naming;
use serde_json::{Value, json};

use super::cluster::{KUBERNETES, MeshCluster, intentions};
use super::{ALLOW_WEB, ROUTES, STORED};
use crate::controllers::policy::authorize::Owners;
use crate::controllers::policy::resource::SERVICE_NAMESPACE;
use crate::controllers::policy::testing::{Cluster, manifest, parse};
use crate::webhook::policy_admission::review;

fn annotated(mut manifest: Value, service_namespace: Option<&str>) -> Value {
    if let Some(namespace) = service_namespace {
        manifest["metadata"]["annotations"] = json!({ SERVICE_NAMESPACE: namespace });
    }
    manifest
}

#[tokio::test]
async fn every_field_that_names_a_service_gets_its_namespace() {
    let datacenter = &Cluster::new(KUBERNETES).cached.datacenters[0];
    let route =
        "routes: [{destination: {service: v2}}, {destination: {namespace: blog}}, {destination: {numRetries: 1}}]";
    let failover = "failover: {'*': {targets: [{service: b}, {service: db, namespace: service.consul}, {service: c, peer: east}]}}";
    let overrides = "upstreamConfig: {overrides: [{name: db}, {name: db, namespace: default}]}";
    let ingress = "listeners: [{port: 80, protocol: http, services: [{name: web, namespace: shop}]}]";
    let machine = "{node: vm, address: a, service: {name: db}}";
    let adopted = "{node: vm, address: a, service: {name: db, namespace: shop}, check: {name: db, serviceId: db}}";
    let token = "{secretName: s, serviceIdentities: [ci, api.shop, db.service.consul]}";
    for (kind, id, spec, expected) in [
        (ServiceRouter, "shop/api", route, json!({ "/Name": "shop_api", "/Routes/0/Destination/Service": "shop_v2" })),
        (
            ServiceRouter,
            "shop/api",
            route,
            json!({ "/Routes/1/Destination/Service": "blog_api", "/Routes/2/Destination/Service": null }),
        ),
        (
            ServiceSplitter,
            "shop/api",
            "splits: [{weight: 100, service: v2}]",
            json!({ "/Splits/0/Service": "shop_v2" }),
        ),
        (
            ServiceResolver,
            "shop/api",
            "redirect: {service: b, namespace: blog}",
            json!({ "/Redirect/Service": "blog_b" }),
        ),
        (ServiceResolver, "shop/api", "failover: {'*': {service: b}}", json!({ "/Failover/*/Service": "shop_b" })),
        (
            ServiceResolver,
            "shop/api",
            failover,
            json!({ "/Failover/*/Targets/0/Service": "shop_b", "/Failover/*/Targets/1/Service": "db" }),
        ),
        (ServiceResolver, "shop/api", failover, json!({ "/Failover/*/Targets/2/Service": "shop_c" })),
        (ServiceDefaults, "shop/api", overrides, json!({ "/UpstreamConfig/Overrides/0/Name": "shop_db" })),
        (ServiceDefaults, "shop/api", overrides, json!({ "/UpstreamConfig/Overrides/1/Name": "default_db" })),
        (
            IngressGateway,
            "consul/in",
            ingress,
            json!({ "/Name": "consul_in", "/Listeners/0/Services/0/Name": "shop_web" }),
        ),
        (TerminatingGateway, "consul/out", "services: [{name: '*'}]", json!({ "/Services/0/Name": "*" })),
        (ServiceDefaults, "shop/api.shop", "protocol: http", json!({ "/Name": "shop_api" })),
        (ServiceDefaults, "consul/db.service.consul", "protocol: http", json!({ "/Name": "db" })),
        (ServiceResolver, "shop/api.shop", "redirect: {namespace: blog}", json!({ "/Redirect/Service": "blog_api" })),
        (ServiceResolver, "shop/api", "redirect: {service: b.blog}", json!({ "/Redirect/Service": "blog_b" })),
        (ServiceResolver, "shop/api", "redirect: {service: b.service.consul}", json!({ "/Redirect/Service": "b" })),
        (
            ServiceResolver,
            "shop/api",
            "redirect: {service: b.blog, namespace: service.consul}",
            json!({ "/Redirect/Service": "b.blog" }),
        ),
        (
            ServiceResolver,
            "shop/api",
            "failover: {'*': {targets: [{service: b.blog, peer: east}]}}",
            json!({ "/Failover/*/Targets/0/Service": "b.blog" }),
        ),
        (Registration, "db", "{node: vm, address: a, service: {name: db.eu}}", json!({ "/Service/Service": "db.eu" })),
        (Registration, "db", machine, json!({ "/Service/Service": "db" })),
        (
            Registration,
            "db",
            adopted,
            json!({ "/Service/Service": "shop_db", "/Check/ServiceID": "shop_db", "/Check/Name": "db" }),
        ),
        (AclToken, "consul/t", token, json!({ "/ServiceIdentities": ["consul_ci", "shop_api", "db"] })),
    ] {
        let resource = Arc::new(parse(manifest(kind, id, spec)));
        let desired = resource.in_datacenter(datacenter).desired.clone();
        let body: Value =
            desired.unwrap_or_else(|problem| panic!("{spec}: {problem:?}")).body.unwrap().parse().unwrap();
        for (pointer, name) in expected.as_object().unwrap() {
            assert_eq!(body.pointer(pointer).unwrap_or(&Value::Null), name, "{pointer} of {body}");
        }
    }
}

#[tokio::test]
async fn admission_and_the_controller_give_the_same_verdict() {
    let to = |destination: &str| intentions(destination, "{name: web, action: allow}");
    let from = |source: &str| intentions("name: api", &format!("{{{source}, action: allow}}"));
    let cases: [(Kind, &str, Option<&str>, String, &str); 23] = [
        (ServiceIntentions, "shop/x", None, to("name: api.shop"), ""),
        (ServiceIntentions, "shop/x", None, to("name: api.shop, namespace: shop"), ""),
        (ServiceIntentions, "shop/x", None, from("name: web.blog"), ""),
        (ServiceIntentions, "shop/x", None, to("name: api.blog"), "NotPermitted: the destination \"api\" of"),
        (ServiceDefaults, "shop/api.blog", None, "{}".to_owned(), "NotPermitted: the destination \"api\" of"),
        (ServiceIntentions, "shop/x", None, from("name: web."), "Invalid: spec.sources[0]: \"web.\" is not a short"),
        (
            ServiceIntentions,
            "shop/x",
            None,
            from("name: web.shop, namespace: blog"),
            "Invalid: spec.sources[0]: \"web.shop\" is in the namespace",
        ),
        (ServiceIntentions, "shop/x", None, to("name: api, namespace: shop"), ""),
        (ServiceIntentions, "shop/x", None, to("name: '*'"), ""),
        (ServiceIntentions, "shop/x", None, from("name: '*', namespace: '*'"), ""),
        (ServiceIntentions, "consul/x", None, to("name: api, namespace: blog"), ""),
        (ServiceDefaults, "consul/db", Some("service.consul"), "{}".to_owned(), ""),
        (
            ServiceIntentions,
            "shop/x",
            None,
            to("name: api, namespace: blog"),
            "NotPermitted: the destination \"api\" of",
        ),
        (ServiceIntentions, "shop/x", None, to("name: '*', namespace: blog"), "NotPermitted: the destination \"*\" of"),
        (ServiceIntentions, "shop/x", None, to("name: '*', namespace: '*'"), "NotPermitted: the destination \"*\""),
        (ServiceIntentions, "shop/x", None, to("name: db, namespace: service.consul"), "NotPermitted: service \"db\""),
        (ServiceIntentions, "shop/x", None, to("name: blog_api, namespace: service.consul"), "NotPermitted: the dest"),
        (ServiceDefaults, "shop/api", Some("blog"), "{}".to_owned(), "NotPermitted: the destination \"api\" of"),
        (
            ServiceIntentions,
            "shop/x",
            None,
            to("name: blog_api"),
            "Invalid: spec.destination: \"blog_api\" is not a short",
        ),
        (
            ServiceIntentions,
            "shop/x",
            None,
            from("name: web, namespace: '*'"),
            "Invalid: spec.sources[0]: the namespace",
        ),
        (
            ServiceIntentions,
            "shop/x",
            None,
            from("name: 'blog_*', namespace: service.consul"),
            "Invalid: spec.sources[0]",
        ),
        (ServiceIntentions, "shop/x", Some("shop"), to("name: api"), "Invalid: metadata.annotations"),
        (ServiceResolver, "shop/api", None, "redirect: {service: '*'}".to_owned(), "Invalid: spec.redirect: only"),
    ];
    for datacenter in [KUBERNETES, "{profile: Kubernetes, config: {trust: Any}}"] {
        for (kind, id, namespace, spec, expected) in &cases {
            let mut cluster = MeshCluster::new(datacenter);
            let resource = parse(annotated(manifest(*kind, id, spec), *namespace));
            let rejection = review(cluster.snapshot(), resource, &Owners::new()).err();
            let rejection = rejection.map(|problem| format!("{:?}: {}", problem.reason, problem.message));
            assert_eq!(rejection.is_none(), expected.is_empty(), "{spec}: {rejection:?}");
            assert!(rejection.as_deref().unwrap_or_default().starts_with(expected), "{spec}: {rejection:?}");

            cluster.apply(*kind, id, spec);
            cluster.edit(*kind, id, |object| *object = annotated(object.take(), *namespace));
            assert!(cluster.sync().await.is_empty() || rejection.is_none(), "{spec}");
            cluster.assert_synced(*kind, id, rejection.as_deref().unwrap_or(STORED));
        }
    }
}

#[tokio::test]
async fn dotted_wildcard_is_every_service_of_its_namespace() {
    let mut cluster = MeshCluster::new(KUBERNETES);
    for service in ["blog_web", "blog_feed", "shop_web"] {
        cluster.start(service);
    }

    cluster.apply(ServiceIntentions, "shop/x", &intentions("name: api", "{name: '*.blog', action: allow}"));
    cluster.sync().await;

    assert_eq!(cluster.sources("shop_api"), "+blog_feed +blog_web");
}

#[tokio::test]
async fn one_file_in_two_namespaces_does_not_conflict() {
    let mut cluster = MeshCluster::new(KUBERNETES);
    let admit = |cluster: &Cluster, id: &str, spec: &str| {
        review(cluster.snapshot(), parse(manifest(ServiceIntentions, id, spec)), &Owners::new())
    };
    for id in ["shop/api", "blog/api"] {
        assert_eq!(admit(&cluster, id, ALLOW_WEB), Ok(None));
        cluster.apply(ServiceIntentions, id, ALLOW_WEB);
        cluster.sync().await;
        cluster.assert_synced(ServiceIntentions, id, STORED);
    }
    assert_eq!([cluster.sources("shop_api"), cluster.sources("blog_api")], ["+shop_web", "+blog_web"]);
    let of_blog = intentions("name: api, namespace: blog", "{name: web, action: deny}");
    assert!(
        admit(&cluster, "consul/x", &of_blog).unwrap_err().message.starts_with("the older ServiceIntentions blog/api")
    );

    cluster.cluster.cached.datacenters.clear();
    assert!(admit(&cluster, "consul/x", &of_blog).unwrap().unwrap().starts_with("no ConsulDatacenter"));
}

#[tokio::test]
async fn change_of_naming_moves_the_entries() {
    let mut cluster = MeshCluster::new("{}");
    cluster.apply(ServiceDefaults, "shop/api", "protocol: http");
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_WEB);
    cluster.apply(ServiceRouter, "shop/api", ROUTES);
    cluster.sync().await;
    for (naming, old, new) in [(Naming::Namespaced, "api", "shop_api"), (Naming::Service, "shop_api", "api")] {
        Arc::make_mut(&mut cluster.cluster.cached.datacenters[0]).spec.inject.naming = Some(naming);
        let deletes = ["router", "intentions", "defaults"].map(|kind| format!("DELETE service-{kind}/{old}"));
        let writes = ["defaults", "intentions", "router"].map(|kind| format!("PUT service-{kind}/{new}"));
        assert_eq!(cluster.sync().await, [deletes, writes].concat());
    }
}
