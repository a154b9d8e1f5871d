//! Authorization, validation and execution of prepared queries.

use lictor_types::command::Effect;
use lictor_types::prepared_query::{
    HIDDEN_TOKEN, NEAR_ADDRESS, NEAR_AGENT, PreparedQuery, PreparedQueryDelete, PreparedQueryExecute,
    PreparedQueryFound, PreparedQuerySet, PreparedService,
};
use lictor_types::query::ServiceQuery;
use lictor_types::{
    Access, Answer, ApiError, CheckServiceNode, CheckStatus, Index, Near, Query, Requirement, Resource, duration,
};

use crate::access::Rules;
use crate::changes::{Commit, Table};
use crate::query::{Filter, has_meta};
use crate::store::Store;
use crate::tables::prepared_queries::{cannot_modify, not_found};
use crate::template;

/// Validates a query and returns the permissions needed to store it. Validation runs before the log, because template
/// support may differ between releases.
pub(crate) fn needs_of_set(store: &Store, command: &PreparedQuerySet) -> Result<Vec<Requirement>, ApiError> {
    let mut needs: Vec<Requirement> = command.query.access_name().map(write).into_iter().collect();
    if !command.create {
        let old = store.prepared_queries.get(&command.query.id).ok_or_else(|| cannot_modify(&command.query.id))?;
        needs.extend(old.access_name().map(write));
    }
    needs.dedup();
    check(&command.query)?;
    Ok(needs)
}

/// The permissions needed to delete a query.
pub(crate) fn needs_of_delete(store: &Store, command: &PreparedQueryDelete) -> Result<Vec<Requirement>, ApiError> {
    let old = store.prepared_queries.get(&command.id).ok_or_else(|| cannot_modify(&command.id))?;
    Ok(old.access_name().map(write).into_iter().collect())
}

fn write(name: &str) -> Requirement {
    Requirement::write(Resource::Query, name)
}

/// Validates a query in isolation.
fn check(query: &PreparedQuery) -> Result<(), ApiError> {
    let invalid = |text: String| Err(ApiError::failed(format!("Invalid prepared query: {text}")));
    let service = &query.service;
    let failover = &service.failover;
    if query.access_name().is_none() && query.session.is_empty() {
        return invalid("Must be bound to a session".into());
    }
    if query.token == HIDDEN_TOKEN {
        return invalid(format!(
            "Bad Token '{HIDDEN_TOKEN}', it looks like a query definition with a redacted token was submitted"
        ));
    }
    if service.service.is_empty() {
        return invalid("Must provide a Service name to query".into());
    }
    if failover.nearest_n < 0 {
        return invalid(format!("Bad NearestN '{}', must be >= 0", failover.nearest_n));
    }
    if (failover.nearest_n != 0 || !failover.datacenters.is_empty()) && !failover.targets.is_empty() {
        return invalid("Targets cannot be populated with NearestN or Datacenters".into());
    }
    if failover.targets.iter().any(|target| !target.peer.is_empty() && !target.datacenter.is_empty()) {
        return invalid("a failover target has either a Peer or a Datacenter".into());
    }
    if let Some(reason) = bad_ttl(&query.dns.ttl) {
        return invalid(reason);
    }
    if query.is_template() {
        template::check(query).map_err(|reason| ApiError::failed(format!("failed compiling template: {reason}")))?;
    }
    Ok(())
}

fn bad_ttl(text: &str) -> Option<String> {
    if text.is_empty() {
        return None;
    }
    let (sign, rest) = text.strip_prefix('-').map_or(("", text), |rest| ("-", rest));
    match duration::parse(rest) {
        Err(_) => Some(format!("Bad DNS TTL '{text}': time: invalid duration {text:?}")),
        Ok(ttl) if !sign.is_empty() && !ttl.is_zero() => Some(format!("DNS TTL '-{}', must be >=0", ttl.as_nanos())),
        Ok(_) => None,
    }
}

/// Authorizes a read of a prepared query. Returns the HMAC of the query's own token if it runs with that instead of the
/// caller's.
pub(crate) fn token_of_query(store: &Store, rules: &Rules, query: &Query) -> Result<Option<[u8; 32]>, ApiError> {
    match query {
        Query::PreparedQuery(id) => {
            let found = store.prepared_queries.get(id).ok_or_else(not_found)?;
            // Knowing the ID of an unnamed query is enough to read it.
            if let Some(name) = found.access_name() {
                rules.require(&Requirement::read(Resource::Query, name))?;
            }
            Ok(None)
        }
        Query::PreparedQueryExplain(name) => {
            let found = store.prepared_queries.resolve(name)?;
            rules.require(&match found.access_name() {
                Some(name) => Requirement::read(Resource::Query, name),
                None => Requirement::write(Resource::Acl, ""),
            })?;
            Ok(None)
        }
        Query::PreparedQueryExecute(PreparedQueryExecute { service: Some(_), .. }) => Ok(None),
        Query::PreparedQueryExecute(it) => Ok(store.prepared_queries.resolve(&it.name)?.token_lookup),
        _ => Ok(None),
    }
}

impl Store {
    /// Stores a query. If it is bound to a session, that session must exist.
    pub(crate) fn set_prepared_query(
        &mut self,
        commit: &mut Commit,
        command: &PreparedQuerySet,
    ) -> Result<Effect, ApiError> {
        let session = &command.query.session;
        if !session.is_empty() && self.session(session).is_none() {
            return Err(ApiError::failed(format!("invalid session {session:?}")));
        }
        self.prepared_queries.set(commit, &mut self.indexes, command)
    }

    /// The sealed token of the query with this name or ID. `None` if it runs with the caller's token.
    pub fn sealed_token_of_query(&self, name: &str) -> Option<Vec<u8>> {
        self.prepared_queries.resolve(name).ok().map(|query| query.sealed_token).filter(|sealed| !sealed.is_empty())
    }

    /// Runs an authorized read or execution of prepared queries.
    pub(crate) fn prepared_queries(&self, filter: &mut Filter<'_>, query: &Query) -> (Index, Answer) {
        let table = &self.prepared_queries;
        let rows = match query {
            Query::PreparedQuery(id) => table.get(id).map(|query| (**query).clone()).into_iter().collect(),
            Query::PreparedQueryExplain(name) => table.resolve(name).into_iter().collect(),
            Query::PreparedQueryExecute(it) => {
                let query = match &it.service {
                    Some(service) => PreparedQuery { service: (**service).clone(), ..PreparedQuery::default() },
                    None => match table.resolve(&it.name) {
                        Ok(query) => query,
                        Err(_) => return (Index(0), Answer::PreparedQueries(Vec::new())),
                    },
                };
                return (Index(0), Answer::PreparedQueryFound(Box::new(self.find(filter, query, it))));
            }
            _ => table.rows().filter(|query| may_list(filter, query)).cloned().collect::<Vec<_>>(),
        };
        let shown = rows.into_iter().map(|query| hide_token(filter, query)).collect();
        (self.indexes.of_table(Table::PreparedQueries), Answer::PreparedQueries(shown))
    }

    fn find(
        &self,
        filter: &mut Filter<'_>,
        query: PreparedQuery,
        request: &PreparedQueryExecute,
    ) -> PreparedQueryFound {
        let PreparedQuery { mut service, dns, .. } = query;
        service.connect |= request.connect;
        let rows = match service.service.parse() {
            Ok(name) => {
                let (connect, node_meta) = (service.connect, service.node_meta.clone());
                let instances = ServiceQuery { connect, node_meta, ..ServiceQuery::all(name) };
                let rows = match service.peer.as_str() {
                    "" => self.health_service(filter, &instances),
                    peer => self.imported_health(filter, peer, &instances),
                };
                rows.into_iter().filter(|row| is_match(&service, row)).collect()
            }
            // An invalid rendered service name matches nothing.
            Err(_) => Vec::new(),
        };
        // A peer's node is not the local node of the same name.
        let origin = self.origin_of(request, &service).filter(|_| service.peer.is_empty());
        let distances = origin.as_deref().and_then(|origin| self.distances(origin, &rows));
        PreparedQueryFound { service, dns, rows, origin, distances, failover: None }
    }

    /// The name of the node that distances are measured from.
    fn origin_of(&self, request: &PreparedQueryExecute, service: &PreparedService) -> Option<String> {
        match request.near.as_deref().unwrap_or(&service.near) {
            "" => None,
            NEAR_AGENT => request.agent.clone(),
            NEAR_ADDRESS => {
                let client = request.client.as_deref()?;
                self.nodes.at_address(client).next().map(|node| node.name.to_string())
            }
            node => Some(node.to_owned()),
        }
    }

    /// The distance to each row's node in nanoseconds, or `u64::MAX` if the node has no coordinate.
    fn distances(&self, origin: &str, rows: &[CheckServiceNode]) -> Option<Vec<u64>> {
        let origin = self.origin(&Near::Node(origin.to_owned()))?;
        let distance = |row: &CheckServiceNode| {
            let there = self.coordinate(&row.node.name);
            // Real distances fit. Mismatched dimensions give infinity, which the cast saturates.
            there.map_or(u64::MAX, |there| (origin.distance(there) * 1e9) as u64)
        };
        Some(rows.iter().map(distance).collect())
    }
}

/// Unnamed queries are listed only for management tokens.
fn may_list(filter: &mut Filter<'_>, query: &PreparedQuery) -> bool {
    if is_management(filter) {
        return true;
    }
    query.access_name().is_some_and(|name| filter.may_read(Resource::Query, name))
}

fn is_management(filter: &Filter<'_>) -> bool {
    filter.rules.permits(Resource::Acl, "", Access::Write)
}

/// Redacts the query's token unless the caller has `acl:write`, in which case it stays sealed.
fn hide_token(filter: &Filter<'_>, mut query: PreparedQuery) -> PreparedQuery {
    if query.has_token() && !is_management(filter) {
        query.token = HIDDEN_TOKEN.into();
        query.sealed_token = Vec::new();
    }
    query.token_lookup = None;
    query
}

fn is_match(criteria: &PreparedService, row: &CheckServiceNode) -> bool {
    let counts = |id: &str| !criteria.ignore_check_ids.iter().any(|ignored| ignored == id);
    let is_well =
        row.checks.iter().filter(|check| check.check_id.as_ref().is_none_or(|id| counts(id.as_str()))).all(|check| {
            match check.status {
                CheckStatus::Passing => true,
                CheckStatus::Warning => !criteria.only_passing,
                CheckStatus::Critical => false,
            }
        });
    let has_tag = |tag: &str| row.service.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
    let fits = |tag: &String| tag.strip_prefix('!').map_or_else(|| has_tag(tag), |other| !has_tag(other));
    is_well && has_meta(&row.service.meta, &criteria.service_meta) && criteria.tags.iter().all(fits)
}
