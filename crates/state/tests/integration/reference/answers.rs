//! The reference implementation of queries, by full scans.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::query::{AddressNames, NodeContents, Overview, ServiceQuery, StateQuery};
use lictor_types::service::{KIND_CONNECT_PROXY, NodeServices};
use lictor_types::{
    Answer, CheckServiceNode, CheckStatus, Coordinate, HealthCheck, KvEntry, Near, Node, NodeCoordinate, NodeName,
    NodeService, Query, Selection, ServiceNode,
};
use serde::Serialize;

use super::expression::Expression;
use super::rows::{Rows, id_of, id_of_check, lower};

/// The caller. All tokens are created before the first query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// Has a management token.
    Management,
    /// Holds the identity of a service: sees all nodes and services.
    Service,
    /// Holds the identity of the node `n1`: sees all services, and that node.
    Node,
    /// Sends no token.
    Anonymous,
}

/// The node of the node identity token.
pub(crate) const NODE: &str = "n1";

impl Caller {
    pub(crate) fn lookup(self) -> Option<[u8; 32]> {
        match self {
            Self::Management => Some([1; 32]),
            Self::Service => Some([2; 32]),
            Self::Node => Some([3; 32]),
            Self::Anonymous => None,
        }
    }

    fn sees_services(self) -> bool {
        self != Self::Anonymous
    }

    fn sees_node(self, name: &str) -> bool {
        match self {
            Self::Management | Self::Service => true,
            Self::Node => lower(name) == NODE,
            Self::Anonymous => false,
        }
    }

    pub(crate) fn sees_all(self) -> bool {
        self == Self::Management
    }
}

/// The context of one query.
pub(crate) struct ReferenceQuery<'a> {
    pub(crate) rows: &'a Rows,
    caller: Caller,
    /// The query's filter as an expression tree.
    expression: Option<&'a Expression>,
    hidden: bool,
}

/// An instance with what belongs to it.
#[derive(Clone)]
struct Instance {
    key: (String, String),
    node: Node,
    service: NodeService,
}

impl<'a> ReferenceQuery<'a> {
    pub(crate) fn new(rows: &'a Rows, caller: Caller, expression: Option<&'a Expression>) -> Self {
        Self { rows, caller, expression, hidden: false }
    }

    /// Whether ACLs filtered out any rows.
    pub(crate) fn is_filtered(&self) -> bool {
        self.hidden
    }

    /// Returns `sees`, recording that a row was filtered if it is false.
    pub(crate) fn may(&mut self, sees: bool) -> bool {
        self.hidden |= !sees;
        sees
    }

    /// Switches to another caller's permissions.
    pub(crate) fn set_caller(&mut self, caller: Caller) {
        self.caller = caller;
    }

    pub(crate) fn caller(&self) -> Caller {
        self.caller
    }

    /// Returns `None` if the query is rejected.
    pub(crate) fn answer(&mut self, query: &Query) -> Option<Answer> {
        Some(match query {
            Query::Selected(selection) => return self.selected(selection),
            Query::KvGet(_) if !self.caller.sees_all() => return None,
            Query::KvGet(key) => Answer::KvEntry(self.rows.entries.get(key).cloned()),
            Query::KvList(prefix) => Answer::KvEntries(self.entries_under(prefix)),
            Query::KvKeys(it) => {
                let cut = |key: &str| match key[it.prefix.len()..].split_once(&it.separator) {
                    Some((before, _)) if !it.separator.is_empty() => format!("{}{before}{}", it.prefix, it.separator),
                    _ => key.to_owned(),
                };
                let keys: BTreeSet<String> =
                    self.entries_under(&it.prefix).iter().map(|entry| cut(&entry.key)).collect();
                Answer::Keys(keys.into_iter().collect())
            }
            Query::Nodes(meta) => Answer::Nodes(self.nodes_with(meta)),
            Query::Node(name) => {
                let found = self.rows.node(name.as_str()).cloned();
                Answer::Node(found.filter(|node| self.may(self.caller.sees_node(node.name.as_str()))))
            }
            Query::Services(meta) => Answer::Services(self.names_and_tags(meta, None)),
            Query::ServiceNodes(it) => {
                let row = |it: Instance| ServiceNode { node: it.node, service: it.service };
                Answer::ServiceNodes(self.instances(it).into_iter().map(row).collect())
            }
            Query::NodeServices(name) => Answer::NodeServices(self.node_services(name)),
            Query::Overview(name) => Answer::Overview(self.overview(name.as_ref())),
            Query::HealthService(it) => Answer::CheckServiceNodes(self.health(it).into()),
            Query::HealthNode(name) => {
                Answer::Checks(self.checks_where(|rows, node, _| node == lower(name) && rows.node(node).is_some()))
            }
            Query::HealthState(it) => {
                let StateQuery { state, node_meta } = it;
                Answer::Checks(self.checks_where(|rows, node, check| {
                    (state == "any" || *state == check.status.to_string())
                        && rows.node(node).is_some_and(|node| has_all(&node.meta, node_meta))
                }))
            }
            Query::HealthChecks(it) => Answer::Checks(self.checks_of_instances(it)),
            Query::Coordinates => Answer::Coordinates(self.coordinates(None)),
            Query::CoordinatesOf(name) => Answer::Coordinates(self.coordinates(Some(name))),
            Query::AddressNames(address) => Answer::AddressNames(self.names_at(address)),
            other => return self.prepared(other),
        })
    }

    fn entries_under(&mut self, prefix: &str) -> Vec<KvEntry> {
        let under: Vec<KvEntry> =
            self.rows.entries.values().filter(|entry| entry.key.starts_with(prefix)).cloned().collect();
        under.into_iter().filter(|_| self.may(self.caller.sees_all())).collect()
    }

    /// All nodes, by name.
    fn all_nodes(&self) -> Vec<Node> {
        let mut nodes = self.rows.nodes.clone();
        nodes.sort_by_key(|node| lower(&node.name));
        nodes
    }

    fn nodes_with(&mut self, meta: &BTreeMap<String, String>) -> Vec<Node> {
        let nodes = self.all_nodes().into_iter().filter(|node| has_all(&node.meta, meta));
        nodes.filter(|node| self.may(self.caller.sees_node(node.name.as_str()))).collect()
    }

    /// All instances, by node and id.
    fn all_instances(&self) -> Vec<Instance> {
        let instance = |(node, service): &(String, NodeService)| Instance {
            key: (node.clone(), id_of(service)),
            node: self.rows.node(node).expect("an instance is on a node").clone(),
            service: service.clone(),
        };
        let mut instances: Vec<Instance> = self.rows.services.iter().map(instance).collect();
        instances.sort_by_key(|it| it.key.clone());
        instances
    }

    fn names_and_tags(
        &mut self,
        meta: &BTreeMap<String, String>,
        expression: Option<&Expression>,
    ) -> BTreeMap<String, Vec<String>> {
        let mut names: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for it in self.all_instances().into_iter().filter(|it| has_all(&it.node.meta, meta)) {
            let row = ServiceNode { node: it.node, service: it.service };
            if self.may(self.caller.sees_services()) && expression.is_none_or(|expression| holds(expression, &row)) {
                names.entry(row.service.name.to_string()).or_default().extend(row.service.tags);
            }
        }
        names.into_iter().map(|(name, tags)| (name, tags.into_iter().collect())).collect()
    }

    fn instances(&mut self, query: &ServiceQuery) -> Vec<Instance> {
        // A connect query returns nothing without read on the service.
        if query.connect && !self.may(self.caller.sees_services()) {
            return Vec::new();
        }
        let is_of_it = |service: &NodeService| {
            let name = match (query.connect, service.kind == KIND_CONNECT_PROXY, service.connect.native) {
                (false, ..) | (true, false, true) => service.name.as_str(),
                (true, true, _) => &service.proxy.destination_service_name,
                (true, false, false) => return false,
            };
            lower(name) == lower(&query.service)
        };
        let has_tags = |service: &NodeService| {
            query.tags.iter().all(|matching| service.tags.iter().any(|tag| lower(tag) == lower(matching)))
        };
        let matching = self
            .all_instances()
            .into_iter()
            .filter(|it| is_of_it(&it.service) && has_tags(&it.service) && has_all(&it.node.meta, &query.node_meta));
        matching
            .filter(|it| {
                let sees = self.caller.sees_node(it.node.name.as_str()) && self.caller.sees_services();
                self.may(sees)
            })
            .collect()
    }

    /// The checks of an instance, or of the node with an empty id, by their ids.
    fn checks_of(&self, node: &str, service: &str) -> Vec<HealthCheck> {
        let of = self.rows.checks.iter().filter(|(of, check)| of == node && check.service_id == service);
        let mut checks: Vec<HealthCheck> = of.map(|(_, check)| check.clone()).collect();
        checks.sort_by_key(id_of_check);
        checks
    }

    pub(crate) fn health(&mut self, query: &ServiceQuery) -> Vec<CheckServiceNode> {
        let mut rows = Vec::new();
        for it in self.instances(query) {
            let mut checks = self.checks_of(&it.key.0, "");
            checks.extend(self.checks_of(&it.key.0, &it.key.1));
            if !query.passing || checks.iter().all(|check| check.status == CheckStatus::Passing) {
                rows.push(CheckServiceNode { node: it.node, service: it.service, checks });
            }
        }
        rows
    }

    fn checks_of_instances(&mut self, query: &ServiceQuery) -> Vec<HealthCheck> {
        let mut checks: Vec<(String, String, HealthCheck)> = Vec::new();
        for it in self.instances(query) {
            for check in self.checks_of(&it.key.0, &it.key.1) {
                if !query.passing || check.status == CheckStatus::Passing {
                    checks.push((it.key.0.clone(), id_of_check(&check), check));
                }
            }
        }
        checks.sort_by_key(|(node, id, _)| (node.clone(), id.clone()));
        checks.into_iter().map(|(_, _, check)| check).collect()
    }

    fn checks_where(&mut self, is_match: impl Fn(&Rows, &str, &HealthCheck) -> bool) -> Vec<HealthCheck> {
        let mut checks = self.rows.checks.clone();
        checks.sort_by_key(|(node, check)| (node.clone(), id_of_check(check)));
        let matching = checks.into_iter().filter(|(node, check)| is_match(self.rows, node, check));
        matching
            .filter(|(node, check)| {
                let of_service = check.service_id.is_empty() || self.caller.sees_services();
                self.may(self.caller.sees_node(node) && of_service)
            })
            .map(|(_, check)| check)
            .collect()
    }

    /// Looks up a node by name, then by ID, then by unique ID prefix.
    fn node_services(&mut self, name: &NodeName) -> Option<NodeServices> {
        let begins = |node: &&Node| !node.id.is_empty() && lower(&node.id).starts_with(&lower(name));
        let is_id = name.as_str().len() >= 2 && name.as_str().chars().all(|c| c.is_ascii_hexdigit() || c == '-');
        let by_id: Vec<&Node> = self.rows.nodes.iter().filter(begins).collect();
        let node = match (self.rows.node(name.as_str()), &by_id[..]) {
            (Some(node), _) => node.clone(),
            (None, [node]) if is_id => (*node).clone(),
            _ => return None,
        };
        if !self.may(self.caller.sees_node(node.name.as_str())) {
            return None;
        }
        let on_it = self.all_instances().into_iter().filter(|it| it.key.0 == lower(&node.name));
        let services =
            on_it.filter(|_| self.may(self.caller.sees_services())).map(|it| (it.key.1, it.service)).collect();
        Some(NodeServices { node, services })
    }

    /// No gateway has an entry here.
    fn overview(&mut self, of: Option<&NodeName>) -> Overview {
        let matching = self.all_nodes().into_iter().filter(|node| of.is_none_or(|of| lower(of) == lower(&node.name)));
        let contents = matching.filter_map(|node| {
            let NodeServices { node, services } = self.node_services(&node.name)?;
            let checks = self.checks_where(|_, on, _| on == lower(&node.name));
            Some(NodeContents { node, services: services.into_values().collect(), checks })
        });
        Overview { nodes: contents.collect(), links: Vec::new() }
    }

    fn coordinates(&mut self, of: Option<&NodeName>) -> Vec<NodeCoordinate> {
        let mut found = Vec::new();
        for node in self.all_nodes() {
            let Some(coord) = self.rows.coordinate(node.name.as_str()).cloned() else { continue };
            let is_match = of.is_none_or(|of| lower(of) == lower(&node.name));
            if is_match && self.may(self.caller.sees_node(node.name.as_str())) {
                found.push(NodeCoordinate { node: node.name, segment: String::new(), coord });
            }
        }
        found
    }

    fn names_at(&mut self, address: &str) -> AddressNames {
        let at_it = self.all_nodes().into_iter().filter(|node| node.address == address);
        let nodes =
            at_it.filter(|node| self.may(self.caller.sees_node(node.name.as_str()))).map(|node| node.name).collect();
        let mut services = BTreeMap::new();
        let mut instances: Vec<Instance> =
            self.all_instances().into_iter().filter(|it| it.service.address == address).collect();
        // Of several spellings of a service name, the last in service order is returned.
        instances.sort_by_key(|it| (lower(&it.service.name), it.key.clone()));
        for it in instances {
            if self.may(self.caller.sees_node(it.node.name.as_str()) && self.caller.sees_services()) {
                services.insert(lower(&it.service.name), it.service.name);
            }
        }
        AddressNames { nodes, services: services.into_values().collect() }
    }

    fn selected(&mut self, selection: &Selection) -> Option<Answer> {
        let expression = self.expression;
        if let (Query::Services(meta), Some(expression)) = (&selection.query, expression) {
            return Some(Answer::Services(self.names_and_tags(meta, Some(expression))));
        }
        let origin = selection.near.as_ref().and_then(|near| match near {
            Near::Node(name) => self.rows.coordinate(name),
            Near::Address(address) => {
                let node = self.all_nodes().into_iter().find(|node| node.address == *address)?;
                self.rows.coordinate(node.name.as_str())
            }
        });
        let coordinate = |node: &str| self.rows.coordinate(node);
        let coordinate_of_check =
            |check: &HealthCheck| check.node.as_ref().and_then(|node| self.rows.coordinate(node.as_str()));
        // Run the inner query without the selection, then filter and sort below.
        let mut plain = ReferenceQuery::new(self.rows, self.caller, None);
        let answer = plain.answer(&selection.query)?;
        self.hidden |= plain.hidden;
        Some(match answer {
            Answer::Nodes(rows) => Answer::Nodes(chosen(rows, expression, origin, |it| coordinate(it.name.as_str()))),
            Answer::ServiceNodes(rows) => {
                Answer::ServiceNodes(chosen(rows, expression, origin, |it| coordinate(it.node.name.as_str())))
            }
            Answer::CheckServiceNodes(rows) => {
                let rows = chosen(rows.to_vec(), expression, origin, |it| coordinate(it.node.name.as_str()));
                Answer::CheckServiceNodes(rows.into())
            }
            Answer::Checks(rows) => Answer::Checks(chosen(rows, expression, origin, coordinate_of_check)),
            Answer::NodeServices(Some(mut found)) => {
                found.services.retain(|_, service| expression.is_none_or(|it| holds(it, service)));
                Answer::NodeServices(Some(found))
            }
            other => other,
        })
    }
}

pub(crate) fn has_all(meta: &BTreeMap<String, String>, matching: &BTreeMap<String, String>) -> bool {
    matching.iter().all(|(key, value)| meta.get(key).is_some_and(|own| own == value))
}

fn holds(expression: &Expression, row: &impl Serialize) -> bool {
    expression.holds(&serde_json::to_value(row).unwrap())
}

/// The rows that match the expression, stably sorted by distance.
fn chosen<'a, T: Serialize>(
    rows: Vec<T>,
    expression: Option<&Expression>,
    origin: Option<&Coordinate>,
    coordinate: impl Fn(&T) -> Option<&'a Coordinate>,
) -> Vec<T> {
    let mut sorted: Vec<(f64, T)> = Vec::new();
    for row in rows.into_iter().filter(|row| expression.is_none_or(|it| holds(it, row))) {
        let far = match (origin, coordinate(&row)) {
            (None, _) => 0.0,
            (Some(_), None) => f64::INFINITY,
            (Some(origin), Some(there)) => distance(origin, there),
        };
        let at = sorted.iter().position(|(other, _)| *other > far).unwrap_or(sorted.len());
        sorted.insert(at, (far, row));
    }
    sorted.into_iter().map(|(_, row)| row).collect()
}

/// The round-trip time in seconds, by Serf's formula.
pub(crate) fn distance(from: &Coordinate, to: &Coordinate) -> f64 {
    let mut squares = 0.0;
    for (one, other) in from.vec.iter().zip(&to.vec) {
        squares += (one - other).powi(2);
    }
    let plain = squares.sqrt() + from.height + to.height;
    let adjusted = plain + from.adjustment + to.adjustment;
    if adjusted > 0.0 { adjusted } else { plain }
}
