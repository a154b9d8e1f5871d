use lictor_fuzz::{Target, outcome};
use lictor_runtime::SeededRng;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::acl::{AclKind, AclQuery, AclRow, AclWhich};
use lictor_types::query::StateQuery;
use lictor_types::{Answer, ConfigKind, Query, Token};
use serde_json::{Value, json};

use super::container::Meta;
use super::*;

/// A snapshot saved by Consul 1.8.7, with rows of every kind.
const GOLDEN: &[u8] = include_bytes!("../../../golden/consul-1.8.7.snap");

fn seal() -> SealKey {
    SealKey::generate(&SeededRng::new(1)).unwrap()
}

/// Encodes a record of this type.
fn record(kind: u8, value: &Value) -> Vec<u8> {
    [vec![kind], rmp_serde::to_vec(value).unwrap()].concat()
}

/// A config entry, which Consul packs into bytes.
fn entry(kind: &str, value: &Value) -> Vec<u8> {
    let request = json!({"Op": "", "Entry": value});
    let packed = [rmp_serde::to_vec(kind).unwrap(), rmp_serde::to_vec(&request).unwrap()].concat();
    let length = (packed.len() as u32).to_be_bytes();
    [&[kinds::CONFIG_ENTRY, 0xdb][..], &length, &packed].concat()
}

fn stream(last_index: u64, records: &[Vec<u8>]) -> Vec<u8> {
    [rmp_serde::to_vec(&json!({"LastIndex": last_index})).unwrap(), records.concat()].concat()
}

fn archive(state: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    container::pack(Meta { version: 1, ..Meta::default() }, &mut bytes, |to| to.write_all(state)).unwrap();
    bytes
}

fn carried(records: &[Vec<u8>]) -> Carried {
    read(&archive(&stream(100, records))[..], Store::new(), &seal()).unwrap()
}

fn run_query(store: &Store, query: Query) -> Answer {
    store.answer(&Authorized::system(LeaderTask::Restore, query)).answer
}

/// A query's response, as clients see it.
fn rows(store: &Store, query: Query) -> Value {
    let value = match run_query(store, query) {
        Answer::KvEntries(rows) => serde_json::to_value(rows),
        Answer::Nodes(rows) => serde_json::to_value(rows),
        Answer::Checks(rows) => serde_json::to_value(rows),
        Answer::ServiceNodes(rows) => serde_json::to_value(rows),
        Answer::ConfigEntries(rows) => serde_json::to_value(rows),
        Answer::Intentions(rows) => serde_json::to_value(rows),
        Answer::PreparedQueries(rows) => serde_json::to_value(rows),
        other => panic!("{other:?}"),
    };
    value.unwrap()
}

fn access(store: &Store, kind: AclKind) -> Vec<AclRow> {
    let Answer::Acl(rows) = run_query(store, Query::Acl(AclQuery { kind, which: AclWhich::All })) else {
        panic!("no rows")
    };
    rows
}

#[track_caller]
fn report_line(tally: &Tally, what: &str) -> String {
    let lines = tally.lines();
    lines.iter().find(|line| line.contains(what)).unwrap_or_else(|| panic!("{what}: {lines:#?}")).clone()
}

#[test]
fn real_consul_snapshot_imports_with_its_indexes() {
    let Carried { contents, store, tally } = read(GOLDEN, Store::new(), &seal()).unwrap();
    assert_eq!((contents.meta.index, store.index()), (36, Index(36)));
    let register = contents.sections.iter().find(|(name, _)| name == "Register").unwrap().1;
    assert_eq!(register.rows, 8);
    assert_eq!(tally.obstacles(), &[] as &[String]);

    let keys = rows(&store, Query::KvList(String::new()));
    let key = |key: &str, value: &str, flags: u64, lock_index: u64, index: u64| {
        let (create_index, modify_index) = (index, index);
        json!({"Key": key, "Value": value, "Flags": flags, "LockIndex": lock_index, "CreateIndex": create_index,
            "ModifyIndex": modify_index})
    };
    let expected = [
        key("app/greeting", "aGVsbG8=", 42, 0, 11),
        key("bytes", "Yf/+Yg==", 0, 0, 12),
        key("lock/a", "aGVsZA==", 7, 1, 25),
    ];
    assert_eq!(keys, json!(expected));

    let nodes = rows(&store, Query::Nodes(BTreeMap::new()));
    assert_eq!(
        (&nodes[0]["Node"], &nodes[0]["Meta"], &nodes[1]["Node"]),
        (&"ext1".into(), &json!({"a": "b"}), &"n1".into())
    );
    assert_eq!((&nodes[1]["CreateIndex"], &nodes[1]["ModifyIndex"]), (&json!(8), &json!(10)));
    let checks = rows(&store, Query::HealthState(StateQuery { state: "warning".into(), node_meta: BTreeMap::new() }));
    let definition = json!({"HTTP": "http://x/", "Interval": "10s", "Timeout": "2s", "Header": {"A": ["b"]}});
    assert_eq!((&checks[0]["CheckID"], &checks[0]["Definition"]), (&"web1-up".into(), &definition));
    let proxies = lictor_types::query::ServiceQuery::all("web-proxy".parse().unwrap());
    let proxy = &rows(&store, Query::ServiceNodes(proxies))[0]["ServiceProxy"];
    assert_eq!(proxy["Config"], json!({"x": 1, "deep": {"a": [1, "b", 1.5]}}));
    assert_eq!(proxy["Upstreams"][0]["DestinationName"], "api");

    for kind in
        [ConfigKind::ProxyDefaults, ConfigKind::ServiceResolver, ConfigKind::ServiceSplitter, ConfigKind::ServiceRouter]
    {
        assert_eq!(rows(&store, Query::ConfigEntries(kind)).as_array().unwrap().len(), 1, "{kind}: {tally:?}");
    }
    let resolver = &rows(&store, Query::ConfigEntries(ConfigKind::ServiceResolver))[0];
    assert_eq!((&resolver["ConnectTimeout"], &resolver["ModifyIndex"]), (&"15s".into(), &json!(29)));
    let intentions = rows(&store, Query::Intentions);
    let of = |at: usize| (intentions[at]["SourceName"].clone(), intentions[at]["Action"].clone());
    assert_eq!((of(0), of(1)), (("web".into(), "deny".into()), ("*".into(), "allow".into())));
    let queries = rows(&store, Query::PreparedQueries);
    assert_eq!((&queries[0]["Name"], queries.as_array().unwrap().len()), (&"find-web".into(), 1));
}

#[test]
fn real_consul_acls_import_with_sealed_secrets() {
    let Carried { store, .. } = read(GOLDEN, Store::new(), &seal()).unwrap();
    let secret = "22222222-2222-4222-8222-222222222222";
    let token: &Token = store.token(&seal().token_lookup(secret)).expect("the token is found by its secret");
    assert_eq!((token.description.as_str(), token.local, token.create_index), ("t", true, Index(19)));
    // The link to a policy that was deleted in Consul is dropped.
    assert_eq!((token.policies.len(), token.roles.len(), token.service_identities.len()), (1, 1, 1));
    assert!(
        store.token(&seal().token_lookup("e5a1e1f4-0000-4000-8000-000000000001")).is_some_and(Token::is_management)
    );
    let policies = access(&store, AclKind::Policy);
    let has_access = |row: &AclRow| matches!(row, AclRow::Policy(it) if it.name == "kv-read" && !it.access.is_empty());
    assert!(policies.iter().any(has_access), "{policies:?}");
    assert_eq!((access(&store, AclKind::Role).len(), access(&store, AclKind::BindingRule).len()), (1, 1));
    let AclRow::AuthMethod(method) = &access(&store, AclKind::AuthMethod)[0] else { panic!("no auth method") };
    assert_eq!((method.max_token_ttl.as_str(), method.config.is_empty()), ("5m0s", true));
    let bytes = store.snapshot();
    assert!(!bytes.windows(secret.len()).any(|window| window == secret.as_bytes()));
}

#[test]
fn skipped_records_are_reported_with_reasons() {
    let tally = read(GOLDEN, Store::new(), &seal()).unwrap().tally;
    assert_eq!(
        tally.lines()[0],
        "Taken over from Consul: 1 ACLAuthMethod, 1 ACLBindingRule, 2 ACLPolicy, 1 ACLRole, 3 ACLToken, 3 Check, 5 ConfigEntry, \
         2 Intention, 3 KVS, 2 Node, 1 PreparedQuery, 2 Service"
    );
    for (what, why) in [
        ("1 KVS (lock/ephemeral)", "Behavior delete"),
        ("1 PreparedQuery (bound)", "the session that it is bound to"),
        ("1 Service (n1/consul)", "the servers of this cluster"),
        ("2 Session", "their locks are free"),
        ("1 Autopilot", "its own"),
    ] {
        assert!(report_line(&tally, what).contains(why), "{what}");
    }
}

#[test]
fn records_of_later_releases_are_read_and_unknown_ones_are_skipped() {
    let register = json!({
        "Datacenter": "dc1", "ID": "", "Node": "n1", "Address": "10.0.0.1", "TaggedAddresses": null, "NodeMeta": null,
        "Service": null, "Check": null, "Checks": null, "Locality": null, "SkipNodeUpdate": false, "PeerName": "", "Token": "",
        "CreateIndex": 3, "ModifyIndex": 4, "SomethingNew": {"a": [1]},
    });
    let mut imported = register.clone();
    (imported["Node"], imported["PeerName"]) = ("far".into(), "cluster-2".into());
    let mut service = register.clone();
    service["Service"] = json!({
        "Kind": "", "ID": "web", "Service": "web", "Tags": null, "Port": 80, "Weights": null, "Locality": null, "PeerName": "",
        "TaggedAddresses": {"consul-virtual": {"Address": "240.0.0.9", "Port": 80}, "lan": {"Address": "1.1.1.1", "Port": 80}},
        "Connect": {"Native": false, "SidecarService": null, "PeerMeta": null}, "Proxy": {"Mode": "", "EnvoyExtensions": null},
        "CreateIndex": 5, "ModifyIndex": 6,
    });
    let resolver = json!({
        "Kind": "service-resolver", "Name": "web", "Redirect": null, "PrioritizeByLocality": null, "RequestTimeout": 0,
        "Failover": {"*": {"Service": "api", "Namespace": "", "SamenessGroup": "", "Targets": null}}, "Hash": 7,
        "CreateIndex": 8, "ModifyIndex": 9,
    });
    let snapshot = carried(&[
        record(kinds::REGISTER, &register),
        record(kinds::REGISTER, &imported),
        record(kinds::REGISTER, &service),
        record(35, &json!(["peering"])),
        record(99, &json!({"of": ["tomorrow"]})),
        entry("service-resolver", &resolver),
        entry("sameness-group", &json!({"Name": "g"})),
    ]);
    let services = lictor_types::query::ServiceQuery::all("web".parse().unwrap());
    let service = &rows(&snapshot.store, Query::ServiceNodes(services))[0];
    assert_eq!(service["ServiceTaggedAddresses"], json!({"lan": {"Address": "1.1.1.1", "Port": 80}}));
    assert_eq!((&service["CreateIndex"], &service["ModifyIndex"]), (&json!(5), &json!(6)));
    let resolvers = rows(&snapshot.store, Query::ConfigEntries(ConfigKind::ServiceResolver));
    assert_eq!(resolvers[0]["Failover"], json!({"*": {"Service": "api"}}), "{:?}", snapshot.tally);
    for what in
        ["1 Node (far): it belongs to a peer", "1 Unknown(99)", "1 Peering", "(sameness-group/g): invalid config"]
    {
        report_line(&snapshot.tally, what);
    }
}

#[test]
fn l7_intention_is_imported_or_becomes_deny() {
    let source = |name: &str, more: Value| {
        let mut source = json!({"Name": name, "Action": "allow", "Type": "consul", "Permissions": null, "Peer": ""});
        source.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        source
    };
    let permission = json!({"Action": "allow", "JWT": null, "HTTP": {"PathPrefix": "/", "PathExact": "", "Header": null,
        "Methods": ["GET"]}});
    let mut bearer = permission.clone();
    bearer["JWT"] = json!({"Providers": [{"Name": "okta"}]});
    let sources = [
        source("plain", json!({})),
        source("by-path", json!({"Action": "", "Permissions": [permission]})),
        source("by-token", json!({"Action": "", "Permissions": [bearer]})),
        source("far", json!({"Peer": "cluster-2"})),
    ];
    let entries = [
        entry("service-intentions", &json!({"Name": "api", "Sources": sources})),
        entry("service-defaults", &json!({"Name": "api", "Protocol": "http"})),
        entry(
            "service-intentions",
            &json!({"Name": "db", "Sources": [source("web", json!({}))], "JWT": {"Providers": [{}]}}),
        ),
    ];
    let snapshot = carried(&entries);
    let intentions = rows(&snapshot.store, Query::Intentions);
    let summary = |it: &Value| (it["SourceName"].clone(), it["Action"].clone(), it["Permissions"].clone());
    let mut actual: Vec<(Value, Value, Value)> = intentions.as_array().unwrap().iter().map(summary).collect();
    actual.sort_by_key(|it| it.0.to_string());
    let permissions = json!([{"Action": "allow", "HTTP": {"PathPrefix": "/", "Methods": ["GET"]}}]);
    let of = |name: &str, action: &str| (json!(name), json!(action), Value::Null);
    let expected =
        [(json!("by-path"), Value::Null, permissions), of("by-token", "deny"), of("plain", "allow"), of("web", "deny")];
    assert_eq!(actual, expected, "{:?}", snapshot.tally);
    report_line(&snapshot.tally, "2 Permissions (by-token to api, web to db)");
}

#[test]
fn intention_destinations_are_grouped_case_insensitively() {
    let row = |source: &str, destination: &str| {
        let row = json!({"SourceName": source, "DestinationName": destination, "Action": "deny"});
        record(kinds::INTENTION, &row)
    };
    let snapshot = carried(&[row("api", "web"), row("db", "Web")]);
    let intentions = rows(&snapshot.store, Query::Intentions);
    assert_eq!(intentions.as_array().map(Vec::len), Some(2), "{:?}", snapshot.tally);
}

/// Regression: one such intention blocked the entire import.
#[test]
fn unsupported_permissions_deny_one_source_without_blocking_import() {
    let l7_source = |name: &str, path: &str| {
        let permission = json!({"Action": "allow", "HTTP": {"PathPrefix": path}});
        json!({"Name": name, "Action": "", "Type": "consul", "Permissions": [permission]})
    };
    let plain = json!({"Name": "plain", "Action": "allow", "Type": "consul"});
    let snapshot = carried(&[
        entry("service-defaults", &json!({"Name": "api", "Protocol": "http"})),
        entry("service-intentions", &json!({"Name": "api", "Sources": [l7_source("odd", "x"), l7_source("web", "/")]})),
        entry("service-intentions", &json!({"Name": "tcp", "Sources": [l7_source("web", "/"), plain]})),
    ]);
    assert_eq!(snapshot.tally.obstacles(), &[] as &[String]);
    let intentions = rows(&snapshot.store, Query::Intentions);
    let summary = |it: &Value| {
        let action = it["Action"].as_str().unwrap_or("permissions");
        format!("{} to {}: {action}", it["SourceName"].as_str().unwrap(), it["DestinationName"].as_str().unwrap())
    };
    let mut actual: Vec<String> = intentions.as_array().unwrap().iter().map(summary).collect();
    actual.sort();
    assert_eq!(actual, ["odd to api: deny", "plain to tcp: allow", "web to api: permissions", "web to tcp: deny"]);
    report_line(&snapshot.tally, "1 Permissions (odd to api)");
    assert!(
        report_line(&snapshot.tally, "1 Permissions (web to tcp)").ends_with("permissions: it denies all requests now")
    );
    report_line(&snapshot.tally, "4 Intention");
}

#[test]
fn invalid_policy_blocks_import() {
    let id = "11111111-1111-4111-8111-111111111111";
    let policy = json!({"ID": id, "Name": "p", "Rules": "key \"a\" { policy = \"maybe\" }"});
    let snapshot = carried(&[record(kinds::POLICY, &policy)]);
    assert_eq!(snapshot.tally.obstacles().len(), 1);
    assert!(snapshot.tally.obstacles()[0].starts_with("ACLPolicy p: Invalid key policy"), "{:?}", snapshot.tally);
}

#[test]
fn corrupt_or_truncated_snapshot_is_rejected() {
    let complete = read(GOLDEN, Store::new(), &seal()).unwrap().contents;
    for at in (0..GOLDEN.len()).rev().step_by(5) {
        assert!(read(&GOLDEN[..at], Store::new(), &seal()).is_err(), "the first {at} bytes are taken");
    }
    for at in (0..GOLDEN.len()).step_by(7) {
        let mut flipped = GOLDEN.to_vec();
        flipped[at] ^= 0x10;
        // Some gzip bits do not affect the payload.
        if let Ok(snapshot) = read(&flipped[..], Store::new(), &seal()) {
            assert_eq!(snapshot.contents, complete, "byte {at}");
        }
    }
    let endless = stream(u64::MAX, &[]);
    assert!(read(&archive(&endless)[..], Store::new(), &seal()).is_err(), "no index is left after it");
}

#[test]
fn fuzz_states_of_consul() {
    let mut state = Vec::new();
    container::unpack(GOLDEN, |_, from| Ok(from.read_to_end(&mut state).map(|_| ())?)).unwrap();
    let words: &[&[u8]] =
        &[b"\x00", b"\x02", b"\x16", b"\xc0", b"\xa0", b"\xdb\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\x91"];
    let seal = seal();
    Target { name: "states-of-consul", seeds: vec![stream(5, &[]), state], words, cases: 3000 }.run(|bytes| {
        let mut import = Import::new(Store::new(), &seal);
        let read = read_state(bytes, &mut import).map(|sizes| sizes.into_keys().collect::<Vec<_>>());
        let (store, tally) = import.finish();
        // The imported state survives a snapshot round trip.
        assert_eq!(Store::restore(&store.snapshot()).unwrap().snapshot(), store.snapshot());
        outcome((read.map_err(|error| error.kind()), tally.lines().len()))
    });
}
