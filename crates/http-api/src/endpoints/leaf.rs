//! `/v1/agent/connect/ca/leaf/SERVICE`: a leaf certificate and its key, cached by [`lictor_agent_core::leaf_certs`].
//!
//! Invariants
//! - Every read is authorized, including cache hits.
//! - While no server responds, the cached certificate is served until it expires.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::response::Response;
use http::{HeaderValue, header};
use lictor_agent_core::acl::resolver::SERVER_TIMEOUT;
use lictor_agent_core::leaf_certs::{Current, Leaf, current};
use lictor_types::{
    Answer, ApiError, Block, CaRoots, Index, Query, QueryOptions, Requirement, Resource, ServiceName, Timestamp,
};
use serde::Serialize;

use super::catalog::service_in_path;
use super::connect::read_roots;
use crate::cache::Cached;
use crate::error::{HandlerResult, HttpError};
use crate::extract::{PathSuffix, ReadContext, mark_index};

/// How long a request waits for a server if its cached certificate is due for renewal, but still valid.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a blocking query tries the servers while none responds.
const OUTAGE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct LeafJson<'a> {
    serial_number: &'a str,
    #[serde(rename = "CertPEM")]
    cert_pem: &'a str,
    #[serde(rename = "PrivateKeyPEM")]
    private_key_pem: &'a str,
    service: &'a str,
    #[serde(rename = "ServiceURI")]
    service_uri: &'a str,
    valid_after: String,
    valid_before: String,
    create_index: Index,
    modify_index: Index,
}

/// `GET /v1/agent/connect/ca/leaf/SERVICE`; blocks until the leaf at `index` was replaced.
pub(crate) async fn leaf(ctx: ReadContext, PathSuffix(service): PathSuffix) -> HandlerResult {
    let service = service_in_path(service)?;
    let block = ctx.freshness.block;
    let deadline = block.map(|block| tokio::time::Instant::now() + block.wait());
    loop {
        ctx.require(Requirement::write(Resource::Service, service.as_str())).await?;
        let Served { leaf, is_cached, roots_index } = current_or_cached(&ctx, &service).await?;

        let (Some(block), Some(deadline)) = (block, deadline) else { return shown(&ctx, &service, &leaf, is_cached) };
        if leaf.index > block.after || tokio::time::Instant::now() >= deadline {
            return shown(&ctx, &service, &leaf, is_cached);
        }

        if let Some(roots_index) = roots_index {
            match wait_for_change(&ctx, &leaf, roots_index, deadline).await {
                Ok(()) => continue,
                Err(HttpError(error)) if error.may_retry() => {}
                Err(error) => return Err(error),
            }
        }
        tokio::time::sleep_until(deadline.min(tokio::time::Instant::now() + OUTAGE_INTERVAL)).await;
    }
}

struct Served {
    leaf: Arc<Leaf>,
    is_cached: bool,
    /// `None` if no server has responded.
    roots_index: Option<Index>,
}

/// The current certificate or, if no server responds, the last one while it is valid.
async fn current_or_cached(ctx: &ReadContext, service: &ServiceName) -> Result<Served, ApiError> {
    let leaves = &ctx.state.leaves;
    let now = || Timestamp::from(ctx.state.agent.clock.now());
    let cached = || {
        let leaf = leaves.served(service, &ctx.credential, now())?;
        Some(Served { leaf, is_cached: true, roots_index: None })
    };

    let slot = leaves.slot(service, &ctx.credential)?;
    let has_response = AtomicBool::new(false);
    let roots = async { read_roots_now(ctx).await.inspect(|_| has_response.store(true, Ordering::Relaxed)) };
    let mut renewal = Box::pin(current(&ctx.state.agent, &ctx.credential, service, &slot, roots));

    let is_due = cached().is_some_and(|served| served.leaf.renew_at <= now());
    let limit = if is_due { RENEWAL_TIMEOUT } else { SERVER_TIMEOUT };
    let result = match tokio::time::timeout(limit, &mut renewal).await {
        Ok(result) => result,
        // A server that has sent the roots is signing, and that is not interrupted.
        Err(_) => match cached().filter(|_| !has_response.load(Ordering::Relaxed)) {
            Some(served) => return Ok(served),
            None => renewal.await,
        },
    };

    match result {
        Ok(Current { leaf, kept, roots_index }) => {
            leaves.set_served(service, &ctx.credential, &leaf);
            Ok(Served { leaf, is_cached: kept, roots_index: Some(roots_index) })
        }
        Err(error) if error.may_retry() => cached().ok_or(error),
        Err(error) => Err(error),
    }
}

async fn read_roots_now(ctx: &ReadContext) -> Result<(Index, CaRoots), ApiError> {
    let read = async {
        match ctx.read_now(Query::CaRoots).await? {
            (meta, Answer::CaRoots(Some(roots))) => Ok((meta, roots)),
            // Repeat the read to get its "CA is uninitialized" error.
            _ => read_roots(ctx).await,
        }
    };
    read.await.map(|(meta, roots)| (meta.index, roots)).map_err(|HttpError(error)| error)
}

/// Waits until the roots change after `roots_index`, the leaf is due for renewal, or `deadline` passes.
async fn wait_for_change(
    ctx: &ReadContext,
    leaf: &Leaf,
    roots_index: Index,
    deadline: tokio::time::Instant,
) -> Result<(), HttpError> {
    let now = Timestamp::from(ctx.state.agent.clock.now());
    let wait = deadline.saturating_duration_since(tokio::time::Instant::now()).min(leaf.renew_at.since(now));
    let block = Some(Block { after: roots_index, wait_millis: wait.as_millis() as u64 });
    let freshness = QueryOptions { block, ..ctx.freshness };
    let roots = ctx.datacenter().read(&ctx.credential, Query::CaRoots, freshness);
    tokio::select! {
        read = roots => { read?; }
        () = tokio::time::sleep(wait) => {}
    }
    Ok(())
}

fn shown(ctx: &ReadContext, service: &ServiceName, leaf: &Leaf, kept: bool) -> Result<Response, HttpError> {
    let Leaf { certificate, key_pem, index, .. } = leaf;
    let mut response = ctx.json(&LeafJson {
        serial_number: &certificate.serial_number,
        cert_pem: &certificate.chain_pem,
        private_key_pem: key_pem,
        service: service.as_str(),
        service_uri: &certificate.uri,
        valid_after: certificate.valid_after.to_rfc3339(),
        valid_before: certificate.valid_before.to_rfc3339(),
        create_index: *index,
        modify_index: *index,
    })?;
    mark_index(&mut response, *index);
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let age = Timestamp::from(ctx.state.agent.clock.now()).since(leaf.made_at);
    if kept { Cached::Hit(age) } else { Cached::Miss }.onto(headers);
    Ok(response)
}
