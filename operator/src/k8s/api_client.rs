//! The Kubernetes client: every call has a deadline, and none is retried behind the caller's back.
//!
//! kube's default client waits for a response without limit and retries 429, 503 and 504 fifteen times. A write could
//! then take effect minutes after the state that it was decided on.

use std::time::Duration;

use http::{Request, Response};
use kube::Client;
use kube::client::Body;

/// Deadline of a call, including its response body. For a watch it covers only the response headers.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A call exceeded its deadline.
#[derive(Debug, thiserror::Error)]
#[error("the API server did not respond within {0:?}")]
struct TimedOut(Duration);

/// Creates the operator's client.
pub(crate) fn connect(mut config: kube::Config) -> Result<Client, kube::Error> {
    config.default_retry = false;
    Ok(with_deadline(Client::try_from(config)?, CALL_TIMEOUT))
}

/// Wraps `client` so that each call fails after `timeout`.
pub fn with_deadline(client: Client, timeout: Duration) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request: Request<Body>| {
        let client = client.clone();
        async move {
            let called = tokio::time::timeout(timeout, call(&client, request)).await;
            called.unwrap_or_else(|_| Err(kube::Error::Service(Box::new(TimedOut(timeout)))))
        }
    });
    Client::new(service, namespace)
}

async fn call(client: &Client, request: Request<Body>) -> Result<Response<Body>, kube::Error> {
    let is_watch = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "watch=true"));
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
}
