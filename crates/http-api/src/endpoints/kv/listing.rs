//! `?recurse` and `?keys`. A large listing is streamed, one page at a time.

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use lictor_rpc::extension::{ExtendedAnswer, ExtendedQuery, KvCursor};
use lictor_rpc::limits::fair_queue;
use lictor_rpc::origin;
use lictor_types::error::ErrorKind;
use lictor_types::{Answer, Index, Query, QueryOptions};

use super::{encode, respond};
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Meta, ReadContext};

/// The memory of a stream: a page as it is received, decoded and encoded.
const STREAM_BYTES: usize = 2 * 1024 * 1024;

pub(super) async fn get(ctx: ReadContext, query: Query) -> HandlerResult {
    match origin::edited(|origin| origin.reads_pages = true, ctx.read(query.clone())).await {
        Ok((meta, answer)) => respond_at_once(&ctx, &query, meta, answer),
        Err(error) if error.0.kind == ErrorKind::TooLarge => Box::pin(respond_in_pages(ctx, query)).await,
        Err(error) => Err(error),
    }
}

fn respond_at_once(ctx: &ReadContext, query: &Query, meta: Meta, answer: Answer) -> HandlerResult {
    // As in Consul, the keys of an empty store are an empty list.
    let is_root = matches!(query, Query::KvKeys(keys) if keys.prefix.is_empty());
    if is_empty(&answer) && !is_root { Ok(ReadContext::absent(meta)) } else { respond(ctx, meta, answer) }
}

fn is_empty(answer: &Answer) -> bool {
    matches!(answer, Answer::KvEntries(entries) if entries.is_empty())
        || matches!(answer, Answer::Keys(keys) if keys.is_empty())
}

async fn respond_in_pages(ctx: ReadContext, query: Query) -> HandlerResult {
    let reservation = fair_queue::hold_for_stream(STREAM_BYTES).await?;
    let (meta, answer, cursor) = ctx.read_first_page(&query).await?;
    if cursor.is_none() {
        return respond_at_once(&ctx, &query, meta, answer);
    }

    let pages = Pages { ctx, query, cursor, _reservation: Box::new(reservation) };
    let first = pages.chunk(&answer, b'[')?;
    let rest = stream::try_unfold(pages, |mut pages| async move {
        match pages.next().await {
            Ok(chunk) => Ok(chunk.map(|chunk| (chunk, pages))),
            // The client sees a broken response, and never a complete array.
            Err(HttpError(error)) => {
                tracing::warn!(%error, "aborted a streamed KV listing");
                Err(error)
            }
        }
    });

    Ok(meta.onto(Response::new(Body::from_stream(stream::iter([Ok(first)]).chain(rest.fuse())))))
}

struct Pages {
    ctx: ReadContext,
    query: Query,
    /// `None` after the last page.
    cursor: Option<KvCursor>,
    _reservation: Box<dyn Send>,
}

impl Pages {
    async fn next(&mut self) -> Result<Option<Bytes>, HttpError> {
        let Some(cursor) = self.cursor.take() else { return Ok(None) };
        // On a server, nothing else in this loop has to wait.
        tokio::task::yield_now().await;

        let page = ExtendedQuery::KvPage(Box::new(self.query.clone()), Some(cursor), Index(0));
        let read = self.ctx.datacenter().inquire(&self.ctx.credential, page, QueryOptions::default()).await?;
        let ExtendedAnswer::KvPage(answer, cursor) = read.answer else { return unexpected() };

        self.cursor = cursor;
        self.chunk(&answer, b',').map(Some)
    }

    /// The part of the JSON array that has `page`, after `opening`. No page is empty, because a cursor names its first key.
    fn chunk(&self, page: &Answer, opening: u8) -> Result<Bytes, HttpError> {
        let closing = if self.ctx.is_pretty() { "\n]\n" } else { "]" };
        let mut bytes = encode(page, self.ctx.is_pretty())?;
        bytes[0] = opening;
        if self.cursor.is_some() {
            bytes.truncate(bytes.len() - closing.len());
        }
        Ok(bytes.into())
    }
}
