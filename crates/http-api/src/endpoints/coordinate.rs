//! `/v1/coordinate`: network coordinates, for estimating round-trip times.

use http::StatusCode;
use lictor_config::decode::{self, Names};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{Answer, ApiError, Coordinate, NodeCoordinate, Query};
use serde::Deserialize;

use super::catalog::{known_datacenters, node_in_path};
use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, text, unexpected};
use crate::extract::{Caller, PathSuffix, ReadContext, WriteContext};

/// Fails with Consul's error if `disable_coordinates` is set.
fn check_enabled(caller: &Caller) -> Result<(), HttpError> {
    if caller.state.agent.config.load().disable_coordinates {
        return Err(ApiError::new(ErrorKind::Unauthorized, "Coordinate support disabled").into());
    }
    Ok(())
}

/// `GET /v1/coordinate/datacenters`: the servers by datacenter, with their node names.
pub(crate) async fn datacenters(caller: Caller) -> HandlerResult {
    check_enabled(&caller)?;
    let mut maps = known_datacenters(&caller).await?;
    for map in &mut maps {
        let suffix = format!(".{}", map.datacenter);
        for entry in &mut map.coordinates {
            if let Some(node) = entry.node.as_str().strip_suffix(&suffix).and_then(|name| name.parse().ok()) {
                entry.node = node;
            }
        }
    }
    caller.json(&maps)
}

/// `GET /v1/coordinate/nodes`.
pub(crate) async fn nodes(ctx: ReadContext) -> HandlerResult {
    check_enabled(&ctx)?;
    let (meta, Answer::Coordinates(coordinates)) = ctx.read(Query::Coordinates).await? else { return unexpected() };
    ctx.respond(meta, &coordinates)
}

/// `GET /v1/coordinate/node/NODE`: 404 for a node that has none.
pub(crate) async fn node(ctx: ReadContext, PathSuffix(node): PathSuffix) -> HandlerResult {
    check_enabled(&ctx)?;
    let (meta, Answer::Coordinates(coordinates)) = ctx.read(Query::CoordinatesOf(node_in_path(node)?)).await? else {
        return unexpected();
    };
    if coordinates.is_empty() {
        return Ok(meta.onto(text(StatusCode::NOT_FOUND, "")));
    }
    ctx.respond(meta, &coordinates)
}

/// The request body of `coordinate/update`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CoordinateBody {
    datacenter: String,
    node: String,
    segment: String,
    coord: Option<CoordinateNumbers>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CoordinateNumbers {
    vec: Vec<f64>,
    error: f64,
    adjustment: f64,
    height: f64,
}

/// `PUT /v1/coordinate/update`: returns immediately; updates are batched and written within seconds.
pub(crate) async fn update(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    check_enabled(&ctx)?;
    let CoordinateBody { datacenter, node, segment, coord } = decode::decode(&body.0, Names::AnyCase)?;
    let ctx = ctx.toward(&datacenter)?;
    if !segment.is_empty() {
        return Err(HttpError::bad_request("Segment must be empty: network segments are a Consul Enterprise feature"));
    }
    let CoordinateNumbers { vec, error, adjustment, height } =
        coord.ok_or_else(|| ApiError::bad_request("Request decode failed: Coord is missing"))?;
    let coord = Coordinate { vec, error, adjustment, height };
    coord.check()?;
    let update = NodeCoordinate { node: node_in_path(node)?, segment, coord };
    match ctx.operate(Operation::UpdateCoordinate(update)).await? {
        Report::Done => Ok(axum::response::Response::default()),
        _ => unexpected(),
    }
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn disabled_coordinates_reject_reads_and_updates() {
        let api = Tested::configured(at(1, Answer::Coordinates(Vec::new())), "disable_coordinates = true");
        for (method, path) in [
            ("GET", "/v1/coordinate/datacenters"),
            ("GET", "/v1/coordinate/nodes"),
            ("GET", "/v1/coordinate/node/n1"),
            ("PUT", "/v1/coordinate/update"),
        ] {
            let got = api.call(method, path, r#"{"Node":"n1","Coord":{"Vec":[0,0,0,0,0,0,0,0]}}"#).await;
            assert_eq!((got.status.as_u16(), got.body.as_str()), (401, "Coordinate support disabled"), "{path}");
        }
        let api = Tested::responding(at(1, Answer::Coordinates(Vec::new())));
        assert_eq!(api.get("/v1/coordinate/nodes").await.body, "[]");
    }
}
