//! `/v1/agent/metrics`: agent metrics, in Consul's JSON format or the Prometheus text format.

mod process;

use std::collections::BTreeMap;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::StreamExt;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use lictor_agent_core::Agent;
use lictor_agent_core::metrics::naming;
use lictor_runtime::metrics::{INTERVAL, Summary};
use lictor_types::{Requirement, Resource, Timestamp};
use serde::Serialize;

use crate::error::{HandlerResult, text};
use crate::extract::Caller;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct GaugeJson {
    name: String,
    value: f64,
    labels: BTreeMap<String, String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SummaryJson {
    name: String,
    count: u64,
    rate: f64,
    sum: f64,
    min: f64,
    max: f64,
    mean: f64,
    stddev: f64,
    labels: BTreeMap<String, String>,
}

impl From<Summary> for SummaryJson {
    fn from(summary: Summary) -> Self {
        let Summary { name, labels, count, rate, sum, min, max, mean, deviation } = summary;
        Self { name, count, rate, sum, min, max, mean, stddev: deviation, labels }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct MetricsJson {
    timestamp: String,
    gauges: Vec<GaugeJson>,
    /// Consul has none either.
    points: [(); 0],
    counters: Vec<SummaryJson>,
    samples: Vec<SummaryJson>,
}

/// `GET /v1/agent/metrics`. `?format=prometheus` and Prometheus' `Accept` header always work, regardless of
/// `telemetry`.
pub(crate) async fn metrics(caller: Caller, headers: HeaderMap) -> HandlerResult {
    let agent = &caller.state.agent;
    caller.require(Requirement::read(Resource::Agent, agent.identity.node_name.as_str())).await?;
    let registry = &agent.figures.metrics;
    let accepted = headers.get(header::ACCEPT).and_then(|it| it.to_str().ok()).unwrap_or_default();
    if caller.params.text("format") == Some("prometheus") || accepted.contains("application/openmetrics-text") {
        const EXPOSITION: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
        let exposition = registry.prometheus(&naming(&agent.config.load())) + &process::exposition();
        let mut response: Response = text(StatusCode::OK, exposition);
        response.headers_mut().insert(header::CONTENT_TYPE, EXPOSITION);
        return Ok(response);
    }
    caller.json(&metrics_of(agent))
}

/// `GET /v1/agent/metrics/stream`: one line of JSON metrics per interval.
pub(crate) async fn stream(caller: Caller) -> HandlerResult {
    let needed = Requirement::read(Resource::Agent, caller.state.agent.identity.node_name.as_str());
    caller.require(needed.clone()).await?;
    let revoked = crate::revocation::revoked(&caller, needed);
    let permit = caller.state.blocking.park()?;
    let lines = futures_util::stream::unfold((caller, permit), |(caller, permit)| async move {
        tokio::time::sleep(INTERVAL).await;
        let line = serde_json::to_string(&metrics_of(&caller.state.agent)).map(|line| Bytes::from(line + "\n"));
        Some((line, (caller, permit)))
    });
    let mut response = Response::new(Body::from_stream(lines.take_until(revoked)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

fn metrics_of(agent: &Agent) -> MetricsJson {
    let (registry, naming) = (&agent.figures.metrics, naming(&agent.config.load()));
    let now = Timestamp::from(agent.clock.now()).to_rfc3339();
    let gauges = registry.all_gauges().into_iter().map(|(gauge, labels)| GaugeJson {
        name: naming.of_gauge(gauge.name),
        value: gauge.value,
        labels: labels.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
    });
    let gauges = gauges.filter(|gauge| naming.filter.lets(&gauge.name));
    MetricsJson {
        timestamp: format!("{} +0000 UTC", now.trim_end_matches('Z').replace('T', " ")),
        gauges: gauges.collect(),
        points: [],
        counters: registry.counters(&naming).into_iter().map(Into::into).collect(),
        samples: registry.samples(&naming).into_iter().map(Into::into).collect(),
    }
}
