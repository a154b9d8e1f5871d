use lictor_peering::{Edit, Instance, PeeringChange, PeeringState};
use lictor_peering::{PeeredIntentions, SetIntentions};
use lictor_types::command::Effect;
use lictor_types::command::{IntentionDelete, IntentionUpsert, IntentionsSet};
use lictor_types::query::IntentionMatch;
use lictor_types::query::ServiceQuery;
use lictor_types::{Action, Command, ServiceIntentions, SourceIntention};
use lictor_types::{Answer, Envelope, Query, Timestamp, encoding};
use serde_json::json;

use super::*;
use crate::access::{Authorized, LeaderTask};
use crate::{ExtendedChange, ExtendedEnvelope};

fn apply(store: &mut Store, (name, id): (&str, &str), edit: Edit) -> Effect {
    let change = ExtendedChange::Peering(PeeringChange { name: name.into(), id: id.into(), edit });
    let logged = encoding::encode(&ExtendedEnvelope::new(change, Timestamp(1), Timestamp(1)));
    assert!(encoding::decode::<Envelope>(&logged).is_err());
    store.apply_extended(&encoding::decode(&logged).unwrap()).outcome.effect
}

fn import(port: u16) -> Edit {
    let node = json!({"ID": "", "Node": "n1", "Address": "192.0.2.1", "Datacenter": "dc1"});
    let entry = json!({"Node": node, "Service": {"Service": "Web", "Port": port}, "Checks": []});
    let stored = vec![Instance { entry: serde_json::from_value(entry).unwrap(), mesh: None }];
    Edit::Import { service: "web".into(), stored, removed: Vec::new() }
}

fn with_two_peers() -> Store {
    let mut store = Store::new();
    for (name, port) in [("east", 1), ("west", 2)] {
        let peering = Peering { name: name.into(), id: "1".into(), ..Peering::default() };
        apply(&mut store, (name, "1"), Edit::Set(Box::new(peering)));
        apply(&mut store, (name, "1"), import(port));
    }
    store
}

fn ports(store: &Store, peer: &str) -> (Vec<u16>, Index) {
    let query =
        Authorized::system(LeaderTask::Replicate, Query::HealthService(ServiceQuery::all("web".parse().unwrap())));
    let result = if peer.is_empty() { store.answer(&query) } else { store.answer_imported(peer, &query).unwrap() };
    let Answer::CheckServiceNodes(entries) = result.answer else { panic!() };
    (entries.iter().map(|entry| entry.service.port).collect(), result.index)
}

#[test]
fn equal_names_of_peers_stay_apart_also_in_a_snapshot() {
    let mut store = with_two_peers();
    let of_west = ports(&store, "west");
    apply(&mut store, ("east", "1"), import(300));
    let restored = Store::restore(&store.snapshot()).unwrap();
    assert_eq!(["east", "west", ""].map(|peer| ports(&restored, peer).0), [vec![300], vec![2], vec![]]);
    assert_eq!(ports(&restored, "west"), of_west);
    assert_eq!(restored.import_usage("east"), store.import_usage("east"));
}

#[test]
fn late_edit_of_a_closed_or_replaced_peering_is_not_applied() {
    let mut store = with_two_peers();
    let before = ports(&store, "east").1;
    let outdated = Peering::clone(store.peering("east").unwrap());
    let deleting = Peering { state: PeeringState::Deleting, ..outdated.clone() };
    assert_eq!(apply(&mut store, ("east", "1"), Edit::Set(Box::new(deleting))), Effect::Applied);
    for (peer, edit) in
        [(("east", "1"), import(3)), (("east", "1"), Edit::Set(outdated.into())), (("west", "0"), Edit::Remove)]
    {
        assert_eq!(apply(&mut store, peer, edit), Effect::NotApplied);
    }
    let (left, index) = ports(&store, "east");
    assert!(left.is_empty() && index > before);
}

#[test]
fn restored_server_stays_equal_after_its_peer_had_lost_all_imports() {
    let mut store = with_two_peers();
    apply(&mut store, ("east", "1"), Edit::Prune(vec!["web".into()]));
    let mut restored = Store::restore(&store.snapshot()).unwrap();
    for each in [&mut store, &mut restored] {
        apply(each, ("east", "1"), Edit::Remove);
    }
    assert_eq!(store.hash(), restored.hash());
}

#[test]
fn released_queries_never_return_a_peers_source_and_only_a_new_entry_removes_it() {
    let mut store = Store::new();
    let entry: ServiceIntentions = serde_json::from_value(json!({"Name": "db"})).unwrap();
    let peers = [("east".to_owned(), vec![SourceIntention::new("foreign", Action::Allow)])].into();
    let set = SetIntentions { intentions: PeeredIntentions { entry: entry.clone(), peers }, cas: None };
    store.apply_extended(&ExtendedEnvelope::new(ExtendedChange::Intentions(set.into()), Timestamp(1), Timestamp(1)));
    let source = SourceIntention::new("local", Action::Allow);
    let commands = [
        (Command::IntentionUpsert(IntentionUpsert { destination: "db".into(), source: source.clone() }), 1),
        (Command::IntentionDelete(IntentionDelete { destination: "db".into(), source: "local".into() }), 1),
        (
            Command::IntentionsSet(IntentionsSet {
                entry: ServiceIntentions { sources: vec![source], ..entry },
                cas: None,
            }),
            0,
        ),
    ];
    for (number, (command, peered)) in (0..).zip(commands) {
        let matching = Query::IntentionMatch(IntentionMatch { by_source: false, name: "db".into() });
        for query in [matching, Query::Intentions, Query::ServiceIntentionsList, Query::ServiceIntentions("db".into())]
        {
            let query = Authorized::system(LeaderTask::Replicate, query);
            assert!(!format!("{:?}", [store.answer(&query), store.intention_patterns(&query)]).contains("foreign"));
        }
        store = Store::restore(&store.snapshot()).unwrap();
        store.apply(&Envelope { request_id: [number; 16], leader_time: Timestamp(1), command, ahead: None });
        assert_eq!(store.peered_intentions(None).1.len(), peered);
    }
}
