//! Writes, deletions, ownership and status of config entries.

use std::sync::Arc;

use kube::ResourceExt;
use lictor_crds::policy::Kind::{self, ServiceDefaults, ServiceIntentions, ServiceRouter};
use serde_json::json;

use super::{ALLOW_GET, ALLOW_WEB, API, DENY_WEB, ROUTES, STORED, job};
use crate::controllers::policy::pass::Job;
use crate::controllers::policy::resource::{DATACENTER, MIGRATE_ENTRY, Problem, Reason};
use crate::controllers::policy::status::Outcome;
use crate::controllers::policy::testing::{Cluster, definition_path, path, yaml};
use crate::controllers::policy::unassigned;
use crate::k8s::assignment::tests::created;

const DELETED: &str = "2030-01-01T00:00:00Z";

fn action(cluster: &Cluster) -> serde_json::Value {
    cluster.servers.entry(API)["Sources"][0]["Action"].clone()
}

/// A cluster in which `shop/api` allows `web`.
async fn synced() -> Cluster {
    let cluster = Cluster::new("{}");
    cluster.servers.seed("/v1/catalog/service/api", json!([]));
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_WEB);
    assert_eq!(cluster.settle(&mut job()).await, [format!("PUT {API}")]);
    cluster
}

#[tokio::test]
async fn entry_follows_its_resource_and_an_unchanged_one_causes_no_write() {
    let cluster = synced().await;
    let meta = json!({
        "external-source": "kubernetes",
        "consul.hashicorp.com/source-datacenter": "dc1",
        "lictor.dev/owner": "shop/api",
    });
    assert_eq!(cluster.servers.entry(API)["Meta"], meta);
    cluster.assert_synced(ServiceIntentions, "shop/api", STORED);
    assert_eq!(cluster.condition(ServiceIntentions, "shop/api", "Enforced"), "Enforced: ");
    let before = cluster.api.objects();
    assert!(before.values().any(|event| event["reason"] == "Synced" && event["regarding"]["name"] == "api"));
    assert!(cluster.settle(&mut job()).await.is_empty());
    assert_eq!(cluster.api.objects(), before);

    let old = cluster.object(ServiceIntentions, "shop/api")["status"].clone();
    cluster.apply(ServiceIntentions, "shop/api", DENY_WEB);
    cluster.settle(&mut job()).await;
    assert_eq!(action(&cluster), "deny");
    let new = cluster.object(ServiceIntentions, "shop/api")["status"].clone();
    assert_ne!(new["lastSyncedTime"], old["lastSyncedTime"]);
    assert_eq!(new["lastSyncedTime"], new["conditions"][0]["lastTransitionTime"]);
    assert_eq!(new["observedGeneration"], 2);

    cluster.api.lose(&path(ServiceIntentions, "shop/api"));
    assert_eq!(cluster.settle(&mut job()).await, [format!("DELETE {API}")]);
}

#[tokio::test]
async fn bad_update_leaves_the_last_good_entry_even_against_a_newer_resource() {
    let cluster = synced().await;
    cluster.apply(ServiceIntentions, "shop/newer", DENY_WEB);
    for (spec, problem) in [
        (
            "{destination: {name: api}, sources: [{name: web, action: allow}, {name: 'we*', action: allow}]}",
            "Invalid: spec.sources[1].name",
        ),
        (ALLOW_GET, "ConsulAgentError: the servers refused the request: the protocol is tcp"),
    ] {
        cluster.apply(ServiceIntentions, "shop/api", spec);
        assert!(cluster.settle(&mut job()).await.is_empty());
        cluster.assert_synced(ServiceIntentions, "shop/api", problem);
        cluster.assert_synced(ServiceIntentions, "shop/newer", "Conflict: the older ServiceIntentions shop/api");
    }
    cluster.api.lose(&path(ServiceIntentions, "shop/api"));
    assert_eq!(cluster.settle(&mut job()).await, [format!("PUT {API}")], "taken over without a gap");
    assert_eq!(action(&cluster), "deny");
}

#[tokio::test(start_paused = true)]
async fn source_whose_permissions_the_servers_go_on_refusing_is_denied() {
    let (cluster, mut job) = (synced().await, job());
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_GET);
    assert!(cluster.settle(&mut job).await.is_empty(), "the protocol may still arrive");

    tokio::time::advance(std::time::Duration::from_secs(6)).await;
    cluster.settle(&mut job).await;
    assert_eq!(action(&cluster), "deny");
    let synced = cluster.condition(ServiceIntentions, "shop/api", "Synced");
    assert!(synced.ends_with("until then, the sources that have new permissions or ports are denied"), "{synced}");

    cluster.apply(ServiceDefaults, "shop/api", "protocol: http");
    cluster.settle(&mut job).await;
    cluster.settle(&mut job).await;
    cluster.assert_synced(ServiceIntentions, "shop/api", STORED);
}

#[tokio::test(start_paused = true)]
async fn refused_defaults_apply_what_restricts_and_reopen_without_it() {
    let (cluster, mut job) = (Cluster::new("{}"), job());
    cluster.apply(ServiceDefaults, "shop/api", "{protocol: http, mutualTLSMode: permissive}");
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_GET);
    cluster.settle(&mut job).await;

    // The permissions need HTTP.
    for (restriction, is_closed) in [("rateLimits: {instanceLevel: {requestsPerSecond: 1}}", true), ("", false)] {
        cluster.apply(ServiceDefaults, "shop/api", &format!("{{protocol: tcp, mutualTLSMode: strict, {restriction}}}"));
        cluster.settle(&mut job).await;
        tokio::time::advance(std::time::Duration::from_secs(6)).await;
        cluster.settle(&mut job).await;

        let stored = cluster.servers.entry("/v1/config/service-defaults/api");
        assert_eq!([&stored["Protocol"], &stored["MutualTLSMode"]], ["http", "strict"]);
        assert_eq!(stored.to_string().contains("lictor/closed"), is_closed, "{stored}");
    }
}

#[tokio::test]
async fn deleted_resource_grants_nothing_when_the_servers_refuse_its_successor() {
    let cluster = synced().await;
    cluster.apply(ServiceIntentions, "shop/newer", ALLOW_GET);
    cluster.api.lose(&path(ServiceIntentions, "shop/api"));
    assert_eq!(cluster.settle(&mut job()).await, [format!("DELETE {API}")]);
}

#[tokio::test]
async fn order_of_applying_does_not_matter_and_refused_entries_block_no_other() {
    let (cluster, mut job) = (Cluster::new("{}"), job());
    (0..60).for_each(|at| cluster.apply(ServiceRouter, &format!("shop/tcp-{at}"), ROUTES));
    cluster.apply(ServiceRouter, "shop/web", ROUTES);
    assert!(cluster.settle(&mut job).await.is_empty());
    cluster.assert_synced(ServiceRouter, "shop/web", "ConsulAgentError");
    cluster.apply(ServiceDefaults, "shop/web", "protocol: http");
    assert_eq!(cluster.settle(&mut job).await[0], "PUT /v1/config/service-defaults/web");
    cluster.settle(&mut job).await;
    cluster.assert_synced(ServiceRouter, "shop/web", STORED);
}

#[tokio::test]
async fn changes_through_the_api_are_undone() {
    let (cluster, mut job) = (synced().await, job());
    cluster.settle(&mut job).await;
    cluster.servers.seed(API, json!({ "Name": "api", "Sources": [{ "Name": "web", "Action": "deny" }] }));
    cluster.settle(&mut job).await;
    assert_eq!(action(&cluster), "allow");
    cluster.servers.state().entries.remove(API);
    assert_eq!(cluster.settle(&mut job).await, [format!("PUT {API}")]);
}

#[tokio::test]
async fn existing_entry_is_adopted_only_from_this_datacenter_or_on_request() {
    for (source, spec, migrates, synced, is_adopted) in [
        (Some("dc1"), DENY_WEB, false, STORED, true),
        (None, ALLOW_WEB, true, STORED, true),
        (None, ALLOW_WEB, false, "Synced: the service-intentions entry \"api\" was written through the API", false),
        (None, DENY_WEB, false, "ExternallyManagedConfigError", false),
        (Some("dc2"), DENY_WEB, false, "ExternallyManagedConfigError", false),
        (None, DENY_WEB, true, "MigrationFailedError", false),
    ] {
        let cluster = Cluster::new("{}");
        let meta = source.map(|source| json!({ "consul.hashicorp.com/source-datacenter": source }));
        let sources = json!([{ "Name": "web", "Action": "allow", "Precedence": 9, "Type": "consul" }]);
        cluster.servers.seed(API, json!({ "Name": "api", "Sources": sources, "Meta": meta }));
        cluster.apply(ServiceIntentions, "shop/api", spec);
        cluster.edit(ServiceIntentions, "shop/api", |it| {
            it["metadata"]["annotations"] = json!({ MIGRATE_ENTRY: migrates.to_string() });
        });
        assert_eq!(cluster.settle(&mut job()).await.len(), usize::from(is_adopted), "{synced}");
        cluster.assert_synced(ServiceIntentions, "shop/api", synced);
        cluster.api.lose(&path(ServiceIntentions, "shop/api"));
        assert_eq!(cluster.settle(&mut job()).await.len(), usize::from(is_adopted), "{synced}");
    }
}

#[tokio::test]
async fn entry_survives_a_lagging_cache_and_the_deletion_of_its_crd() {
    let mut cluster = synced().await;
    cluster.pass(&mut job(), &cluster.cached).await.unwrap();
    assert_eq!(action(&cluster), "allow", "the cache lacks a resource that exists");

    cluster.api.lose(&path(ServiceIntentions, "shop/api"));
    let terminating = json!({ "metadata": { "deletionTimestamp": "2026-01-01T00:00:00Z" } });
    cluster.api.hold(&definition_path(ServiceIntentions), terminating);
    assert!(cluster.settle(&mut job()).await.is_empty(), "the cache has not seen the CRD's deletion");
    cluster.api.lose(&definition_path(ServiceIntentions));
    assert!(cluster.settle(&mut job()).await.is_empty());
    cluster.cached.kinds.clear();
    assert!(cluster.settle(&mut job()).await.is_empty());
}

#[tokio::test]
async fn resource_stays_with_the_older_datacenter_until_it_names_another() {
    let mut cluster = synced().await;
    cluster.add_datacenter("a-drill", yaml("inject: {namespaces: [shop]}"));
    cluster.add_datacenter("dc2", yaml("inject: {namespaces: [shop]}"));
    for (datacenter, year) in cluster.cached.datacenters.iter_mut().zip(2030..) {
        Arc::make_mut(datacenter).metadata.creation_timestamp = created("consul", year).creation_timestamp();
    }
    cluster.apply(ServiceIntentions, "shop/api", DENY_WEB);
    unassigned::reconcile(&cluster.snapshot(), &cluster.reporter).await.expect("a pass");
    assert_eq!(cluster.settle(&mut job()).await, [format!("PUT {API}")]);
    assert_eq!(action(&cluster), "deny");
    cluster.edit(ServiceIntentions, "shop/api", |it| it["metadata"]["annotations"] = json!({ DATACENTER: "dc2" }));
    assert_eq!(cluster.settle(&mut job()).await, [format!("DELETE {API}")]);
}

#[tokio::test]
async fn crds_of_consul_k8s_are_ignored_unless_the_mode_is_manage() {
    for (spec, is_managed) in [("{}", false), ("config: {mode: Ignore}", false), ("config: {mode: Manage}", true)] {
        let mut cluster = Cluster::new(spec);
        cluster.cached.kinds.values_mut().for_each(|listed| listed.is_ours = false);
        cluster.apply(ServiceIntentions, "shop/api", ALLOW_WEB);
        let finalizers = json!(["finalizers.consul.hashicorp.com", "example.com/backup"]);
        cluster.edit(ServiceIntentions, "shop/api", |it| it["metadata"]["finalizers"] = finalizers);
        unassigned::reconcile(&cluster.snapshot(), &cluster.reporter).await.expect("a pass");
        assert_eq!(cluster.settle(&mut job()).await.len(), usize::from(is_managed));
        let object = cluster.object(ServiceIntentions, "shop/api");
        assert_eq!(object["status"].is_object(), is_managed);
        cluster.edit(ServiceIntentions, "shop/api", |it| it["metadata"]["deletionTimestamp"] = DELETED.into());
        unassigned::reconcile(&cluster.snapshot(), &cluster.reporter).await.expect("a pass");
        let object = cluster.object(ServiceIntentions, "shop/api");
        assert_eq!(object["metadata"]["finalizers"] == json!(["example.com/backup"]), is_managed);
    }
}

#[tokio::test]
async fn outage_is_reported_only_on_resources_that_wait_for_the_servers() {
    let cluster = synced().await;
    cluster.apply(ServiceDefaults, "shop/api", "protocol: http");
    cluster.servers.state().is_down = true;
    let snapshot = cluster.snapshot();
    let error = cluster.pass(&mut job(), &snapshot).await.unwrap_err();
    let problem = Problem::new(Reason::ConsulAgentError, error.to_string());
    let resources = snapshot.resources_of(&snapshot.datacenters[0], Kind::ALL);
    cluster.reporter.report(resources.filter_map(|it| Outcome::postponed(it, &problem)).collect()).await;
    cluster.assert_synced(ServiceIntentions, "shop/api", STORED);
    cluster.assert_synced(ServiceDefaults, "shop/api", "ConsulAgentError: no server completed the request");
}

#[tokio::test]
async fn second_operator_keeps_its_finalizer_and_both_stop_writing() {
    let mut cluster = Cluster::new("config: {mode: Manage}");
    cluster.cached.kinds.values_mut().for_each(|listed| listed.is_ours = false);
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_WEB);
    let theirs = crate::controllers::policy::resource::api(&cluster.api.client(), ServiceIntentions, "shop");
    let mut additions = 0;
    for _ in 0..5 {
        // Like consul-k8s, the other operator adds its finalizer whenever a live resource lacks it.
        if theirs.get("api").await.unwrap().finalizers().is_empty() {
            let patch = json!({ "metadata": { "finalizers": ["finalizers.consul.hashicorp.com"] } });
            theirs.patch("api", &Default::default(), &kube::api::Patch::Merge(patch)).await.unwrap();
            additions += 1;
        }
        unassigned::reconcile(&cluster.snapshot(), &cluster.reporter).await.expect("a pass");
        cluster.settle(&mut job()).await;
    }
    assert_eq!((additions, action(&cluster)), (1, json!("allow")));
}

#[tokio::test(start_paused = true)]
async fn resources_wait_for_the_state_and_are_written_once_it_is_back() {
    use crate::controllers::policy::{Watches, run};
    let (cluster, caches) = (Cluster::new("{}"), crate::controllers::policy::testing::empty_caches());
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_WEB);
    let definition = json!({ "metadata": ServiceIntentions.definition()["metadata"] });
    cluster.api.hold(&definition_path(ServiceIntentions), definition);
    let mut present = crate::servers::testing::datacenter(&cluster.api, "dc1");
    present.spec.inject.namespaces = vec!["shop".to_owned()];
    let mut restoring = present.clone();
    restoring.spec.restore_from = Some(Default::default());
    caches.datacenters.seed("consul", "dc1", Some(restoring));
    caches.namespaces.seed("", "shop", None);
    let watches = Watches::new(&caches).for_tenure(&caches);
    let connector = crate::servers::testing::FakeServers::connector(cluster.servers.clone());
    let syncing = Box::pin(run(
        cluster.api.client(),
        connector,
        watches.clone(),
        cluster.reporter.events.clone(),
        cluster.reporter.attribution.authors.clone(),
        String::new(),
    ));
    let mut running = Box::pin(async {
        tokio::join!(
            syncing,
            Box::pin(caches.watch_definitions(cluster.api.client())),
            Box::pin(watches.watch(cluster.api.client()))
        )
    });
    crate::testing::run_for(std::time::Duration::from_secs(20), &mut running).await;
    assert_eq!(cluster.servers.state().writes, [""; 0]);
    cluster.assert_synced(
        ServiceIntentions,
        "shop/api",
        "NoDatacenter: ConsulDatacenter consul/dc1 waits for a restore",
    );
    caches.datacenters.seed("consul", "dc1", Some(present));
    crate::testing::run_for(std::time::Duration::from_secs(1), &mut running).await;
    assert_eq!(action(&cluster), "allow");
}

#[tokio::test]
async fn restriction_that_kubernetes_prunes_stays_until_the_spec_is_edited() {
    let cases = [
        (
            ServiceIntentions,
            "{destination: {name: api}, sources: [{name: web, action: allow, ports: [80]}]}",
            ALLOW_WEB,
        ),
        (ServiceDefaults, "{protocol: http, externalAuth: {service: opa}}", "{protocol: http}"),
    ];

    for naming in ["{}", "inject: {naming: Namespaced}"] {
        for (kind, restricted, pruned) in cases {
            let cluster = Cluster::new(naming);
            cluster.apply(kind, "shop/api", restricted);
            assert_eq!(cluster.settle(&mut job()).await.len(), 1);

            cluster.edit(kind, "shop/api", |object| {
                object["spec"] = yaml(pruned);
                object["status"]["observedGeneration"].take();
            });
            assert_eq!(cluster.settle(&mut job()).await, [""; 0]);
            cluster.assert_synced(kind, "shop/api", "Invalid: Kubernetes has dropped");

            cluster.apply(kind, "shop/api", pruned);
            assert_eq!(cluster.settle(&mut job()).await.len(), 1);
            assert_eq!(cluster.condition(kind, "shop/api", "NeedsLictorCrd"), "");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn restored_entries_count_as_synced_only_when_none_allows_more_than_its_resource() {
    let cluster = synced().await;
    let mut job = job();
    let mut is_synced_by_pass = async || {
        cluster.pass(&mut job, &cluster.snapshot()).await.unwrap();
        job.synced_part().is_some()
    };
    assert!(is_synced_by_pass().await);

    cluster.apply(ServiceIntentions, "shop/api", DENY_WEB);
    assert_eq!([is_synced_by_pass().await, is_synced_by_pass().await], [false, true]);

    // The servers refuse permissions for TCP, so the stored allowance stays until the service is closed.
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_WEB);
    cluster.settle(&mut super::job()).await;
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_GET);
    assert_eq!([is_synced_by_pass().await, is_synced_by_pass().await], [false, false]);
    assert_eq!(action(&cluster), "allow");

    tokio::time::advance(std::time::Duration::from_secs(5)).await;
    is_synced_by_pass().await;
    assert!(is_synced_by_pass().await, "a refused resource does not prolong the hold");
    assert_ne!(action(&cluster), "allow");
}
