//! `/v1/internal/proxy-plan/`: the configuration of `lictor connect proxy`, with hash-based blocking.
//!
//! The body is the proxy's registration, so a proxy need not be registered. The agent keeps no state between requests,
//! except for the ports of exposed checks.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::response::IntoResponse;
use data_encoding::HEXLOWER;
use lictor_agent_core::proxy::plans::{ExtendedPlan, PlanWatcher};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome, ExtendedQuery};
use lictor_runtime::transport::Boxed;
use lictor_types::rpc::{Operation, Report, SignLeaf};
use lictor_types::service::KIND_CONNECT_PROXY;
use lictor_types::{ApiError, NodeService, Requirement, Resource, ServiceName, encoding};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError};
use crate::extract::{Caller, PathSuffix, ReadContext};

/// The least time that the first plan may take, whatever `wait` says.
const FIRST_PLAN: Duration = Duration::from_secs(5);

/// The latest plan and its hash.
type Latest = watch::Sender<Option<(String, Value)>>;

/// `POST /v1/internal/proxy-plan/inbound`.
pub(crate) async fn inbound(caller: Caller, JsonBody(body): JsonBody) -> HandlerResult {
    let (service, proxy) = registration(&body)?;
    let (watcher, latest) = (watcher(&caller), Latest::default());
    let watching = async { watcher.guarded_inbound(&service, proxy, &mut |plan| publish(&latest, &plan)).await };
    respond(&caller, &service, &latest, Box::pin(watching)).await
}

/// `POST /v1/internal/proxy-plan/upstream`. The registration has exactly one upstream.
pub(crate) async fn upstream(caller: Caller, JsonBody(body): JsonBody) -> HandlerResult {
    let (service, proxy) = registration(&body)?;
    let [upstream] = &proxy.proxy.upstreams[..] else {
        return Err(HttpError::bad_request("Proxy.Upstreams must have exactly one upstream"));
    };
    let (watcher, latest, upstream) = (watcher(&caller), Latest::default(), upstream.clone());
    let mut publish = |plan, extension| publish(&latest, &ExtendedPlan::new(plan, extension));
    let watching = watcher.peered_upstream(proxy, upstream, &mut publish);
    respond(&caller, &service, &latest, Box::pin(watching)).await
}

/// `POST /v1/internal/proxy-plan/checks`. The plan is empty unless the proxy is registered with this agent.
pub(crate) async fn checks(caller: Caller, JsonBody(body): JsonBody) -> HandlerResult {
    let (service, proxy) = registration(&body)?;
    let id = proxy.id.ok_or_else(|| HttpError::bad_request("ID must be the service ID of a registered proxy"))?;
    let (watcher, latest, agent) = (watcher(&caller), Latest::default(), &caller.state.agent);
    let watching = async { watcher.checks(agent, &service, &id, &mut |plan| publish(&latest, &plan)).await };
    respond(&caller, &service, &latest, Box::pin(watching)).await
}

/// `POST /v1/internal/proxy-plan/transparent`. The plan is null unless the proxy's mode is transparent.
pub(crate) async fn transparent(caller: Caller, JsonBody(body): JsonBody) -> HandlerResult {
    let (service, proxy) = registration(&body)?;
    let (watcher, latest) = (watcher(&caller), Latest::default());
    let watching = async { watcher.transparent(proxy, &mut |plan| publish(&latest, &plan)).await };
    respond(&caller, &service, &latest, Box::pin(watching)).await
}

/// `POST /v1/internal/proxy-plan/leaf`: signs the `CSR` of a gateway for `Service`. The agent's cached leaf certificate
/// would not do, because the CA takes an ingress gateway's DNS names from its current config entry.
pub(crate) async fn leaf(caller: Caller, JsonBody(body): JsonBody) -> HandlerResult {
    let Report::Leaf(leaf) = caller.operate(Operation::SignLeaf(signing_request(&body)?)).await? else {
        return Err(HttpError(lictor_rpc::datacenter::unexpected_answer()));
    };
    caller.json(&json!({
        "SerialNumber": leaf.serial_number,
        "Chain": leaf.chain_pem,
        "Uri": leaf.uri,
        "ValidAfter": leaf.valid_after,
        "ValidBefore": leaf.valid_before,
        "RootsIndex": leaf.roots_index,
    }))
}

/// `POST /v1/internal/proxy-plan/mesh-gateway`: like [`leaf`], for the identity of mesh gateways.
pub(crate) async fn gateway_leaf(caller: Caller, JsonBody(body): JsonBody) -> HandlerResult {
    match caller
        .datacenter()
        .execute(&caller.credential, ExtendedCommand::SignMeshGateway(signing_request(&body)?))
        .await?
    {
        ExtendedOutcome::Chain(chain) => caller.json(&chain),
        _ => Err(HttpError(lictor_rpc::datacenter::unexpected_answer())),
    }
}

/// `GET /v1/internal/proxy-plan/mesh-gateway`: its routes.
pub(crate) async fn gateway_routes(ctx: ReadContext) -> HandlerResult {
    pass_on(&ctx, ExtendedQuery::GatewayRoutes).await
}

/// `GET /v1/internal/proxy-plan/callers/SERVICE`: the peers that may connect to it.
pub(crate) async fn callers(ctx: ReadContext, PathSuffix(service): PathSuffix) -> HandlerResult {
    pass_on(&ctx, ExtendedQuery::PeerCallers(service)).await
}

/// Responds with a server's result in its binary encoding.
async fn pass_on(ctx: &ReadContext, query: ExtendedQuery) -> HandlerResult {
    Ok(encoding::encode(&ctx.datacenter().inquire(&ctx.credential, query, ctx.freshness).await?).into_response())
}

fn signing_request(body: &[u8]) -> Result<SignLeaf, HttpError> {
    let request: Value = serde_json::from_slice(body).unwrap_or_default();
    let service = request["Service"].as_str().and_then(|name| name.parse().ok());
    let (Some(service), Some(csr)) = (service, request["CSR"].as_str()) else {
        return Err(HttpError::bad_request("the body needs Service, a service name, and CSR, in PEM"));
    };
    Ok(SignLeaf { service, csr: csr.into() })
}

fn registration(body: &[u8]) -> Result<(ServiceName, NodeService), HttpError> {
    let invalid = |problem: String| HttpError::bad_request(format!("invalid proxy registration: {problem}"));
    let proxy: NodeService = serde_json::from_slice(body).map_err(|error| invalid(error.to_string()))?;
    if proxy.kind != KIND_CONNECT_PROXY {
        return Err(invalid(format!("Kind must be {KIND_CONNECT_PROXY}")));
    }
    let service = proxy.proxy.destination_service_name.parse::<ServiceName>();
    let service = service.map_err(|error| invalid(format!("Proxy.DestinationServiceName: {error}")))?;
    // Merging config entries needs read permission on this name, and the caller has it only on its service.
    Ok((service.clone(), NodeService { name: service, ..proxy }))
}

fn watcher(caller: &Caller) -> PlanWatcher {
    let agent = &caller.state.agent;
    let token = Arc::new(ArcSwap::from_pointee(caller.credential.clone()));
    PlanWatcher {
        queries: QueryWatcher { datacenter: Arc::clone(&agent.datacenter), token, rng: Arc::clone(&agent.rng) },
        datacenter: agent.identity.datacenter.clone(),
        default_allow: agent.config.load().default_intention_allow,
    }
}

fn publish(latest: &Latest, plan: &impl Serialize) {
    let plan = json!(plan);
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, plan.to_string().as_bytes());
    latest.send_replace(Some((HEXLOWER.encode(&digest.as_ref()[..16]), plan)));
}

/// Runs `watching` until the plan's hash differs from `?hash`, or `?wait` has passed.
async fn respond(caller: &Caller, service: &ServiceName, latest: &Latest, watching: Boxed<'_, ()>) -> HandlerResult {
    let needed = || Requirement::write(Resource::Service, service.as_str());
    caller.require(needed()).await?;
    let _permit = caller.state.blocking.park()?;
    let (seen_hash, wait) = (caller.params.text("hash"), caller.params.wait(&caller.state.limits())?);
    let mut plans = latest.subscribe();
    let changed = pin!(async {
        // Cannot fail: `latest` is the sender.
        let _ = plans.wait_for(|it| it.as_ref().is_some_and(|(hash, _)| seen_hash != Some(hash.as_str()))).await;
    });
    tokio::select! {
        () = watching => {}
        () = changed => {}
        () = sleep(wait.max(FIRST_PLAN)) => {}
    }
    // The permission may have been revoked while blocking.
    caller.require(needed()).await?;
    match latest.send_replace(None) {
        Some((hash, plan)) => caller.json(&json!({"Hash": hash, "Plan": plan})),
        None => Err(HttpError(ApiError::failed(format!(
            "no plan for the proxy of {service}: the servers did not respond, or the token may not read its intentions \
             or upstream; see the agent's log"
        )))),
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use crate::testing::Tested;

    #[tokio::test]
    async fn plan_needs_a_proxy_registration_and_write_permission_on_its_service() {
        let api = Tested::guarded(at(1, Answer::Keys(Vec::new())));
        api.fake.forbidden.lock().push("web".into());
        let proxy = r#"{"Kind":"connect-proxy","Service":"mine","Proxy":{"DestinationServiceName":"web"}}"#;
        for (part, body, status) in [
            ("inbound", proxy, StatusCode::FORBIDDEN),
            ("inbound", r#"{"Service":"web"}"#, StatusCode::BAD_REQUEST),
            ("upstream", proxy, StatusCode::BAD_REQUEST),
            ("transparent", proxy, StatusCode::FORBIDDEN),
            ("checks", proxy, StatusCode::BAD_REQUEST),
            ("checks", proxy.replacen('{', r#"{"ID":"mine","#, 1).as_str(), StatusCode::FORBIDDEN),
        ] {
            let got = api.call("POST", &format!("/v1/internal/proxy-plan/{part}"), body).await;
            assert_eq!(got.status, status, "{part} {body}: {}", got.body);
        }
    }
}
