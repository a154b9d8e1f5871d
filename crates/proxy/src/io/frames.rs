//! The frames of an mTLS connection that proxies one TCP connection after another. Pure.
//!
//! A frame has a byte for its kind, and three for the length of its payload, which only data has.
//!
//! ```text
//! caller    handshake  data… END          OPEN            START data… END
//! service   handshake      data…  END          ACCEPTED         data…  END
//! ```
//!
//! Invariants
//! - Nothing is decoded beyond a signal until that has been taken, so no byte passes into another connection.
//! - There is no frame for a failure: the mTLS connection is closed instead.

use std::io;

use tokio::io::ReadBuf;

const HEADER_BYTES: usize = 4;
const PAYLOAD_MAX: usize = (1 << 24) - 1;
const DATA: u8 = 0;

/// A frame without a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Signal {
    /// The sender's application has closed its direction.
    End = 1,
    /// The caller has a further connection.
    Open = 2,
    /// The service's proxy would also accept a handshake.
    Accepted = 3,
    /// The caller has not chosen another instance meanwhile. Only now does the application get a connection.
    Start = 4,
}

#[derive(Default)]
pub(crate) struct Decoder {
    header: [u8; HEADER_BYTES],
    header_length: usize,
    /// The rest of the current frame's payload.
    unread: usize,
    signal: Option<Signal>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Encoder {
    /// Headers that must be written before any payload: at most a signal's and that of data.
    prefix: [u8; 2 * HEADER_BYTES],
    prefix_length: usize,
    /// The rest of the payload that the last header has announced.
    unsent: usize,
}

impl Decoder {
    /// Appends the payloads in `input` to `space`, until that is full or a signal has arrived. Returns the bytes used.
    pub(crate) fn decode(&mut self, input: &[u8], space: &mut ReadBuf<'_>) -> io::Result<usize> {
        let mut rest = input;

        while !rest.is_empty() && self.can_decode(space) {
            let count = if self.unread > 0 { self.take_payload(rest, space) } else { self.take_header(rest)? };
            rest = &rest[count..];
        }
        Ok(input.len() - rest.len())
    }

    /// Whether [`Self::decode`] would use any input.
    pub(crate) fn can_decode(&self, space: &ReadBuf<'_>) -> bool {
        self.signal.is_none() && (self.unread == 0 || space.remaining() > 0)
    }

    pub(crate) fn signal(&self) -> Option<Signal> {
        self.signal
    }

    pub(crate) fn take_signal(&mut self) -> Option<Signal> {
        self.signal.take()
    }

    fn take_payload(&mut self, input: &[u8], space: &mut ReadBuf<'_>) -> usize {
        let count = self.unread.min(input.len()).min(space.remaining());
        space.put_slice(&input[..count]);
        self.unread -= count;
        count
    }

    fn take_header(&mut self, input: &[u8]) -> io::Result<usize> {
        let count = input.len().min(HEADER_BYTES - self.header_length);
        self.header[self.header_length..][..count].copy_from_slice(&input[..count]);
        self.header_length = (self.header_length + count) % HEADER_BYTES;
        if self.header_length > 0 {
            return Ok(count);
        }

        let [kind, high, middle, low] = self.header;
        match (kind, u32::from_be_bytes([0, high, middle, low])) {
            (DATA, length @ 1..) => self.unread = length as usize,
            (1, 0) => self.signal = Some(Signal::End),
            (2, 0) => self.signal = Some(Signal::Open),
            (3, 0) => self.signal = Some(Signal::Accepted),
            (4, 0) => self.signal = Some(Signal::Start),
            _ => return Err(unexpected()),
        }
        Ok(count)
    }
}

impl Encoder {
    /// Adds `signal` to the prefix.
    pub(crate) fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.unsent > 0 || self.prefix_length > HEADER_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a frame has not been written completely"));
        }

        self.push([signal as u8, 0, 0, 0]);
        Ok(())
    }

    /// Prepares for a write of `length` bytes, which is above 0. Returns how many of them may follow the prefix.
    pub(crate) fn data(&mut self, length: usize) -> usize {
        if self.unsent == 0 {
            self.unsent = length.min(PAYLOAD_MAX);
            let [_, high, middle, low] = (self.unsent as u32).to_be_bytes();
            self.push([DATA, high, middle, low]);
        }

        self.unsent.min(length)
    }

    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix[..self.prefix_length]
    }

    /// Takes note of `written` bytes of the prefix and the payload. Returns how many were payload.
    pub(crate) fn advance(&mut self, written: usize) -> usize {
        let of_prefix = written.min(self.prefix_length);
        self.prefix.copy_within(of_prefix.., 0);
        self.prefix_length -= of_prefix;

        self.unsent -= written - of_prefix;
        written - of_prefix
    }

    fn push(&mut self, header: [u8; HEADER_BYTES]) {
        self.prefix[self.prefix_length..][..HEADER_BYTES].copy_from_slice(&header);
        self.prefix_length += HEADER_BYTES;
    }
}

/// The error for a frame that is unknown, or out of order.
pub(crate) fn unexpected() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the peer's proxy has sent an unexpected frame")
}

#[cfg(test)]
mod tests {
    use lictor_fuzz::{Target, outcome};

    use super::*;

    /// The bytes before each signal and after the last, and whether the input is invalid after them.
    type Decoded = (Vec<(Vec<u8>, Option<Signal>)>, bool);

    fn decode(mut input: &[u8], piece: usize, room: usize) -> Decoded {
        let mut decoder = Decoder::default();
        let mut parts = vec![(Vec::new(), None)];

        while !input.is_empty() {
            let mut buffer = vec![0; room];
            let mut space = ReadBuf::new(&mut buffer);
            let used = decoder.decode(&input[..piece.min(input.len())], &mut space);

            let last = parts.last_mut().unwrap();
            last.0.extend(space.filled());
            last.1 = decoder.take_signal();
            if last.1.is_some() {
                parts.push((Vec::new(), None));
            }

            let Ok(used) = used else { return (parts, true) };
            assert!(used > 0);
            input = &input[used..];
        }
        (parts, false)
    }

    /// Encodes for a writer that takes `piece` bytes at a time.
    fn encode(parts: &[(Vec<u8>, Option<Signal>)], piece: usize) -> Vec<u8> {
        let mut encoder = Encoder::default();
        let mut output = Vec::new();
        let mut write = |encoder: &mut Encoder, payload: &[u8]| {
            let before = output.len();
            output.extend(encoder.prefix().iter().chain(payload).take(piece));
            encoder.advance(output.len() - before)
        };

        for (bytes, signal) in parts {
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let count = encoder.data(rest.len());
                rest = &rest[write(&mut encoder, &rest[..count])..];
            }

            if let Some(signal) = signal {
                encoder.signal(*signal).unwrap();
            }
            while !encoder.prefix().is_empty() {
                write(&mut encoder, &[]);
            }
        }
        output
    }

    /// Other releases read these bytes.
    #[test]
    fn frames_have_their_documented_bytes() {
        let signals = [Signal::End, Signal::Open, Signal::Accepted, Signal::Start];
        let mut parts = Vec::from(signals.map(|signal| (Vec::new(), Some(signal))));
        parts.push((b"hi".to_vec(), None));

        assert_eq!(encode(&parts, 3), b"\x01\0\0\0\x02\0\0\0\x03\0\0\0\x04\0\0\0\0\0\0\x02hi");
    }

    #[test]
    fn end_cannot_cut_a_frame_short() {
        let mut encoder = Encoder::default();
        encoder.data(10);
        encoder.advance(HEADER_BYTES + 9);

        assert!(encoder.signal(Signal::End).is_err());
    }

    #[test]
    fn fuzz_result_depends_on_no_fragmentation_and_survives_encoding() {
        let seeds = vec![b"\0\0\0\x02hi\x01\0\0\0\x02\0\0\0\x04\0\0\0\0\0\0\x05\x01\0\0\0!".to_vec()];
        let words: &[&[u8]] = &[b"\0\0\0\x01", b"\x01\0\0\0", b"\x03\0\0\0", b"\0\xff\xff\xff", b"\0\0\0\0"];

        Target { name: "reuse-frames", seeds, words, cases: 2000 }.run(|bytes| {
            let (parts, is_invalid) = decode(bytes, usize::MAX, 4096);
            for (piece, room) in [(1, 64), (3, 1), (7, 2)] {
                assert_eq!(decode(bytes, piece, room), (parts.clone(), is_invalid));
                assert_eq!(decode(&encode(&parts, piece), usize::MAX, room), (parts.clone(), false));
            }
            outcome((parts.len().min(8), parts.first().map(|part| part.1), is_invalid))
        });
    }
}
