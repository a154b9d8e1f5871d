//! `/v1/peering`: responds like a cluster without peers. Creating a peering is not supported.

use axum::extract::Request;
use axum::response::Response;
use http::{StatusCode, Uri};
use lictor_types::Query;

use crate::error::{HandlerResult, HttpError, text};
use crate::extract::{Meta, PathSuffix, ReadContext, WriteContext};

const NO_PEERING: &str =
    "Cluster peering is not supported: federate over WAN gossip (retry_join_wan) and query with ?dc";

/// Blocks and fails like any other read, although the result never changes. Uses the CA roots, which every token may
/// read and which rarely change.
async fn look(ctx: &ReadContext) -> Result<Meta, HttpError> {
    Ok(ctx.read(Query::CaRoots).await?.0)
}

/// `GET /v1/peerings`, and service lookups with `?peer`: always an empty list.
pub(crate) async fn none(ctx: ReadContext) -> HandlerResult {
    ctx.respond(look(&ctx).await?, &[(); 0])
}

/// `GET /v1/peering/NAME`.
pub(crate) async fn get(ctx: ReadContext, PathSuffix(name): PathSuffix) -> HandlerResult {
    if name.is_empty() {
        return Err(HttpError::bad_request("Must specify a name to fetch."));
    }
    Ok(look(&ctx).await?.onto(text(StatusCode::NOT_FOUND, format!("Peering not found for {name:?}"))))
}

/// `DELETE /v1/peering/NAME`: a no-op.
pub(crate) async fn delete(_: WriteContext, PathSuffix(name): PathSuffix) -> HandlerResult {
    if name.is_empty() {
        return Err(HttpError::bad_request("Must specify a name to delete."));
    }
    Ok(Response::default())
}

/// `POST /v1/peering/token` and `POST /v1/peering/establish`.
pub(crate) async fn make() -> HandlerResult {
    Err(HttpError::bad_request(NO_PEERING))
}

/// Strips `?peer=NAME` for endpoints that support it; all others reject it. Returns whether it was present.
pub(crate) fn take_peer(request: &mut Request) -> bool {
    let is_peer = |pair: &&str| pair.strip_prefix("peer=").is_some_and(|name| !name.is_empty());
    let pairs = request.uri().query().unwrap_or_default().split('&');
    if !pairs.clone().any(|pair| is_peer(&pair)) {
        return false;
    }
    let others: Vec<&str> = pairs.filter(|pair| !is_peer(pair)).collect();
    // Removing a parameter leaves the URI valid.
    let Ok(uri) = Uri::try_from(format!("{}?{}", request.uri().path(), others.join("&"))) else { return false };
    *request.uri_mut() = uri;
    true
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::{Answer, Index};

    use super::*;
    use crate::testing::Tested;

    #[tokio::test(start_paused = true)]
    async fn peer_reads_are_empty_and_support_blocking() {
        let api = Tested::responding(at(4, Answer::CaRoots(None)));
        for path in ["/v1/peerings?", "/v1/health/service/web?passing&peer=far&", "/v1/catalog/connect/web?peer=far&"] {
            let got = api.get(&format!("{path}index=4&token=t")).await;
            assert_eq!((got.status, got.body.as_str(), got.header("x-consul-index")), (StatusCode::OK, "[]", "4"));
            let (credential, _, freshness) = api.fake.asked.lock().reads.remove(0);
            assert_eq!((credential.secret.as_str(), freshness.block.map(|it| it.after)), ("t", Some(Index(4))));
        }
        let got = api.get("/v1/peering/far").await;
        assert_eq!((got.status, got.body.as_str()), (StatusCode::NOT_FOUND, "Peering not found for \"far\""));
        assert_eq!(api.call("DELETE", "/v1/peering/far", "").await.status, StatusCode::OK);
    }

    #[tokio::test]
    async fn local_rows_are_never_returned_for_peer() {
        let api = Tested::responding(at(4, Answer::ServiceNodes(Vec::new())));
        for path in ["/v1/catalog/nodes?peer=far", "/v1/catalog/service/web?%70eer=far"] {
            assert_eq!(api.get(path).await.status, StatusCode::BAD_REQUEST, "{path}");
        }
        assert_eq!(api.get("/v1/catalog/service/web?peer=").await.status, StatusCode::OK);
        assert!(matches!(api.fake.asked.lock().reads[..], [(_, Query::ServiceNodes(_), _)]));
    }

    #[tokio::test]
    async fn creating_peering_suggests_wan_federation() {
        let api = Tested::responding(at(4, Answer::CaRoots(None)));
        for path in ["/v1/peering/token", "/v1/peering/establish"] {
            let got = api.call("POST", path, r#"{"PeerName":"far"}"#).await;
            assert_eq!((got.status, got.body.as_str()), (StatusCode::BAD_REQUEST, NO_PEERING));
        }
    }
}
