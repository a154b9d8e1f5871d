//! Reads and rewrites the trace context of a request, in W3C Trace Context and in both forms of B3.

use hyper::header::{HeaderName, HeaderValue};

use crate::head::{Headers, Value};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");
const B3: HeaderName = HeaderName::from_static("b3");
const B3_TRACE: HeaderName = HeaderName::from_static("x-b3-traceid");
const B3_SPAN: HeaderName = HeaderName::from_static("x-b3-spanid");
const B3_PARENT: HeaderName = HeaderName::from_static("x-b3-parentspanid");
const B3_SAMPLED: HeaderName = HeaderName::from_static("x-b3-sampled");
const B3_FLAGS: HeaderName = HeaderName::from_static("x-b3-flags");

/// A span and its trace. Neither id is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SpanId {
    pub(super) trace: u128,
    pub(super) span: u64,
}

/// What the caller has sent. B3 can have either part without the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Context {
    pub(super) parent: Option<SpanId>,
    pub(super) is_sampled: Option<bool>,
}

/// The first valid context of `traceparent`, `b3` and `x-b3-…`.
pub(super) fn extract(headers: &Headers) -> Context {
    w3c(headers).or_else(|| b3_single(headers)).or_else(|| b3_multiple(headers)).unwrap_or_default()
}

/// Makes `own` the sampled parent of the next hop, in every format that names its trace, or else in `traceparent`.
pub(super) fn inject(headers: &mut Headers, own: SpanId) {
    let in_trace = |context: Option<Context>| context?.parent.filter(|it| it.trace == own.trace);
    let (w3c, single, multiple) =
        (in_trace(w3c(headers)), in_trace(b3_single(headers)), in_trace(b3_multiple(headers)));
    let SpanId { trace, span } = own;
    if let Some(parent) = single {
        let mut fields = text(headers, &B3).split('-');
        let (trace, state) = (fields.next().unwrap_or_default(), fields.nth(1).filter(|it| *it == "d").unwrap_or("1"));
        let value = format!("{trace}-{span:016x}-{state}-{:016x}", parent.span);
        set(headers, B3, value);
    }
    if let Some(parent) = multiple {
        set(headers, B3_SPAN, format!("{span:016x}"));
        set(headers, B3_PARENT, format!("{:016x}", parent.span));
        // The debug flag implies the decision, and must not come with one.
        if text(headers, &B3_FLAGS) != "1" {
            set(headers, B3_SAMPLED, "1".into());
        }
    }
    if w3c.is_some() {
        let flags = text(headers, &TRACEPARENT).split('-').nth(3).unwrap_or("01");
        let value = format!("00-{trace:032x}-{span:016x}-{flags}");
        set(headers, TRACEPARENT, value);
    } else if single.or(multiple).is_none() {
        // It belongs to no valid `traceparent`.
        headers.remove(TRACESTATE);
        set(headers, TRACEPARENT, format!("00-{trace:032x}-{span:016x}-01"));
    }
}

/// The entries of `tracestate`, as far as they fit into the 512 bytes that every vendor must pass on.
pub(super) fn trace_state(headers: &Headers) -> String {
    const BYTES_MAX: usize = 512;
    let lines: Vec<_> = headers.get_all(&TRACESTATE).filter_map(Value::to_str).collect();
    let state = lines.join(",");
    let end = state.get(..=BYTES_MAX).map_or(state.len(), |start| start.rfind(',').unwrap_or(0));
    state[..end].to_owned()
}

fn w3c(headers: &Headers) -> Option<Context> {
    let mut fields = text(headers, &TRACEPARENT).split('-');
    let version = hex(fields.next()?, &[2]).filter(|it| *it != 0xff)?;
    let parent = ids(fields.next().filter(|it| it.len() == 32)?, fields.next()?)?;
    let flags = hex(fields.next()?, &[2])?;
    // Only a later version may have further fields.
    (version > 0 || fields.next().is_none())
        .then_some(Context { parent: Some(parent), is_sampled: Some(flags & 1 == 1) })
}

fn b3_single(headers: &Headers) -> Option<Context> {
    let mut fields = text(headers, &B3).split('-');
    let first = fields.next()?;
    Some(match fields.next() {
        None => Context { parent: None, is_sampled: Some(decision(first)?) },
        Some(span) => Context { parent: Some(ids(first, span)?), is_sampled: fields.next().and_then(decision) },
    })
}

fn b3_multiple(headers: &Headers) -> Option<Context> {
    let is_sampled = if text(headers, &B3_FLAGS) == "1" { Some(true) } else { decision(text(headers, &B3_SAMPLED)) };
    let context = Context { parent: ids(text(headers, &B3_TRACE), text(headers, &B3_SPAN)), is_sampled };
    Some(context).filter(|it| *it != Context::default())
}

fn decision(state: &str) -> Option<bool> {
    match state {
        "1" | "d" | "true" => Some(true),
        "0" | "false" => Some(false),
        _ => None,
    }
}

fn ids(trace: &str, span: &str) -> Option<SpanId> {
    let id = SpanId { trace: hex(trace, &[16, 32])?, span: hex(span, &[16])?.try_into().ok()? };
    Some(id).filter(|it| it.trace != 0 && it.span != 0)
}

/// Lowercase hexadecimal digits, in one of `lengths`.
fn hex(digits: &str, lengths: &[usize]) -> Option<u128> {
    let is_valid = lengths.contains(&digits.len()) && digits.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    u128::from_str_radix(digits, 16).ok().filter(|_| is_valid)
}

fn text<'a>(headers: &'a Headers, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(Value::to_str).unwrap_or_default()
}

fn set(headers: &mut Headers, name: HeaderName, value: String) {
    if let Ok(value) = HeaderValue::try_from(value) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::head;

    /// Headers from lines in which `T`, `P` and `O` stand for the trace, the parent span and the proxy's span.
    fn headers(lines: &str) -> Headers {
        let ids = [("T", format!("{:032x}", 0xa)), ("P", format!("{:016x}", 0xb)), ("O", format!("{:016x}", 0xc))];
        let lines = ids.iter().fold(lines.to_owned(), |lines, (name, id)| lines.replace(name, id));
        head(&format!("GET /\n{lines}")).headers
    }

    #[test]
    fn valid_contexts_are_read_and_invalid_ones_ignored() {
        for (lines, has_parent, is_sampled) in [
            ("traceparent: 00-T-P-01", true, Some(true)),
            ("traceparent: 00-T-P-02\nb3: 1", true, Some(false)),
            ("traceparent: 01-T-P-01-later", true, Some(true)),
            ("traceparent: 00-T-P-01-later", false, None),
            ("traceparent: ff-T-P-01", false, None),
            ("traceparent: 00-P-P-01", false, None),
            ("traceparent: 00-T-0000000000000000-01", false, None),
            ("traceparent: 00-T-+00000000000000b-01", false, None),
            ("traceparent: broken\nb3: T-P-d", true, Some(true)),
            ("b3: 000000000000000a-P", true, None),
            ("b3: 0", false, Some(false)),
            ("x-b3-traceid: T\nx-b3-spanid: P\nx-b3-sampled: 0", true, Some(false)),
            ("x-b3-traceid: T\nx-b3-flags: 1", false, Some(true)),
            ("", false, None),
        ] {
            let parent = has_parent.then_some(SpanId { trace: 0xa, span: 0xb });
            assert_eq!(extract(&headers(lines)), Context { parent, is_sampled }, "{lines}");
        }
    }

    #[test]
    fn next_hop_gets_the_proxy_as_parent_in_the_formats_that_came() {
        for (before, after) in [
            ("traceparent: 00-T-P-03\ntracestate: a=b", "traceparent: 00-T-O-03\ntracestate: a=b"),
            ("b3: 000000000000000a-P", "b3: 000000000000000a-O-1-P"),
            ("traceparent: 00-T-P-01\nb3: T-P-d", "traceparent: 00-T-O-01\nb3: T-O-d-P"),
            ("traceparent: 00-T-P-01\nb3: P-P-1", "traceparent: 00-T-O-01\nb3: P-P-1"),
            (
                "x-b3-traceid: T\nx-b3-spanid: P",
                "x-b3-traceid: T\nx-b3-spanid: O\nx-b3-parentspanid: P\nx-b3-sampled: 1",
            ),
            ("traceparent: broken\ntracestate: a=b", "traceparent: 00-T-O-01"),
        ] {
            let mut changed = headers(before);
            inject(&mut changed, SpanId { trace: 0xa, span: 0xc });
            assert_eq!(changed.into_map(), headers(after).into_map(), "{before}");
        }
    }
}
