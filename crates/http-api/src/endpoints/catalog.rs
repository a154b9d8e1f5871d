//! `/v1/catalog`: nodes and services, without their health.

use std::collections::BTreeMap;

use lictor_config::decode::{self, Names};
use lictor_types::query::ServiceQuery;
use lictor_types::rpc::{Operation, Report};
use lictor_types::service::{NodeServices, check_address, validate_meta};
use lictor_types::{
    Answer, ApiError, CheckId, Command, DatacenterMap, Deregistration, Node, NodeName, NodeService, Query,
    Registration, ServiceId, ServiceName,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Caller, PathSuffix, ReadContext, WriteContext};
use crate::params::Params;

/// `PUT /v1/catalog/register`.
pub(crate) async fn register(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let mut value = decode::parse(&body.0)?;
    if decode::text_field(&value, "Node").is_empty() {
        return Err(ApiError::failed("Must provide node").into());
    }
    if decode::field(&value, "Service").is_some_and(|it| it.is_object() && decode::text_field(it, "Service").is_empty())
    {
        return Err(ApiError::failed("Must provide service name (Service.Service) when service ID is provided").into());
    }
    if let Some(service) = field_mut(&mut value, "Service") {
        preserve_empty_upstream_types(service);
    }
    let mut registration: Registration = decode::from_value(value, Names::AnyCase)?;
    let ctx = ctx.toward(&registration.datacenter)?;
    registration.datacenter = ctx.datacenter_name().to_owned();
    for check in registration.check.iter_mut().chain(&mut registration.checks) {
        check.fill_kind();
    }
    if registration.address.is_empty() && !registration.skip_node_update {
        return Err(ApiError::failed("Must provide address if SkipNodeUpdate is not set").into());
    }
    if let Some(service) = &mut registration.service {
        settle(&registration.node, service).map_err(ApiError::failed)?;
    }
    let applied = ctx.write(Command::Register(Box::new(registration))).await?;
    ctx.json(&applied)
}

/// Makes an omitted `DestinationType` explicit. Agents fill in `service`; the catalog stores what it was given.
pub(crate) fn preserve_empty_upstream_types(service: &mut Value) {
    let upstreams = field_mut(service, "Proxy").and_then(|proxy| field_mut(proxy, "Upstreams"));
    for upstream in upstreams.and_then(Value::as_array_mut).into_iter().flatten() {
        if upstream.is_object() && decode::field(upstream, "DestinationType").is_none() {
            upstream["DestinationType"] = "".into();
        }
    }
}

fn field_mut<'a>(object: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    object.as_object_mut()?.iter_mut().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Validates an instance and fills in its defaults before it reaches the Raft log. Shared by catalog registration and
/// transactions.
///
/// # Errors
/// The validation error, in Consul's wording.
pub(crate) fn settle(node: &NodeName, service: &mut NodeService) -> Result<(), String> {
    if !service.peer_name.is_empty() {
        return Err(decode::PEERS.into());
    }
    service.validate()?;
    check_address(&service.address)?;
    validate_meta(&service.kind, &service.meta).map_err(|problem| {
        format!("Invalid Service Meta for node {node} and serviceID {}: {problem}", service.id_text())
    })?;
    service.weights = service.weights.or_default();
    Ok(())
}

/// The request body of `catalog/deregister`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", rename = "Deregistration", default)]
struct DeregistrationBody {
    node: String,
    address: String,
    datacenter: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(rename = "CheckID")]
    check_id: String,
}

impl Default for DeregistrationBody {
    fn default() -> Self {
        let empty = String::new;
        Self { node: empty(), address: empty(), datacenter: empty(), service_id: empty(), check_id: empty() }
    }
}

/// `PUT /v1/catalog/deregister`: an instance, a check, or with neither the whole node.
pub(crate) async fn deregister(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let DeregistrationBody { node, address: _, datacenter, service_id, check_id } =
        decode::decode(&body.0, Names::AnyCase)?;
    if node.is_empty() {
        return Err(ApiError::failed("Must provide node").into());
    }
    let ctx = ctx.toward(&datacenter)?;
    let deregistration = Deregistration {
        node: name(node)?,
        service_id: optional(service_id, ServiceId::try_from)?,
        check_id: optional(check_id, CheckId::try_from)?,
        authorized_service: None,
    };
    ctx.write(Command::Deregister(deregistration)).await?;
    ctx.json(&true)
}

fn optional<T, E: std::fmt::Display>(
    text: String,
    parse: impl FnOnce(String) -> Result<T, E>,
) -> Result<Option<T>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    parse(text).map(Some).map_err(|error| ApiError::bad_request(error.to_string()))
}

fn name(text: String) -> Result<NodeName, ApiError> {
    NodeName::try_from(text).map_err(|error| ApiError::bad_request(error.to_string()))
}

/// The node that a path names.
pub(crate) fn node_in_path(text: String) -> Result<NodeName, ApiError> {
    if text.is_empty() { Err(ApiError::bad_request("Missing node name")) } else { name(text) }
}

/// The service that a path names.
pub(crate) fn service_in_path(text: String) -> Result<ServiceName, ApiError> {
    if text.is_empty() {
        return Err(ApiError::bad_request("Missing service name"));
    }
    ServiceName::try_from(text).map_err(|error| ApiError::bad_request(error.to_string()))
}

/// Parses every `node-meta=key:value`. A row must match all of them.
pub(crate) fn node_meta(params: &Params) -> BTreeMap<String, String> {
    let split = |pair: &str| {
        pair.split_once(':')
            .map_or_else(|| (pair.to_owned(), String::new()), |(key, value)| (key.to_owned(), value.to_owned()))
    };
    params.all("node-meta").map(split).collect()
}

/// `GET /v1/catalog/datacenters`: this one first, then the nearest.
pub(crate) async fn datacenters(caller: Caller) -> HandlerResult {
    let maps = known_datacenters(&caller).await?;
    caller.json(&maps.iter().map(|map| map.datacenter.as_str()).collect::<Vec<_>>())
}

/// The datacenters that a server knows.
pub(crate) async fn known_datacenters(caller: &Caller) -> Result<Vec<DatacenterMap>, HttpError> {
    match caller.operate(Operation::Datacenters).await? {
        Report::Datacenters(maps) => Ok(maps),
        _ => unexpected(),
    }
}

/// `GET /v1/catalog/nodes`.
pub(crate) async fn nodes(ctx: ReadContext) -> HandlerResult {
    let (meta, Answer::Nodes(nodes)) = ctx.read_filtered(Query::Nodes(node_meta(&ctx.params))).await? else {
        return unexpected();
    };
    ctx.respond(meta, &nodes)
}

/// `GET /v1/catalog/services`.
pub(crate) async fn services(ctx: ReadContext) -> HandlerResult {
    let (meta, Answer::Services(services)) = ctx.read_filtered(Query::Services(node_meta(&ctx.params))).await? else {
        return unexpected();
    };
    ctx.respond(meta, &services)
}

/// `GET /v1/catalog/service/NAME`.
pub(crate) async fn service(ctx: ReadContext, PathSuffix(service): PathSuffix) -> HandlerResult {
    service_nodes(ctx, service, false).await
}

/// `GET /v1/catalog/connect/NAME`: the instances that serve NAME over mutual TLS.
pub(crate) async fn connect(ctx: ReadContext, PathSuffix(service): PathSuffix) -> HandlerResult {
    service_nodes(ctx, service, true).await
}

async fn service_nodes(ctx: ReadContext, service: String, connect: bool) -> HandlerResult {
    let query = ServiceQuery { connect, ..instances(&ctx.params, service)? };
    let (meta, Answer::ServiceNodes(service_nodes)) = ctx.read_filtered(Query::ServiceNodes(query)).await? else {
        return unexpected();
    };
    ctx.respond(meta, &service_nodes)
}

/// Builds the query for the service in the path, filtered by all `tag` and `node-meta` parameters. Empty values count
/// too: a client that sends a blank tag by mistake must not get every instance.
pub(crate) fn instances(params: &Params, service: String) -> Result<ServiceQuery, ApiError> {
    let tags = params.all("tag").map(str::to_owned).collect();
    Ok(ServiceQuery { tags, node_meta: node_meta(params), ..ServiceQuery::all(service_in_path(service)?) })
}

/// `GET /v1/catalog/node/NODE`: `null` for an unknown node.
pub(crate) async fn node(ctx: ReadContext, PathSuffix(node): PathSuffix) -> HandlerResult {
    let (meta, Answer::NodeServices(found)) = ctx.read_filtered(Query::NodeServices(node_in_path(node)?)).await? else {
        return unexpected();
    };
    ctx.respond(meta, &found)
}

/// `GET /v1/catalog/node-services/NODE`: as `node`, with the instances in a list.
pub(crate) async fn node_services(ctx: ReadContext, PathSuffix(node): PathSuffix) -> HandlerResult {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Listed {
        node: Option<Node>,
        services: Vec<NodeService>,
    }
    let (meta, Answer::NodeServices(found)) = ctx.read_filtered(Query::NodeServices(node_in_path(node)?)).await? else {
        return unexpected();
    };
    let listed = found.map_or(Listed { node: None, services: Vec::new() }, |NodeServices { node, services }| Listed {
        node: Some(node),
        services: services.into_values().collect(),
    });
    ctx.respond(meta, &listed)
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn empty_tag_and_node_meta_still_filter() {
        let api = Tested::responding(at(1, Answer::ServiceNodes(Vec::new())));
        api.get("/v1/catalog/service/web?tag=&node-meta=").await;
        let (_, query, _) = api.fake.asked.lock().reads.remove(0);
        let expected = ServiceQuery {
            tags: vec![String::new()],
            node_meta: BTreeMap::from([(String::new(), String::new())]),
            ..ServiceQuery::all("web".parse().unwrap())
        };
        assert_eq!(query, Query::ServiceNodes(expected));
    }
}
