//! `dataplane.DataplaneService`: supported features and Envoy bootstrap parameters.

use std::sync::Arc;

use axum::Router;
use envoy_types::pb::google::protobuf::value::Kind;
use envoy_types::pb::google::protobuf::{ListValue, NullValue, Struct, Value};
use lictor_agent_core::Agent;
use lictor_types::rpc::Operation;
use lictor_types::service::{KIND_CONNECT_PROXY, NodeService};
use lictor_types::{Answer, Credential, NodeName, Query, QueryOptions, Read};
use serde_json::Value as Json;
use tonic::{Request, Status};

use super::{credential, require_default, require_token};

const SUPPORTED_FEATURES: &str = "/hashicorp.consul.dataplane.DataplaneService/GetSupportedDataplaneFeatures";
const BOOTSTRAP_PARAMS: &str = "/hashicorp.consul.dataplane.DataplaneService/GetEnvoyBootstrapParams";

/// `DataplaneFeatures` values and whether each is supported: watch servers, edge certificate management, Envoy
/// bootstrap configuration and FIPS 140.
const FEATURES: [(i32, bool); 4] = [(1, true), (2, true), (3, true), (4, false)];

/// `GetSupportedDataplaneFeaturesRequest` of Consul's `dataplane.proto`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct FeaturesRequest {}

/// `GetSupportedDataplaneFeaturesResponse`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct FeaturesResponse {
    #[prost(message, repeated, tag = "1")]
    features: Vec<Feature>,
}

/// `DataplaneFeatureSupport`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Feature {
    #[prost(int32, tag = "1")]
    name: i32,
    #[prost(bool, tag = "2")]
    supported: bool,
}

/// `GetEnvoyBootstrapParamsRequest`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct ParamsRequest {
    /// The id of the proxy's node; else its name is given.
    #[prost(string, tag = "1")]
    node_id: String,
    #[prost(string, tag = "2")]
    node_name: String,
    /// What old clients call `proxy_id`.
    #[prost(string, tag = "3")]
    service_id: String,
    #[prost(string, tag = "4")]
    partition: String,
    #[prost(string, tag = "5")]
    namespace: String,
    /// The proxy, by the id of its registration.
    #[prost(string, tag = "6")]
    proxy_id: String,
}

/// `GetEnvoyBootstrapParamsResponse`. Its `access_logs` are not served: Envoy's configuration has none here.
#[derive(Clone, PartialEq, prost::Message)]
struct ParamsResponse {
    /// What old clients read instead of `identity`.
    #[prost(string, tag = "2")]
    service: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "4")]
    partition: String,
    #[prost(string, tag = "5")]
    datacenter: String,
    /// `Proxy.Config`, merged with central config.
    #[prost(message, optional, tag = "6")]
    config: Option<Struct>,
    #[prost(string, tag = "8")]
    node_name: String,
    /// A sidecar's destination service, or a gateway's own name.
    #[prost(string, tag = "10")]
    identity: String,
}

pub(super) fn routes(agent: &Arc<Agent>) -> Router {
    Router::new()
        .route(SUPPORTED_FEATURES, crate::unary(agent, supported_features))
        .route(BOOTSTRAP_PARAMS, crate::unary(agent, bootstrap_params))
}

async fn supported_features(agent: Arc<Agent>, request: Request<FeaturesRequest>) -> Result<FeaturesResponse, Status> {
    let credential = credential(&request);
    require_token(&agent, &credential)?;
    if agent.identity.acl_enabled {
        // Any valid token is enough.
        agent.datacenter.operate(&credential, Operation::Authorize(Vec::new())).await.map_err(crate::refused)?;
    }
    Ok(FeaturesResponse { features: FEATURES.map(|(name, supported)| Feature { name, supported }).into() })
}

async fn bootstrap_params(agent: Arc<Agent>, request: Request<ParamsRequest>) -> Result<ParamsResponse, Status> {
    let credential = credential(&request);
    let ParamsRequest { node_id, node_name, service_id, partition, namespace, proxy_id } = request.into_inner();
    require_default(&namespace, &partition)?;
    // The catalog resolves both node IDs and names.
    let node = if node_id.is_empty() { node_name } else { node_id };
    let node: NodeName =
        node.parse().map_err(|error| Status::invalid_argument(format!("node_id or node_name is needed: {error}")))?;
    let proxy = if service_id.is_empty() { proxy_id } else { service_id };
    let (node, service) = registered(&agent, &credential, node, &proxy).await?;
    let service = match read(&agent, &credential, Query::Completed(Box::new(service))).await?.answer {
        Answer::Completed(service) => *service,
        _ => return Err(crate::unexpected_response()),
    };
    let identity = match service.kind.as_str() {
        KIND_CONNECT_PROXY => service.proxy.destination_service_name.clone(),
        _ => service.name.to_string(),
    };
    Ok(ParamsResponse {
        service: identity.clone(),
        namespace: "default".into(),
        partition: "default".into(),
        datacenter: agent.identity.datacenter.clone(),
        config: Some(structure(service.proxy.config.to_map())),
        node_name: node.to_string(),
        identity,
    })
}

/// The instance with this id in the catalog, and the name of its node.
async fn registered(
    agent: &Agent,
    credential: &Credential,
    node: NodeName,
    proxy: &str,
) -> Result<(NodeName, NodeService), Status> {
    let read = read(agent, credential, Query::NodeServices(node.clone())).await?;
    let Answer::NodeServices(node_services) = read.answer else { return Err(crate::unexpected_response()) };
    let node_services = node_services
        .and_then(|mut node_services| Some((node_services.node.name, node_services.services.remove(proxy)?)));
    node_services.ok_or_else(|| match read.filtered_by_acls {
        true => Status::permission_denied(format!(
            "Permission denied: this token cannot see a service {proxy:?} on node {node}; 'node:read' and \
             'service:read' are needed"
        )),
        false => Status::not_found(format!("node {node} has no service {proxy:?}: register the proxy first")),
    })
}

async fn read(agent: &Agent, credential: &Credential, query: Query) -> Result<Read, Status> {
    agent.datacenter.read(credential, query, QueryOptions::default()).await.map_err(crate::refused)
}

/// Converts a JSON object to a protobuf `Struct`.
fn structure(fields: serde_json::Map<String, Json>) -> Struct {
    Struct { fields: fields.into_iter().map(|(name, json)| (name, value(json))).collect() }
}

fn value(json: Json) -> Value {
    let kind = match json {
        Json::Null => Kind::NullValue(NullValue::NullValue.into()),
        Json::Bool(it) => Kind::BoolValue(it),
        Json::Number(it) => Kind::NumberValue(it.as_f64().unwrap_or_default()),
        Json::String(it) => Kind::StringValue(it),
        Json::Array(it) => Kind::ListValue(ListValue { values: it.into_iter().map(value).collect() }),
        Json::Object(it) => Kind::StructValue(structure(it)),
    };
    Value { kind: Some(kind) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use lictor_agent_core::testing::{ACLS, agent};
    use lictor_rpc::testing::{FakeDatacenter, at};
    use lictor_runtime::Tasks;
    use lictor_types::ApiError;
    use lictor_types::service::NodeServices;
    use serde_json::json;
    use tonic::Code;

    use super::*;
    use crate::client::{call, connect};

    fn proxy(config: &Json) -> NodeService {
        let proxy = json!({ "DestinationServiceName": "web", "Config": config });
        let service = json!({ "Kind": "connect-proxy", "ID": "web-1-proxy", "Service": "web-proxy", "Proxy": proxy });
        serde_json::from_value(service).unwrap()
    }

    fn registered() -> Result<Read, ApiError> {
        let node = json!({ "ID": "", "Node": "n1", "Address": "10.0.0.1", "Datacenter": "dc1" });
        let services = BTreeMap::from([("web-1-proxy".to_owned(), proxy(&json!({})))]);
        let node_services = NodeServices { node: serde_json::from_value(node).unwrap(), services };
        at(5, Answer::NodeServices(Some(node_services)))
    }

    fn request(proxy_id: &str) -> ParamsRequest {
        ParamsRequest { node_name: "N1".into(), proxy_id: proxy_id.into(), ..ParamsRequest::default() }
    }

    #[tokio::test]
    async fn bootstrap_params_include_identity_and_central_config() {
        let config = json!({ "protocol": "http", "limits": [1.5, null, true], "more": { "a": "b" } });
        let fake = FakeDatacenter::answering(registered());
        fake.reads.lock().push(at(5, Answer::Completed(Box::new(proxy(&config)))));
        let tasks = Tasks::new();
        let channel = connect(&agent(&fake, ""), &tasks).await;
        let response: ParamsResponse = call(&channel, BOOTSTRAP_PARAMS, "", request("web-1-proxy")).await.unwrap();
        let Json::Object(config) = config else { unreachable!() };
        let expected = ParamsResponse {
            service: "web".into(),
            namespace: "default".into(),
            partition: "default".into(),
            datacenter: "dc1".into(),
            config: Some(structure(config)),
            node_name: "n1".into(),
            identity: "web".into(),
        };
        assert_eq!(response, expected);
        let fields = response.config.unwrap().fields;
        assert_eq!(fields["protocol"].kind, Some(Kind::StringValue("http".into())));
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[tokio::test]
    async fn missing_and_forbidden_proxies_get_different_codes() {
        let fake = FakeDatacenter::answering(registered());
        let tasks = Tasks::new();
        let channel = connect(&agent(&fake, ""), &tasks).await;
        let in_part = registered().map(|read| Read { filtered_by_acls: true, ..read });
        for (read, request, code) in [
            (registered(), request("other"), Code::NotFound),
            (at(5, Answer::NodeServices(None)), request("web-1-proxy"), Code::NotFound),
            (in_part, request("other"), Code::PermissionDenied),
            (registered(), ParamsRequest::default(), Code::InvalidArgument),
        ] {
            *fake.reads.lock() = vec![read];
            let refused = call::<_, ParamsResponse>(&channel, BOOTSTRAP_PARAMS, "", request).await.unwrap_err();
            assert_eq!(refused.code(), code, "{refused}");
        }
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[tokio::test]
    async fn supported_features_require_any_valid_token() {
        let fake = FakeDatacenter::answering(registered());
        let tasks = Tasks::new();
        let channel = connect(&agent(&fake, ACLS), &tasks).await;
        let response: FeaturesResponse = call(&channel, SUPPORTED_FEATURES, "t", FeaturesRequest {}).await.unwrap();
        let served: Vec<i32> = response.features.iter().filter(|it| it.supported).map(|it| it.name).collect();
        assert_eq!(served, [1, 2, 3]);
        *fake.refusal.lock() = Some(ApiError::acl_not_found());
        for token in ["", "unknown"] {
            let refused = call::<_, FeaturesResponse>(&channel, SUPPORTED_FEATURES, token, FeaturesRequest {}).await;
            assert_eq!(refused.unwrap_err().code(), Code::Unauthenticated);
        }
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
