//! `NAMESPACE_*` in intentions. The operator's tests compare the decisions with its own expansion.

use std::task::{Context, Waker};

use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::published::Published;
use lictor_types::command::{Effect, IntentionUpsert, IntentionsSet, ServiceClaim};
use lictor_types::intention::decide;
use lictor_types::namespace_wildcard::ENABLING_META;
use lictor_types::query::{IntentionMatch, IntentionQuery};
use lictor_types::{Action, Answer, Command, Deregistration, Envelope, Query, SourceIntention, Timestamp};
use serde_json::{Value, json};

fn write(published: &Published, command: Command) -> Effect {
    published.change(|store| {
        let request_id = u128::from(store.index().0).to_be_bytes();
        let applied = store.apply(&Envelope { request_id, leader_time: Timestamp(0), command, ahead: None });
        (applied.outcome.effect, applied.changes)
    })
}

fn deny_within_shop(meta: &Value) -> Command {
    let entry = json!({"Name": "shop_*", "Meta": meta, "Sources": [{"Name": "shop_*", "Action": "deny"}]});
    Command::IntentionsSet(IntentionsSet { entry: serde_json::from_value(entry).expect("an entry"), cas: None })
}

fn register(node: &str, service: &str, namespace: &str) -> Command {
    let service = json!({"Service": service, "Meta": {"k8s-namespace": namespace}});
    let registration = json!({"Node": node, "Address": "10.0.0.1", "Service": service});
    Command::Register(serde_json::from_value(registration).expect("a registration"))
}

#[test]
fn wildcard_neither_matches_nor_protects_a_machine_that_is_named_like_its_namespace() {
    for (source, destination) in [("shop_alert", "shop_api"), ("shop_api", "shop_alert")] {
        let published = Published::default();
        write(&published, deny_within_shop(&json!({ENABLING_META: "true"})));
        write(&published, register("api", "shop_api", "shop"));
        let system = |query| Authorized::system(LeaderTask::Reconcile, query);
        let query = system(Query::IntentionMatch(IntentionMatch { by_source: false, name: destination.into() }));
        let pair = IntentionQuery { source: source.into(), destination: destination.into() };
        let claim = Command::ServiceClaim(ServiceClaim { service: "shop_alert".into(), namespace: "shop".into() });
        for (command, is_matched) in [
            (register("a", "shop_alert", ""), false),
            (register("a", "shop_alert", "shop"), true),
            (register("b", "Shop_Alert", "blog"), false),
            (claim, true),
        ] {
            let mut watch = published.watch(query.get());
            write(&published, command);
            assert!(std::pin::pin!(watch.changed()).poll(&mut Context::from_waker(Waker::noop())).is_ready());
            let store = published.load();
            for result in [store.intention_patterns(&query), store.answer(&query)] {
                let Answer::Intentions(intentions) = result.answer else { panic!("no intentions") };
                assert_eq!(decide(&intentions, source, destination).is_some(), is_matched, "{intentions:?}");
            }
            let checked = store.answer(&system(Query::IntentionCheck(pair.clone()))).answer;
            assert_eq!(checked, Answer::IntentionCheck(is_matched.then_some(false)));
        }
    }
}

#[test]
fn entry_without_the_meta_key_is_rejected_as_in_earlier_releases() {
    assert!(matches!(write(&Published::default(), deny_within_shop(&json!({}))), Effect::Refused(_)));
}

#[test]
fn expansion_follows_the_names_of_its_namespace_and_no_other_change_wakes_it() {
    let published = Published::default();
    assert_eq!(write(&published, deny_within_shop(&json!({ENABLING_META: "true"}))), Effect::Applied);
    let query = Query::IntentionMatch(IntentionMatch { by_source: false, name: "shop_api".into() });
    let query = Authorized::system(LeaderTask::Reconcile, query);
    let claim = |service: &str| ServiceClaim { service: service.into(), namespace: service[..4].into() };
    let register = |node: &str, service: &str| register(node, service, "shop");
    let deregister = |node: &str| {
        Command::Deregister(Deregistration {
            node: node.parse().unwrap(),
            service_id: None,
            check_id: None,
            authorized_service: None,
        })
    };
    let upsert = IntentionUpsert { destination: "shop_api".into(), source: SourceIntention::new("x", Action::Allow) };
    for (command, expected) in [
        (Command::ServiceClaim(claim("shop_web")), "shop_web"),
        (Command::ServiceClaim(claim("blog_web")), "shop_web"),
        (register("a", "shop_vm"), "shop_vm shop_web"),
        (register("b", "shop_vm"), "shop_vm shop_web"),
        (register("a", "shop_vm-sidecar-proxy"), "shop_vm shop_web"),
        (Command::IntentionUpsert(upsert), "shop_vm shop_web x"),
        (Command::ServiceRelease(claim("shop_web")), "shop_vm x"),
        (deregister("a"), "shop_vm x"),
        (deregister("b"), "x"),
    ] {
        let before = published.load().answer(&query);
        let mut watch = published.watch(query.get());
        assert_eq!(write(&published, command), Effect::Applied);
        let is_woken = std::pin::pin!(watch.changed()).poll(&mut Context::from_waker(Waker::noop())).is_ready();
        let after = published.load().answer(&query);
        assert_eq!([is_woken, after.index > before.index], [after.answer != before.answer; 2], "{expected}");
        assert_eq!(Store::restore(&published.load().snapshot()).unwrap().answer(&query), after);
        let Answer::Intentions(intentions) = after.answer else { panic!("no intentions") };
        assert_eq!(intentions.iter().map(|it| it.source.name.as_str()).collect::<Vec<_>>().join(" "), expected);
    }
}
