//! `/v1/internal/pod-report`: what Kubernetes and the leader know about the pods. A Lictor extension.

use std::collections::BTreeSet;

use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome};
use serde::Deserialize;

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Caller, ReadContext};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    not_ready: BTreeSet<String>,
}

/// `PUT /v1/internal/pod-report`: the operator's pod cache is current, and these nodes' pods are not Ready.
pub(crate) async fn put(caller: Caller, JsonBody(body): JsonBody) -> HandlerResult {
    let Report { not_ready } = serde_json::from_slice(&body)
        .map_err(|error| HttpError::bad_request(format!("invalid pod report: {error}")))?;
    caller.datacenter().execute(&caller.credential, ExtendedCommand::ReportPods(not_ready)).await?;
    Ok(http::Response::default())
}

/// `GET /v1/internal/pod-report`: the nodes of the pods that no server hears.
pub(crate) async fn get(ctx: ReadContext) -> HandlerResult {
    match ctx.datacenter().execute(&ctx.credential, ExtendedCommand::SilentPods).await? {
        ExtendedOutcome::Nodes(nodes) => ctx.json(&nodes),
        _ => unexpected(),
    }
}
