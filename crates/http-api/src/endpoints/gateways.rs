//! Gateway services and manually assigned virtual IPs.

use lictor_config::decode::{self, Names};
use lictor_types::command::Effect;
use lictor_types::{Answer, ApiError, Command, Query, ServiceName, VirtualAddressesSet};
use serde::{Deserialize, Serialize};

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{PathSuffix, ReadContext, WriteContext};

/// `GET /v1/catalog/gateway-services/GATEWAY`.
pub(crate) async fn services(ctx: ReadContext, PathSuffix(gateway): PathSuffix) -> HandlerResult {
    if gateway.is_empty() {
        return Err(HttpError::bad_request("Missing gateway name"));
    }
    let gateway = ServiceName::try_from(gateway).map_err(|error| ApiError::bad_request(error.to_string()))?;
    // Consul ignores `filter` on this endpoint.
    let (meta, Answer::GatewayServices(linked)) = ctx.read(Query::GatewayServices(gateway)).await? else {
        return unexpected();
    };
    ctx.respond(meta, &linked)
}

/// The request body of `PUT internal/service-virtual-ip`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct VirtualAddressesBody {
    service: String,
    #[serde(rename = "ManualVIPs")]
    manual: Vec<String>,
}

/// The response to a virtual IP assignment.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Assigned {
    found: bool,
    unassigned_from: Option<Vec<PeeredService>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PeeredService {
    service_name: Named,
    peer: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Named {
    name: String,
}

/// `PUT /v1/internal/service-virtual-ip`.
pub(crate) async fn set_virtual_addresses(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let VirtualAddressesBody { service, manual } = decode::decode(&body.0, Names::AnyCase)?;
    if service.is_empty() {
        return Err(HttpError::bad_request("Missing service name"));
    }
    let command = Command::VirtualAddressesSet(VirtualAddressesSet { service, addresses: manual });
    let (found, names) = match ctx.effect(command).await? {
        Effect::Unassigned(names) => (true, names),
        _ => (false, Vec::new()),
    };
    let named = |name| PeeredService { service_name: Named { name }, peer: "" };
    let unassigned = names.into_iter().map(named).collect();
    ctx.json(&Assigned { found, unassigned_from: Some(unassigned).filter(|it: &Vec<_>| !it.is_empty()) })
}
