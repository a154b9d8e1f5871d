//! Reads a body. Chunks must follow RFC 9112, section 7.1, to the byte: parsers disagree on every deviation.

use std::io;

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::body::{Frame, SizeHint};

use super::{Framing, take};
use crate::head::Headers;

/// The longest line of a chunk's size and extensions, and the largest trailer section.
const METADATA_MAX: usize = 16 * 1024;
const TRAILERS_MAX: usize = 100;

/// What remains of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decoder {
    Length(u64),
    UntilClose,
    ChunkSize,
    /// This much data, and then a CRLF.
    Chunk(u64),
    Trailers,
}

impl From<Framing> for Decoder {
    fn from(framing: Framing) -> Self {
        match framing {
            Framing::Length(length) => Self::Length(length),
            Framing::Chunked => Self::ChunkSize,
            Framing::UntilClose => Self::UntilClose,
        }
    }
}

impl Decoder {
    pub(crate) const COMPLETE: Self = Self::Length(0);

    pub(crate) fn is_complete(self) -> bool {
        self == Self::COMPLETE
    }

    pub(crate) fn size_hint(self) -> SizeHint {
        if let Self::Length(length) = self { SizeHint::with_exact(length) } else { SizeHint::default() }
    }

    /// Takes the next frame from `input`. `None` if the body is complete or needs more input. An error consumes
    /// nothing, so it repeats.
    pub(crate) fn decode(&mut self, input: &mut Bytes) -> io::Result<Option<Frame<Bytes>>> {
        while !input.is_empty() {
            match self {
                Self::Length(0) => break,
                Self::Chunk(0) => match input[..] {
                    [b'\r'] => break,
                    [b'\r', b'\n', ..] => {
                        take(input, 2);
                        *self = Self::ChunkSize;
                    }
                    _ => return Err(invalid("a chunk is longer than its size")),
                },
                Self::Length(rest) | Self::Chunk(rest) => {
                    let data = take(input, (*rest).min(input.len() as u64) as usize);
                    *rest -= data.len() as u64;
                    return Ok(Some(Frame::data(data)));
                }
                Self::UntilClose => return Ok(Some(Frame::data(std::mem::take(input)))),
                Self::ChunkSize => {
                    let Some(line) = line(input, 0)? else { break };
                    let (size, length) = (chunk_size(line).ok_or_else(|| invalid("invalid chunk size"))?, line.len());
                    take(input, length + 2);
                    *self = if size == 0 { Self::Trailers } else { Self::Chunk(size) };
                }
                Self::Trailers => {
                    let Some(trailers) = trailers(input)? else { break };
                    *self = Self::COMPLETE;
                    return Ok((!trailers.is_empty()).then(|| Frame::trailers(trailers)));
                }
            }
        }
        Ok(None)
    }

    /// The connection has ended before the body was complete.
    pub(crate) fn close(&mut self) -> io::Result<()> {
        if *self != Self::UntilClose {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        *self = Self::COMPLETE;
        Ok(())
    }
}

/// The line at `start` without its CRLF, if it is complete.
fn line(input: &[u8], start: usize) -> io::Result<Option<&[u8]>> {
    let rest = &input[start..input.len().min(METADATA_MAX)];
    let end = rest.iter().position(|byte| matches!(byte, b'\r' | b'\n')).unwrap_or(rest.len());
    match rest[end..] {
        [b'\r', b'\n', ..] => Ok(Some(&rest[..end])),
        [] | [b'\r'] if input.len() < METADATA_MAX => Ok(None),
        _ => Err(invalid("a chunk's line or the trailers exceed 16 KiB, or lack a CRLF")),
    }
}

fn chunk_size(line: &[u8]) -> Option<u64> {
    let (digits, rest) = line.split_at(line.iter().take_while(|byte| byte.is_ascii_hexdigit()).count());
    let is_valid = matches!(rest.iter().find(|byte| !matches!(byte, b' ' | b'\t')), None | Some(b';'));
    u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok().filter(|_| is_valid)
}

/// Takes the trailer section, if it is complete.
fn trailers(input: &mut Bytes) -> io::Result<Option<HeaderMap>> {
    let mut length = 0;
    loop {
        let Some(line) = line(input, length)? else { return Ok(None) };
        length += line.len() + 2;
        if line.is_empty() {
            break;
        }
    }
    let mut trailers = HeaderMap::new();
    if length > 2 {
        let mut lines = [httparse::EMPTY_HEADER; TRAILERS_MAX];
        let Ok(httparse::Status::Complete((_, lines))) = httparse::parse_headers(&input[..length], &mut lines) else {
            return Err(invalid("invalid trailers"));
        };
        trailers = Headers::parsed(&input[..length], lines, 0).ok_or_else(|| invalid("invalid trailers"))?.into_map();
    }
    take(input, length);
    Ok(Some(trailers))
}

fn invalid(cause: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause)
}
