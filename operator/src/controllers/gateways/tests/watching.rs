//! Which kinds and namespaces are watched.

use super::super::watches::definition_name;
use super::*;
use crate::k8s::cache::Definition;
use crate::k8s::cluster::GatewaySettings;
use crate::testing::{FakeApi, run_for};

#[tokio::test(start_paused = true)]
async fn kind_is_watched_while_its_crd_exists_and_only_in_the_charts_namespaces() {
    let api = FakeApi::default();
    for namespace in ["shop", "blog"] {
        let metadata = json!({ "namespace": namespace, "name": "web", "managedFields": [{ "manager": "kubectl" }] });
        api.hold(&ROUTE.replace("shop", namespace), json!({ "metadata": metadata }));
    }
    api.hold(
        "/api/v1/namespaces/shop/secrets/tls",
        json!({ "metadata": { "name": "tls" }, "data": { "key": "c2VjcmV0" } }),
    );
    let context = context(&api, GatewaySettings { namespaces: vec!["shop".to_owned()], allows_external_ips: false });
    let (watches, name) = (&context.watches, definition_name(Kind::HttpRoute));
    let cached = |kind: Kind| -> Vec<String> {
        let sources = watches.sources.iter().filter(|source| source.kind == kind);
        sources.flat_map(|source| source.objects.all()).map(|it| (*it).clone()).collect()
    };
    let mut watching = Box::pin(async {
        tokio::join!(watches.watch(&context.client), context.caches.watch_definitions(api.client()))
    });
    assert!(!watches.is_listed());
    run_for(SECOND, &mut watching).await;
    assert!(watches.is_listed() && cached(Kind::HttpRoute).is_empty());
    assert_eq!(cached(Kind::Secret), ["3"], "only the resourceVersion");

    api.hang("httproutes");
    watches.definitions.seed("", &name, Some(Definition::default()));
    run_for(SECOND, &mut watching).await;
    assert!(!watches.is_listed());
    api.resume();
    watches.definitions.seed("", &name, Some(Definition { generation: 2, ..Definition::default() }));
    // The watch of a changed CRD starts after two seconds.
    run_for(3 * SECOND, &mut watching).await;
    let [route] = &cached(Kind::HttpRoute)[..] else { panic!("not one route") };
    assert!(watches.is_listed() && route.contains("shop") && !route.contains("kubectl"), "{route}");

    watches.definitions.seed("", &name, None);
    run_for(SECOND, &mut watching).await;
    assert!(watches.is_listed() && cached(Kind::HttpRoute).is_empty());
}

#[tokio::test(start_paused = true)]
async fn nothing_is_written_while_a_list_is_incomplete() {
    let mut cluster = Cluster::with_gateway().await;
    let context = cluster.context.clone();
    let routes = &context.watches.sources.iter().find(|source| source.kind == Kind::HttpRoute).unwrap().objects;
    cluster.take_written();
    routes.clear();
    cluster.run(5 * SECOND).await;
    assert_eq!(cluster.take_written(), [""; 0]);
    routes.list_nothing();
    cluster.run(SECOND).await;
    assert_eq!(cluster.take_written(), ["delete route/HTTPRoute/shop/web", "delete backend/Service/shop/web/80"]);
}

#[tokio::test(start_paused = true)]
async fn class_is_accepted_under_any_crd_and_says_whether_it_knows_their_release() {
    let mut cluster = Cluster::new();
    // Up to v1.1, it is a list of strings.
    cluster.api.refuse_field("/status/supportedFeatures");
    for (version, expected) in [("v1.1.0", "True SupportedVersion"), ("v1.60.0", "False UnsupportedVersion")] {
        for kind in Kind::CUSTOM {
            let definition = Definition { bundle_version: version.to_owned(), ..Definition::default() };
            cluster.context.caches.definitions.seed("", &definition_name(*kind), Some(definition));
        }
        cluster.run(5 * SECOND).await;
        assert_condition(&cluster.object(CLASS), "Accepted", "True", "");
        assert_condition(&cluster.object(CLASS), "SupportedVersion", expected, "");
    }
    cluster.api.take_writes();
    cluster.run(30 * SECOND).await;
    assert_eq!(cluster.api.take_writes(), [""; 0]);
}
