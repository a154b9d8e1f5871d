//! Random commands and queries. The name pools are small so that they collide.

use std::collections::BTreeMap;

use lictor_types::acl::{GLOBAL_MANAGEMENT, Link};
use lictor_types::command::{Deregistration, KvCommand, Registration};
use lictor_types::prepared_query::{
    PreparedQuery, PreparedQueryDelete, PreparedQueryExecute, PreparedQuerySet, PreparedService, QueryDns,
    QueryTemplate,
};
use lictor_types::query::{KeysQuery, ServiceQuery, StateQuery};
use lictor_types::{
    CheckStatus, Command, Coordinate, HealthCheck, Index, KvVerb, Near, NodeCoordinate, NodeService, Query, Selection,
    Token,
};

use super::answers::{Caller, NODE};
use super::expression::{Expression, Leaf, Predicate, Selector, Test};
use crate::rng::Rng;

const NODES: [&str; 6] = ["n1", "N1", "n2", "n3", "n4", "ab"];
const NODE_IDS: [&str; 3] = [
    "abc00000-0000-0000-0000-000000000001",
    "ABC00000-0000-0000-0000-000000000001",
    "abd00000-0000-0000-0000-000000000002",
];
const SERVICES: [&str; 4] = ["web", "db", "Web", "cache"];
const TAGS: [&str; 4] = ["blue", "Blue", "green", "v1"];
const KEYS: [&str; 11] = ["a", "a/", "a/b", "a/b/c", "a/bc", "a//d", "b", "b/é", "bß/x/y", "c-1", "c-1-2"];
const ADDRESSES: [&str; 3] = ["10.0.0.1", "10.0.0.2", "db.example"];
const CHECKS: [&str; 4] = ["serfHealth", "c1", "c2", "c3"];
const QUERY_IDS: [&str; 4] = ["q-1", "q-2", "q-3", "q-4"];
const QUERY_NAMES: [&str; 6] = ["find", "Geo-", "geo-d", "geo-db", "", "w"];
const META: [(&str, &str); 4] = [("zone", "a"), ("zone", "b"), ("rack-no", "1"), ("rack-no", "12")];

/// Creates the tokens of all callers.
pub(crate) fn tokens() -> Vec<Command> {
    [Caller::Management, Caller::Service, Caller::Node]
        .map(|caller| {
            let policies = (caller == Caller::Management).then(|| Link::to(GLOBAL_MANAGEMENT));
            Command::TokenSet(Box::new(Token {
                accessor_id: format!("{caller:?}"),
                lookup: caller.lookup().unwrap(),
                policies: policies.into_iter().collect(),
                service_identities: (caller == Caller::Service).then(|| "web".into()).into_iter().collect(),
                node_identities: (caller == Caller::Node).then(|| NODE.into()).into_iter().collect(),
                ..Token::default()
            }))
        })
        .into()
}

pub(crate) fn caller(rng: &mut Rng) -> Caller {
    match rng.below(8) {
        0 => Caller::Anonymous,
        1 => Caller::Service,
        2 => Caller::Node,
        _ => Caller::Management,
    }
}

fn meta(rng: &mut Rng) -> BTreeMap<String, String> {
    let pairs = (0..rng.below(3)).map(|_| META[rng.below(4) as usize]);
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn tags(rng: &mut Rng, at_most: u64) -> Vec<String> {
    (0..rng.below(at_most + 1)).map(|_| rng.pick(&TAGS).to_owned()).collect()
}

fn rarely<T>(rng: &mut Rng, count: u64, make: impl FnOnce(&mut Rng) -> T) -> Option<T> {
    if rng.one_in(count) { Some(make(rng)) } else { None }
}

fn instance_id(rng: &mut Rng) -> &str {
    rng.pick(&["one", "two", "One", "web"])
}

fn service(rng: &mut Rng) -> NodeService {
    let mut service = NodeService::new(rng.pick(&SERVICES).parse().unwrap());
    service.id = rarely(rng, 2, |rng| instance_id(rng).parse().unwrap());
    service.tags = tags(rng, 2);
    service.meta = meta(rng).into();
    service.port = [0, 80, 8080][rng.below(3) as usize];
    service.address = rarely(rng, 2, |rng| rng.pick(&ADDRESSES).to_owned()).unwrap_or_default();
    match rng.below(4) {
        0 => {
            service.kind = "connect-proxy".into();
            service.proxy.destination_service_name = rng.pick(&SERVICES).into();
        }
        1 => service.connect.native = true,
        _ => {}
    }
    service
}

fn check(rng: &mut Rng) -> HealthCheck {
    let status = [CheckStatus::Passing, CheckStatus::Passing, CheckStatus::Warning, CheckStatus::Critical]
        [rng.below(4) as usize];
    let id = rng.pick(&CHECKS);
    let mut check = HealthCheck::new(id.parse().unwrap(), id, status, rng.pick(&["", "all is well", "timed out"]));
    if rng.one_in(4) {
        check.check_id = None;
    }
    if rng.one_in(2) {
        check.service_id = instance_id(rng).to_owned();
    }
    check
}

fn registration(rng: &mut Rng) -> Command {
    let checks = (0..rng.below(3)).map(|_| check(rng)).collect();
    Command::Register(Box::new(Registration {
        id: rarely(rng, 3, |rng| rng.pick(&NODE_IDS).to_owned()).unwrap_or_default(),
        node: rng.pick(&NODES).parse().unwrap(),
        address: rng.pick(&ADDRESSES).into(),
        datacenter: rng.pick(&["", "dc1"]).into(),
        tagged_addresses: BTreeMap::new(),
        node_meta: meta(rng),
        service: if rng.one_in(4) { None } else { Some(service(rng)) },
        check: rarely(rng, 3, check),
        checks,
        skip_node_update: rng.one_in(2),
        locality: None,
    }))
}

fn deregistration(rng: &mut Rng) -> Command {
    let service_id = rarely(rng, 2, |rng| instance_id(rng).parse().unwrap());
    let check_id = rarely(rng, 2, |rng| rng.pick(&CHECKS).parse().unwrap());
    let node = rng.pick(&NODES).parse().unwrap();
    Command::Deregister(Deregistration { node, service_id, check_id, authorized_service: None })
}

fn kv(rng: &mut Rng) -> Command {
    let index = Index(rng.below(60));
    let verb = match rng.below(12) {
        0 => KvVerb::Delete,
        1 => KvVerb::DeleteCas(index),
        2 => KvVerb::Cas(index),
        3 => KvVerb::Cas(Index(0)),
        4 if rng.one_in(3) => KvVerb::DeleteTree,
        _ => KvVerb::Set,
    };
    let value = rng.below(3).to_string().into_bytes();
    Command::Kv(KvCommand { verb, key: rng.pick(&KEYS).into(), value, flags: rng.below(2) })
}

fn coordinates(rng: &mut Rng) -> Command {
    let rows = (0..=rng.below(3)).map(|_| {
        let mut coord = Coordinate::default();
        coord.vec[0] = rng.below(5) as f64 / 1000.0;
        coord.vec[7] = rng.below(2) as f64 / 1000.0;
        coord.adjustment = rng.below(2) as f64 * -0.001;
        NodeCoordinate { node: rng.pick(&NODES).parse().unwrap(), segment: String::new(), coord }
    });
    Command::CoordinatesSet(rows.collect())
}

fn prepared_query(rng: &mut Rng) -> Command {
    let id = rng.pick(&QUERY_IDS).to_owned();
    if rng.one_in(10) {
        return Command::PreparedQueryDelete(PreparedQueryDelete { id, authorized: None });
    }
    let name = rng.pick(&QUERY_NAMES).to_owned();
    let is_template = rng.one_in(2);
    let of_template = ["${name.suffix}", "${name.full}", "d${name.suffix}"];
    let names = if is_template && rng.one_in(2) { &of_template[..] } else { &SERVICES[..] };
    let mut service = PreparedService {
        service: rng.pick(names).into(),
        only_passing: rng.one_in(3),
        ignore_check_ids: rarely(rng, 3, |rng| rng.pick(&CHECKS).to_owned()).into_iter().collect(),
        near: rng.pick(&["", "n1", "_agent", "_ip"]).into(),
        tags: if rng.one_in(3) { tags(rng, 1) } else { Vec::new() },
        node_meta: rarely(rng, 4, meta).unwrap_or_default(),
        service_meta: rarely(rng, 4, meta).unwrap_or_default(),
        connect: rng.one_in(4),
        ..PreparedService::default()
    };
    if rng.one_in(6) {
        service.tags.push(format!("!{}", rng.pick(&TAGS)));
    }
    let mut template = QueryTemplate::default();
    if is_template {
        template.kind = "name_prefix_match".into();
        template.remove_empty_tags = rng.one_in(2);
        if rng.one_in(4) {
            service.tags.push("${name.suffix}".into());
        }
    }
    let token = rarely(rng, 4, |rng| [Caller::Node, Caller::Service][rng.below(2) as usize].lookup()).flatten();
    let dns = QueryDns { ttl: rng.pick(&["", "10s"]).into() };
    let query = PreparedQuery { id, name, template, service, dns, token_lookup: token, ..PreparedQuery::default() };
    Command::PreparedQuerySet(Box::new(PreparedQuerySet { query, create: rng.one_in(2), authorized: None }))
}

pub(crate) fn command(rng: &mut Rng) -> Command {
    match rng.below(24) {
        0..11 => registration(rng),
        11 | 12 => deregistration(rng),
        13..17 => kv(rng),
        17 | 18 => coordinates(rng),
        _ => prepared_query(rng),
    }
}

/// A query with its kind and filter expression.
pub(crate) struct QueryCase {
    pub(crate) name: &'static str,
    pub(crate) query: Query,
    pub(crate) expression: Option<Expression>,
}

fn service_query(rng: &mut Rng) -> ServiceQuery {
    ServiceQuery {
        service: rng.pick(&["web", "WEB", "db", "Cache", "none"]).parse().unwrap(),
        tags: if rng.one_in(3) { tags(rng, 2) } else { Vec::new() },
        node_meta: rarely(rng, 5, meta).unwrap_or_default(),
        passing: rng.one_in(3),
        connect: rng.one_in(3),
    }
}

fn plain(rng: &mut Rng) -> (&'static str, Query) {
    let node = rng.pick(&NODES).parse().unwrap();
    match rng.below(19) {
        0 => ("nodes", Query::Nodes(meta(rng))),
        1 => ("node", Query::Node(node)),
        2 => ("services", Query::Services(rarely(rng, 2, meta).unwrap_or_default())),
        3 | 4 => ("service nodes", Query::ServiceNodes(service_query(rng))),
        5 => ("node services", Query::NodeServices(node)),
        6 => {
            let id = rng.pick(&["ab", "abc", "ABD0", "abc00000-0000-0000-0000-000000000001", "a", "ax"]);
            ("node services by id", Query::NodeServices(id.parse().unwrap()))
        }
        7..10 => ("health of a service", Query::HealthService(service_query(rng))),
        10 => ("health of a node", Query::HealthNode(node)),
        11 => ("checks", Query::HealthChecks(service_query(rng))),
        12 => {
            let state = rng.pick(&["any", "passing", "warning", "critical", "unheard-of"]).to_owned();
            let node_meta = rarely(rng, 3, meta).unwrap_or_default();
            ("checks by state", Query::HealthState(StateQuery { state, node_meta }))
        }
        13 => ("a key", Query::KvGet(rng.pick(&KEYS).into())),
        14 => ("keys and values", Query::KvList(rng.pick(&["", "a", "a/", "a/b", "b", "c-1", "z"]).into())),
        15 => {
            let prefix = rng.pick(&["", "a", "a/", "b", "c-"]).into();
            let separator = rng.pick(&["", "/", "-", "é", "//"]).into();
            ("keys", Query::KvKeys(KeysQuery { prefix, separator }))
        }
        16 if rng.one_in(2) => ("coordinates", Query::Coordinates),
        16 => ("coordinates of a node", Query::CoordinatesOf(node)),
        17 => ("overview", Query::Overview(rng.one_in(2).then_some(node))),
        _ => ("names of an address", Query::AddressNames(rng.pick(&ADDRESSES).into())),
    }
}

fn prepared(rng: &mut Rng) -> (&'static str, Query) {
    let name = rng.pick(&["q-1", "q-2", "find", "FIND", "geo-web", "GEO-db", "geo-db", "geo-", "web", ""]).to_owned();
    match rng.below(8) {
        0 => ("prepared queries", Query::PreparedQueries),
        1 => ("a prepared query", Query::PreparedQuery(rng.pick(&QUERY_IDS).into())),
        2 => ("a query explained", Query::PreparedQueryExplain(name)),
        _ => {
            let query = PreparedQueryExecute {
                name,
                connect: rng.one_in(4),
                near: rarely(rng, 3, |rng| rng.pick(&["n2", "N1", "_ip", "_agent", ""]).to_owned()),
                agent: rarely(rng, 2, |rng| rng.pick(&NODES).to_owned()),
                client: rarely(rng, 2, |rng| rng.pick(&ADDRESSES).to_owned()),
                service: None,
            };
            ("a query executed", Query::PreparedQueryExecute(query))
        }
    }
}

pub(crate) fn query_case(rng: &mut Rng) -> QueryCase {
    if rng.one_in(5) {
        let (name, query) = prepared(rng);
        return QueryCase { name, query, expression: None };
    }
    let (name, query) = plain(rng);
    let fields = match &query {
        Query::Nodes(_) => OF_NODES,
        Query::Services(_) | Query::ServiceNodes(_) => OF_SERVICE_NODES,
        Query::NodeServices(_) => OF_SERVICES,
        Query::HealthService(_) => OF_HEALTH,
        Query::HealthNode(_) | Query::HealthChecks(_) | Query::HealthState(_) => OF_CHECKS,
        _ => return QueryCase { name, query, expression: None },
    };
    if rng.one_in(2) {
        return QueryCase { name, query, expression: None };
    }
    let expression = if rng.one_in(3) { None } else { Some(expression(rng, fields, 3)) };
    let near = rarely(rng, 2, |rng| {
        if rng.one_in(3) { Near::Address(rng.pick(&ADDRESSES).into()) } else { Near::Node(rng.pick(&NODES).into()) }
    });
    let filter = expression.as_ref().map(ToString::to_string).unwrap_or_default();
    let query = Query::Selected(Box::new(Selection { query, filter, near, merge: None }));
    QueryCase { name: SELECTED.iter().find(|(plain, _)| *plain == name).map_or(name, |(_, it)| it), query, expression }
}

/// The label of each query kind when it is wrapped in a selection.
const SELECTED: [(&str, &str); 6] = [
    ("nodes", "nodes, chosen"),
    ("services", "services, chosen"),
    ("service nodes", "service nodes, chosen"),
    ("health of a service", "health of a service, chosen"),
    ("checks", "checks, chosen"),
    ("checks by state", "checks by state, chosen"),
];

const fn at(path: &'static str, leaf: Leaf) -> Selector {
    Selector { path, leaf }
}

const OF_NODES: &[Selector] = &[
    at("Node", Leaf::Text),
    at("ID", Leaf::Text),
    at("Address", Leaf::Text),
    at("Datacenter", Leaf::Text),
    at("PeerName", Leaf::Text),
    at("Meta", Leaf::Map),
    at("Meta", Leaf::At("zone")),
    at("Meta", Leaf::At("rack-no")),
    at("TaggedAddresses", Leaf::Map),
];
const OF_SERVICE_NODES: &[Selector] = &[
    at("Node", Leaf::Text),
    at("Address", Leaf::Text),
    at("NodeMeta", Leaf::At("zone")),
    at("ServiceKind", Leaf::Text),
    at("ServiceID", Leaf::Text),
    at("ServiceName", Leaf::Text),
    at("ServiceAddress", Leaf::Text),
    at("ServiceTags", Leaf::Texts),
    at("ServiceMeta", Leaf::Map),
    at("ServiceMeta", Leaf::At("rack-no")),
    at("ServicePort", Leaf::Number),
    at("ServiceWeights.Passing", Leaf::Number),
    at("ServiceProxy.DestinationServiceName", Leaf::Text),
    at("ServiceConnect.Native", Leaf::Truth),
];
const OF_SERVICES: &[Selector] = &[
    at("Kind", Leaf::Text),
    at("ID", Leaf::Text),
    at("Service", Leaf::Text),
    at("Tags", Leaf::Texts),
    at("Meta", Leaf::At("zone")),
    at("Port", Leaf::Number),
    at("EnableTagOverride", Leaf::Truth),
    at("Connect.Native", Leaf::Truth),
];
const OF_HEALTH: &[Selector] = &[
    at("Node.Node", Leaf::Text),
    at("Node.Meta", Leaf::At("zone")),
    at("Node.Meta", Leaf::Map),
    at("Service.ID", Leaf::Text),
    at("Service.Service", Leaf::Text),
    at("Service.Kind", Leaf::Text),
    at("Service.Tags", Leaf::Texts),
    at("Service.Meta", Leaf::At("rack-no")),
    at("Service.Port", Leaf::Number),
    at("Service.Proxy.DestinationServiceName", Leaf::Text),
    at("Service.Proxy.Upstreams", Leaf::List),
    at("Checks", Leaf::List),
    at("Checks.Status", Leaf::Text),
    at("Checks.CheckID", Leaf::Text),
    at("Checks.ServiceTags", Leaf::Texts),
];
const OF_CHECKS: &[Selector] = &[
    at("Node", Leaf::Text),
    at("CheckID", Leaf::Text),
    at("Name", Leaf::Text),
    at("Status", Leaf::Text),
    at("Output", Leaf::Text),
    at("ServiceID", Leaf::Text),
    at("ServiceName", Leaf::Text),
    at("ServiceTags", Leaf::Texts),
    at("ExposedPort", Leaf::Number),
];
/// Strings that occur in rows, in full or as substrings.
const VALUES: [&str; 18] = [
    "web",
    "db",
    "n1",
    "n2",
    "one",
    "e",
    "10.0.0.1",
    "10",
    "blue",
    "v1",
    "a",
    "1",
    "12",
    "passing",
    "critical",
    "zone",
    "c1",
    "connect-proxy",
];

fn expression(rng: &mut Rng, fields: &[Selector], depth: u64) -> Expression {
    let parts = |rng: &mut Rng| (0..2 + rng.below(2)).map(|_| expression(rng, fields, depth - 1)).collect();
    match rng.below(8) {
        0 | 1 if depth > 0 => Expression::Or(parts(rng)),
        2 | 3 if depth > 0 => Expression::And(parts(rng)),
        4 if depth > 0 => Expression::Not(Box::new(expression(rng, fields, depth - 1))),
        _ => Expression::Is(test(rng, fields)),
    }
}

fn test(rng: &mut Rng, fields: &[Selector]) -> Test {
    let selector = fields[rng.below(fields.len() as u64) as usize];
    let value = rng.pick(&VALUES).to_owned();
    let first = rng.one_in(2);
    let says = match selector.leaf {
        Leaf::Number => Predicate::Equals(rng.pick(&["0", "1", "80", "8080"]).into()),
        Leaf::Truth => Predicate::Equals(rng.pick(&["true", "false"]).into()),
        Leaf::List => Predicate::IsEmpty,
        Leaf::Map | Leaf::Texts if rng.one_in(3) => Predicate::IsEmpty,
        Leaf::Map => Predicate::Has(rng.pick(&["zone", "rack-no", "none"]).into(), first),
        Leaf::Texts => Predicate::Has(rng.pick(&TAGS).into(), first),
        Leaf::Text | Leaf::At(_) => match rng.below(5) {
            0 | 1 => Predicate::Equals(value),
            2 => Predicate::Has(value, first),
            3 if rng.one_in(2) => Predicate::Begins(value),
            3 => Predicate::Ends(value),
            _ => Predicate::Contains(value),
        },
    };
    Test { selector, says, negated: rng.one_in(3) }
}
