//! `/v1/session`: sessions, which hold locks.

use std::time::Duration;

use axum::response::Response;
use lictor_config::decode;
use lictor_types::check::SERF_HEALTH;
use lictor_types::rpc::{Operation, Report};
use lictor_types::session::{LOCK_DELAY_DEFAULT, ServiceCheck, SessionBehavior, SessionDestroy};
use lictor_types::{Answer, ApiError, Command, Index, NodeName, Query, Session, duration};
use serde_json::Value;

use super::catalog::node_in_path;
use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{PathSuffix, ReadContext, WriteContext};

/// A numeric lock delay below this is in seconds, otherwise in nanoseconds, as in Consul.
const LOCK_DELAY_SECONDS_BELOW: f64 = 1000.0;

/// `PUT /v1/session/create`.
pub(crate) async fn create(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let value = if body.0.is_empty() { Value::Null } else { decode::parse(&body.0)? };
    let ctx = ctx.toward(text(&value, "Datacenter")?.unwrap_or_default())?;
    let agent = &ctx.state.agent;
    let session = session_of(&value, agent.rng.uuid(), &agent.identity.node_name)?;
    // A client agent's node exists only in its own datacenter.
    if !agent.identity.server
        && session.node == agent.identity.node_name
        && ctx.datacenter_name() != agent.identity.datacenter
    {
        return Err(ApiError::failed("cross datacenter lock must be created at server agent").into());
    }
    let created = [("ID", session.id.clone())];
    ctx.write(Command::SessionCreate(session)).await?;
    ctx.json(&std::collections::BTreeMap::from(created))
}

/// Parses a session from the request body. Like Consul, this endpoint alone ignores unknown fields.
fn session_of(body: &Value, id: String, this_node: &NodeName) -> Result<Session, ApiError> {
    if !(body.is_object() || body.is_null()) {
        return Err(ApiError::bad_request("Request decode failed: an object is needed"));
    }
    let node = match text(body, "Node")? {
        Some("") => return Err(ApiError::failed("Must provide Node")),
        Some(name) => name.parse().map_err(|error| wrong("Node", &error))?,
        None => this_node.clone(),
    };
    let behavior = match text(body, "Behavior")?.unwrap_or_default() {
        "" | "release" => SessionBehavior::Release,
        "delete" => SessionBehavior::Delete,
        other => return Err(ApiError::failed(format!("Invalid Behavior setting '{other}'"))),
    };
    Ok(Session {
        id,
        name: text(body, "Name")?.unwrap_or_default().into(),
        node,
        lock_delay: lock_delay(body)?.as_nanos() as u64,
        behavior,
        ttl: text(body, "TTL")?.unwrap_or_default().into(),
        node_checks: node_checks(body)?,
        service_checks: service_checks(body)?,
        create_index: Index(0),
        modify_index: Index(0),
    })
}

fn wrong(field: &str, what: &dyn std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("Request decode failed: {field}: {what}"))
}

/// Looks up a field case-insensitively, treating null as absent.
fn given<'a>(body: &'a Value, name: &str) -> Option<&'a Value> {
    decode::field(body, name).filter(|value| !value.is_null())
}

fn text<'a>(body: &'a Value, name: &str) -> Result<Option<&'a str>, ApiError> {
    match given(body, name) {
        None => Ok(None),
        Some(Value::String(text)) => Ok(Some(text)),
        Some(other) => Err(wrong(name, &format_args!("a string is needed, not {other}"))),
    }
}

fn list<'a>(body: &'a Value, name: &str) -> Result<Option<&'a [Value]>, ApiError> {
    match given(body, name) {
        None => Ok(None),
        Some(Value::Array(items)) => Ok(Some(items)),
        Some(other) => Err(wrong(name, &format_args!("a list is needed, not {other}"))),
    }
}

fn lock_delay(body: &Value) -> Result<Duration, ApiError> {
    match given(body, "LockDelay") {
        None => Ok(LOCK_DELAY_DEFAULT),
        Some(Value::String(text)) => duration::parse(text)
            .map_err(|_| ApiError::bad_request(format!("Request decode failed: time: invalid duration {text:?}"))),
        Some(Value::Number(number)) => match number.as_f64().unwrap_or_default() {
            number if number < 0.0 => Err(wrong("LockDelay", &"must not be negative")),
            number if number < LOCK_DELAY_SECONDS_BELOW => Ok(Duration::from_secs_f64(number)),
            number => Ok(Duration::from_nanos(number as u64)),
        },
        Some(other) => Err(wrong("LockDelay", &format_args!("a duration or a number is needed, not {other}"))),
    }
}

/// Merges `NodeChecks` with the legacy `Checks`. Without `NodeChecks`, `serfHealth` is included if `Checks` is absent
/// or non-empty. An empty or null list requests a session that no check invalidates.
fn node_checks(body: &Value) -> Result<Vec<String>, ApiError> {
    let is_set = |name| decode::field(body, name).is_some();
    let older = list(body, "Checks")?.unwrap_or_default();
    let mut checks: Vec<String> = Vec::new();
    if !is_set("NodeChecks") && (!is_set("Checks") || !older.is_empty()) {
        checks.push(SERF_HEALTH.into());
    }
    for item in list(body, "NodeChecks")?.unwrap_or_default().iter().chain(older) {
        let check = item.as_str().ok_or_else(|| wrong("NodeChecks", &"a list of check ids is needed"))?;
        if !checks.iter().any(|existing| existing == check) {
            checks.push(check.into());
        }
    }
    Ok(checks)
}

fn service_checks(body: &Value) -> Result<Vec<ServiceCheck>, ApiError> {
    let items = list(body, "ServiceChecks")?.unwrap_or_default();
    let check = |item: &Value| match decode::text_field(item, "ID") {
        "" => Err(wrong("ServiceChecks", &"each needs an ID")),
        id => Ok(ServiceCheck { id: id.into(), namespace: String::new() }),
    };
    items.iter().map(check).collect()
}

fn id_in_path(id: String) -> Result<String, ApiError> {
    if id.is_empty() { Err(ApiError::bad_request("Missing session")) } else { Ok(id) }
}

/// `PUT /v1/session/destroy/ID`: `true`, even if the session does not exist.
pub(crate) async fn destroy(ctx: WriteContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    let id = id_in_path(id)?;
    let applied = ctx.write(Command::SessionDestroy(SessionDestroy { id, authorized_node: None })).await?;
    ctx.json(&applied)
}

/// `PUT /v1/session/renew/ID`: the session, in a list.
pub(crate) async fn renew(ctx: WriteContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    let id = id_in_path(id)?;
    match ctx.operate(Operation::RenewSession(id.clone())).await? {
        Report::Session(Some(session)) => ctx.json(&[session]),
        Report::Session(None) => Err(ApiError::not_found(format!("Session id '{id}' not found")).into()),
        _ => unexpected(),
    }
}

/// `GET /v1/session/info/ID`: a list, empty when there is none.
pub(crate) async fn info(ctx: ReadContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    let id = id_in_path(id)?;
    sessions(&ctx, Query::Session(id)).await
}

/// `GET /v1/session/node/NODE`.
pub(crate) async fn node(ctx: ReadContext, PathSuffix(node): PathSuffix) -> HandlerResult {
    sessions(&ctx, Query::NodeSessions(node_in_path(node)?)).await
}

/// `GET /v1/session/list`.
pub(crate) async fn list_all(ctx: ReadContext) -> HandlerResult {
    sessions(&ctx, Query::Sessions).await
}

async fn sessions(ctx: &ReadContext, query: Query) -> Result<Response, HttpError> {
    let (meta, Answer::Sessions(sessions)) = ctx.read(query).await? else { return unexpected() };
    ctx.respond(meta, &sessions)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of(body: Value) -> Result<Session, String> {
        session_of(&body, "id".into(), &"n1".parse().unwrap()).map_err(|error| error.text)
    }

    #[test]
    fn empty_body_gets_consul_defaults() {
        for body in [Value::Null, json!({}), json!({"Unknown": 1, "TTL": null})] {
            let session = of(body).unwrap();
            assert_eq!((session.node.as_str(), session.lock_delay), ("n1", 15_000_000_000));
            assert_eq!(
                (session.node_checks, session.behavior),
                (vec!["serfHealth".to_owned()], SessionBehavior::Release)
            );
        }
    }

    #[test]
    fn lock_delay_accepts_duration_seconds_or_nanoseconds() {
        for (delay, nanos) in [
            (json!("90s"), 90_000_000_000),
            (json!(30), 30_000_000_000),
            (json!(1.5), 1_500_000_000),
            (json!(1000), 1000),
            (json!(15_000_000_000_u64), 15_000_000_000),
            (json!(0), 0),
        ] {
            assert_eq!(of(json!({"LockDelay": delay})).unwrap().lock_delay, nanos, "{delay}");
        }
        assert!(
            of(json!({"LockDelay": "soon"})).unwrap_err().starts_with("Request decode failed: time: invalid duration")
        );
        assert!(of(json!({"LockDelay": -1})).is_err());
    }

    #[test]
    fn checks_and_node_checks_are_merged() {
        let checks = |body| of(body).unwrap().node_checks;
        for none in
            [json!({"NodeChecks": []}), json!({"NodeChecks": null}), json!({"Checks": []}), json!({"Checks": null})]
        {
            assert_eq!(checks(none), Vec::<String>::new());
        }
        assert_eq!(checks(json!({"checks": ["a"]})), ["serfHealth", "a"]);
        assert_eq!(checks(json!({"NodeChecks": ["b"], "Checks": ["a", "b"]})), ["b", "a"]);
        let session = of(json!({"ServiceChecks": [{"ID": "service:web"}]})).unwrap();
        assert_eq!(
            (session.service_checks[0].id.as_str(), session.node_checks[0].as_str()),
            ("service:web", "serfHealth")
        );
        assert_eq!(of(json!({"Behavior": "keep"})).unwrap_err(), "Invalid Behavior setting 'keep'");
    }

    #[test]
    fn non_object_body_is_rejected() {
        for body in [json!([{"TTL": "10s"}]), json!("TTL"), json!(10), json!(false)] {
            assert_eq!(of(body).unwrap_err(), "Request decode failed: an object is needed");
        }
    }
}
