//! `/v1/internal/deregistered`: the deregistrations that this agent has received. A Lictor extension.
//!
//! `kubectl lictor adopt` registers Consul's services and checks here while clients already arrive. It must leave out
//! what one of them has deregistered, also if that request came first and got 404.

use axum::response::Response;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Credential, Requirement, Resource};
use parking_lot::Mutex;

use super::agent_checks::resource;
use crate::error::{HandlerResult, HttpError};
use crate::extract::Caller;

/// Only the first are kept, because an adoption reads them soon after it has started the agent or emptied the list.
const REQUESTS_MAX: usize = 4096;
/// The most that an ID and a token may take together.
const REQUEST_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Service,
    Check,
}

/// It is authorized when it is read, because the owner of an unknown ID is not known before.
#[derive(PartialEq)]
struct Request {
    kind: Kind,
    id: String,
    credential: Credential,
}

#[derive(Default)]
pub(crate) struct Deregistrations(Mutex<Vec<Request>>);

pub(super) fn record(caller: &Caller, kind: Kind, id: &str) {
    let mut requests = caller.state.deregistrations.0.lock();
    if requests.len() >= REQUESTS_MAX || id.len() + caller.credential.secret.len() > REQUEST_BYTES_MAX {
        return;
    }

    let request = Request { kind, id: id.to_owned(), credential: caller.credential.clone() };
    if !requests.contains(&request) {
        requests.push(request);
    }
}

/// `GET /v1/internal/deregistered?service-id=ID&service=NAME`, or with `check-id`: whether a client with the right to
/// deregister it has requested that. A check of the node has no `service`.
pub(crate) async fn get(caller: Caller) -> HandlerResult {
    let (kind, id) = match (caller.params.text("service-id"), caller.params.text("check-id")) {
        (Some(id), None) => (Kind::Service, id),
        (None, Some(id)) => (Kind::Check, id),
        _ => return Err(HttpError::bad_request("Set one of service-id and check-id")),
    };
    let (resource, name) = resource(&caller, caller.params.get("service").unwrap_or_default());
    let right = Requirement::write(resource, name);
    caller.require(right.clone()).await?;

    let credentials = {
        let requests = caller.state.deregistrations.0.lock();
        let matching = requests.iter().filter(|request| request.kind == kind && request.id == id);
        Vec::from_iter(matching.map(|request| request.credential.clone()))
    };

    for credential in credentials {
        match caller.state.acl.require(&credential, right.clone()).await {
            Ok(()) => return caller.json(&true),
            Err(ApiError { kind: ErrorKind::Forbidden, .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    caller.json(&false)
}

/// `DELETE /v1/internal/deregistered`: empties the list.
pub(crate) async fn clear(caller: Caller) -> HandlerResult {
    caller.require(Requirement::write(Resource::Agent, caller.state.agent.identity.node_name.as_str())).await?;
    caller.state.deregistrations.0.lock().clear();
    Ok(Response::default())
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use super::*;
    use crate::testing::Tested;

    const PATH: &str = "/v1/internal/deregistered";

    #[tokio::test]
    async fn each_kind_of_removal_is_kept_until_the_list_is_emptied() {
        let api = Tested::responding(at(1, Answer::Keys(Vec::new())));
        let is_listed = async |query: &str| api.get(&format!("{PATH}?{query}")).await.body.trim() == "true";

        for (removal, query) in [
            ("service/deregister/a", "service-id=a&service=web"),
            ("check/deregister/a", "check-id=a"),
            ("maintenance?enable=false", "check-id=_node_maintenance"),
            ("service/maintenance/a?enable=false", "check-id=_service_maintenance:a&service=web"),
        ] {
            assert!(!is_listed(query).await, "{query}");
            api.call("PUT", &format!("/v1/agent/{removal}"), "").await;
            assert!(is_listed(query).await, "{query}");
        }

        api.call("DELETE", PATH, "").await;
        api.call("PUT", "/v1/agent/maintenance?enable=true", "").await;
        assert!(!is_listed("check-id=a").await && !is_listed("check-id=_node_maintenance").await);
    }

    #[tokio::test]
    async fn list_is_bounded() {
        let api = Tested::responding(at(1, Answer::Keys(Vec::new())));
        let long = "x".repeat(REQUEST_BYTES_MAX + 1);

        for id in std::iter::once(long.clone()).chain((1..=REQUESTS_MAX + 1).map(|number| number.to_string())) {
            api.call("PUT", &format!("/v1/agent/check/deregister/{id}"), "").await;
        }

        for (id, listed) in
            [(long, "false"), (REQUESTS_MAX.to_string(), "true"), ((REQUESTS_MAX + 1).to_string(), "false")]
        {
            assert_eq!(api.get(&format!("{PATH}?check-id={id}")).await.body.trim(), listed, "{id}");
        }
    }
}
