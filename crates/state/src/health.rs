//! Catalog and health queries: instances joined with their nodes and checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_types::check::CheckDefinition;
use lictor_types::query::{NodeContents, Overview, SampleQuery, ServiceQuery, StateQuery};
use lictor_types::service::NodeServices;
use lictor_types::{
    Answer, CheckServiceNode, CheckStatus, HealthCheck, Index, Node, NodeName, NodeService, Resource, ServiceNode,
};

use crate::changes::Table;
use crate::query::{Filter, has_meta};
use crate::store::Store;
use crate::tables::Key;
use crate::tables::checks::{Checks, check_id};
use crate::tables::nodes::{may_be_id, node_key};

/// The instances of one service that turned critical between two states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnedCritical {
    /// The service name, in lower case.
    pub service: String,
    /// How many of the service's instances have turned critical.
    pub critical: usize,
    /// Number of nodes that host the critical instances.
    pub nodes: usize,
    /// How many instances the service has.
    pub instances: usize,
}

impl Store {
    /// The current checks, as a baseline for [`Store::turned_critical`]. They retain nothing else of this state.
    pub fn checks(&self) -> Checks {
        self.checks.clone()
    }

    /// The services with instances that turned critical since `before`, sorted by name. The cost is proportional to the
    /// changed checks and those services' instances.
    pub fn turned_critical(&self, before: &Checks) -> Vec<TurnedCritical> {
        let mut services: BTreeMap<String, BTreeSet<(&Key, &str)>> = BTreeMap::new();
        for (node, check) in self.checks.turned_critical(before) {
            services.entry(check.service_name.to_ascii_lowercase()).or_default().insert((node, &check.service_id));
        }
        let counted = |(service, critical): (String, BTreeSet<(&Key, &str)>)| TurnedCritical {
            critical: critical.len(),
            nodes: critical.iter().map(|(node, _)| *node).collect::<BTreeSet<_>>().len(),
            instances: self.instance_count(&service),
            service,
        };
        services.into_iter().map(counted).collect()
    }

    /// How many instances the service of this key has.
    pub fn instance_count(&self, service: &str) -> usize {
        self.services.per_service().get(service).map_or(0, |count| *count as usize)
    }

    /// The instances of a service and the proxies in front of it, with their nodes.
    pub fn instances_and_proxies(&self, service: &str) -> impl Iterator<Item = (&Node, &NodeService)> + use<'_> {
        let key = service.to_ascii_lowercase();
        let rows = self.services.of_service(&key).chain(self.services.of_connect(&key));
        rows.filter_map(|(node, service)| Some((&**self.nodes.get(node)?, &**service)))
    }

    /// The index of a service. It advances only with its instances, their nodes and their checks.
    pub(crate) fn service_index(&self, query: &ServiceQuery) -> Index {
        let key = query.service.key();
        if !query.connect {
            return self.indexes.of_key(Table::Services, Key::from(key));
        }
        self.indexes.of_key(Table::Connect, Key::from(&*key)).max(self.terminating_index(&key))
    }

    /// Service names with their deduplicated tags, over the instances that `selects` accepts (given node key and
    /// instance).
    pub(crate) fn service_names(
        &self,
        filter: &mut Filter<'_>,
        meta: &BTreeMap<String, String>,
        selects: &dyn Fn(&Key, &NodeService) -> bool,
    ) -> BTreeMap<String, Vec<String>> {
        let mut tags: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (node, service) in self.services.all() {
            let is_match = meta.is_empty() || self.nodes.get(node).is_some_and(|node| has_meta(&node.meta, meta));
            if is_match && filter.may_read(Resource::Service, service.name.as_str()) && selects(node, service) {
                tags.entry(service.name.as_str()).or_default().extend(service.tags.iter().map(String::as_str));
            }
        }
        let owned = |tags: BTreeSet<&str>| tags.into_iter().map(str::to_owned).collect();
        tags.into_iter().map(|(name, tags)| (name.to_owned(), owned(tags))).collect()
    }

    /// The matching instances that the caller may read, with their nodes, sorted by node name and instance ID.
    fn instances<'a>(
        &'a self,
        filter: &mut Filter<'_>,
        query: &ServiceQuery,
    ) -> Vec<(&'a Key, &'a Arc<Node>, &'a Arc<NodeService>)> {
        let rows = self.candidates(filter, query);
        self.joined(filter, query, rows)
    }

    /// The instances of the query's service with their node keys, before filtering.
    fn candidates(&self, filter: &mut Filter<'_>, query: &ServiceQuery) -> Vec<(&Key, &Arc<NodeService>)> {
        // Without read on the service, its proxies are hidden too.
        if query.connect && !filter.may_read(Resource::Service, query.service.as_str()) {
            return Vec::new();
        }
        self.all_candidates(query)
    }

    /// Like `candidates`, regardless of the caller's permissions.
    pub(crate) fn all_candidates(&self, query: &ServiceQuery) -> Vec<(&Key, &Arc<NodeService>)> {
        let service = query.service.key();
        if query.connect {
            // Terminating gateways serve external services.
            self.services.of_connect(&service).chain(self.terminating_instances(&service)).collect()
        } else {
            self.services.of_service(&service).collect()
        }
    }

    /// Filters instances by the query and the caller's permissions, and joins them with their nodes.
    pub(crate) fn joined<'a>(
        &'a self,
        filter: &mut Filter<'_>,
        query: &ServiceQuery,
        rows: impl IntoIterator<Item = (&'a Key, &'a Arc<NodeService>)>,
    ) -> Vec<(&'a Key, &'a Arc<Node>, &'a Arc<NodeService>)> {
        rows.into_iter()
            .filter(|(_, service)| has_tags(&service.tags, &query.tags))
            .filter_map(|(key, service)| self.nodes.get(key).map(|node| (key, node, service)))
            .filter(|(_, node, _)| has_meta(&node.meta, &query.node_meta))
            .filter(|(_, node, service)| {
                filter.may_read(Resource::Node, node.name.as_str())
                    && filter.may_read(Resource::Service, service.name.as_str())
            })
            .collect()
    }

    pub(crate) fn service_nodes(&self, filter: &mut Filter<'_>, query: &ServiceQuery) -> Vec<ServiceNode> {
        let row = |(_, node, service): (_, &Arc<Node>, &Arc<NodeService>)| ServiceNode {
            node: (**node).clone(),
            service: (**service).clone(),
        };
        self.instances(filter, query).into_iter().map(row).collect()
    }

    pub(crate) fn health_service(&self, filter: &mut Filter<'_>, query: &ServiceQuery) -> Vec<CheckServiceNode> {
        let rows = self.instances(filter, query);
        self.with_checks(filter, query, rows)
    }

    pub(crate) fn health_sample(&self, filter: &mut Filter<'_>, query: &SampleQuery) -> (Index, Answer) {
        let index = self.index_of_service(&query.of);
        let all = if index == query.unless_at { Vec::new() } else { self.candidates(filter, &query.of) };
        let (count, size) = (all.len() as u64, u64::from(query.size).min(all.len() as u64));
        let sample = (0..size).map(|step| all[((query.offset % count + step * count / size) % count) as usize]);
        let rows = self.joined(filter, &query.of, sample);
        (index, Answer::CheckServiceNodes(self.with_checks(filter, &query.of, rows).into()))
    }

    /// The rows with the checks of each.
    pub(crate) fn with_checks<'a>(
        &self,
        filter: &Filter<'_>,
        query: &ServiceQuery,
        rows: Vec<(&'a Key, &'a Arc<Node>, &'a Arc<NodeService>)>,
    ) -> Vec<CheckServiceNode> {
        let hides_details = filter.rules.hides_check_details() && !filter.rules.views(query.service.as_str());
        let shown = if hides_details { without_details } else { HealthCheck::clone };
        rows.into_iter()
            .map(|(key, node, service)| {
                let of_node = self.checks.of_instance(key, "");
                let of_service = self.checks.of_instance(key, service.id_text());
                CheckServiceNode {
                    node: (**node).clone(),
                    service: (**service).clone(),
                    checks: of_node.chain(of_service).map(|check| shown(check)).collect(),
                }
            })
            .filter(|row| !query.passing || row.checks.iter().all(|check| check.status == CheckStatus::Passing))
            .collect()
    }

    pub(crate) fn health_checks(&self, filter: &mut Filter<'_>, query: &ServiceQuery) -> Vec<HealthCheck> {
        let mut rows: Vec<(&Key, &Arc<HealthCheck>)> = self
            .instances(filter, query)
            .into_iter()
            .flat_map(|(key, _, service)| self.checks.of_instance(key, service.id_text()).map(move |it| (key, it)))
            .filter(|(_, check)| !query.passing || check.status == CheckStatus::Passing)
            .collect();
        rows.sort_by_key(|(node, check)| (*node, check_id(check)));
        rows.into_iter().map(|(_, check)| (**check).clone()).collect()
    }

    pub(crate) fn node_services(&self, filter: &mut Filter<'_>, name: &NodeName) -> (Index, Answer) {
        let node = self.nodes.find(name);
        let key = node_key(node.map_or(name, |node| &node.name));
        let index = if self.nodes.get(&node_key(name)).is_none() && may_be_id(name.as_str()) {
            // An ID can move to another node, so only the table's index is guaranteed to be monotonic.
            self.indexes.of_table(Table::NodeContents)
        } else {
            self.indexes.of_key(Table::NodeContents, key.clone())
        };
        let node = node.filter(|node| filter.may_read(Resource::Node, node.name.as_str()));
        let answer = node.map(|node| NodeServices {
            node: (**node).clone(),
            services: self
                .services
                .on_node(&key)
                .filter(|service| filter.may_read(Resource::Service, service.name.as_str()))
                .map(|service| (service.id_text().to_owned(), (**service).clone()))
                .collect(),
        });
        (index, Answer::NodeServices(answer))
    }

    pub(crate) fn overview(&self, filter: &mut Filter<'_>, name: Option<&NodeName>) -> (Index, Answer) {
        let (index, nodes, links): (_, Vec<&Node>, _) = if let Some(key) = name.map(node_key) {
            let nodes = self.nodes.get(&key).map(|node| &**node).into_iter().collect();
            (self.indexes.of_key(Table::NodeContents, key), nodes, Vec::new())
        } else {
            let index = self.indexes.of_table(Table::NodeContents).max(self.indexes.of_table(Table::ConfigEntries));
            (index, self.nodes.rows().collect(), self.all_links(filter))
        };
        let nodes = nodes.into_iter().filter_map(|node| self.contents(filter, node)).collect();
        (index, Answer::Overview(Overview { nodes, links }))
    }

    /// The contents of a node that the caller may read.
    fn contents(&self, filter: &mut Filter<'_>, node: &Node) -> Option<NodeContents> {
        if !filter.may_read(Resource::Node, node.name.as_str()) {
            return None;
        }
        let key = node_key(&node.name);
        let services = self.services.on_node(&key).filter(|it| filter.may_read(Resource::Service, it.name.as_str()));
        let services = services.map(|service| (**service).clone()).collect();
        let checks = self.checks.on_node(&key).filter(|check| may_read_check(filter, check));
        Some(NodeContents { node: node.clone(), services, checks: checks.map(|check| (**check).clone()).collect() })
    }

    pub(crate) fn health_node(&self, filter: &mut Filter<'_>, name: &NodeName) -> (Index, Answer) {
        let key = node_key(name);
        let checks = self.checks.on_node(&key).filter(|check| may_read_check(filter, check));
        let checks = checks.map(|check| (**check).clone()).collect();
        (self.indexes.of_key(Table::NodeContents, key.clone()), Answer::Checks(checks))
    }

    pub(crate) fn health_state(&self, filter: &mut Filter<'_>, query: &StateQuery) -> Vec<HealthCheck> {
        let meta = &query.node_meta;
        self.checks
            .rows()
            .filter(|(_, check)| query.state == "any" || query.state == check.status.as_str())
            .filter(|(node, _)| meta.is_empty() || self.nodes.get(node).is_some_and(|node| has_meta(&node.meta, meta)))
            .filter(|(_, check)| may_read_check(filter, check))
            .map(|(_, check)| (**check).clone())
            .collect()
    }
}

/// A check without what its application or its author wrote into it.
fn without_details(check: &HealthCheck) -> HealthCheck {
    HealthCheck { output: String::new(), notes: String::new(), definition: CheckDefinition::default(), ..check.clone() }
}

fn may_read_check(filter: &mut Filter<'_>, check: &HealthCheck) -> bool {
    let node = check.node.as_ref().map_or("", NodeName::as_str);
    filter.may_read(Resource::Node, node)
        && (check.service_id.is_empty() || filter.may_read(Resource::Service, &check.service_name))
}

pub(crate) fn has_tags(tags: &[String], required: &[String]) -> bool {
    required.iter().all(|required| tags.iter().any(|tag| tag.eq_ignore_ascii_case(required)))
}
