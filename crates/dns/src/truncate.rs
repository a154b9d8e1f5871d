//! Truncates a message to its size limit, dropping records in the same order as Consul. No I/O.

use std::collections::BTreeSet;

use hickory_proto::ProtoError;
use hickory_proto::op::Message;
use hickory_proto::rr::{Name, RData};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};
use lictor_config::DnsConfig;

/// Maximum UDP message size without EDNS.
const PLAIN_UDP_BYTES: usize = 512;
/// Bytes of the largest UDP message, whatever the client says.
const UDP_BYTES_MAX: usize = 65_467;
/// Maximum answers over UDP without EDNS, regardless of configuration.
const PLAIN_UDP_ANSWERS_MAX: usize = 8;
/// Maximum TCP message size, given its 16-bit length prefix.
pub(crate) const TCP_BYTES_MAX: usize = 65_535;

/// The size limits of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Room {
    /// Bytes of the message.
    pub(crate) bytes: usize,
    /// Answers in it.
    pub(crate) answers: usize,
}

impl Room {
    /// Over TCP.
    pub(crate) const TCP: Self = Self { bytes: TCP_BYTES_MAX, answers: usize::MAX };

    /// Over UDP, to a client with this EDNS `payload` size, if any.
    pub(crate) fn udp(payload: Option<u16>, answer_limit: usize) -> Self {
        let bytes =
            payload.map_or(PLAIN_UDP_BYTES, |payload| usize::from(payload).clamp(PLAIN_UDP_BYTES, UDP_BYTES_MAX));
        let plain = bytes == PLAIN_UDP_BYTES;
        Self { bytes, answers: if plain { answer_limit.clamp(1, PLAIN_UDP_ANSWERS_MAX) } else { usize::MAX } }
    }
}

/// How a message is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Style {
    /// Whether to set the TC bit on truncation.
    pub(crate) announce: bool,
    /// Whether to compress names.
    pub(crate) compress: bool,
}

impl Style {
    /// As the configuration says.
    pub(crate) fn of(settings: &DnsConfig) -> Self {
        Self { announce: settings.enable_truncate, compress: !settings.disable_compression }
    }
}

/// The bytes of a message.
pub(crate) fn encode(message: &Message, compress: bool) -> Result<Vec<u8>, ProtoError> {
    if compress {
        return message.to_vec();
    }
    let mut bytes = Vec::with_capacity(PLAIN_UDP_BYTES);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_name_encoding(NameEncoding::Uncompressed);
    message.emit(&mut encoder)?;
    Ok(bytes)
}

/// Encodes `message` within `room`. Drops the authority section first, then trailing answers with their additional
/// records. One answer always remains. `announce` sets the TC bit if answers were dropped.
///
/// # Errors
/// The message cannot be encoded.
pub(crate) fn fit(mut message: Message, room: Room, style: Style) -> Result<Vec<u8>, ProtoError> {
    let Style { announce, compress } = style;
    let all = message.answers.len();
    retain_answers(&mut message, room.answers);
    message.metadata.truncation = announce && message.answers.len() < all;
    let bytes = encode(&message, compress)?;
    if bytes.len() <= room.bytes {
        return Ok(bytes);
    }
    message.authorities.clear();
    let fits = |count: usize| -> Result<Option<Vec<u8>>, ProtoError> {
        let mut message = message.clone();
        retain_answers(&mut message, count);
        message.metadata.truncation = announce && count < all;
        let bytes = encode(&message, compress)?;
        Ok((bytes.len() <= room.bytes).then_some(bytes))
    };
    // Binary search for the most answers that fit, since each attempt encodes the entire message.
    let (mut low, mut high, mut best) = (1, message.answers.len(), None);
    while low <= high {
        let middle = low.midpoint(high);
        match fits(middle)? {
            Some(bytes) => {
                best = Some(bytes);
                low = middle + 1;
            }
            None => high = middle - 1,
        }
    }
    if let Some(bytes) = best {
        return Ok(bytes);
    }
    message.answers.truncate(1);
    message.additionals.clear();
    message.metadata.truncation = announce;
    encode(&message, compress)
}

fn retain_answers(message: &mut Message, count: usize) {
    if message.answers.len() <= count {
        return;
    }
    message.answers.truncate(count);
    let targets: BTreeSet<&Name> = message
        .answers
        .iter()
        .filter_map(|record| match &record.data {
            RData::SRV(location) => Some(&location.target),
            RData::CNAME(alias) => Some(&alias.0),
            _ => None,
        })
        .collect();
    message.additionals.retain(|record| targets.contains(&record.name));
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::OpCode;
    use hickory_proto::rr::Record;
    use hickory_proto::rr::rdata::{A, SRV};

    use super::*;

    fn message(answers: u8) -> Message {
        let name = |text: &str| Name::from_ascii(text).unwrap();
        let mut message = Message::response(1, OpCode::Query);
        for number in 0..answers {
            let target = name(&format!("node-number-{number}.node.dc1.consul."));
            let location = SRV::new(1, 1, 80, target.clone());
            message.add_answer(Record::from_rdata(name("web.service.consul."), 0, RData::SRV(location)));
            message.add_additional(Record::from_rdata(target, 0, RData::A(A::new(10, 0, 0, number))));
        }
        message.add_authority(Record::from_rdata(name("consul."), 0, RData::A(A::new(1, 1, 1, 1))));
        message
    }

    fn fitted(answers: u8, room: Room) -> Message {
        let bytes = fit(message(answers), room, Style { announce: true, compress: true }).unwrap();
        assert!(bytes.len() <= room.bytes, "{} bytes in room for {}", bytes.len(), room.bytes);
        Message::from_vec(&bytes).unwrap()
    }

    #[test]
    fn plain_udp_gets_few_answers_with_addresses() {
        let got = fitted(20, Room::udp(None, 3));
        assert_eq!((got.answers.len(), got.additionals.len(), got.metadata.truncation), (3, 3, true));
        assert!(!fitted(2, Room::udp(None, 3)).metadata.truncation);
    }

    #[test]
    fn edns_client_gets_what_fits() {
        let got = fitted(100, Room::udp(Some(1232), 3));
        assert!(got.answers.len() > 3 && got.answers.len() < 100, "{}", got.answers.len());
        assert_eq!(got.answers.len(), got.additionals.len());
        assert!(got.authorities.is_empty() && got.metadata.truncation);
        let all = fitted(100, Room::TCP);
        assert_eq!((all.answers.len(), all.authorities.len(), all.metadata.truncation), (100, 1, false));
    }

    #[test]
    fn compression_can_be_disabled() {
        let (short, long) = (encode(&message(5), true).unwrap(), encode(&message(5), false).unwrap());
        assert!(long.len() > short.len() + 100, "{} and {}", short.len(), long.len());
        assert_eq!(Message::from_vec(&long).unwrap().answers, Message::from_vec(&short).unwrap().answers);
    }

    #[test]
    fn one_answer_remains_even_if_its_address_does_not_fit() {
        let bytes = fit(message(5), Room { bytes: 60, answers: 3 }, Style { announce: false, compress: true }).unwrap();
        let got = Message::from_vec(&bytes).unwrap();
        assert_eq!((got.answers.len(), got.additionals.len(), got.metadata.truncation), (1, 0, false));
    }
}
