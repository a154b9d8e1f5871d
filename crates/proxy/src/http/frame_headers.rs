//! Finds the frame headers in the bytes of an HTTP/2 connection.

pub(super) const HEADER: usize = 9;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const SETTINGS: u8 = 4;
pub(super) const WINDOW_UPDATE: u8 = 8;
/// A frame type that has no meaning, so receivers ignore it (RFC 9113, section 4.1).
pub(super) const UNKNOWN: u8 = 0xff;

pub(super) const END_STREAM: u8 = 1;
pub(super) const ACK: u8 = 1;
pub(super) const PADDED: u8 = 8;

/// The header of a frame that is being read.
pub(super) struct FrameHeader<'a> {
    bytes: &'a [u8; HEADER],
    /// Its bytes in the current read.
    part: &'a mut [u8],
    /// What follows it in the current read.
    pub(super) rest: &'a [u8],
}

impl<'a> FrameHeader<'a> {
    /// The header with which `bytes` begin, if they hold all of it. It cannot be hidden.
    pub(super) fn first_in(bytes: &'a [u8]) -> Option<Self> {
        let (bytes, rest) = bytes.split_first_chunk()?;
        Some(Self { bytes, part: &mut [], rest })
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

    /// Makes h2 ignore the frame. Returns false, and changes nothing, if the header spans two reads.
    pub(super) fn hide(&mut self) -> bool {
        let is_complete = self.part.len() == HEADER;
        if is_complete {
            self.part[3] = UNKNOWN;
        }
        is_complete
    }
}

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

    /// Calls `visit` for each header that ends in the next `bytes`.
    pub(super) fn follow(&mut self, mut bytes: &mut [u8], mut visit: impl FnMut(FrameHeader<'_>)) {
        while self.skip < bytes.len() {
            bytes = &mut bytes[std::mem::take(&mut self.skip)..];
            let (part, rest) = bytes.split_at_mut(bytes.len().min(HEADER - self.filled));
            self.header[self.filled..][..part.len()].copy_from_slice(part);
            self.filled = (self.filled + part.len()) % HEADER;

            if self.filled == 0 {
                let header = FrameHeader { bytes: &self.header, part, rest };
                self.skip = header.length();
                visit(header);
            }
            bytes = rest;
        }

        self.skip -= bytes.len();
    }
}
