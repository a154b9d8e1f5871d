//! The Kubernetes client: every call has a deadline, and only the pages of a list are retried behind the caller's back.
//!
//! kube's default client waits for a response without limit and retries 429, 503 and 504 fifteen times. A write could
//! then take effect minutes after the state that it was decided on.

mod connections;
mod reads;

use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response};
use http_body_util::BodyExt;
use kube::Client;
use kube::client::Body;

use self::connections::{Connect, Connections};

/// Deadline of a call, including its response body. For a watch it covers only the response headers.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A page of a list gets this many deadlines, which is as long as the API server itself works on it.
const PAGE_DEADLINES: u32 = 6;

/// A call exceeded its deadline.
#[derive(Debug, thiserror::Error)]
#[error("the API server did not respond within {0:?}")]
struct TimedOut(Duration);

/// Creates the operator's client.
pub(crate) fn connect(mut config: kube::Config) -> Result<Client, kube::Error> {
    config.default_retry = false;

    over(Box::new(move || Client::try_from(config.clone())))
}

/// The operator's client, over the connections of the clients that `connect` creates.
fn over(connect: Box<Connect>) -> Result<Client, kube::Error> {
    let connections = Connections::new(connect)?;
    let namespace = connections.client().default_namespace().to_owned();

    let service = tower::service_fn(move |request: Request<Body>| {
        let connections = Arc::clone(&connections);
        async move {
            if is_watch(&request) {
                return reads::watch(&connections, request).await;
            }

            let response = if is_page(&request) {
                reads::page(&connections, request.into_parts().0).await?
            } else {
                send(&connections, request, CALL_TIMEOUT).await?
            };
            Ok(response.map(BodyExt::boxed_unsync))
        }
    });
    Ok(Client::new(service, namespace))
}

async fn send(
    connections: &Arc<Connections>,
    request: Request<Body>,
    timeout: Duration,
) -> Result<Response<Body>, kube::Error> {
    let waiting = connections.wait();
    let called = tokio::time::timeout(timeout, call(&connections.client(), request)).await;
    let result = called.map_err(|_| kube::Error::Service(Box::new(TimedOut(timeout))))?;

    waiting.finish();
    result
}

/// Wraps `client` so that each call fails after `timeout`, and a page of a list after six times that.
pub fn with_deadline(client: Client, timeout: Duration) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request: Request<Body>| {
        let client = client.clone();
        let timeout = if is_page(&request) { timeout.saturating_mul(PAGE_DEADLINES) } else { timeout };
        async move {
            let called = tokio::time::timeout(timeout, call(&client, request)).await;
            called.unwrap_or_else(|_| Err(kube::Error::Service(Box::new(TimedOut(timeout)))))
        }
    });
    Client::new(service, namespace)
}

fn is_page(request: &Request<Body>) -> bool {
    request.method() == Method::GET && parameters(request).any(|pair| pair.starts_with("limit="))
}

fn is_watch(request: &Request<Body>) -> bool {
    parameters(request).any(|pair| pair == "watch=true")
}

fn parameters(request: &Request<Body>) -> impl Iterator<Item = &str> {
    request.uri().query().unwrap_or_default().split('&')
}

async fn call(client: &Client, request: Request<Body>) -> Result<Response<Body>, kube::Error> {
    let is_watch = is_watch(&request);
    let response = client.send(request).await?;
    if is_watch {
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    Ok(Response::from_parts(parts, Body::from(body.collect_bytes().await?)))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use kube::Api;

    use super::*;
    use crate::testing::FakeApi;

    #[tokio::test(start_paused = true)]
    async fn hanging_call_fails_at_its_deadline() {
        let api = FakeApi::default();
        api.hang("/pods");
        let began = tokio::time::Instant::now();
        let pods = Api::<Pod>::namespaced(with_deadline(api.client(), CALL_TIMEOUT), "apps");
        let error = pods.get("web").await.expect_err("it hangs");
        assert!(error.to_string().contains("did not respond within 10s"), "{error}");
        assert_eq!(began.elapsed(), CALL_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_page_of_a_list_is_not_given_up() {
        let api = FakeApi::default();
        let fast = api.client();
        let slow = tower::service_fn(move |request| {
            let fast = fast.clone();
            async move {
                tokio::time::sleep(3 * CALL_TIMEOUT).await;
                fast.send(request).await
            }
        });
        let pods = Api::<Pod>::all(with_deadline(Client::new(slow, "apps"), CALL_TIMEOUT));
        pods.list(&kube::api::ListParams::default().limit(500)).await.expect("a page");
        pods.list(&kube::api::ListParams::default()).await.expect_err("any other call times out");
    }
}
