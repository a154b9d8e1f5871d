//! `/v1/agent/health/service`: the health of local service instances as an HTTP status, for load balancers.

use axum::response::Response;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use lictor_agent_core::local::ServiceHealth;
use lictor_types::{CheckStatus, HealthCheck, Requirement, Resource};
use serde::Serialize;

use super::agent_services::AgentService;
use crate::central_config;
use crate::error::{HandlerResult, HttpError, text};
use crate::extract::{Caller, PathSuffix};

/// An instance with its own checks, its node's checks and their worst status.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Info<'a> {
    aggregated_status: &'static str,
    service: Option<AgentService<'a>>,
    checks: Option<&'a [HealthCheck]>,
}

impl<'a> Info<'a> {
    fn of(health: &'a ServiceHealth, datacenter: &'a str) -> Self {
        let service = Some(AgentService::of(&health.service, datacenter));
        Self { aggregated_status: health.status, service, checks: Some(&health.checks) }
    }
}

fn status_code(status: &str) -> StatusCode {
    match status {
        "passing" => StatusCode::OK,
        "warning" => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// `GET /v1/agent/health/service/id/ID`.
pub(crate) async fn by_id(caller: Caller, headers: HeaderMap, PathSuffix(id): PathSuffix) -> HandlerResult {
    let as_text = wants_text(&caller, &headers);
    if id.is_empty() {
        return Err(HttpError::bad_request("Missing serviceID"));
    }
    let Some(mut health) = caller.state.agent.local.service_health(&id) else {
        let missing = Info { aggregated_status: CheckStatus::Critical.as_str(), service: None, checks: None };
        return shown(&caller, as_text, StatusCode::NOT_FOUND, &format!("ServiceId {id} not found"), &missing);
    };
    caller.require(Requirement::read(Resource::Service, health.service.name.as_str())).await?;
    if !as_text {
        (_, health.service) = central_config::merge(&caller, health.service).await;
    }
    let info = Info::of(&health, &caller.state.agent.identity.datacenter);
    shown(&caller, as_text, status_code(health.status), health.status, &info)
}

/// `GET /v1/agent/health/service/name/NAME`: the worst of its instances decides.
pub(crate) async fn by_name(caller: Caller, headers: HeaderMap, PathSuffix(name): PathSuffix) -> HandlerResult {
    let as_text = wants_text(&caller, &headers);
    if name.is_empty() {
        return Err(HttpError::bad_request("Missing service Name"));
    }
    caller.require(Requirement::read(Resource::Service, name.as_str())).await?;
    let mut found = caller.state.agent.local.service_health_by_name(&name);
    if !as_text {
        let merged = central_config::merge_all(&caller, found.iter().map(|it| it.service.clone()).collect()).await;
        found.iter_mut().zip(merged).for_each(|(health, service)| health.service = service);
    }
    let datacenter = &caller.state.agent.identity.datacenter;
    let infos: Vec<Info<'_>> = found.iter().map(|health| Info::of(health, datacenter)).collect();
    let badness =
        |status: &&str| ["passing", "warning", "critical"].iter().position(|known_status| known_status == status);
    // Any other status, that is, maintenance, ranks worst.
    let worst = found.iter().map(|health| health.status).max_by_key(|status| badness(status).unwrap_or(usize::MAX));
    match worst {
        None => shown(&caller, as_text, StatusCode::NOT_FOUND, &format!("ServiceName {name} Not Found"), &infos),
        Some(worst) => shown(&caller, as_text, status_code(worst), worst, &infos),
    }
}

/// Whether the client requests plain text, through `Accept` or `?format=text`.
fn wants_text(caller: &Caller, headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    accepted.is_some_and(|accepted| accepted.starts_with("text/plain")) || caller.params.get("format") == Some("text")
}

fn shown<T: Serialize>(caller: &Caller, as_text: bool, status: StatusCode, reason: &str, info: &T) -> HandlerResult {
    const X_CONSUL_REASON: HeaderName = HeaderName::from_static("x-consul-reason");
    let mut response: Response = if as_text { text(status, reason) } else { caller.json_with(status, info)? };
    // A name may contain bytes that are invalid in a header. The response is still sent without it.
    if let Ok(reason) = HeaderValue::from_str(reason) {
        response.headers_mut().insert(X_CONSUL_REASON, reason);
    }
    Ok(response)
}
