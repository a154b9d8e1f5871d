//! The address table: paged and incremental reads, resets, and its permissions.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::pin;
use std::task::{Context, Waker};

use lictor_state::Store;
use lictor_state::access::{Authorized, Authorizer, LeaderTask};
use lictor_state::published::Published;
use lictor_types::access::{Level, Rule};
use lictor_types::acl::{AclRow, AclSet, Link, Policy};
use lictor_types::address_table::{ANY_PORT_META, Cursor, HEADER_KEY, MeshPod, PREFIX, Page, PodService, row_key};
use lictor_types::command::{Deregistration, KvCommand};
use lictor_types::{Answer, Command, Envelope, KvVerb, Query, Resource, Timestamp, Token};

/// Longer than tombstones are retained.
const HOUR: Timestamp = Timestamp(3_600_000);

fn address(number: u32) -> IpAddr {
    IpAddr::from((0x0a00_0000 + number).to_be_bytes())
}

fn kv(verb: KvVerb, key: &str, value: &[u8]) -> Command {
    Command::Kv(KvCommand { verb, key: key.into(), value: value.into(), flags: 0 })
}

fn apply(store: &mut Store, leader_time: Timestamp, command: Command) {
    let request_id = u128::from(store.index().0).to_be_bytes();
    store.apply(&Envelope { request_id, leader_time, command, ahead: None });
}

fn set(store: &mut Store, key: &str, value: &[u8]) {
    apply(store, Timestamp(0), kv(KvVerb::Set, key, value));
}

fn delete(store: &mut Store, key: &str) {
    apply(store, Timestamp(0), kv(KvVerb::DeleteTree, key, b""));
}

#[derive(Default)]
struct Reader {
    cursor: Option<Cursor>,
    rows: BTreeMap<IpAddr, Vec<u8>>,
}

impl Reader {
    fn read(&mut self, store: &Store) -> Option<Page> {
        let query = Authorized::system(LeaderTask::Reconcile, Query::AddressTable(self.cursor));
        let Answer::AddressTable(page) = store.answer(&query).answer else { panic!("another answer") };
        let page = page?;
        if page.is_reset {
            self.rows.clear();
        }
        for (address, value) in &page.rows {
            match value {
                Some(value) => self.rows.insert(*address, value.to_vec()),
                None => self.rows.remove(address),
            };
        }
        self.cursor = Some(page.next);
        Some(page)
    }
}

#[test]
fn reader_gets_pages_then_only_changes() {
    let (mut store, mut reader) = (Store::new(), Reader::default());
    (0..300).for_each(|number| set(&mut store, &row_key(address(number)), &[1; 1000]));
    assert_eq!(reader.read(&store), None, "incomplete without its header");
    set(&mut store, HEADER_KEY, b"ranges");
    let first = reader.read(&store).unwrap();
    assert!(first.is_reset && first.has_more && first.rows.len() < 100);
    // Between two pages, rows change on both sides of the cursor.
    for number in [0, 299] {
        apply(&mut store, Timestamp(0), kv(KvVerb::Delete, &row_key(address(number)), b""));
    }
    set(&mut store, &row_key(address(1)), b"new");
    while reader.read(&store).unwrap().has_more {}
    assert_eq!(reader.rows.keys().copied().collect::<Vec<_>>(), (1..299).map(address).collect::<Vec<_>>());
    assert_eq!(reader.rows[&address(1)], b"new");

    set(&mut store, "unrelated", b"x");
    set(&mut store, &row_key(address(7)), b"seven");
    let page = reader.read(&store).unwrap();
    assert_eq!((page.is_reset, page.header), (false, None));
    assert_eq!(page.rows, [(address(7), Some(b"seven".to_vec().into()))]);
    assert_eq!(reader.read(&store).unwrap().rows, []);
}

#[test]
fn reader_starts_again_when_deletions_are_forgotten_or_table_was_replaced() {
    let (mut store, mut reader) = (Store::new(), Reader::default());
    for key in [row_key(address(1)), row_key(address(2)), HEADER_KEY.into()] {
        set(&mut store, &key, b"x");
    }
    reader.read(&store);
    delete(&mut store, "");
    assert_eq!(reader.read(&store), None);
    assert_eq!(reader.rows.len(), 2);
    for key in [row_key(address(3)), row_key(address(4)), HEADER_KEY.into()] {
        set(&mut store, &key, b"x");
    }
    assert!(reader.read(&store).unwrap().is_reset);

    delete(&mut store, &row_key(address(3)));
    apply(&mut store, HOUR, kv(KvVerb::Set, "later", b""));
    assert!(reader.read(&store).unwrap().is_reset);
    assert_eq!(reader.rows.keys().collect::<Vec<_>>(), [&address(4)]);
}

#[test]
fn writing_needs_mesh_write_and_reading_needs_the_catalog() {
    let mut store = Store::new();
    let rule = Rule { resource: Resource::Key, name: String::new(), is_prefix: true, level: Level::Write };
    let row =
        AclRow::Policy(Box::new(Policy { id: "p".into(), name: "p".into(), access: vec![rule], ..Policy::default() }));
    apply(&mut store, Timestamp(0), Command::AclSet(Box::new(AclSet { row, create: true, lifetime_nanos: None })));
    let policies = vec![Link { id: "p".into(), name: "p".into() }];
    let keys = Token { accessor_id: "a".into(), lookup: [1; 32], policies, ..Token::default() };
    let pod =
        Token { accessor_id: "b".into(), lookup: [2; 32], service_identities: vec!["web".into()], ..Token::default() };
    for token in [keys, pod] {
        apply(&mut store, Timestamp(0), Command::TokenSet(Box::new(token)));
    }
    let authorizer = Authorizer { acl_enabled: true, ..Authorizer::default() };
    let [keys, pod] = [1, 2].map(|it| authorizer.resolve(&store, Some([it; 32]), Timestamp(0)).unwrap());
    let write = |verb, key| authorizer.authorize_command(&keys, &store, kv(verb, key, b"")).map(drop);
    assert!(write(KvVerb::Set, HEADER_KEY).unwrap_err().text.contains("mesh:write"));
    assert!(write(KvVerb::DeleteTree, PREFIX).is_err());
    assert!(write(KvVerb::Set, "lictor/routes/gateway/edge/header").unwrap_err().text.contains("mesh:write"));
    assert!(write(KvVerb::DeleteTree, lictor_types::route_table::PREFIX).is_err());
    assert_eq!((write(KvVerb::Set, "lictor/other"), write(KvVerb::DeleteTree, "")), (Ok(()), Ok(())));
    assert!(authorizer.authorize_query(&keys, Query::AddressTable(None)).is_err());
    assert!(authorizer.authorize_query(&pod, Query::AddressTable(None)).is_ok());
}

#[test]
fn pod_is_found_by_its_address_and_other_nodes_are_not() {
    let mut store = Store::new();
    for (node, at, meta) in [("web-0.apps", 1, "pod-uid"), ("vm", 2, "rack")] {
        let proxy = serde_json::json!({ "DestinationServiceName": "web", "LocalServicePort": 8080 });
        let service = serde_json::json!({ "Kind": "connect-proxy", "Service": "proxy", "Port": 20000, "Proxy": proxy });
        let body =
            serde_json::json!({ "Node": node, "Address": address(at), "NodeMeta": { meta: "1" }, "Service": service });
        apply(&mut store, Timestamp(0), Command::Register(Box::new(serde_json::from_value(body).unwrap())));
    }
    let at = |number| store.answer(&Authorized::system(LeaderTask::Reconcile, Query::PodAt(address(number)))).answer;
    let services = vec![PodService { name: "web".parse().unwrap(), port: 8080, inbound_port: 20000 }];
    assert_eq!(at(1), Answer::Pod(Some(MeshPod { address: address(1), services, extra_ports: Vec::new() })));
    assert_eq!([at(2), at(3)], [Answer::Pod(None), Answer::Pod(None)]);
}

#[test]
fn pod_of_a_gateway_is_outside_the_mesh() {
    let mut store = Store::new();
    let meta = serde_json::json!({ "pod-uid": "1", (lictor_types::address_table::GATEWAY_META): "api" });
    let body = serde_json::json!({ "Node": "edge-0.apps", "Address": address(1), "NodeMeta": meta });
    apply(&mut store, Timestamp(0), Command::Register(Box::new(serde_json::from_value(body).unwrap())));
    assert_eq!(
        store.answer(&Authorized::system(LeaderTask::Reconcile, Query::PodAt(address(1)))).answer,
        Answer::Pod(None)
    );
}

fn pod(node: &str, at: u32, service: &str, health: &str) -> Command {
    let proxy = serde_json::json!({ "DestinationServiceName": service, "LocalServicePort": 8080 });
    let body = serde_json::json!({
        "Node": node, "Address": address(at), "NodeMeta": { "pod-uid": node },
        "Service": { "Kind": "connect-proxy", "Service": "proxy", "Port": 20000, "Proxy": proxy },
        "Check": { "CheckID": "serfHealth", "Name": "Serf Health Status", "Status": health },
    });
    Command::Register(Box::new(serde_json::from_value(body).unwrap()))
}

#[test]
fn failed_node_is_not_the_pod_at_its_address() {
    let mut store = Store::new();
    let mut after = |command| {
        apply(&mut store, Timestamp(0), command);
        let answer = store.answer(&Authorized::system(LeaderTask::Reconcile, Query::PodAt(address(1)))).answer;
        let Answer::Pod(pod) = answer else { panic!("{answer:?}") };
        pod.map(|pod| pod.services[0].name.to_string())
    };
    assert_eq!(after(pod("web-0.apps", 1, "web", "passing")).as_deref(), Some("web"));
    assert_eq!(after(pod("db-0.apps", 1, "db", "critical")).as_deref(), Some("web"));
    assert_eq!(after(pod("web-0.apps", 1, "web", "critical")), None);
}

#[test]
fn entry_of_an_address_is_woken_by_its_own_changes_alone() {
    let (published, query) =
        (Published::default(), Authorized::system(LeaderTask::Reconcile, Query::AddressTable(None)));
    let write = |command| {
        published.change(|store| {
            let request_id = u128::from(store.index().0).to_be_bytes();
            ((), store.apply(&Envelope { request_id, leader_time: Timestamp(0), command, ahead: None }).changes)
        });
    };
    // Whether the command wakes the address's watch, and the entry afterwards.
    let after = |address, command| {
        let mut watch = published.watches().empty();
        published.address_reader(&query, &mut watch).unwrap().entry(address);
        write(command);
        let is_woken = pin!(watch.changed()).poll(&mut Context::from_waker(Waker::noop())).is_ready();
        (is_woken, published.address_reader(&query, &mut watch).unwrap().entry(address))
    };
    let row = |number| kv(KvVerb::Set, &row_key(address(number)), b"row");
    assert!(matches!(after(address(1), row(2)), (false, it) if it.is_table_missing));
    assert_eq!(after(address(1), kv(KvVerb::Set, HEADER_KEY, b"header")), (true, Default::default()));
    assert_eq!(after(address(1), pod("web-0.apps", 2, "web", "passing")), (false, Default::default()));
    assert!(matches!(after(address(1), pod("web-1.apps", 1, "web", "passing")), (true, it) if it.has_pod));
    let gone = Deregistration {
        node: "web-1.apps".parse().unwrap(),
        service_id: None,
        check_id: None,
        authorized_service: None,
    };
    assert_eq!(after(address(1), Command::Deregister(gone)), (true, Default::default()));
    assert!(matches!(after(address(1), row(1)), (true, it) if it.row.as_deref() == Some(b"row")));

    let virtual_ip = IpAddr::from([240, 0, 0, 2]);
    let owner = Some("db".parse().unwrap());
    assert!(matches!(after(virtual_ip, pod("db-0.apps", 3, "db", "passing")), (true, it) if it.virtual_owner == owner));
    assert!(
        matches!(after(virtual_ip, pod("api-0.apps", 4, "api", "passing")), (false, it) if it.virtual_owner == owner)
    );

    let mut watch = published.watches().empty();
    assert!(published.address_reader(&Authorized::system(LeaderTask::Reconcile, Query::CaRoots), &mut watch).is_err());
    write(kv(KvVerb::Set, "secret", b"value"));
    assert_eq!(published.address_reader(&query, &mut watch).unwrap().value("secret"), None);
}

#[test]
fn pod_accepts_any_port_if_its_node_or_an_instance_has_the_meta() {
    for (of_node, of_instance, expected) in [("", "", false), ("true", "", true), ("", "true", true)] {
        let body = serde_json::json!({
            "Node": "web-1.shop", "Address": address(1), "NodeMeta": { "pod-uid": "1", ANY_PORT_META: of_node },
            "Service": { "Service": "web", "Meta": { ANY_PORT_META: of_instance } },
        });
        let mut store = Store::new();
        apply(&mut store, Timestamp(0), Command::Register(Box::new(serde_json::from_value(body).unwrap())));
        let answer = store.answer(&Authorized::system(LeaderTask::Reconcile, Query::PodAt(address(1)))).answer;
        let Answer::Pod(Some(pod)) = answer else { panic!("{answer:?}") };
        assert_eq!(pod.accepts_any_port(), expected, "{of_node:?}, {of_instance:?}");
    }
}
