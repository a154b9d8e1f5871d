use lictor_types::archive::{RestoreCommit, RestorePart};
use lictor_types::command::{IntentionUpsert, KvCommand};
use lictor_types::config_entry::{ConfigEntry, ConfigEntrySet};
use lictor_types::history::{Change, HistoryQuery, Origin};
use lictor_types::{Action, ConfigKind, Index, SourceIntention};
use serde_json::{Value, json};

use super::*;

#[derive(Default)]
struct Driver {
    store: Store,
    requests: u128,
    time: u64,
}

impl Driver {
    fn apply(&mut self, writer: &str, command: Command) {
        self.requests += 1;
        let envelope = Envelope {
            request_id: self.requests.to_be_bytes(),
            leader_time: Timestamp(self.time),
            command,
            ahead: None,
        };
        let mut origin = Origin::default();
        origin.agent = Some(writer.to_owned());
        let logged = Author::at(origin).stamp(&envelope);
        assert_eq!(encoding::decode::<Envelope>(&logged).unwrap(), envelope);
        self.store.apply_stamped(&envelope, encoding::decode_extra(&logged));
    }

    fn of(&self, writer: &str) -> Vec<Change> {
        let mut query = HistoryQuery::default();
        query.actor = writer.to_owned();
        query.after = Some(Index(0));
        query.limit = 100;
        self.store.changes(&query, None, true).changes
    }
}

fn kv(verb: KvVerb, key: &str) -> Command {
    Command::Kv(KvCommand { verb, key: key.into(), value: b"hunter2".into(), flags: 0 })
}

fn intention(source: &str, action: Action) -> Command {
    Command::IntentionUpsert(IntentionUpsert {
        destination: "shop_db".into(),
        source: SourceIntention::new(source, action),
    })
}

fn entry(kind: ConfigKind, body: &Value) -> Command {
    Command::ConfigEntrySet(ConfigEntrySet { entry: ConfigEntry::parse(kind, body).unwrap(), cas: None }.into())
}

#[test]
fn only_a_change_is_recorded_and_only_once() {
    let mut driver = Driver::default();
    for command in [
        kv(KvVerb::Set, "a/b"),
        kv(KvVerb::Set, "a/b"),
        kv(KvVerb::Delete, "absent"),
        kv(KvVerb::Cas(Index(99)), "a/c"),
        kv(KvVerb::Set, "lictor/federation/x"),
        kv(KvVerb::DeleteTree, "a/"),
        intention("web", Action::Allow),
        intention("web", Action::Allow),
        intention("web", Action::Deny),
    ] {
        driver.apply("ann", command.clone());
        driver.requests -= 1;
        driver.apply("ann", command);
    }
    let changes = driver.of("ann");
    let lines = Vec::from_iter(changes.iter().map(|it| format!("{} {} {}", it.action, it.name, it.namespace)));
    assert_eq!(lines, ["set a/b ", "delete-tree a/ ", "create shop_db shop", "update shop_db shop"]);
    assert_eq!(
        json!(changes[3].differences),
        json!([{ "Field": "Sources[web].Action", "Old": "allow", "New": "deny" }])
    );
    assert!(!json!(changes).to_string().contains("hunter2"));
}

#[test]
fn secrets_of_an_entry_are_hidden() {
    let mut driver = Driver::default();
    driver.apply(
        "ann",
        entry(ConfigKind::ProxyDefaults, &json!({"Config": {"protocol": "http", "envoy_tracing_json": "hunter2"}})),
    );
    let route = json!({
        "Match": {"HTTP": {"Header": [{"Name": "X-Api-Key", "Exact": "hunter2"}, {"Name": "canary", "Exact": "yes"}]}},
        "Destination": {"RequestHeaders": {"Set": {"Authorization": "hunter2", "x-vault-token": "hunter2"}}},
    });
    driver.apply("ann", entry(ConfigKind::ServiceRouter, &json!({"Name": "web", "Routes": [route]})));
    let service = json!({"InitialMetadata": [{"Key": "authorization", "Value": "hunter2"}]});
    let extension = json!({"Name": "builtin/ext-authz", "Arguments": {"Config": {"GrpcService": service}}});
    driver.apply("ann", entry(ConfigKind::ServiceDefaults, &json!({"Name": "web", "EnvoyExtensions": [extension]})));
    let shown = json!(driver.of("ann")).to_string();
    assert!(!shown.contains("hunter2") && shown.contains("yes"), "{shown}");
    assert_eq!(shown.matches("(hidden)").count(), 5, "{shown}");
}

#[test]
fn busy_writer_evicts_only_its_own_records_and_age_the_rest() {
    let mut driver = Driver::default();
    driver.store.history.policy = Log::new(20_000, 400 * DAY_MILLIS);
    driver.store.history.kv = Log::new(20_000, 30 * DAY_MILLIS);
    for (writer, rounds) in [("ann", 1), ("busy", 2_000)] {
        for round in 0..rounds {
            driver.apply(writer, kv(KvVerb::Set, &format!("{writer}/{round}")));
            driver.apply(writer, intention(&format!("{writer}{round}"), Action::Allow));
        }
    }
    assert_eq!(driver.of("ann").len(), 2);
    assert!(driver.of("busy")[0].index > Index(2_000));
    for (days, left) in [(30, 2), (31, 1), (401, 0)] {
        driver.time = days * DAY_MILLIS;
        driver.apply("clock", Command::StateCompare);
        assert_eq!(driver.of("ann").len(), left, "after {days} days");
    }
}

#[test]
fn writer_after_a_thousand_idle_ones_has_a_queue_of_its_own() {
    let mut driver = Driver::default();
    driver.store.history.kv = Log::new(200_000, 30 * DAY_MILLIS);
    for number in 0..1_030 {
        driver.apply(&format!("job-{number}"), kv(KvVerb::Set, &format!("jobs/{number}")));
    }

    driver.apply("ann", kv(KvVerb::Set, "ann"));
    for round in 0..10_000 {
        driver.apply("busy", kv(KvVerb::Set, &format!("busy/{round}")));
    }

    assert!(driver.of("busy")[0].index > Index(2_000), "the budget has evicted records");
    assert_eq!([driver.of("ann").len(), driver.of("job-0").len()], [1, 1]);

    driver.time = 31 * DAY_MILLIS;
    driver.apply("clock", Command::StateCompare);
    assert_eq!(driver.store.history.kv.chunks().count(), 0);
}

#[test]
fn snapshot_has_the_history_a_restore_erases_none_and_the_hash_ignores_it() {
    let mut driver = Driver::default();
    driver.apply("ann", intention("web", Action::Allow));
    let bytes = driver.store.snapshot();
    assert_eq!(Store::restore(&bytes).unwrap().snapshot(), bytes);
    assert_eq!(Store { history: History::default(), ..driver.store.clone() }.hash(), driver.store.hash());
    driver.apply("ann", intention("web", Action::Deny));
    let empty = Driver { requests: 100, ..Driver::default() };
    for (mut driver, expected) in [(driver, vec!["create", "update", "restore"]), (empty, vec!["create", "restore"])] {
        driver.apply(
            "ann",
            Command::RestorePart(RestorePart { id: [1; 16], sequence: 0, bytes: bytes.clone(), continues: false }),
        );
        driver.apply("ann", Command::RestoreCommit(RestoreCommit { id: [1; 16], parts: 1 }));
        assert_eq!(Vec::from_iter(driver.of("ann").iter().map(|it| it.action.as_str())), expected);
    }
}

#[test]
fn names_that_0_4_0_stored_for_a_token_are_claims() {
    let mut store = Store::new();
    store.history.logins.insert("of-login".into(), "ann via sso".into());

    for (accessor, field) in [("of-login", "Identity"), ("other", "TokenDescription")] {
        let stored = json!({"AccessorID": accessor, "Identity": "ann via sso", "KubernetesUser": "bob"});
        let stored = encoding::encode(&serde_json::from_value::<Actor>(stored).unwrap());

        let expected = json!({"AccessorID": accessor, field: "ann via sso", "ClaimedUser": "bob"});
        assert_eq!(json!(store.stored_actor(&stored)), expected);
    }
}
