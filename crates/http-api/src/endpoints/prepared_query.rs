//! `/v1/query`: prepared queries.

use axum::response::Response;
use http::{HeaderValue, StatusCode, header};
use lictor_agent_core::prepared_query::finish;
use lictor_config::decode::{self, Names};
use lictor_types::prepared_query::{
    PreparedQuery, PreparedQueryDelete, PreparedQueryExecute, PreparedQueryFound, PreparedQuerySet, QueryDns,
};
use lictor_types::{Answer, ApiError, CheckServiceNode, Command, Query};
use serde::Serialize;

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, text, unexpected};
use crate::extract::{Meta, PathSuffix, ReadContext, WriteContext};
use crate::query_meta::QueryMeta;

/// Characters of a UUID.
const UUID_LENGTH: usize = 36;

/// `GET /v1/query`: the queries that the caller may read.
pub(crate) async fn list(ctx: ReadContext) -> HandlerResult {
    let (meta, queries) = read(&ctx, Query::PreparedQueries).await?;
    ctx.respond(meta, &queries)
}

/// `POST /v1/query`: creates a query and returns its ID.
pub(crate) async fn create(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    #[derive(Serialize)]
    struct Created<'a> {
        #[serde(rename = "ID")]
        id: &'a str,
    }
    let mut query: PreparedQuery = decode::decode(&body.0, Names::AnyCase)?;
    if !query.id.is_empty() {
        return Err(ApiError::failed("ID must be empty when creating a new prepared query").into());
    }
    query.id = ctx.state.agent.rng.uuid();
    let id = query.id.clone();
    ctx.write(Command::PreparedQuerySet(Box::new(PreparedQuerySet { query, create: true, authorized: None }))).await?;
    ctx.json(&Created { id: &id })
}

/// `PUT /v1/query/ID`: replaces a query.
pub(crate) async fn update(ctx: WriteContext, PathSuffix(id): PathSuffix, body: JsonBody) -> HandlerResult {
    if is_verb(&id) {
        return Ok(only_get("PUT"));
    }
    let mut query: PreparedQuery = decode::decode(&body.0, Names::AnyCase)?;
    check_id(&id).map_err(lookup_failed)?;
    query.id = id;
    ctx.write(Command::PreparedQuerySet(Box::new(PreparedQuerySet { query, create: false, authorized: None }))).await?;
    Ok(Response::default())
}

/// `DELETE /v1/query/ID`.
pub(crate) async fn delete(ctx: WriteContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    if is_verb(&id) {
        return Ok(only_get("DELETE"));
    }
    check_id(&id).map_err(lookup_failed)?;
    ctx.write(Command::PreparedQueryDelete(PreparedQueryDelete { id, authorized: None })).await?;
    Ok(Response::default())
}

/// `GET /v1/query/ID`, `GET /v1/query/ID-OR-NAME/execute` and `GET /v1/query/ID-OR-NAME/explain`.
pub(crate) async fn get(ctx: ReadContext, PathSuffix(path): PathSuffix) -> HandlerResult {
    if let Some(name) = path.strip_suffix("/execute") {
        return execute(ctx, name).await;
    }
    if let Some(name) = path.strip_suffix("/explain") {
        return explain(ctx, name).await;
    }
    check_id(&path)?;
    let (meta, queries) = read(&ctx, Query::PreparedQuery(path)).await?;
    if queries.is_empty() { Err(ApiError::not_found("Query not found").into()) } else { ctx.respond(meta, &queries) }
}

async fn read(ctx: &ReadContext, query: Query) -> Result<(Meta, Vec<PreparedQuery>), HttpError> {
    match ctx.read(query).await? {
        (meta, Answer::PreparedQueries(queries)) => Ok((meta, queries)),
        _ => unexpected(),
    }
}

async fn execute(ctx: ReadContext, name: &str) -> HandlerResult {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Executed<'a> {
        service: &'a str,
        nodes: &'a [CheckServiceNode],
        #[serde(rename = "DNS")]
        dns: &'a QueryDns,
        datacenter: &'a str,
        #[serde(skip_serializing_if = "str::is_empty")]
        peer_name: &'a str,
        failovers: u32,
        #[serde(flatten)]
        record: QueryMeta,
    }
    // A negative limit means no limit, as in Consul.
    let limit = usize::try_from(ctx.params.go_number("limit", "Bad limit")?).unwrap_or(0);
    let connect = ctx.params.go_bool("connect", "Error parsing 'connect' value")?;
    let query = Query::PreparedQueryExecute(PreparedQueryExecute {
        name: name.to_owned(),
        connect,
        near: ctx.params.text("near").map(str::to_owned),
        agent: Some(ctx.state.agent.identity.node_name.to_string()),
        client: ctx.client.map(|client| client.to_string()),
        service: None,
    });
    let (mut meta, Answer::PreparedQueryFound(mut found)) = ctx.read_now(query).await? else { return unexpected() };
    // Execution does not support blocking, so it has no index.
    meta.index = lictor_types::Index(0);
    let datacenter = finish(&ctx.state.agent, ctx.datacenter_name(), &mut found, limit);
    let PreparedQueryFound { service, dns, rows, failover, .. } = &*found;
    let executed = Executed {
        service: &service.service,
        nodes: rows,
        dns,
        datacenter: if service.peer.is_empty() { &datacenter } else { "" },
        peer_name: &service.peer,
        failovers: failover.as_ref().map_or(0, |it| it.asked),
        record: QueryMeta::of(&meta),
    };
    if service.peer.is_empty() {
        return ctx.respond(meta, &executed);
    }

    let mut executed = serde_json::to_value(executed).map_err(crate::extract::unwritable)?;
    crate::imports::complete(&mut executed["Nodes"], &service.peer);
    ctx.respond(meta, &executed)
}

async fn explain(ctx: ReadContext, name: &str) -> HandlerResult {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Explained {
        query: PreparedQuery,
        #[serde(flatten)]
        record: QueryMeta,
    }
    let query = Query::PreparedQueryExplain(name.to_owned());
    let (mut meta, Answer::PreparedQueries(mut queries)) = ctx.read_now(query).await? else { return unexpected() };
    meta.index = lictor_types::Index(0);
    let Some(query) = queries.pop() else { return Err(ApiError::not_found("Query not found").into()) };
    ctx.respond(meta, &Explained { query, record: QueryMeta::of(&meta) })
}

/// Validates an ID, with Consul's error message.
fn check_id(id: &str) -> Result<(), ApiError> {
    if id.len() == UUID_LENGTH {
        return Ok(());
    }
    Err(ApiError::failed("failed prepared query lookup: index error: UUID must be 36 characters"))
}

fn lookup_failed(error: ApiError) -> ApiError {
    ApiError { text: format!("Prepared Query lookup failed: {}", error.text), ..error }
}

fn is_verb(path: &str) -> bool {
    path.ends_with("/execute") || path.ends_with("/explain")
}

fn only_get(method: &str) -> Response {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} not allowed"));
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}
