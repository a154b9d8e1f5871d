//! Operations on the KV root neither show nor change the operator's tables.

use lictor_state::Store;
use lictor_state::access::{Authorized, Authorizer, LeaderTask};
use lictor_types::access::{Level, Rule};
use lictor_types::acl::TemplatedPolicy;
use lictor_types::command::{Effect, KvCommand};
use lictor_types::query::KeysQuery;
use lictor_types::transaction::{KvOperation, TransactionKvVerb as Verb, TransactionOperation};
use lictor_types::{
    Answer, ApiError, Command, Envelope, Index, KvVerb, Query, Resource, Timestamp, Token, Transaction,
};

const RESERVED: [&str; 4] = [
    "lictor/address-table/header",
    "lictor/federation/confirmed-trust-domain",
    "lictor/routes/gateway/edge/header",
    "lictor/routes/gateway/edge/route/a",
];
const ORDINARY: [&str; 8] = ["a/b", "l", "lictor", "lictor/", "lictor/routes", "lictor/routes2/a", "lé", "日本"];

fn kv(verb: KvVerb, key: &str) -> Command {
    Command::Kv(KvCommand { verb, key: key.into(), value: Vec::new(), flags: 0 })
}

fn operation((verb, key): (Verb, &str)) -> TransactionOperation {
    let session = String::new();
    TransactionOperation::Kv(KvOperation {
        verb,
        key: key.into(),
        value: Vec::new(),
        flags: 0,
        index: Index(0),
        session,
    })
}

fn apply(store: &mut Store, command: Command) -> Effect {
    let request_id = u128::from(store.index().0).to_be_bytes();
    store.apply(&Envelope { request_id, leader_time: Timestamp(0), command, ahead: None }).outcome.effect
}

/// Has all keys, and a token that writes these resources.
fn store_for(resources: &[Resource]) -> Store {
    let mut store = Store::new();
    for key in RESERVED.iter().chain(&ORDINARY) {
        apply(&mut store, kv(KvVerb::Set, key));
    }
    let rule = |it: &Resource| Rule { resource: *it, name: String::new(), is_prefix: true, level: Level::Write };
    let policy = TemplatedPolicy { access: resources.iter().map(rule).collect(), ..TemplatedPolicy::default() };
    let token =
        Token { accessor_id: "a".into(), lookup: [1; 32], templated_policies: vec![policy], ..Token::default() };
    apply(&mut store, Command::TokenSet(Box::new(token)));
    store
}

/// Writes with that token, as the leader does. `concurrent` is applied between the authorization and the command.
fn write(store: &mut Store, command: Command, concurrent: Option<Command>) -> Result<Effect, ApiError> {
    let authorizer = Authorizer { acl_enabled: true, ..Authorizer::default() };
    let rules = authorizer.resolve(store, Some([1; 32]), Timestamp(0))?;
    let mut authorized = authorizer.authorize_command(&rules, store, command)?;
    let rewrite = authorized.spare_reserved_keys(store);
    concurrent.into_iter().for_each(|command| drop(apply(store, command)));
    let mut effect = apply(store, authorized.into_inner());
    rewrite.restore(&mut effect);
    Ok(effect)
}

fn read(store: &Store, query: Query) -> Answer {
    store.answer(&Authorized::system(LeaderTask::Reconcile, query)).answer
}

fn listed(store: &Store, prefix: &str) -> Vec<String> {
    let Answer::KvEntries(entries) = read(store, Query::KvList(prefix.into())) else { panic!("no entries") };
    let keys: Vec<_> = entries.into_iter().map(|entry| entry.key).collect();
    let query = KeysQuery { prefix: prefix.into(), separator: String::new() };
    assert_eq!(read(store, Query::KvKeys(query)), Answer::Keys(keys.clone()));
    let query = Query::Transaction(vec![operation((Verb::GetTree, prefix))]);
    let Answer::Transaction(outcome) = read(store, query) else { panic!("no outcome") };
    assert_eq!(outcome.results.len(), keys.len());
    keys
}

fn reserved(store: &Store) -> Vec<String> {
    ["lictor/address-table", "lictor/federation/", "lictor/routes/"].map(|prefix| listed(store, prefix)).concat()
}

#[test]
fn tree_above_the_tables_is_read_and_deleted_without_them() {
    for prefix in ["", "l", "lictor", "lictor/", "lictor/route"] {
        let mut store = store_for(&[Resource::Key]);
        let (inside, outside): (Vec<&str>, Vec<_>) = ORDINARY.iter().partition(|key| key.starts_with(prefix));
        assert_eq!(listed(&store, prefix), inside);
        assert_eq!(write(&mut store, kv(KvVerb::DeleteTree, prefix), None), Ok(Effect::Applied));
        assert_eq!(listed(&store, ""), outside);
        assert_eq!(reserved(&store), RESERVED);
    }
}

#[test]
fn deletion_covers_a_write_that_precedes_it_in_the_log() {
    let mut store = store_for(&[Resource::Key]);
    write(&mut store, kv(KvVerb::DeleteTree, ""), Some(kv(KvVerb::Set, "locks/a"))).unwrap();
    let folders = Query::KvKeys(KeysQuery { prefix: String::new(), separator: "/".into() });
    assert_eq!(read(&store, folders), Answer::Keys(Vec::new()));
}

#[test]
fn transaction_reports_its_own_operations() {
    let mut store = store_for(&[Resource::Key]);
    let mut transact = |last| {
        let operations = [(Verb::Set, "über"), (Verb::DeleteTree, ""), last].map(operation);
        match write(&mut store, Command::Transaction(Transaction::new(operations.into())), None) {
            Ok(Effect::Transaction(outcome)) => outcome,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(transact((Verb::Get, "über")).errors[0].op_index, 2);
    assert_eq!(transact((Verb::GetTree, "")).results.len(), 1, "only that of the write");
    assert_eq!(reserved(&store), RESERVED);
}

#[test]
fn write_in_a_reserved_folder_needs_its_permission() {
    let mut store = store_for(&[Resource::Key]);
    let mut error = |verb, key| write(&mut store, kv(verb, key), None).unwrap_err().text;
    assert!(error(KvVerb::Set, RESERVED[1]).contains("operator:write"));
    assert!(error(KvVerb::DeleteTree, "lictor/routes").contains("mesh:write"));
}

#[test]
fn deletion_of_a_part_of_a_scope_takes_its_header() {
    let mut store = store_for(&[Resource::Key, Resource::Mesh]);
    write(&mut store, kv(KvVerb::DeleteTree, "lictor/routes/gateway/edge/route/"), None).unwrap();
    assert_eq!(reserved(&store), RESERVED[..2]);
}
