//! Decides where a call goes, and whether and where it is retried.

use std::time::Duration;

use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Request, RequestBody, Response};
use lictor_types::{ApiError, Credential};
use tokio::time::{Instant, timeout};

use super::contact::is_in_background;
use super::remote_dc::DatacenterRoute;
use super::watches::FullServers;
use super::{Forwarder, UNCERTAIN_RETRY_WINDOW, needs_live_server, no_servers, prefixed, retry_spread};
use crate::connection::RpcError;
use crate::limits::token_bucket::{Exceeded, TokenBucket};

/// Time without a response after which the server's liveness is probed.
pub(super) const SILENCE: Duration = Duration::from_millis(300);
/// The retry budget: changes of server per second, and at once. Concurrent requests share one change.
const CHANGES_PER_SECOND: f64 = 0.5;
const CHANGES_BURST: u32 = 6;
/// The least backoff of a background call, unless the agent gets another server.
const BACKGROUND_BACKOFF: Duration = Duration::from_millis(500);

pub(super) fn budget() -> TokenBucket {
    let budget = TokenBucket::default();
    budget.set(Some(CHANGES_PER_SECOND), CHANGES_BURST);
    budget
}

impl Forwarder {
    /// Tries each server in order until one responds for `datacenter` or the hold timeout expires. `wait` is how long
    /// the request may block; `body` builds the request from the time already elapsed.
    #[expect(clippy::too_many_lines, reason = "one loop decides every retry")]
    pub(super) async fn call_with_retries(
        &self,
        datacenter: &DatacenterRoute,
        credential: &Credential,
        wait: Duration,
        body: impl Fn(Duration) -> RequestBody,
    ) -> Result<Response, ApiError> {
        if let Err(exceeded) = self.rate.take() {
            self.exceeded.increment();
            return Err(too_often(exceeded));
        }
        let start = Instant::now();
        let mut give_up = wait.is_zero().then_some(start + self.hold);
        let mut tried = 0;
        // The last error that left the outcome unknown.
        let mut doubt = None;
        let is_background = !wait.is_zero() || is_in_background();
        let mut full = FullServers::default();
        let mut previous = None;
        loop {
            let chosen = match is_background.then(|| self.contact.server()) {
                None => None,
                Some(Ok(chosen)) => chosen,
                Some(Err(_)) => {
                    let now = Instant::now();
                    let left = give_up.get_or_insert(now + self.hold).saturating_duration_since(now);
                    // A missing server does not prove that an earlier attempt was not applied.
                    Box::pin(self.contact.await_server(left)).await.map_err(|error| doubt.take().unwrap_or(error))?
                }
            };
            let stays = chosen.is_some();
            let elapsed = start.elapsed();
            let request =
                Request { datacenter: datacenter.name.clone(), ..Request::new(credential.clone(), body(elapsed)) };
            let address = full.next_server(self)?.or(chosen).or_else(|| self.servers.lock().for_request(&request.body));
            let Some(address) = address else { return Err(no_servers()) };
            let snapshot = match &request.body {
                RequestBody::Operate(Operation::SnapshotOpen(open)) => Some(open.id),
                _ => None,
            };
            let has_one_try = matches!(&request.body, RequestBody::Operate(it) if needs_live_server(it));
            let is_read = matches!(request.body, RequestBody::Read(_));
            let is_write = matches!(request.body, RequestBody::Write(_) | RequestBody::Relay(_));
            if is_write
                && elapsed >= UNCERTAIN_RETRY_WINDOW
                && let Some(error) = doubt.take()
            {
                return Err(error);
            }
            let limit = wait.saturating_sub(elapsed) + *self.call_timeout.lock();
            self.calls.increment();
            let result = if wait.is_zero() && !stays {
                self.watched(&address, self.pool.call(&address, request, limit)).await
            } else if is_read {
                let Some(result) = self.call_until_moved(&address, request, limit, &mut previous).await else {
                    full = FullServers::default();
                    continue;
                };
                result
            } else {
                tokio::select! {
                    biased;
                    result = self.pool.call(&address, request, limit) => result,
                    () = self.contact.moved_from(&address) => Err(RpcError::Silent { address: address.clone() }),
                }
            };
            self.record_rejection(&result);
            let is_disconnected = result.as_ref().is_err_and(RpcError::is_disconnection);
            if result.is_ok() || is_disconnected {
                self.contact.observe(&address, !is_disconnected);
            }
            if full.passes_over(&address, &result) {
                continue;
            }
            let (error, from_server) = match result {
                Ok(Response::Refused(error)) if error.may_retry() => (prefixed(error), true),
                Ok(Response::Refused(error)) => return Err(prefixed(error)),
                Ok(response) => {
                    if let Some(snapshot) = snapshot {
                        self.servers.lock().took(snapshot, address);
                    }
                    return Ok(response);
                }
                Err(error) => match error.into_refusal() {
                    error if error.may_retry() => (error, false),
                    error => return Err(error),
                },
            };
            self.failed.increment();
            if has_one_try {
                return Err(error);
            }
            if error.kind == ErrorKind::Uncertain {
                doubt = Some(error.clone());
            }
            let now = Instant::now();
            let over = now >= *give_up.get_or_insert(now + self.hold);
            if stays {
                if over {
                    return Err(error);
                }
                if self.contact.server().is_ok_and(|chosen| chosen.as_ref() == Some(&address)) {
                    let backoff = BACKGROUND_BACKOFF + self.jitter(BACKGROUND_BACKOFF);
                    let _either = Box::pin(timeout(backoff, self.contact.moved_from(&address))).await;
                }
                continue;
            }
            if is_disconnected {
                self.servers.lock().failed(&address);
            } else {
                self.pass_over_slow(&address);
            }
            tried += 1;
            let all_tried = tried >= self.servers.lock().len();
            // A connection that broke late says nothing about the other servers, so try each of them once.
            if over && (from_server || all_tried) {
                return Err(error);
            }
            tracing::debug!(server = address, %error, "RPC failed; trying the next server");
            if all_tried {
                self.back_off().await;
            }
        }
    }

    /// Backs off between rounds. While keepalives fail, all other agents are retrying too, so the backoff is longer,
    /// but it stops as soon as a keepalive succeeds.
    pub(super) async fn back_off(&self) {
        tokio::time::sleep(self.jitter(self.hold / 16)).await;
        let spread = self.jitter(retry_spread(*self.members.borrow()).min(self.hold / 2));
        self.is_reachable_within(spread).await;
    }

    /// Awaits `call`, probing the server's liveness after each [`SILENCE`]. A partitioned or stopped server never
    /// responds, whereas one that is legitimately slow responds to the probe immediately.
    pub(super) async fn watched<T>(
        &self,
        address: &str,
        call: impl Future<Output = Result<T, RpcError>>,
    ) -> Result<T, RpcError> {
        let mut call = std::pin::pin!(call);
        loop {
            if let Ok(result) = timeout(SILENCE, &mut call).await {
                return result;
            }
            tokio::select! {
                biased;
                result = &mut call => return result,
                is_alive = self.pool.is_alive(address) => if !is_alive {
                    let silent = RpcError::Silent { address: address.to_owned() };
                    return if self.pass_over_slow(address) { Err(silent) } else { call.await };
                },
            }
        }
    }

    /// Sends users' requests to the next server until the chosen one acknowledges a heartbeat. Returns false if the
    /// retry budget does not allow that.
    fn pass_over_slow(&self, address: &str) -> bool {
        let mut servers = self.servers.lock();
        let is_free = !self.contact.is_monitored() || servers.first().as_deref() != Some(address);
        let is_allowed = is_free || self.retry_budget.take().is_ok();
        if is_allowed {
            servers.failed(address);
        }
        is_allowed
    }
}

pub(super) fn too_often(limit: Exceeded) -> ApiError {
    let Exceeded { per_second, burst } = limit;
    ApiError::new(
        ErrorKind::TooMany,
        format!(
            "RPC rate limit exceeded: this agent allows {per_second} requests per second with a burst of {burst} \
             (limits.rpc_rate and limits.rpc_max_burst)"
        ),
    )
}
