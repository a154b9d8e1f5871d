//! memberlist messages: probes and member state changes.

use std::net::{IpAddr, SocketAddr};

use super::msgpack::{Reader, SHORT_TEXT, SMALL_NUMBER, Writer, fields};
use super::{MAX_META, Versions, WireError, ip, kind, name, socket, write_ip};

/// A direct probe.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Ping<'a> {
    /// Sequence number, echoed in the ack.
    pub sequence: u32,
    /// Target node name. A different node at that address does not ack.
    pub node: &'a str,
    /// Address for the ack. Defaults to the packet's source.
    pub source: Option<SocketAddr>,
    /// Name of the sending node.
    pub source_node: &'a str,
}

impl<'a> Ping<'a> {
    /// Decodes the message body, after the type byte.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, WireError> {
        let (mut ping, mut address, mut port) = (Self::default(), None, 0);
        fields(&mut Reader::new(bytes), |key, reader| {
            match key {
                b"SeqNo" => ping.sequence = reader.u32()?,
                b"Node" => ping.node = name(reader)?,
                b"SourceAddr" => address = ip(reader.bytes()?)?,
                b"SourcePort" => port = reader.u16()?,
                b"SourceNode" => ping.source_node = name(reader)?,
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        ping.source = socket(address, port);
        Ok(ping)
    }

    /// Appends the message with its first byte.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(kind::PING);
        let mut writer = Writer::new(out);
        let entries = 2 + source_entries(self.source, self.source_node);
        writer.map(entries).text("Node").text(self.node).text("SeqNo").unsigned(self.sequence.into());
        write_source(&mut writer, self.source, self.source_node);
    }
}

fn source_entries(source: Option<SocketAddr>, node: &str) -> usize {
    2 * usize::from(source.is_some()) + usize::from(!node.is_empty())
}

fn write_source(writer: &mut Writer<'_>, source: Option<SocketAddr>, node: &str) {
    if let Some(source) = source {
        writer.text("SourceAddr");
        write_ip(writer, source.ip());
    }
    if !node.is_empty() {
        writer.text("SourceNode").text(node);
    }
    if let Some(source) = source {
        writer.text("SourcePort").unsigned(source.port().into());
    }
}

/// A request to probe another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndirectPing<'a> {
    /// Sequence number, echoed in the ack.
    pub sequence: u32,
    /// Target address.
    pub target: SocketAddr,
    /// Target node name.
    pub node: &'a str,
    /// Whether to send a nack on timeout.
    pub nack: bool,
    /// Address for the ack. Defaults to the packet's source.
    pub source: Option<SocketAddr>,
    /// Name of the sending node.
    pub source_node: &'a str,
}

impl<'a> IndirectPing<'a> {
    /// Decodes the message body, after the type byte.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, WireError> {
        let (mut sequence, mut node, mut nack, mut source_node) = (0, "", false, "");
        let (mut target, mut port, mut address, mut source_port) = (None, 0, None, 0);
        fields(&mut Reader::new(bytes), |key, reader| {
            match key {
                b"SeqNo" => sequence = reader.u32()?,
                b"Target" => target = ip(reader.bytes()?)?,
                b"Port" => port = reader.u16()?,
                b"Node" => node = name(reader)?,
                b"Nack" => nack = reader.boolean()?,
                b"SourceAddr" => address = ip(reader.bytes()?)?,
                b"SourcePort" => source_port = reader.u16()?,
                b"SourceNode" => source_node = name(reader)?,
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        let target = socket(target, port).ok_or(WireError::Address(0))?;
        Ok(Self { sequence, target, node, nack, source: socket(address, source_port), source_node })
    }

    /// Appends the message with its first byte.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(kind::INDIRECT_PING);
        let mut writer = Writer::new(out);
        writer.map(5 + source_entries(self.source, self.source_node));
        writer.text("Nack").boolean(self.nack).text("Node").text(self.node);
        writer.text("Port").unsigned(self.target.port().into()).text("SeqNo").unsigned(self.sequence.into());
        write_source(&mut writer, self.source, self.source_node);
        writer.text("Target");
        write_ip(&mut writer, self.target.ip());
    }
}

/// The response to a probe. Over a stream it has no payload.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Ack<'a> {
    /// The ping's sequence number.
    pub sequence: u32,
    /// The ack's payload, in which Serf sends the member's coordinate.
    pub payload: &'a [u8],
}

impl<'a> Ack<'a> {
    /// Decodes the message body, after the type byte.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, WireError> {
        let mut ack = Self::default();
        fields(&mut Reader::new(bytes), |key, reader| {
            match key {
                b"SeqNo" => ack.sequence = reader.u32()?,
                b"Payload" => ack.payload = reader.bytes()?,
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        Ok(ack)
    }

    /// Appends the message with its first byte.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(kind::ACK);
        let mut writer = Writer::new(out);
        writer.map(2).text("Payload");
        if self.payload.is_empty() {
            writer.nil()
        } else {
            writer.bytes(self.payload)
        };
        writer.text("SeqNo").unsigned(self.sequence.into());
    }
}

/// Decodes a nack body and returns the probe's sequence number.
///
/// # Errors
/// The message is malformed.
pub fn decode_nack(bytes: &[u8]) -> Result<u32, WireError> {
    Ok(Ack::decode(bytes)?.sequence)
}

/// Appends a nack with its first byte.
pub fn encode_nack(sequence: u32, out: &mut Vec<u8>) {
    out.push(kind::NACK);
    Writer::new(out).map(1).text("SeqNo").unsigned(sequence.into());
}

/// A `suspect` or `dead` message, depending on the type byte.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Accusation<'a> {
    /// The accused incarnation.
    pub incarnation: u32,
    /// The accused node.
    pub node: &'a str,
    /// The accuser. A `dead` message from the node itself is a graceful leave.
    pub from: &'a str,
}

impl<'a> Accusation<'a> {
    /// Decodes the message body, after the type byte.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, WireError> {
        let mut accusation = Self::default();
        fields(&mut Reader::new(bytes), |key, reader| {
            match key {
                b"Incarnation" => accusation.incarnation = reader.u32()?,
                b"Node" => accusation.node = name(reader)?,
                b"From" => accusation.from = name(reader)?,
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        Ok(accusation)
    }

    /// Appends the message with this first byte.
    pub fn encode(&self, kind: u8, out: &mut Vec<u8>) {
        out.push(kind);
        let mut writer = Writer::new(out);
        writer.map(3).text("From").text(self.from);
        writer.text("Incarnation").unsigned(self.incarnation.into()).text("Node").text(self.node);
    }
}

/// An `alive` message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alive<'a> {
    /// Incarnation number.
    pub incarnation: u32,
    /// Node name.
    pub node: &'a str,
    /// Advertise address.
    pub address: SocketAddr,
    /// The member's tags, encoded.
    pub meta: &'a [u8],
    /// Supported protocol versions.
    pub versions: Versions,
}

impl<'a> Alive<'a> {
    /// Decodes the message body, after the type byte.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, WireError> {
        Ok(MemberState::read(&mut Reader::new(bytes))?.alive)
    }

    /// Appends the message with its first byte.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(kind::ALIVE);
        let mut writer = Writer::new(out);
        writer.map(6).text("Addr");
        write_ip(&mut writer, self.address.ip());
        writer.text("Incarnation").unsigned(self.incarnation.into()).text("Meta").bytes(self.meta);
        writer.text("Node").text(self.node).text("Port").unsigned(self.address.port().into());
        writer.text("Vsn").bytes(&self.versions.bytes());
    }
}

/// A member's memberlist state in a push/pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    /// Responds to probes.
    Alive,
    /// Failed a probe, and may still refute.
    Suspect,
    /// Declared dead.
    Dead,
    /// Left gracefully.
    Left,
}

impl Life {
    const fn number(self) -> u8 {
        match self {
            Self::Alive => 0,
            Self::Suspect => 1,
            Self::Dead => 2,
            Self::Left => 3,
        }
    }

    const fn from_number(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::Alive),
            1 => Some(Self::Suspect),
            2 => Some(Self::Dead),
            3 => Some(Self::Left),
            _ => None,
        }
    }
}

/// One member in a push/pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberState<'a> {
    /// Identity and incarnation.
    pub alive: Alive<'a>,
    /// memberlist state.
    pub life: Life,
}

impl<'a> MemberState<'a> {
    pub(super) fn read(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        let (mut incarnation, mut node, mut meta, mut versions) = (0, "", &[][..], Versions::default());
        let (mut address, mut port, mut life) = (None::<IpAddr>, 0, Life::Alive);
        fields(reader, |key, reader| {
            match key {
                b"Incarnation" => incarnation = reader.u32()?,
                b"Name" | b"Node" => node = name(reader)?,
                b"Addr" => address = ip(reader.bytes()?)?,
                b"Port" => port = reader.u16()?,
                b"Meta" => meta = reader.bytes()?,
                b"Vsn" => versions = Versions::from_wire(reader.bytes()?),
                b"State" => life = Life::from_number(reader.u8()?).ok_or(WireError::OutOfRange)?,
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        if meta.len() > MAX_META {
            return Err(WireError::TooLarge { what: "the meta data of a member", limit: MAX_META });
        }
        if node.is_empty() {
            return Err(WireError::NotText);
        }
        let address = socket(address, port).ok_or(WireError::Address(0))?;
        Ok(Self { alive: Alive { incarnation, node, address, meta, versions }, life })
    }
}

/// Offsets of the name and metadata in the output of [`encode_fixed`]. Both are bounded, so 16 bits suffice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FixedOffsets {
    pub(crate) meta_start: u16,
    pub(crate) meta_end: u16,
    /// Offset of the name's length prefix.
    pub(crate) encoded_name_starts: u16,
    pub(crate) name_start: u16,
    pub(crate) name_end: u16,
}

/// Encodes the fixed part of a [`MemberState`]: everything before the incarnation. Returns the offsets of the name and
/// metadata in `out`.
pub(crate) fn encode_fixed(alive: &Alive<'_>, out: &mut Vec<u8>) -> FixedOffsets {
    let mut writer = Writer::new(out);
    writer.map(7).text("Addr");
    write_ip(&mut writer, alive.address.ip());
    let meta_end = writer.text("Meta").bytes(alive.meta).position();
    let encoded_name_starts = writer.text("Name").position();
    let name_end = writer.text(alive.node).position();
    writer.text("Port").unsigned(alive.address.port().into()).text("Vsn").bytes(&alive.versions.bytes());
    writer.text("Incarnation");
    FixedOffsets {
        meta_start: (meta_end - alive.meta.len()) as u16,
        meta_end: meta_end as u16,
        encoded_name_starts: encoded_name_starts as u16,
        name_start: (name_end - alive.node.len()) as u16,
        name_end: name_end as u16,
    }
}

/// Appends a complete [`MemberState`], given the output of [`encode_fixed`].
pub(crate) fn encode_state(fixed: &[u8], incarnation: u32, life: Life, out: &mut Vec<u8>) {
    out.extend_from_slice(fixed);
    if incarnation < SMALL_NUMBER {
        // Fast path for the common case.
        out.extend_from_slice(&[incarnation as u8, SHORT_TEXT | 5, b'S', b't', b'a', b't', b'e', life.number()]);
        return;
    }
    Writer::new(out).unsigned(incarnation.into()).text("State").unsigned(life.number().into());
}

/// Fast path for a [`MemberState`] that starts with exactly `fixed`: returns its incarnation, state and length. Returns
/// `None` for another member or another implementation's field order, which need a full decode.
pub(crate) fn read_state_of(fixed: &[u8], bytes: &[u8]) -> Option<(u32, Life, usize)> {
    let mut reader = Reader::new(bytes.strip_prefix(fixed)?);
    let incarnation = reader.u32().ok()?;
    if reader.bytes().ok()? != b"State" {
        return None;
    }
    let life = Life::from_number(reader.u8().ok()?)?;
    Some((incarnation, life, fixed.len() + reader.position()))
}

/// Appends the error message that rejects a stream.
pub fn encode_error(reason: &str, out: &mut Vec<u8>) {
    out.push(kind::ERROR);
    Writer::new(out).map(1).text("Error").text(reason);
}

/// Decodes the body of a stream error message.
///
/// # Errors
/// The message is malformed.
pub fn decode_error(bytes: &[u8]) -> Result<&str, WireError> {
    let mut reason = "";
    fields(&mut Reader::new(bytes), |key, reader| {
        if key == b"Error" {
            reason = reader.text()?;
        }
        Ok(key == b"Error")
    })?;
    Ok(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_path_agrees_with_full_decode() {
        let address = "10.0.0.1:8301".parse().unwrap();
        let versions = Versions { protocol_max: 5, ..Versions::default() };
        let alive = Alive { incarnation: 0, node: "node-1", address, meta: b"role", versions };
        let (mut fixed, mut other) = (Vec::new(), Vec::new());
        let offsets = encode_fixed(&alive, &mut fixed);
        encode_fixed(&Alive { node: "node-11", ..alive.clone() }, &mut other);
        assert_eq!(&fixed[offsets.name_start.into()..offsets.name_end.into()], b"node-1");
        assert_eq!(&fixed[offsets.meta_start.into()..offsets.meta_end.into()], b"role");
        for incarnation in [0, 1, 127, 128, 255, 65_536, u32::MAX] {
            for life in [Life::Alive, Life::Suspect, Life::Dead, Life::Left] {
                let mut bytes = Vec::new();
                encode_state(&fixed, incarnation, life, &mut bytes);
                let whole = bytes.len();
                bytes.extend_from_slice(b"what follows");
                assert_eq!(read_state_of(&fixed, &bytes), Some((incarnation, life, whole)));
                assert_eq!(read_state_of(&other, &bytes), None);
                let mut reader = Reader::new(&bytes);
                let expected = MemberState { alive: Alive { incarnation, ..alive.clone() }, life };
                assert_eq!((MemberState::read(&mut reader), reader.position()), (Ok(expected), whole));
                assert_eq!(read_state_of(&fixed, &bytes[..whole - 1]), None, "an end too early");
            }
        }
    }
}
