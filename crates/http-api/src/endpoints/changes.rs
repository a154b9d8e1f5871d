//! `/v1/changes`: who changed what, and when. A Lictor extension.

use std::time::SystemTime;

use axum::response::IntoResponse;
use lictor_config::decode::{self, Names};
use lictor_rpc::extension::{ExtendedAnswer, ExtendedCommand, ExtendedQuery};
use lictor_types::history::{HistoryPage, HistoryQuery, LIMIT_MAX, kinds_of};
use lictor_types::{ApiError, Index, Timestamp, duration};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::body::JsonBody;
use crate::error::{HandlerResult, unexpected};
use crate::extract::{ReadContext, WriteContext};

const LIMIT: u64 = 100;
/// Each name is compared with every record.
const NAMES_MAX: usize = 16;

/// `GET /v1/changes`.
pub(crate) async fn list(mut ctx: ReadContext) -> HandlerResult {
    let query = ExtendedQuery::Changes(Box::new(query(&ctx)?));
    ctx.freshness.block = None;
    match ctx.inquire(query).await? {
        (meta, Some(ExtendedAnswer::Changes(page))) => ctx.respond(meta, &page),
        // The servers are of an earlier release.
        (meta, None) => ctx.respond(meta, &HistoryPage::default()),
        _ => unexpected(),
    }
}

/// `PUT /v1/changes`: the operator reports the change of a Kubernetes object.
pub(crate) async fn report(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let command = ExtendedCommand::ReportChange(Box::new(decode::decode(&body.0, Names::AnyCase)?));
    ctx.datacenter().execute(&ctx.credential, command).await?;
    Ok(().into_response())
}

fn query(ctx: &ReadContext) -> Result<HistoryQuery, ApiError> {
    let params = &ctx.params;
    let mut query = HistoryQuery::default();
    for kind in params.all("kind") {
        let unknown = || {
            ApiError::bad_request(format!(
                "unknown kind {kind:?}: use intention, config, acl, ca, peering, snapshot, kubernetes, kv, mesh-policy, \
                 or a kind such as service-defaults or acl-token"
            ))
        };
        query.kinds.extend(kinds_of(kind).ok_or_else(unknown)?.into_iter().map(str::to_owned));
    }
    query.kinds.sort_unstable();
    query.kinds.dedup();
    query.names = params.all("name").map(str::to_owned).collect();
    if query.names.len() > NAMES_MAX {
        return Err(ApiError::bad_request(format!("too many names: the limit is {NAMES_MAX}")));
    }
    query.namespace = params.text("namespace").unwrap_or_default().to_owned();
    query.actor = params.text("actor").unwrap_or_default().to_owned();
    let now = Timestamp::from(ctx.state.agent.clock.now());
    query.since = params.text("since").map(|it| moment("since", it, now)).transpose()?;
    query.until = params.text("until").map(|it| moment("until", it, now)).transpose()?;
    query.after = params.number("after")?.map(Index);
    let limit = u32::try_from(params.number("limit")?.unwrap_or(LIMIT)).ok().filter(|it| (1..=LIMIT_MAX).contains(it));
    query.limit = limit.ok_or_else(|| ApiError::bad_request(format!("limit must be between 1 and {LIMIT_MAX}")))?;
    Ok(query)
}

/// A time, or a duration before `now`.
fn moment(parameter: &str, value: &str, now: Timestamp) -> Result<Timestamp, ApiError> {
    if let Ok(ago) = duration::parse(value) {
        return Ok(Timestamp(now.0.saturating_sub(ago.as_millis() as u64)));
    }
    let invalid = |_| ApiError::bad_request(format!("invalid {parameter} {value:?}: write 2h or 2026-01-31T12:00:00Z"));
    Ok(SystemTime::from(OffsetDateTime::parse(value, &Rfc3339).map_err(invalid)?).into())
}
