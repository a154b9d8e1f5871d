//! Sends batches of spans to an OTLP/HTTP receiver.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HOST, RETRY_AFTER};
use hyper::http::response::Parts;
use hyper::{Request, Uri};
use lictor_client::one_shot;
use lictor_client::outside::{Route, Tls};
use lictor_identity::trust;
use lictor_runtime::{Resolver, error_chain};
use rustls::ClientConfig;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::{Counts, Span, encode};

const TRACES_PATH: &str = "/v1/traces";
/// Maximum spans of one request.
const BATCH_MAX: usize = 512;
/// How long a batch that is not full waits for more spans, and the backoff after a failure.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Timeout of one request.
const EXPORT_LIMIT: Duration = Duration::from_secs(10);
/// The time after which a batch is not sent again.
const RETRY_LIMIT: Duration = Duration::from_secs(60);
/// Without the value, which may hold a password.
const INVALID_ENDPOINT: &str =
    "otlp_endpoint must be the URL of an OTLP/HTTP receiver, such as http://collector:4318, without a user or a query";

/// An OTLP/HTTP receiver. It displays as its URL.
pub(super) struct Collector {
    tls: Option<Arc<ClientConfig>>,
    uri: Uri,
    route: Route,
    authority: String,
    path: String,
}

impl Collector {
    /// The receiver at the base URL `endpoint`. The machine's CAs verify an `https` one.
    pub(super) fn at(endpoint: &str) -> Result<Self, String> {
        let uri: Uri = endpoint.parse().map_err(|_| INVALID_ENDPOINT)?;
        let authority = uri.authority().filter(|_| uri.query().is_none()).ok_or(INVALID_ENDPOINT)?;
        // A user name or an invalid port.
        if authority.as_str().contains('@') || authority.port().is_none() && authority.as_str() != authority.host() {
            return Err(INVALID_ENDPOINT.into());
        }
        let tls = match uri.scheme_str() {
            Some("http") => None,
            Some("https") => Some(one_shot::tls_config(trust::system_roots()?)?),
            _ => return Err(INVALID_ENDPOINT.into()),
        };

        Ok(Self {
            tls,
            route: Route::for_uploads(&uri)?,
            authority: authority.to_string(),
            path: format!("{}{TRACES_PATH}", uri.path().trim_end_matches('/').trim_end_matches(TRACES_PATH)),
            uri,
        })
    }

    /// Exports `spans` until their queue closes. While a batch is retried, newer spans wait there.
    pub(super) async fn export(&self, mut spans: mpsc::Receiver<Span>, resolver: &Resolver, counts: &Counts) {
        let mut is_failing = false;
        while let Some(first) = spans.recv().await {
            if is_failing || spans.len() < BATCH_MAX {
                sleep(BATCH_DELAY).await;
            }
            let rest = std::iter::from_fn(|| spans.try_recv().ok());
            let batch: Vec<_> = std::iter::once(first).chain(rest).take(BATCH_MAX).collect();
            let size = batch.len() as u64;
            // Span ids are random, so proxies that fail together retry apart.
            let backoff = BATCH_DELAY + Duration::from_millis(batch[0].id.span % 500);
            let posted = self.deliver(encode::request(batch).into(), backoff, resolver).await;
            match &posted {
                Err(error) if !is_failing => {
                    tracing::warn!(collector = %self, error, "failed to export tracing spans; dropping them");
                }
                Ok(()) if is_failing => tracing::info!(collector = %self, "exporting tracing spans again"),
                _ => {}
            }
            is_failing = posted.is_err();
            (if is_failing { &counts.dropped } else { &counts.exported }).fetch_add(size, Ordering::Relaxed);
        }
    }

    /// Posts a batch, and again after the errors that OTLP calls retryable.
    async fn deliver(&self, body: Bytes, mut backoff: Duration, resolver: &Resolver) -> Result<(), String> {
        let began = Instant::now();
        loop {
            let (error, requested) = match timeout(EXPORT_LIMIT, Box::pin(self.post(body.clone(), resolver))).await {
                Ok(Ok(response)) if response.status.is_success() => return Ok(()),
                Ok(Ok(response)) => {
                    let error = format!("the response is {}", response.status);
                    if !matches!(response.status.as_u16(), 429 | 502..=504) {
                        return Err(error);
                    }
                    (error, response.headers.get(RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok()))
                }
                Ok(Err(error)) => (error, None),
                Err(_) => (format!("no response within {EXPORT_LIMIT:?}"), None),
            };
            let wait = backoff.max(Duration::from_secs(requested.unwrap_or(0)));
            if began.elapsed().saturating_add(wait) > RETRY_LIMIT {
                return Err(error);
            }
            sleep(wait).await;
            backoff *= 2;
        }
    }

    async fn post(&self, body: Bytes, resolver: &Resolver) -> Result<Parts, String> {
        let tls = self.tls.clone().map(|config| Tls::new(config, "", "SSL_CERT_FILE"));
        let stream = self.route.connect(resolver, tls, &self.uri).await?;

        let request =
            Request::post(&self.path).header(HOST, &self.authority).header(CONTENT_TYPE, "application/x-protobuf");
        let request = request.body(Full::new(body)).map_err(describe)?;
        let (mut sender, connection) = one_shot::handshake(stream).await.map_err(describe)?;
        let response = connection
            .drive(sender.send_request(request))
            .await
            .map_err(|failed| format!("{}; the port must serve OTLP over HTTP, not gRPC", describe(failed.error)))?;
        Ok(response.into_parts().0)
    }
}

impl fmt::Display for Collector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}://{}{}", if self.tls.is_some() { "https" } else { "http" }, self.authority, self.path)
    }
}

fn describe(error: impl std::error::Error) -> String {
    error_chain::format(&error)
}
