//! Hides empty DATA frames from h2, which ends a connection at the 101st of its life and has no setting for that.

use crate::http::frame_headers::FrameHeaders;

const DATA: u8 = 0;
const END_STREAM: u8 = 1;
/// A frame type that has no meaning, so receivers ignore it (RFC 9113, section 4.1).
const UNKNOWN: u8 = 0xff;

/// Follows the frames that the server sends.
#[derive(Default)]
pub(super) struct EmptyFrames(FrameHeaders);

impl EmptyFrames {
    /// Changes the type of the empty DATA frames in the next `bytes`, except of one whose header spans two reads.
    pub(super) fn mask(&mut self, bytes: &mut [u8]) {
        self.0.follow(bytes, |header| {
            if let [0, 0, 0, kind @ DATA, flags, a, b, c, d] = header
                && *flags & END_STREAM == 0
                && [*a, *b, *c, *d] != [0; 4]
            {
                *kind = UNKNOWN;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
