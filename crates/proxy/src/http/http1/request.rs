//! Parses request heads. One in old but unambiguous syntax is first rewritten, and then parsed like any other.

use std::mem::MaybeUninit;

use bytes::Bytes;
use hyper::header::CONTENT_LENGTH;
use hyper::http::Extensions;
use hyper::{Method, Uri, Version};

use super::fields::{self, HEADERS_MAX, end_of_head};
use super::{Framing, take};
use crate::head::{Head, Headers};
use crate::http::failure::Failure;
use crate::http::message::{INVALID_TARGET, Refused};
use crate::http::target::{self, Original};

/// The longest target that the `http` crate stores.
const TARGET_MAX: usize = u16::MAX as usize - 1;
/// The longest method or target of a refused head that the access log repeats.
const REPEATED_MAX: usize = 400;
/// The headers that a gateway adds to a request.
const ADDED_HEADERS: usize = 6;

pub(crate) const TOO_LARGE: Failure =
    Failure::HeadTooLarge("the request's head is too large; the limit is 60 KiB, or max_request_headers_kb");
pub(crate) const FIELD_TOO_LARGE: Failure =
    Failure::HeadTooLarge("the request's target or a header name exceeds 64 KiB");
const INVALID_LINE: Failure = Failure::BadRequest("the request line is not METHOD TARGET HTTP/1.x");
const CONTROL_CHARACTER: Failure = Failure::BadRequest("a header of the request contains a control character");
const INVALID_LENGTH: Failure = Failure::BadRequest("the request's Content-Length is invalid or ambiguous");

/// A request up to its body.
pub(crate) struct ParsedRequest {
    pub(crate) head: Head,
    pub(crate) framing: Framing,
    /// Whether another request may follow on the connection.
    pub(crate) is_persistent: bool,
}

/// Parses the heads of one connection.
pub(crate) struct RequestParser {
    head_max: usize,
    /// How many bytes of an incomplete head are known not to contain its end.
    searched: usize,
}

impl ParsedRequest {
    /// Stands for the invalid head in `input`, with as much of its request line as is valid. A handler responds to it,
    /// so that the refusal is logged and counted.
    pub(crate) fn refused(input: &[u8], failure: Failure) -> Self {
        let line = input.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let mut words = line.split(|byte| *byte == b' ').map(|word| Some(word).filter(|it| it.len() <= REPEATED_MAX));
        let method = words.next().flatten().and_then(|it| Method::from_bytes(it).ok());
        let target = words.next().flatten().filter(|it| it.starts_with(b"/")).and_then(|it| Uri::try_from(it).ok());

        let method = method.or_else(|| Method::from_bytes(b"-").ok()).unwrap_or_default();
        let mut head = Head { method, uri: target.unwrap_or(Uri::from_static("*")), ..Head::default() };
        head.extensions.insert(Refused(failure));
        Self { head, framing: Framing::Length(0), is_persistent: false }
    }
}

impl RequestParser {
    pub(crate) fn new(head_max: usize) -> Self {
        Self { head_max, searched: 0 }
    }

    /// The head at the start of `input` with its length, if it is complete and needs no rewrite. For any other input,
    /// [`RequestParser::parse`] decides.
    pub(crate) fn parse_usual(&self, input: &[u8]) -> Option<(usize, ParsedRequest)> {
        parse(input, self.head_max).ok()?
    }

    /// Takes the next head from `input`, if it is complete. An invalid one stays.
    pub(crate) fn parse(&mut self, input: &mut Bytes) -> Result<Option<ParsedRequest>, Failure> {
        if let blank @ 1.. = input.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count() {
            take(input, blank);
        }
        if input.is_empty() {
            return Ok(None);
        }
        let searched = std::mem::take(&mut self.searched);
        if searched == 0
            && let Some((length, parsed)) = self.parse_usual(input)
        {
            take(input, length);
            return Ok(Some(parsed));
        }
        let start = &input[..input.len().min(self.head_max)];
        let Some(length) = end_of_head(start, searched.saturating_sub(2)) else {
            // Another protocol may never send an empty line, and neither may a client whose line ends are damaged.
            if let Some(line) = start.iter().position(|byte| *byte == b'\n') {
                if line >= searched {
                    request_line(&start[..line])?;
                }
                if has_control_character(&start[line.max(searched.saturating_sub(1))..]) {
                    return Err(CONTROL_CHARACTER);
                }
            } else if !start[0].is_ascii_graphic() && !start[0].is_ascii_whitespace() {
                return Err(INVALID_LINE);
            }
            self.searched = start.len();
            return if start.len() < self.head_max { Ok(None) } else { Err(TOO_LARGE) };
        };
        let (rewritten, original) = rewrite(&start[..length])?;
        let (_, mut parsed) = parse(&rewritten, self.head_max)?.ok_or(TOO_LARGE)?;
        if let Some(original) = original {
            parsed.head.extensions.insert(original);
        }
        take(input, length);
        Ok(Some(parsed))
    }
}

/// A head in today's syntax with its length, if it ends within `head_max` bytes.
fn parse(input: &[u8], head_max: usize) -> Result<Option<(usize, ParsedRequest)>, Failure> {
    let mut lines = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut []);
    let status = request.parse_with_uninit_headers(&input[..input.len().min(head_max)], &mut lines);
    let status = status.map_err(|error| match error {
        httparse::Error::TooManyHeaders => Failure::HeadTooLarge("the request has more than 400 headers"),
        httparse::Error::HeaderName => Failure::BadRequest("a header name of the request is invalid"),
        httparse::Error::HeaderValue | httparse::Error::NewLine => CONTROL_CHARACTER,
        _ => INVALID_LINE,
    })?;
    let httparse::Status::Complete(length) = status else { return Ok(None) };
    let target = request.path.unwrap_or_default();
    if target.len() > TARGET_MAX {
        return Err(FIELD_TOO_LARGE);
    }
    // `Uri` would drop the rest of a query. A rewritten head has no `#`.
    if target.contains('#') {
        return Err(INVALID_TARGET);
    }

    let method = Method::from_bytes(request.method.unwrap_or_default().as_bytes()).map_err(|_| INVALID_LINE)?;
    let uri = Uri::try_from(target).map_err(|_| INVALID_TARGET)?;
    let is_http11 = request.version == Some(1);
    let version = if is_http11 { Version::HTTP_11 } else { Version::HTTP_10 };
    let framing = framing(request.headers, is_http11)?;
    let mut headers = Headers::parsed(&input[..length], request.headers, ADDED_HEADERS).ok_or(FIELD_TOO_LARGE)?;

    // A proxy in front of this one may have gone by the length, so nothing behind the chunks can be trusted.
    let is_ambiguous = framing == Framing::Chunked && headers.take(&CONTENT_LENGTH).is_some();
    let is_persistent = !is_ambiguous && fields::is_persistent(&headers, is_http11);
    let head = Head { method, uri, version, headers, extensions: Extensions::new() };
    Ok(Some((length, ParsedRequest { head, framing, is_persistent })))
}

/// Whether the start of a header section has a byte that no continuation makes valid.
fn has_control_character(bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| byte.is_ascii_control() && !matches!(byte, b'\t' | b'\r' | b'\n'))
        || bytes.windows(2).any(|pair| pair[0] == b'\r' && pair[1] != b'\n')
}

/// RFC 9112, section 6.3.
fn framing(lines: &[httparse::Header<'_>], is_http11: bool) -> Result<Framing, Failure> {
    let (mut length, mut coding) = (None, None);
    for httparse::Header { name, value } in lines {
        if name.eq_ignore_ascii_case("transfer-encoding") {
            coding = fields::elements(value).next_back().filter(|_| value.is_ascii()).or(Some(&[]));
        } else if coding.is_none() && name.eq_ignore_ascii_case("content-length") {
            let parsed = fields::length(value).ok_or(INVALID_LENGTH)?;
            if length.replace(parsed).is_some_and(|earlier| earlier != parsed) {
                return Err(INVALID_LENGTH);
            }
        }
    }
    match coding {
        None => Ok(Framing::Length(length.unwrap_or(0))),
        Some(_) if !is_http11 => Err(Failure::BadRequest("HTTP/1.0 has no Transfer-Encoding")),
        Some(last) if last.eq_ignore_ascii_case(b"chunked") => Ok(Framing::Chunked),
        Some(_) => Err(Failure::BadRequest("the request's last transfer coding is not chunked")),
    }
}

/// Splits a request line at any whitespace (RFC 9112, section 3). A later minor version counts as 1.1 (RFC 9110,
/// section 2.5).
fn request_line(line: &[u8]) -> Result<[&[u8]; 3], Failure> {
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    match [words.next(), words.next(), words.next().and_then(|it| it.strip_prefix(b"HTTP/1.")), words.next()] {
        [Some(method), Some(target), Some(b"0"), None] => Ok([method, target, b"HTTP/1.0"]),
        [Some(method), Some(target), Some([b'1'..=b'9']), None] => Ok([method, target, b"HTTP/1.1"]),
        _ => Err(INVALID_LINE),
    }
}

/// A complete head with single spaces in its request line, an encoded target, and no folded line (RFC 9112,
/// section 5.2).
fn rewrite(head: &[u8]) -> Result<(Vec<u8>, Option<Original>), Failure> {
    let mut lines = head.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let [method, target, version] = request_line(lines.next().unwrap_or_default())?;
    let (encoded, original) = target::encode(target).unzip();
    let mut rewritten = [method, encoded.as_deref().unwrap_or(target), version].join(&b' ');
    let mut name = None;
    for line in lines.take_while(|line| !line.is_empty()) {
        if !matches!(line[0], b' ' | b'\t') {
            name = line.iter().position(|byte| *byte == b':').map(|colon| &line[..colon]);
            rewritten.extend(b"\r\n".iter().chain(line));
            continue;
        }
        // A proxy in front of this one may have read another length.
        let is_framing =
            |it: &[u8]| it.eq_ignore_ascii_case(b"content-length") || it.eq_ignore_ascii_case(b"transfer-encoding");
        if name.is_none_or(is_framing) {
            return Err(Failure::BadRequest("the request has a folded line that is ambiguous"));
        }
        rewritten.extend(b" ".iter().chain(line.iter().skip_while(|byte| matches!(byte, b' ' | b'\t'))));
    }
    rewritten.extend(b"\r\n\r\n");
    Ok((rewritten, original))
}
