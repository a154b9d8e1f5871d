//! `/v1/agent/checks` and `/v1/agent/check`: this agent's local health checks.

use std::collections::BTreeMap;

use axum::response::Response;
use lictor_agent_core::local::unknown_check;
use lictor_config::CheckDefinition;
use lictor_config::decode::{self, Names};
use lictor_filter::rows;
use lictor_rpc::extension::RegistrationChange;
use lictor_types::{ApiError, CheckId, CheckStatus, HealthCheck, Requirement, Resource};
use serde::Deserialize;

use super::agent_services::{find as find_service, forward, require_for_mesh_gateway, require_for_node};
use super::deregistered::{self, Kind};
use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError};
use crate::extract::{Caller, PathSuffix};
use crate::filter_params;

/// The ACL resource that guards a check, for both reads and writes.
pub(super) fn resource(caller: &Caller, service_name: &str) -> (Resource, String) {
    if service_name.is_empty() {
        (Resource::Node, caller.state.agent.identity.node_name.as_str().to_owned())
    } else {
        (Resource::Service, service_name.to_owned())
    }
}

async fn require_write(caller: &Caller, service_name: &str) -> Result<(), HttpError> {
    let (resource, name) = resource(caller, service_name);
    caller.require(Requirement::write(resource, name)).await
}

/// Requires the gateway's rule for a check that counts for a built-in mesh gateway. `service_id` is empty for a check of
/// the node.
async fn require_for_instance(caller: &Caller, service_id: &str) -> Result<(), HttpError> {
    if service_id.is_empty() {
        return require_for_node(caller).await;
    }

    let Some(instance) = find_service(caller, service_id) else { return Ok(()) };
    require_for_mesh_gateway(caller, &instance.kind, &instance.tagged_addresses).await
}

/// Requires write permission on any existing checks that `checks` would replace. `service_name` is their owner, or
/// empty for the node.
pub(crate) async fn require_replaced(
    caller: &Caller,
    service_name: &str,
    checks: &[CheckDefinition],
) -> Result<(), HttpError> {
    for check in checks {
        let Some(before) = find(caller, check.id_text()) else { continue };
        if before.service_name != service_name {
            require_write(caller, &before.service_name).await?;
        }
        require_for_instance(caller, &before.service_id).await?;
    }
    Ok(())
}

/// Requires read permission on the local targets of alias checks, because an alias exposes its target's output.
/// `instance` is the checks' owner, or empty for none. Targets on other nodes are read from the catalog with the
/// caller's token.
pub(crate) async fn require_aliased(
    caller: &Caller,
    instance: &str,
    checks: &[CheckDefinition],
) -> Result<(), HttpError> {
    let own = caller.state.agent.identity.node_name.as_str();
    for CheckDefinition { alias_node, alias_service, .. } in checks {
        let is_here = alias_node.is_empty() || alias_node.eq_ignore_ascii_case(own);
        if !is_here || (alias_node.is_empty() && alias_service.is_empty()) || alias_service == instance {
            continue;
        }
        // A service that is not registered yet has only an ID, and IDs default to the service name.
        let name = find_service(caller, alias_service).map_or_else(|| alias_service.clone(), |it| it.name.into());
        let (resource, name) = resource(caller, &name);
        caller.require(Requirement::read(resource, name)).await?;
    }
    Ok(())
}

/// `GET /v1/agent/checks`.
pub(crate) async fn list(caller: Caller) -> HandlerResult {
    let chosen = filter_params::filter(&caller.params, rows::check).await?;
    let needed = |(_, check): &(CheckId, HealthCheck)| {
        let (resource, name) = resource(&caller, &check.service_name);
        Requirement::read(resource, name)
    };
    let checks = caller.state.agent.local.checks().into_iter().collect();
    let (checks, filtered) = caller.visible(checks, needed).await?;
    filter_params::evaluate(&caller.params, || {
        let matching = checks.into_iter().filter(|(_, check)| chosen.as_ref().is_none_or(|it| it.matches(check)));
        caller.json_list(&matching.collect::<BTreeMap<_, _>>(), filtered)
    })
    .await?
}

/// `PUT /v1/agent/check/register`.
pub(crate) async fn register(caller: Caller, body: JsonBody) -> HandlerResult {
    let value = decode::parse(&body.0)?;
    let definition = CheckDefinition::parse(&value)
        .map_err(|error| ApiError::bad_request(format!("Request decode failed: {error}")))?;
    definition.validate_alone()?;
    let service_name = if definition.service_id.is_empty() {
        String::new()
    } else {
        let id = &definition.service_id;
        let absent = || ApiError::not_found(format!("ServiceID {id:?} does not exist"));
        find_service(&caller, id).ok_or_else(absent)?.name.into()
    };
    require_write(&caller, &service_name).await?;
    require_for_instance(&caller, &definition.service_id).await?;
    require_aliased(&caller, &definition.service_id, std::slice::from_ref(&definition)).await?;
    require_replaced(&caller, &service_name, std::slice::from_ref(&definition)).await?;
    caller.state.agent.local.register_check(definition, caller.credential.clone()).await?;
    Ok(Response::default())
}

fn find(caller: &Caller, id: &str) -> Option<HealthCheck> {
    caller.state.agent.local.check(&id.parse().ok()?)
}

/// Looks up a check and requires write permission on it. `is_passed` means that the caller only reports it as passing.
async fn changeable(caller: &Caller, id: &str, is_passed: bool) -> Result<CheckId, HttpError> {
    if id.is_empty() {
        return Err(HttpError::bad_request("Missing check ID"));
    }
    let check = find(caller, id).ok_or_else(|| unknown_check(id))?;
    require_write(caller, &check.service_name).await?;
    // A node's TTL check would expire, and so fail the gateway, if its script could no longer pass it.
    if !(is_passed && check.service_id.is_empty()) {
        require_for_instance(caller, &check.service_id).await?;
    }
    Ok(CheckId::try_from(id.to_owned()).map_err(|error| ApiError::bad_request(error.to_string()))?)
}

/// `PUT /v1/agent/check/deregister/ID`.
pub(crate) async fn deregister(caller: Caller, PathSuffix(id): PathSuffix) -> HandlerResult {
    deregistered::record(&caller, Kind::Check, &id);
    if find(&caller, &id).is_none() && forward(&caller, &id, RegistrationChange::DeregisterCheck).await? {
        return Ok(Response::default());
    }

    let id = changeable(&caller, &id, false).await?;
    caller.state.agent.local.deregister_check(&id).await?;
    Ok(Response::default())
}

/// `PUT /v1/agent/check/pass/ID`.
pub(crate) async fn pass(caller: Caller, PathSuffix(id): PathSuffix) -> HandlerResult {
    noted(caller, &id, CheckStatus::Passing).await
}

/// `PUT /v1/agent/check/warn/ID`.
pub(crate) async fn warn(caller: Caller, PathSuffix(id): PathSuffix) -> HandlerResult {
    noted(caller, &id, CheckStatus::Warning).await
}

/// `PUT /v1/agent/check/fail/ID`.
pub(crate) async fn fail(caller: Caller, PathSuffix(id): PathSuffix) -> HandlerResult {
    noted(caller, &id, CheckStatus::Critical).await
}

async fn noted(caller: Caller, id: &str, status: CheckStatus) -> HandlerResult {
    let note = caller.params.get("note").unwrap_or_default().to_owned();
    update_ttl(&caller, id, status, note).await
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Update {
    status: String,
    output: String,
}

/// `PUT /v1/agent/check/update/ID`.
pub(crate) async fn update(caller: Caller, PathSuffix(id): PathSuffix, body: JsonBody) -> HandlerResult {
    let Update { status, output } = decode::decode(&body.0, Names::AnyCase)?;
    let status = status.parse::<CheckStatus>().map_err(ApiError::bad_request)?;
    update_ttl(&caller, &id, status, output).await
}

async fn update_ttl(caller: &Caller, id: &str, status: CheckStatus, output: String) -> HandlerResult {
    let change = |id| RegistrationChange::UpdateCheck(id, status, output.clone());
    if find(caller, id).is_none() && forward(caller, id, change).await? {
        return Ok(Response::default());
    }

    let local = &caller.state.agent.local;
    let permitted = changeable(caller, id, status == CheckStatus::Passing).await;
    if permitted.is_err()
        && status != CheckStatus::Critical
        && let Ok(id) = id.parse()
    {
        local.note_rejected_renewal(&id);
    }

    local.set_ttl(&permitted?, status, &output).await?;
    Ok(Response::default())
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use crate::testing::Tested;

    #[tokio::test]
    async fn alias_check_requires_read_on_target() {
        let api = Tested::guarded(at(1, Answer::Keys(Vec::new())));
        let put = async |path: &str, body: &str| {
            let got = api.call("PUT", &format!("/v1/agent/{path}/register"), body).await;
            (got.status.as_u16(), got.body)
        };
        assert_eq!(put("service", r#"{"Name": "db", "ID": "db1"}"#).await.0, 200);
        api.fake.forbidden.lock().extend(["db".into(), "later".into()]);
        for (status, service) in [(403, "db1"), (403, "later"), (200, "other")] {
            let alias = format!(r#"{{"Name": "alias", "AliasService": "{service}"}}"#);
            assert_eq!(put("check", &alias).await.0, status, "{service}");
            let with_alias = format!(r#"{{"Name": "web", "Check": {alias}}}"#);
            assert_eq!(put("service", &with_alias).await.0, status, "{service}");
        }
        let remote_alias = r#"{"Name": "alias", "AliasNode": "n2", "AliasService": "db"}"#;
        assert_eq!(put("check", remote_alias).await.0, 200, "the catalog filters its own response");
        let with_proxy = r#"{"Name": "web", "ID": "web1", "Port": 80, "Connect": {"SidecarService": {}}}"#;
        assert_eq!(put("service", with_proxy).await, (200, String::new()));
    }

    #[tokio::test]
    async fn replacing_check_requires_write_on_its_owner() {
        let api = Tested::guarded(at(1, Answer::Keys(Vec::new())));
        let put = async |path: &str, body: &str| api.call("PUT", path, body).await.status.as_u16();
        assert_eq!(put("/v1/agent/service/register", r#"{"Name": "db", "Check": {"TTL": "1h"}}"#).await, 200);
        assert_eq!(put("/v1/agent/check/register", r#"{"Name": "disk", "TTL": "1h"}"#).await, 200);
        api.fake.forbidden.lock().extend(["db".into(), "n1".into()]);
        for (status, id) in [(200, "own"), (403, "service:db"), (403, "disk")] {
            let check = format!(r#"{{"CheckID": "{id}", "Name": "beat", "ServiceID": "web", "TTL": "1h"}}"#);
            let with_check = format!(r#"{{"Name": "web", "Check": {check}}}"#);
            assert_eq!(put("/v1/agent/service/register", &with_check).await, status, "{id}");
            assert_eq!(put("/v1/agent/check/register", &check).await, status, "{id}");
        }
    }

    #[tokio::test]
    async fn node_of_a_mesh_gateway_is_failed_only_with_the_gateways_right() {
        let gateway = r#"{"Name": "gw", "Kind": "mesh-gateway", "Port": 8443,
            "TaggedAddresses": {"egress": {"Address": "10.0.0.1", "Port": 8444}}}"#;
        let disk = r#"{"Name": "disk", "TTL": "1h"}"#;

        for (service, has_right, is_allowed) in
            [(gateway, false, false), (gateway, true, true), (r#"{"Name": "web"}"#, false, true)]
        {
            let api = Tested::guarded(at(1, Answer::Keys(Vec::new())));
            let put = async |path: &str, body: &str| {
                api.call("PUT", &format!("/v1/agent/{path}"), body).await.status.is_success()
            };
            assert!(put("service/register", service).await && put("check/register", disk).await);
            if !has_right {
                // The name of the `mesh` rule.
                api.fake.forbidden.lock().push(String::new());
            }

            assert!(put("check/pass/disk", "").await, "a script that reports health needs no new right");
            for (path, body) in [
                ("maintenance?enable=true", ""),
                ("maintenance?enable=false", ""),
                ("check/fail/disk", ""),
                ("check/update/disk", r#"{"Status": "critical"}"#),
                ("check/register", r#"{"Name": "other", "TTL": "1h"}"#),
                ("check/deregister/disk", ""),
            ] {
                assert_eq!(put(path, body).await, is_allowed, "{path} beside {service}");
            }
        }
    }
}
