//! Pre-encoded responses. Records are serialized once; for each client they are only shuffled, truncated and given the
//! query's ID and spelling of the name. No I/O.
//!
//! Invariants
//! - A client gets what [`crate::truncate::fit`] would produce from the same records: the same code and flags, and as
//!   many answers as fit (at least one), each with its additional records.
//! - Instances are shuffled uniformly for each client.
//! - No data from one client's query appears in the response to another.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use hickory_proto::ProtoError;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RData, Record};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};
use lictor_runtime::Rng;

use crate::answer::Sections;
use crate::packet::{EDNS_BYTES, HEADER_BYTES, ParsedQuery, TRUNCATED, write_edns};
use crate::truncate::{Room, Style};

/// The bits that mark a compression pointer.
const POINTER: u16 = 0xc000;
/// The first offset that a compression pointer cannot address.
const POINTED_END: usize = 0x4000;
/// Bytes of a pointer.
const POINTER_BYTES: usize = 2;
/// Bytes of a record between its owner and its data.
const FIXED_BYTES: usize = 10;
/// Bytes of SRV data before the target.
const LOCATION_BYTES: usize = 6;
/// Numbers at the end of SOA data, of which the first is the serial number.
const SOA_NUMBERS_BYTES: usize = 20;
/// Bits of each random number left unused, to keep the shuffle's bias negligible.
const SPARE_BITS: u32 = 24;
const ANSWER: u8 = 0b1000_0000;
const AUTHORITATIVE: u8 = 0b0000_0100;
const RECURSION_AVAILABLE: u8 = 0b1000_0000;

/// A response shared by all clients that send the same question.
#[derive(Debug, PartialEq)]
pub(crate) struct EncodedResponse {
    code: u8,
    recursion_available: bool,
    style: Style,
    /// The encoded records, without their owner names. The answers' owner is the query name.
    bytes: Vec<u8>,
    answers: Vec<Piece>,
    /// Whether to shuffle the answers.
    shuffled: bool,
    /// Maximum number of answers, regardless of message size.
    most: usize,
    /// Additional records for SRV targets, each sent once with the answers that name it.
    companions: Vec<Companion>,
    /// Additional records of the query name, sent only with a complete answer section.
    along: Vec<Piece>,
    /// The domain's SOA, for negative responses.
    soa: Option<Soa>,
}

#[derive(Clone, Debug, PartialEq)]
struct Piece {
    at: Range<usize>,
    companion: Option<usize>,
}

#[derive(Debug, PartialEq)]
struct Companion {
    owner: Vec<u8>,
    at: Range<usize>,
}

#[derive(Debug, PartialEq)]
struct Soa {
    /// Offset of the domain within the query name.
    before: usize,
    time_to_live: u32,
    numbers: [u8; SOA_NUMBERS_BYTES],
}

/// Encoding options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EncodeOptions {
    /// How messages are written.
    pub(crate) style: Style,
    /// Whether recursors are configured.
    pub(crate) recursion_available: bool,
    /// Whether to shuffle the answers.
    pub(crate) shuffled: bool,
    /// Maximum number of answers, regardless of message size.
    pub(crate) most: usize,
}

/// Buffers reused across responses to avoid allocation.
#[derive(Default)]
pub(crate) struct Scratch {
    /// A permutation of the answer indexes.
    order: Vec<u32>,
    /// The message offset of each companion's owner name, or 0 if it is not included.
    owners: Vec<u32>,
}

impl EncodedResponse {
    /// Encodes `sections` for `name` in `domain`. Returns `None` if they cannot be shared, as with CNAME or PTR
    /// answers.
    ///
    /// # Errors
    /// A record cannot be encoded.
    pub(crate) fn of(
        sections: &Sections,
        name: &Name,
        domain: &Name,
        manner: EncodeOptions,
    ) -> Result<Option<Self>, ProtoError> {
        let mut prepared = Self {
            code: sections.code.map_or(0, |code| code.low()),
            recursion_available: manner.recursion_available,
            style: manner.style,
            bytes: Vec::new(),
            answers: Vec::with_capacity(sections.answers.len()),
            shuffled: manner.shuffled,
            most: manner.most,
            companions: Vec::new(),
            along: Vec::new(),
            soa: None,
        };
        let mut companions = BTreeMap::new();
        for record in &sections.additionals {
            let at = prepared.write_record(record)?;
            if record.name == *name {
                prepared.along.push(Piece { at, companion: None });
            } else if companions.insert(record.name.clone(), prepared.companions.len()).is_some() {
                return Ok(None);
            } else {
                prepared.companions.push(Companion { owner: wire(&record.name)?, at });
            }
        }
        for record in &sections.answers {
            let companion = match &record.data {
                RData::SRV(location) => companions.get(&location.target).copied(),
                RData::CNAME(_) | RData::PTR(_) => return Ok(None),
                _ => None,
            };
            if record.name != *name {
                return Ok(None);
            }
            let at = prepared.write_record(record)?;
            prepared.answers.push(Piece { at, companion });
        }
        for record in &sections.authorities {
            let RData::SOA(soa) = &record.data else { return Ok(None) };
            let data = data_of(record)?;
            let mut numbers = [0; SOA_NUMBERS_BYTES];
            numbers.copy_from_slice(&data[data.len() - SOA_NUMBERS_BYTES..]);
            let is_usual = record.name == *domain
                && soa.mname == Name::from_ascii("ns")?.append_domain(domain)?
                && soa.rname == Name::from_ascii("hostmaster")?.append_domain(domain)?;
            if !is_usual {
                return Ok(None);
            }
            let before = wire(name)?.len().saturating_sub(wire(domain)?.len());
            prepared.soa = Some(Soa { before, time_to_live: record.ttl, numbers });
        }
        prepared.bytes.shrink_to_fit();
        Ok(Some(prepared))
    }

    /// Whether this is a negative response.
    pub(crate) fn is_empty(&self) -> bool {
        self.answers.is_empty()
    }

    /// Whether the name exists, even if it has no records of the query type.
    pub(crate) fn name_exists(&self) -> bool {
        self.code == ResponseCode::NoError.low()
    }

    /// Approximate size in memory, in bytes.
    pub(crate) fn size(&self) -> usize {
        let companions: usize =
            self.companions.iter().map(|companion| size_of::<Companion>() + companion.owner.len()).sum();
        let pieces = (self.answers.len() + self.along.len()) * size_of::<Piece>();
        size_of::<Self>() + self.bytes.len() + pieces + companions
    }

    fn write_record(&mut self, record: &Record) -> Result<Range<usize>, ProtoError> {
        let begin = self.bytes.len();
        let data = data_of(record)?;
        self.bytes.extend_from_slice(&u16::from(record.record_type()).to_be_bytes());
        self.bytes.extend_from_slice(&u16::from(record.dns_class).to_be_bytes());
        self.bytes.extend_from_slice(&record.ttl.to_be_bytes());
        let length = u16::try_from(data.len()).map_err(|_| ProtoError::from("the data of a record is too long"))?;
        self.bytes.extend_from_slice(&length.to_be_bytes());
        self.bytes.extend_from_slice(&data);
        Ok(begin..self.bytes.len())
    }

    /// Overwrites `out` with the response to `query`. `serial` is the zone's current serial number.
    pub(crate) fn write(
        &self,
        query: &ParsedQuery<'_>,
        room: Room,
        serial: u32,
        rng: &dyn Rng,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) {
        out.clear();
        out.extend_from_slice(&query.id);
        out.extend_from_slice(&[0; HEADER_BYTES - 2]);
        out.extend_from_slice(query.question);
        let edns = query.payload.map_or(0, |_| EDNS_BYTES);
        let budget = room.bytes.saturating_sub(edns);
        let (answers, mut additional) = self.write_answers(query, budget, room.answers, rng, scratch, out);
        let mut authorities = 0;
        let name = &query.question[..query.question.len() - 4];
        if let Some(soa) = &self.soa {
            let before = out.len();
            self.write_soa(soa, name, serial, out);
            authorities = 1;
            if out.len() > budget {
                out.truncate(before);
                authorities = 0;
            }
        }
        if !self.along.is_empty() && answers == self.answers.len() {
            let before = out.len();
            for piece in &self.along {
                self.write_owner(name, out);
                out.extend_from_slice(&self.bytes[piece.at.clone()]);
            }
            additional += self.along.len();
            if out.len() > budget {
                out.truncate(before);
                additional -= self.along.len();
            }
        }
        if let Some(payload) = query.payload {
            write_edns(payload, out);
            additional += 1;
        }
        // Answers beyond `most` do not count as truncation: TCP would not return them either.
        let cut = self.style.announce && answers < self.answers.len().min(self.most);
        out[2] = ANSWER | AUTHORITATIVE | query.flags | if cut { TRUNCATED } else { 0 };
        out[3] = self.code | query.more_flags | if self.recursion_available { RECURSION_AVAILABLE } else { 0 };
        for (at, count) in [(4, 1), (6, answers), (8, authorities), (10, additional)] {
            // The record count of a 64 KiB message fits in 16 bits.
            out[at..at + 2].copy_from_slice(&(count as u16).to_be_bytes());
        }
    }

    /// Writes as many answers as fit, then their additional records. Returns both counts.
    fn write_answers(
        &self,
        query: &ParsedQuery<'_>,
        budget: usize,
        answers_max: usize,
        rng: &dyn Rng,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> (usize, usize) {
        let name = &query.question[..query.question.len() - 4];
        let selected = self.answers.len().min(self.most).min(answers_max);
        if self.shuffled && self.answers.len() > 1 {
            scratch.shuffle(self.answers.len(), selected, rng);
        }
        scratch.owners.clear();
        scratch.owners.resize(self.companions.len(), 0);
        let (mut answers, mut beside) = (0, 0);
        for position in 0..selected {
            let chosen =
                if self.shuffled && self.answers.len() > 1 { scratch.order[position] as usize } else { position };
            let Piece { at, companion } = &self.answers[chosen];
            let target = out.len() + self.owner_bytes(name) + FIXED_BYTES + LOCATION_BYTES;
            let new = companion.filter(|companion| scratch.owners[*companion] == 0);
            let bytes = self.owner_bytes(name) + at.len();
            let brings = new.map_or(0, |companion| {
                let Companion { owner, at } = &self.companions[companion];
                self.pointer_bytes(target).unwrap_or(owner.len()) + at.len()
            });
            let is_first = answers == 0;
            let fits = out.len() + bytes + beside + brings <= budget;
            if !fits && !is_first {
                break;
            }
            self.write_owner(name, out);
            out.extend_from_slice(&self.bytes[at.clone()]);
            answers += 1;
            if let (Some(companion), true) = (new, fits) {
                beside += brings;
                scratch.owners[companion] = target as u32;
            }
            if !fits {
                break;
            }
        }
        let mut additional = 0;
        for (companion, target) in self.companions.iter().zip(&scratch.owners).filter(|(_, target)| **target > 0) {
            match self.pointer_bytes(*target as usize) {
                Some(_) => out.extend_from_slice(&(POINTER | *target as u16).to_be_bytes()),
                None => out.extend_from_slice(&companion.owner),
            }
            out.extend_from_slice(&self.bytes[companion.at.clone()]);
            additional += 1;
        }
        (answers, additional)
    }

    /// The size of a pointer to the name at `offset`, if compression can be used.
    fn pointer_bytes(&self, offset: usize) -> Option<usize> {
        (self.style.compress && offset < POINTED_END).then_some(POINTER_BYTES)
    }

    fn owner_bytes(&self, name: &[u8]) -> usize {
        if self.style.compress { POINTER_BYTES } else { name.len() }
    }

    /// Writes the query name.
    fn write_owner(&self, name: &[u8], out: &mut Vec<u8>) {
        self.write_name(HEADER_BYTES, name, out);
    }

    fn write_name(&self, offset: usize, name: &[u8], out: &mut Vec<u8>) {
        if self.style.compress {
            out.extend_from_slice(&(POINTER | offset as u16).to_be_bytes());
        } else {
            out.extend_from_slice(name);
        }
    }

    fn write_soa(&self, soa: &Soa, name: &[u8], serial: u32, out: &mut Vec<u8>) {
        const TYPE_AND_CLASS: [u8; 4] = [0, 6, 0, 1];
        let (offset, domain) = (HEADER_BYTES + soa.before, &name[soa.before..]);
        self.write_name(offset, domain, out);
        out.extend_from_slice(&TYPE_AND_CLASS);
        out.extend_from_slice(&soa.time_to_live.to_be_bytes());
        let length_at = out.len();
        out.extend_from_slice(&[0; 2]);
        for label in ["ns", "hostmaster"] {
            out.push(label.len() as u8);
            out.extend_from_slice(label.as_bytes());
            self.write_name(offset, domain, out);
        }
        out.extend_from_slice(&serial.to_be_bytes());
        out.extend_from_slice(&soa.numbers[4..]);
        let length = (out.len() - length_at - 2) as u16;
        out[length_at..length_at + 2].copy_from_slice(&length.to_be_bytes());
    }
}

impl Scratch {
    /// Partial Fisher-Yates shuffle: moves `selected` uniformly chosen indexes below `count` to the front.
    fn shuffle(&mut self, count: usize, selected: usize, rng: &dyn Rng) {
        // Any initial permutation works, so reuse the previous one.
        if self.order.len() != count {
            self.order.clear();
            self.order.extend(0..count as u32);
        }
        // One random number serves several draws; each consumes only the bits that its range needs.
        let (mut random, mut bits) = (0, 0);
        for index in 0..selected.min(count.saturating_sub(1)) {
            let choices = (count - index) as u64;
            let taken = u64::BITS - choices.leading_zeros();
            if bits < taken + SPARE_BITS {
                (random, bits) = (rng.next_u64(), u64::BITS);
            }
            let product = u128::from(random) * u128::from(choices);
            random = product as u64;
            bits -= taken;
            self.order.swap(index, index + (product >> u64::BITS) as usize);
        }
    }
}

/// A record's RDATA, with uncompressed names.
fn data_of(record: &Record) -> Result<Vec<u8>, ProtoError> {
    written(&record.data)
}

/// An uncompressed name.
fn wire(name: &Name) -> Result<Vec<u8>, ProtoError> {
    written(name)
}

fn written(value: &impl BinEncodable) -> Result<Vec<u8>, ProtoError> {
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_name_encoding(NameEncoding::Uncompressed);
    value.emit(&mut encoder)?;
    Ok(bytes)
}
