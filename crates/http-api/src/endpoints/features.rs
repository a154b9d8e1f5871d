//! `/v1/internal/features`: what the operator may use during an upgrade. A Lictor extension.

use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome};

use crate::error::{HandlerResult, unexpected};
use crate::extract::ReadContext;

/// `GET /v1/internal/features`: the names of the features that every server has.
pub(crate) async fn list(ctx: ReadContext) -> HandlerResult {
    match ctx.datacenter().execute(&ctx.credential, ExtendedCommand::CommonFeatures).await? {
        ExtendedOutcome::Features(features) => ctx.json(&features),
        _ => unexpected(),
    }
}
