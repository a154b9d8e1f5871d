//! Servers that store `NAMESPACE_*`, with their real state machine for the decisions.

use std::sync::Arc;

use lictor_crds::policy::Kind::ServiceIntentions;
use lictor_runtime::{Rng, SeededRng};
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::command::{Effect, IntentionsSet, ServiceClaim};
use lictor_types::intention::decide;
use lictor_types::namespace_wildcard::FEATURE;
use lictor_types::query::{IntentionMatch, IntentionQuery};
use lictor_types::{Action, Answer, Command, Envelope, Query, Timestamp};
use serde_json::json;

use super::STORED;
use super::cluster::{KUBERNETES, MeshCluster, intentions};
use crate::controllers::policy::testing::{Cluster, path};

const SERVICES: [&str; 5] = ["shop_api", "shop_web", "shop_job", "blog_api", "blog_web"];

fn upgrade_servers(cluster: &MeshCluster) {
    cluster.servers.seed("/v1/internal/features", json!([FEATURE]));
}

fn open_shop(cluster: &MeshCluster) {
    cluster.apply(ServiceIntentions, "shop/all", &intentions("name: '*'", "{name: '*', action: allow}"));
}

/// Whether each pair may call. All kinds of readers must agree.
fn decisions(cluster: &MeshCluster) -> Vec<Option<bool>> {
    let state = cluster.servers.state();
    let entries = state.entries.values().filter(|entry| entry["Kind"] == "service-intentions");
    let sets = entries.map(|it| IntentionsSet { entry: serde_json::from_value(it.clone()).unwrap(), cas: None });
    let claims =
        SERVICES.map(|it| Command::ServiceClaim(ServiceClaim { service: it.into(), namespace: it[..4].into() }));
    let mut store = Store::new();
    for (number, command) in (0_u128..).zip(sets.map(Command::IntentionsSet).chain(claims)) {
        let envelope = Envelope { request_id: number.to_be_bytes(), leader_time: Timestamp(0), command, ahead: None };
        assert_eq!(store.apply(&envelope).outcome.effect, Effect::Applied);
    }
    let system = |query| Authorized::system(LeaderTask::Reconcile, query);
    let matching =
        |by_source, name: &str| system(Query::IntentionMatch(IntentionMatch { by_source, name: name.into() }));
    let decision = |source: &str, destination: &str| {
        let pair = IntentionQuery { source: source.into(), destination: destination.into() };
        let Answer::IntentionCheck(checked) = store.answer(&system(Query::IntentionCheck(pair))).answer else {
            panic!()
        };
        for (result, knows_patterns) in [
            (store.intention_patterns(&matching(false, destination)), true),
            (store.answer(&matching(false, destination)), false),
            (store.answer(&matching(true, source)), false),
            (store.answer(&system(Query::Intentions)), false),
        ] {
            let Answer::Intentions(mut all) = result.answer else { panic!() };
            all.retain(|it| knows_patterns || !it.source.name.ends_with("_*"));
            let decided = decide(&all, source, destination).map(|it| it.source.action == Action::Allow);
            assert_eq!(decided, checked, "{source} => {destination}: {all:?}");
        }
        checked
    };
    SERVICES.iter().chain(&["vm"]).flat_map(|source| SERVICES.map(|it| decision(source, it))).collect()
}

#[tokio::test]
async fn service_that_joins_a_namespace_writes_no_intention() {
    for services in [10, 300] {
        let mut cluster = MeshCluster::new(KUBERNETES);
        upgrade_servers(&cluster);
        (0..services).for_each(|at| cluster.start(&format!("shop_s{at}")));
        open_shop(&cluster);
        assert_eq!(cluster.sync().await, ["PUT service-intentions/shop_*"]);
        cluster.assert_synced(ServiceIntentions, "shop/all", STORED);
        cluster.start("shop_late");
        assert_eq!(cluster.sync().await, [""; 0]);
        cluster.api.lose(&path(ServiceIntentions, "shop/all"));
        assert_eq!(cluster.sync().await, ["DELETE service-intentions/shop_*"]);
    }
}

#[tokio::test]
async fn random_rules_decide_as_their_expansion_at_each_pass_of_an_upgrade_and_back() {
    let sources = [("'*'", "'*'"), ("shop", "'*'"), ("blog", "'*'"), ("shop", "web"), ("blog", "web"), ("shop", "api")];
    let mut stored_wildcards = 0;
    for seed in 0..12 {
        let rng = SeededRng::new(seed);
        let mut cluster = MeshCluster::new(KUBERNETES);
        SERVICES.into_iter().for_each(|service| cluster.start(service));
        for id in ["shop/all", "shop/api", "shop/web", "blog/all", "blog/api", "consul/all"] {
            let source = |(namespace, name): &(&str, &str)| {
                let action = ["allow", "deny"].get(rng.below(6) as usize)?;
                Some(format!("{{name: {name}, namespace: {namespace}, action: {action}}}"))
            };
            let sources: Vec<_> = sources.iter().filter_map(source).collect();
            let name = id.split_once('/').unwrap().1.replace("all", "'*'");
            cluster.apply(ServiceIntentions, id, &intentions(&format!("name: {name}"), &sources.join(",")));
        }
        cluster.sync().await;
        let expected = decisions(&cluster);
        upgrade_servers(&cluster);
        for is_federated in [false, true] {
            if is_federated {
                let federation = Cluster::federated().cached.datacenters[0].spec.federation.clone();
                Arc::make_mut(&mut cluster.cluster.cached.datacenters[0]).spec.federation = federation;
            }
            for pass in 0..3 {
                cluster.pass_with(&cluster.snapshot()).await;
                assert_eq!(decisions(&cluster), expected, "seed {seed}, pass {pass}, federated: {is_federated}");
            }
            let stored = json!(cluster.servers.state().entries).to_string();
            assert!(!stored.contains(if is_federated { "_*\"" } else { " => " }), "seed {seed}: {stored}");
            stored_wildcards += stored.matches("_*\"").count();
        }
    }
    assert!(stored_wildcards > 12);
}

#[tokio::test]
async fn stored_wildcard_outlasts_a_bad_update_and_a_lost_server_and_yields_to_an_entry_of_the_api() {
    let mut cluster = MeshCluster::new(KUBERNETES);
    SERVICES.into_iter().for_each(|service| cluster.start(service));
    let entry =
        json!({"Kind": "service-intentions", "Name": "shop_web", "Sources": [{"Name": "vm", "Action": "deny"}]});
    cluster.servers.seed("/v1/config/service-intentions/shop_web", entry);
    open_shop(&cluster);
    cluster.sync().await;
    let expected = decisions(&cluster);
    upgrade_servers(&cluster);
    cluster.sync().await;
    assert_eq!(decisions(&cluster), expected);
    cluster.assert_synced(ServiceIntentions, "shop/all", "ExternallyManagedConfigError");

    cluster.servers.state().entries.retain(|path, _| path.ends_with("shop_*"));
    assert_eq!(cluster.sync().await, [""; 0], "no server reports the feature");
    let with_mistake = "{name: '*', action: allow}, {name: 'we*', action: allow}";
    cluster.apply(ServiceIntentions, "shop/all", &intentions("name: '*'", with_mistake));
    assert_eq!(cluster.sync().await, [""; 0]);
    assert_eq!(cluster.sources("shop_*"), "+shop_*");

    // A mistake that may be a denial closes.
    cluster.apply(ServiceIntentions, "shop/all", &intentions("name: '*'", "{name: web, action: alow}"));
    cluster.sync().await;
    assert_eq!(cluster.sources("shop_*"), "-shop_web");
}

#[tokio::test]
async fn invalid_wildcard_denies_the_callers_that_it_may_mean_and_says_so() {
    for (mistake, expected) in [
        ("{name: web, action: deny}, {name: web, action: deny}", "+shop_* -shop_web"),
        ("{name: web, action: allow}, {name: web, action: deny}", "+shop_* -shop_web"),
        ("{name: web.shop, namespace: blog, action: deny}", "-*"),
        ("{name: web, namespace: '*', action: deny}", "-*"),
    ] {
        let mut cluster = MeshCluster::new(KUBERNETES);
        upgrade_servers(&cluster);
        open_shop(&cluster);
        cluster.sync().await;

        let sources = format!("{{name: '*', action: allow}}, {mistake}");
        cluster.apply(ServiceIntentions, "shop/all", &intentions("name: '*'", &sources));
        cluster.sync().await;

        assert_eq!(cluster.sources("shop_*"), expected, "{mistake}");
        let status = cluster.object(ServiceIntentions, "shop/all")["status"].to_string();
        assert!(status.contains("its invalid sources are denied"), "{status}");
    }
}
