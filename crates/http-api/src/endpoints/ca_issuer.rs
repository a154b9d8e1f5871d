//! `/v1/connect/ca/issuer`: the outside issuer of the mesh CA. A Lictor extension.

use axum::response::IntoResponse;
use lictor_config::decode::{self, Names};
use lictor_rpc::extension::{self, ExtendedAnswer, ExtendedCommand, ExtendedQuery};
use lictor_types::issuer::{IssuerCommand, IssuerStatus};
use lictor_types::{Consistency, Credential, QueryOptions};
use serde::Deserialize;

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Caller, ReadContext, WriteContext};

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct RequestBody {
    name: String,
    new_key: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct ChainBody {
    chain: String,
}

/// `GET /v1/connect/ca/issuer`: the status, or null.
pub(crate) async fn get(ctx: ReadContext) -> HandlerResult {
    ctx.json(&status(&ctx, ctx.freshness.consistency).await?)
}

/// `DELETE /v1/connect/ca/issuer`.
pub(crate) async fn remove(ctx: WriteContext) -> HandlerResult {
    execute(&ctx, IssuerCommand::Remove).await
}

/// `PUT /v1/connect/ca/issuer/request`.
pub(crate) async fn request(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let RequestBody { name, new_key } = decode::decode(&body.0, Names::AnyCase)?;
    execute(&ctx, IssuerCommand::Request { name, new_key }).await
}

/// `PUT /v1/connect/ca/issuer/chain`.
pub(crate) async fn install(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let ChainBody { chain } = decode::decode(&body.0, Names::AnyCase)?;
    execute(&ctx, IssuerCommand::Install(Credential::new(chain))).await
}

pub(super) async fn execute(caller: &Caller, command: IssuerCommand) -> HandlerResult {
    caller.datacenter().execute(&caller.credential, ExtendedCommand::Issuer(Box::new(command))).await?;
    Ok(().into_response())
}

pub(super) async fn status(caller: &Caller, consistency: Consistency) -> Result<Option<Box<IssuerStatus>>, HttpError> {
    let options = QueryOptions { consistency, block: None };
    match caller.datacenter().inquire(&caller.credential, ExtendedQuery::Issuer, options).await.map(|read| read.answer)
    {
        Ok(ExtendedAnswer::Issuer(status)) => Ok(status),
        Ok(_) => unexpected(),
        Err(error) if error == extension::unsupported() => Ok(None),
        Err(error) => Err(error.into()),
    }
}
