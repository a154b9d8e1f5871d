//! Spans as OTLP's protobuf, with the attributes of OpenTelemetry's semantic conventions.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use lictor_types::traffic::Direction;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{self as otlp, ResourceSpans, ScopeSpans, Status};
use prost::Message;

use super::Span;
use crate::request_field::METHODS;
use crate::telemetry::{Call, HttpCall};

/// The body of an export request, with one resource for each local service.
pub(super) fn request(spans: Vec<Span>) -> Vec<u8> {
    let mut services = BTreeMap::<String, Vec<otlp::Span>>::new();
    for span in spans {
        services.entry(span.call.local_service().to_owned()).or_default().push(convert(span));
    }
    let scope =
        InstrumentationScope { name: "lictor".into(), version: env!("CARGO_PKG_VERSION").into(), ..Default::default() };
    let resource = |(service, spans)| ResourceSpans {
        resource: Some(Resource { attributes: Vec::from_iter(string("service.name", service)), ..Default::default() }),
        scope_spans: vec![ScopeSpans { scope: Some(scope.clone()), spans, ..Default::default() }],
        ..Default::default()
    };
    ExportTraceServiceRequest { resource_spans: services.into_iter().map(resource).collect() }.encode_to_vec()
}

fn convert(Span { id, parent, start, call, trace_state, scheme, is_grpc }: Span) -> otlp::Span {
    let Call { direction, source, destination, peer_address, audited, http, failure, failed, duration_micros, .. } =
        *call;
    let HttpCall { method, authority, path, status, grpc_status } = http.unwrap_or_default();
    let start = start.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
    let (kind, peer) = match direction {
        Direction::Inbound => (SpanKind::Server, source),
        Direction::Outbound => (SpanKind::Client, destination),
    };
    let is_client = kind == SpanKind::Client;
    let code = grpc_status.filter(|code| *code != 0).map(u16::from).or(Some(status).filter(|it| *it >= 400));
    // A client's mistake is an error only in its own span.
    let is_error = failed || is_client && code.is_some();
    let error = code.filter(|_| is_error && failure.is_empty()).map_or(failure, |code| code.to_string());
    let rpc = path.strip_prefix('/').and_then(|it| it.split_once('/')).filter(|_| is_grpc);
    let name = match rpc {
        Some((service, method)) => format!("{service}/{method}"),
        None if METHODS.contains(&method.as_str()) => method.clone(),
        None => "HTTP".to_owned(),
    };
    let (host, port) = split_port(&authority);
    let port = port.unwrap_or(if scheme == "https" { 443 } else { 80 });
    let attributes = [
        string("http.request.method", method),
        rpc.and_then(|_| string("rpc.system", "grpc".into())),
        rpc.and_then(|(service, _)| string("rpc.service", service.into())),
        rpc.and_then(|(_, method)| string("rpc.method", method.into())),
        string("server.address", host.into()),
        Some(attribute("server.port", Value::IntValue(port.into()))),
        if is_client {
            string("url.full", format!("{scheme}://{authority}{path}"))
        } else {
            string("client.address", split_port(&peer_address).0.into())
        },
        string("url.scheme", scheme.into()),
        string("url.path", path),
        (status != 0).then(|| attribute("http.response.status_code", Value::IntValue(status.into()))),
        grpc_status.map(|it| attribute("rpc.grpc.status_code", Value::IntValue(it.into()))),
        string("peer.service", peer),
        string("error.type", error),
        string("lictor.authority", authority),
        string("lictor.peer_address", peer_address),
        audited.then(|| attribute("lictor.audited", Value::BoolValue(true))),
    ];
    otlp::Span {
        trace_id: id.trace.to_be_bytes().into(),
        span_id: id.span.to_be_bytes().into(),
        parent_span_id: parent.map(|it| it.to_be_bytes().into()).unwrap_or_default(),
        trace_state,
        name,
        kind: kind.into(),
        start_time_unix_nano: start,
        end_time_unix_nano: start + duration_micros * 1000,
        attributes: attributes.into_iter().flatten().collect(),
        status: is_error.then(|| Status { code: StatusCode::Error.into(), ..Default::default() }),
        ..Default::default()
    }
}

/// The host without brackets, and any port. A bare IPv6 address has none.
fn split_port(address: &str) -> (&str, Option<u16>) {
    let parts = address.rsplit_once(':').filter(|(host, _)| host.ends_with(']') || !host.contains(':'));
    let (host, port) = parts.unwrap_or((address, ""));
    (host.trim_matches(['[', ']']), port.parse().ok())
}

/// `None` for an empty value.
fn string(key: &str, value: String) -> Option<KeyValue> {
    (!value.is_empty()).then(|| attribute(key, Value::StringValue(value)))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue { key: key.into(), value: Some(AnyValue { value: Some(value) }), ..Default::default() }
}
