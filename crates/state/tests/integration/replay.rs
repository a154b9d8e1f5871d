//! Determinism tests: applies random commands to two stores, one of which periodically round-trips through a snapshot.

use std::collections::BTreeMap;

use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::acl::{
    AclDelete, AclKind, AclRow, AclSet, AuthMethod, BindingRule, GLOBAL_MANAGEMENT, Link, Policy, Role,
};
use lictor_types::command::{
    Deregistration, Effect, IntentionDelete, IntentionUpsert, KvCommand, LoginRenewal, NameRight, NodeLogin,
    Registration, ServiceClaim,
};
use lictor_types::query::{KeysQuery, ServiceQuery};
use lictor_types::token::JoinToken;
use lictor_types::{
    Action, Answer, CheckStatus, Command, Envelope, HealthCheck, Index, KvVerb, Query, SourceIntention, Timestamp,
    Token,
};

use crate::rng::Rng;

const NODES: [&str; 4] = ["n1", "N1", "n2", "n3"];
const SERVICES: [&str; 3] = ["web", "db", "Web"];
const KEYS: [&str; 8] = ["a", "a/", "a/b", "a/b/c", "a/bc", "b", "b/é", "c"];

fn kv(rng: &mut Rng) -> Command {
    let index = Index(rng.below(40));
    let verb = match rng.below(8) {
        0 => KvVerb::Delete,
        1 => KvVerb::DeleteCas(index),
        2 => KvVerb::Cas(index),
        3 if rng.one_in(4) => KvVerb::DeleteTree,
        _ => KvVerb::Set,
    };
    let value = rng.below(3).to_string().into_bytes();
    Command::Kv(KvCommand { verb, key: rng.pick(&KEYS).into(), value, flags: rng.below(2) })
}

fn registration(rng: &mut Rng) -> Command {
    let id = if rng.one_in(2) { String::new() } else { format!("00000000-0000-0000-0000-00000000000{}", rng.below(3)) };
    let service = (!rng.one_in(3)).then(|| {
        let name = rng.pick(&SERVICES);
        let proxy = if rng.one_in(3) {
            format!(r#","Kind":"connect-proxy","Proxy":{{"DestinationServiceName":"{}"}}"#, rng.pick(&SERVICES))
        } else {
            String::new()
        };
        let text = format!(
            r#"{{"ID":"id{}","Service":"{name}","Port":{},"Tags":["t{}"]{proxy}}}"#,
            rng.below(3),
            rng.below(2),
            rng.below(2)
        );
        serde_json::from_str(&text).unwrap()
    });
    let checks = (0..rng.below(3))
        .map(|_| {
            let status = [CheckStatus::Passing, CheckStatus::Warning, CheckStatus::Critical][rng.below(3) as usize];
            let id = rng.pick(&["serfHealth", "c1", "c2"]).parse().unwrap();
            let mut check = HealthCheck::new(id, "check", status, "");
            if rng.one_in(2) {
                check.service_id = format!("id{}", rng.below(3));
            }
            check
        })
        .collect();
    Command::Register(Box::new(Registration {
        id,
        node: rng.pick(&NODES).parse().unwrap(),
        address: format!("10.0.0.{}", rng.below(2)),
        datacenter: "dc1".into(),
        tagged_addresses: BTreeMap::new(),
        node_meta: BTreeMap::new(),
        service,
        check: None,
        checks,
        skip_node_update: rng.one_in(3),
        locality: None,
    }))
}

fn deregistration(rng: &mut Rng) -> Command {
    Command::Deregister(Deregistration {
        node: rng.pick(&NODES).parse().unwrap(),
        service_id: rng.one_in(2).then(|| format!("id{}", rng.below(3)).parse().unwrap()),
        check_id: rng.one_in(2).then(|| rng.pick(&["c1", "c2"]).parse().unwrap()),
        authorized_service: rng.one_in(3).then(|| rng.pick(&SERVICES).into()),
    })
}

fn token(rng: &mut Rng, now: u64) -> Command {
    let number = rng.below(4) as u8;
    Command::TokenSet(Box::new(Token {
        accessor_id: format!("accessor{}", rng.below(4)),
        lookup: [number; 32],
        sealed_secret: vec![number],
        policies: rng.one_in(4).then(|| Link::to(GLOBAL_MANAGEMENT)).into_iter().collect(),
        service_identities: vec![rng.pick(&SERVICES).into()],
        create_time: Timestamp(now),
        expiration_time: rng.one_in(2).then(|| Timestamp(now + rng.below(600_000))),
        login_node: rng.one_in(2).then(|| rng.pick(&NODES).into()),
        login_node_id: rng.one_in(2).then(|| rng.pick(&["i1", "i2"]).into()),
        ..Token::default()
    }))
}

fn login(rng: &mut Rng, now: u64, lookup: [u8; 32]) -> Command {
    if rng.one_in(3) {
        let node = rng.pick(&NODES).parse().unwrap();
        return Command::LoginRenew(LoginRenewal { node, expiration_time: Timestamp(now + rng.below(600_000)) });
    }
    let Command::TokenSet(mut token) = token(rng, now) else { unreachable!("a token is set") };
    token.login_node = Some(rng.pick(&NODES).into());
    let right = [NameRight::FirstCome, NameRight::Named, NameRight::Proven][rng.below(3) as usize];
    Command::NodeLogin(Box::new(NodeLogin { token: *token, join_token: rng.one_in(2).then(|| lookup.into()), right }))
}

fn access(rng: &mut Rng) -> Command {
    let (id, name) = (format!("id{}", rng.below(3)), format!("name{}", rng.below(3)));
    let kinds = [AclKind::Policy, AclKind::Role, AclKind::Token, AclKind::AuthMethod, AclKind::BindingRule];
    let kind = kinds[rng.below(5) as usize];
    if rng.one_in(4) {
        return Command::AclDelete(AclDelete { kind, id });
    }
    let links = |rng: &mut Rng| {
        let link = Link { id: String::new(), name: format!("name{}", rng.below(3)) };
        rng.one_in(2).then_some(link).into_iter().collect::<Vec<_>>()
    };
    let row = match kind {
        AclKind::Policy => AclRow::Policy(Box::new(Policy { id, name, ..Policy::default() })),
        AclKind::Role => AclRow::Role(Box::new(Role { id, name, policies: links(rng), ..Role::default() })),
        AclKind::Token => AclRow::Token(Box::new(Token {
            lookup: [rng.below(4) as u8; 32],
            accessor_id: id,
            sealed_secret: vec![1],
            policies: links(rng),
            roles: links(rng),
            auth_method: if rng.one_in(2) { name } else { String::new() },
            ..Token::default()
        })),
        AclKind::AuthMethod => AclRow::AuthMethod(Box::new(AuthMethod { name, ..AuthMethod::default() })),
        AclKind::BindingRule => {
            AclRow::BindingRule(Box::new(BindingRule { id, auth_method: name, ..BindingRule::default() }))
        }
    };
    Command::AclSet(Box::new(AclSet { row, create: rng.one_in(2), lifetime_nanos: None }))
}

fn command(rng: &mut Rng, now: u64) -> Command {
    let lookup = [rng.below(3) as u8; 32];
    match rng.below(18) {
        0..5 => kv(rng),
        5..9 => registration(rng),
        9 | 10 => deregistration(rng),
        11 => Command::IntentionUpsert(IntentionUpsert {
            destination: rng.pick(&["db", "*", "web"]).into(),
            source: SourceIntention {
                kind: String::new(),
                ..SourceIntention::new(
                    rng.pick(&["web", "*", "bad*"]),
                    if rng.one_in(2) { Action::Allow } else { Action::Deny },
                )
            },
        }),
        12 => Command::IntentionDelete(IntentionDelete {
            destination: rng.pick(&["db", "*", "web"]).into(),
            source: rng.pick(&["web", "*"]).into(),
        }),
        13 => token(rng, now),
        14 if rng.one_in(2) => Command::JoinTokenUse(lookup),
        14 => Command::JoinTokenSet(JoinToken {
            lookup,
            services: Vec::new(),
            reusable: rng.one_in(2),
            expiration_time: Timestamp(now + rng.below(600_000)),
            node: rng.one_in(2).then(|| rng.pick(&NODES).parse().unwrap()),
        }),
        15 => login(rng, now, lookup),
        16 => access(rng),
        _ if rng.one_in(2) => Command::ServerRemoved(rng.below(3).to_string()),
        _ => Command::ServiceClaim(ServiceClaim {
            service: rng.pick(&SERVICES).into(),
            namespace: rng.pick(&["one", "two"]).into(),
        }),
    }
}

fn envelopes(seed: u64, count: u64) -> Vec<Envelope> {
    let mut rng = Rng::of(seed);
    let mut now = 1_000_000;
    (0..count)
        .map(|number| {
            now += if rng.one_in(20) { rng.below(400_000) } else { rng.below(10) };
            let number = if rng.one_in(10) { number.saturating_sub(rng.below(5)) } else { number };
            let mut request_id = [0; 16];
            request_id[..8].copy_from_slice(&number.to_be_bytes());
            Envelope { request_id, leader_time: Timestamp(now), command: command(&mut rng, now), ahead: None }
        })
        .collect()
}

#[test]
fn same_log_gives_same_bytes_across_snapshots() {
    for seed in 0..40 {
        let (mut one, mut other) = (Store::new(), Store::new());
        for (at, envelope) in envelopes(seed, 400).iter().enumerate() {
            if at % 97 == 96 {
                other = Store::restore(&other.snapshot()).unwrap();
            }
            assert_eq!(one.apply(envelope).outcome, other.apply(envelope).outcome, "seed {seed}, command {at}");
        }
        assert_eq!(one.snapshot(), other.snapshot(), "seed {seed}");
        assert_eq!(one.hash(), other.hash(), "seed {seed}");
    }
}

/// Queries that cover everything the random commands touch.
fn all_queries() -> Vec<Query> {
    let mut queries = vec![
        Query::Nodes(BTreeMap::new()),
        Query::Services(BTreeMap::new()),
        Query::Intentions,
        Query::ServiceIntentionsList,
        Query::KvList("a".into()),
        Query::KvKeys(KeysQuery { prefix: "a/b".into(), separator: "/".into() }),
    ];
    queries.extend(KEYS.map(|key| Query::KvGet(key.into())));
    for node in NODES {
        let node: lictor_types::NodeName = node.parse().unwrap();
        queries.extend([Query::Node(node.clone()), Query::NodeServices(node.clone()), Query::HealthNode(node)]);
    }
    for id in ["00000000-0000-0000-0000-000000000001", "00"] {
        queries.push(Query::NodeServices(id.parse().unwrap()));
    }
    for service in SERVICES {
        let plain = ServiceQuery::all(service.parse().unwrap());
        let connect = ServiceQuery { connect: true, ..plain.clone() };
        queries.extend([
            Query::HealthService(plain.clone()),
            Query::HealthService(connect),
            Query::HealthChecks(plain),
        ]);
    }
    queries.push(Query::IntentionMatch(lictor_types::query::IntentionMatch { by_source: false, name: "db".into() }));
    queries
}

#[test]
fn changed_result_advances_index_and_wakes_watches() {
    use std::pin::pin;
    use std::task::{Context, Waker};

    for seed in 100..120 {
        let published = lictor_state::published::Published::default();
        let read = |query: &Query| published.load().answer(&Authorized::system(LeaderTask::Reconcile, query.clone()));
        let mut results: Vec<_> = all_queries()
            .into_iter()
            .map(|query| (published.watches().register(&query), read(&query), query))
            .collect();
        for (at, envelope) in envelopes(seed, 300).iter().enumerate() {
            published.change(|store| ((), store.apply(envelope).changes));
            for (watch, before, query) in &mut results {
                let after = read(query);
                let is_woken = pin!(watch.changed()).poll(&mut Context::from_waker(Waker::noop())).is_ready();
                assert!(after.index >= before.index, "seed {seed}, command {at}: the index of {query:?} went back");
                if after.answer != before.answer {
                    assert!(
                        after.index > before.index,
                        "seed {seed}, command {at}: {query:?} changed without a new index"
                    );
                    assert!(is_woken, "seed {seed}, command {at}: {query:?} changed without waking its watch");
                }
                *before = after;
            }
        }
    }
}

#[test]
fn kv_store_matches_sorted_map() {
    for seed in 200..220 {
        let mut rng = Rng::of(seed);
        let mut store = Store::new();
        let mut model: BTreeMap<String, (Vec<u8>, u64, u64)> = BTreeMap::new();
        for number in 0..500_u64 {
            let mut request_id = [0; 16];
            request_id[..8].copy_from_slice(&number.to_be_bytes());
            let command = kv(&mut rng);
            let Command::Kv(KvCommand { verb, key, value, flags }) = command.clone() else { unreachable!() };
            let outcome =
                store.apply(&Envelope { request_id, leader_time: Timestamp(0), command, ahead: None }).outcome;
            let stored = model.get(&key).map(|(_, _, index)| *index);
            let holds = match verb {
                KvVerb::Cas(expected) => stored.unwrap_or(0) == expected.0,
                KvVerb::DeleteCas(expected) => stored.is_none_or(|index| index == expected.0),
                _ => true,
            };
            match verb {
                KvVerb::Set | KvVerb::Cas(_) if holds => {
                    let is_same =
                        model.get(&key).is_some_and(|(old, old_flags, _)| *old == value && *old_flags == flags);
                    if !is_same {
                        model.insert(key, (value, flags, outcome.index.0));
                    }
                }
                KvVerb::Delete | KvVerb::DeleteCas(_) if holds => drop(model.remove(&key)),
                KvVerb::DeleteTree => model.retain(|other, _| !other.starts_with(&key)),
                _ => {}
            }
            assert_eq!(outcome.effect, if holds { Effect::Applied } else { Effect::NotApplied }, "seed {seed}");
            let prefix = rng.pick(&["", "a", "a/", "a/b", "b/", "z"]);
            let query = Authorized::system(LeaderTask::Reconcile, Query::KvList(prefix.into()));
            let Answer::KvEntries(entries) = store.answer(&query).answer else { panic!("another answer") };
            let found: Vec<_> =
                entries.into_iter().map(|it| (it.key, (it.value, it.flags, it.modify_index.0))).collect();
            let expected: Vec<_> = model.clone().into_iter().filter(|(key, _)| key.starts_with(prefix)).collect();
            assert_eq!(found, expected, "seed {seed}, command {number}, prefix {prefix:?}");
        }
    }
}
