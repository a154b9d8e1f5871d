//! `/v1/internal/traffic`: recent calls between services. A Lictor extension.

use std::time::Duration;

use lictor_rpc::traffic::TrafficCall;
use lictor_types::duration;
use lictor_types::traffic::{GroupBy, Summary, Table, TrafficQuery};

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError};
use crate::extract::{Caller, ReadContext};
use crate::params::Params;

const DEFAULT_WINDOW: Duration = Duration::from_secs(60);

/// `GET /v1/internal/traffic`: the merge of all servers, as far as the token may read it.
pub(crate) async fn read(ctx: ReadContext) -> HandlerResult {
    let (query, group_by) = parse(&ctx.params)?;
    let mut observation = ctx.datacenter().traffic(&ctx.credential, TrafficCall::Read(query)).await?;
    let is_filtered = observation.is_filtered;

    // Released clients expect one row for all calls that leave the mesh.
    if !ctx.params.has("hosts") {
        for observed in &mut observation.edges {
            observed.edge.host = None;
        }
    }

    let group = if ctx.params.has("ports") { Table::by_port } else { Table::of };

    ctx.json_list(&group(observation, group_by), is_filtered)
}

/// `PUT /v1/internal/traffic`: a summary of `lictor connect proxy`.
pub(crate) async fn report(caller: Caller, JsonBody(body): JsonBody) -> HandlerResult {
    let summary: Summary =
        serde_json::from_slice(&body).map_err(|error| HttpError::bad_request(format!("invalid summary: {error}")))?;
    caller.datacenter().traffic(&caller.credential, TrafficCall::Report(summary)).await?;
    Ok(http::Response::default())
}

fn parse(params: &Params) -> Result<(TrafficQuery, GroupBy), HttpError> {
    let window = params.text("window").map_or(Ok(DEFAULT_WINDOW), duration::parse);
    let window = window.map_err(|problem| HttpError::bad_request(format!("invalid window: {problem}")))?;
    let by = params.text("by").unwrap_or("edge");
    let Some((_, group_by)) = GroupBy::ALL.into_iter().find(|(name, _)| *name == by) else {
        let names = GroupBy::ALL.map(|(name, _)| name).join(", ");
        return Err(HttpError::bad_request(format!("invalid by {by:?}: expected one of {names}")));
    };
    let mut query = TrafficQuery::of_last(window);
    [query.from, query.to, query.service, query.namespace] =
        ["from", "to", "service", "namespace"].map(|name| params.text(name).map(str::to_owned));
    query.by_node = group_by.node_side().is_some();
    query.with_series = params.has("series");
    Ok((query, group_by))
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use crate::testing::Tested;

    #[tokio::test]
    async fn invalid_request_names_its_mistake() {
        let api = Tested::responding(at(1, Answer::KvEntry(None)));
        for (method, query, expected) in [
            ("GET", "?window=soon", "invalid window"),
            ("GET", "?by=pod", "source-node"),
            ("PUT", "", "invalid summary"),
        ] {
            let response = api.call(method, &format!("/v1/internal/traffic{query}"), "7").await;
            assert_eq!(response.status, StatusCode::BAD_REQUEST);
            assert!(response.body.contains(expected), "{}", response.body);
        }
    }
}
