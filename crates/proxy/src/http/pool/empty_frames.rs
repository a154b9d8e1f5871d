//! Hides empty DATA frames from h2, which ends a connection at the 101st of its life and has no setting for that.

use std::collections::VecDeque;

use crate::http::frame_headers::{DATA, END_STREAM, FrameHeaders, PADDED};

/// Padding uses up the server's windows, and h2 cannot open them for a hidden frame. So only one frame of padding is
/// hidden for each of this many recent streams. Node.js sends one, before trailers.
const PADDED_STREAMS: usize = 64;
/// The hidden padding after which the connection takes no new requests. Its window is eight times as large.
const PADDING_MAX: usize = 256 * 1024 * 1024;

/// Follows the frames that the server sends.
#[derive(Default)]
pub(super) struct EmptyFrames {
    frames: FrameHeaders,
    padded_streams: VecDeque<u32>,
    hidden_padding: usize,
}

impl EmptyFrames {
    /// Changes the type of the empty DATA frames in the next `bytes`, except of one whose header spans two reads.
    pub(super) fn mask(&mut self, bytes: &mut [u8]) {
        self.frames.follow(bytes, |mut frame| {
            if frame.kind() != DATA || frame.flags() & END_STREAM != 0 || frame.stream() == 0 {
                return;
            }
            if frame.length() == 0 {
                frame.hide();
                return;
            }

            let is_padding = frame.flags() & PADDED != 0
                && frame.rest.first().is_some_and(|padding| usize::from(*padding) + 1 == frame.length());
            if is_padding && !self.padded_streams.contains(&frame.stream()) && frame.hide() {
                self.padded_streams.truncate(PADDED_STREAMS - 1);
                self.padded_streams.push_front(frame.stream());
                self.hidden_padding += frame.length();
            }
        });
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.hidden_padding > PADDING_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::frame_headers::UNKNOWN;

    #[test]
    fn first_frame_of_padding_is_hidden_on_each_stream() {
        let mut frames = EmptyFrames::default();

        for (stream, padding, expected) in [(1, 1, DATA), (1, 2, UNKNOWN), (3, 2, UNKNOWN), (1, 2, DATA)] {
            let mut frame = [0, 0, 3, DATA, PADDED, 0, 0, 0, stream, padding, 0, 0];
            frames.mask(&mut frame);
            assert_eq!(frame[3], expected, "stream {stream} with {padding} of padding");
        }
    }

    #[test]
    fn only_empty_data_frames_change_wherever_a_read_ends() {
        let empty = [0, 0, 0, DATA, 0, 0, 0, 0, 1];
        let (data, last) = ([0, 0, 9, DATA, 0, 0, 0, 0, 1], [0, 0, 0, DATA, END_STREAM, 0, 0, 0, 1]);
        // A payload looks like the empty frame too.
        let sent = [data, empty, empty, last].concat();
        for cut in 0..sent.len() {
            let (mut frames, mut received, mut expected) = (EmptyFrames::default(), sent.clone(), sent.clone());
            frames.mask(&mut received[..cut]);
            frames.mask(&mut received[cut..]);
            expected[21] = if (19..27).contains(&cut) { DATA } else { UNKNOWN };
            assert_eq!(received, expected, "{cut}");
        }
    }
}
