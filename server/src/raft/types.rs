//! The type configuration for openraft, and this module's only aliases for its types.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use thiserror::Error;

use super::executor::Executor;

/// The identity of a server in raft: the random UUID in its data directory. It is never used twice.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct ServerId(pub [u8; 16]);

/// Byte order, compared as one integer for speed: Raft compares ids constantly, above all in its debug assertions.
impl Ord for ServerId {
    fn cmp(&self, other: &Self) -> Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for ServerId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A string is not a valid server id.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0:?} is not a server id: expected a UUID such as 7f1c1a3e-2d4b-4c1d-9a55-0e6f1d2c3b4a")]
pub struct ServerIdError(String);

impl fmt::Display for ServerId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", uuid::Uuid::from_bytes(self.0))
    }
}

impl fmt::Debug for ServerId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl FromStr for ServerId {
    type Err = ServerIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || ServerIdError(text.chars().take(64).collect());
        let bytes = text.as_bytes();
        let dashes = [8, 13, 18, 23];
        if bytes.len() != 36 || dashes.iter().any(|at| bytes[*at] != b'-') {
            return Err(error());
        }
        let mut digits =
            bytes.iter().enumerate().filter(|(at, _)| !dashes.contains(at)).map(|(_, digit)| *digit as char);
        let mut id = [0; 16];
        for byte in &mut id {
            let (Some(high), Some(low)) = (digits.next(), digits.next()) else { return Err(error()) };
            let (Some(high), Some(low)) = (high.to_digit(16), low.to_digit(16)) else { return Err(error()) };
            *byte = (high * 16 + low) as u8;
        }
        Ok(Self(id))
    }
}

/// What raft knows of a server beside its id.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Server {
    /// The node name of its agent.
    pub name: String,
    /// Its RPC address, as `host:port`.
    pub address: String,
}

/// The data of an entry: envelopes, see [`super::batch`].
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Proposals(pub Bytes);

impl fmt::Debug for Proposals {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

impl fmt::Display for Proposals {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, formatter)
    }
}

/// One outcome for each envelope of an entry; empty for entries that hold none.
#[derive(Debug, Default)]
pub(super) struct Outcomes(pub Vec<Vec<u8>>);

openraft::declare_raft_types!(
    /// Ties the types together.
    pub(super) Types:
        D = Proposals,
        R = Outcomes,
        NodeId = ServerId,
        Node = Server,
        AsyncRuntime = Executor,
);

pub(super) type Entry = EntryOf<Types>;
pub(super) type LogId = LogIdOf<Types>;
pub(super) type Vote = VoteOf<Types>;
pub(super) type SnapshotMeta = SnapshotMetaOf<Types>;
pub(super) type StoredMembership = StoredMembershipOf<Types>;
pub(super) type RaftMembership = openraft::Membership<ServerId, Server>;
pub(super) type Payload = openraft::EntryPayload<Proposals, RaftMembership>;

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers of two releases must agree on it.
    #[test]
    fn server_ids_are_ordered_as_their_bytes() {
        let (mut first, mut last) = ([7; 16], [7; 16]);
        (first[0], last[15]) = (8, 200);
        let ids = [[0; 16], [7; 16], first, last, [255; 16]];
        for (one, other) in ids.iter().flat_map(|one| ids.iter().map(move |other| (one, other))) {
            assert_eq!(ServerId(*one).cmp(&ServerId(*other)), one.cmp(other), "{one:?} {other:?}");
        }
    }

    #[test]
    fn a_server_id_is_written_as_a_uuid_and_read_back() {
        let text = "7f1c1a3e-2d4b-4c1d-9a55-0e6f1d2c3b4a";
        let id: ServerId = text.parse().unwrap();
        assert_eq!(id.to_string(), text);
        for wrong in [
            "",
            "7f1c1a3e",
            "7f1c1a3e-2d4b-4c1d-9a55-0e6f1d2c3b4g",
            "7f1c1a3e02d4b-4c1d-9a55-0e6f1d2c3b4a",
            "ääääääääääääääääää",
        ] {
            assert!(wrong.parse::<ServerId>().is_err(), "{wrong}");
        }
    }
}
