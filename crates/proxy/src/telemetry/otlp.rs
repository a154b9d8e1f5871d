//! Tracing spans for sampled requests, exported by OTLP over HTTP.
//!
//! ```text
//! request ─> context ─> sampled? ─> OpenSpan ─> queue ─> export: batch, encode, POST ─> collector
//! ```
//!
//! Invariants
//! - A request never waits for the collector. A span that finds the queue full is dropped and counted.
//! - The headers of a request that is not sampled stay unchanged.

mod context;
mod encode;
mod export;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use arc_swap::ArcSwapOption;
use lictor_proxy_config::Tracing;
use lictor_runtime::metrics::prometheus::{Encoder, Family};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, Resolver, Rng};
use lictor_types::traffic::Direction;
use tokio::sync::{mpsc, watch};
use xxhash_rust::xxh64::xxh64;

use super::{Call, count};
use crate::head::{Head, Headers};
use crate::request_field;
use context::SpanId;
use export::Collector;

/// Maximum spans that wait for the collector.
const QUEUED_MAX: usize = 2048;
/// The unit of the sampling rate.
const MILLION: u64 = 1_000_000;

const SPANS: Family = Family::new("lictor_sidecar_spans_total", "Tracing spans, by outcome.");

/// Starts and exports the spans of one proxy. It is off until [`Tracer::run`] has an endpoint.
#[derive(Default)]
pub(crate) struct Tracer {
    sampler: ArcSwapOption<Sampler>,
    counts: Arc<Counts>,
}

struct Sampler {
    per_million: u64,
    queue: mpsc::Sender<Span>,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    exported: AtomicU64,
    dropped: AtomicU64,
}

/// The span of a request in progress.
pub(crate) struct OpenSpan {
    id: SpanId,
    parent: Option<u64>,
    start: SystemTime,
    sampler: Arc<Sampler>,
    /// At a gateway: the id of the server span around this one, and its client.
    server: Option<(u64, IpAddr)>,
}

/// A finished span.
#[derive(Clone)]
struct Span {
    id: SpanId,
    parent: Option<u64>,
    start: SystemTime,
    call: Box<Call>,
    trace_state: String,
    scheme: &'static str,
    is_grpc: bool,
}

impl Tracer {
    /// Exports spans as the latest of `settings` says, until cancelled.
    pub(crate) fn run(
        self: Arc<Self>,
        mut settings: watch::Receiver<Tracing>,
        resolver: Resolver,
    ) -> Boxed<'static, ()> {
        Box::pin(async move {
            loop {
                let current = settings.borrow_and_update().clone();
                // By bits, so that NaN equals itself.
                let bits = current.sampling_percent.to_bits();
                let differs = |it: &Tracing| it.endpoint != current.endpoint || it.sampling_percent.to_bits() != bits;
                let changed = async {
                    if settings.wait_for(differs).await.is_err() {
                        // The last settings stay in effect.
                        std::future::pending::<()>().await;
                    }
                };
                tokio::select! {
                    () = changed => self.sampler.store(None),
                    () = self.export(&current, &resolver) => {}
                }
            }
        })
    }

    /// Starts the span of a request if it is sampled, and makes it the parent of the next hop's.
    #[inline]
    pub(crate) fn start(&self, headers: &mut Headers, clock: &dyn Clock, rng: &dyn Rng) -> Option<Box<OpenSpan>> {
        self.sampler.load().as_ref()?.start(headers, clock, rng)
    }

    pub(super) fn render(&self, out: &mut Encoder) {
        for (outcome, counter) in [("exported", &self.counts.exported), ("dropped", &self.counts.dropped)] {
            out.counter(SPANS, &[("outcome", outcome)], counter.load(Ordering::Relaxed));
        }
    }

    /// Never completes.
    async fn export(&self, settings: &Tracing, resolver: &Resolver) {
        match validate(settings) {
            Ok(Some((collector, per_million))) => {
                let (queue, spans) = mpsc::channel(QUEUED_MAX);
                self.sampler.store(Some(Arc::new(Sampler { per_million, queue, counts: Arc::clone(&self.counts) })));
                tracing::info!(%collector, percent = settings.sampling_percent, "exporting tracing spans");
                collector.export(spans, resolver, &self.counts).await;
            }
            Ok(None) => {}
            Err(error) => tracing::error!(error, "invalid tracing settings in proxy-defaults; exporting no spans"),
        }
        std::future::pending().await
    }
}

/// The collector and the sampling rate, if tracing is on.
fn validate(settings: &Tracing) -> Result<Option<(Collector, u64)>, String> {
    if !(0.0..=100.0).contains(&settings.sampling_percent) {
        return Err("otlp_sampling_percent must be a number from 0 to 100".into());
    }
    if settings.endpoint.is_empty() {
        let is_off = settings.sampling_percent == 0.0;
        return if is_off { Ok(None) } else { Err("otlp_sampling_percent needs otlp_endpoint".into()) };
    }
    let per_million = (settings.sampling_percent / 100.0 * MILLION as f64).round() as u64;
    Ok(Some((Collector::at(&settings.endpoint)?, per_million)))
}

impl Sampler {
    fn start(self: &Arc<Self>, headers: &mut Headers, clock: &dyn Clock, rng: &dyn Rng) -> Option<Box<OpenSpan>> {
        let context = context::extract(headers);
        // By the request's id, so that the proxies at both ends agree without a header for "not sampled".
        let draw =
            || headers.get("x-request-id").is_some_and(|id| xxh64(id.as_bytes(), 0) % MILLION < self.per_million);
        if !context.is_sampled.unwrap_or_else(draw) {
            return None;
        }
        let new_trace = || u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64().max(1));
        let id = SpanId { trace: context.parent.map_or_else(new_trace, |it| it.trace), span: rng.next_u64().max(1) };
        context::inject(headers, id);
        let parent = context.parent.map(|it| it.span);
        Some(Box::new(OpenSpan { id, parent, start: clock.now(), sampler: Arc::clone(self), server: None }))
    }
}

impl OpenSpan {
    /// Makes this client span the child of a server span. A gateway is both ends in one exchange.
    pub(crate) fn add_server_span(&mut self, client: IpAddr, rng: &dyn Rng) {
        self.server = Some((rng.next_u64().max(1), client));
    }

    /// Queues the span of the finished request `call`.
    pub(super) fn finish(self, call: Call, head: &Head) {
        let Self { id, parent, start, sampler, server } = self;
        let enqueue = |span| sampler.queue.try_send(span).unwrap_or_else(|_| count(&sampler.counts.dropped));
        let mut span = Span {
            id,
            parent,
            start,
            call: Box::new(call),
            trace_state: context::trace_state(&head.headers),
            scheme: request_field::scheme(head),
            is_grpc: request_field::is_grpc(&head.headers),
        };
        let Some((server_id, client)) = server else { return enqueue(span) };
        let mut server = span.clone();
        server.id.span = server_id;
        server.call.direction = Direction::Inbound;
        server.call.destination = std::mem::take(&mut server.call.source);
        server.call.peer_address = client.to_string();
        enqueue(server);
        // Without an address, the gateway has responded by itself.
        if !span.call.peer_address.is_empty() {
            span.parent = Some(server_id);
            enqueue(span);
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_runtime::{SeededRng, SystemClock};

    use super::*;
    use crate::testing::head;

    #[test]
    fn sampling_follows_the_caller_or_else_the_rate_and_a_full_queue_drops() {
        let ((queue, _spans), rng) = (mpsc::channel(1), SeededRng::new(1));
        let sampler = Arc::new(Sampler { per_million: MILLION / 10, queue, counts: Arc::default() });
        let start = |line: &str| sampler.start(&mut head(&format!("GET /\n{line}")).headers, &SystemClock, &rng);
        let sampled = |extra: &str| -> Vec<_> {
            (0..1000).filter(|id| start(&format!("x-request-id: {id}{extra}")).is_some()).collect()
        };
        assert!((70..130).contains(&sampled("").len()), "{}", sampled("").len());
        assert_eq!(sampled(""), sampled(""), "the next proxy decides the same");
        assert_eq!([sampled("\nb3: 0").len(), sampled("\nb3: 1").len()], [0, 1000]);
        (0..3).for_each(|_| start("b3: 1").unwrap().finish(Call::default(), &head("GET /")));
        assert_eq!(sampler.counts.dropped.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn invalid_settings_name_their_key() {
        let check = |endpoint: &str, percent| {
            let mut settings = Tracing::default();
            (settings.endpoint, settings.sampling_percent) = (endpoint.into(), percent);
            validate(&settings).map(|it| it.map(|(collector, rate)| format!("{collector} {rate}")))
        };
        assert_eq!(check("", 0.0), Ok(None));
        assert_eq!(check("http://otel:4318", 0.5), Ok(Some("http://otel:4318/v1/traces 5000".into())));
        assert_eq!(check("http://[::1]/a/", 100.0), Ok(Some("http://[::1]/a/v1/traces 1000000".into())));
        assert_eq!(check("http://otel/v1/traces", 0.0), Ok(Some("http://otel/v1/traces 0".into())));
        for (endpoint, percent, key) in [
            ("otel:4318", 1.0, "otlp_endpoint"),
            ("grpc://otel:4317", 1.0, "otlp_endpoint"),
            ("http://user:secret@otel", 1.0, "otlp_endpoint"),
            ("http://otel:99999", 1.0, "otlp_endpoint"),
            ("", 1.0, "otlp_endpoint"),
            ("http://otel", 101.0, "otlp_sampling_percent"),
            ("http://otel", f64::NAN, "otlp_sampling_percent"),
        ] {
            let error = check(endpoint, percent).unwrap_err();
            assert!(error.contains(key) && !error.contains("secret"), "{endpoint}: {error}");
        }
    }
}
