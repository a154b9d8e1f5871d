//! Joins the frames of an HTTP/2 header block, and divides a rewritten block into frames again.

use std::borrow::Cow;

use crate::http::frame_headers::{CONTINUATION, END_HEADERS, FrameHeader, HEADER, HEADERS, PADDED, PRIORITY};

/// The default of `SETTINGS_MAX_FRAME_SIZE`. h2 rejects a larger frame.
pub(super) const PAYLOAD_MAX: usize = 16 * 1024;
/// A stream dependency and a weight.
const PRIORITY_LENGTH: usize = 5;

/// A HEADERS frame, and the CONTINUATION frames that were joined to it.
pub(super) struct HeaderBlock<'a> {
    /// The encoded fields. If the block goes on in further frames, the last field may be cut.
    pub(super) fields: Cow<'a, [u8]>,
    /// The bytes that its frames take on the wire.
    pub(super) length: usize,
    stream: u32,
    /// The flags of the first frame, but for `PADDED` and `END_HEADERS`.
    flags: u8,
    priority: &'a [u8],
    is_complete: bool,
}

/// Why no header block could be read.
#[derive(Debug, PartialEq)]
pub(super) enum Unread {
    /// Some of its bytes have yet to arrive.
    Incomplete,
    /// h2 rejects the first frame.
    Malformed,
}

impl<'a> HeaderBlock<'a> {
    /// Reads the block whose HEADERS frame begins `bytes`, or its first `frames_max` frames.
    pub(super) fn read(bytes: &'a [u8], frames_max: usize) -> Result<Self, Unread> {
        let first = FrameHeader::first_in(bytes).ok_or(Unread::Incomplete)?;
        if first.length() > PAYLOAD_MAX {
            return Err(Unread::Malformed);
        }

        let payload = payload_at(bytes, 0, first)?;
        let (priority, fields) = split_payload(first.flags(), payload).ok_or(Unread::Malformed)?;

        let mut length = HEADER + payload.len();
        let mut is_complete = first.flags() & END_HEADERS != 0;
        let mut fragments = Vec::new();
        while !is_complete && 1 + fragments.len() < frames_max {
            let next = FrameHeader::first_in(&bytes[length..]).ok_or(Unread::Incomplete)?;
            // h2 ends the connection at any other frame.
            if next.kind() != CONTINUATION || next.stream() != first.stream() || next.length() > PAYLOAD_MAX {
                break;
            }

            fragments.push(payload_at(bytes, length, next)?);
            length += HEADER + next.length();
            is_complete = next.flags() & END_HEADERS != 0;
        }

        let mut fields = Cow::from(fields);
        for fragment in fragments {
            fields.to_mut().extend(fragment);
        }

        let flags = first.flags() & !(PADDED | END_HEADERS);
        Ok(Self { fields, length, stream: first.stream(), flags, priority, is_complete })
    }

    /// The frames that take the place of the block's own, with other `fields` and without padding.
    pub(super) fn frames_with(&self, fields: &[u8]) -> Vec<u8> {
        let payload = [self.priority, fields].concat();
        let count = payload.len().div_ceil(PAYLOAD_MAX);
        let mut frames = Vec::with_capacity(count * HEADER + payload.len());

        for (index, fragment) in payload.chunks(PAYLOAD_MAX).enumerate() {
            let (kind, flags) = if index == 0 { (HEADERS, self.flags) } else { (CONTINUATION, 0) };
            let end = if self.is_complete && index + 1 == count { END_HEADERS } else { 0 };

            frames.extend(&(fragment.len() as u32).to_be_bytes()[1..]);
            frames.extend([kind, flags | end]);
            frames.extend(self.stream.to_be_bytes());
            frames.extend(fragment);
        }

        frames
    }
}

/// The payload of the `frame` that begins at `offset`.
fn payload_at<'a>(bytes: &'a [u8], offset: usize, frame: FrameHeader<'_>) -> Result<&'a [u8], Unread> {
    bytes[offset + HEADER..].get(..frame.length()).ok_or(Unread::Incomplete)
}

/// The priority and the fields in the payload of a HEADERS frame (RFC 9113, section 6.2).
fn split_payload(flags: u8, mut payload: &[u8]) -> Option<(&[u8], &[u8])> {
    if flags & PADDED != 0 {
        let padding = usize::from(*payload.split_off_first()?);
        payload = &payload[..payload.len().checked_sub(padding)?];
    }

    payload.split_at_checked(if flags & PRIORITY == 0 { 0 } else { PRIORITY_LENGTH })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::frame_headers::{DATA, END_STREAM};

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
    }

    #[test]
    fn block_is_joined_once_all_of_it_has_arrived_and_divided_without_its_padding() {
        let first = frame(HEADERS, END_STREAM | PADDED | PRIORITY, 3, b"\x02prio.ab\0\0");
        let bytes = [first, frame(CONTINUATION, 0, 3, b""), frame(CONTINUATION, END_HEADERS, 3, b"cd")].concat();
        for cut in 0..bytes.len() {
            assert_eq!(HeaderBlock::read(&bytes[..cut], 3).err(), Some(Unread::Incomplete), "cut at {cut}");
        }

        let followed = [&bytes[..], &frame(CONTINUATION, 0, 3, b"e")].concat();
        let block = HeaderBlock::read(&followed, 9).unwrap();
        assert_eq!((&*block.fields, block.length), (&b"abcd"[..], bytes.len()));
        assert_eq!(block.frames_with(b"x"), frame(HEADERS, END_STREAM | END_HEADERS | PRIORITY, 3, b"prio.x"));

        let fields = [b'x'; PAYLOAD_MAX];
        let divided = [
            frame(HEADERS, END_STREAM | PRIORITY, 3, &[b"prio.", &fields[5..]].concat()),
            frame(CONTINUATION, END_HEADERS, 3, &fields[..5]),
        ];
        assert!(block.frames_with(&fields) == divided.concat());
    }

    #[test]
    fn block_stays_open_at_the_limit_and_before_a_frame_that_does_not_belong_to_it() {
        let first = frame(HEADERS, 0, 1, b"a");
        for (next, frames_max) in [
            (frame(CONTINUATION, END_HEADERS, 1, b"b"), 1),
            (frame(CONTINUATION, END_HEADERS, 3, b"b"), 9),
            (frame(CONTINUATION, END_HEADERS, 1, &[0; PAYLOAD_MAX + 1])[..HEADER].to_vec(), 9),
            (frame(DATA, END_HEADERS, 1, b"b"), 9),
        ] {
            let bytes = [&first[..], &next].concat();
            let block = HeaderBlock::read(&bytes, frames_max).unwrap();

            assert_eq!(block.length, first.len());
            assert_eq!(block.frames_with(&block.fields), first);
        }
    }

    #[test]
    fn first_frame_that_h2_rejects_is_not_awaited() {
        for bytes in [
            frame(HEADERS, 0, 1, &[0; PAYLOAD_MAX + 1])[..HEADER].to_vec(),
            frame(HEADERS, PADDED, 1, b"\x02a"),
            frame(HEADERS, PRIORITY, 1, b"abcd"),
        ] {
            assert_eq!(HeaderBlock::read(&bytes, 9).err(), Some(Unread::Malformed));
        }
    }
}
