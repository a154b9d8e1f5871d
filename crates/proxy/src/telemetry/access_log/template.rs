//! Envoy's command operators, such as `%REQ(:PATH)%`, in access logs and in the values of header changes.

use std::net::SocketAddr;

use hyper::Version;
use lictor_types::Timestamp;
use serde_json::Value;

use super::Record;
use crate::head::Head;
use crate::request_field::Field;

/// Text with operators.
pub(crate) struct Template(Vec<Piece>);

enum Piece {
    Text(String),
    /// An operator, and the most characters of its value that are used.
    Operator(Operator, usize),
}

/// Yields `Null` where it has no value.
type Operator = Box<dyn Fn(&Record<'_>) -> Value + Send + Sync>;

impl Template {
    /// Parses `text`. An unknown operator is logged, and never has a value. A stray `%` stays.
    pub(crate) fn parse(mut text: &str) -> Self {
        let mut pieces = Vec::new();
        while let Some((before, after)) = text.split_once('%') {
            pieces.extend((!before.is_empty()).then(|| Piece::Text(before.into())));
            let (piece, rest) = match after.strip_prefix('%') {
                Some(rest) => (None, rest),
                None => operator_at(after).map_or((None, after), |(piece, rest)| (Some(piece), rest)),
            };
            pieces.push(piece.unwrap_or_else(|| Piece::Text("%".into())));
            text = rest;
        }
        pieces.extend((!text.is_empty()).then(|| Piece::Text(text.into())));
        Self(pieces)
    }

    /// The text, with `missing` for each operator that has no value.
    pub(crate) fn render(&self, record: &Record<'_>, missing: &str) -> String {
        let mut text = String::new();
        for piece in &self.0 {
            match piece {
                Piece::Text(literal) => text.push_str(literal),
                Piece::Operator(operator, limit) => match operator(record) {
                    Value::Null => text.push_str(missing),
                    Value::String(value) => text.extend(value.chars().take(*limit)),
                    other => text.push_str(&other.to_string()),
                },
            }
        }
        text
    }

    /// A JSON value. A single operator keeps its type.
    pub(super) fn typed(&self, record: &Record<'_>) -> Value {
        match &self.0[..] {
            [Piece::Operator(operator, usize::MAX)] => operator(record),
            _ => self.render(record, "-").into(),
        }
    }
}

/// Parses `NAME(ARGUMENT):LENGTH%`, in which only the name is required. Returns the text after it too.
fn operator_at(text: &str) -> Option<(Piece, &str)> {
    let (name, rest) =
        text.split_at(text.find(|it: char| !it.is_ascii_uppercase() && !it.is_ascii_digit() && it != '_')?);
    let (argument, rest) = rest.strip_prefix('(').map_or(Some(("", rest)), |it| it.split_once(')'))?;
    let (limit, rest) = rest.split_once('%').filter(|_| name.starts_with(|it: char| it.is_ascii_uppercase()))?;
    let limit = if limit.is_empty() { usize::MAX } else { limit.strip_prefix(':')?.parse().ok()? };
    let operator = operator(name, argument).unwrap_or_else(|| {
        tracing::warn!(operator = name, argument, "the built-in proxy does not support this format operator");
        Box::new(|_| Value::Null)
    });
    Some((Piece::Operator(operator, limit), rest))
}

fn operator(name: &str, argument: &str) -> Option<Operator> {
    let plain: fn(&Record<'_>) -> Value = match (name, argument) {
        ("REQ", _) => {
            let fields: Vec<_> = argument.split('?').map(Field::named).collect();
            return Some(Box::new(move |it| fields.iter().find_map(|field| joined(field.values(it.head?))).into()));
        }
        ("RESP", _) if argument.eq_ignore_ascii_case("x-envoy-upstream-service-time") => {
            |it| it.upstream_time.map(|time| time.as_millis().to_string()).into()
        }
        ("RESP", _) => {
            let names: Vec<_> = argument.split('?').filter_map(|name| name.parse().ok()).collect();
            return Some(Box::new(move |it| {
                let lines = |name| Some(it.response_headers?.get_all(name));
                names.iter().find_map(|name| joined(lines(name)?.map(|line| line.as_bytes()))).into()
            }));
        }
        (_, "") => without_argument(name)?,
        _ => return None,
    };
    Some(Box::new(plain))
}

fn without_argument(name: &str) -> Option<fn(&Record<'_>) -> Value> {
    fn ip(address: SocketAddr) -> Value {
        address.ip().to_canonical().to_string().into()
    }
    Some(match name {
        "START_TIME" => |it| it.clock.now().checked_sub(it.duration).map(|at| Timestamp::from(at).to_rfc3339()).into(),
        "DURATION" => |it| (it.duration.as_millis() as u64).into(),
        "RESPONSE_DURATION" => |it| it.upstream_time.map(|time| time.as_millis() as u64).into(),
        "BYTES_RECEIVED" => |it| it.received.into(),
        "BYTES_SENT" => |it| it.sent.into(),
        "PROTOCOL" => |it| it.head.map(protocol).into(),
        "RESPONSE_CODE" => |it| it.status.into(),
        "RESPONSE_CODE_DETAILS" => |it| {
            // One word, as in Envoy, so that a text format can be split at spaces.
            it.head.map(|_| it.failure.map_or("via_upstream", |(details, _)| details).replace(' ', "_")).into()
        },
        "RESPONSE_FLAGS" => |it| it.failure.map_or("-", |(_, flag)| flag).into(),
        "GRPC_STATUS_NUMBER" => |it| it.grpc_status.into(),
        "DOWNSTREAM_LOCAL_ADDRESS" => |it| it.local.to_string().into(),
        "DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT" => |it| ip(it.local),
        "DOWNSTREAM_LOCAL_PORT" => |it| it.local.port().into(),
        "DOWNSTREAM_REMOTE_ADDRESS" | "DOWNSTREAM_DIRECT_REMOTE_ADDRESS" => |it| it.remote.to_string().into(),
        "DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT" | "DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT" => {
            |it| ip(it.remote)
        }
        "DOWNSTREAM_PEER_URI_SAN" => |it| it.identity.map(ToString::to_string).into(),
        "REQUESTED_SERVER_NAME" => |it| it.server_name.into(),
        "UPSTREAM_CLUSTER" => |it| it.upstream.map(|(name, _)| name).into(),
        "UPSTREAM_HOST" | "UPSTREAM_REMOTE_ADDRESS" => |it| it.upstream.map(|(_, address)| address).into(),
        "ROUTE_NAME" => |it| it.route.into(),
        "TRACE_ID" => |it| it.head.and_then(trace_id).into(),
        // The default format has these, but this proxy has no value for them.
        "CONNECTION_TERMINATION_DETAILS" | "UPSTREAM_LOCAL_ADDRESS" | "UPSTREAM_TRANSPORT_FAILURE_REASON" => {
            |_| Value::Null
        }
        _ => return None,
    })
}

fn protocol(head: &Head) -> &'static str {
    match head.version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2",
        _ => "HTTP/1.1",
    }
}

/// The trace id of W3C Trace Context or of B3.
fn trace_id(head: &Head) -> Option<&str> {
    let part = |name: &str, at| head.headers.get(name)?.to_str()?.split('-').nth(at);
    let id = part("traceparent", 1).or_else(|| part("x-b3-traceid", 0)).or_else(|| part("b3", 0))?;
    Some(id).filter(|id| matches!(id.len(), 16 | 32))
}

fn joined<'a>(lines: impl Iterator<Item = &'a [u8]>) -> Option<String> {
    lines.map(|line| String::from_utf8_lossy(line).into_owned()).reduce(|all, line| format!("{all},{line}"))
}

#[cfg(test)]
mod tests {
    use lictor_fuzz::{Target, outcome};

    use super::*;
    use crate::testing::{head, record};

    #[test]
    fn fuzz_format_templates() {
        let words: &[&[u8]] =
            &[b"%", b"%%", b"REQ(", b"RESP(", b")", b":3", b"?", b":PATH", b"DURATION", "é".as_bytes()];
        let seeds = vec![b"a %REQ(x?:PATH):2% %BYTES_SENT% 100%%".to_vec()];
        Target { name: "format-templates", seeds, words, cases: 2000 }.run(|bytes| {
            let (text, head) = (String::from_utf8_lossy(bytes), head("GET /path"));
            let record = record(Some(&head));
            assert_eq!(Template::parse(&text.replace('%', "%%")).render(&record, "-"), text);
            let template = Template::parse(&text);
            outcome((template.0.len().min(8), template.typed(&record).is_string()))
        });
    }
}
