//! Merges central configuration into the agent's proxies and gateways, for the endpoints that show them.
//!
//! Those endpoints must work without a server. A failed read therefore yields the last merged form, or else the
//! registration: a proxy that polls its configuration must not lose its protocol during an outage.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use lictor_types::{Answer, Block, Consistency, Index, NodeService, Query, QueryOptions};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::error::{HttpError, unexpected};
use crate::extract::Caller;

/// How long a response waits for the servers.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff of a blocking query after a failed read.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Concurrent reads for one list of instances.
const READS_MAX: usize = 16;

/// The registration and the last merged form of local proxies, by instance ID.
#[derive(Default)]
pub(crate) struct MergedProxies(Mutex<BTreeMap<String, (NodeService, NodeService)>>);

/// Returns the instance merged with central config, and the config entries' index.
///
/// # Errors
/// No server responds, or the caller may not read the instance.
pub(crate) async fn read(
    caller: &Caller,
    service: NodeService,
    options: QueryOptions,
) -> Result<(Index, NodeService), HttpError> {
    let query = Query::Completed(Box::new(service));
    let read = caller.state.agent.datacenter.read(&caller.credential, query, options).await?;
    match read.answer {
        Answer::Completed(service) => Ok((read.index, *service)),
        _ => unexpected(),
    }
}

/// Returns a local instance as the agent shows it, with the config entries' index if a server responded.
pub(crate) async fn merge(caller: &Caller, service: NodeService) -> (Option<Index>, NodeService) {
    merge_until(caller, service, Instant::now() + READ_TIMEOUT).await
}

/// Like [`merge`], for several instances within one timeout.
pub(crate) async fn merge_all(caller: &Caller, services: Vec<NodeService>) -> Vec<NodeService> {
    if services.iter().all(|service| service.kind.is_empty()) {
        return services;
    }
    let deadline = Instant::now() + READ_TIMEOUT;
    let merged = stream::iter(services).map(|service| merge_until(caller, service, deadline)).buffered(READS_MAX);
    merged.map(|(_, service)| service).collect().await
}

/// Completes when the central config of `service` may differ from that at `index`, or after `wait`.
pub(crate) async fn changed(caller: &Caller, service: NodeService, index: Option<Index>, wait: Duration) {
    if service.kind.is_empty() {
        return tokio::time::sleep(wait).await;
    }
    if let Some(after) = index {
        let block = Some(Block { after, wait_millis: wait.as_millis() as u64 });
        if read(caller, service, QueryOptions { consistency: Consistency::Stale, block }).await.is_ok() {
            return;
        }
    }
    tokio::time::sleep(RETRY_BACKOFF).await;
}

async fn merge_until(caller: &Caller, service: NodeService, deadline: Instant) -> (Option<Index>, NodeService) {
    if service.kind.is_empty() {
        return (None, service);
    }
    let options = QueryOptions { consistency: Consistency::Stale, block: None };
    let result = timeout_at(deadline, read(caller, service.clone(), options)).await;
    let mut proxies = caller.state.merged_proxies.0.lock();
    let Ok(Ok((index, mut merged))) = result else {
        let last = proxies.get(service.id_text()).filter(|(registered, _)| *registered == service);
        return (None, last.map_or(service, |(_, merged)| merged.clone()));
    };
    // The upstreams that a transparent proxy gets from central config have no port. `lictor connect proxy` of 0.2.0
    // would open a listener for each.
    merged.proxy.upstreams.truncate(service.proxy.upstreams.len());
    if proxies.insert(service.id_text().to_owned(), (service, merged.clone())).is_none() {
        // Pruning at each new ID bounds the map by the number of local proxies.
        proxies.retain(|id, _| id.parse().is_ok_and(|id| caller.state.agent.local.service(&id).is_some()));
    }
    (Some(index), merged)
}
