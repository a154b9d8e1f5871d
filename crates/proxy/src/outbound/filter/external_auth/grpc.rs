//! The method `Check` of Envoy's `envoy.service.auth.v3.Authorization`, with the fields that the proxy uses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::UNIX_EPOCH;

use bytes::{BufMut, Bytes};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, HeaderMap, HeaderName, HeaderValue, TE};
use hyper::{Method, StatusCode, Uri, Version};
use prost::Message;

use super::decision::{Allowance, Decision, Denial};
use crate::head::Head;
use crate::http::exchange::Exchange;
use crate::http::message::{self, Principal, REQUEST_ID};
use crate::http::response::HeaderAction;

const PATH: &str = "/envoy.service.auth.v3.Authorization/Check";
/// The most headers in a decision.
const HEADERS_MAX: usize = 256;

#[derive(Message)]
struct CheckRequest {
    #[prost(message, optional, tag = "1")]
    attributes: Option<AttributeContext>,
}

#[derive(Message)]
struct AttributeContext {
    #[prost(message, optional, tag = "1")]
    source: Option<Peer>,
    #[prost(message, optional, tag = "2")]
    destination: Option<Peer>,
    #[prost(message, optional, tag = "4")]
    request: Option<RequestAttributes>,
}

#[derive(Message)]
struct Peer {
    #[prost(message, optional, tag = "1")]
    address: Option<Address>,
    #[prost(string, tag = "4")]
    principal: String,
}

#[derive(Message)]
struct Address {
    #[prost(message, optional, tag = "1")]
    socket_address: Option<SocketAddress>,
}

#[derive(Message)]
struct SocketAddress {
    #[prost(string, tag = "2")]
    address: String,
    #[prost(uint32, tag = "3")]
    port_value: u32,
}

#[derive(Message)]
struct Timestamp {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(uint32, tag = "2")]
    nanos: u32,
}

#[derive(Message)]
struct RequestAttributes {
    #[prost(message, optional, tag = "1")]
    time: Option<Timestamp>,
    #[prost(message, optional, tag = "2")]
    http: Option<HttpRequest>,
}

#[derive(Message)]
struct HttpRequest {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    method: String,
    #[prost(btree_map = "string, string", tag = "3")]
    headers: BTreeMap<String, String>,
    /// With the query.
    #[prost(string, tag = "4")]
    path: String,
    #[prost(string, tag = "5")]
    host: String,
    #[prost(string, tag = "6")]
    scheme: String,
    /// -1 if unknown.
    #[prost(int64, tag = "9")]
    size: i64,
    #[prost(string, tag = "10")]
    protocol: String,
    #[prost(string, tag = "11")]
    body: String,
    /// Instead of `body`, which must be UTF-8.
    #[prost(bytes = "vec", tag = "12")]
    raw_body: Vec<u8>,
}

#[derive(Message)]
struct CheckResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<Status>,
    #[prost(message, optional, tag = "2")]
    denied_response: Option<DeniedResponse>,
    #[prost(message, optional, tag = "3")]
    ok_response: Option<OkResponse>,
}

/// Both `google.rpc.Status` and Envoy's `HttpStatus`.
#[derive(Message)]
struct Status {
    #[prost(int32, tag = "1")]
    code: i32,
}

#[derive(Message)]
struct DeniedResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<Status>,
    #[prost(message, repeated, tag = "2")]
    headers: Vec<HeaderOption>,
    #[prost(string, tag = "3")]
    body: String,
}

#[derive(Message)]
struct OkResponse {
    #[prost(message, repeated, tag = "2")]
    headers: Vec<HeaderOption>,
    #[prost(string, repeated, tag = "5")]
    headers_to_remove: Vec<String>,
    #[prost(message, repeated, tag = "6")]
    response_headers_to_add: Vec<HeaderOption>,
    #[prost(message, repeated, tag = "7")]
    query_parameters_to_set: Vec<Parameter>,
    #[prost(string, repeated, tag = "8")]
    query_parameters_to_remove: Vec<String>,
}

#[derive(Message)]
struct Parameter {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
struct HeaderOption {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    /// A `google.protobuf.BoolValue`.
    #[prost(message, optional, tag = "2")]
    append: Option<bool>,
    /// Counts only in a response, and without `append`.
    #[prost(int32, tag = "3")]
    append_action: i32,
}

#[derive(Message)]
struct Header {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
    #[prost(bytes = "vec", tag = "3")]
    raw_value: Vec<u8>,
}

/// The call that describes `head` with `body`, and with the headers in `listed`, or all if it is empty.
pub(super) fn request(exchange: &Exchange, head: &Head, listed: &[HeaderName], body: Bytes) -> (Head, Bytes) {
    let (client, address) = (&exchange.client, message::client_address(&exchange.head, &exchange.client));
    // Behind a trusted proxy, the client's port is unknown.
    let port = if address == client.remote.ip().to_canonical() { client.remote.port() } else { 0 };
    let principal = exchange.head.extensions.get().map(|Principal(name)| name.to_string()).unwrap_or_default();
    let now = client.clock.now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let time = Some(Timestamp { seconds: now.as_secs(), nanos: now.subsec_nanos() });
    let attributes = AttributeContext {
        source: Some(Peer { principal, ..peer(address, port) }),
        destination: Some(peer(client.local.ip().to_canonical(), client.local.port())),
        request: Some(RequestAttributes {
            time,
            http: Some(describe(head, message::scheme(&exchange.head), listed, body)),
        }),
    };
    let check = CheckRequest { attributes: Some(attributes) }.encode_to_vec();
    // Not compressed.
    let mut frame = vec![0];
    frame.put_u32(check.len() as u32);
    frame.extend(check);
    let mut call =
        Head { method: Method::POST, uri: Uri::from_static(PATH), version: Version::HTTP_2, ..Head::default() };
    call.headers.insert(HOST, HeaderValue::from_static("ext-authz"));
    call.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    call.headers.insert(TE, HeaderValue::from_static("trailers"));
    (call, frame.into())
}

/// Reads the body and the trailers of the service's response.
pub(super) fn decision(body: &[u8], trailers: &HeaderMap) -> Result<Decision, String> {
    let encoded = match (message::grpc_status_of_trailers(trailers), body.split_first_chunk::<5>()) {
        (Some(0), Some(([0, length @ ..], rest))) if u32::from_be_bytes(*length) as usize == rest.len() => rest,
        (Some(0), _) => return Err("its response is not one uncompressed message".into()),
        _ => return Err("its gRPC status is not OK".into()),
    };
    let CheckResponse { status, denied_response, ok_response } =
        CheckResponse::decode(encoded).map_err(|error| error.to_string())?;
    if status.is_none() && denied_response.is_none() && ok_response.is_none() {
        return Err("its response is empty".into());
    }
    if denied_response.is_some() || status.is_some_and(|it| it.code != 0) {
        let DeniedResponse { status, headers, body } = denied_response.unwrap_or_default();
        let status = status.and_then(|it| StatusCode::from_u16(it.code.try_into().ok()?).ok());
        let headers = parse_headers(&headers)?.into_iter().collect();
        let status = status.filter(|it| !it.is_informational()).unwrap_or(StatusCode::FORBIDDEN);
        return Ok(Decision::Deny(Denial { status, headers, body: body.into() }));
    }
    allowance(ok_response.unwrap_or_default()).map(Decision::Allow)
}

fn allowance(ok: OkResponse) -> Result<Allowance, String> {
    if ok.headers_to_remove.len().max(ok.query_parameters_to_set.len() + ok.query_parameters_to_remove.len())
        > HEADERS_MAX
    {
        return Err(format!("its response changes more than {HEADERS_MAX} headers or query parameters"));
    }
    let added = parse_headers(&ok.headers)?;
    let replaced = added.iter().zip(&ok.headers).filter(|(_, it)| it.append != Some(true)).map(|(it, _)| it.0.clone());
    // No request has a header with an invalid name.
    let removed = ok.headers_to_remove.iter().filter_map(|name| name.parse().ok()).chain(replaced).collect();
    let actions = ok.response_headers_to_add.iter().map(|option| match (option.append, option.append_action) {
        (Some(false), _) | (None, 2) => HeaderAction::Set,
        (None, 1) => HeaderAction::AddIfAbsent,
        (None, 3) => HeaderAction::SetIfPresent,
        _ => HeaderAction::Append,
    });
    let for_client = actions.zip(parse_headers(&ok.response_headers_to_add)?);
    Ok(Allowance {
        removed,
        added,
        for_client: for_client.map(|(action, (name, value))| (action, name, value)).collect(),
        removed_parameters: ok.query_parameters_to_remove,
        set_parameters: ok.query_parameters_to_set.into_iter().map(|it| (it.key, it.value)).collect(),
    })
}

fn peer(address: IpAddr, port: u16) -> Peer {
    let socket_address = Some(SocketAddress { address: address.to_string(), port_value: port.into() });
    Peer { address: Some(Address { socket_address }), principal: String::new() }
}

fn describe(head: &Head, scheme: &str, listed: &[HeaderName], body: Bytes) -> HttpRequest {
    let joined = |name: &HeaderName| {
        let values = head.headers.get_all(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
        values.collect::<Vec<_>>().join(if name == COOKIE { "; " } else { "," })
    };
    let (method, path, host) = (head.method.to_string(), head.uri.to_string(), joined(&HOST));
    let headers = head.headers.to_map();
    let names = headers.keys().filter(|name| *name != HOST && (listed.is_empty() || listed.contains(name)));
    let pseudo = [(":authority", &*host), (":method", &*method), (":path", &*path), (":scheme", scheme)];
    let pseudo = pseudo.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let (body, raw_body) = match String::from_utf8(body.into()) {
        Ok(text) => (text, Vec::new()),
        Err(error) => (String::new(), error.into_bytes()),
    };
    let protocol = match head.version {
        Version::HTTP_2 => "HTTP/2",
        Version::HTTP_10 => "HTTP/1.0",
        _ => "HTTP/1.1",
    };
    HttpRequest {
        id: joined(&REQUEST_ID),
        headers: names.map(|name| (name.to_string(), joined(name))).chain(pseudo).collect(),
        scheme: scheme.into(),
        size: joined(&CONTENT_LENGTH).parse().unwrap_or(-1),
        protocol: protocol.into(),
        method,
        path,
        host,
        body,
        raw_body,
    }
}

fn parse_headers(options: &[HeaderOption]) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
    let parse = |option: &HeaderOption| {
        let Header { key, value, raw_value } = option.header.as_ref()?;
        let value = if value.is_empty() { raw_value.as_slice() } else { value.as_bytes() };
        Some((key.parse().ok()?, HeaderValue::from_bytes(value).ok()?))
    };
    let parsed = (options.len() <= HEADERS_MAX).then(|| options.iter().map(parse).collect::<Option<Vec<_>>>());
    parsed.flatten().ok_or_else(|| format!("its response has an invalid header, or more than {HEADERS_MAX}"))
}
