//! Just enough of DNS to answer a query for a hostname with one IPv4 address.

use std::net::Ipv4Addr;

const HEADER_BYTES: usize = 12;
const LABEL_BYTES_MAX: u8 = 63;
const CLASS_IN: [u8; 2] = [0, 1];
const TYPE_A: u16 = 1;
/// AAAA, SVCB and HTTPS. They get no records, since the real ones would lead past the gateway.
const EMPTY_TYPES: [u16; 3] = [28, 64, 65];
/// Short, so that applications soon notice a removed destination.
const TTL_SECONDS: u32 = 5;

/// The question of a standard query for an address.
pub(super) struct Question<'a> {
    /// In lower case, without a final dot.
    pub(super) name: String,
    kind: u16,
    /// The query up to the end of the question.
    bytes: &'a [u8],
}

impl<'a> Question<'a> {
    /// `None` for any other message, which the name servers get.
    pub(super) fn parse(query: &'a [u8]) -> Option<Self> {
        let (header, mut rest) = query.split_first_chunk::<HEADER_BYTES>()?;
        // The QR bit, the opcode and the number of questions.
        if header[2] & 0xf8 != 0 || header[4..6] != [0, 1] {
            return None;
        }
        let mut labels = Vec::new();
        loop {
            let (&length, after) = rest.split_first().filter(|(length, _)| **length <= LABEL_BYTES_MAX)?;
            let label;
            (label, rest) = after.split_at_checked(length.into())?;
            if length == 0 {
                break;
            }
            labels.push(str::from_utf8(label).ok().filter(|label| !label.contains('.'))?);
        }
        let (fields, rest) = rest.split_first_chunk::<4>()?;
        let kind = u16::from_be_bytes([fields[0], fields[1]]);
        let is_for_address = fields[2..] == CLASS_IN && (kind == TYPE_A || EMPTY_TYPES.contains(&kind));
        let bytes = &query[..query.len() - rest.len()];
        is_for_address.then(|| Self { name: labels.join(".").to_ascii_lowercase(), kind, bytes })
    }

    /// The response if the name has `address` and no other.
    pub(super) fn answer(&self, address: Ipv4Addr) -> Vec<u8> {
        let (mut response, has_record) = (self.bytes.to_vec(), self.kind == TYPE_A);
        // An authoritative response with the query's RD bit; recursion is available.
        (response[2], response[3]) = (0x84 | (response[2] & 1), 0x80);
        response[6..HEADER_BYTES].copy_from_slice(&[0, u8::from(has_record), 0, 0, 0, 0]);
        if has_record {
            // The name is a pointer to the question's.
            response.extend([0xc0, HEADER_BYTES as u8]);
            response.extend(TYPE_A.to_be_bytes().into_iter().chain(CLASS_IN).chain(TTL_SECONDS.to_be_bytes()));
            response.extend([0, 4].into_iter().chain(address.octets()));
        }
        response
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A query with an EDNS record.
    pub(in super::super) fn query(name: &str, kind: u8) -> Vec<u8> {
        let labels = name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
        let header = [7, 9, 1, 0x20, 0, 1, 0, 0, 0, 0, 0, 1];
        header.into_iter().chain(labels).chain([0, 0, kind, 0, 1]).chain([0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0]).collect()
    }

    #[test]
    fn address_queries_get_one_record_or_none_and_other_types_no_response() {
        let respond = |kind| Question::parse(&query("Db.x", kind)).map(|it| it.answer(Ipv4Addr::new(253, 1, 2, 3)));
        let record = b"\xc0\x0c\0\x01\0\x01\0\0\0\x05\0\x04\xfd\x01\x02\x03";
        let a = [&b"\x07\x09\x85\x80\0\x01\0\x01\0\0\0\0\x02Db\x01x\0\0\x01\0\x01"[..], &record[..]].concat();
        assert_eq!(respond(1), Some(a));
        assert_eq!(respond(28).unwrap(), b"\x07\x09\x85\x80\0\x01\0\0\0\0\0\0\x02Db\x01x\0\0\x1c\0\x01");
        assert_eq!(respond(33), None, "SRV");
    }

    #[test]
    fn truncated_queries_and_responses_are_not_answered() {
        let mut complete = query("db.x", 1);
        let end = Question::parse(&complete).unwrap().bytes.len();
        assert!((0..end).all(|length| Question::parse(&complete[..length]).is_none()));
        complete[2] |= 0x80;
        assert!(Question::parse(&complete).is_none());
    }
}
