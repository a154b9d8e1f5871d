//! The requests of a cache: pages that are repeated, and watches that must not stay silent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http::header::RETRY_AFTER;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use kube::client::Body;
use lictor_runtime::{Backoff, SystemRng};
use tokio::time::{sleep, timeout};

use super::connections::Connections;
use super::{CALL_TIMEOUT, PAGE_DEADLINES, TimedOut, send};
use crate::k8s::watch::{Freshness, SILENCE_LIMIT};

/// How often a page is requested before its list fails, and begins again with the first page.
const PAGE_ATTEMPTS: u32 = 5;
/// Between the attempts at a page, unless the API server names a longer delay.
const PAGE_BACKOFF: Backoff = Backoff { shortest: Duration::from_millis(250), longest: Duration::from_secs(4) };
/// The longest `Retry-After` that is obeyed.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);

pub(super) type ResponseBody = UnsyncBoxBody<Bytes, kube::Error>;

/// Requests one page of a list until the API server serves or finally rejects it.
pub(super) async fn page(connections: &Arc<Connections>, request: Parts) -> Result<Response<Body>, kube::Error> {
    let mut attempt = 0;

    loop {
        // A dead connection is likelier than an API server that needs half a minute.
        let deadlines = if attempt == 0 { PAGE_DEADLINES / 2 } else { PAGE_DEADLINES };
        let result =
            send(connections, Request::from_parts(request.clone(), Body::empty()), CALL_TIMEOUT * deadlines).await;

        let delay = match &result {
            Ok(response) if !is_transient(response.status()) => return result,
            Ok(response) => retry_after(response),
            Err(_) => Duration::ZERO,
        };
        // Also after the last attempt, because the caller begins its list again.
        sleep(delay.max(PAGE_BACKOFF.after(attempt, &SystemRng))).await;

        attempt += 1;
        if attempt == PAGE_ATTEMPTS {
            return result;
        }
    }
}

/// Starts a watch, whose body fails if the API server sends nothing for too long.
pub(super) async fn watch(
    connections: &Arc<Connections>,
    request: Request<Body>,
) -> Result<Response<ResponseBody>, kube::Error> {
    let response = send(connections, request, CALL_TIMEOUT).await?;
    if !response.status().is_success() {
        sleep(retry_after(&response)).await;
        return Ok(response.map(BodyExt::boxed_unsync));
    }

    let (head, body) = response.into_parts();
    let state = (body, Arc::clone(connections), Freshness::of_caller());
    let frames = stream::unfold(Some(state), |state| async move {
        let (mut body, connections, freshness) = state?;

        let Ok(frame) = timeout(SILENCE_LIMIT, body.frame()).await else {
            connections.discard_idle();
            return Some((Err(kube::Error::Service(Box::new(TimedOut(SILENCE_LIMIT)))), None));
        };

        if let (Some(freshness), None | Some(Ok(_))) = (&freshness, &frame) {
            freshness.confirm();
        }
        Some((frame?, Some((body, connections, freshness))))
    });

    Ok(Response::from_parts(head, StreamBody::new(frames).boxed_unsync()))
}

fn is_transient(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error()
}

/// The delay that the API server requests, or zero.
fn retry_after(response: &Response<Body>) -> Duration {
    let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());

    Duration::from_secs(seconds.unwrap_or_default()).min(RETRY_AFTER_MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::StreamExt;
    use k8s_openapi::api::core::v1::Pod;
    use kube::api::ListParams;
    use kube::runtime::watcher;
    use kube::{Api, Client};
    use tokio::time::Instant;

    use super::super::over;
    use super::*;
    use crate::k8s::watch::events;
    use crate::testing::FakeApi;

    #[tokio::test(start_paused = true)]
    async fn rejected_page_is_repeated_after_the_requested_delay() {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (recorded, started) = (Arc::clone(&requests), Instant::now());
        let busy = tower::service_fn(move |request: Request<Body>| {
            let mut recorded = recorded.lock().unwrap();
            recorded.push((started.elapsed().as_secs(), request.uri().to_string()));
            let is_rejected = recorded.len() < 3;
            async move {
                if is_rejected {
                    return Ok(Response::builder().status(429).header(RETRY_AFTER, "8").body(Body::empty()).unwrap());
                }
                FakeApi::default().client().send(request).await
            }
        });
        let busy = Client::new(busy, "apps");

        let pods = Api::<Pod>::all(over(Box::new(move || Ok(busy.clone()))).unwrap());
        pods.list(&ListParams::default().limit(100).continue_token("second")).await.expect("the page");

        let (seconds, uris): (Vec<_>, Vec<_>) = requests.lock().unwrap().iter().cloned().unzip();
        assert_eq!(seconds, [0, 8, 16]);
        assert!(uris.iter().all(|uri| uri.contains("continue=second")), "{uris:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn silent_watch_fails_within_half_a_minute_and_discards_the_idle_connections() {
        let pools = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&pools);
        let connect = move || {
            counted.fetch_add(1, Ordering::Relaxed);
            let silent = tower::service_fn(|request: Request<Body>| async move {
                if !request.uri().to_string().contains("watch=true") {
                    return Ok(FakeApi::default().client().send(request).await?.map(BodyExt::boxed_unsync));
                }
                Ok::<Response<ResponseBody>, kube::Error>(Response::new(
                    StreamBody::new(stream::pending()).boxed_unsync(),
                ))
            });
            Ok(Client::new(silent, "apps"))
        };

        let pods = events(Api::<Pod>::all(over(Box::new(connect)).unwrap()), watcher::Config::default());
        let mut errors = pods.filter_map(|event| std::future::ready(event.err()));
        let error = timeout(Duration::from_secs(30), errors.next()).await.expect("an error").unwrap();

        assert!(error.to_string().contains("did not respond"), "{error}");
        assert_eq!(pools.load(Ordering::Relaxed), 2);
    }
}
