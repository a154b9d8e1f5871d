//! `/v1/health`: nodes and services with their check results.

use lictor_types::query::{ServiceQuery, StateQuery};
use lictor_types::{Answer, ApiError, Query};

use super::catalog::{self, node_in_path, node_meta, service_in_path};
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{PathSuffix, ReadContext};
use crate::params::Params;

/// `GET /v1/health/service/NAME`.
pub(crate) async fn service(ctx: ReadContext, PathSuffix(service): PathSuffix) -> HandlerResult {
    let query = instances(&ctx.params, service)?;
    rows(ctx, Query::HealthService(query)).await
}

/// `GET /v1/health/connect/NAME`: the instances that serve NAME over mutual TLS.
pub(crate) async fn connect(ctx: ReadContext, PathSuffix(service): PathSuffix) -> HandlerResult {
    let query = ServiceQuery { connect: true, ..instances(&ctx.params, service)? };
    rows(ctx, Query::HealthService(query)).await
}

/// `GET /v1/health/ingress/NAME`: the ingress gateways that route to NAME.
pub(crate) async fn ingress(ctx: ReadContext, PathSuffix(service): PathSuffix) -> HandlerResult {
    let query = instances(&ctx.params, service)?;
    rows(ctx, Query::HealthIngress(query)).await
}

/// Like [`catalog::instances`], plus the `passing` filter.
fn instances(params: &Params, service: String) -> Result<ServiceQuery, ApiError> {
    let all = catalog::instances(params, service)?;
    Ok(ServiceQuery { passing: params.flag("passing")?, ..all })
}

async fn rows(ctx: ReadContext, query: Query) -> HandlerResult {
    let (meta, Answer::CheckServiceNodes(rows)) = ctx.read_filtered(query).await? else { return unexpected() };
    ctx.respond_shared(meta, &rows)
}

/// `GET /v1/health/node/NODE`.
pub(crate) async fn node(ctx: ReadContext, PathSuffix(node): PathSuffix) -> HandlerResult {
    let query = Query::HealthNode(node_in_path(node)?);
    checks_of(ctx, query).await
}

/// `GET /v1/health/checks/NAME`.
pub(crate) async fn checks(ctx: ReadContext, PathSuffix(service): PathSuffix) -> HandlerResult {
    let query = ServiceQuery { node_meta: node_meta(&ctx.params), ..ServiceQuery::all(service_in_path(service)?) };
    checks_of(ctx, Query::HealthChecks(query)).await
}

/// `GET /v1/health/state/STATE`.
pub(crate) async fn state(ctx: ReadContext, PathSuffix(state): PathSuffix) -> HandlerResult {
    if state.is_empty() {
        return Err(HttpError::bad_request("Missing check state"));
    }
    let query = StateQuery { state, node_meta: node_meta(&ctx.params) };
    checks_of(ctx, Query::HealthState(query)).await
}

async fn checks_of(ctx: ReadContext, query: Query) -> HandlerResult {
    let (meta, Answer::Checks(checks)) = ctx.read_filtered(query).await? else { return unexpected() };
    ctx.respond(meta, &checks)
}
