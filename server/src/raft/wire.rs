//! The `raft/1` wire protocol.
//!
//! A stream carries frames: a length of four bytes, big endian, and a message. The side that dialled sends a
//! [`Request::Hello`] and then requests, without waiting; the other side answers each request with one [`Reply`], in
//! order.

use bytes::Bytes;
use minicbor::bytes::{ByteArray, ByteSlice};
use minicbor::{Decode, Encode};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use tokio_util::codec::LengthDelimitedCodec;

use super::codec::{Ballot, DecodeError, EntryForm, Position};
use super::history::History;
use super::types::{LogId, ServerId, Types, Vote};

/// The version of this protocol.
pub(super) const VERSION: u32 = 1;
/// No frame is longer. One replication message holds about four megabytes, or one larger entry.
pub(super) const FRAME_LIMIT: usize = 32 << 20;
/// The maximum number of outstanding requests per stream.
pub(super) const PIPELINE: usize = 16;

pub(super) fn framing() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(FRAME_LIMIT).new_codec()
}

/// A vote or pre-vote request.
#[derive(Debug, Encode, Decode)]
pub(super) struct Candidacy {
    #[n(0)]
    vote: Ballot,
    #[n(1)]
    last: Option<Position>,
    #[n(2)]
    transfer: bool,
}

/// What a leader adds to the first request that it sends on a stream under a vote. Releases before 0.7.0 neither send
/// nor read it.
#[derive(Debug, Encode, Decode)]
pub(super) struct Introduction {
    /// Random for each start of the leader. An old copy of a server can have the same vote as the original.
    #[n(0)]
    pub run: u64,
    #[n(1)]
    pub history: History,
}

#[derive(Debug, Encode, Decode)]
pub(super) enum Request<'b> {
    /// The first message on every stream: identifies the sender and the intended recipient.
    #[n(0)]
    Hello {
        #[n(0)]
        version: u32,
        #[n(1)]
        from: ByteArray<16>,
        #[n(2)]
        to: ByteArray<16>,
        #[n(3)]
        cluster: Option<String>,
        /// Whether the sender's membership has no other voter. Releases before 0.7.0 neither send nor read it.
        #[n(4)]
        is_only_voter: Option<bool>,
    },
    #[n(1)]
    Append {
        #[n(0)]
        vote: Ballot,
        #[n(1)]
        previous: Option<Position>,
        #[n(2)]
        committed: Option<Position>,
        #[b(3)]
        entries: Vec<EntryForm<'b>>,
        /// Whether the recipient has acknowledged `previous` to this leader. Release 0.1.0 neither sends nor reads it.
        #[n(4)]
        is_acknowledged: Option<bool>,
        /// Whether every later leader must have `entries`. Releases before 0.7.0 neither send nor read it.
        #[n(5)]
        is_final: Option<bool>,
        #[n(6)]
        introduction: Option<Introduction>,
        /// Whether no quorum has responded to this leader for a while. Releases before 0.7.0 neither send nor read it.
        #[n(7)]
        lacks_quorum: Option<bool>,
    },
    #[n(2)]
    Vote(#[n(0)] Candidacy),
    #[n(3)]
    PreVote(#[n(0)] Candidacy),
    #[n(4)]
    TransferLeader {
        #[n(0)]
        from: Ballot,
        #[n(1)]
        to: ByteArray<16>,
        #[n(2)]
        last: Option<Position>,
    },
    /// Requests the index that must be applied for a linearizable read.
    #[n(5)]
    ReadIndex,
    /// A snapshot file of this length follows in chunks. Answered when it may begin.
    #[n(6)]
    SnapshotBegin {
        #[n(0)]
        vote: Ballot,
        #[n(1)]
        length: u64,
        #[n(2)]
        introduction: Option<Introduction>,
    },
    /// The next part. The last one is answered with [`Reply::Snapshot`] when all is installed, the others at once.
    #[n(7)]
    SnapshotChunk {
        #[b(0)]
        bytes: &'b ByteSlice,
        /// As in [`Request::Append`].
        #[n(1)]
        lacks_quorum: Option<bool>,
    },
}

#[derive(Debug, Encode, Decode)]
pub(super) enum Reply {
    #[n(0)]
    Appended {
        /// Releases before 0.6.0 neither send nor read it.
        #[n(0)]
        is_disk_full: Option<bool>,
    },
    /// Entries were appended only up to this position.
    #[n(1)]
    AppendedPart(#[n(0)] Option<Position>),
    /// The log lacks the preceding entry.
    #[n(2)]
    Conflict,
    #[n(3)]
    HigherVote(#[n(0)] Ballot),
    #[n(4)]
    Vote {
        #[n(0)]
        vote: Ballot,
        #[n(1)]
        granted: bool,
        #[n(2)]
        last: Option<Position>,
    },
    #[n(5)]
    TransferLeader {
        #[n(0)]
        accepted: bool,
    },
    #[n(6)]
    ReadIndex(#[n(0)] Position),
    /// This server is not the leader. Carries the leader's id, if known.
    #[n(7)]
    NotLeader(#[n(0)] Option<ByteArray<16>>),
    /// Ready for the next chunk.
    #[n(8)]
    SnapshotTaken,
    /// The snapshot was installed or rejected, as the vote indicates.
    #[n(9)]
    Snapshot(#[n(0)] Ballot),
    /// The request failed.
    #[n(10)]
    Failed(#[n(0)] String),
    /// The stream is rejected and closes.
    #[n(11)]
    Refused(#[n(0)] String),
}

/// What the sender knows of an append request beyond Raft's own fields.
#[derive(Clone, Copy, Default)]
pub(super) struct AppendFlags {
    pub is_acknowledged: bool,
    pub is_final: bool,
    pub lacks_quorum: bool,
}

pub(super) fn append(
    request: &AppendEntriesRequest<Types>,
    flags: AppendFlags,
    introduction: Option<Introduction>,
) -> Request<'_> {
    Request::Append {
        vote: (&request.vote).into(),
        previous: request.prev_log_id.as_ref().map(Into::into),
        committed: request.leader_commit.as_ref().map(Into::into),
        entries: request.entries.iter().map(Into::into).collect(),
        is_acknowledged: flags.is_acknowledged.then_some(true),
        is_final: flags.is_final.then_some(true),
        introduction,
        lacks_quorum: flags.lacks_quorum.then_some(true),
    }
}

/// The parts of [`Request::Append`] as raft's own request; `frame` is what they were decoded from.
pub(super) fn append_request(
    vote: Ballot,
    previous: Option<Position>,
    committed: Option<Position>,
    entries: Vec<EntryForm<'_>>,
    frame: &Bytes,
) -> Result<AppendEntriesRequest<Types>, DecodeError> {
    Ok(AppendEntriesRequest {
        vote: vote.into(),
        prev_log_id: previous.map(Into::into),
        leader_commit: committed.map(Into::into),
        entries: entries.into_iter().map(|entry| entry.into_entry(frame)).collect::<Result<_, _>>()?,
    })
}

/// The entry that `request` ends with, or that it follows if it has none.
pub(super) fn last_log_id(request: &AppendEntriesRequest<Types>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

impl Reply {
    /// The reply to an append request that ends with `last`. This protocol has no conflict hints.
    pub(super) fn from_append_result(result: AppendResult<Types>, last: Option<LogId>) -> Self {
        match result {
            Ok(accepted) if accepted == last => Self::Appended { is_disk_full: None },
            Ok(accepted) => Self::AppendedPart(accepted.as_ref().map(Into::into)),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote((&vote).into()),
        }
    }

    /// The result of the append request that follows `previous` and ends with `last`, if this can be its reply.
    pub(super) fn into_append_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<Types>> {
        match self {
            Self::Appended { .. } => Some(Ok(last)),
            Self::AppendedPart(accepted) => Some(Ok(accepted.map(Into::into))),
            // A request that starts the log cannot conflict.
            Self::Conflict => previous.map(|log_id| Err(AppendError::Conflict { log_id, hint: None })),
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote.into()))),
            _ => None,
        }
    }
}

impl From<&VoteRequest<Types>> for Candidacy {
    fn from(request: &VoteRequest<Types>) -> Self {
        Self {
            vote: (&request.vote).into(),
            last: request.last_log_id.as_ref().map(Into::into),
            transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl Candidacy {
    /// Raft's request, for a recipient whose vote is `own`.
    ///
    /// The library lets a transfer override only the lease of the leader that started it. The message does not name
    /// that leader, so any leader of the term before the candidate's counts.
    pub(super) fn into_request(self, own: Vote) -> VoteRequest<Types> {
        let mut request = VoteRequest::<Types>::new(self.vote.into(), self.last.map(Into::into));

        if self.transfer && own.leader_id.term.checked_add(1) == Some(request.vote.leader_id.term) {
            request.leadership_transfer_from = Some(Vote { committed: true, ..own });
        }
        request
    }
}

impl From<VoteResponse<Types>> for Reply {
    fn from(response: VoteResponse<Types>) -> Self {
        Self::Vote {
            vote: (&response.vote).into(),
            granted: response.vote_granted,
            last: response.last_log_id.as_ref().map(Into::into),
        }
    }
}

pub(super) fn transfer(request: &TransferLeaderRequest<Types>) -> Request<'static> {
    Request::TransferLeader {
        from: request.from_leader().into(),
        to: request.to_node_id().0.into(),
        last: request.last_log_id().map(Into::into),
    }
}

pub(super) fn transfer_request(
    from: Ballot,
    to: ByteArray<16>,
    last: Option<Position>,
) -> TransferLeaderRequest<Types> {
    TransferLeaderRequest::new(from.into(), ServerId(to.into()), last.map(Into::into))
}

#[cfg(test)]
mod tests {
    use openraft::vote::leader_id_adv::LeaderId;

    use super::*;
    use crate::raft::codec;
    use crate::raft::types::{Entry, Payload, Proposals};

    #[test]
    fn append_request_round_trips() {
        let leader_id = LeaderId { term: 4, node_id: ServerId([9; 16]) };
        let log_id = |index| LogId::new(leader_id, index);
        let data = Proposals(Bytes::from_static(b"data"));
        let sent = AppendEntriesRequest::<Types> {
            vote: Vote { leader_id, committed: true },
            prev_log_id: Some(log_id(6)),
            leader_commit: None,
            entries: vec![
                Entry { log_id: log_id(7), payload: Payload::Normal(data) },
                Entry { log_id: log_id(8), payload: Payload::Blank },
            ],
        };
        let flags = AppendFlags { is_acknowledged: true, ..AppendFlags::default() };
        let frame = Bytes::from(codec::encode(&append(&sent, flags, None)));
        let Request::Append { vote, previous, committed, entries, is_acknowledged, .. } =
            codec::decode("request", &frame).unwrap()
        else {
            panic!("another request");
        };
        let got = append_request(vote, previous, committed, entries, &frame).unwrap();
        assert_eq!((got.vote, got.prev_log_id, got.leader_commit), (sent.vote, sent.prev_log_id, sent.leader_commit));
        assert_eq!((got.entries, is_acknowledged), (sent.entries, Some(true)));
    }

    #[test]
    fn append_result_survives_its_reply() {
        let leader_id = LeaderId { term: 4, node_id: ServerId([9; 16]) };
        let log_id = |index| LogId::new(leader_id, index);
        let previous = Some(log_id(6));
        let last = Some(log_id(8));

        for result in [
            Ok(last),
            Ok(Some(log_id(7))),
            Err(AppendError::Conflict { log_id: log_id(6), hint: None }),
            Err(AppendError::HigherVote(Vote { leader_id, committed: false })),
        ] {
            let reply = Reply::from_append_result(result.clone(), last);
            assert_eq!(matches!(reply, Reply::Appended { .. }), result == Ok(last));
            assert_eq!(reply.into_append_result(previous, last), Some(result));
        }
        assert_eq!(Reply::Conflict.into_append_result(None, last), None);
    }

    #[test]
    fn transfer_overrides_only_the_lease_of_the_preceding_term() {
        let vote =
            |term, node, committed| Vote { leader_id: LeaderId { term, node_id: ServerId([node; 16]) }, committed };
        let overridden = |transfer, own| {
            let candidacy = Candidacy { vote: (&vote(5, 2, false)).into(), last: None, transfer };
            candidacy.into_request(own).leadership_transfer_from
        };

        assert_eq!(overridden(true, vote(4, 1, true)), Some(vote(4, 1, true)));
        assert_eq!(overridden(true, vote(5, 1, true)), None);
        assert_eq!(overridden(false, vote(4, 1, true)), None);
    }

    #[test]
    fn released_servers_ignore_the_report_of_a_full_disk() {
        #[derive(Encode, Decode)]
        enum Released {
            #[n(0)]
            Appended,
        }

        let released = codec::encode(&Released::Appended);
        assert!(matches!(codec::decode("reply", &released), Ok(Reply::Appended { is_disk_full: None })));

        for is_disk_full in [None, Some(true)] {
            codec::decode::<Released>("reply", &codec::encode(&Reply::Appended { is_disk_full })).unwrap();
        }
    }

    #[test]
    fn released_servers_ignore_an_introduction() {
        #[derive(Encode, Decode)]
        enum Released {
            #[n(6)]
            SnapshotBegin(#[n(0)] Ballot, #[n(1)] u64),
        }
        let vote = Ballot::from(&Vote::new(1, ServerId([9; 16])));

        let released = codec::encode(&Released::SnapshotBegin(vote, 5));
        let decoded = codec::decode("request", &released);
        assert!(matches!(decoded, Ok(Request::SnapshotBegin { length: 5, introduction: None, .. })));

        let introduction = Some(Introduction { run: 1, history: History::default() });
        let current = codec::encode(&Request::SnapshotBegin { vote, length: 5, introduction });
        assert!(matches!(codec::decode("request", &current), Ok(Released::SnapshotBegin(_, 5))));
    }

    #[test]
    fn released_servers_ignore_the_mark_on_a_snapshot_chunk() {
        #[derive(Encode, Decode)]
        enum Released<'b> {
            #[n(7)]
            SnapshotChunk(#[b(0)] &'b ByteSlice),
        }
        let bytes = <&ByteSlice>::from(&b"part"[..]);

        let released = codec::encode(&Released::SnapshotChunk(bytes));
        assert!(matches!(codec::decode("request", &released), Ok(Request::SnapshotChunk { lacks_quorum: None, .. })));

        let current = codec::encode(&Request::SnapshotChunk { bytes, lacks_quorum: Some(true) });
        assert!(matches!(codec::decode("request", &current), Ok(Released::SnapshotChunk(read)) if read == bytes));
    }

    #[test]
    fn garbage_is_an_error() {
        for frame in [&b""[..], b"\x00", b"\x82\x18\x63\x80", b"\xff\xff\xff"] {
            assert!(codec::decode::<Request<'_>>("request", frame).is_err());
        }
    }
}
