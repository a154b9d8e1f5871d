//! The reference implementation of prepared query resolution and execution.

use lictor_types::prepared_query::{
    HIDDEN_TOKEN, PreparedQuery, PreparedQueryExecute, PreparedQueryFound, PreparedService,
};
use lictor_types::query::ServiceQuery;
use lictor_types::{Answer, CheckServiceNode, CheckStatus, Query};

use super::answers::{Caller, ReferenceQuery, distance, has_all};
use super::rows::lower;

impl ReferenceQuery<'_> {
    /// Returns `None` if the query is rejected.
    pub(crate) fn prepared(&mut self, query: &Query) -> Option<Answer> {
        Some(match query {
            Query::PreparedQueries => {
                let mut all = self.rows.queries.clone();
                all.sort_by_key(|query| query.id.clone());
                let seen = all.into_iter().filter(|query| {
                    // Omitting an unnamed query does not count as ACL filtering.
                    self.caller().sees_all() || (is_named(query) && self.may(false))
                });
                Answer::PreparedQueries(seen.map(shown).collect())
            }
            Query::PreparedQuery(id) => {
                let found = self.rows.queries.iter().find(|query| query.id == *id)?.clone();
                if is_named(&found) && !self.caller().sees_all() {
                    return None;
                }
                let has_token = found.token_lookup.is_some();
                let mut shown = shown(found);
                if has_token && !self.caller().sees_all() {
                    shown.token = HIDDEN_TOKEN.into();
                }
                Answer::PreparedQueries(vec![shown])
            }
            Query::PreparedQueryExplain(name) => {
                let found = self.resolved(name)?;
                if !self.caller().sees_all() {
                    return None;
                }
                Answer::PreparedQueries(vec![shown(found)])
            }
            Query::PreparedQueryExecute(it) => self.executed(it)?,
            other => panic!("the reference knows nothing of {other:?}"),
        })
    }

    /// Resolves by ID, then by name, then by the template with the longest matching prefix.
    fn resolved(&self, name: &str) -> Option<PreparedQuery> {
        let queries = &self.rows.queries;
        if name.is_empty() {
            return None;
        }
        if let Some(query) = queries.iter().find(|query| query.id == name) {
            // Templates cannot be resolved by ID.
            return (!is_template(query)).then(|| query.clone());
        }
        let exact = queries.iter().find(|query| is_named(query) && lower(&query.name) == lower(name));
        let templates =
            queries.iter().filter(|query| is_template(query) && lower(name).starts_with(&lower(&query.name)));
        let mut query = exact.or(templates.max_by_key(|query| query.name.len()))?.clone();
        if is_template(&query) {
            let suffix = name[query.name.len()..].to_owned();
            let prefix = query.name.clone();
            let render = |text: &str| {
                let text = text.replace("${name.full}", name).replace("${name.prefix}", &prefix);
                text.replace("${name.suffix}", &suffix)
            };
            let service = &mut query.service;
            service.service = render(&service.service);
            service.near = render(&service.near);
            service.tags = service.tags.iter().map(|tag| render(tag)).collect();
            if query.template.remove_empty_tags {
                service.tags.retain(|tag| !tag.is_empty());
            }
        }
        Some(query)
    }

    fn executed(&mut self, it: &PreparedQueryExecute) -> Option<Answer> {
        let PreparedQuery { mut service, dns, token_lookup, .. } = self.resolved(&it.name)?;
        service.connect = service.connect || it.connect;
        if let Some(lookup) = token_lookup {
            let everybody = [Caller::Management, Caller::Service, Caller::Node];
            self.set_caller(everybody.into_iter().find(|caller| caller.lookup() == Some(lookup))?);
        }
        let mut rows = Vec::new();
        if let Ok(name) = service.service.parse() {
            let mut query = ServiceQuery::all(name);
            query.connect = service.connect;
            query.node_meta = service.node_meta.clone();
            rows = self.health(&query).into_iter().filter(|row| is_match(&service, row)).collect();
        }
        let mut nodes: Vec<_> = self.rows.nodes.iter().collect();
        nodes.sort_by_key(|node| lower(&node.name));
        let near = it.near.clone().unwrap_or_else(|| service.near.clone());
        let origin = match near.as_str() {
            "" => None,
            "_agent" => it.agent.clone(),
            "_ip" => {
                let at_it = |address: &String| nodes.iter().find(|node| node.address == *address);
                it.client.as_ref().and_then(at_it).map(|node| node.name.to_string())
            }
            _ => Some(near),
        };
        let coordinate = origin.as_ref().and_then(|name| self.rows.coordinate(name));
        let far = |row: &CheckServiceNode, from| match self.rows.coordinate(row.node.name.as_str()) {
            Some(to) => (distance(from, to) * 1e9).floor() as u64,
            None => u64::MAX,
        };
        let distances = coordinate.map(|from| rows.iter().map(|row| far(row, from)).collect());
        let found = PreparedQueryFound { service, dns, rows, origin, distances, failover: None };
        Some(Answer::PreparedQueryFound(Box::new(found)))
    }
}

fn is_template(query: &PreparedQuery) -> bool {
    query.template.kind == "name_prefix_match"
}

fn is_named(query: &PreparedQuery) -> bool {
    is_template(query) || !query.name.is_empty()
}

/// The token's HMAC is never returned.
fn shown(mut query: PreparedQuery) -> PreparedQuery {
    query.token_lookup = None;
    query
}

fn is_match(criteria: &PreparedService, row: &CheckServiceNode) -> bool {
    for check in &row.checks {
        let id = check.check_id.as_ref().unwrap().to_string();
        let is_well = match check.status {
            CheckStatus::Passing => true,
            CheckStatus::Warning => !criteria.only_passing,
            CheckStatus::Critical => false,
        };
        if !is_well && !criteria.ignore_check_ids.contains(&id) {
            return false;
        }
    }
    let tags: Vec<String> = row.service.tags.iter().map(lower).collect();
    for tag in &criteria.tags {
        let fits = match tag.strip_prefix('!') {
            Some(other) => !tags.contains(&lower(other)),
            None => tags.contains(&lower(tag)),
        };
        if !fits {
            return false;
        }
    }
    has_all(&row.service.meta, &criteria.service_meta)
}
