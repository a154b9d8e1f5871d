//! Config entries that a view cannot decode. No HTTP API stores one, but an earlier release's log or snapshot may have one.

use lictor_proxy_config::guards::{Guards, Traffic};
use lictor_proxy_config::routes;
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::command::Effect;
use lictor_types::config_entry::ConfigEntrySet;
use lictor_types::discovery_chain::{ChainAnswer, ChainQuery};
use lictor_types::{Answer, Command, ConfigEntry, ConfigKind, Envelope, Query, Timestamp};
use serde_json::{Value, json};

use crate::script::ca_record;

/// Stores `body` as it is, without parsing.
fn store_raw(store: &mut Store, kind: ConfigKind, name: &str, body: &Value) {
    let empty = ConfigEntry::parse(kind, &json!({ "Name": name })).unwrap();
    let entry = ConfigEntry { body: body.as_object().unwrap().clone().into(), ..empty };

    apply(store, Command::ConfigEntrySet(ConfigEntrySet { entry, cas: None }.into()));
}

fn apply(store: &mut Store, command: Command) {
    let request_id = u128::from(store.index().0).to_be_bytes();
    let applied = store.apply(&Envelope { request_id, leader_time: Timestamp(0), command, ahead: None });
    assert!(!matches!(applied.outcome.effect, Effect::Refused(_)), "{:?}", applied.outcome.effect);
}

fn read(store: &Store, query: Query) -> Answer {
    store.answer(&Authorized::system(LeaderTask::Reconcile, query)).answer
}

fn chain(store: &mut Store) -> ChainAnswer {
    apply(store, Command::AuthorityInitialize(Box::new(ca_record("mesh"))));
    let query = ChainQuery {
        service: "web".parse().unwrap(),
        datacenter: "dc1".into(),
        protocol: String::new(),
        connect_timeout_nanos: 0,
        mesh_gateway: String::new(),
    };

    let Answer::DiscoveryChain(Some(chain)) = read(store, Query::DiscoveryChain(query)) else { panic!("no chain") };
    chain
}

#[test]
fn undecodable_defaults_close_their_service() {
    let proxy =
        json!({ "Kind": "connect-proxy", "Service": "web-proxy", "Proxy": { "DestinationServiceName": "web" } });

    for (kind, name) in [(ConfigKind::ServiceDefaults, "web"), (ConfigKind::ProxyDefaults, "global")] {
        for (required, is_closed) in [(json!(false), false), (json!("true"), true)] {
            let mut store = Store::default();
            let extension = json!({ "Name": "builtin/wasm", "Required": required });
            store_raw(&mut store, kind, name, &json!({ "EnvoyExtensions": [extension] }));

            let query = Query::Completed(serde_json::from_value(proxy.clone()).unwrap());
            let Answer::Completed(merged) = read(&store, query) else { panic!("no registration") };

            assert_eq!(Guards::of(&merged).denial(Traffic::Inbound).is_some(), is_closed, "{kind}");
            assert_eq!(merged.proxy.mutual_tls_mode.as_deref() == Some("strict"), is_closed, "{kind}");
        }
    }
}

#[test]
fn undecodable_router_breaks_its_chain() {
    let mut store = Store::default();
    store_raw(&mut store, ConfigKind::ServiceDefaults, "web", &json!({ "Protocol": "http" }));
    let route = json!({ "Match": { "HTTP": { "PathPrefix": "/a", "Methods": "GET" } } });
    store_raw(&mut store, ConfigKind::ServiceRouter, "web", &json!({ "Routes": [route] }));

    let ChainAnswer::Broken(problem) = chain(&mut store) else { panic!("the route matches more than it should") };

    assert!(problem.contains("Routes.Match.HTTP.Methods"), "{problem}");
}

#[test]
fn undecodable_gateway_links_no_service() {
    for (ca_file, links) in [(json!("/ca.pem"), 1), (json!(["/ca.pem"]), 0)] {
        let mut store = Store::default();
        let body = json!({ "Services": [{ "Name": "db", "CAFile": ca_file }] });
        store_raw(&mut store, ConfigKind::TerminatingGateway, "exit", &body);

        let Answer::GatewayServices(linked) = read(&store, Query::GatewayServices("exit".parse().unwrap())) else {
            panic!("no services")
        };

        assert_eq!(linked.len(), links, "{body}");
    }
}

#[test]
fn stored_number_out_of_range_drops_no_route() {
    let mut store = Store::default();
    store_raw(&mut store, ConfigKind::ServiceDefaults, "web", &json!({ "Protocol": "http" }));
    let destination = json!({ "PrefixRewrite": "/v2", "NumRetries": -1, "RetryOnStatusCodes": [-1, 503] });
    let route = json!({ "Match": { "HTTP": { "PathPrefix": "/a" } }, "Destination": destination });
    store_raw(&mut store, ConfigKind::ServiceRouter, "web", &json!({ "Routes": [route] }));

    let ChainAnswer::Compiled(chain) = chain(&mut store) else { panic!("a broken chain") };
    let first = routes(&chain).remove(0);

    assert_eq!(first.matches.path_prefix, "/a");
    assert_eq!(first.retry.map(|retry| (retry.count, retry.status_codes)), Some((None, vec![503])));
}
