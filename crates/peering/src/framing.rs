//! gRPC's message framing. Unlike a gRPC library's, it can skip an oversized message and go on with the stream.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;

/// A compression flag and a length.
const HEADER_BYTES: usize = 5;
/// How much of an oversized message is retained, to name it in the rejection.
const START_BYTES: usize = 1024;

/// One received message.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    /// All of it.
    Complete(Bytes),
    /// The start of one over the limit. The rest is discarded as it arrives.
    Oversized(Bytes),
}

/// Frames a message.
pub fn frame(message: &impl Message) -> Bytes {
    let encoded = message.encode_to_vec();
    let mut framed = Vec::with_capacity(HEADER_BYTES + encoded.len());
    framed.put_u8(0);
    framed.put_u32(encoded.len() as u32);
    framed.extend(encoded);
    framed.into()
}

/// Splits the body of a call into messages.
#[derive(Default)]
pub struct Deframer {
    /// The incomplete message, with its header.
    partial: Vec<u8>,
    /// Bytes of an oversized message that are still to come.
    discarding: usize,
}

impl Deframer {
    /// Consumes `input` up to the end of the next message. `None` once all of it is consumed.
    ///
    /// # Errors
    /// The message is compressed, which this side has not offered.
    pub fn next(&mut self, input: &mut Bytes, limit: usize) -> Result<Option<Frame>, &'static str> {
        let discarded = self.discarding.min(input.len());
        input.advance(discarded);
        self.discarding -= discarded;
        if !self.fill(input, HEADER_BYTES) {
            return Ok(None);
        }
        let mut header = &self.partial[..HEADER_BYTES];
        if header.get_u8() != 0 {
            return Err("the peer sent a compressed message");
        }
        let length = header.get_u32() as usize;
        let retained = if length > limit { START_BYTES.min(length) } else { length };
        if !self.fill(input, HEADER_BYTES + retained) {
            return Ok(None);
        }
        self.discarding = length - retained;
        let message = Bytes::from(std::mem::take(&mut self.partial)).slice(HEADER_BYTES..);
        Ok(Some(if length > limit { Frame::Oversized(message) } else { Frame::Complete(message) }))
    }

    fn fill(&mut self, input: &mut Bytes, size: usize) -> bool {
        let missing = size.saturating_sub(self.partial.len());
        self.partial.extend_from_slice(&input.split_to(missing.min(input.len())));
        self.partial.len() >= size
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export;
    use crate::wire::{Payload, Response, StreamMessage};

    #[test]
    fn oversized_message_is_named_without_being_buffered_and_the_stream_goes_on() {
        let large = export::service_list(vec!["x".repeat(100_000)]).into_response(7);
        let messages = [Payload::Response(large), Payload::Heartbeat(())];
        let body = messages.map(|it| frame(&StreamMessage::from(it))).concat();
        for size in [1, 3, 1000, body.len()] {
            let mut deframer = Deframer::default();
            let mut frames = Vec::new();
            for mut chunk in body.chunks(size).map(Bytes::copy_from_slice) {
                frames.extend(std::iter::from_fn(|| deframer.next(&mut chunk, 4096).unwrap()));
                assert!(deframer.partial.capacity() < 4096);
            }
            let [Frame::Oversized(start), Frame::Complete(heartbeat)] = &frames[..] else { panic!("{frames:?}") };
            let named = Response::of_truncated(start).unwrap();
            assert_eq!([named.nonce, named.id], ["00000007", "exported-service-list"]);
            assert_eq!(heartbeat[..], [0x2a, 0]);
        }
    }
}
