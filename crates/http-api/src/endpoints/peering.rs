//! `/v1/peering`, `/v1/peerings` and `/v1/imported-services`.

use std::collections::BTreeMap;

use axum::response::Response;
use http::StatusCode;
use lictor_config::decode::{self, Names};
use lictor_peering::names::DEFAULT;
use lictor_peering::token::check_partition;
use lictor_peering::{Dialing, PeeringCommand, PeeringStatus, Verb};
use lictor_rpc::extension::{self, ExtendedAnswer, ExtendedCommand, ExtendedOutcome, ExtendedQuery};
use lictor_types::{Credential, Timestamp, json};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, text, unexpected};
use crate::extract::{Meta, PathSuffix, ReadContext, WriteContext};

/// The body of both requests that create a peering.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Creation {
    peer_name: String,
    partition: String,
    #[serde(deserialize_with = "json::null_is_default")]
    meta: BTreeMap<String, String>,
    #[serde(deserialize_with = "json::null_is_default")]
    server_external_addresses: Vec<String>,
    peering_token: String,
}

impl Creation {
    fn of(body: &JsonBody, purpose: &str) -> Result<Self, HttpError> {
        let creation: Self = decode::decode(&body.0, Names::SnakeToo)?;
        if creation.peer_name.is_empty() {
            return Err(HttpError::bad_request(format!("PeerName is required in the payload when {purpose}.")));
        }
        check_partition(&creation.partition).map_err(HttpError::bad_request)?;
        Ok(creation)
    }
}

async fn execute(ctx: &WriteContext, command: PeeringCommand) -> Result<ExtendedOutcome, HttpError> {
    let is_deletion = command.verb == Verb::Delete;
    match ctx.datacenter().execute(&ctx.credential, ExtendedCommand::Peering(command)).await {
        // Such servers have no peering to delete.
        Err(error) if error == extension::unsupported() && is_deletion => Ok(ExtendedOutcome::Done),
        Err(error) if error == extension::unsupported() => Err(HttpError::bad_request(error.text)),
        outcome => Ok(outcome?),
    }
}

/// `POST /v1/peering/token`.
pub(crate) async fn generate_token(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let Creation { peer_name: name, meta, server_external_addresses, .. } =
        Creation::of(&body, "generating a new peering token")?;
    let command = PeeringCommand { name, meta, verb: Verb::GenerateToken(server_external_addresses) };
    let ExtendedOutcome::Secret(token) = execute(&ctx, command).await? else { return unexpected() };
    ctx.json(&json!({"PeeringToken": token.secret}))
}

/// `POST /v1/peering/establish`.
pub(crate) async fn establish(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let Creation { peer_name: name, meta, peering_token, .. } = Creation::of(&body, "establishing a peering")?;
    if peering_token.is_empty() {
        return Err(HttpError::bad_request("PeeringToken is required in the payload when establishing a peering."));
    }
    execute(&ctx, PeeringCommand { name, meta, verb: Verb::Establish(Credential::new(peering_token)) }).await?;
    ctx.json(&json!({}))
}

/// `DELETE /v1/peering/NAME`.
pub(crate) async fn delete(ctx: WriteContext, PathSuffix(name): PathSuffix) -> HandlerResult {
    if name.is_empty() {
        return Err(HttpError::bad_request("Must specify a name to delete."));
    }
    execute(&ctx, PeeringCommand { name, meta: BTreeMap::new(), verb: Verb::Delete }).await?;
    Ok(Response::default())
}

async fn statuses(ctx: &ReadContext, name: Option<String>) -> Result<(Meta, Vec<PeeringStatus>), HttpError> {
    match ctx.inquire(ExtendedQuery::Peerings(name)).await? {
        (meta, Some(ExtendedAnswer::Peerings(statuses))) => Ok((meta, statuses)),
        (meta, None) => Ok((meta, Vec::new())),
        _ => unexpected(),
    }
}

/// `GET /v1/peerings`.
pub(crate) async fn list(ctx: ReadContext) -> HandlerResult {
    let (meta, statuses) = statuses(&ctx, None).await?;
    ctx.respond(meta, &statuses.iter().map(shown).collect::<Vec<_>>())
}

/// `GET /v1/peering/NAME`.
pub(crate) async fn get(ctx: ReadContext, PathSuffix(name): PathSuffix) -> HandlerResult {
    if name.is_empty() {
        return Err(HttpError::bad_request("Must specify a name to fetch."));
    }
    let (meta, statuses) = statuses(&ctx, Some(name.clone())).await?;
    match statuses.first() {
        Some(status) => ctx.respond(meta, &shown(status)),
        None => Ok(meta.onto(text(StatusCode::NOT_FOUND, format!("Peering not found for {name:?}")))),
    }
}

/// `GET /v1/imported-services`.
pub(crate) async fn imported(ctx: ReadContext) -> HandlerResult {
    let (meta, statuses) = statuses(&ctx, None).await?;
    let services = statuses.iter().flat_map(|status| {
        status.imported.iter().map(|service| json!({"Service": service, "SourcePeer": status.peering.name}))
    });
    ctx.respond(meta, &services.collect::<Vec<_>>())
}

/// Consul's JSON, and `LastError`. As there, an empty list is `null` and an unset field is left out.
fn shown(PeeringStatus { peering, imported, exported, stream }: &PeeringStatus) -> Value {
    let time = |time: Option<Timestamp>| time.map(Timestamp::to_rfc3339);
    let dialing = peering.dialing.as_ref();
    let partition = if peering.remote_datacenter.is_empty() { "" } else { DEFAULT };
    let roots = dialing.map(|dialing| &dialing.roots).or(peering.bundle.as_ref().map(|bundle| &bundle.roots));
    let roots = roots.map(|roots| Vec::from_iter(roots.iter().filter(|pem| !Dialing::is_server_key(pem))));

    let mut shown = json!({
        "ID": peering.id,
        "Name": peering.name,
        "DeletedAt": time(peering.deleted_at),
        "Meta": Some(&peering.meta).filter(|it| !it.is_empty()),
        "State": peering.state,
        "LastError": Some(&stream.last_error).filter(|it| !it.is_empty()),
        "PeerID": dialing.map(|it| &it.peer_id),
        "PeerCAPems": roots,
        "PeerServerName": dialing.map(|it| &it.server_name),
        "PeerServerAddresses": dialing.map(|it| &it.addresses),
        "StreamStatus": {
            "ImportedServices": Some(imported).filter(|it| !it.is_empty()),
            "ExportedServices": Some(exported).filter(|it| !it.is_empty()),
            "LastHeartbeat": time(stream.last_heartbeat),
            "LastReceive": time(stream.last_receive),
            "LastSend": time(stream.last_send),
        },
        "CreateIndex": peering.create_index,
        "ModifyIndex": peering.modify_index,
        "Remote": {"Partition": partition, "Datacenter": peering.remote_datacenter},
    });
    if let Some(fields) = shown.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    shown
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::{Answer, Index, Query};

    use super::*;
    use crate::testing::Tested;

    #[tokio::test(start_paused = true)]
    async fn peer_reads_from_released_servers_are_empty_and_support_blocking() {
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
        for path in ["/v1/health/state/any?peer=far", "/v1/kv/a?%70eer=far"] {
            assert_eq!(api.get(path).await.status, StatusCode::BAD_REQUEST, "{path}");
        }
        assert_eq!(api.get("/v1/catalog/service/web?peer=").await.status, StatusCode::OK);
        assert!(matches!(api.fake.asked.lock().reads[..], [(_, Query::ServiceNodes(_), _)]));
    }

    #[tokio::test]
    async fn creating_peering_on_released_servers_names_the_release() {
        let api = Tested::responding(at(4, Answer::CaRoots(None)));
        for path in ["/v1/peering/token", "/v1/peering/establish"] {
            let got = api.call("POST", path, r#"{"PeerName":"far","PeeringToken":"t"}"#).await;
            assert_eq!((got.status, got.body), (StatusCode::BAD_REQUEST, extension::unsupported().text));
        }
    }
}
