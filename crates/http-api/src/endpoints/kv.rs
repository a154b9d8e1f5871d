//! `/v1/kv`: the key/value store.

mod listing;

use aws_lc_rs::digest::{Context, SHA256};
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode, header};
use lictor_types::command::KvCommand;
use lictor_types::error::ErrorKind;
use lictor_types::kv::KEY_BYTES_MAX;
use lictor_types::query::KeysQuery;
use lictor_types::reserved_keys::digest_entry;
use lictor_types::{Answer, ApiError, Command, Index, KvEntry, KvVerb, Query};
use serde::{Serialize, Serializer};

use crate::body::ValueBody;
use crate::error::{HandlerResult, HttpError, text, unexpected};
use crate::extract::{Meta, PathSuffix, ReadContext, WriteContext, unwritable};
use crate::json;
use crate::params::Params;
use crate::shared_bodies::SHARED_FROM;

/// `GET /v1/kv/KEY`: one entry. `recurse` returns all entries under the prefix, `keys` only their names, and `raw` the
/// bare value.
pub(crate) async fn get(ctx: ReadContext, PathSuffix(key): PathSuffix) -> HandlerResult {
    // Boxed, so that the watchers of one key hold no room for a listing.
    if ctx.params.has("keys") {
        // Consul also accepts this misspelling.
        let separator =
            ctx.params.get("separator").or_else(|| ctx.params.get("seperator")).unwrap_or_default().to_owned();
        return Box::pin(listing::get(ctx, Query::KvKeys(KeysQuery { prefix: key, separator }))).await;
    }
    if ctx.params.has("recurse") {
        return Box::pin(listing::get(ctx, Query::KvList(key))).await;
    }

    check_key(&key)?;
    let (meta, Answer::KvEntry(entry)) = ctx.read(Query::KvGet(key)).await? else { return unexpected() };
    match entry {
        None => Ok(ReadContext::absent(meta)),
        Some(entry) if ctx.params.has("raw") => Ok(meta.onto(raw(entry.value))),
        Some(entry) if entry.value.len() < SHARED_FROM => ctx.respond(meta, &[EntryJson::new(&entry)]),
        Some(entry) => respond(&ctx, meta, Answer::KvEntries(vec![entry])),
    }
}

/// Responds with entries or keys. Equal large results are encoded once.
fn respond(ctx: &ReadContext, meta: Meta, answer: Answer) -> HandlerResult {
    let bodies = &ctx.state.bodies;
    let source = (answer, ctx.is_pretty());
    if let Some(body) = bodies.encoded_from(&source) {
        return Ok(meta.onto(Response::new(body.into())));
    }

    let mut body = Bytes::from(encode(&source.0, ctx.is_pretty())?);
    if body.len() >= SHARED_FROM {
        body = bodies.share(body, Some(source))?.plain.clone();
    }
    Ok(meta.onto(Response::new(body.into())))
}

/// The JSON array of entries or keys.
fn encode(answer: &Answer, is_pretty: bool) -> Result<Vec<u8>, HttpError> {
    let encoded = match answer {
        Answer::KvEntries(entries) => json::to_bytes(&Vec::from_iter(entries.iter().map(EntryJson::new)), is_pretty),
        Answer::Keys(keys) => json::to_bytes(keys, is_pretty),
        _ => return unexpected(),
    };

    let mut bytes = encoded.map_err(unwritable)?;
    if is_pretty {
        bytes.push(b'\n');
    }
    Ok(bytes)
}

/// `GET /v1/internal/kv-digest?prefix=`: the SHA-256 of a tree, as a list of bytes. The operator verifies its tables by it.
pub(crate) async fn digest(ctx: ReadContext) -> HandlerResult {
    let prefix = ctx.params.get("prefix").unwrap_or_default().to_owned();
    let (meta, Answer::KvEntries(entries)) = ctx.read(Query::KvList(prefix)).await? else { return unexpected() };

    let mut context = Context::new(&SHA256);
    for entry in &entries {
        digest_entry(&entry.key, &entry.value, |bytes| context.update(bytes));
    }

    ctx.respond(meta, context.finish().as_ref())
}

/// The JSON of a [`KvEntry`], whose own serializer would scan the base64 of the value twice for characters to escape.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct EntryJson<'a> {
    lock_index: u64,
    key: &'a str,
    flags: u64,
    #[serde(serialize_with = "bytes_or_null")]
    value: &'a [u8],
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<&'a str>,
    create_index: Index,
    modify_index: Index,
}

impl<'a> EntryJson<'a> {
    fn new(entry: &'a KvEntry) -> Self {
        let KvEntry { lock_index, ref key, flags, ref value, ref session, create_index, modify_index } = *entry;
        Self { lock_index, key, flags, value, session: session.as_deref(), create_index, modify_index }
    }
}

fn bytes_or_null<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    if bytes.is_empty() { serializer.serialize_none() } else { serializer.serialize_bytes(bytes) }
}

/// A raw value, with headers that stop browsers from rendering it as a page of this origin.
fn raw(value: Vec<u8>) -> Response {
    let mut response = Response::new(Bytes::from(value).into());
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(HeaderName::from_static("content-security-policy"), HeaderValue::from_static("sandbox"));
    response
}

/// `PUT /v1/kv/KEY`: stores the body. `cas` requires the entry to be at that index; `acquire` and `release` require
/// that the session can take or release the lock.
pub(crate) async fn put(ctx: WriteContext, PathSuffix(key): PathSuffix, body: ValueBody) -> HandlerResult {
    check_key(&key)?;
    if let Some(rejection) = conflicting(&ctx.params, &["cas", "acquire", "release"]) {
        return Ok(rejection);
    }

    let flags = ctx.params.number("flags")?.unwrap_or_default();
    let verb = if let Some(index) = ctx.params.number("cas")? {
        KvVerb::Cas(Index(index))
    } else if let Some(session) = ctx.params.get("acquire") {
        KvVerb::Lock(session.into())
    } else if let Some(session) = ctx.params.get("release") {
        KvVerb::Unlock(session.into())
    } else {
        KvVerb::Set
    };
    let command = KvCommand { verb, key, value: body.0.into(), flags };

    // An index or a lock that does not match is no error: the response is `false`.
    let applied = ctx.write(Command::Kv(command)).await?;
    ctx.json(&applied)
}

/// `DELETE /v1/kv/KEY`: removes an entry, everything under it with `recurse`, or only at an index with `cas`.
pub(crate) async fn delete(ctx: WriteContext, PathSuffix(key): PathSuffix) -> HandlerResult {
    let recurse = ctx.params.has("recurse");
    if !recurse {
        check_key(&key)?;
    }
    if let Some(rejection) = conflicting(&ctx.params, &["recurse", "cas"]) {
        return Ok(rejection);
    }

    let verb = match ctx.params.number("cas")? {
        _ if recurse => KvVerb::DeleteTree,
        Some(index) => KvVerb::DeleteCas(Index(index)),
        None => KvVerb::Delete,
    };
    if recurse && may_take_more_than_meant(&key) {
        tracing::warn!(
            prefix = key,
            "a recursive delete of a prefix without a trailing \"/\" also deletes sibling keys with that prefix"
        );
    }

    let applied = ctx.write(Command::Kv(KvCommand { verb, key, value: Vec::new(), flags: 0 })).await?;
    ctx.json(&applied)
}

/// Whether a prefix can match sibling keys. Fly.io, 4 June 2024: deleting "node-1" also deleted "node-10".
fn may_take_more_than_meant(prefix: &str) -> bool {
    !prefix.is_empty() && !prefix.ends_with('/')
}

fn check_key(key: &str) -> Result<(), ApiError> {
    if key.is_empty() {
        return Err(ApiError::bad_request("Missing key name"));
    }
    check_key_length(key)
}

pub(crate) fn check_key_length(key: &str) -> Result<(), ApiError> {
    if key.len() > KEY_BYTES_MAX {
        let text = format!("the key is {} bytes long, at most {KEY_BYTES_MAX} are allowed", key.len());
        return Err(ApiError::new(ErrorKind::TooLarge, text));
    }
    Ok(())
}

/// Consul's response to mutually exclusive parameters.
fn conflicting(params: &Params, names: &[&str]) -> Option<Response> {
    let given = names.iter().filter(|name| params.has(name)).count();
    (given > 1).then(|| text(StatusCode::BAD_REQUEST, format!("Conflicting flags: {}\n", params.encode())))
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn both_spellings_of_separator_are_accepted() {
        let api = Tested::responding(at(1, Answer::Keys(vec!["a/".into()])));
        for name in ["separator", "seperator"] {
            assert_eq!(api.get(&format!("/v1/kv/a?keys&{name}=/")).await.body, r#"["a/"]"#);
            let (_, query, _) = api.fake.asked.lock().reads.remove(0);
            assert_eq!(query, Query::KvKeys(KeysQuery { prefix: "a".into(), separator: "/".into() }), "{name}");
        }
    }

    #[test]
    fn entry_json_equals_that_of_the_entry() {
        for (length, is_pretty) in [0, 1, 2, 3, 767, 768, 769, 5000].into_iter().zip([false, true].into_iter().cycle())
        {
            let entry = KvEntry {
                lock_index: 1,
                key: "a<\"".into(),
                flags: 2,
                value: (0..=u8::MAX).rev().cycle().take(length).collect(),
                session: (length % 3 == 0).then(|| "holder".into()),
                create_index: Index(3),
                modify_index: Index(4),
            };
            let expected = json::to_bytes(&entry, is_pretty).unwrap();
            assert_eq!(json::to_bytes(&EntryJson::new(&entry), is_pretty).unwrap(), expected, "{length} bytes");
        }
    }

    #[tokio::test]
    async fn oversized_key_error_names_limit() {
        let api = Tested::responding(at(1, Answer::KvEntry(None)));
        let got = api.call("PUT", &format!("/v1/kv/{}", "a".repeat(KEY_BYTES_MAX + 1)), "x").await;
        let message = "the key is 8193 bytes long, at most 8192 are allowed";
        assert_eq!((got.status.as_u16(), got.body.as_str()), (413, message));
        assert!(api.fake.asked.lock().writes.is_empty());
    }
}
