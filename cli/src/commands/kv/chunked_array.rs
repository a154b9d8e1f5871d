//! Parses a JSON array that arrives in chunks, element by element.
//!
//! Each element is parsed from a slice, because serde_json's parser for readers takes one byte at a time.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use serde::de::DeserializeOwned;

/// Calls `visit` with each element. Fails if the chunks end before the array does.
pub(super) fn for_each<T: DeserializeOwned>(
    chunks: impl Iterator<Item = Bytes>,
    mut visit: impl FnMut(T) -> io::Result<()>,
) -> io::Result<()> {
    let mut input = Input { chunks, unread: BytesMut::new() };
    input.expect(b'[')?;
    if input.peek()? == b']' {
        return Ok(());
    }

    loop {
        visit(input.element()?)?;
        if input.peek()? == b']' {
            return Ok(());
        }
        input.expect(b',')?;
    }
}

struct Input<Chunks> {
    chunks: Chunks,
    unread: BytesMut,
}

impl<Chunks: Iterator<Item = Bytes>> Input<Chunks> {
    /// Skips whitespace, and returns the next byte without consuming it.
    fn peek(&mut self) -> io::Result<u8> {
        loop {
            match self.unread.first() {
                Some(byte) if byte.is_ascii_whitespace() => self.unread.advance(1),
                Some(byte) => return Ok(*byte),
                None => self.read_more()?,
            }
        }
    }

    fn expect(&mut self, expected: u8) -> io::Result<()> {
        if self.peek()? != expected {
            let message = format!("the response is not a JSON array: expected `{}`", char::from(expected));
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }

        self.unread.advance(1);
        Ok(())
    }

    /// The element must be an object. A number could be taken for complete at the end of a chunk.
    fn element<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        loop {
            let mut elements = serde_json::Deserializer::from_slice(&self.unread).into_iter();
            match elements.next() {
                Some(Ok(element)) => {
                    let length = elements.byte_offset();
                    self.unread.advance(length);
                    return Ok(element);
                }
                Some(Err(error)) if !error.is_eof() && !self.may_end_within_a_number() => return Err(error.into()),
                _ => self.read_more()?,
            }
        }
    }

    /// serde_json reports such an end as a syntax error, if the number is in a field that it skips.
    fn may_end_within_a_number(&self) -> bool {
        matches!(self.unread.last(), Some(b'-' | b'+' | b'.' | b'e' | b'E'))
    }

    /// Doubles the unread bytes, so that the attempts at a large element take linear time in total.
    fn read_more(&mut self) -> io::Result<()> {
        let before = self.unread.len();
        while self.unread.len() <= 2 * before
            && let Some(chunk) = self.chunks.next()
        {
            self.unread.extend_from_slice(&chunk);
        }

        if self.unread.len() == before {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the response ends before its JSON array"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::KvEntry;

    use super::*;

    const LISTING: &str = r#" [ {"LockIndex":0,"Key":"a/ä\ud83d\ude00\"],","Flags":18446744073709551615,"Value":null,
        "CreateIndex":10,"ModifyIndex":120,"Later":[-1.5e-3,true]} ,
        {"LockIndex":1,"Key":"b","Flags":0,"Value":"dmFsdWU=","CreateIndex":1,"ModifyIndex":2} ]"#;

    fn parse<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> io::Result<Vec<KvEntry>> {
        let mut entries = Vec::new();
        for_each(chunks.into_iter().map(Bytes::copy_from_slice), |entry| {
            entries.push(entry);
            Ok(())
        })?;
        Ok(entries)
    }

    #[test]
    fn every_division_into_chunks_gives_the_entries_of_the_complete_listing() {
        for listing in [LISTING, "[]", "[\n]"] {
            let expected: Vec<KvEntry> = serde_json::from_str(listing).unwrap();

            for length in 1..=listing.len() {
                let (head, tail) = listing.as_bytes().split_at(length);
                assert_eq!(parse([head, b"", tail]).unwrap(), expected, "split at {length}");
                assert_eq!(parse(listing.as_bytes().chunks(length)).unwrap(), expected, "chunks of {length}");
            }
        }
    }

    #[test]
    fn truncated_or_malformed_listing_is_an_error() {
        for length in 0..LISTING.len() {
            let error = parse([&LISTING.as_bytes()[..length]]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "{length}: {error}");
        }

        for malformed in ["null".to_owned(), LISTING.replace("} ,", "}"), LISTING.replace("} ]", "},]")] {
            assert_eq!(parse([malformed.as_bytes()]).unwrap_err().kind(), io::ErrorKind::InvalidData, "{malformed}");
        }
    }
}
