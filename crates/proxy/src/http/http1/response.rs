//! Parses response heads, also those in old but unambiguous syntax.

use std::mem::MaybeUninit;
use std::time::Duration;

use hyper::StatusCode;
use hyper::ext::ReasonPhrase;
use hyper::header::CONTENT_LENGTH;
use hyper::http::Extensions;

use super::Framing;
use super::fields::{self, HEADERS_MAX};
use crate::head::{Headers, ResponseHead};
use crate::http::pool::{HEAD_TOO_LARGE, RESPONSE_HEAD_MAX};

const INVALID_LINE: &str = "it does not start with an HTTP/1 status line";
const INVALID_HEADER: &str = "a header line is malformed";
const INVALID_LENGTH: &str = "its Content-Length is invalid or has two values";
const OTHER_CODING: &str = "it has a Transfer-Encoding other than chunked; use Content-Encoding";

/// A response up to its body.
pub(crate) struct ParsedResponse {
    pub(crate) head: ResponseHead,
    pub(crate) framing: Framing,
    /// Whether the connection can carry another request.
    pub(crate) is_persistent: bool,
    /// The server's idle timeout, from `Keep-Alive`.
    pub(crate) keep_alive: Option<Duration>,
}

/// The head at the start of `input` with its length, if it is complete. `searched` is the length that `input` had when it last was not.
/// The error says why the response is invalid.
pub(crate) fn parse_response(
    input: &[u8],
    searched: usize,
    is_for_head: bool,
) -> Result<Option<(usize, ParsedResponse)>, &'static str> {
    /// An incomplete head of this size is parsed again only when its end has arrived.
    const REPARSED_MAX: usize = 256;
    let start = &input[..input.len().min(RESPONSE_HEAD_MAX)];
    let incomplete = if start.len() < RESPONSE_HEAD_MAX { Ok(None) } else { Err(HEAD_TOO_LARGE) };
    if searched > REPARSED_MAX && fields::end_of_head(start, searched - 2).is_none() {
        return incomplete;
    }
    let mut lines = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let (mut response, mut config) = (httparse::Response::new(&mut []), httparse::ParserConfig::default());
    config
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true);
    let length = match config.parse_response_with_uninit_headers(&mut response, start, &mut lines) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) => return incomplete,
        Err(httparse::Error::TooManyHeaders) => return Err(HEAD_TOO_LARGE),
        Err(httparse::Error::Version | httparse::Error::Status) => return Err(INVALID_LINE),
        Err(_) => return Err(INVALID_HEADER),
    };

    let status = StatusCode::from_u16(response.code.unwrap_or_default()).map_err(|_| INVALID_LINE)?;
    let headers = Headers::parsed(&start[..length], response.headers, 0).ok_or(INVALID_HEADER)?;
    let mut head = ResponseHead { status, headers, extensions: Extensions::new() };
    let reason = response.reason.filter(|reason| Some(*reason) != status.canonical_reason());
    if let Some(reason) = reason.and_then(|reason| ReasonPhrase::try_from(reason.as_bytes()).ok()) {
        head.extensions.insert(reason);
    }

    let is_http11 = response.version == Some(1);
    let mut is_persistent = fields::is_persistent(&head.headers, is_http11);
    let has_body = !is_for_head && super::allows_body(status);
    let named = |name| response.headers.iter().filter(move |it| it.name.eq_ignore_ascii_case(name));
    let framing = if named("transfer-encoding").next().is_some() {
        // The coding wins, and a server that gets this wrong cannot be trusted with another request.
        is_persistent &= head.headers.take(&CONTENT_LENGTH).is_none() && is_http11;
        if has_body { of_codings(named("transfer-encoding"))? } else { Framing::Length(0) }
    } else if has_body {
        let mut lengths = named("content-length").flat_map(|it| fields::elements(it.value)).map(fields::length);
        match lengths.next() {
            None => Framing::UntilClose,
            Some(Some(length)) if lengths.all(|it| it == Some(length)) => Framing::Length(length),
            Some(_) => return Err(INVALID_LENGTH),
        }
    } else {
        Framing::Length(0)
    };
    if let Framing::Length(length) = framing
        && has_body
        && named("content-length").flat_map(|it| fields::elements(it.value)).nth(1).is_some()
    {
        // HTTP/2 allows no repetition.
        head.headers.insert(CONTENT_LENGTH, length.into());
    }
    let keep_alive = named("keep-alive").flat_map(|it| fields::elements(it.value)).find_map(idle_timeout);
    let is_persistent = is_persistent && framing != Framing::UntilClose;
    Ok(Some((length, ParsedResponse { head, framing, is_persistent, keep_alive })))
}

fn idle_timeout(parameter: &[u8]) -> Option<Duration> {
    let (name, seconds) = parameter.split_at_checked("timeout=".len())?;
    fields::length(seconds).filter(|_| name.eq_ignore_ascii_case(b"timeout=")).map(Duration::from_secs)
}

/// The framing of a body that stays the same when it loses these `Transfer-Encoding` lines.
fn of_codings<'a>(lines: impl DoubleEndedIterator<Item = &'a httparse::Header<'a>>) -> Result<Framing, &'static str> {
    let mut codings = lines.flat_map(|line| fields::elements(line.value)).filter(|it| !it.is_empty()).rev().peekable();
    let is_chunked = codings.next_if(|it| it.eq_ignore_ascii_case(b"chunked")).is_some();
    // A body may be chunked only once (RFC 9112, section 6.1). Spring repeats the header when it relays a response.
    while codings.next_if(|it| it.eq_ignore_ascii_case(b"chunked")).is_some() {}
    if !codings.all(|it| it.eq_ignore_ascii_case(b"identity")) {
        return Err(OTHER_CODING);
    }
    Ok(if is_chunked { Framing::Chunked } else { Framing::UntilClose })
}
