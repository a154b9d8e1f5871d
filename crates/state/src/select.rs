//! Post-processes query results in this order: ACL filtering, central config merge, `?filter`, `?near`.
//!
//! Invariants
//! - The index and watches cover the inner query, any merged config entries, and the nodes that a service filter reads.
//! - The filter is compiled during authorization, so an invalid one is rejected even if there are no rows.

use std::collections::BTreeMap;

use lictor_filter::{Fields, Filter as Expression, FilterError, config_rows, rows};
use lictor_types::{
    Answer, ApiError, ConfigKind, Index, Merge, Near, NodeService, Query, Selection, ServiceIntentions, ServiceNode,
};

use crate::changes::Table;
use crate::query::Filter;
use crate::store::Store;

/// Rejects a selection on a query that does not support one, and an invalid filter expression.
pub(crate) fn check(selection: &Selection) -> Result<(), ApiError> {
    fn compiles<T: 'static>(text: &str, fields: fn(&mut Fields<'_, T>)) -> Result<(), FilterError> {
        if text.is_empty() { Ok(()) } else { Expression::compile(text, fields).map(drop) }
    }
    let text = selection.filter.as_str();
    let checked = match &selection.query {
        Query::Nodes(_) => compiles(text, rows::node),
        Query::Services(_) | Query::ServiceNodes(_) => compiles(text, rows::service_node),
        Query::NodeServices(_) => compiles(text, rows::service),
        Query::HealthService(_) | Query::HealthIngress(_) => compiles(text, rows::check_service_node),
        Query::HealthNode(_) | Query::HealthChecks(_) | Query::HealthState(_) => compiles(text, rows::check),
        Query::Intentions => compiles(text, rows::intention),
        Query::ConfigEntries(ConfigKind::ServiceDefaults) => compiles(text, config_rows::service_defaults),
        // Consul defines no filter fields for the other kinds.
        Query::ConfigEntries(_) | Query::ServiceIntentionsList | Query::GatewayServices(_) if text.is_empty() => Ok(()),
        Query::ConfigEntries(kind) => return Err(no_fields(kind.as_str())),
        Query::ServiceIntentionsList => return Err(no_fields(ServiceIntentions::KIND)),
        _ => return Err(ApiError::bad_request("?filter is not supported for this query")),
    };
    checked.map_err(|error| ApiError::failed(error.to_string()))
}

fn no_fields(kind: &str) -> ApiError {
    ApiError::failed(format!("filtering not supported for config entry kind={kind}"))
}

/// Retains the rows that match the expression. The authorizer has already validated it; an invalid one matches nothing.
fn retain<T: 'static>(found: &mut Vec<T>, text: &str, fields: fn(&mut Fields<'_, T>)) {
    if text.is_empty() {
        return;
    }
    match Expression::compile(text, fields) {
        Ok(expression) => found.retain(|row| expression.matches(row)),
        Err(_) => found.clear(),
    }
}

/// Applies `?filter` to the rows of a result.
pub(crate) fn filter_answer(answer: &mut Answer, text: &str) {
    match answer {
        Answer::Nodes(found) => retain(found, text, rows::node),
        Answer::ServiceNodes(found) => retain(found, text, rows::service_node),
        Answer::CheckServiceNodes(found) => retain(found.to_mut(), text, rows::check_service_node),
        Answer::Checks(found) => retain(found, text, rows::check),
        Answer::Intentions(found) => retain(found, text, rows::intention),
        Answer::ConfigEntries(found) => retain(found, text, config_rows::service_defaults),
        Answer::NodeServices(Some(found)) if !text.is_empty() => match Expression::compile(text, rows::service) {
            Ok(expression) => found.services.retain(|_, service| expression.matches(service)),
            Err(_) => found.services.clear(),
        },
        _ => {}
    }
}

impl Store {
    pub(crate) fn selected(&self, filter: &mut Filter<'_>, selection: &Selection) -> (Index, Answer) {
        let text = selection.filter.as_str();
        if let Query::Services(meta) = &selection.query
            && !text.is_empty()
        {
            let index = self.indexes.of_table(Table::ServiceNames).max(self.indexes.of_table(Table::Nodes));
            let Ok(expression) = Expression::compile(text, rows::service_node) else {
                return (index, Answer::Services(BTreeMap::new()));
            };
            let names = self.service_names(filter, meta, &|node, service| {
                let Some(node) = self.nodes.get(node) else { return false };
                expression.matches(&ServiceNode { node: (**node).clone(), service: service.clone() })
            });
            return (index, Answer::Services(names));
        }
        let (mut index, mut answer) = self.answer_to(filter, &selection.query);
        if let Some(Merge::CentralConfig) = selection.merge {
            index = index.max(self.complete_answer(&mut answer));
        }
        filter_answer(&mut answer, text);
        if let Some(near) = &selection.near {
            self.sort_answer(near, &mut answer);
        }
        (index, answer)
    }

    /// Merges config entries into every row and returns their highest index.
    fn complete_answer(&self, answer: &mut Answer) -> Index {
        let complete = |service: &mut NodeService| {
            let index = self.central_index(service);
            self.complete(service);
            index
        };
        let indexes = match answer {
            Answer::ServiceNodes(found) => found.iter_mut().map(|row| complete(&mut row.service)).max(),
            Answer::CheckServiceNodes(found) => found.to_mut().iter_mut().map(|row| complete(&mut row.service)).max(),
            Answer::NodeServices(Some(found)) => found.services.values_mut().map(complete).max(),
            _ => None,
        };
        indexes.unwrap_or_default()
    }

    fn sort_answer(&self, near: &Near, answer: &mut Answer) {
        match answer {
            Answer::Nodes(found) => self.sort_near(near, found, |row| Some(&row.name)),
            Answer::ServiceNodes(found) => self.sort_near(near, found, |row| Some(&row.node.name)),
            Answer::CheckServiceNodes(found) => self.sort_near(near, found.to_mut(), |row| Some(&row.node.name)),
            Answer::Checks(found) => self.sort_near(near, found, |row| row.node.as_ref()),
            _ => {}
        }
    }
}
