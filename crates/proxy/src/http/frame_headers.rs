//! Finds the frame headers in the bytes of an HTTP/2 connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

pub(super) const HEADER: usize = 9;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const SETTINGS: u8 = 4;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;
/// A frame type that has no meaning, so receivers ignore it (RFC 9113, section 4.1).
const UNKNOWN: u8 = 0xff;

pub(super) const END_STREAM: u8 = 1;
pub(super) const ACK: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;
pub(super) const PADDED: u8 = 8;
pub(super) const PRIORITY: u8 = 0x20;

/// The header of a frame, and the bytes that are known to follow it.
#[derive(Clone, Copy)]
pub(super) struct FrameHeader<'a> {
    bytes: &'a [u8; HEADER],
    rest: &'a [u8],
}

/// What h2 gets of a frame.
#[derive(PartialEq)]
pub(super) enum Visibility {
    Shown,
    /// With a type that it ignores.
    Hidden,
}

/// Reads the frames of one direction. It holds the start of a frame back until it has the header and any pad length.
#[derive(Default)]
pub(super) struct FrameReader {
    /// The bytes until the next frame.
    skip: usize,
    held: [u8; HEADER + 1],
    held_length: usize,
    /// How many held bytes have been passed on, once they are complete.
    passed: Option<usize>,
}

impl<'a> FrameHeader<'a> {
    /// The header with which `bytes` begin, if they hold all of it.
    pub(super) fn first_in(bytes: &'a [u8]) -> Option<Self> {
        let (bytes, rest) = bytes.split_first_chunk()?;
        Some(Self { bytes, rest })
    }

    pub(super) fn length(&self) -> usize {
        u32::from_be_bytes([0, self.bytes[0], self.bytes[1], self.bytes[2]]) as usize
    }

    pub(super) fn kind(&self) -> u8 {
        self.bytes[3]
    }

    pub(super) fn flags(&self) -> u8 {
        self.bytes[4]
    }

    pub(super) fn stream(&self) -> u32 {
        u32::from_be_bytes([self.bytes[5] & 0x7f, self.bytes[6], self.bytes[7], self.bytes[8]])
    }

    /// The bytes of a DATA frame that are no data: its pad length and its padding.
    pub(super) fn padding(&self) -> usize {
        self.rest.first().filter(|_| self.has_pad_length()).map_or(0, |length| 1 + usize::from(*length))
    }

    fn has_pad_length(&self) -> bool {
        self.kind() == DATA && self.flags() & PADDED != 0 && self.length() > 0
    }

    /// Whether all bytes are known that [`Self::padding`] reads.
    fn is_complete(&self) -> bool {
        !self.rest.is_empty() || !self.has_pad_length()
    }
}

impl FrameReader {
    /// For a direction whose frames begin after `preface` bytes.
    pub(super) fn after(preface: usize) -> Self {
        Self { skip: preface, ..Self::default() }
    }

    /// Reads from `stream`, and calls `visit` for each frame before any of its bytes reach `space`.
    pub(super) fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        space: &mut ReadBuf<'_>,
        mut visit: impl FnMut(FrameHeader<'_>) -> Visibility,
    ) -> Poll<io::Result<()>> {
        if self.held_length == 0 {
            let before = space.filled().len();
            ready!(Pin::new(&mut *stream).poll_read(cx, space))?;

            let end = before + follow(&mut self.skip, &mut space.filled_mut()[before..], &mut visit);
            let incomplete = &space.filled()[end..];
            self.held[..incomplete.len()].copy_from_slice(incomplete);
            self.held_length = incomplete.len();
            space.set_filled(end);

            // Otherwise the empty result would mean EOF.
            if end > before || self.held_length == 0 {
                return Poll::Ready(Ok(()));
            }
        }

        while self.passed.is_none() {
            let needed = if self.held_length < HEADER { HEADER } else { HEADER + 1 };
            let mut rest = ReadBuf::new(&mut self.held[self.held_length..needed]);
            ready!(Pin::new(&mut *stream).poll_read(cx, &mut rest))?;

            let count = rest.filled().len();
            self.held_length += count;
            // At EOF, h2 reports the truncated frame.
            if count == 0 || follow(&mut self.skip, &mut self.held[..self.held_length], &mut visit) > 0 {
                self.passed = Some(0);
            }
        }

        self.pass_held(space);
        Poll::Ready(Ok(()))
    }

    fn pass_held(&mut self, space: &mut ReadBuf<'_>) {
        let start = self.passed.take().unwrap_or_default();
        let end = self.held_length.min(start + space.remaining());
        space.put_slice(&self.held[start..end]);

        if end < self.held_length {
            self.passed = Some(end);
        } else {
            self.held_length = 0;
        }
    }
}

/// Visits the frames in the next `bytes`, of which the first begins after `skip`. Returns the bytes before a frame
/// whose start is incomplete.
fn follow(skip: &mut usize, bytes: &mut [u8], visit: &mut impl FnMut(FrameHeader<'_>) -> Visibility) -> usize {
    let mut start = *skip;

    while let Some(frame) = bytes.get(start..).and_then(FrameHeader::first_in).filter(FrameHeader::is_complete) {
        let length = HEADER + frame.length();
        if visit(frame) == Visibility::Hidden {
            bytes[start + 3] = UNKNOWN;
        }
        start += length;
    }

    *skip = start.saturating_sub(bytes.len());
    start.min(bytes.len())
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt, BufReader};

    use super::*;

    #[test]
    fn frames_are_visited_and_hidden_wherever_a_read_ends() {
        let empty = [0, 0, 0, DATA, 0, 0, 0, 0, 1];
        let padded = [0, 0, 3, DATA, PADDED, 0, 0, 0, 1, 2, 0, 0];
        // Its payload looks like the empty frame.
        let data = [0, 0, 9, DATA, 0, 0, 0, 0, 1];
        let sent = [&b"preface"[..], &data, &empty, &empty, &padded, &empty[..4]].concat();
        let mut expected = sent.clone();
        expected[7 + 18 + 3] = UNKNOWN;
        expected[7 + 27 + 3] = UNKNOWN;

        for (cut, room) in (0..sent.len()).flat_map(|cut| [1, 4, 9, 10, 100].map(|room| (cut, room))) {
            let mut stream = BufReader::new(sent[..cut].chain(&sent[cut..]));
            let mut reader = FrameReader::after(7);
            let mut received = Vec::<u8>::new();
            let mut visited = Vec::new();

            loop {
                let mut buffer = vec![0; room];
                let mut space = ReadBuf::new(&mut buffer);
                let polled =
                    reader.poll_read(&mut stream, &mut Context::from_waker(Waker::noop()), &mut space, |frame| {
                        visited.push((frame.length(), frame.padding()));
                        if frame.length() == frame.padding() { Visibility::Hidden } else { Visibility::Shown }
                    });
                assert!(matches!(polled, Poll::Ready(Ok(()))));
                if space.filled().is_empty() {
                    break;
                }
                received.extend(space.filled());
            }

            assert_eq!(visited, [(9, 0), (0, 0), (3, 3)], "cut at {cut}, reads of {room}");
            assert_eq!(received, expected, "cut at {cut}, reads of {room}");
        }
    }
}
