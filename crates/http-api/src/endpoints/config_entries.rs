//! `/v1/config`: config entries.
//!
//! `service-intentions` has its own commands and queries, because it also backs `connect/intentions`.

use std::collections::BTreeMap;

use lictor_config::config_entry::{peered_intentions, set, undecodable};
use lictor_peering::{PeeredIntentions, SetIntentions};
use lictor_rpc::extension::{self, ExtendedAnswer, ExtendedCommand, ExtendedOutcome, ExtendedQuery};
use lictor_types::command::IntentionsDelete;
use lictor_types::config_entry::{ConfigEntryDelete, ConfigEntryKey, is_intentions};
use lictor_types::{Answer, ApiError, Command, ConfigKind, Index, Query, QueryOptions, ServiceIntentions};
use serde_json::Value;

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{PathSuffix, ReadContext, WriteContext};

/// `PUT /v1/config`: sets an entry; with `cas`, only if it is at that index.
pub(crate) async fn put(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let mut value: Value = serde_json::from_slice(&body.0).map_err(undecodable)?;
    let cas = ctx.params.number("cas")?.map(Index);
    if let Some(intentions) = peered_intentions(&mut value)? {
        let command = ExtendedCommand::SetIntentions(Box::new(SetIntentions { intentions, cas }));
        return match ctx.datacenter().execute(&ctx.credential, command).await {
            Ok(ExtendedOutcome::Applied(applied)) => ctx.json(&applied),
            Ok(_) => unexpected(),
            Err(error) if error == extension::unsupported() => {
                Err(HttpError::bad_request(format!("a source has a Peer: {error}")))
            }
            Err(error) => Err(error.into()),
        };
    }
    let applied = ctx.write(set(value, cas)?).await?;
    ctx.json(&applied)
}

/// `GET /v1/config/KIND` and `GET /v1/config/KIND/NAME`.
pub(crate) async fn get(ctx: ReadContext, PathSuffix(path): PathSuffix) -> HandlerResult {
    let (kind, name) = path.split_once('/').unwrap_or((&path, ""));
    if kind.is_empty() {
        return Err(ApiError::not_found("Must provide either a kind or both kind and name").into());
    }
    if is_intentions(kind) {
        return get_intentions(&ctx, name).await;
    }
    let kind: ConfigKind = kind.parse().map_err(ApiError::failed)?;
    if name.is_empty() {
        let (meta, Answer::ConfigEntries(entries)) = ctx.read_filtered(Query::ConfigEntries(kind)).await? else {
            return unexpected();
        };
        return ctx.respond(meta, &entries);
    }
    let key = ConfigEntryKey { kind, name: name.to_owned() };
    let (meta, Answer::ConfigEntry(entry)) = ctx.read(Query::ConfigEntry(key)).await? else { return unexpected() };
    match entry {
        Some(entry) => ctx.respond(meta, &entry),
        None => Ok(meta.onto(absent(kind.as_str(), name))),
    }
}

fn absent(kind: &str, name: &str) -> axum::response::Response {
    crate::error::text(http::StatusCode::NOT_FOUND, format!("Config entry not found for {kind:?} / {name:?}"))
}

async fn get_intentions(ctx: &ReadContext, name: &str) -> HandlerResult {
    if name.is_empty() {
        let (meta, Answer::ServiceIntentionsList(entries)) = ctx.read_filtered(Query::ServiceIntentionsList).await?
        else {
            return unexpected();
        };
        return ctx.respond(meta, &with_peers(ctx, entries, None).await?);
    }
    let (meta, Answer::ServiceIntentions(entry)) = ctx.read(Query::ServiceIntentions(name.to_owned())).await? else {
        return unexpected();
    };
    match entry {
        Some(entry) => ctx.respond(meta, &with_peers(ctx, vec![entry], Some(name)).await?[0]),
        None => Ok(meta.onto(absent(ServiceIntentions::KIND, name))),
    }
}

/// Completes the entries that have sources of peers, which released queries leave out.
pub(super) async fn with_peers(
    ctx: &ReadContext,
    entries: Vec<ServiceIntentions>,
    name: Option<&str>,
) -> Result<Vec<PeeredIntentions>, HttpError> {
    let query = ExtendedQuery::PeeredIntentions(name.map(str::to_owned));
    let read = ctx.datacenter().inquire(&ctx.credential, query, QueryOptions { block: None, ..ctx.freshness }).await;
    let peered = match read.map(|read| read.answer) {
        Ok(ExtendedAnswer::PeeredIntentions(peered)) => peered,
        Ok(_) => return unexpected(),
        Err(error) if error == extension::unsupported() => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    let all = entries.into_iter().map(PeeredIntentions::from).chain(peered);
    Ok(all.map(|it| (it.entry.name.to_ascii_lowercase(), it)).collect::<BTreeMap<_, _>>().into_values().collect())
}

/// `DELETE /v1/config/KIND/NAME`: returns `{}`, or with `cas` whether the delete was applied.
pub(crate) async fn delete(ctx: WriteContext, PathSuffix(path): PathSuffix) -> HandlerResult {
    let (kind, name) = path.split_once('/').unwrap_or((&path, ""));
    if kind.is_empty() || name.is_empty() {
        return Err(ApiError::not_found("Must provide both a kind and name to delete").into());
    }
    let cas = ctx.params.number("cas")?.map(Index);
    let name = name.to_owned();
    let command = if is_intentions(kind) {
        Command::IntentionsDelete(IntentionsDelete { name, cas })
    } else {
        let kind: ConfigKind = kind.parse().map_err(ApiError::bad_request)?;
        Command::ConfigEntryDelete(ConfigEntryDelete { key: ConfigEntryKey { kind, name }, cas })
    };
    let applied = ctx.write(command).await?;
    if cas.is_some() { ctx.json(&applied) } else { ctx.json(&BTreeMap::<String, String>::new()) }
}
