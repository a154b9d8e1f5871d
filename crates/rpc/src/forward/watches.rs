//! Which server an agent's watches use: they follow its keepalives, and avoid a full server.
//!
//! Invariant
//! - When a watch moves, its old call stays open until the new one has had time to register.

use std::time::Duration;

use lictor_runtime::transport::Boxed;
use lictor_types::ApiError;
use lictor_types::rpc::{Request, Response};
use tokio::time::timeout;

use super::{Forwarder, prefixed};
use crate::connection::RpcError;
use crate::limits::blocking_limit::is_server_full;

/// How long the call to the previous server stays open. A blocking query has no acknowledgement to wait for.
const OVERLAP: Duration = Duration::from_secs(2);

/// A call in flight.
pub(super) type Call<'a> = Boxed<'a, Result<Response, RpcError>>;

/// The servers that one watch has tried since a server rejected it as full. Only that watch goes to another server:
/// the agent's other watches have their permits.
#[derive(Default)]
pub(super) struct FullServers(Option<Box<(ApiError, Vec<String>)>>);

impl FullServers {
    /// Returns whether the watch must go to the next server after this result.
    pub(super) fn passes_over(&mut self, address: &str, result: &Result<Response, RpcError>) -> bool {
        let tried = match (result, &mut self.0) {
            (Ok(Response::Refused(error)), full) if is_server_full(error) => {
                &mut full.get_or_insert_with(|| Box::new((error.clone(), Vec::new()))).1
            }
            (Ok(Response::Refused(error)), Some(full)) if error.may_retry() => &mut full.1,
            (Err(_), Some(full)) => &mut full.1,
            _ => return false,
        };
        tried.push(address.to_owned());
        true
    }

    /// The next server to try; `None` if no server was full.
    ///
    /// # Errors
    /// The first rejection, once all servers were tried.
    pub(super) fn next_server(&self, forwarder: &Forwarder) -> Result<Option<String>, ApiError> {
        let Some((error, tried)) = self.0.as_deref() else { return Ok(None) };
        let next = forwarder.servers().into_iter().find(|server| !tried.contains(server));
        next.map(Some).ok_or_else(|| prefixed(error.clone()))
    }
}

impl Forwarder {
    /// Sends a blocking query to `address`. If the agent moves to another server meanwhile, returns `None` and leaves
    /// the call in `previous`, where the next attempt finds it.
    pub(super) async fn call_until_moved<'a>(
        &'a self,
        address: &str,
        request: Request,
        limit: Duration,
        previous: &mut Option<Call<'a>>,
    ) -> Option<Result<Response, RpcError>> {
        let owned = address.to_owned();
        let mut call: Call<'a> = Box::pin(async move { self.pool.call(&owned, request, limit).await });
        let earlier = previous.take();
        let overlap = async {
            if let Some(earlier) = earlier
                && let Ok(result @ Ok(Response::Read(_))) = Box::pin(timeout(OVERLAP, earlier)).await
            {
                return result;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            result = &mut call => return Some(result),
            result = overlap => return Some(result),
            () = self.contact.moved_from(address) => {}
        }
        *previous = Some(call);
        None
    }
}

#[cfg(test)]
mod tests;
