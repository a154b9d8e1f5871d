//! A watch on the keys that a query consults wakes for every change of its result, and for no unrelated config entry.

use std::pin::pin;
use std::task::{Context, Waker};

use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::published::Published;
use lictor_state::watches::Watch;
use lictor_types::command::Effect;
use lictor_types::config_entry::{ConfigEntryDelete, ConfigEntryKey, ConfigEntrySet};
use lictor_types::discovery_chain::ChainQuery;
use lictor_types::query::ServiceQuery;
use lictor_types::{Answer, Command, ConfigEntry, Envelope, Merge, Query, Selection, Timestamp};
use serde_json::{Value, json};

use crate::rng::Rng;
use crate::script::command_of;

const SERVICES: [&str; 4] = ["web", "api", "DB", "cache"];

struct Fixture {
    published: Published,
    requests: u128,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self { published: Published::default(), requests: 0 };
        assert!(fixture.apply(command_of("ca-create one")), "a chain needs the mesh CA");
        fixture
    }

    /// Returns whether the command was applied.
    fn apply(&mut self, command: Command) -> bool {
        self.requests += 1;
        let envelope =
            Envelope { request_id: self.requests.to_be_bytes(), leader_time: Timestamp(0), command, ahead: None };
        self.published.change(|store| {
            let applied = store.apply(&envelope);
            (applied.outcome.effect == Effect::Applied, applied.changes)
        })
    }

    fn read(&self, query: &Query) -> Answer {
        self.published.load().answer(&Authorized::system(LeaderTask::Reconcile, query.clone())).answer
    }
}

fn is_woken(watch: &mut Watch) -> bool {
    pin!(watch.changed()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

fn set(entry: &Value) -> Command {
    let entry = ConfigEntry::parse(entry["Kind"].as_str().unwrap().parse().unwrap(), entry).unwrap();
    Command::ConfigEntrySet(Box::new(ConfigEntrySet { entry, cas: None }))
}

fn delete(entry: &Value) -> Command {
    let key = ConfigEntryKey {
        kind: entry["Kind"].as_str().unwrap().parse().unwrap(),
        name: entry["Name"].as_str().unwrap().into(),
    };
    Command::ConfigEntryDelete(ConfigEntryDelete { key, cas: None })
}

fn register(service: &Value) -> Command {
    Command::Register(serde_json::from_value(json!({"Node": "n", "Address": "10.0.0.1", "Service": service})).unwrap())
}

fn proxy(service: &str, upstream: &str) -> Value {
    let upstreams = json!([{"DestinationName": upstream, "LocalBindPort": 9000}]);
    let proxy = json!({"DestinationServiceName": service, "Mode": "transparent", "Upstreams": upstreams});
    json!({"Service": format!("{service}-proxy"), "Kind": "connect-proxy", "Port": 1, "Proxy": proxy})
}

/// One entry of each kind that is about `name` and refers to `other`.
fn entries(name: &str, other: &str, number: u64) -> [Value; 7] {
    let overrides = json!({"Overrides": [{"Name": other, "ConnectTimeoutMs": number}]});
    let routes = json!([{"Match": {"HTTP": {"PathPrefix": format!("/{number}")}}, "Destination": {"Service": other}}]);
    let listeners = json!([{"Port": 8000 + number, "Protocol": "http", "Services": [{"Name": other}]}]);
    [
        json!({"Kind": "service-defaults", "Name": name, "Protocol": "http", "UpstreamConfig": overrides}),
        json!({"Kind": "service-resolver", "Name": name, "ConnectTimeout": format!("{number}s")}),
        json!({"Kind": "service-resolver", "Name": name, "Failover": {"*": {"Service": other}}}),
        json!({"Kind": "service-splitter", "Name": name, "Splits": [{"Weight": 100, "Service": other}]}),
        json!({"Kind": "service-router", "Name": name, "Routes": routes}),
        json!({"Kind": "terminating-gateway", "Name": format!("{name}-gateway"), "Services": [{"Name": other}]}),
        json!({"Kind": "ingress-gateway", "Name": format!("{name}-ingress"), "Listeners": listeners}),
    ]
}

fn queries(service: &str, upstream: &str) -> Vec<Query> {
    let name = |suffix: &str| format!("{service}{suffix}").parse().unwrap();
    let connect = ServiceQuery { connect: true, ..ServiceQuery::all(name("")) };
    let merged = |query| {
        let merge = Some(Merge::CentralConfig);
        Query::Selected(Box::new(Selection { query, filter: String::new(), near: None, merge }))
    };
    vec![
        Query::Completed(serde_json::from_value(proxy(service, upstream)).unwrap()),
        Query::DiscoveryChain(ChainQuery {
            service: name(""),
            datacenter: "dc1".into(),
            protocol: String::new(),
            connect_timeout_nanos: 0,
            mesh_gateway: String::new(),
        }),
        Query::HealthService(connect.clone()),
        merged(Query::ServiceNodes(connect)),
        merged(Query::NodeServices("n".parse().unwrap())),
        Query::GatewayServices(name("-gateway")),
        Query::GatewayServices(name("-ingress")),
        Query::ExportedServices,
    ]
}

fn proxy_defaults(number: u64) -> Value {
    json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http", "number": number}})
}

fn random_command(rng: &mut Rng) -> Command {
    let (name, other, number) = (rng.pick(&SERVICES), rng.pick(&SERVICES), 1 + rng.below(3));
    let any = rng.pick(&["*", other]);
    let entry = match rng.below(16) {
        0 => return register(&proxy(name, other)),
        1 => return register(&json!({"Service": name, "Port": number})),
        2 => {
            let gateway = format!("{name}-gateway");
            return register(&json!({"Service": gateway, "Kind": "terminating-gateway", "Port": number}));
        }
        3 => proxy_defaults(number),
        4 => json!({"Kind": "terminating-gateway", "Name": format!("{name}-gateway"), "Services": [{"Name": any}]}),
        5 => {
            let services = json!([{"Name": any, "Consumers": [{"Peer": "east"}]}]);
            json!({"Kind": "exported-services", "Name": "default", "Services": services})
        }
        _ => entries(name, other, number)[rng.below(7) as usize].clone(),
    };
    if rng.one_in(3) { delete(&entry) } else { set(&entry) }
}

#[test]
fn every_change_of_a_result_wakes_its_watch() {
    let mut changes = [0; 8];
    for seed in 0..12 {
        let (mut fixture, mut rng) = (Fixture::new(), Rng::of(seed));
        let all = [queries("web", "api"), queries("db", "cache")].concat();
        let mut watches: Vec<_> = all.iter().map(|it| (fixture.published.watch(it), fixture.read(it))).collect();
        for step in 0..150 {
            fixture.apply(random_command(&mut rng));
            for (at, (query, (watch, before))) in all.iter().zip(&mut watches).enumerate() {
                let is_woken = is_woken(watch);
                if is_woken {
                    fixture.published.refresh_watch(watch, query);
                }
                let after = fixture.read(query);
                assert!(is_woken || after == *before, "seed {seed}, step {step}: {query:?} changed unnoticed");
                changes[at % changes.len()] += usize::from(after != *before);
                *before = after;
            }
        }
    }
    assert!(changes.iter().all(|count| *count > 10), "some query hardly changed: {changes:?}");
}

#[test]
fn unrelated_entries_wake_nothing() {
    let mut fixture = Fixture::new();
    let own = [set(&proxy_defaults(1)), register(&proxy("web", "api"))];
    for command in own.into_iter().chain(entries("web", "api", 1).iter().map(set)) {
        assert!(fixture.apply(command));
    }
    let mut watches: Vec<_> = queries("web", "api").into_iter().map(|it| (fixture.published.watch(&it), it)).collect();
    for entry in entries("db", "cache", 1) {
        for command in [set(&entry), delete(&entry)] {
            assert!(fixture.apply(command), "{entry}");
            for (watch, query) in &mut watches {
                assert!(!is_woken(watch), "{entry} woke {query:?}");
            }
        }
    }
}

#[test]
fn extended_watch_keeps_the_keys_of_earlier_queries() {
    let mut fixture = Fixture::new();
    let mut watch = fixture.published.watch(&Query::CaRoots);
    for service in ["web", "db"] {
        fixture.published.extend_watch(&mut watch, &queries(service, "api")[1]);
    }
    for (service, wakes) in [("web", true), ("cache", false), ("db", true)] {
        assert!(fixture.apply(set(&entries(service, "api", 1)[1])));
        assert_eq!(is_woken(&mut watch), wakes, "{service}");
    }
}

#[test]
fn only_destinations_wake_the_list_of_destinations() {
    let (mut fixture, query) = (Fixture::new(), lictor_types::gateway::destinations_query());
    let plain = json!({"Kind": "service-defaults", "Name": "db", "Protocol": "http"});
    let mut destination = plain.clone();
    destination["Destination"] = json!({"Addresses": ["db.example.test"], "Port": 80});
    for (step, (command, wakes)) in [
        (set(&plain), false),
        (set(&destination), true),
        (set(&plain), true),
        (delete(&plain), false),
        (set(&destination), true),
        (delete(&destination), true),
    ]
    .into_iter()
    .enumerate()
    {
        let mut watch = fixture.published.watch(&query);
        assert!(fixture.apply(command));
        assert_eq!(is_woken(&mut watch), wakes, "step {step}");
    }
}
