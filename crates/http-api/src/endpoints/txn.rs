//! `/v1/txn`: atomic transactions.

use std::collections::BTreeMap;

use axum::response::Response;
use http::StatusCode;
use lictor_config::decode::{self, Names};
use lictor_rpc::datacenter::no_path;
use lictor_types::error::ErrorKind;
use lictor_types::transaction::{
    CheckOperation, KvOperation, NodeOperation, OPERATIONS_MAX, RowVerb, ServiceOperation, TransactionError,
    TransactionKvVerb, TransactionOperation, TransactionOutcome, TransactionResult,
};
use lictor_types::{
    Answer, ApiError, Command, HealthCheck, Index, Locality, Node, NodeName, NodeService, Query, Transaction, json,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::catalog::{preserve_empty_upstream_types, settle};
use super::kv::check_key_length;
use crate::body::TransactionBody;
use crate::dispatch::counted;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{ReadContext, WriteContext};
use crate::query_meta::QueryMeta;

/// One operation in the request body. The first field that is set applies.
#[derive(Deserialize, Default)]
#[serde(rename = "TxnOp", default)]
struct OperationBody {
    #[serde(rename = "KV")]
    kv: Option<KvBody>,
    #[serde(rename = "Node")]
    node: Option<NodeBody>,
    #[serde(rename = "Service")]
    service: Option<ServiceBody>,
    #[serde(rename = "Check")]
    check: Option<CheckBody>,
    #[serde(rename = "Session")]
    session: Option<SessionBody>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", rename = "TxnKVOp", default)]
struct KvBody {
    verb: String,
    key: String,
    #[serde(with = "json::base64_or_null")]
    value: Vec<u8>,
    flags: u64,
    index: u64,
    session: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", rename = "TxnNodeOp", default)]
struct NodeBody {
    verb: String,
    node: NodeJson,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", rename = "TxnNode", default)]
struct NodeJson {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    datacenter: String,
    tagged_addresses: BTreeMap<String, String>,
    meta: BTreeMap<String, String>,
    create_index: u64,
    modify_index: u64,
    locality: Option<Locality>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", rename = "TxnServiceOp", default)]
struct ServiceBody {
    verb: String,
    node: String,
    service: Value,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", rename = "TxnCheckOp", default)]
struct CheckBody {
    verb: String,
    check: Option<HealthCheck>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", rename = "TxnSessionOp", default)]
struct SessionBody {
    verb: String,
    session: SessionJson,
}

#[derive(Deserialize, Default)]
#[serde(rename = "TxnSession", default)]
struct SessionJson {
    #[serde(rename = "ID")]
    id: String,
}

/// The response body. Exactly one field is null.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Shown {
    results: Option<Vec<TransactionResult>>,
    errors: Option<Vec<TransactionError>>,
    /// Only in the response to a read-only transaction.
    #[serde(flatten)]
    meta: Option<QueryMeta>,
}

/// `PUT /v1/txn`. A read-only transaction bypasses the Raft log and honors the request's consistency mode.
pub(crate) async fn put(read_ctx: ReadContext, write_ctx: WriteContext, body: TransactionBody) -> HandlerResult {
    let bodies: Vec<OperationBody> = decode::decode(&body.0, Names::AnyCase).map_err(|error| {
        let what = error.text.trim_start_matches("Request decode failed: ");
        ApiError::bad_request(format!("Failed to parse body: {what}"))
    })?;
    if bodies.len() > OPERATIONS_MAX {
        let text = format!("Transaction contains too many operations ({} > {OPERATIONS_MAX})", bodies.len());
        return Err(ApiError::new(ErrorKind::TooLarge, text).into());
    }
    let limit = write_ctx.state.limits().value_bytes;
    for body in bodies.iter().filter_map(|body| body.kv.as_ref()) {
        if body.value.len() > limit {
            let text = format!("Value for key {:?} is too large ({} > {limit} bytes)", body.key, body.value.len());
            return Err(ApiError::new(ErrorKind::TooLarge, text).into());
        }
        check_key_length(&body.key)?;
    }
    let datacenter = write_ctx.datacenter_name();
    let (mut operations, mut errors) = (Vec::with_capacity(bodies.len()), Vec::new());
    for (at, body) in bodies.into_iter().enumerate() {
        match operation(body, datacenter)? {
            Ok(operation) => operations.push(operation),
            Err(what) => errors.push(TransactionError { op_index: at as u64, what }),
        }
    }
    if !errors.is_empty() {
        return shown(&write_ctx, TransactionOutcome { results: Vec::new(), errors }, None);
    }
    if operations.iter().all(TransactionOperation::is_read) {
        let (meta, Answer::Transaction(outcome)) = read_ctx.read_now(Query::Transaction(operations)).await? else {
            return unexpected();
        };
        let response = shown(&write_ctx, outcome, Some(QueryMeta::of_transaction(&meta)))?;
        return counted(meta.onto_without_index(response)).await;
    }
    let outcome = write_ctx.transact(Command::Transaction(Transaction::new(operations))).await?;
    shown(&write_ctx, outcome, None)
}

fn shown(
    write_ctx: &WriteContext,
    outcome: TransactionOutcome,
    meta: Option<QueryMeta>,
) -> Result<Response, HttpError> {
    let TransactionOutcome { results, errors } = outcome;
    if errors.is_empty() {
        write_ctx.json_with(StatusCode::OK, &Shown { results: Some(results), errors: None, meta })
    } else {
        write_ctx.json_with(StatusCode::CONFLICT, &Shown { results: None, errors: Some(errors), meta })
    }
}

/// Converts one operation. The inner error is reported in the response's `Errors` list.
fn operation(body: OperationBody, datacenter: &str) -> Result<Result<TransactionOperation, String>, ApiError> {
    match body {
        OperationBody { kv: Some(it), .. } => Ok(kv(it)),
        OperationBody { node: Some(it), .. } => Ok(node(it, datacenter)),
        OperationBody { service: Some(it), .. } => service(it),
        OperationBody { check: Some(it), .. } => Ok(check(it)),
        OperationBody { session: Some(it), .. } => Ok(session(it)),
        _ => Ok(Err("unknown operation type".into())),
    }
}

fn kv(it: KvBody) -> Result<TransactionOperation, String> {
    let verb = TransactionKvVerb::from_word(&it.verb).ok_or_else(|| format!("unknown KV verb {:?}", it.verb))?;
    let KvBody { verb: _, key, value, flags, index, session } = it;
    if key.is_empty() && verb != TransactionKvVerb::DeleteTree {
        return Err("Must provide key".into());
    }
    Ok(TransactionOperation::Kv(KvOperation { verb, key, value, flags, index: Index(index), session }))
}

fn catalog_verb(noun: &str, verb_name: &str) -> Result<RowVerb, String> {
    RowVerb::from_word(verb_name).ok_or_else(|| format!("unknown {noun} verb {verb_name:?}"))
}

fn node_name(text: &str) -> Result<NodeName, String> {
    if text.is_empty() { Err("Must provide node".into()) } else { text.parse().map_err(|error| format!("{error}")) }
}

fn node(it: NodeBody, datacenter: &str) -> Result<TransactionOperation, String> {
    let verb = catalog_verb("Node", &it.verb)?;
    let NodeJson {
        id,
        node,
        address,
        datacenter: named,
        tagged_addresses,
        meta,
        create_index: _,
        modify_index,
        locality,
    } = it.node;
    if !named.is_empty() && !named.eq_ignore_ascii_case(datacenter) {
        return Err(no_path().text);
    }
    // A `get` may identify the node by ID alone.
    let name = if node.is_empty() && verb == RowVerb::Get { node_name(&id)? } else { node_name(&node)? };
    let node = Node {
        id,
        name,
        address,
        datacenter: datacenter.into(),
        tagged_addresses,
        meta,
        create_index: Index(0),
        modify_index: Index(modify_index),
        locality,
    };
    Ok(TransactionOperation::Node(NodeOperation { verb, node }))
}

fn service(it: ServiceBody) -> Result<Result<TransactionOperation, String>, ApiError> {
    let verb = match catalog_verb("Service", &it.verb) {
        Ok(verb) => verb,
        Err(what) => return Ok(Err(what)),
    };
    let node = match node_name(&it.node) {
        Ok(node) => node,
        Err(what) => return Ok(Err(what)),
    };
    let mut row = it.service;
    preserve_empty_upstream_types(&mut row);
    let id = decode::text_field(&row, "ID").to_owned();
    if decode::text_field(&row, "Service").is_empty() {
        // Reads and deletes identify the service by ID and ignore the name.
        if matches!(verb, RowVerb::Set | RowVerb::Cas) || id.is_empty() {
            return Ok(Err("Must provide service name (Service.Service) when service ID is provided".into()));
        }
        if let Some(object) = row.as_object_mut() {
            object.retain(|key, _| !key.eq_ignore_ascii_case("Service"));
            object.insert("Service".into(), Value::String(id));
        }
    }
    let mut service: NodeService = decode::from_value(row, Names::AnyCase).map_err(|error| {
        let what = error.text.trim_start_matches("Request decode failed: ");
        ApiError::bad_request(format!("Failed to parse body: {what}"))
    })?;
    if matches!(verb, RowVerb::Set | RowVerb::Cas)
        && let Err(what) = settle(&node, &mut service)
    {
        return Ok(Err(what));
    }
    Ok(Ok(TransactionOperation::Service(Box::new(ServiceOperation { verb, node, service }))))
}

fn check(it: CheckBody) -> Result<TransactionOperation, String> {
    let verb = catalog_verb("Check", &it.verb)?;
    let mut check = it.check.ok_or("unknown operation type")?;
    let node = check.node.clone().ok_or("Must provide node")?;
    check.fill_kind();
    if check.check_id.is_none() {
        check.check_id = check.name.parse().ok();
    }
    Ok(TransactionOperation::Check(Box::new(CheckOperation { verb, node, check })))
}

fn session(it: SessionBody) -> Result<TransactionOperation, String> {
    match it.verb.as_str() {
        "delete" => Ok(TransactionOperation::SessionDelete(it.session.id)),
        other => Err(format!("unknown Session verb {other:?}")),
    }
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::service::Weights;
    use serde_json::json;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn oversized_or_malformed_body_gets_consul_error() {
        let limits = "limits { kv_max_value_size = 10 txn_max_req_len = 200 }";
        let api = Tested::configured(at(1, Answer::Keys(Vec::new())), limits);
        let too_long = "Request body(201 bytes) too large, max size: 200 bytes. See \
                        https://developer.hashicorp.com/docs/agent/config/config-files#txn_max_req_len.";
        for (body, status, message) in [
            (
                r#"[{"KV":{"Verb":"set","Key":"a","Value":"eHh4eHh4eHh4eHg="}}]"#.to_owned(),
                413,
                "Value for key \"a\" is too large (11 > 10 bytes)",
            ),
            (" ".repeat(201), 413, too_long),
            ("{".into(), 400, "Failed to parse body: EOF while parsing an object at line 1 column 1"),
        ] {
            let got = api.call("PUT", "/v1/txn", &body).await;
            assert_eq!((got.status.as_u16(), got.body.as_str()), (status, message), "{body}");
        }
        assert!(api.fake.asked.lock().writes.is_empty());
    }

    #[tokio::test]
    async fn invalid_operation_gets_consul_error() {
        let api = Tested::responding(at(1, Answer::Keys(Vec::new())));
        for (operation, what) in [
            (json!({"KV": {"Verb": "get-tree"}}), "Must provide key"),
            (json!({"KV": {"Verb": "set", "Value": "MQ=="}}), "Must provide key"),
            (json!({"KV": {"Verb": "dance", "Key": "a"}}), "unknown KV verb \"dance\""),
            (json!({"Node": {"Verb": "dance", "Node": {"Node": "n1"}}}), "unknown Node verb \"dance\""),
            (json!({"Service": {"Verb": "dance", "Node": "n1"}}), "unknown Service verb \"dance\""),
            (json!({"Check": {"Verb": "dance", "Check": {"Node": "n1"}}}), "unknown Check verb \"dance\""),
            (json!({"Session": {"Verb": "get"}}), "unknown Session verb \"get\""),
        ] {
            let refused = api.call("PUT", "/v1/txn", &json!([operation]).to_string()).await;
            let body: Value = serde_json::from_str(&refused.body).unwrap();
            let expected = json!({"Results": null, "Errors": [{"OpIndex": 0, "What": what}]});
            assert_eq!((refused.status, body), (StatusCode::CONFLICT, expected));
        }
        assert!(api.fake.asked.lock().reads.is_empty());
    }

    #[tokio::test]
    async fn register_and_txn_both_reject_invalid_instance() {
        let api = Tested::responding(at(1, Answer::Keys(Vec::new())));
        for (service, text) in [
            (r#"{"Service":"web","Address":"0.0.0.0"}"#, "Invalid service address"),
            (r#"{"Service":"web","PeerName":"east"}"#, "cannot register requests with PeerName in them"),
            (
                r#"{"ID":"web1","Service":"web","Meta":{"a b":"c"}}"#,
                "Invalid Service Meta for node n1 and serviceID web1: Couldn't load metadata pair ('a b', 'c'): Key contains \
                 invalid characters",
            ),
            (
                r#"{"Service":"p","Kind":"connect-proxy","Proxy":{"DestinationServiceName":"web"}}"#,
                "Port or SocketPath must be set for a connect-proxy",
            ),
        ] {
            let registration = format!(r#"{{"Node":"n1","Address":"10.0.0.1","Service":{service}}}"#);
            let refused = api.call("PUT", "/v1/catalog/register", &registration).await;
            assert_eq!((refused.status.as_u16(), refused.body.as_str()), (500, text));
            let operation = format!(r#"[{{"Service":{{"Verb":"set","Node":"n1","Service":{service}}}}}]"#);
            let refused = api.call("PUT", "/v1/txn", &operation).await;
            let error = format!(r#"{{"OpIndex":0,"What":"{text}"}}"#);
            assert!(refused.status == StatusCode::CONFLICT && refused.body.contains(&error), "{}", refused.body);
        }
        assert!(api.fake.asked.lock().writes.is_empty());
    }

    #[tokio::test]
    async fn zero_weights_become_defaults() {
        let api = Tested::responding(at(1, Answer::Keys(Vec::new())));
        let service = r#"{"Service":"web","Weights":{"Passing":0,"Warning":0}}"#;
        api.call("PUT", "/v1/catalog/register", &format!(r#"{{"Node":"n1","Address":"a","Service":{service}}}"#)).await;
        api.call("PUT", "/v1/txn", &format!(r#"[{{"Service":{{"Verb":"set","Node":"n1","Service":{service}}}}}]"#))
            .await;
        let weights = |command: &Command| match command {
            Command::Register(it) => it.service.as_ref().map(|service| service.weights),
            Command::Transaction(it) => it.operations.iter().find_map(|operation| match operation {
                TransactionOperation::Service(it) => Some(it.service.weights),
                _ => None,
            }),
            _ => None,
        };
        let written: Vec<_> = api.fake.asked.lock().writes.iter().map(|(_, command)| weights(command)).collect();
        assert_eq!(written, [Some(Weights::default()); 2]);
    }
}
