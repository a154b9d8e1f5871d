//! Finds the frame headers in the bytes of an HTTP/2 connection.

const HEADER: usize = 9;

/// Follows the frames of one direction.
#[derive(Default)]
pub(super) struct FrameHeaders {
    /// The bytes until the next frame header.
    skip: usize,
    header: [u8; HEADER],
    filled: usize,
}

impl FrameHeaders {
    /// For a direction whose frames begin after `preface` bytes.
    pub(super) fn after(preface: usize) -> Self {
        Self { skip: preface, ..Self::default() }
    }

    /// Calls `visit` for each header that ends in the next `bytes`, with the part of it that they contain.
    pub(super) fn follow(&mut self, mut bytes: &mut [u8], mut visit: impl FnMut(&mut [u8])) {
        while self.skip < bytes.len() {
            bytes = &mut bytes[std::mem::take(&mut self.skip)..];
            let (part, rest) = bytes.split_at_mut(bytes.len().min(HEADER - self.filled));
            self.header[self.filled..][..part.len()].copy_from_slice(part);
            self.filled = (self.filled + part.len()) % HEADER;

            if self.filled == 0 {
                self.skip = u32::from_be_bytes([0, self.header[0], self.header[1], self.header[2]]) as usize;
                visit(part);
            }
            bytes = rest;
        }

        self.skip -= bytes.len();
    }
}
