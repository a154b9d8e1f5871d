//! `/v1/operator/service-claims`: which Kubernetes namespace each service name belongs to. A Lictor extension.

use lictor_types::ApiError;
use lictor_types::rpc::{Operation, Report};
use serde::Serialize;

use crate::error::{HandlerResult, unexpected};
use crate::extract::{PathSuffix, ReadContext, WriteContext};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ClaimJson<'a> {
    service: &'a str,
    namespace: &'a str,
}

/// `GET /v1/operator/service-claims`: all claims, by service name.
pub(crate) async fn list(ctx: ReadContext) -> HandlerResult {
    let Report::ServiceClaims(claims) = ctx.operate(Operation::ServiceClaims).await? else { return unexpected() };
    let entries = claims.iter().map(|claim| ClaimJson { service: &claim.service, namespace: &claim.namespace });
    ctx.json(&entries.collect::<Vec<_>>())
}

/// `DELETE /v1/operator/service-claims/SERVICE`: releases a name; with `owner`, only if that namespace has it.
pub(crate) async fn release(ctx: WriteContext, PathSuffix(service): PathSuffix) -> HandlerResult {
    if service.is_empty() {
        return Err(ApiError::bad_request("Missing service name").into());
    }
    let owner = ctx.params.all("owner").next().map(str::to_owned);
    match ctx.operate(Operation::ReleaseService(service, owner)).await? {
        Report::Done => Ok(http::Response::default()),
        _ => unexpected(),
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn service_claims_are_listed_and_released() {
        const PATH: &str = "/v1/operator/service-claims";
        let api = Tested::responding(at(5, Answer::KvEntry(None)));
        assert_eq!(api.get(PATH).await.body, r#"[{"Service":"web","Namespace":"shop"}]"#);
        assert_eq!(api.call("DELETE", &format!("{PATH}/"), "").await.status, StatusCode::BAD_REQUEST);
        assert_eq!(api.call("DELETE", &format!("{PATH}/web?owner=shop"), "").await.status, StatusCode::OK);
        let operations = api.fake.asked.lock().operations.clone();
        assert_eq!(operations.last().unwrap().1, Operation::ReleaseService("web".into(), Some("shop".into())));
    }
}
