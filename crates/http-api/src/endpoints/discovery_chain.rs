//! `/v1/discovery-chain` and `/v1/exported-services`.

use lictor_types::config_entry::fold;
use lictor_types::discovery_chain::{ChainAnswer, ChainQuery, CompiledChain};
use lictor_types::{Answer, ApiError, Query, ServiceName, duration};
use serde::Serialize;
use serde_json::Value;

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{PathSuffix, ReadContext};

/// A client's overrides of the config entries.
#[derive(Debug, Default, PartialEq, Eq)]
struct Overrides {
    protocol: String,
    connect_timeout_nanos: u64,
    mesh_gateway: String,
}

/// `GET /v1/discovery-chain/SERVICE`.
pub(crate) async fn read(ctx: ReadContext, PathSuffix(name): PathSuffix) -> HandlerResult {
    chain(&ctx, name, Overrides::default()).await
}

/// `POST /v1/discovery-chain/SERVICE`: compiles the chain with the overrides in the body.
pub(crate) async fn compile(ctx: ReadContext, PathSuffix(name): PathSuffix, body: JsonBody) -> HandlerResult {
    if name.is_empty() {
        return Err(missing());
    }
    chain(&ctx, name, overrides(&body.0)?).await
}

fn missing() -> HttpError {
    HttpError::bad_request("Missing chain name")
}

async fn chain(ctx: &ReadContext, name: String, overrides: Overrides) -> HandlerResult {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Shown {
        chain: Box<CompiledChain>,
    }
    if name.is_empty() {
        return Err(missing());
    }
    let service = ServiceName::try_from(name).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let here = ctx.datacenter_name();
    let query = ChainQuery {
        service,
        datacenter: ctx.params.text("compile-dc").unwrap_or(here).to_owned(),
        protocol: overrides.protocol,
        connect_timeout_nanos: overrides.connect_timeout_nanos,
        mesh_gateway: overrides.mesh_gateway,
    };
    let (meta, Answer::DiscoveryChain(answer)) = ctx.read(Query::DiscoveryChain(query)).await? else {
        return unexpected();
    };
    match answer {
        Some(ChainAnswer::Compiled(chain)) => ctx.respond(meta, &Shown { chain }),
        Some(ChainAnswer::Broken(problem)) => Err(ApiError::failed(problem).into()),
        None => Err(ApiError::failed("no cluster ca config setup").into()),
    }
}

/// Parses overrides. Field names may use any case style; the timeout is a duration string or nanoseconds.
fn overrides(body: &[u8]) -> Result<Overrides, ApiError> {
    let undecodable = |problem: String| ApiError::bad_request(format!("Request decoding failed: {problem}"));
    let value: Value = serde_json::from_slice(body).map_err(|error| undecodable(error.to_string()))?;
    let Value::Object(written) = &value else { return Err(undecodable("an object is expected".into())) };
    let field = |object: &serde_json::Map<String, Value>, name: &str| {
        object.iter().find(|(key, _)| fold(key) == name).map(|(_, value)| value.clone())
    };
    let text = |name: &str, value: Value| match value {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text),
        Value::Number(number) => Ok(number.to_string()),
        _ => Err(undecodable(format!("{name}: a string is expected"))),
    };
    let protocol = field(written, "overrideprotocol").unwrap_or_default();
    let gateway = match field(written, "overridemeshgateway") {
        Some(Value::Object(gateway)) => field(&gateway, "mode").unwrap_or_default(),
        None | Some(Value::Null) => Value::Null,
        Some(_) => return Err(undecodable("OverrideMeshGateway: an object is expected".into())),
    };
    let mesh_gateway = text("OverrideMeshGateway.Mode", gateway)?;
    if !matches!(mesh_gateway.as_str(), "" | "none" | "local" | "remote") {
        return Err(ApiError::bad_request("Invalid OverrideMeshGateway.Mode parameter"));
    }
    let connect_timeout_nanos = match field(written, "overrideconnecttimeout") {
        None | Some(Value::Null) => 0,
        Some(Value::Number(nanos)) => nanos.as_u64().unwrap_or_default(),
        Some(Value::String(text)) if text.is_empty() => 0,
        Some(Value::String(text)) => {
            let parsed = duration::parse(&text).map_err(undecodable)?;
            u64::try_from(parsed.as_nanos()).unwrap_or(u64::MAX)
        }
        Some(_) => return Err(undecodable("OverrideConnectTimeout: a duration is expected".into())),
    };
    Ok(Overrides { protocol: text("OverrideProtocol", protocol)?.to_lowercase(), connect_timeout_nanos, mesh_gateway })
}

/// `GET /v1/exported-services`: the services exported to peers, by name.
pub(crate) async fn exported(ctx: ReadContext) -> HandlerResult {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Consumers<'a> {
        peers: &'a [String],
    }
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Shown<'a> {
        service: &'a str,
        consumers: Consumers<'a>,
    }
    let (meta, Answer::ExportedServices(services)) = ctx.read(Query::ExportedServices).await? else {
        return unexpected();
    };
    let shown = services.iter().map(|it| Shown { service: &it.service, consumers: Consumers { peers: &it.peers } });
    ctx.respond(meta, &shown.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use lictor_rpc::testing::at;
    use lictor_types::query::ExportedService;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn body_overrides_reach_chain_query() {
        let api = Tested::responding(at(3, Answer::DiscoveryChain(Some(ChainAnswer::Broken("no way".into())))));
        for (body, text) in [
            (r#"{"OverrideMeshGateway":{"Mode":"far"}}"#, "Invalid OverrideMeshGateway.Mode parameter"),
            ("[]", "Request decoding failed: an object is expected"),
            (r#"{"OverrideProtocol":[]}"#, "Request decoding failed: OverrideProtocol: a string is expected"),
            (r#"{"override_mesh_gateway":1}"#, "Request decoding failed: OverrideMeshGateway: an object is expected"),
        ] {
            let got = api.call("POST", "/v1/discovery-chain/web", body).await;
            assert_eq!((got.status, got.body.as_str()), (StatusCode::BAD_REQUEST, text), "{body}");
        }
        let got = api.get("/v1/discovery-chain/").await;
        assert_eq!((got.status, got.body.as_str()), (StatusCode::BAD_REQUEST, "Missing chain name"));
        assert!(api.fake.asked.lock().reads.is_empty());

        let body =
            r#"{"override_protocol":"GRPC","OverrideConnectTimeout":"7s","overridemeshgateway":{"mode":"local"}}"#;
        let got = api.call("POST", "/v1/discovery-chain/web?compile-dc=dc9", body).await;
        assert_eq!((got.status.as_u16(), got.body.as_str()), (500, "no way"));
        let chain_query = |query: ChainQuery| Query::DiscoveryChain(query);
        let service: ServiceName = "web".parse().unwrap();
        let expected = chain_query(ChainQuery {
            service: service.clone(),
            datacenter: "dc9".into(),
            protocol: "grpc".into(),
            connect_timeout_nanos: 7_000_000_000,
            mesh_gateway: "local".into(),
        });
        assert_eq!(api.fake.asked.lock().reads[0].1, expected);
        api.get("/v1/discovery-chain/web").await;
        let plain = chain_query(ChainQuery {
            service,
            datacenter: "dc1".into(),
            protocol: String::new(),
            connect_timeout_nanos: 0,
            mesh_gateway: String::new(),
        });
        assert_eq!(api.fake.asked.lock().reads[1].1, plain);
    }

    #[tokio::test]
    async fn exported_services_list_their_consumers() {
        let services = vec![ExportedService { service: "web".into(), peers: vec!["east".into(), "west".into()] }];
        let api = Tested::responding(at(3, Answer::ExportedServices(services)));
        let got = api.get("/v1/exported-services").await;
        assert_eq!(got.body, r#"[{"Service":"web","Consumers":{"Peers":["east","west"]}}]"#);
    }
}
