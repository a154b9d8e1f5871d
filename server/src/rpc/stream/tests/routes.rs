//! Tests of the route table's topic.

use lictor_types::KvVerb;
use lictor_types::command::KvCommand;
use lictor_types::route_table::Scope;

use super::*;

fn edge() -> Scope {
    Scope::gateway("edge")
}

fn kv(verb: KvVerb, key: String, value: &[u8]) -> Command {
    Command::Kv(KvCommand { verb, key, value: value.into(), flags: 0 })
}

fn set(scope: &Scope, row: &str, value: &[u8]) -> Command {
    kv(KvVerb::Set, scope.key(row), value)
}

fn names(client: &Client) -> Vec<&str> {
    client.records[&0].keys().map(|name| std::str::from_utf8(name).unwrap()).collect()
}

fn rule(resource: Resource, name: &str, level: Level) -> Rule {
    Rule { resource, name: name.into(), is_prefix: name.is_empty(), level }
}

#[tokio::test(start_paused = true)]
async fn scope_appears_with_its_header_and_a_change_sends_one_row() {
    let fixture = Fixture::new(false).await;
    let mut client = fixture.open("", &[Topic::Routes(edge())]).await;
    for row in 0..50 {
        fixture.write(set(&edge(), &format!("route/{row:02}"), &[row; 400])).await;
    }
    client.drain().await;
    assert_eq!(names(&client), [""; 0]);
    fixture.write(set(&edge(), "header", b"1")).await;
    client.drain().await;
    assert_eq!(names(&client).len(), 51);

    fixture.write(set(&edge(), "route/07", b"new")).await;
    fixture.write(kv(KvVerb::Delete, edge().key("route/49"), b"")).await;
    fixture.write(set(&edge(), "backend/a", b"added")).await;
    let bytes = encoding::encode(&client.drain().await).len();
    assert!(bytes < 200, "{bytes} bytes");
    let mut late = fixture.open("", &[Topic::Routes(edge())]).await;
    late.drain().await;
    assert_eq!(client.records, late.records);
    assert_eq!(client.records[&0][&b"route/07"[..]], b"new");
    assert_eq!((names(&client)[0], names(&client)[50]), ("backend/a", "route/48"));

    fixture.write(kv(KvVerb::Delete, edge().key("header"), b"")).await;
    client.drain().await;
    assert_eq!(names(&client), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn change_evaluates_only_its_scope() {
    let fixture = Fixture::new(false).await;
    let mut client = fixture.open("", &[Topic::Routes(edge())]).await;
    client.drain().await;
    let before = fixture.evaluations();
    for scope in [Scope::gateway("edge-2"), Scope::service("edge", "edge")] {
        fixture.write(set(&scope, "header", b"1")).await;
    }
    assert!(client.drain().await.is_empty());
    assert_eq!(fixture.evaluations(), before);
}

#[tokio::test(start_paused = true)]
async fn version_depends_on_the_rows_and_not_on_their_history() {
    let mut versions = Vec::new();
    for values in [&["1"][..], &["2", "1"], &["2"]] {
        let fixture = Fixture::new(false).await;
        let mut client = fixture.open("", &[Topic::Routes(edge())]).await;
        let mut updates = Vec::new();
        for value in values {
            fixture.write(set(&edge(), "header", value.as_bytes())).await;
            updates = client.drain().await;
        }
        let Some((_, Update::Value { version, .. })) = updates.last() else { panic!("{updates:?}") };
        versions.push(*version);
    }
    assert!(versions[0] == versions[1] && versions[1] != versions[2], "{versions:?}");
}

#[tokio::test(start_paused = true)]
async fn gateway_scope_needs_service_write_and_service_scope_the_catalog() {
    let fixture = Fixture::new(true).await;
    let catalog = vec![rule(Resource::Service, "", Level::Read), rule(Resource::Node, "", Level::Read)];
    fixture.set_token("sidecar", catalog).await;
    fixture.set_token("gateway", vec![rule(Resource::Service, "edge", Level::Write)]).await;
    fixture.set_token("inner", vec![rule(Resource::Service, "edge/certificate", Level::Write)]).await;
    let topics = [edge(), Scope::service("shop", "api"), Scope::gateway("edge/certificate")].map(Topic::Routes);
    for (token, expected) in [("sidecar", vec![1]), ("gateway", vec![0]), ("inner", vec![])] {
        let updates = fixture.open(token, &topics).await.drain().await;
        assert_eq!(updates.len(), 3, "{token}");
        let served = updates.iter().filter(|(_, update)| matches!(update, Update::Value { .. })).map(|(id, _)| *id);
        assert_eq!(served.collect::<Vec<u32>>(), expected, "{token}");
    }

    let mut client = fixture.open("gateway", &topics[..1]).await;
    client.drain().await;
    fixture.set_token("gateway", Vec::new()).await;
    fixture.write(set(&edge(), "header", b"1")).await;
    assert!(matches!(&client.drain().await[..], [(0, Update::Rejected(_))]));
}
